"""The path of each tunnel. The clock and WireGuard's counters are the test's; tests/sim/world has whole meshes."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from ipaddress import ip_address

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.agent.mesh.paths.path_model import (
    ANSWERING,
    HIDDEN,
    HIGHER,
    LOCAL,
    LOWER,
    NAT,
    NAT_PORT,
    OTHER,
    PEER,
    PUBLIC,
    R1,
    R2,
    UNUSED,
    VIA_R1,
    VIA_R2,
    Node,
)
from wesher.agent.mesh.paths.order import Path, Reach
from wesher.agent.mesh.paths.selection import HIGHER_KEY_PATH_DELAY_S, OPENING_DELAY_S, Paths
from wesher.agent.mesh.paths.tunnel_rules import FIRST_PACKET_SPREAD_PER_PEER_S, FIRST_RETRY_DELAY_S, PATH_REST_S
from wesher.agent.mesh.paths.tunnel_silence import BRIEF_PATIENCE_S, KEEPALIVE_PATIENCE_S, PATIENCE_S
from wesher.common.host.peer_status import PeerStatus
from wesher.warden.protocol import LEARNED, Peer


def test_a_path_that_works_is_left_alone() -> None:
    node = Node(ANSWERING)
    node.run(600)
    assert (node.path, node.resets) == (Path(PUBLIC), [])


@pytest.mark.parametrize("sent_bytes", [0, 32])
def test_a_tunnel_that_sends_nothing_but_keepalives_expects_no_reply(sent_bytes: int) -> None:
    node = Node(ANSWERING)
    node.run(1)
    node.working.remove(PUBLIC)
    node.run(600, sent_bytes)
    assert node.resets == []


@pytest.mark.parametrize(("key", "delay_s"), [(LOWER, 0), (HIGHER, HIGHER_KEY_PATH_DELAY_S)])
def test_a_silent_tunnel_moves_to_a_relay_although_gossip_works(key: bytes, delay_s: float) -> None:
    node = Node(ANSWERING, key=key)
    node.run(1)
    node.working.remove(PUBLIC)
    node.run(KEEPALIVE_PATIENCE_S + delay_s)
    assert node.resets == []
    node.run(0.5)
    assert node.resets == [VIA_R1]


@pytest.mark.full
def test_a_relayed_tunnel_retries_the_direct_path_briefly_and_ever_more_rarely() -> None:
    node = Node(ANSWERING)
    node.working.remove(PUBLIC)
    interrupted_s = 0.0
    while node.now < 3600:
        node.run(0.5)
        interrupted_s += 0.5 * (node.path == Path(PUBLIC))
    tries = node.resets.count(Path(PUBLIC))
    assert 4 <= tries <= 10
    assert interrupted_s <= PATIENCE_S + tries * BRIEF_PATIENCE_S
    node.working.add(PUBLIC)
    node.run(1000)
    assert node.path == Path(PUBLIC)


def test_when_every_path_has_failed_the_tunnel_waits_on_the_direct_one() -> None:
    node = Node(ANSWERING)
    node.working -= {PUBLIC, R1.overlay_addr, R2.overlay_addr}
    node.run(3 * PATIENCE_S)
    assert node.resets == [VIA_R1, VIA_R2, Path(PUBLIC)]
    node.run(PATH_REST_S - 1)
    assert len(node.resets) == 3
    node.run(1)
    assert node.path == VIA_R1


def test_the_tunnel_also_comes_to_rest_if_the_peers_handshakes_keep_arriving() -> None:
    """The peer's port is closed, but it can send. Each of its handshakes moves WireGuard back to the direct path."""
    node = Node(ANSWERING)
    node.working -= {PUBLIC, R1.overlay_addr, R2.overlay_addr}
    while node.now < PATH_REST_S:
        node.run(5)
        node.roam(PUBLIC)
    assert node.resets == [VIA_R1, VIA_R2, Path(PUBLIC)]


def test_a_relay_that_falls_silent_is_replaced_while_the_direct_path_is_not_due() -> None:
    node = Node(ANSWERING)
    node.working.remove(PUBLIC)
    node.run(600)
    node.working.remove(R1.overlay_addr)
    node.run(KEEPALIVE_PATIENCE_S + PATIENCE_S + 1)
    assert node.path == VIA_R2


def test_after_a_vain_retry_the_tunnel_returns_to_the_relay_that_worked() -> None:
    """The nearest relay can't reach the peer, and trying it again would prolong every interruption."""
    node = Node(ANSWERING)
    node.working -= {PUBLIC, R1.overlay_addr}
    node.run(60)
    assert node.resets == [VIA_R1, VIA_R2, Path(PUBLIC), VIA_R2, Path(PUBLIC), VIA_R2]


def test_the_tunnel_of_a_failed_member_keeps_its_path() -> None:
    node = Node(ANSWERING)
    node.working.remove(PUBLIC)
    node.hear(is_live=False, working=None)
    node.run(300)
    assert node.resets == []


def test_an_endpoint_that_works_is_kept_until_the_advertised_one_answers() -> None:
    node = Node(ANSWERING)
    node.run(1)
    node.hear(addresses=[OTHER, PUBLIC], advertised=OTHER)
    node.run(60)
    assert node.path == Path(PUBLIC)
    node.working.add(OTHER)
    node.hear(working=OTHER)
    node.run(60)
    assert (node.path, node.resets) == (Path(OTHER), [])


def test_a_laptop_that_comes_home_leaves_the_relay_every_time() -> None:
    node = Node(HIDDEN, is_hidden=True)
    node.run(OPENING_DELAY_S)
    node.choose()
    for _ in range(3):
        node.working.remove(LOCAL)
        node.hear(working=None)
        node.run(FIRST_RETRY_DELAY_S)
        assert node.path == VIA_R1
        node.working.add(LOCAL)
        node.hear(working=LOCAL)
        assert node.path == Path(LOCAL)
        node.run(1)


def test_a_restarted_peer_with_the_same_key_gets_a_handshake_after_one_unanswered_packet() -> None:
    node = Node(ANSWERING)
    node.run(1)
    node.paths.doubt(PEER.public_key)
    node.run(5)
    assert node.resets == []
    node.run(10, sent_bytes=0)
    node.paths.doubt(PEER.public_key)
    assert node.paths.observe(node.device.values(), node.now) == (False, [PEER.public_key])
    node.run(BRIEF_PATIENCE_S, sent_bytes=0)
    assert node.resets == [Path(PUBLIC)]


def test_a_peer_without_a_common_ip_version_gets_a_relay_that_has_both() -> None:
    ipv6 = ip_address("2a01:4f8::1")
    assert Node(Reach([], ipv6, None, {6}, is_live=True)).path == VIA_R2


def test_the_other_end_follows_a_tunnel_to_a_relay_and_back_without_a_reset() -> None:
    node = Node(HIDDEN)
    node.roam(R2.overlay_addr)
    node.run(1)
    assert node.path == VIA_R2
    node.working.add(OTHER)
    node.roam(OTHER)
    node.run(60)
    assert (node.path, node.resets) == (Path(LEARNED), [])


def test_the_end_that_follows_to_a_relay_does_not_pull_the_tunnel_straight_back() -> None:
    node = Node(ANSWERING)
    node.run(1)
    node.working.remove(PUBLIC)
    node.roam(R2.overlay_addr)
    node.run(FIRST_RETRY_DELAY_S - 1)
    assert (node.path, node.resets) == (VIA_R2, [])


@pytest.mark.parametrize(("is_hidden", "is_tested"), [(True, True), (True, False), (False, True)])
@pytest.mark.parametrize("is_blocked", [False, True])
def test_a_hidden_node_tries_the_direct_path_once_if_the_peer_moves_to_a_relay_during_a_test(
    is_hidden: bool, is_tested: bool, is_blocked: bool
) -> None:
    """The peer may have restarted with the same key, and have had no endpoint to try."""
    node = Node(ANSWERING, key=HIGHER, is_hidden=is_hidden)
    node.run(1)
    if is_tested:
        node.paths.doubt(PEER.public_key)
    node.run(1, sent_bytes=0)
    if is_blocked:
        node.working.remove(PUBLIC)
    node.roam(R1.overlay_addr)
    node.run(FIRST_RETRY_DELAY_S - 1)
    tries = [Path(PUBLIC), VIA_R1] if is_blocked else [Path(PUBLIC)]
    assert node.resets == (tries if is_hidden and is_tested else [])


@pytest.mark.parametrize("does_peer_move", [False, True])
def test_when_a_relay_dies_the_higher_key_lets_the_other_end_move_first(does_peer_move: bool) -> None:
    node = Node(HIDDEN, key=HIGHER, is_hidden=True)
    node.roam(R1.overlay_addr)
    node.run(1)
    del node.relays[0]
    node.choose()
    node.run(HIGHER_KEY_PATH_DELAY_S - 0.5)
    assert node.resets == []
    if does_peer_move:
        node.roam(R2.overlay_addr)
    node.run(0.5)
    assert (node.path, node.resets) == (VIA_R2, [] if does_peer_move else [VIA_R2])


def test_a_relay_to_which_the_peer_has_just_moved_is_not_blamed_for_the_earlier_silence() -> None:
    node = Node(ANSWERING)
    node.relays.pop()
    node.run(10)
    node.working -= {PUBLIC, R1.overlay_addr}
    node.run(KEEPALIVE_PATIENCE_S)
    node.roam(R1.overlay_addr)  # the peer's handshake has arrived, which doesn't count as a reply
    node.run(0.5)
    assert node.resets == [VIA_R1]


def test_handshakes_that_keep_crossing_do_not_pass_for_a_working_tunnel() -> None:
    node = Node(ANSWERING)
    node.working.remove(PUBLIC)
    while node.now < PATIENCE_S:
        node.device["peer"] = replace(node.device["peer"], rx_bytes=148 * (1 + int(node.now // 5)))
        node.run(0.5)
    assert node.path == VIA_R1


def test_a_tunnel_works_if_its_response_and_data_happen_to_be_as_long_as_three_initiations() -> None:
    """That is what `wesher join` leaves behind: a response of 92 bytes, and 352 of keepalives and test packets."""
    node = Node(ANSWERING)
    node.working.remove(PUBLIC)  # nothing more arrives
    node.device["peer"] = replace(node.device["peer"], rx_bytes=3 * 148, last_handshake=1)
    node.run(PATIENCE_S + 1, sent_bytes=0)
    assert node.resets == []


def test_a_relay_that_needs_a_relay_itself_carries_no_tunnel() -> None:
    node = Node(HIDDEN, is_hidden=True)
    node.run(OPENING_DELAY_S)
    node.choose()
    node.run(1)
    node.reach["r3"] = node.reach["r3"]._replace(working=None)
    node.roam(R2.overlay_addr, "r3")
    node.run(1)
    assert (node.chosen["r3"], node.path) == (VIA_R2, VIA_R2)


def test_a_relay_serves_no_peer_for_which_wireguard_still_has_another_relays_address() -> None:
    node = Node(HIDDEN)
    node.roam(R1.overlay_addr)
    node.run(1)
    node.relays.clear()
    node.choose()
    peers = [replace(PEER, endpoint=LEARNED), R1, R2]
    assert (node.path, node.paths.list_relay_clients(peers)) == (Path(LEARNED), [R1, R2])
    node.roam(OTHER)
    node.run(1)
    assert node.paths.list_relay_clients(peers) == peers


@pytest.mark.parametrize("reach", [ANSWERING, HIDDEN], ids=["public", "hidden"])
def test_a_relay_serves_a_peer_whose_tunnel_has_failed_only_if_that_peer_is_hidden(reach: Reach) -> None:
    node = Node(reach)
    node.relays.clear()
    node.roam(PUBLIC)
    node.run(1)
    node.working.remove(PUBLIC)
    node.run(2 * KEEPALIVE_PATIENCE_S)
    assert not node.paths.is_working(PEER.public_key)
    assert node.paths.list_relay_clients([PEER]) == ([PEER] if reach is HIDDEN else [])
    node.working.add(PUBLIC)
    node.run(0.5)
    assert node.paths.list_relay_clients([PEER]) == [PEER]


def test_a_go_node_gets_no_relay_and_keeps_the_endpoint_that_wireguard_has_learned() -> None:
    node = Node(ANSWERING._replace(is_go_node=True))
    node.roam(OTHER)
    node.run(300)
    assert (node.path, node.resets) == (Path(PUBLIC), [])


def test_of_two_hidden_nodes_the_lower_key_opens_the_tunnel_through_a_relay() -> None:
    """The other one tries the local address. Neighbours with a firewall each must both send."""
    lower = Node(HIDDEN, is_hidden=True)
    assert (lower.path, lower.paths.get_next_opening(0.0)) == (None, OPENING_DELAY_S)
    lower.now = OPENING_DELAY_S
    lower.choose()
    assert lower.path == VIA_R1
    assert Node(HIDDEN, key=HIGHER, is_hidden=True).path == Path(LOCAL)
    assert Node(HIDDEN._replace(addresses=[]), key=HIGHER, is_hidden=True).path == Path(LEARNED)


@pytest.mark.parametrize("is_hidden", [False, True])
@pytest.mark.parametrize("key", [LOWER, HIGHER], ids=["lower", "higher"])
def test_a_peer_that_returns_before_any_relay_gets_one_later(key: bytes, is_hidden: bool) -> None:
    """Without an endpoint WireGuard sends nothing, so no reply would ever be missed."""
    node = Node(Reach(), key=key, is_hidden=is_hidden)
    relays, node.relays = node.relays, []
    node.now = OPENING_DELAY_S
    node.choose()
    node.run(20)
    node.hear(is_live=True)
    node.relays = relays
    node.choose()
    node.run(PATIENCE_S + HIGHER_KEY_PATH_DELAY_S + 1)
    assert node.path == VIA_R1


def test_a_tunnel_whose_last_relay_is_removed_moves_to_the_next_that_appears() -> None:
    """The relay leaves a second before its peer is removed. From then on, WireGuard can't send to it."""
    node = Node(HIDDEN, is_hidden=True)
    node.now = OPENING_DELAY_S
    node.choose()
    node.run(10)
    relays, node.relays = node.relays, []
    node.choose()
    node.run(1)
    node.peers.remove(R1)
    node.working.remove(R1.overlay_addr)
    node.choose()
    node.run(20)
    node.relays = relays[1:]
    node.choose()
    assert node.path == VIA_R2


EVENTS: dict[str, Callable[[Node], object]] = {
    "a moment passes": lambda node: node.run(1),
    "a handshake times out": lambda node: node.run(PATIENCE_S + HIGHER_KEY_PATH_DELAY_S),
    "the peer fails": lambda node: node.hear(is_live=False, working=None),
    "the peer returns": lambda node: node.hear(is_live=True),
    "the peer answers gossip": lambda node: node.hear(working=next(iter(node.reach["peer"].addresses), None)),
    "gossip doubts the tunnel": lambda node: node.paths.doubt(PEER.public_key),
    "the tunnel is reset": lambda node: node.paths.reset(PEER.public_key),
    "the direct path dies": lambda node: node.working.difference_update({PUBLIC, LOCAL}),
    "a relay drops the peer": lambda node: node.working.discard(R1.overlay_addr),
    "the relays leave": lambda node: node.relays.clear(),
    "the peer moves to a relay": lambda node: node.path and node.roam(R1.overlay_addr),
    "the peer roams": lambda node: node.path and node.roam(OTHER),
    "the endpoint is dropped": lambda node: node.path and node.device.update(peer=UNUSED),
    "a hole is punched": Node.punch,
    "the attempt is given up": lambda node: node.end_punch(keeps_session=True),
    "the punched path is given up": lambda node: node.end_punch(keeps_session=False),
    "the routers forget the hole": lambda node: node.working.discard(NAT),
    "the peer's probes get through": lambda node: node.path and node.roam(NAT, port=NAT_PORT),
    "the direct path is narrow": lambda node: node.paths.on_measured(PEER.public_key, PUBLIC, 1300, node.now),
    "the agent restarts": Node.restart_agent,
}


def run_with_watchdog(node: Node, seconds: float) -> None:
    """Give up a punched path that is dead, as the hole puncher of a hidden node does for its hidden peers."""
    for _ in range(round(seconds)):
        node.run(1)
        is_watched = node.is_hidden and node.reach["peer"].needs_traversal and node.paths.is_punched(PEER.public_key)
        if is_watched and node.device["peer"].endpoint not in {*node.working, R1.overlay_addr, R2.overlay_addr}:
            node.end_punch(keeps_session=False)


@pytest.mark.full
@given(
    st.sampled_from([ANSWERING, HIDDEN, HIDDEN._replace(addresses=[])]),
    st.sampled_from([LOWER, HIGHER]),
    st.booleans(),
    st.lists(st.sampled_from(list(EVENTS))),
)
def test_no_history_leaves_a_tunnel_stuck(reach: Reach, key: bytes, is_hidden: bool, events: list[str]) -> None:
    node = Node(reach, key=key, is_hidden=is_hidden)
    relays = list(node.relays)
    for event in events:
        EVENTS[event](node)
        node.choose()
    node.hear(is_live=True)
    node.relays = relays
    for _ in range(2):  # the second call opens a tunnel that had to wait
        node.choose()
        run_with_watchdog(node, PATH_REST_S)
    for _ in range(10):  # it may be retrying a better path just now
        if node.device["peer"].endpoint not in node.working:
            run_with_watchdog(node, 1)
    assert node.device["peer"].endpoint in node.working


# --- large meshes


@pytest.mark.parametrize("is_peer_hidden", [False, True])
def test_no_tunnel_of_a_large_mesh_is_given_up_before_its_first_packet(is_peer_hidden: bool) -> None:
    """A hidden peer sends that packet itself, and spreads its own in the same way."""
    paths = Paths(LOWER)
    peers = [Peer(b"\x80" + n.to_bytes(31), PUBLIC + n, PEER.overlay_addr + n, f"n{n}") for n in range(4000)]
    reach = {}
    idle = []
    for peer in peers:
        if is_peer_hidden:
            reach[peer.name] = HIDDEN
            idle.append(PeerStatus(peer.public_key, None, 0, 0, 0))
        else:
            reach[peer.name] = Reach([peer.endpoint], peer.endpoint, is_live=True)
            idle.append(PeerStatus(peer.public_key, peer.endpoint, 0, 0, 0))

    paths.choose(peers, reach, (), 0.0, is_hidden=False)
    paths.on_applied(0.0)
    paths.observe(idle, 1.0)
    last_packet_at = HIGHER_KEY_PATH_DELAY_S + 4000 * FIRST_PACKET_SPREAD_PER_PEER_S
    assert [paths.observe(idle, last_packet_at + wait_s)[0] for wait_s in (0.0, PATIENCE_S)] == [False, True]


def test_settled_relays_are_not_looked_at_again() -> None:
    node = Node(ANSWERING)
    node.run(1)
    node.choose()
    assert node.paths._lazy.choose([], {}, [], node.now, is_hidden=False) == []
