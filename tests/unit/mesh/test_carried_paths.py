"""When a hidden node's tunnel runs over TCP, and when it returns to UDP."""

from __future__ import annotations

import pytest

from privhelper.rules import LOOPBACK
from tests.unit.mesh.path_model import (
    ANSWERING,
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
from wesher.mesh.path_order import Path, Reach
from wesher.mesh.tunnel_rules import PATH_REST_S
from wesher.mesh.tunnel_silence import BRIEF_PATIENCE_S, PATIENCE_S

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


def test_a_tunnel_that_has_needed_tcp_starts_there_when_the_member_returns() -> None:
    node = make_carried_node()
    node.working.remove(LOOPBACK)
    node.hear(is_live=False)
    node.run(30)
    node.hear(is_live=True)
    assert node.resets == [CARRIED]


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
