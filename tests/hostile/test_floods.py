"""Too many requests, connections or records. They must cost the helper no descriptors and no memory, and change
nothing."""

from __future__ import annotations

import signal
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace

import pytest

from tests.hostile.helper_machine import MAX_PEERS, HelperMachine
from tests.hostile.hostile_agent import READ_PEERS, At, ConnectionClosed, HostileAgent
from tests.hostile.invented_members import ALPHA, BETA, members
from tests.hostile.peer_verdicts import ACCEPTED
from tests.lab import until
from wesher.agent.helper.client import PinnedPolicy, encode_request
from wesher.common.host.wireguard import parse_peers
from wesher.warden.protocol import Op, Topic
from wesher.warden.rules import PeerVerdict

pytestmark = pytest.mark.root

UNREAD_REQUESTS = 5_000
"""Requests that are sent without reading replies. This is far more than the sockets can store."""


def repeat_without_growth(machine: HelperMachine, act: Callable[[], object], rounds: int) -> None:
    """After a quarter of the rounds, the helper's memory must not grow any more."""
    before = 0
    for number in range(rounds):
        act()
        if number == rounds // 4:
            before = machine.read_memory()
    assert machine.read_memory() <= before + 1024


def send_until_closed(agent: HostileAgent) -> ConnectionClosed:
    """Send requests until the helper closes the connection."""
    while True:
        try:
            agent.ask(READ_PEERS)
        except ConnectionClosed as end:
            return end


@pytest.mark.covers("T-19")
@pytest.mark.parametrize(
    ("rounds", "request_"),
    [
        pytest.param(10_000, READ_PEERS, id="READ of the peers"),
        pytest.param(2_000, encode_request(Op.READ, Topic.COUNTERS, 0), id="READ of the counters"),
        pytest.param(2_000, encode_request(Op.SET_ADDR, 0), id="SET_ADDR"),
        pytest.param(2_000, encode_request(Op.SET_PEER, ALPHA), id="SET_PEER"),
        pytest.param(2_000, encode_request(Op.WRITE_HOSTS), id="WRITE_HOSTS"),
    ],
)
def test_thousands_of_equal_requests_cost_no_memory(machine: HelperMachine, rounds: int, request_: bytes) -> None:
    """Each request gets a reply."""
    machine.ensure_helper()
    with closing(machine.connect(At.CONFIGURED)) as agent:
        before = machine.mesh_state()
        repeat_without_growth(machine, lambda: agent.ask(request_), rounds)
        assert before == machine.mesh_state()
    machine.assert_at_rest()


@pytest.mark.covers("T-19")
def test_alternating_sets_cost_no_memory(machine: HelperMachine) -> None:
    """Peers, routes and names are made and removed again and again."""
    machine.ensure_helper()
    others = members(MAX_PEERS, "other")
    with closing(machine.connect(At.CONFIGURED)) as agent:
        before = machine.mesh_state()
        repeat_without_growth(machine, lambda: (agent.set(others), agent.set([ALPHA, BETA])), 40)
        after = machine.mesh_state()
        assert before == replace(after, closed=before.closed)
        assert len(after.closed - before.closed) <= MAX_PEERS
    machine.assert_at_rest()


@pytest.mark.covers("T-19")
def test_the_helper_disconnects_an_agent_that_reads_no_replies(machine: HelperMachine) -> None:
    """The helper does not wait. If it cannot send a reply, it closes the connection, and keeps the tunnels."""
    machine.ensure_helper()
    machine.read_log()
    agent = machine.connect(At.CONFIGURED)
    before = machine.mesh_state()
    with pytest.raises(ConnectionClosed):
        agent.send_all([READ_PEERS] * UNREAD_REQUESTS)
    assert before == machine.mesh_state()
    until(
        lambda: "ERROR helper: the agent is not reading its replies; disconnecting it" in machine.read_log(),
        5,
        "the helper logs the reason",
    )
    machine.disconnect_agents()
    machine.assert_at_rest()
    with closing(machine.connect()) as honest:
        assert {ALPHA, BETA} == honest.active_peers()
    assert before == machine.mesh_state()


@pytest.mark.covers("T-19")
def test_many_successive_connections_cost_no_descriptor(machine: HelperMachine) -> None:
    """Some connections end at once, and some after a request."""
    machine.ensure_helper()
    with closing(machine.connect(At.CONFIGURED)):
        before = machine.mesh_state()
    for number in range(200):
        machine.connect(At.ADDRESSED if number % 4 == 0 else At.NEW)
        machine.disconnect_agents()
    machine.assert_at_rest()
    assert before == machine.mesh_state()


def test_waiting_connections_cost_the_helper_nothing(machine: HelperMachine) -> None:
    """The kernel stores them until the helper accepts them."""
    machine.ensure_helper()
    first = machine.connect(At.CONFIGURED)
    waiting = [machine.connect() for _ in range(4)]
    for agent in waiting:
        agent.send(READ_PEERS)
    before = machine.mesh_state()
    assert {ALPHA, BETA} == first.active_peers()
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
            agent.request(Op.BYE)
        machine.await_end()
    assert len(keys) == 3


@pytest.mark.covers("T-19")
def test_a_large_mesh_stops_at_max_peers_and_can_be_read_in_chunks() -> None:
    """It has a machine of its own, because its blocked addresses would slow down the other tests."""
    wanted = members(600, "big", "10.64.0.0/10")
    with HelperMachine() as machine:
        machine.ensure_helper("--overlay-net", "10.64.0.0/10", "--max-peers", "500")
        with closing(machine.connect(At.ADDRESSED)) as agent:
            assert [ACCEPTED] * 500 + [PeerVerdict.TOO_MANY] * 100 == agent.set(wanted)
            assert set(wanted[:500]) == agent.active_peers()
            backend = PinnedPolicy.from_json(agent.read(Topic.GREETING)).backend
            assert {peer.public_key for peer in wanted[:500]} == parse_peers(agent.read(Topic.COUNTERS), backend).keys()
            state = machine.mesh_state()
            assert 500 == len(state.lines) == len(state.closed) - 1  # this node's own address is blocked too


def test_sigterm_ends_the_helper_during_a_flood(machine: HelperMachine) -> None:
    """The agent is asked to leave, and sends requests instead. The helper does not wait for longer than allowed."""
    helper = machine.ensure_helper()
    agent = machine.connect(At.CONFIGURED)
    helper.signal(signal.SIGTERM)
    assert isinstance(send_until_closed(agent), ConnectionClosed)
    assert helper.wait(5) == 1
    assert machine.read_log()[-1] == "ERROR helper: the agent did not stop within 10 s; disconnecting it"
    assert machine.mesh_state().is_down
