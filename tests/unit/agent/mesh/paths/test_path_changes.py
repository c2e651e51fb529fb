"""What moves a tunnel to another path, and what doesn't: news from gossip, the peer, a failed test, a relay's fate."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_address
from math import inf

import pytest

from privhelper.bounds import LOOPBACK, Address
from tests.unit.agent.mesh.paths.path_model import (
    ANSWERING,
    HIDDEN,
    HIGHER,
    LOCAL,
    LOWER,
    NAT,
    OTHER,
    PEER,
    PUBLIC,
    PUNCHED,
    R1,
    R2,
    UNUSED,
    VIA_R1,
    VIA_R2,
    Node,
    make_relayed_node,
    time_next_reset,
)
from wesher.agent.mesh.paths.order import MAX_RELAYS_TRIED, Path, Reach, RelayPeer, Relays
from wesher.agent.mesh.paths.selection import HIGHER_KEY_PATH_DELAY_S, OPENING_DELAY_S, Paths
from wesher.agent.mesh.paths.tunnel_rules import FIRST_RETRY_DELAY_S
from wesher.agent.mesh.paths.tunnel_silence import (
    BRIEF_PATIENCE_S,
    KEEPALIVE_PATIENCE_S,
    MIN_TEST_INTERVAL_S,
    PATIENCE_S,
)
from wesher.warden.protocol import LEARNED, Peer

ADVERTISING = ANSWERING._replace(working=None)
NEIGHBOUR = HIDDEN._replace(working=LOCAL)

ALL_PATHS = {PUBLIC, LOCAL, R1.overlay_addr, R2.overlay_addr}


def make_cut_off_node(seconds: float, reach: Reach = ANSWERING, *, key: bytes = LOWER, is_hidden: bool = False) -> Node:
    """Return a node that has looked in vain for a path for so long, with its resets cleared."""
    node = Node(reach, key=key, is_hidden=is_hidden)
    node.working -= ALL_PATHS
    node.run(seconds)
    node.resets.clear()
    return node


def start_test(node: Node) -> None:
    """Have the node send a test packet, which stays unanswered."""
    node.paths.doubt(PEER.public_key)
    node.run(0.5, sent_bytes=0)


def test_only_an_address_from_gossip_is_a_direct_path() -> None:
    assert [path for path in (Path(PUBLIC), VIA_R1, PUNCHED, Path(LEARNED)) if path.is_direct] == [Path(PUBLIC)]


def test_only_a_hidden_peer_that_answers_nowhere_needs_hole_punching() -> None:
    assert [reach for reach in (HIDDEN, NEIGHBOUR, ADVERTISING) if reach.needs_traversal] == [HIDDEN]


# --- the first path


def test_a_hidden_neighbour_is_reached_where_it_answers() -> None:
    assert Node(NEIGHBOUR).path == Path(LOCAL)


def test_without_a_relay_a_hidden_peer_is_tried_at_its_local_address() -> None:
    node = Node(HIDDEN, is_hidden=True)
    node.relays, node.now = [], OPENING_DELAY_S
    node.choose()
    assert node.path == Path(LOCAL)


def test_a_hidden_peer_with_several_local_addresses_is_tried_at_the_best() -> None:
    reach = HIDDEN._replace(addresses=[LOCAL, ip_address("192.168.2.20")])
    node = Node(reach, key=HIGHER, is_hidden=True)
    assert node.path == Path(LOCAL)


def test_a_public_peer_whose_advertised_address_is_unusable_is_tried_at_its_best_other_one() -> None:
    node = Node(ADVERTISING._replace(addresses=[OTHER, LOCAL]))
    assert node.path == Path(OTHER)


def test_the_higher_key_keeps_waiting_for_the_peer_to_open_the_tunnel() -> None:
    node = Node(HIDDEN._replace(addresses=[]), key=HIGHER, is_hidden=True)
    node.choose()
    assert node.path == Path(LEARNED)


def test_each_hidden_peer_is_opened_at_its_own_time() -> None:
    node = Node(HIDDEN, is_hidden=True)
    node.peers.append(Peer(b"\x81" * 32, LEARNED, ip_address("10.59.0.3"), "later"))
    node.reach["later"], node.now = HIDDEN, 0.1
    node.choose()
    openings = [OPENING_DELAY_S, 0.1 + OPENING_DELAY_S]
    assert [node.paths.get_next_opening(now) for now in (0.1, *openings)] == [*openings, inf]
    assert node.paths.list_relay_clients(node.peers) == node.peers


def test_a_hidden_peer_that_leaves_before_its_tunnel_is_opened_gets_none() -> None:
    node = Node(HIDDEN, is_hidden=True)
    node.peers.remove(PEER)
    node.choose()
    assert (node.path, node.paths.get_next_opening(node.now)) == (None, inf)


def test_a_peer_that_becomes_hidden_is_not_taken_away_to_be_opened_again() -> None:
    node = Node(ANSWERING, is_hidden=True)
    node.hear(advertised=None)
    assert node.paths.get_next_opening(node.now) == inf


# --- the search for a path


def test_the_search_ends_after_a_few_relays() -> None:
    node = make_cut_off_node(0)
    for n in range(5, 10):
        relay = Peer(bytes([n]) * 32, ip_address(f"44.0.{n}.2"), ip_address(f"10.59.{n}.1"), f"r{n}")
        node.peers.append(relay)
        node.reach[relay.name] = Reach([relay.endpoint], relay.endpoint, relay.endpoint, {4}, is_live=True)
        node.relays.append(RelayPeer(relay.public_key, Path(relay.overlay_addr, 7946), {4}))
        node.working.add(relay.endpoint)
    node.run(10 * PATIENCE_S)
    assert node.resets == [*(relay.path for relay in node.relays[:MAX_RELAYS_TRIED]), Path(PUBLIC)]


def test_a_retry_that_falls_due_does_not_cut_the_search_short() -> None:
    node = make_cut_off_node(2 * (PATIENCE_S + HIGHER_KEY_PATH_DELAY_S), key=HIGHER)
    assert (node.path, time_next_reset(node)) == (VIA_R2, PATIENCE_S + HIGHER_KEY_PATH_DELAY_S)


def test_a_rest_is_not_ended_by_changes_to_other_peers() -> None:
    node = make_cut_off_node(30)
    node.choose()
    node.run(1)
    assert node.resets == []


def test_a_tunnel_that_has_recovered_during_a_rest_does_not_sit_it_out_when_it_fails_again() -> None:
    node = make_cut_off_node(30)
    node.working.add(PUBLIC)
    node.run(1)

    node.working.remove(PUBLIC)
    node.run(KEEPALIVE_PATIENCE_S + 1)
    assert node.resets == [VIA_R1]


def test_a_former_relay_is_no_longer_favoured_once_the_direct_path_has_worked() -> None:
    node = make_relayed_node(ANSWERING)
    time_next_reset(node)
    node.run(1)

    node.working.remove(PUBLIC)
    time_next_reset(node)
    assert node.resets == [Path(PUBLIC), VIA_R1]


def test_a_silent_go_node_gets_a_new_handshake_at_its_own_address() -> None:
    node = make_cut_off_node(0, ANSWERING._replace(is_go_node=True))
    node.run(PATIENCE_S)
    assert node.resets == [Path(PUBLIC)]


def test_the_delay_before_a_retry_starts_over_once_the_direct_path_has_worked() -> None:
    node = Node(ANSWERING)
    for _ in range(2):
        node.working.remove(PUBLIC)
        time_next_reset(node)
        assert (node.path, time_next_reset(node)) == (VIA_R1, FIRST_RETRY_DELAY_S)
        node.working.add(PUBLIC)
        node.run(1)


def test_the_failure_of_a_relay_does_not_postpone_the_next_retry() -> None:
    returns_at = []
    for dead in (set(), {R1.overlay_addr}):
        node = Node(ANSWERING)
        node.working.remove(PUBLIC)
        node.run(130)
        node.working -= dead
        node.run(30)
        returns_at.append(node.now + time_next_reset(node))
    assert returns_at[0] == returns_at[1]


def test_a_handshake_that_has_crossed_is_repeated_only_once() -> None:
    node = make_cut_off_node(0)
    node.device["peer"] = replace(node.device["peer"], rx_bytes=148)
    node.run(PATIENCE_S - 1)
    assert node.resets == [Path(PUBLIC)]


def test_the_next_reading_is_due_at_the_earliest_deadline() -> None:
    node = Node(ANSWERING)
    node.run(1)
    node.working.remove(PUBLIC)
    node.run(0.5)
    assert node.paths.check_at == node.now + KEEPALIVE_PATIENCE_S


def test_a_peer_that_the_helper_has_refused_has_no_deadline() -> None:
    node = make_relayed_node(key=HIGHER)
    node.working.remove(R2.overlay_addr)
    node.run(1)
    node.relays.pop()
    node.choose()
    del node.device["peer"]
    node.run(0.5)
    assert node.paths.check_at == inf


def test_a_tunnel_that_the_helper_has_refused_right_after_a_change_no_longer_counts_as_working() -> None:
    node = Node(ANSWERING)
    node.run(1)
    node.hear(ip_versions={4, 6})
    node.paths.observe([status for name, status in node.device.items() if name != "peer"], node.now)
    node.paths.doubt(PEER.public_key)
    assert node.paths.observe(node.device.values(), node.now) == (False, [])  # only a working tunnel is tested


@pytest.mark.parametrize("is_hidden", [False, True])
def test_a_tunnel_without_news_is_not_looked_at_again(is_hidden: bool) -> None:
    paths = Paths(LOWER)
    assert paths.choose([PEER], {"peer": ANSWERING}, [], 0.0, is_hidden=is_hidden) == [PEER]
    paths.on_applied(0.0)
    assert paths.choose([], {}, [], 1.0, is_hidden=is_hidden) == []


# --- news from gossip


def test_an_address_that_starts_to_answer_makes_the_search_start_over() -> None:
    node = make_cut_off_node(PATIENCE_S, ADVERTISING)
    node.hear(working=PUBLIC)
    node.run(PATIENCE_S)
    assert node.resets == [Path(PUBLIC), VIA_R1]


@pytest.mark.parametrize(("silent_s", "resets"), [(PATIENCE_S, []), (30, [VIA_R1])], ids=["searching", "resting"])
def test_an_address_that_stops_answering_only_ends_a_rest(silent_s: float, resets: list[Path]) -> None:
    node = make_cut_off_node(silent_s)
    node.hear(working=None)
    assert node.resets == resets


@pytest.mark.parametrize(("reach", "first"), [(ADVERTISING, Path(PUBLIC)), (HIDDEN, VIA_R1)])
def test_a_silent_tunnel_starts_on_its_first_path_when_the_member_returns(reach: Reach, first: Path) -> None:
    node = make_cut_off_node(30, reach._replace(is_live=False), key=HIGHER, is_hidden=True)
    node.hear(is_live=True)
    assert node.resets == [first]


def test_a_hidden_member_that_returns_gets_time_to_open_the_tunnel_itself() -> None:
    node = make_cut_off_node(30, HIDDEN._replace(is_live=False))
    node.hear(is_live=True)
    node.run(PATIENCE_S - 1)
    assert node.resets == []


@pytest.mark.parametrize(("key", "delay_s"), [(LOWER, 0), (HIGHER, HIGHER_KEY_PATH_DELAY_S)])
def test_the_return_of_a_member_brings_the_retry_forward_but_its_failure_does_not(key: bytes, delay_s: float) -> None:
    node = make_relayed_node(ANSWERING, key=key)
    node.hear(is_live=False)
    node.run(5)
    assert node.resets == []
    node.hear(is_live=True)
    assert (0 if node.resets else time_next_reset(node), node.resets) == (delay_s, [Path(PUBLIC)])


def test_the_delay_before_a_retry_starts_over_when_the_member_returns() -> None:
    node = Node(ANSWERING)
    node.working.remove(PUBLIC)
    node.run(130)  # long enough for the delay to double several times

    node.hear(is_live=False)
    node.hear(is_live=True)
    assert node.path == Path(PUBLIC)
    node.resets.clear()
    node.run(FIRST_RETRY_DELAY_S)
    assert node.resets == [VIA_R1, Path(PUBLIC)]


def test_an_address_that_starts_to_answer_does_not_reset_the_silent_tunnel_of_a_failed_member() -> None:
    node = make_cut_off_node(30, ADVERTISING._replace(is_live=False))
    node.hear(working=PUBLIC)
    assert node.resets == []


def test_a_new_address_is_tried_although_the_peer_has_just_given_up_the_old_one() -> None:
    node = Node(ANSWERING)
    node.run(1)
    node.reach["peer"] = Reach([OTHER], OTHER, OTHER, {4}, is_live=True)
    node.roam(R1.overlay_addr)
    node.run(0.5)
    assert node.resets == [Path(OTHER)]


def test_a_move_that_keeps_the_session_is_tested_at_once() -> None:
    node = Node(ANSWERING)
    node.run(1)
    node.hear(addresses=[OTHER], advertised=OTHER, working=OTHER)
    assert (node.path, node.resets) == (Path(OTHER), [])
    assert time_next_reset(node) == 0.5 + BRIEF_PATIENCE_S


@pytest.mark.parametrize(
    ("advertised", "is_hidden", "path", "resets"),
    [
        pytest.param(OTHER, False, Path(OTHER), [], id="the peer is public"),
        pytest.param(None, False, Path(LEARNED), [], id="the peer is hidden"),
        pytest.param(None, True, VIA_R1, [VIA_R1], id="both are hidden"),
    ],
)
def test_an_address_that_gossip_has_dropped_is_left(
    advertised: Address | None, is_hidden: bool, path: Path, resets: list[Path]
) -> None:
    node = Node(NEIGHBOUR, key=HIGHER, is_hidden=is_hidden)
    node.run(1)
    node.hear(addresses=[OTHER], advertised=advertised, working=None)
    assert (node.path, node.resets) == (path, resets)


# --- moves by the peer


@pytest.mark.parametrize(
    ("reach", "endpoint", "path"),
    [
        pytest.param(ADVERTISING, PUBLIC, Path(PUBLIC), id="advertised"),
        pytest.param(NEIGHBOUR, LOCAL, Path(LOCAL), id="answering"),
        pytest.param(ADVERTISING, NAT, Path(LEARNED), id="unknown"),
    ],
)
def test_a_tunnel_follows_the_peer_off_a_relay(reach: Reach, endpoint: Address, path: Path) -> None:
    node = make_relayed_node(reach)
    node.roam(endpoint)
    node.run(5)
    assert (node.path, node.resets) == (path, [])


def test_an_unknown_endpoint_of_a_public_peer_is_only_kept_if_the_tunnel_works() -> None:
    node = make_cut_off_node(PATIENCE_S, ADVERTISING)
    node.roam(OTHER)
    node.run(0.5)
    assert node.path == Path(PUBLIC)


def test_a_tunnel_that_has_lost_its_endpoint_is_opened_again() -> None:
    node = make_relayed_node()
    node.device["peer"] = UNUSED
    node.run(0.5)
    assert (node.path, time_next_reset(node), node.path) == (Path(LEARNED), BRIEF_PATIENCE_S, VIA_R1)


# --- tests of a tunnel


@pytest.mark.parametrize(("reach", "endpoint"), [(ANSWERING._replace(is_go_node=True), PUBLIC), (ANSWERING, NAT)])
def test_neither_a_go_node_nor_a_learned_endpoint_is_tested(reach: Reach, endpoint: Address) -> None:
    node = Node(reach)
    node.roam(endpoint)
    node.run(1)
    node.paths.doubt(PEER.public_key)
    assert node.paths.observe(node.device.values(), node.now) == (False, [])


@pytest.mark.parametrize(
    ("reach", "is_relayed", "patience_s"),
    [(ANSWERING, False, PATIENCE_S), (HIDDEN, True, PATIENCE_S), (ADVERTISING, False, BRIEF_PATIENCE_S)],
)
def test_after_a_failed_test_a_path_gets_less_time_if_gossip_fails_there_too(
    reach: Reach, is_relayed: bool, patience_s: float
) -> None:
    node = make_relayed_node(reach) if is_relayed else Node(reach)
    node.run(1)
    node.working -= ALL_PATHS
    start_test(node)
    assert (time_next_reset(node), time_next_reset(node)) == (BRIEF_PATIENCE_S, patience_s)


def test_a_failed_test_is_dropped_if_wireguard_has_learned_an_endpoint_meanwhile() -> None:
    node = make_relayed_node(is_hidden=False)
    start_test(node)
    node.roam(OTHER)
    node.run(BRIEF_PATIENCE_S, sent_bytes=0)
    assert (node.resets, node.paths.observe(node.device.values(), node.now)) == ([], (False, []))


def test_a_move_to_a_relay_right_after_the_test_packet_counts_as_during_the_test() -> None:
    node = Node(ANSWERING, is_hidden=True)
    node.run(1)
    start_test(node)
    node.roam(R1.overlay_addr)
    node.run(0.5)
    assert node.resets == [Path(PUBLIC)]


def test_a_retry_that_has_succeeded_does_not_delay_the_one_after_a_move_during_a_test() -> None:
    node = make_relayed_node(ANSWERING)
    time_next_reset(node)
    node.run(MIN_TEST_INTERVAL_S + 1)  # the retry has been tested too
    assert node.path == Path(PUBLIC)
    node.resets.clear()

    start_test(node)
    node.roam(R1.overlay_addr)
    node.run(0.5)
    assert node.resets == [Path(PUBLIC)]


# --- the fate of relays


@pytest.mark.parametrize(("reach", "path"), [(HIDDEN, VIA_R1), (ADVERTISING, Path(PUBLIC))])
def test_a_tunnel_whose_relay_leaves_starts_a_new_session_on_its_first_path(reach: Reach, path: Path) -> None:
    node = make_relayed_node(reach, is_hidden=False)
    node.relays.pop()
    node.choose()
    assert node.resets == [path]


def test_a_relay_that_is_removed_without_notice_is_left_at_once() -> None:
    node = make_relayed_node()
    node.relays.pop()
    node.peers.remove(R2)
    node.choose()
    assert node.resets == [VIA_R1]


def test_a_relay_carries_no_tunnel_while_its_own_is_silent() -> None:
    node = make_relayed_node()
    del node.relays[0]
    node.working -= {R2.endpoint, R2.overlay_addr}
    node.run(30)
    assert node.path == Path(LEARNED)
    node.working.add(R2.endpoint)
    node.run(0.5)
    assert node.path == VIA_R2


def test_a_relay_without_a_usable_address_is_reached_through_another() -> None:
    node = Node(ANSWERING, is_hidden=True)
    node.reach["r3"] = node.reach["r3"]._replace(addresses=[], working=None)
    node.choose()  # as a relay, it is decided before it is known which others are usable
    node.choose()
    assert node.chosen["r3"] == VIA_R2


def test_only_a_tunnel_that_has_had_a_reply_is_reported_as_working() -> None:
    node = Node(ANSWERING)

    def describe(key: bytes) -> tuple[bool, float, Reach]:
        return node.paths.is_working(key), node.paths.get_quiet_since(key), node.paths.get_reach(key)

    assert describe(PEER.public_key) == (False, 0.0, ANSWERING)
    node.run(2)
    node.run(1, sent_bytes=0)
    assert describe(PEER.public_key) == (True, 2.0, ANSWERING)
    assert describe(bytes(32)) == (False, inf, Reach())


def test_forgetting_a_timestamp_resets_even_a_tunnel_with_a_learned_endpoint() -> None:
    node = Node(HIDDEN)
    node.roam(NAT)
    node.run(1)
    for key in (PEER.public_key, bytes(32)):
        node.paths.forget_timestamp(key)
    node.choose()
    assert node.resets == [Path(LEARNED)]


def test_forgetting_a_timestamp_also_drops_an_endpoint_that_wireguard_has_only_just_learned() -> None:
    node = Node(HIDDEN)
    node.roam(R1.overlay_addr)
    node.paths.observe(node.device.values(), node.now)

    node.paths.forget_timestamp(PEER.public_key)
    node.choose()
    assert node.resets == [Path(LEARNED)]


@pytest.mark.parametrize("is_waiting", [False, True])
def test_a_new_relay_over_tcp_restarts_only_a_handshake_that_is_still_unanswered(is_waiting: bool) -> None:
    node = Node(HIDDEN, is_hidden=True)
    node.working = {LOOPBACK} if is_waiting else {LOOPBACK, *node.working}
    relay = node.relays.pop()
    node.reach[R2.name] = node.reach[R2.name]._replace(working=None, tcp_addresses=[R2.endpoint], prefers_tcp=True)
    node.now = 1.0
    node.choose()
    node.roam(LOOPBACK, R2.name)
    node.run(1)
    assert (node.chosen[R2.name], node.resets) == (Path(LOOPBACK), [])
    node.relays.append(relay)
    node.choose()
    assert node.resets == ([VIA_R1] if is_waiting else [])


def test_the_removal_of_a_relay_does_not_disturb_the_idle_tunnels_that_never_used_it() -> None:
    node = make_relayed_node()
    node.relays = []
    node.peers.remove(R2)
    node.choose()
    before = node.device[R1.name]
    node.run(2 * PATIENCE_S, sent_bytes=0)
    assert (node.paths.is_working(R1.public_key), node.device[R1.name]) == (True, before)


def test_only_the_relay_itself_is_favoured_and_not_another_path_to_its_address() -> None:
    relays = Relays({relay.path.endpoint: relay for relay in Node(HIDDEN).relays})
    assert relays.list_best({4}, VIA_R2) == [VIA_R2, VIA_R1]
    assert relays.list_best({4}, Path(R2.overlay_addr)) == [VIA_R1, VIA_R2]


def test_a_relay_is_used_again_once_it_has_moved_its_own_tunnel_back_to_a_direct_path() -> None:
    node = make_relayed_node()
    for endpoint in (R2.overlay_addr, R1.endpoint):
        node.roam(endpoint, R1.name)
        node.run(0.5)
    node.relays.pop()
    node.choose()
    assert node.path == VIA_R1
