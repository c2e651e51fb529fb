"""First handshakes that are repeated early, and tunnels that start over on another network."""

from __future__ import annotations

import pytest

from tests.unit.agent.mesh.paths.path_model import (
    ANSWERING,
    HIDDEN,
    HIGHER,
    LOCAL,
    LOWER,
    PEER,
    PUBLIC,
    PUNCHED,
    R1,
    R2,
    VIA_R1,
    Node,
    make_relayed_node,
    time_next_reset,
)
from wesher.agent.mesh.paths import selection, tunnel_rules
from wesher.agent.mesh.paths.order import LEARNED_PATH, Path, Reach
from wesher.agent.mesh.paths.tunnel_rules import FIRST_RETRY_DELAY_S
from wesher.agent.mesh.paths.tunnel_silence import PATIENCE_S, REPEAT_DELAYS_S, Silence


@pytest.mark.parametrize("is_hidden", [False, True])
@pytest.mark.parametrize("is_go_node", [False, True])
def test_a_first_handshake_is_repeated_if_the_peer_cannot_send_its_own(is_hidden: bool, is_go_node: bool) -> None:
    node = Node(ANSWERING._replace(is_go_node=is_go_node), is_hidden=is_hidden)
    node.working.remove(PUBLIC)
    while node.now < PATIENCE_S:
        node.run(0.5, sent_bytes=0 if node.device["peer"].tx_bytes else 148)
    assert node.repeats == [Path(PUBLIC)] * len(REPEAT_DELAYS_S) * (is_hidden and not is_go_node)
    assert len(node.resets) == 1  # the path has been given no extra time


@pytest.mark.parametrize(("works_meanwhile", "path"), [(False, VIA_R1), (True, PUNCHED)])
def test_a_stale_tunnel_waits_for_a_relay_unless_it_recovers(works_meanwhile: bool, path: Path) -> None:
    node = make_relayed_node()
    node.punch()
    relays, node.relays = node.relays, []
    node.paths.start_over(PEER.public_key)
    node.choose()
    node.run(1, sent_bytes=100 * works_meanwhile)
    node.relays = relays
    node.choose()
    assert node.path == path


def test_the_relay_in_use_is_tested_however_many_peers_there_are(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(selection, "MAX_HURRIED_TUNNELS", 1)
    node = make_relayed_node()
    peers = node.paths.choose(node.peers, node.reach, node.relays, node.now, is_hidden=True)
    assert node.paths.list_reopenable(peers, is_hidden=True) == [R2]


def test_a_relay_that_failed_on_the_old_network_is_used_at_once_on_the_new_one() -> None:
    node = make_relayed_node()
    node.working.remove(R1.endpoint)
    while node.chosen[R1.name].is_direct:
        node.run(0.5)
    for peer in (R1, PEER):
        node.paths.start_over(peer.public_key)
    node.choose()
    assert node.path == VIA_R1


def test_a_waiting_tunnel_moves_to_a_relay_when_the_peer_turns_out_to_be_live() -> None:
    """After a reboot, the tunnels are set up from the state file, before any relay is known."""
    node = Node(HIDDEN._replace(is_live=False), is_hidden=True)
    relays, node.relays, node.now = node.relays, [], 1.0
    node.choose()
    assert node.path == Path(LOCAL)
    node.relays = relays
    node.hear(is_live=True)
    assert node.path == VIA_R1


@pytest.mark.parametrize("has_moved", [False, True])
def test_early_repeats_do_not_carry_over_to_the_next_path(has_moved: bool) -> None:
    silence = Silence()
    silence.restart(PATIENCE_S)
    silence.allow_repeats()
    if has_moved:
        silence.restart(PATIENCE_S)
    silence.start(0)
    silence.on_handshake_started(0)
    silence.observe(0, 148, 0, REPEAT_DELAYS_S[0])
    assert silence.is_handshake_stuck != has_moved


def test_a_first_handshake_is_not_repeated_before_its_answer_could_have_arrived() -> None:
    silence, due_at = Silence(get_round_trip=lambda: 1.0), REPEAT_DELAYS_S[0] + 1.0
    silence.restart(PATIENCE_S)
    silence.allow_repeats()
    silence.start(0)
    silence.on_handshake_started(0)
    for now in (due_at - 0.01, due_at):
        silence.observe(0, 148, 0, now)
        assert silence.is_handshake_stuck is (now == due_at)


@pytest.mark.parametrize(
    ("reach", "key", "is_hidden", "has_relays", "path", "is_urgent"),
    [
        pytest.param(ANSWERING, HIGHER, True, True, Path(PUBLIC), True, id="the peer is public"),
        pytest.param(HIDDEN, LOWER, True, True, VIA_R1, True, id="this end opens the relay"),
        pytest.param(HIDDEN, HIGHER, True, True, Path(LOCAL), False, id="the peer opens the relay"),
        pytest.param(HIDDEN, LOWER, True, False, Path(LOCAL), False, id="there is no relay"),
        pytest.param(HIDDEN, LOWER, False, True, LEARNED_PATH, False, id="this node is public"),
    ],
)
def test_a_saved_tunnel_is_hurried_once_its_peer_is_live_if_only_this_end_can_open_it(
    *, reach: Reach, key: bytes, is_hidden: bool, has_relays: bool, path: Path, is_urgent: bool
) -> None:
    node = Node(reach._replace(is_live=False), key=key, is_hidden=is_hidden)
    node.relays, node.now = node.relays if has_relays else [], 1.0
    node.choose()
    node.hear(is_live=True)
    assert (node.path, node.is_urgent, node.resets) == (path, is_urgent, [])


def test_a_saved_tunnel_that_already_works_is_not_hurried() -> None:
    node = Node(ANSWERING._replace(is_live=False), is_hidden=True)
    node.run(1)
    node.hear(is_live=True)
    assert not node.is_urgent


def test_tunnels_are_hurried_only_while_the_mesh_is_small(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tunnel_rules, "MAX_HURRIED_TUNNELS", 2)
    node = Node(ANSWERING, is_hidden=True)
    assert not node.is_urgent
    node.peers.remove(R2)
    node.hear(is_live=False)
    node.hear(is_live=True)
    assert node.is_urgent


@pytest.mark.parametrize(("is_hidden", "reopenable"), [(False, [ANSWERING]), (True, [ANSWERING, HIDDEN])])
def test_a_node_reopens_no_tunnel_to_a_go_node_and_none_that_the_peer_must_open(
    is_hidden: bool, reopenable: list[Reach]
) -> None:
    for reach in (ANSWERING, HIDDEN, ANSWERING._replace(is_go_node=True)):
        paths = Node(reach, key=HIGHER, is_hidden=is_hidden).paths
        assert paths.list_reopenable([PEER], is_hidden=is_hidden) == ([PEER] if reach in reopenable else [])


def test_a_stale_tunnel_is_reopened_once_and_then_searches_like_a_new_one() -> None:
    node = make_relayed_node(ANSWERING)
    node.working.remove(PUBLIC)
    node.paths.start_over(PEER.public_key)
    node.choose()
    assert node.is_urgent
    node.run(PATIENCE_S)
    assert node.resets == [Path(PUBLIC), VIA_R1]


def test_a_relayed_tunnel_that_survives_a_move_retries_the_direct_path_at_once() -> None:
    node = make_relayed_node(ANSWERING)
    node.paths.start_over(PEER.public_key)
    node.run(0.5)
    assert node.resets == [Path(PUBLIC)]


def test_a_stale_tunnel_to_a_former_neighbour_moves_to_the_first_relay_that_appears() -> None:
    node = Node(HIDDEN, key=HIGHER, is_hidden=True)
    relays, node.relays = node.relays, []
    node.paths.start_over(PEER.public_key)
    node.choose()
    assert node.path == Path(LOCAL)
    node.relays = relays
    node.choose()
    assert node.path == VIA_R1


def test_the_relay_that_a_tunnel_left_on_the_old_network_is_not_favoured_on_the_new_one() -> None:
    node = make_relayed_node(ANSWERING)
    node.working.remove(PUBLIC)
    time_next_reset(node)
    assert node.path == Path(PUBLIC)

    node.paths.start_over(PEER.public_key)
    node.choose()
    time_next_reset(node)
    assert node.path == VIA_R1


def test_the_delay_before_a_retry_starts_over_on_a_new_network() -> None:
    node = Node(ANSWERING)
    node.working.remove(PUBLIC)
    node.run(130)  # long enough for the delay to double several times

    node.paths.start_over(PEER.public_key)
    node.choose()
    time_next_reset(node)
    assert node.path == VIA_R1
    assert time_next_reset(node) == FIRST_RETRY_DELAY_S


def test_a_rest_ends_on_a_new_network() -> None:
    node = Node(ANSWERING)
    node.working = {R1.endpoint, R2.endpoint}
    node.run(30)  # long enough for all paths to fail
    node.resets.clear()

    node.paths.start_over(PEER.public_key)
    node.choose()
    node.run(PATIENCE_S)
    assert node.resets == [Path(PUBLIC), VIA_R1]
