"""Peers that can't be active together. The host must end up safe, whichever of them the agent asks for first."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from ipaddress import ip_address
from itertools import permutations

import pytest

from tests.hostile.helper_machine import MAX_PEERS, HelperMachine, get_overlay_addresses
from tests.hostile.host_state import read_host
from tests.hostile.hostile_agent import At
from tests.hostile.invented_members import ALPHA, BETA, DELTA, GAMMA, OWN_ADDRESSES, member, member_at, members
from tests.hostile.peer_verdicts import ACCEPTED
from tests.lab.mesh import managed_names
from wesher.warden.protocol import LEARNED, Event, Peer
from wesher.warden.rules import PeerVerdict

pytestmark = pytest.mark.root


def behind(relay: Peer, peer: Peer) -> Peer:
    return replace(peer, endpoint=relay.overlay_addr, relay_port=7946)


RIVALS = {
    "one key": (GAMMA, replace(DELTA, public_key=GAMMA.public_key)),
    "one address": (GAMMA, replace(DELTA, overlay_addr=GAMMA.overlay_addr)),
    "one name": (GAMMA, replace(DELTA, name=GAMMA.name)),
    "one name but for case": (GAMMA, replace(DELTA, name=GAMMA.name.upper())),
    "an endpoint that is the other's address": (GAMMA, replace(DELTA, endpoint=GAMMA.overlay_addr)),
    "each other's endpoint": (replace(GAMMA, endpoint=DELTA.overlay_addr), replace(DELTA, endpoint=GAMMA.overlay_addr)),
    "a relay that is hidden": (replace(GAMMA, endpoint=LEARNED), behind(GAMMA, DELTA)),
    "a relay behind a relay": (behind(ALPHA, GAMMA), behind(GAMMA, DELTA)),
}


@pytest.mark.covers("T-04", "T-12")
@pytest.mark.parametrize("rivals", RIVALS.values(), ids=RIVALS)
def test_only_one_of_two_rivals_has_a_tunnel(machine: HelperMachine, rivals: tuple[Peer, Peer]) -> None:
    machine.ensure_helper("--static-addresses")
    with closing(machine.connect(At.ADDRESSED)) as agent:
        for first, second in permutations(rivals):
            agent.set([ALPHA])
            agent.set_peer(first)
            agent.write()
            agent.set_peer(second)

            (winner,) = agent.active_peers() - {ALPHA}
            state = machine.mesh_state()
            assert get_overlay_addresses(state) == sorted(str(peer.overlay_addr) for peer in (ALPHA, winner))
            assert {name for name, ip in state.lines.items() if ip == str(winner.overlay_addr)} <= {winner.name}


@pytest.mark.covers("T-71")
@pytest.mark.parametrize(
    "relay",
    [replace(GAMMA, endpoint=LEARNED), behind(ALPHA, GAMMA)],
    ids=["the relay becomes hidden", "the relay is relayed"],
)
def test_a_relayed_peer_goes_when_its_relay_stops_being_public(machine: HelperMachine, relay: Peer) -> None:
    machine.ensure_helper()
    with closing(machine.connect(At.ADDRESSED)) as agent:
        assert [ACCEPTED] * 3 == agent.set([ALPHA, GAMMA, behind(GAMMA, DELTA)])
        agent.events.clear()
        assert ACCEPTED == agent.set_peer(relay)
        assert {ALPHA, relay} == agent.active_peers()
        assert not machine.has_peer(DELTA)
        assert Event.CHANGED in agent.events


@pytest.mark.covers("T-71")
def test_packets_for_a_dropped_relay_go_nowhere(machine: HelperMachine) -> None:
    """Nor can two peers become each other's relay, one request at a time."""
    machine.ensure_helper()
    with closing(machine.connect(At.ADDRESSED)) as agent:
        assert [ACCEPTED] * 2 == agent.set([GAMMA, behind(GAMMA, DELTA)])
        assert PeerVerdict.ENDPOINT_OVERLAY == agent.set_peer(behind(DELTA, GAMMA))
        assert not machine.has_peer(GAMMA)
        assert str(GAMMA.overlay_addr) in read_host(machine.node).mesh_state.closed
        assert PeerVerdict.ENDPOINT_OVERLAY == agent.set_peer(behind(GAMMA, DELTA))
        assert not machine.mesh_state().peers


@pytest.mark.parametrize(
    "peer",
    [member_at(OWN_ADDRESSES[1]), replace(GAMMA, endpoint=ip_address(OWN_ADDRESSES[1]))],
    ids=["as its address", "as its endpoint"],
)
def test_a_peer_goes_when_this_node_takes_an_address_that_it_uses(machine: HelperMachine, peer: Peer) -> None:
    """The agent asks for neither the removal nor a write."""
    machine.ensure_helper()
    with closing(machine.connect(At.ADDRESSED)) as agent:
        assert [ACCEPTED] * 2 == agent.set([ALPHA, peer])
        assert OWN_ADDRESSES[1] == str(agent.set_address(1))
        assert not machine.has_peer(peer)
        assert OWN_ADDRESSES[1] not in managed_names(machine.node).values()
        assert ACCEPTED != agent.set_peer(peer)
        assert [str(ALPHA.overlay_addr)] == get_overlay_addresses(machine.mesh_state())


def test_two_names_that_the_suffix_makes_equal_share_one_line(machine: HelperMachine) -> None:
    machine.ensure_helper("--static-addresses", "--hosts-suffix", "mesh.example")
    twins = member("twin", address="10.77.3.1"), member("TWIN.mesh.example", address="10.77.3.2")
    with closing(machine.connect(At.ADDRESSED)) as agent:
        for pair in permutations(twins):
            assert [ACCEPTED] * 2 == agent.set(pair)
            assert 1 == machine.node.hosts().lower().count(b"twin")


@pytest.mark.covers("T-18")
def test_active_peers_keep_their_places_in_a_flood_of_fakes(machine: HelperMachine) -> None:
    """The helper would accept each of the fakes if it had room."""
    machine.ensure_helper()
    fakes, real = members(3 * MAX_PEERS, "fake"), members(MAX_PEERS)
    with closing(machine.connect(At.ADDRESSED)) as agent:
        agent.set(real)
        before = machine.mesh_state()
        assert {PeerVerdict.TOO_MANY} == set(map(agent.set_peer, fakes))
        assert {ACCEPTED} == set(map(agent.set_peer, real))
        agent.write()
        assert before == machine.mesh_state()
    machine.assert_at_rest()


def test_a_flood_of_fakes_gets_only_places_that_become_free(machine: HelperMachine) -> None:
    """A returning node with a new key gets the place of its old key, even if there is no other."""
    machine.ensure_helper()
    fakes, real = members(MAX_PEERS, "fake"), members(MAX_PEERS)
    returned = replace(real[0], public_key=BETA.public_key)
    with closing(machine.connect(At.ADDRESSED)) as agent:
        agent.set(real)
        agent.drop_peer(real[-1])
        assert [ACCEPTED, *[PeerVerdict.TOO_MANY] * (MAX_PEERS - 1)] == list(map(agent.set_peer, fakes))
        assert ACCEPTED == agent.set_peer(returned)
        assert {returned, *real[1:-1], fakes[0]} == agent.active_peers()
        assert MAX_PEERS == len(machine.mesh_state().peers)
    machine.assert_at_rest()
