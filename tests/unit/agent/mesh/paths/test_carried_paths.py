"""When a hidden node's tunnel runs over TCP, and when it returns to UDP."""

from __future__ import annotations

from dataclasses import replace

import pytest

from privhelper.bounds import LOOPBACK
from tests.unit.agent.mesh.paths.path_model import (
    ANSWERING,
    HIDDEN,
    NAT,
    NAT_PORT,
    OTHER,
    PEER,
    PUBLIC,
    R1,
    R2,
    VIA_R1,
    VIA_R2,
    Node,
    make_relayed_node,
    time_next_reset,
)
from wesher.agent.mesh.paths.order import Path, Reach
from wesher.agent.mesh.paths.tunnel_rules import FIRST_RETRY_DELAY_S, PATH_REST_S
from wesher.agent.mesh.paths.tunnel_silence import BRIEF_PATIENCE_S, PATIENCE_S

CARRIED = Path(LOOPBACK)
LISTENING = ANSWERING._replace(working=None, tcp_addresses=[PUBLIC])


def make_node_without_udp(reach: Reach = LISTENING) -> Node:
    node = Node(reach, is_hidden=True)
    node.working = {LOOPBACK, R1.endpoint, R2.endpoint}
    return node


def make_carried_node(reach: Reach = LISTENING) -> Node:
    """Return a node whose tunnel works over TCP, with its resets cleared."""
    node = make_node_without_udp(reach)
    node.run(3 * PATIENCE_S + 1)
    assert (node.path, node.paths.list_carried()) == (CARRIED, {PEER.public_key: PUBLIC})
    node.resets.clear()
    return node


@pytest.mark.parametrize(("prefers_tcp", "tried"), [(False, [VIA_R1, VIA_R2, CARRIED]), (True, [CARRIED])])
def test_tcp_comes_last_unless_no_public_node_answers_over_udp(prefers_tcp: bool, tried: list[Path]) -> None:
    node = make_node_without_udp(LISTENING._replace(prefers_tcp=prefers_tcp))
    node.run(60)
    assert node.resets == tried


def test_a_carried_tunnel_returns_to_udp_once_the_peer_answers_gossip() -> None:
    node = make_carried_node()
    node.working.add(PUBLIC)
    node.hear(working=PUBLIC)
    node.run(30)
    assert (node.resets, node.paths.list_carried()) == ([Path(PUBLIC)], {})


def test_after_a_vain_retry_of_udp_the_tunnel_goes_straight_back_to_tcp() -> None:
    node = make_carried_node()
    node.hear(working=PUBLIC)
    assert (time_next_reset(node), node.resets) == (BRIEF_PATIENCE_S, [Path(PUBLIC), CARRIED])


@pytest.mark.parametrize("is_new_agent", [False, True])
@pytest.mark.parametrize("answers_udp", [False, True])
def test_a_tunnel_that_has_needed_tcp_starts_there_when_the_member_returns_without_udp(
    answers_udp: bool, is_new_agent: bool
) -> None:
    node = make_carried_node()
    node.working.remove(LOOPBACK)
    node.hear(is_live=False)
    if is_new_agent:
        node.device["peer"] = replace(node.device["peer"], rx_bytes=0)
        node.restart_agent()
    node.run(30)
    node.hear(is_live=True, working=PUBLIC if answers_udp else None)
    assert node.resets == [Path(PUBLIC) if answers_udp else CARRIED]


def test_a_relayed_tunnel_tries_tcp_at_once_when_udp_stops_working_but_not_again_and_again() -> None:
    node = make_relayed_node(LISTENING)
    node.hear(prefers_tcp=True)
    node.run(10)
    assert node.resets == [CARRIED, VIA_R2]


def test_a_carrier_to_an_address_that_the_peer_has_given_up_is_left() -> None:
    node = make_carried_node()
    node.hear(addresses=[OTHER], advertised=OTHER, tcp_addresses=[OTHER])
    assert node.path == Path(OTHER)


def test_a_carrier_gets_the_full_time_after_a_failed_test() -> None:
    node = make_carried_node()
    node.working.remove(LOOPBACK)
    node.paths.doubt(PEER.public_key)
    node.run(0.5, sent_bytes=0)
    assert (time_next_reset(node), node.path, time_next_reset(node)) == (BRIEF_PATIENCE_S, CARRIED, PATIENCE_S)


@pytest.mark.parametrize("works", [True, False])
def test_a_new_agent_keeps_the_session_of_a_carried_tunnel_and_tests_it(works: bool) -> None:
    node = make_carried_node()
    if not works:
        node.working.remove(LOOPBACK)
    node.restart_agent()
    node.run(BRIEF_PATIENCE_S + 1)
    assert (node.paths.list_carried(), node.resets) == ({PEER.public_key: PUBLIC}, [] if works else [CARRIED])


@pytest.mark.parametrize(
    ("reach", "has_relays", "rest_s"),
    [
        (LISTENING, False, PATIENCE_S),
        (LISTENING, True, PATH_REST_S),
        (LISTENING._replace(working=PUBLIC), False, PATH_REST_S),
        (LISTENING._replace(tcp_addresses=[]), False, PATH_REST_S),
    ],
)
def test_a_tunnel_rests_only_briefly_if_tcp_is_its_only_hope(reach: Reach, has_relays: bool, rest_s: float) -> None:
    """Gossip would not notice that a new network lets out TCP."""
    node = make_node_without_udp(reach)
    node.working.remove(LOOPBACK)
    if not has_relays:
        node.relays = []
        node.choose()
    while Path(PUBLIC) not in node.resets:
        time_next_reset(node)
    assert time_next_reset(node) == rest_s


@pytest.mark.parametrize("prefers_tcp", [False, True])
@pytest.mark.parametrize("works", [False, True])
def test_blocked_gossip_only_hurries_a_tunnel_that_has_no_handshake_and_no_other_hope(
    prefers_tcp: bool, works: bool
) -> None:
    node = make_node_without_udp(LISTENING._replace(prefers_tcp=prefers_tcp))
    node.working |= {PUBLIC} if works else set()
    node.run(1)
    for key in (PEER.public_key, bytes(32)):
        node.paths.on_udp_blocked(key, node.now)
    node.run(1, sent_bytes=0)
    assert node.resets == ([CARRIED] if prefers_tcp and not works else [])


def test_a_carrier_that_is_still_connecting_is_not_hurried() -> None:
    node = make_node_without_udp(LISTENING._replace(prefers_tcp=True))
    node.working.remove(LOOPBACK)
    for _ in range(2):
        node.paths.on_udp_blocked(PEER.public_key, node.now)
        node.run(1)
    assert node.resets == [CARRIED]


@pytest.mark.parametrize("is_waiting", [False, True])
def test_a_new_carrier_repeats_the_handshakes_that_were_waiting_for_it(is_waiting: bool) -> None:
    node = Node(HIDDEN, is_hidden=True)
    node.working = {LOOPBACK} if is_waiting else {LOOPBACK, R1.overlay_addr}
    node.reach[R1.name] = node.reach[R1.name]._replace(working=None, tcp_addresses=[R1.endpoint], prefers_tcp=True)
    node.relays = node.relays[:1]
    node.now = 1.0
    node.choose()

    node.paths.on_udp_blocked(R1.public_key, node.now)
    node.run(2)
    expected_resets = [VIA_R1] if is_waiting else []
    assert (node.chosen[R1.name], node.path, node.resets) == (CARRIED, VIA_R1, expected_resets)


def test_a_narrow_path_over_udp_is_still_better_than_tcp() -> None:
    node = make_node_without_udp()
    node.paths.on_measured(PEER.public_key, PUBLIC, 1200, node.now)
    node.run(4 * PATIENCE_S)
    assert node.path == CARRIED
    node.hear(working=PUBLIC)
    assert node.path == Path(PUBLIC)


@pytest.mark.parametrize(("endpoint", "path"), [(PUBLIC, Path(PUBLIC)), (None, CARRIED)])
def test_a_tunnel_leaves_its_carrier_if_the_peer_gets_through_over_udp(endpoint, path: Path) -> None:
    node = make_carried_node()
    node.working.add(PUBLIC)
    node.roam(endpoint)
    node.run(0.5)
    assert (node.path, node.resets) == (path, [])


@pytest.mark.parametrize("is_new_agent", [False, True])
def test_a_carrier_leads_to_the_peers_best_address(is_new_agent: bool) -> None:
    node = make_relayed_node(LISTENING._replace(tcp_addresses=[PUBLIC, OTHER]))
    node.hear(prefers_tcp=True)
    if is_new_agent:
        node.restart_agent()
    assert node.paths.list_carried() == {PEER.public_key: PUBLIC}


def test_a_carried_tunnel_starts_over_at_the_peers_best_address() -> None:
    node = make_carried_node(LISTENING._replace(tcp_addresses=[PUBLIC, OTHER]))
    node.paths.start_over(PEER.public_key)
    node.choose()
    assert node.paths.list_carried() == {PEER.public_key: PUBLIC}


def test_a_new_agent_leaves_a_carrier_that_the_peer_no_longer_offers() -> None:
    node = make_carried_node()
    node.reach["peer"] = LISTENING._replace(tcp_addresses=[])
    node.restart_agent()
    assert node.path == Path(PUBLIC)


def test_tcp_gets_another_quick_try_on_a_new_network() -> None:
    node = make_relayed_node(LISTENING)
    node.hear(prefers_tcp=True)
    node.run(10)
    node.paths.start_over(PEER.public_key)
    node.choose()
    node.paths.on_udp_blocked(PEER.public_key, node.now)
    node.run(0.5, sent_bytes=0)
    assert node.resets == [CARRIED, VIA_R2, Path(PUBLIC), CARRIED]


def test_a_carrier_that_has_worked_is_retried_without_any_backoff() -> None:
    node = make_carried_node(LISTENING._replace(prefers_tcp=True))
    node.working ^= {LOOPBACK, R1.overlay_addr}
    node.roam(R1.overlay_addr)
    node.run(0.5)
    assert node.resets == [CARRIED]
    time_next_reset(node)
    assert (node.path, BRIEF_PATIENCE_S + time_next_reset(node)) == (VIA_R1, 2 * FIRST_RETRY_DELAY_S)


@pytest.mark.parametrize("is_punched", [False, True], ids=["to a public peer", "on a punched path"])
def test_a_new_carrier_leaves_a_handshake_alone_that_needs_no_relay(is_punched: bool) -> None:
    node = Node(HIDDEN if is_punched else ANSWERING, is_hidden=True)
    relay, node.relays, node.now = node.relays[0], [], 1.0
    node.reach[R1.name] = node.reach[R1.name]._replace(working=None, tcp_addresses=[R1.endpoint], prefers_tcp=True)
    node.choose()
    node.working = {LOOPBACK}
    node.roam(LOOPBACK, R1.name)
    node.run(0.5)
    if is_punched:
        node.paths.punch(PEER.public_key, NAT, NAT_PORT)
    node.relays.append(relay)
    node.choose()
    assert (node.chosen[R1.name], node.resets) == (CARRIED, [])
