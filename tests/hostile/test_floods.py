"""Too many requests, connections or records. They must cost the helper no descriptors and no memory, and change
nothing."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from itertools import repeat
from pathlib import Path

import pytest

from privhelper.protocol import MAX_MESSAGE
from privhelper.rules import HostsVerdict
from privhelper.server import CPU_BURST_S, CPU_SHARE
from tests.e2e.processes import proc_status
from tests.hostile.forged_messages import Forged, record, set_of
from tests.hostile.helper_machine import MAX_PEERS, HelperMachine
from tests.hostile.hostile_agent import At, ConnectionClosed, HostileAgent
from tests.hostile.invented_members import ALPHA, BETA, members
from tests.hostile.peer_verdicts import ACCEPTED
from tests.lab import until
from tests.lab.helper_protocol import (
    ActivePeers,
    Bye,
    ByeReply,
    GetActivePeers,
    Hello,
    Request,
    SetAddr,
    SetPeers,
    StagedPart,
    Status,
    StatusPart,
    WriteHosts,
)

pytestmark = pytest.mark.root

UNREAD_REQUESTS = 5_000
"""Requests that are sent without reading replies. This is far more than the sockets can store."""

AHEAD = 2
"""Requests that are sent before the first reply is read, so that the helper always has one to read."""
UNCOUNTED = 0.1
"""Seconds of processor time per second. The rate limit does not count the work of receiving a request."""


def read_memory(machine: HelperMachine) -> int:
    """Return the helper's memory in kB."""
    return int(proc_status(machine.helper.pid)["VmRSS"].split()[0])


def repeat_without_growth(
    machine: HelperMachine, agent: HostileAgent, requests: Callable[[], Iterator[Request]], rounds: int
) -> None:
    """Send `requests` many times. After a quarter of the rounds, the helper's memory must not grow any more."""
    before = 0
    for number in range(rounds):
        for request in requests():
            agent.ask(request)
        if number == rounds // 4:
            before = read_memory(machine)
    assert read_memory(machine) <= before + 1024


def send_until_closed(agent: HostileAgent) -> ConnectionClosed:
    """Send requests until the helper closes the connection."""
    while True:
        try:
            agent.ask(Status(1))
        except ConnectionClosed as end:
            return end


@pytest.mark.guards("T-19")
@pytest.mark.parametrize(
    ("rounds", "request_"),
    [
        (10_000, Status(1)),
        (1_000, Status(0)),
        (10_000, GetActivePeers(0)),
        (10_000, GetActivePeers(65535)),
        (600, SetAddr(0)),
        (300, WriteHosts()),
    ],
    ids=str,
)
def test_thousands_of_equal_requests_cost_no_memory(machine: HelperMachine, rounds: int, request_: Request) -> None:
    """Each request gets a reply."""
    machine.ensure_helper()
    with closing(machine.connect(At.CONFIGURED)) as agent:
        before = machine.mesh_state()
        repeat_without_growth(machine, agent, lambda: iter((request_,)), rounds)
        assert before == machine.mesh_state()
    machine.assert_at_rest()


@pytest.mark.guards("T-19")
def test_alternating_sets_cost_no_memory(machine: HelperMachine) -> None:
    """Peers, routes and names are made and removed again and again."""
    machine.ensure_helper()
    others = members(MAX_PEERS, "other")

    def alternate() -> Iterator[Request]:
        yield SetPeers(tuple(others))
        yield WriteHosts()
        yield SetPeers((ALPHA, BETA))
        yield WriteHosts()

    with closing(machine.connect(At.CONFIGURED)) as agent:
        before = machine.mesh_state()
        repeat_without_growth(machine, agent, alternate, 40)
        after = machine.mesh_state()
        assert before == replace(after, closed=before.closed)
        assert len(after.closed - before.closed) <= MAX_PEERS
    machine.assert_at_rest()


def processor_time(machine: HelperMachine) -> float:
    """Return the processor time of the helper, in seconds."""
    return int(Path(f"/proc/{machine.helper.pid}/schedstat").read_text().split()[0]) / 1e9


def send_ahead(agent: HostileAgent, requests: Iterator[Forged], enough: Callable[[], bool]) -> None:
    """Send requests before the replies to earlier ones are read, and ignore the replies."""
    for waiting, request in enumerate(requests):
        agent.send(request)
        if waiting >= AHEAD:
            agent.socket.recv(MAX_MESSAGE + 1)
            if enough():
                break
    for _ in range(AHEAD):
        agent.socket.recv(MAX_MESSAGE + 1)


def test_a_flood_of_requests_gets_only_a_limited_share_of_the_processor(machine: HelperMachine) -> None:
    """A large set that is already active costs the helper most, and the agent nothing. In addition to its share, an
    agent may use a fixed amount at once. On a busy machine, it gets less."""
    machine.ensure_helper("--overlay-net", "10.64.0.0/10", "--max-peers", "500")
    wanted = members(500, "big", "10.64.0.0/10")
    again = repeat(set_of(*map(record, wanted)))
    with closing(machine.connect(At.ADDRESSED)) as agent:
        agent.set(wanted)
        agent.write()
        ran, began = processor_time(machine), time.monotonic()
        send_ahead(agent, again, lambda: time.monotonic() > began + 10)
        ran, seconds = processor_time(machine) - ran, time.monotonic() - began
        print(f"of a processor: {ran:.1f} s in {seconds:.1f} s (allowed: {CPU_BURST_S} s and {CPU_SHARE} s a second)")
        assert ran < CPU_BURST_S + (CPU_SHARE + UNCOUNTED) * seconds
        assert wanted == agent.active_peers()
    machine.stop()


@pytest.mark.guards("T-19")
@pytest.mark.parametrize("request_", [Status(0), GetActivePeers(0)], ids=str)
def test_the_helper_disconnects_an_agent_that_reads_no_replies(machine: HelperMachine, request_: Request) -> None:
    """The helper does not wait. If it cannot send a reply, it closes the connection, and keeps the tunnels."""
    machine.ensure_helper()
    machine.read_log()
    agent = machine.connect(At.CONFIGURED)
    before = machine.mesh_state()
    with pytest.raises(ConnectionClosed):
        agent.send_all([request_] * UNREAD_REQUESTS)
    assert before == machine.mesh_state()
    until(
        lambda: "ERROR helper: the agent is not reading its replies; disconnecting it" in machine.read_log(),
        5,
        "the helper logs the reason",
    )
    machine.disconnect_agents()
    machine.assert_at_rest()
    with closing(machine.connect(At.GREETED)) as honest:
        assert {ALPHA, BETA} == set(honest.active_peers())
    assert before == machine.mesh_state()


@pytest.mark.guards("T-19")
def test_many_successive_connections_cost_no_descriptor(machine: HelperMachine) -> None:
    """Some connections end at once, and some after HELLO."""
    machine.ensure_helper()
    with closing(machine.connect(At.CONFIGURED)):
        before = machine.mesh_state()
    for number in range(200):
        machine.connect(At.GREETED if number % 4 == 0 else At.NEW)
        machine.disconnect_agents()
    machine.assert_at_rest()
    assert before == machine.mesh_state()


def test_waiting_connections_cost_the_helper_nothing(machine: HelperMachine) -> None:
    """The kernel stores them until the helper accepts them."""
    machine.ensure_helper()
    first = machine.connect(At.CONFIGURED)
    waiting = [machine.connect() for _ in range(4)]
    for agent in waiting:
        agent.send(Hello("impatient"))
    before = machine.mesh_state()
    assert isinstance(first.ask(GetActivePeers(0)), ActivePeers)
    machine.disconnect_agents()
    machine.assert_at_rest()
    assert before == machine.mesh_state()


def test_the_helper_forgets_unfinished_sets_with_their_agents(machine: HelperMachine) -> None:
    """A new agent begins without the parts that the last one has sent."""
    machine.ensure_helper()
    most = members(2 * MAX_PEERS)
    with closing(machine.connect(At.CONFIGURED)):
        before = machine.mesh_state()
    for _ in range(100):
        agent = machine.connect(At.ADDRESSED)
        assert isinstance(agent.ask(SetPeers(tuple(most[1:]), more=True)), StagedPart)
        machine.disconnect_agents()
    machine.assert_at_rest()
    assert before == machine.mesh_state()


def test_each_bye_ends_the_helper_and_the_next_one_has_another_key(machine: HelperMachine) -> None:
    """The next agent connects at once."""
    keys = set()
    for _ in range(3):
        machine.ensure_helper()
        with closing(machine.connect(At.CONFIGURED)) as agent:
            keys.add(machine.key())
            assert isinstance(agent.ask(Bye()), ByeReply)
        machine.await_end()
    assert len(keys) == 3


@pytest.mark.guards("F-15")
def test_the_largest_sets_need_a_limited_amount_of_memory(machine: HelperMachine) -> None:
    """The sets have twice as many records as --max-peers allows, in as many parts as necessary."""
    machine.ensure_helper("--overlay-net", "10.64.0.0/10", "--max-peers", "1000")
    wanted = members(2000, "big", "10.64.0.0/10")
    sizes = []
    with closing(machine.connect(At.ADDRESSED)) as agent:
        for number in range(24):
            verdicts = agent.set(wanted[::-1] if number % 2 else wanted)
            agent.write()
            assert 1000 == [peer for peer, _ in verdicts].count(ACCEPTED)
            sizes.append(read_memory(machine))
        assert 1000 == len(machine.mesh_state().lines) == [hosts for _, hosts in verdicts].count(HostsVerdict.ACCEPTED)
        agent.ask(Status(0))
        part = agent.ask(Status(1))
        assert isinstance(part, StatusPart)
        assert 488 == len(part.records)
        agent.set([])
        agent.write()
    # In KiB. CPython takes up to 3 MiB more during the first hundred sets. If the helper kept the sets, it would take
    # 10 MiB.
    assert max(sizes[12:]) <= max(sizes[:12]) + 4096, sizes
    machine.stop()


def test_sigterm_ends_the_helper_during_a_flood(machine: HelperMachine) -> None:
    """The agent is asked to leave, and sends requests instead. The helper does not wait for longer than allowed."""
    helper = machine.ensure_helper()
    agent = machine.connect(At.CONFIGURED)
    helper.signal(signal.SIGTERM)
    assert isinstance(send_until_closed(agent), ConnectionClosed)
    assert helper.wait(5) == 1
    assert machine.read_log()[-1] == "ERROR helper: the agent did not stop within 10 s; disconnecting it"
    assert machine.mesh_state().is_nothing
