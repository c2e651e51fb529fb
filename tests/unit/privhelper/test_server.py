"""The server on real sockets, with one agent after the other. The tests cover each cell of the table in server.py.

test_service_manager.py tests signals and the messages to a service manager. test_repairs.py tests the repairs.
"""

from __future__ import annotations

import errno
import os
import signal
import socket
import subprocess
import sys
import time
from dataclasses import replace

import pytest

from privhelper import lifetime, server
from privhelper.protocol import MAX_PART, Event, Op
from tests.lab.helper_protocol import (
    ActivePeers,
    Bye,
    ByeReply,
    GetActivePeers,
    Hello,
    OperationFailure,
    OwnAddress,
    Request,
    SetAddr,
    SetPeers,
    Status,
    Verdicts,
    encode_request,
)
from tests.unit.privhelper.helper_with_fakes import OK, OWN_KEY, A, B, peer
from tests.unit.privhelper.server_in_thread import Agent, Start

# --- an agent disconnects ----------------------------------------------------------------------------------------


def test_a_launched_helper_ends_when_its_agent_disconnects(start: Start) -> None:
    """The exit status is 1, because no other agent will come. The caller takes the tunnels down."""
    serving = start()
    serving.agent.configure(A)
    serving.agent.disconnect()
    assert 1 == serving.wait_for_end()
    assert serving.helper.has((A,))


def test_a_launched_helper_ends_if_its_agent_disconnects_before_hello(start: Start) -> None:
    """The agent may have failed at its start."""
    serving = start()
    serving.agent.disconnect()
    assert 1 == serving.wait_for_end()


def test_a_launched_helper_ends_after_bye(start: Start) -> None:
    """The exit status is 0. Everything is taken down before the reply."""
    serving = start()
    agent = serving.agent.configure(A)
    assert ByeReply() == agent.ask(Bye())
    assert serving.helper.is_down()
    assert serving.is_running()
    agent.disconnect()
    assert 0 == serving.wait_for_end()


def test_a_listening_helper_keeps_everything_when_its_agent_disconnects(start: Start) -> None:
    """The next agent finds the same peers and the same key."""
    serving = start(300.0)
    serving.connect().configure(A, B).disconnect()
    agent = serving.connect()
    policy = agent.greet()
    assert (OWN_KEY, 2) == (policy.public_key, policy.active_peer_count)
    assert ActivePeers((A, B), False) == agent.ask(GetActivePeers(0))
    assert serving.helper.has((A, B))


@pytest.mark.guards("F-100")
@pytest.mark.parametrize("sends_set", [True, False])
def test_the_peers_of_the_last_helper_do_not_stay_if_the_agent_sends_no_set(start: Start, *, sends_set: bool) -> None:
    """The options may not allow them any more. After a set, they are judged by the options."""
    serving = start(300.0)
    serving.helper.device.apply([], [A])
    agent = serving.connect()
    agent.greet()
    serving.changes.report()
    serving.wait_until(
        lambda: serving.tunnels._given_endpoints == {A.public_key: None}, "the helper has found the peer"
    )
    if sends_set:
        agent.ask(SetAddr(0))
        agent.ask(SetPeers((A,)))
    serving.server.lifetime = replace(serving.server.lifetime, started=time.monotonic() - 331)
    serving.helper.kernel.forget()
    serving.changes.report()
    if sends_set:
        serving.wait_until(lambda: serving.helper.kernel.done, "the helper has looked again")
        assert serving.is_running()
    else:
        assert serving.wait_for_end() == "no agent has confirmed the previous helper's tunnels"


def test_a_listening_helper_ends_after_bye(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    """The next agent gets a new process with a new link and a new key."""
    monkeypatch.setattr(lifetime, "SHORTEST_LIFE_S", 0.0)
    serving = start(300.0)
    agent = serving.connect().configure(A)
    assert ByeReply() == agent.ask(Bye())
    assert serving.helper.is_down()
    assert serving.is_running()
    agent.disconnect()
    assert 0 == serving.wait_for_end()


def test_a_listening_helper_runs_for_a_minimum_time_even_if_bye_comes_soon(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise an agent could make the service manager start the helper again and again. The next agent waits."""
    monkeypatch.setattr(lifetime, "SHORTEST_LIFE_S", 3600.0)
    serving = start(300.0)
    agent = serving.connect().configure(A)
    agent.ask(Bye())
    agent.disconnect()
    serving.wait_until(serving.is_waiting, "the agent has gone")
    serving.connect().send(Hello("next"))
    assert serving.is_running()
    assert serving.server.lifetime.end_at - time.monotonic() > 3000
    serving.send_signal(signal.SIGTERM)
    assert 0 == serving.wait_for_end()


def test_a_helper_reports_if_bye_could_not_remove_everything(start: Start) -> None:
    """At the end, the caller tries it again, and exits with an error if it still fails."""
    serving = start(300.0)
    agent = serving.connect().configure(A)
    serving.helper.kernel.fail_in(1)
    assert OperationFailure(Op.BYE, errno.EIO) == agent.ask(Bye())
    agent.disconnect()
    assert 0 == serving.wait_for_end()
    assert serving.tunnels.failures


def test_an_agent_that_stays_after_bye_is_disconnected(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    """The agent has 10 s to disconnect by itself."""
    monkeypatch.setattr(lifetime, "AGENT_TIMEOUT_S", 0.1)
    serving = start()
    serving.agent.configure(A).ask(Bye())
    assert 0 == serving.wait_for_end()


@pytest.mark.parametrize("linger", [0.0, 0.2])
def test_after_the_linger_time_the_helper_ends(start: Start, linger: float) -> None:
    """The caller takes the tunnels down."""
    serving = start(linger)
    serving.connect().configure(A).disconnect()
    assert 0 == serving.wait_for_end()
    assert serving.helper.has((A,))


def test_an_agent_that_comes_back_in_time_finds_its_tunnels(start: Start) -> None:
    """The helper then no longer ends after the linger time."""
    serving = start(300.0)
    for _ in range(3):
        serving.connect().configure(A).disconnect()
    agent = serving.connect()
    agent.greet()
    serving.wait_until(lambda: agent.ask(Status(0)) and not serving.is_waiting(), "the agent is served")
    assert serving.helper.has((A,))


# --- which agent is served ---------------------------------------------------------------------------------------


def test_a_second_agent_waits_until_the_first_is_gone(start: Start) -> None:
    """The helper serves only one agent at a time, but it does not refuse the second one."""
    serving = start(300.0)
    first = serving.connect().configure(A)
    second = serving.connect()
    second.send(Hello("second"))
    assert Verdicts((OK, OK)) == first.ask(SetPeers((A, B)))
    assert second.has_no_message()
    first.disconnect()
    assert 2 == second.read().active_peer_count  # type: ignore[union-attr]


STRANGER = """
import socket, sys
stranger = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
stranger.connect(b"\\0" + bytes.fromhex(sys.argv[1]))
stranger.settimeout(20)
try:
    stranger.send(bytes.fromhex(sys.argv[2]))
    reply = stranger.recv(100000)
    sys.exit(42 if b"public_key" in reply else bool(reply))
except ConnectionError:
    sys.exit(0)
"""


@pytest.mark.root
def test_a_client_with_another_uid_is_refused_and_logged_once(start: Start, caplog: pytest.LogCaptureFixture) -> None:
    """The mode of the socket does not matter. Even root is refused. The agent is still served."""
    serving = start(300.0, agent_uid=65533)
    name, hello = serving.address[1:].hex(), encode_request(1, Hello("test")).hex()
    command = [sys.executable, "-I", "-S", "-c", STRANGER, name, hello]
    for uid in (65534, 65534, 0):
        done = subprocess.run(command, user=uid, cwd="/", timeout=30, check=False, capture_output=True)
        assert (0, b"") == (done.returncode, done.stderr)
    serving.wait_until(lambda: "refused a connection from uid 0" in caplog.text, "the last refusal is logged")
    assert 1 == caplog.text.count("refused a connection from uid 65534")
    done = subprocess.run(command, user=65533, cwd="/", timeout=30, check=False, capture_output=True)
    assert (42, b"") == (done.returncode, done.stderr)


OTHER_VERSION = b"\x63" + encode_request(1, Hello("test"))[1:]


def test_an_agent_with_another_protocol_version_gets_an_error(start: Start) -> None:
    """The agent was upgraded, and the helper was not restarted yet. The tunnels stay."""
    serving = start(300.0)
    serving.connect().configure(A).disconnect()
    other = serving.connect()
    other.socket.send(OTHER_VERSION)
    assert OperationFailure(Op.HELLO, errno.EPROTONOSUPPORT) == other.read()
    assert other.read() is None
    assert 1 == serving.connect().greet().active_peer_count


def test_an_agent_with_another_protocol_version_may_disconnect_before_the_error(start: Start) -> None:
    """The helper goes on, and serves the next agent."""
    serving = start(300.0)
    for _ in range(3):
        other = serving.connect()
        other.socket.send(OTHER_VERSION)
        other.disconnect()
    assert 0 == serving.connect().greet().active_peer_count


def test_a_launched_helper_treats_another_protocol_version_as_a_violation(start: Start) -> None:
    """Here both processes come from one installation."""
    serving = start()
    serving.agent.socket.send(OTHER_VERSION)
    assert "version" == serving.wait_for_end()


def test_another_protocol_version_after_hello_is_a_violation(start: Start) -> None:
    """An honest agent keeps its version during a connection."""
    serving = start(300.0)
    agent = serving.connect()
    agent.greet()
    agent.socket.send(OTHER_VERSION)
    assert "version" == serving.wait_for_end()


# --- what an agent may do ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("linger", [None, 300.0])
@pytest.mark.parametrize(
    ("data", "code"), [(b"x", "length"), (encode_request(1, SetAddr(0)), "order"), (bytes(80000), "length")]
)
def test_a_violation_ends_a_launched_and_a_listening_helper(
    start: Start, linger: float | None, data: bytes, code: str
) -> None:
    """An honest agent never commits one."""
    serving = start(linger)
    agent = serving.connect() if linger is not None else serving.agent
    agent.socket.send(data)
    assert code == serving.wait_for_end()


def _can_send(agent: Agent, request: Request) -> bool:
    try:
        agent.send(request)
    except ConnectionError:
        return False
    return True


@pytest.mark.guards("F-11")
@pytest.mark.parametrize("linger", [None, 300.0])
def test_an_agent_that_does_not_read_its_replies_is_disconnected(start: Start, linger: float | None) -> None:
    """The helper never waits for an agent."""
    serving = start(linger)
    agent = serving.connect() if linger is not None else serving.agent
    peers = tuple(peer(f"node-{i}", i, i) for i in range(MAX_PART))
    agent.configure(*peers)
    while _can_send(agent, GetActivePeers(0)):
        pass
    if linger is None:
        assert 1 == serving.wait_for_end()
    else:
        assert MAX_PART == serving.connect().greet().active_peer_count


def test_the_tunnels_stay_if_an_agent_is_killed_before_it_reads_a_reply(start: Start) -> None:
    """The kernel then reports "connection reset" instead of EOF."""
    serving = start(300.0)
    agent = serving.connect().configure(A)
    agent.send(Status(0))
    serving.wait_until(lambda: not agent.has_no_message(), "the reply is there")
    agent.disconnect()
    assert 1 == serving.connect().greet().active_peer_count


def test_the_tunnels_stay_if_an_agent_is_killed_before_it_reads_an_event(start: Start) -> None:
    """The kernel then reports "connection reset" instead of "broken pipe" when the helper sends."""
    serving = start(300.0)
    agent = serving.connect().configure(A)
    serving.send_signal(signal.SIGHUP)
    serving.wait_until(lambda: not agent.has_no_message(), "the event has arrived")
    serving.changes.gate.clear()
    serving.changes.report()
    serving.send_signal(signal.SIGHUP)
    agent.disconnect()
    serving.changes.gate.set()
    assert 1 == serving.connect().greet().active_peer_count


def test_the_helper_takes_no_descriptors_from_an_agent(start: Start) -> None:
    """The kernel refuses them if it can (Linux 6.16), and otherwise drops them. So the helper has no more open files
    than before."""
    serving = start()
    before = len(os.listdir("/proc/self/fd"))
    read, write = os.pipe()
    try:
        socket.send_fds(serving.agent.socket, [encode_request(1, Hello("test"))], [read])
    except PermissionError:
        serving.agent.socket.send(encode_request(1, Hello("test")))
    assert serving.agent.read() is not None
    os.close(read)
    os.close(write)
    assert before == len(os.listdir("/proc/self/fd"))


# --- the rate limit ----------------------------------------------------------------------------------------------


@pytest.fixture
def busy(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let each request use a second of processor time, which is more than the rate limit allows."""
    seconds = iter(range(1_000_000))
    monkeypatch.setattr(server.time, "process_time", lambda: float(next(seconds)))
    monkeypatch.setattr(server, "CPU_BURST_S", 0.5)
    monkeypatch.setattr(server, "LONGEST_DELAY_S", 3600.0)
    monkeypatch.setattr(server, "CPU_SHARE", 0.001)


@pytest.mark.guards("F-31", "T-19")
@pytest.mark.parametrize("linger", [None, 300.0])
def test_an_agent_above_the_rate_limit_is_read_later(start: Start, busy: None, linger: float | None) -> None:
    """No request is lost. The agent still gets events. After SIGTERM it is read at once, so that it can send BYE."""
    serving = start(linger)
    agent = serving.connect() if linger is not None else serving.agent
    agent.greet()
    agent.send(SetAddr(0))
    serving.send_signal(signal.SIGHUP)
    assert Event.RELOAD is agent.read()
    assert agent.has_no_message()
    serving.send_signal(signal.SIGTERM)
    assert Event.TERMINATE is agent.read()
    assert isinstance(agent.read(), OwnAddress)
    assert ByeReply() == agent.ask(Bye())
    agent.disconnect()
    assert 0 == serving.wait_for_end()


def test_an_agent_is_read_again_after_the_pause(start: Start, busy: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """The helper then notices, too, if the agent has disconnected."""
    monkeypatch.setattr(server, "LONGEST_DELAY_S", 0.05)
    serving = start(300.0)
    agent = serving.connect()
    for _ in range(3):
        agent.configure(A).disconnect()
        agent = serving.connect()
    agent.greet()
    assert serving.is_running()


def test_an_agent_can_be_disconnected_while_it_is_not_read(
    start: Start, busy: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Here the helper cannot send an event to it. The next agent is served."""
    serving = start(300.0)
    agent = serving.connect()
    agent.greet()
    serving.wait_until(lambda: serving.get_due_time("_resume_reading") is not None, "the agent is not read")
    agent.disconnect()
    serving.send_signal(signal.SIGHUP)
    serving.wait_until(lambda: serving.server.agent is None, "the agent is gone")
    monkeypatch.setattr(server, "LONGEST_DELAY_S", 0.05)
    serving.connect().configure(A)
