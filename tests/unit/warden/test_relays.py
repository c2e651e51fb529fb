"""Endpoints: those that WireGuard learns, and those behind a relay. The agent decides when one is set again."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_address, ip_network

import pytest

from privhelper.bounds import LOOPBACK, Address
from tests.unit.warden.helper_with_fakes import DAY_S, OWN_ADDRESS, A, B, C, Helper
from wesher.warden.protocol import LEARNED, Op, Peer
from wesher.warden.rules import PeerVerdict, Surroundings

ROAMED = ip_address("198.51.100.7")
HIDDEN = replace(A, endpoint=LEARNED)
PUNCHED = replace(A, endpoint=ip_address("44.0.0.7"), nat_port=40000)


def behind(relay: Peer, node: Peer = A) -> Peer:
    return replace(node, endpoint=relay.overlay_addr, relay_port=7946)


def get_path(helper: Helper) -> tuple[Address | None, int]:
    """Return the endpoint and the port that the device has for A."""
    return helper.device.peers[A.public_key], helper.device.ports.get(A.public_key, 0)


@pytest.mark.parametrize(("wanted", "port"), [(A, 0), (PUNCHED, 40000), (behind(B), 7946)])
@pytest.mark.parametrize("is_inherited", [False, True])
def test_a_roamed_endpoint_stays_only_if_the_agent_says_so(wanted: Peer, port: int, is_inherited: bool) -> None:
    helper = Helper().configured(B, replace(wanted, keeps_endpoint=True))  # a new peer has none to keep
    assert get_path(helper) == (wanted.endpoint, port)
    helper.device.peers[A.public_key] = ROAMED
    if is_inherited:
        helper.restarted().addressed().set(B)
    for same in (replace(wanted, keeps_endpoint=True), HIDDEN):
        helper.configured(same).check()
        assert get_path(helper)[0] == ROAMED
    helper.set(wanted)
    assert get_path(helper) == (wanted.endpoint, port)


@pytest.mark.parametrize(("wanted", "endpoint"), [(A, A.endpoint), (HIDDEN, None)])
def test_a_session_ends_only_when_the_agent_resets_it(wanted: Peer, endpoint: Address | None) -> None:
    helper = Helper().configured(PUNCHED)
    helper.set(wanted)
    assert ("remove", A.public_key) not in helper.pop_steps()
    helper.set(replace(wanted, is_reset=True, keeps_endpoint=True))
    assert [verb for verb, _ in helper.pop_steps() if verb != "route"] == ["remove", "set"]
    assert get_path(helper)[0] == endpoint


UNUSABLE = {
    "a relay without a port": ([B], replace(A, endpoint=B.overlay_addr)),
    "a port without a relay": ([B], replace(A, relay_port=7946)),
    "a port without an endpoint": ([B], replace(HIDDEN, relay_port=7946)),
    "a relay that isn't a peer yet": ([], behind(B)),
    "a refused relay": ([B, replace(B, endpoint=B.overlay_addr)], behind(B)),
    "a relay behind NAT": ([replace(B, endpoint=LEARNED)], behind(B)),
    "a relay behind a relay": ([C, behind(C, B)], behind(B)),
    "a relay behind the peer": ([A, behind(A, B)], behind(B)),
    "the peer itself": ([A], behind(A)),
    "this node": ([], replace(A, endpoint=OWN_ADDRESS, relay_port=7946)),
}


@pytest.mark.covers("T-71")
@pytest.mark.parametrize(("earlier", "wanted"), UNUSABLE.values(), ids=UNUSABLE)
def test_only_a_public_peer_with_a_tunnel_can_be_a_relay(earlier: list[Peer], wanted: Peer) -> None:
    """Otherwise WireGuard's packets could go round in a loop, or leave for a port that the agent chooses."""
    helper = Helper().addressed()
    for one in earlier:
        helper.set(one)
    assert helper.set(wanted) is PeerVerdict.ENDPOINT_OVERLAY
    assert A.public_key not in helper.device.peers


@pytest.mark.parametrize(
    ("first", "later"),
    [
        ([replace(A, endpoint=B.overlay_addr)], B),
        ([B, behind(B)], behind(C, B)),
        ([B, behind(B)], replace(B, endpoint=LEARNED)),
    ],
)
def test_a_peer_goes_before_a_later_one_can_capture_its_endpoint(first: list[Peer], later: Peer) -> None:
    helper = Helper().configured(C, *first)
    assert helper.set(later) is PeerVerdict.ACCEPTED
    assert helper.pop_steps()[0] == ("remove", A.public_key)
    assert helper.has(C, later)
    assert helper.mesh.has_news


def test_a_relayed_peer_stays_while_its_relay_moves_or_changes_its_key() -> None:
    renewed = replace(B, public_key=C.public_key)
    helper = Helper().configured(B, behind(B), replace(B, endpoint=ROAMED), renewed)
    helper.check()
    assert helper.has(renewed, behind(B))


def test_one_check_drops_a_refused_relay_and_the_peers_behind_it() -> None:
    helper = Helper().configured(B, behind(B), B, C)
    helper.link.refused = {B.endpoint: PeerVerdict.ENDPOINT_LOCAL}
    helper.check()
    assert helper.has(C)


@pytest.mark.covers("T-71")
@pytest.mark.parametrize("end", ["another endpoint", "dropped", "the administrator's network"])
def test_a_former_relays_address_stays_blocked_while_wireguard_sends_there(end: str) -> None:
    """The agent can invent a relay, and then tell the helper that the peer's endpoint is learned."""
    helper = Helper().configured(B, behind(B), HIDDEN)
    helper.drop(B)
    helper.wait(10 * DAY_S)
    assert get_path(helper) == (B.overlay_addr, 7946)
    assert B.overlay_addr in helper.link.blocked
    if end == "another endpoint":
        helper.set(A)
    elif end == "dropped":
        helper.send(Op.DROP_PEER, A.public_key, False)
    else:
        helper.link.around = Surroundings((ip_network(B.overlay_addr),))
    helper.check()
    assert B.overlay_addr not in helper.link.blocked


def test_a_kept_endpoint_cannot_close_a_loop_of_tunnels() -> None:
    """If WireGuard went on sending to B for A, making A the relay of B would have each tunnel run through the other."""
    helper = Helper().configured(B, behind(B))
    assert helper.set(replace(A, keeps_endpoint=True)) is PeerVerdict.ACCEPTED
    assert get_path(helper)[0] == A.endpoint


def test_a_peers_route_is_that_of_a_relayed_one_exactly_while_it_is_relayed() -> None:
    helper = Helper().configured(B)
    for node in (behind(B), A, behind(B)):
        assert helper.configured(node).link.relayed == ({A.overlay_addr} if node.relay_port else set())


@pytest.mark.parametrize(
    "node", [behind(B), HIDDEN, replace(A, endpoint=LOOPBACK, nat_port=40000)], ids=["relayed", "hidden", "carried"]
)
def test_the_route_to_an_endpoint_is_not_judged_if_it_is_not_meant_to_lead_to_another_host(node: Peer) -> None:
    helper = Helper().configured(B)
    helper.link.refused = {node.endpoint: PeerVerdict.ENDPOINT_LOCAL}
    assert helper.set(node) is PeerVerdict.ACCEPTED


def test_an_endpoint_outside_the_mesh_can_be_kept_although_the_agent_names_another() -> None:
    helper = Helper().configured(A, replace(A, endpoint=ROAMED, keeps_endpoint=True))
    assert helper.device.peers[A.public_key] == A.endpoint
