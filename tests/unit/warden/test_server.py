"""The server on real sockets, with one agent after the other.

test_service_manager.py tests signals and the messages to a service manager. test_repairs.py tests the repairs.
"""

from __future__ import annotations

import errno
import os
import re
import signal
import socket
import subprocess
import sys
import time
from ipaddress import ip_network
from unittest import mock

import pytest

from tests.unit.warden.helper_with_fakes import A, B, Helper, peer
from tests.unit.warden.server_in_thread import Agent, Reply, Start
from wesher.agent.helper.client import encode_request
from wesher.warden import lifetime, schedule
from wesher.warden.protocol import Event, Op, Topic
from wesher.warden.rules import Surroundings

GREETING = encode_request(Op.READ, Topic.GREETING, 0)

# --- an agent disconnects ----------------------------------------------------------------------------------------


def test_a_launched_helper_ends_when_its_agent_disconnects(start: Start) -> None:
    """The exit status is 1, because no other agent will come. The caller takes the tunnels down."""
    serving = start()
    serving.agent.configure(A)
    serving.agent.disconnect()
    assert 1 == serving.wait_for_end()
    assert serving.helper.has(A)


def test_a_service_that_has_lost_its_resolvers_leaves_the_tunnels_to_a_successor(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("wesher.warden.server.CHECK_INTERVAL_S", 0.0)
    serving = start(60.0, has_successor=True)
    serving.connect().configure(A)
    serving.helper.link.has_lost_resolvers = True
    serving.changes.report()
    assert 0 == serving.wait_for_end()
    assert serving.server.lifetime.hands_over
    assert serving.helper.has(A)


def test_a_launched_helper_ends_if_its_agent_disconnects_without_a_request(start: Start) -> None:
    """The agent may have failed at its start."""
    serving = start()
    serving.agent.disconnect()
    assert 1 == serving.wait_for_end()


def test_a_launched_helper_ends_after_bye(start: Start) -> None:
    """The exit status is 0. Everything is taken down before the reply."""
    serving = start()
    agent = serving.agent.configure(A)
    assert Reply(Op.BYE) == agent.ask(Op.BYE)
    assert serving.helper.is_down()
    assert serving.is_running()
    agent.disconnect()
    assert 0 == serving.wait_for_end()


def test_a_listening_helper_keeps_everything_when_its_agent_disconnects(start: Start) -> None:
    """The next agent finds the same peers."""
    serving = start(300.0)
    serving.connect().configure(A, B).disconnect()
    agent = serving.connect()
    assert agent.count_peers() == 2
    assert serving.helper.has(A, B)


def test_a_listening_helper_ends_after_bye(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    """The next agent gets a new process with a new link and a new key."""
    monkeypatch.setattr(lifetime, "SHORTEST_LIFE_S", 0.0)
    serving = start(300.0)
    agent = serving.connect().configure(A)
    assert Reply(Op.BYE) == agent.ask(Op.BYE)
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
    agent.ask(Op.BYE)
    agent.disconnect()
    serving.wait_until(serving.is_waiting, "the agent has gone")
    serving.connect().send(Op.WRITE_HOSTS)
    assert serving.is_running()
    assert serving.server.lifetime.end_at - time.monotonic() > 3000
    serving.send_signal(signal.SIGTERM)
    assert 0 == serving.wait_for_end()


def test_an_error_without_a_number_is_still_an_error(start: Start) -> None:
    """For example, Python's own timeout has none."""
    serving = start()
    agent = serving.agent.configure(A)
    with mock.patch.object(serving.helper.device, "remove_peer", side_effect=TimeoutError):
        assert agent.ask(Op.DROP_PEER, A.public_key, False) == Reply(Op.DROP_PEER, errno.EIO)


def test_a_helper_reports_if_bye_could_not_remove_everything(start: Start) -> None:
    """At the end, the caller tries it again, and exits with an error if it still fails."""
    serving = start(300.0)
    agent = serving.connect().configure(A)
    serving.helper.kernel.fail_in(1)
    assert Reply(Op.BYE, errno.EIO) == agent.ask(Op.BYE)
    agent.disconnect()
    assert 0 == serving.wait_for_end()
    assert not serving.helper.is_down()


def test_an_agent_that_stays_after_bye_is_disconnected(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    """The agent has 10 s to disconnect by itself."""
    monkeypatch.setattr(lifetime, "AGENT_TIMEOUT_S", 0.1)
    serving = start()
    serving.agent.configure(A).ask(Op.BYE)
    assert 0 == serving.wait_for_end()


@pytest.mark.parametrize("linger", [0.0, 0.2])
def test_after_the_linger_time_the_helper_ends(start: Start, linger: float) -> None:
    """The caller takes the tunnels down."""
    serving = start(linger)
    serving.connect().configure(A).disconnect()
    assert 0 == serving.wait_for_end()
    assert serving.helper.has(A)


def test_an_agent_that_comes_back_in_time_finds_its_tunnels(start: Start) -> None:
    """The helper then no longer ends after the linger time."""
    serving = start(300.0)
    for _ in range(3):
        serving.connect().configure(A).disconnect()
    agent = serving.connect()
    agent.count_peers()
    serving.wait_until(
        lambda: agent.ask(Op.READ, Topic.COUNTERS, 0) and not serving.is_waiting(), "the agent is served"
    )
    assert serving.helper.has(A)


# --- which agent is served ---------------------------------------------------------------------------------------


def test_a_second_agent_waits_until_the_first_is_gone(start: Start) -> None:
    """The helper serves only one agent at a time, but it does not refuse the second one."""
    serving = start(300.0)
    first = serving.connect().configure(A)
    second = serving.connect()
    second.send(Op.WRITE_HOSTS)
    first.configure(B)
    assert second.has_no_message()
    first.disconnect()
    assert second.read() == Reply(Op.WRITE_HOSTS)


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
def test_a_client_with_another_uid_is_refused_and_logged_once(start: Start, capfd: pytest.CaptureFixture[str]) -> None:
    """The mode of the socket does not matter. Even root is refused. The agent is still served."""
    serving = start(300.0, agent_uid=65533)
    name, hello = serving.address[1:].hex(), GREETING.hex()
    command = [sys.executable, "-I", "-S", "-c", STRANGER, name, hello]
    for uid in (65534, 65534, 0):
        done = subprocess.run(command, user=uid, cwd="/", timeout=30, check=False, capture_output=True)
        assert (0, b"") == (done.returncode, done.stderr)
    done = subprocess.run(command, user=65533, cwd="/", timeout=30, check=False, capture_output=True)
    assert (42, b"") == (done.returncode, done.stderr)
    assert re.findall(r"refused a connection from uid (\d+)", capfd.readouterr().err) == ["65534", "0"]


OTHER_VERSION = b"\x63" + GREETING[1:]


def test_an_agent_with_another_protocol_version_gets_an_error(start: Start) -> None:
    """The agent was upgraded, and the helper was not restarted yet. The tunnels stay."""
    serving = start(300.0)
    serving.connect().configure(A).disconnect()
    other = serving.connect()
    other.socket.send(OTHER_VERSION)
    assert Reply(Op.READ, errno.EPROTONOSUPPORT) == other.read()
    assert other.read() is None
    assert 1 == serving.connect().count_peers()


def test_an_agent_with_another_protocol_version_may_disconnect_before_the_error(start: Start) -> None:
    """The helper goes on, and serves the next agent."""
    serving = start(300.0)
    for _ in range(3):
        other = serving.connect()
        other.socket.send(OTHER_VERSION)
        other.disconnect()
    assert 0 == serving.connect().count_peers()


# --- what an agent may do ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("linger", [None, 300.0])
@pytest.mark.parametrize(
    "data",
    [GREETING[:1], encode_request(Op.SET_PEER, A), encode_request(Op.SET_PEER, A) + bytes(80000)],
    ids=["short", "early", "long"],
)
def test_a_violation_ends_a_launched_and_a_listening_helper(start: Start, linger: float | None, data: bytes) -> None:
    """An honest agent never commits one."""
    serving = start(linger)
    agent = serving.connect()
    if len(data) > 80000:  # its beginning is a valid request
        agent.configure()
    agent.socket.send(data)
    assert isinstance(serving.wait_for_end(), str)
    assert serving.helper.has()


def _can_send(agent: Agent) -> bool:
    try:
        agent.send(Op.READ, Topic.PEERS, 0)
    except ConnectionError:
        return False
    return True


@pytest.mark.parametrize("linger", [None, 300.0])
def test_an_agent_that_does_not_read_its_replies_is_disconnected(start: Start, linger: float | None) -> None:
    """The helper never waits for an agent."""
    serving = start(linger)
    agent = serving.connect()
    peers = tuple(peer(f"node-{i}", i, i) for i in range(50))
    agent.configure(*peers)
    while _can_send(agent):
        pass
    if linger is None:
        assert 1 == serving.wait_for_end()
    else:
        assert 50 == serving.connect().count_peers()


def test_the_tunnels_stay_if_an_agent_is_killed_before_it_reads_a_reply(start: Start) -> None:
    """The kernel then reports "connection reset" instead of EOF."""
    serving = start(300.0)
    agent = serving.connect().configure(A)
    agent.send(Op.READ, Topic.COUNTERS, 0)
    serving.wait_until(lambda: not agent.has_no_message(), "the reply is there")
    agent.disconnect()
    assert 1 == serving.connect().count_peers()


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
    assert 1 == serving.connect().count_peers()


def test_the_helper_takes_no_descriptors_from_an_agent(start: Start) -> None:
    """The kernel refuses them if it can (Linux 6.16), and otherwise drops them. So the helper has no more open files
    than before."""
    serving = start()
    before = len(os.listdir("/proc/self/fd"))
    read, write = os.pipe()
    try:
        socket.send_fds(serving.agent.socket, [GREETING], [read])
    except PermissionError:
        serving.agent.socket.send(GREETING)
    assert serving.agent.read() is not None
    os.close(read)
    os.close(write)
    assert before == len(os.listdir("/proc/self/fd"))


# --- floods ----------------------------------------------------------------------------------------------------------


@pytest.mark.covers("T-19")
def test_a_flood_of_requests_delays_neither_a_signal_nor_a_check(start: Start) -> None:
    serving = start()
    agent = serving.agent.configure(A)
    serving.changes.gate.clear()
    for _ in range(5):
        agent.send(Op.SET_ADDR, 0)
    serving.send_signal(signal.SIGTERM)
    serving.changes.gate.set()
    assert Event.TERMINATE in (agent.read(), agent.read())

    serving.helper.link.around = Surroundings((ip_network(A.overlay_addr),))
    serving.changes.report()
    while serving.helper.device.peers:
        agent.send(Op.SET_ADDR, 0)
        agent.read()


def test_an_agent_cannot_keep_inherited_peers_for_longer_by_adding_many_others(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The regular check is what drops them, and many peers make that rarer."""
    monkeypatch.setattr(schedule, "CHECK_INTERVAL_S", 0.05)
    monkeypatch.setattr(schedule, "PEERS_PER_INTERVAL", 0.0001)
    helper = Helper().configured(A).restarted().addressed()
    helper.set(B)
    serving = start(helper=helper)
    serving.wait_until(lambda: serving.server._schedule.check_at > time.monotonic(), "the first check")
    assert A.public_key in helper.device.peers
    helper.mesh.confirm_by = 0.0
    serving.wait_until(lambda: A.public_key not in helper.device.peers, "the inherited peer is dropped")
