"""Where a tunnel goes when its path drops full-sized packets."""

from __future__ import annotations

from math import inf

import pytest

from tests.unit.agent.mesh.paths.path_model import (
    ANSWERING,
    HIGHER,
    LOCAL,
    LOWER,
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
from wesher.agent.mesh.paths.mtu import AVOID_S, FIRST_SEARCH_DELAY_S, LEAVE_DELAY_S
from wesher.agent.mesh.paths.order import Path, Reach
from wesher.agent.mesh.paths.selection import HIGHER_KEY_PATH_DELAY_S
from wesher.agent.mesh.paths.tunnel_silence import BRIEF_PATIENCE_S, PATIENCE_S

WIDTH_BYTES = 1200
NEIGHBOUR = ANSWERING._replace(addresses=[LOCAL, PUBLIC], working=LOCAL)


def make_working_node(reach: Reach = ANSWERING, *, key: bytes = LOWER, is_hidden: bool = False) -> Node:
    node = Node(reach, key=key, is_hidden=is_hidden)
    node.run(1)
    return node


def find_narrow(node: Node, *names: str) -> None:
    for name in names:
        status = node.device[name]
        node.paths.on_measured(status.public_key, status.endpoint, WIDTH_BYTES, node.now)


@pytest.mark.parametrize(("key", "delay_s"), [(LOWER, 0), (HIGHER, HIGHER_KEY_PATH_DELAY_S)])
def test_a_tunnel_leaves_a_narrow_path_and_the_lower_key_goes_first(key: bytes, delay_s: float) -> None:
    node = make_working_node(key=key)
    find_narrow(node, "peer")
    assert node.paths.check_at == node.now + LEAVE_DELAY_S + delay_s
    assert (time_next_reset(node), node.path) == (LEAVE_DELAY_S + delay_s, VIA_R1)


def test_a_narrow_path_is_avoided_for_a_while_and_then_tried_again() -> None:
    node = make_working_node()
    find_narrow(node, "peer")
    node.run(LEAVE_DELAY_S + 1)
    node.now += AVOID_S - 10
    node.run(1)
    assert (node.path, node.paths.list_too_narrow(PEER.public_key)) == (VIA_R1, [PUBLIC])
    node.run(10)
    assert (node.path, node.paths.list_too_narrow(PEER.public_key)) == (Path(PUBLIC), [])


def test_a_narrow_path_is_tried_again_at_once_if_the_widths_are_forgotten() -> None:
    node = make_working_node()
    find_narrow(node, "peer")
    node.run(5)
    node.choose()
    node.paths.forget_widths()
    node.choose()
    assert node.path == Path(PUBLIC)


def test_a_narrow_relay_is_not_listed_among_the_peers_own_addresses() -> None:
    node = make_relayed_node()
    find_narrow(node, "peer")
    node.run(5)
    assert (node.path, node.paths.list_too_narrow(PEER.public_key)) == (VIA_R1, [])


@pytest.mark.parametrize(
    ("reach", "is_relayed", "path", "patience_s"),
    [
        pytest.param(ANSWERING, False, VIA_R1, PATIENCE_S, id="a relay"),
        pytest.param(ANSWERING, True, Path(PUBLIC), PATIENCE_S, id="an address that answers"),
        pytest.param(NEIGHBOUR, False, Path(PUBLIC), BRIEF_PATIENCE_S, id="an untried address"),
    ],
)
def test_the_next_path_gets_less_time_if_gossip_has_not_tried_it(
    reach: Reach, is_relayed: bool, path: Path, patience_s: float
) -> None:
    node = make_relayed_node(reach) if is_relayed else make_working_node(reach)
    node.working.remove(path.endpoint)
    find_narrow(node, "peer")
    time_next_reset(node)
    assert (node.path, time_next_reset(node)) == (path, patience_s)


def test_a_relay_that_has_to_leave_a_narrow_path_itself_widens_no_tunnel() -> None:
    node = make_working_node()
    find_narrow(node, R1.name, "peer")
    node.run(5)
    assert (node.chosen[R1.name], node.resets) == (VIA_R2, [VIA_R2])


def test_a_tunnel_stays_on_its_narrow_path_if_those_to_the_relays_are_narrow_too() -> None:
    node = make_working_node()
    find_narrow(node, R1.name, R2.name, "peer")
    node.run(5)
    assert (node.resets, node.paths.check_at) == ([], inf)


def test_a_relay_stays_on_its_narrow_path_while_it_carries_another_tunnel() -> None:
    node = make_relayed_node()
    find_narrow(node, R2.name)
    node.run(5)
    assert (node.chosen[R2.name], node.path) == (Path(R2.endpoint), VIA_R2)


@pytest.mark.parametrize("is_hidden", [False, True])
def test_only_a_hidden_node_looks_for_a_wider_path_to_a_hidden_peer(is_hidden: bool) -> None:
    node = make_relayed_node(is_hidden=is_hidden)
    find_narrow(node, "peer")
    node.run(5)
    assert node.resets == ([VIA_R1] if is_hidden else [])


@pytest.mark.parametrize("is_hidden", [False, True])
def test_only_a_tunnel_that_cannot_carry_others_soon_searches_again(is_hidden: bool) -> None:
    node = make_working_node(is_hidden=is_hidden)
    for _ in range(3):
        find_narrow(node, "peer")
        node.run(2)
    node.now += FIRST_SEARCH_DELAY_S
    node.paths.on_measured(PEER.public_key, node.device["peer"].endpoint, WIDTH_BYTES + 16, node.now)
    node.run(2)
    assert node.resets == ([VIA_R1, VIA_R2, Path(PUBLIC)] if is_hidden else [VIA_R1, VIA_R2])


def test_the_width_of_a_path_or_a_peer_that_is_gone_is_ignored() -> None:
    node = make_working_node()
    node.paths.on_measured(PEER.public_key, OTHER, WIDTH_BYTES, node.now)
    node.paths.on_measured(bytes(32), PUBLIC, WIDTH_BYTES, node.now)
    assert (node.paths.check_at, node.paths.list_too_narrow(bytes(32))) == (inf, [])


def test_only_a_live_peer_that_is_no_go_node_can_answer_a_test() -> None:
    reaches = ANSWERING, ANSWERING._replace(is_live=False), ANSWERING._replace(is_go_node=True)
    assert [reach for reach in reaches if Node(reach).paths.is_testable(PEER.public_key)] == [ANSWERING]
    assert not Node(ANSWERING).paths.is_testable(bytes(32))


def test_an_address_that_gossip_has_tried_in_vain_is_no_way_around_a_narrow_path() -> None:
    node = make_working_node(NEIGHBOUR._replace(working=PUBLIC))
    find_narrow(node, "peer")
    time_next_reset(node)
    assert node.path == VIA_R1


def test_a_tunnel_returns_to_its_narrow_relay_if_the_next_path_is_silent() -> None:
    node = make_relayed_node(ANSWERING)
    node.working.remove(PUBLIC)
    find_narrow(node, "peer")
    node.run(LEAVE_DELAY_S + PATIENCE_S)
    assert node.resets == [Path(PUBLIC), VIA_R2]


def test_a_narrow_path_does_not_interrupt_the_search_for_one_that_works() -> None:
    node = Node(ANSWERING)
    node.working -= {PUBLIC, R1.overlay_addr}
    time_next_reset(node)
    find_narrow(node, "peer")
    assert (node.path, time_next_reset(node)) == (VIA_R1, PATIENCE_S)


def test_a_relay_that_has_left_its_narrow_path_for_another_relay_carries_no_tunnel() -> None:
    node = make_relayed_node()
    find_narrow(node, R1.name)
    node.now += LEAVE_DELAY_S
    node.paths.start_over(PEER.public_key)
    node.choose()
    assert (node.chosen[R1.name], node.path) == (VIA_R2, VIA_R2)


def test_a_tunnel_stays_where_the_peer_has_moved_it_to_avoid_a_narrow_path() -> None:
    node = make_working_node(key=HIGHER)
    find_narrow(node, "peer")
    node.roam(R2.overlay_addr)
    node.run(0.5)
    assert node.path == VIA_R2
    assert node.paths.check_at == inf
