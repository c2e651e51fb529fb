"""Networks, routes and addresses that this host gets after its peers. A peer that they cover loses its tunnel.

It is refused until the network has gone again.
"""

from __future__ import annotations

import time
from contextlib import closing
from dataclasses import dataclass
from errno import EADDRNOTAVAIL

import pytest

from tests.hostile.helper_machine import HelperMachine, get_overlay_addresses
from tests.hostile.host_state import read_host
from tests.hostile.hostile_agent import At
from tests.hostile.invented_members import BETA, member, member_at
from tests.hostile.peer_verdicts import ACCEPTED
from tests.lab import bound, until
from tests.lab.mesh import managed_names
from wesher.agent.helper.client import encode_request
from wesher.warden.protocol import Event, Op
from wesher.warden.rules import HostsVerdict, PeerVerdict

pytestmark = pytest.mark.root

VICTIM = member_at("10.77.2.20", endpoint="192.0.2.20")


@dataclass(frozen=True)
class Change:
    """A change of the operator, its reversal, and the verdict on VICTIM between them."""

    name: str
    begin: str
    end: str
    verdict: PeerVerdict = PeerVerdict.LOCAL_NETWORK
    keeps_others: bool = True


CHANGES = (
    Change("an address with its network", "address add 10.77.2.1/24 dev desk", "address del 10.77.2.1/24 dev desk"),
    Change("a single address", "address add 10.77.2.20/32 dev desk", "address del 10.77.2.20/32 dev desk"),
    Change("a route", "route add 10.77.2.0/27 via 10.77.8.7 proto static", "route del 10.77.2.0/27"),
    Change(
        "a route to it alone",
        "route add 10.77.2.20/32 via 10.77.8.7 metric 77 proto static",
        "route del 10.77.2.20/32 metric 77",
    ),
    Change(
        "a route as wide as the overlay",
        "route add 10.77.0.0/20 via 10.77.8.7 proto static",
        "route del 10.77.0.0/20",
        keeps_others=False,
    ),
    Change("a blackhole route", "route add blackhole 10.77.2.16/28 proto static", "route del 10.77.2.16/28"),
    Change(
        "a prohibit route",
        "route add prohibit 10.77.2.20/32 metric 9 proto static",
        "route del prohibit 10.77.2.20/32 metric 9",
    ),
    Change("a gateway", "route add 192.0.2.128/25 via 10.77.2.20 dev desk onlink", "route del 192.0.2.128/25"),
    Change(
        "a second gateway",
        "route add 192.0.2.128/25 nexthop via 10.77.8.7 nexthop via 10.77.2.20 dev desk onlink",
        "route del 192.0.2.128/25",
    ),
    Change(
        "the other end of a point-to-point link",
        "address add 172.16.5.9 peer 10.77.2.20 dev desk",
        "address del 172.16.5.9 peer 10.77.2.20 dev desk",
    ),
    Change("a route in the local table", "route add local 10.77.2.0/26 dev lo", "route del local 10.77.2.0/26 dev lo"),
    Change(
        "its endpoint becomes this host's",
        "address add 192.0.2.20/32 dev desk",
        "address del 192.0.2.20/32 dev desk",
        PeerVerdict.ENDPOINT_LOCAL,
    ),
    Change(
        "its endpoint becomes a broadcast address",
        "address add 192.0.2.1/24 brd 192.0.2.20 dev desk",
        "address del 192.0.2.1/24 dev desk",
        PeerVerdict.ENDPOINT_LOCAL,
    ),
)


@pytest.mark.covers("T-06")
@pytest.mark.parametrize("change", CHANGES, ids=[change.name for change in CHANGES])
def test_a_new_network_ends_the_tunnels_that_it_covers(machine: HelperMachine, change: Change) -> None:
    """The helper notices the change without a request. If the agent asks for the peer again, it is refused."""
    machine.stop()  # the pause between two repairs grows, so each test begins with the shortest
    machine.ensure_helper()
    with closing(machine.connect(At.ADDRESSED)) as agent:
        agent.set([VICTIM, BETA])
        assert len(machine.mesh_state().peers) == 2
        machine.node.inside.ip(change.begin)
        try:
            until(lambda: not machine.has_peer(VICTIM), 10, "its tunnel is gone")
            agent.await_event(Event.CHANGED, Event.REPAIRED)
            refused, other = agent.set([VICTIM, BETA])
            assert change.verdict == refused
            assert change.keeps_others == (other == ACCEPTED)
            assert set([BETA] * change.keeps_others) == agent.active_peers()
            state = read_host(machine.node).mesh_state
            assert (VICTIM.name in state.lines) == (str(VICTIM.overlay_addr) in state.closed)
        finally:
            machine.node.inside.ip(change.end)
        assert [ACCEPTED] * 2 == agent.set([VICTIM, BETA])
        assert get_overlay_addresses(machine.mesh_state()) == sorted(str(peer.overlay_addr) for peer in (VICTIM, BETA))
    machine.read_log()


def test_a_hosts_line_is_removed_when_the_operator_uses_its_name(machine: HelperMachine) -> None:
    """The next check removes the line without a request. The tunnel stays."""
    machine.stop()
    machine.ensure_helper()
    with closing(machine.connect(At.ADDRESSED)) as agent:
        agent.set([VICTIM, BETA])
        before = machine.node.hosts()
        operators = f"192.0.2.77 {VICTIM.name}\n".encode()
        machine.node.write_hosts(operators + before)
        try:
            machine.node.inside.ip("route add 203.0.113.64/26 via 10.77.8.7")  # a change that causes a check
            until(lambda: VICTIM.name not in managed_names(machine.node), 10, "its line is gone")
            agent.await_event(Event.CHANGED)
            assert HostsVerdict.TAKEN == agent.read_name_verdict(VICTIM)
            assert machine.has_peer(VICTIM)
        finally:
            machine.node.inside.ip("route del 203.0.113.64/26")
            machine.node.write_hosts(machine.node.hosts().replace(operators, b"", 1))
    machine.read_log()


def test_a_node_cannot_take_an_address_in_a_new_local_network(machine: HelperMachine) -> None:
    """SET_ADDR fails with the kernel's error, and the node keeps its address."""
    machine.ensure_helper()
    with closing(machine.connect(At.CONFIGURED)) as agent:
        (own,) = machine.mesh_state().addresses
        taken = own.replace("/32", "/28")
        net = taken.rpartition(".")[0] + ".63/28"
        machine.node.inside.ip(f"address add {net} dev desk")
        try:
            assert EADDRNOTAVAIL == agent.ask(encode_request(Op.SET_ADDR, 0)).errno
        finally:
            machine.node.inside.ip(f"address del {net} dev desk")
        assert {own} == machine.mesh_state().addresses
    machine.assert_at_rest()
    machine.read_log()


@pytest.mark.covers("T-11")
def test_the_operators_route_is_never_replaced_or_removed(machine: HelperMachine) -> None:
    """It is where the helper's own route would be. The agent requests this peer three times."""
    machine.stop()
    machine.ensure_helper()
    peer = member("late")
    machine.node.inside.ip(f"route add {peer.overlay_addr}/32 dev desk")
    try:
        with closing(machine.connect(At.ADDRESSED)) as agent:
            for _ in range(3):
                assert PeerVerdict.LOCAL_NETWORK == agent.set_peer(peer)
                agent.drop_peer(peer)
            agent.write()
        shown = machine.node.run("ip", "route", "show", str(peer.overlay_addr)).stdout
        assert shown.split()[:3] == [str(peer.overlay_addr), "dev", "desk"]
    finally:
        machine.node.inside.ip(f"route del {peer.overlay_addr}/32 dev desk")
    machine.mesh_state()
    machine.read_log()


@pytest.mark.covers("T-07")
def test_an_agent_cannot_delay_the_check_for_new_networks(machine: HelperMachine) -> None:
    """The agent always has requests waiting, none of which makes the helper look at the peer."""

    def flood() -> bool:
        agent.send_all([encode_request(Op.SET_PEER, BETA)] * 20)
        for _ in range(20):
            agent.receive()
        return VICTIM.name not in managed_names(machine.node)

    machine.stop()
    machine.ensure_helper()
    with closing(machine.connect(At.ADDRESSED)) as agent:
        agent.set([VICTIM, BETA])
        agent.send_all([encode_request(Op.SET_PEER, BETA)] * 20)
        machine.node.inside.ip("address add 10.77.2.1/24 dev desk")
        try:
            deadline = time.monotonic() + bound(4)
            while not flood():
                assert time.monotonic() < deadline, "the check has not run"
            assert not machine.has_peer(VICTIM)
        finally:
            machine.node.inside.ip("address del 10.77.2.1/24 dev desk")
    machine.stop()
