"""The endpoints of hidden peers: WireGuard learns them, or they lead through a relay.

No endpoint that works is overwritten without need, and each new one gets to the device.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from ipaddress import ip_address, ip_network
from itertools import product

import pytest

from privhelper.addressing import Address, derive
from privhelper.protocol import LEARNED, Peer
from privhelper.rules import Surroundings, is_nat_endpoint
from tests.lab.helper_protocol import SetPeers, Verdicts
from tests.unit.privhelper.helper_with_fakes import NET, OK, PINNED, A, B, C, Helper, peer

ROAMED = ip_address("198.51.100.7")
HIDDEN = replace(A, endpoint=LEARNED)


def behind(relay: Peer, port: int = 7946) -> Peer:
    """Return A behind `relay`."""
    return replace(A, endpoint=relay.overlay_addr, relay_port=port)


def way_of(helper: Helper) -> tuple[Address | None, int]:
    """Return the endpoint and the port that the device has for A."""
    return helper.device.peers[A.public_key], helper.device.ports.get(A.public_key, 0)


@pytest.mark.parametrize("before", [A, behind(B), HIDDEN])
def test_what_wireguard_has_learned_about_a_hidden_peer_stays(before: Peer) -> None:
    """Nothing in a set of peers can be better, because the peer itself opens the tunnel."""
    helper = Helper().configured(before, B)
    helper.send(SetPeers((HIDDEN, B)))
    assert [] == helper.pop_steps()
    moved = replace(HIDDEN, overlay_addr=derive(NET, b"node-a", 1))
    for wanted in ((HIDDEN, B), (HIDDEN, B, C), (HIDDEN,), (moved,)):
        helper.device.peers[A.public_key] = ROAMED
        helper.send(SetPeers(wanted))
        assert [] == helper.tunnels.check()
        assert way_of(helper)[0] == ROAMED
    helper.restarted().addressed().send(SetPeers((HIDDEN,)))
    assert way_of(helper)[0] == ROAMED


PUNCHED = replace(A, endpoint=ip_address("44.0.0.7"), nat_port=40000)
WAYS = [A, HIDDEN, PUNCHED, behind(B), behind(C), behind(C, 7947), replace(A, endpoint=ROAMED)]


@pytest.mark.parametrize("last", WAYS)
@pytest.mark.parametrize("first", WAYS)
def test_each_new_endpoint_gets_to_the_device(first: Peer, last: Peer) -> None:
    """This also holds if the peer was hidden in between, and if WireGuard has learned other endpoints."""
    for between in ([], [HIDDEN], [behind(B), HIDDEN]):
        helper = Helper().configured(first, B, C)
        for wanted in (*between, last):
            helper.device.peers[A.public_key] = ip_address("203.0.113.5")
            assert helper.send(SetPeers((wanted, B, C))) == Verdicts((OK, OK, OK))
        is_new = last != HIDDEN and (between or first != last)
        assert way_of(helper) == (last.endpoint, last.port) or not is_new
        assert way_of(helper)[0] == ip_address("203.0.113.5") or is_new


@pytest.mark.parametrize("actual", [A.endpoint, B.overlay_addr, C.overlay_addr])
@pytest.mark.parametrize("last", WAYS)
@pytest.mark.parametrize("first", WAYS)
def test_a_session_ends_only_when_the_agent_resets_it(first: Peer, last: Peer, actual: Address) -> None:
    """WireGuard may have followed the peer to the `actual` endpoint. The peer keeps its route and its name, and a later
    check does not repeat the reset."""
    helper = Helper().configured(first, B, C)
    helper.device.peers[A.public_key] = actual
    helper.send(SetPeers((last, B, C)))
    assert ("remove", A.public_key) not in helper.pop_steps()
    helper.send(SetPeers((replace(last, is_reset=True), B, C)))
    assert helper.pop_steps() == [("remove", A.public_key), ("set", last)]
    helper.tunnels.check()
    assert [step for step in helper.pop_steps() if step[0] != "read"] == []


@pytest.mark.parametrize("works", [A.endpoint, C.overlay_addr])
def test_a_peer_behind_a_relay_keeps_another_way_that_works(works: Address) -> None:
    """The peer chooses its way alone. For example, it has just started, and is in the same network."""
    helper = Helper().configured(A, B, C)
    for wanted in (behind(C), behind(B)):
        helper.send(SetPeers((wanted, B, C)))
    helper.device.peers[A.public_key] = works
    assert [] == helper.tunnels.check()
    assert way_of(helper)[0] == works


@pytest.mark.parametrize("wanted", [A, behind(C)])
def test_a_peer_does_not_stay_behind_a_relay_that_is_gone(wanted: Peer) -> None:
    """The peer has chosen this relay, and this node another way. The tunnel of the relay ends, or a new helper begins
    with a set without it."""
    for is_new_helper in (False, True):
        helper = Helper().configured(wanted, B, C)
        helper.device.peers[A.public_key] = B.overlay_addr
        helper = helper.restarted().addressed() if is_new_helper else helper
        helper.send(SetPeers((wanted, C)))
        assert way_of(helper) == (wanted.endpoint, wanted.relay_port)


def test_a_check_resets_exactly_the_peers_whose_tunnel_leads_into_itself() -> None:
    """WireGuard may have roamed to any overlay address, for each peer. Peers that only use a looping relay are
    innocent, and a chain of relays is no loop."""
    peers = (HIDDEN, B, C)
    for carriers in product((None, *peers), repeat=len(peers)):
        helper = Helper().configured(*peers)
        carrier_of = {one: carrier for one, carrier in zip(peers, carriers, strict=True) if carrier is not None}
        helper.device.peers |= {one.public_key: carrier.overlay_addr for one, carrier in carrier_of.items()}
        expected = dict(helper.device.peers)
        looping = [one for one in peers if one in follow(carrier_of, one)]
        expected |= {one.public_key: None if one is HIDDEN else one.endpoint for one in looping}

        assert helper.tunnels.check() == (["tunnel loop"] if looping else [])
        assert helper.device.peers == expected
        helper.kernel.forget()
        assert helper.tunnels.check() == []
        assert helper.pop_steps() == []


def follow(carrier_of: Mapping[Peer, Peer], start: Peer) -> list[Peer]:
    """Return the tunnels that a packet for `start` enters after its own, until one repeats."""
    path: list[Peer] = []
    while start in carrier_of and (start := carrier_of[start]) not in path:
        path.append(start)
    return path


@pytest.mark.guards("F-90")
def test_a_relay_has_its_route_before_others_use_it() -> None:
    """Otherwise WireGuard would send packets for the peer to an address outside of the tunnel, at any port."""
    helper = Helper().addressed()
    helper.kernel.forget()
    helper.send(SetPeers((behind(B), B)))
    steps = helper.pop_steps()
    assert steps.index(("route", B.overlay_addr)) < steps.index(("set", behind(B)))


def _leave_relay_behind(helper: Helper) -> Sequence[Peer]:
    """Put A behind B, which then loses its tunnel. Return the peers that stay."""
    helper.send(SetPeers((behind(B), B)))
    helper.send(SetPeers((HIDDEN,)))
    assert way_of(helper) == (B.overlay_addr, 7946)
    return (HIDDEN,)


@pytest.mark.guards("F-90")
def test_an_address_stays_closed_while_wireguard_sends_packets_there() -> None:
    """An attacker who controls the agent invents a relay and removes it, and then invents other members until old
    addresses are opened. An administrator who configures a network there still gets its addresses."""
    helper = Helper(replace(PINNED, max_peers=3)).addressed()
    stay = _leave_relay_behind(helper)
    for number in range(20):
        helper.send(SetPeers((*stay, peer(f"made-up-{number}", 10 + number))))
        assert B.overlay_addr in helper.link.blocked_in_kernel
    helper.send(SetPeers((A,)))
    helper.tunnels.check()
    assert B.overlay_addr not in helper.link.blocked_in_kernel
    stay = _leave_relay_behind(helper)
    helper.link.around = Surroundings((ip_network(B.overlay_addr),))
    helper.tunnels.check()
    assert B.overlay_addr not in helper.link.blocked_in_kernel


def test_a_reset_is_not_remembered_with_the_peer() -> None:
    """The next agent begins with the active peers, and would drop the session again."""
    helper = Helper().configured(replace(A, is_reset=True), B)
    assert [False, False] == [one.is_reset for one in helper.tunnels.active_peers]


def test_a_relayed_peer_may_roam_to_any_of_its_former_endpoints() -> None:
    """That path evidently works."""
    helper = Helper().configured(A, B)
    for wanted in (replace(A, endpoint=ROAMED), behind(B)):
        helper.send(SetPeers((wanted, B)))
    helper.device.peers[A.public_key] = A.endpoint
    helper.tunnels.check()
    assert way_of(helper)[0] == A.endpoint


def test_a_former_endpoint_is_still_undone_after_a_loop_was_broken() -> None:
    helper = Helper().configured(A)
    helper.send(SetPeers((replace(A, endpoint=ROAMED),)))
    for roamed_to in (A.overlay_addr, A.endpoint):
        helper.device.peers[A.public_key] = roamed_to
        helper.tunnels.check()
        assert way_of(helper)[0] == ROAMED


@pytest.mark.parametrize(
    ("address", "port", "is_accepted"),
    [
        ("44.0.0.7", 1024, True),
        ("2a01:4f8::7", 65535, True),
        ("44.0.0.7", 1023, False),
        *((address, 5000, False) for address in ("192.168.1.1", "172.16.0.1", "100.100.100.200", "169.254.169.254")),
        *((address, 5000, False) for address in ("127.0.0.1", "224.0.0.1", "255.255.255.255", str(B.overlay_addr))),
        *(
            (address, 5000, False)
            for address in ("::", "fd00:ec2::254", "ff0e::1", "::ffff:44.0.0.7", "64:ff9b::a00:1")
        ),
        ("2002:c0a8:101::1", 5000, False),  # 6to4, which a sit interface would send to 192.168.1.1
    ],
)
def test_the_port_of_a_nat_is_accepted_only_on_the_internet(address: str, port: int, is_accepted: bool) -> None:
    helper = Helper().configured(replace(A, endpoint=ip_address(address), nat_port=port), B)
    assert (A.public_key in helper.device.peers) is is_accepted


def test_an_overlay_net_of_public_addresses_has_no_nat_in_it() -> None:
    assert not is_nat_endpoint(replace(PINNED, overlay_net=ip_network("44.0.0.0/8")), ip_address("44.0.0.7"), 5000)


def test_a_peer_that_has_left_a_punched_path_for_its_relay_is_not_pulled_back() -> None:
    helper = Helper().configured(behind(B), B)
    helper.send(SetPeers((PUNCHED, B)))
    helper.device.peers[A.public_key] = B.overlay_addr
    helper.tunnels.check()
    assert way_of(helper)[0] == B.overlay_addr
