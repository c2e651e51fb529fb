"""When a tunnel takes a punched path, and where it goes afterwards. traversal/ tests the attempts themselves."""

from __future__ import annotations

from math import inf

import pytest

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
    PUNCHED,
    R1,
    R2,
    UNUSED,
    VIA_R1,
    VIA_R2,
    Node,
    make_relayed_node,
)
from wesher.agent.mesh.paths.order import Path, Reach
from wesher.agent.mesh.paths.selection import Paths
from wesher.agent.mesh.paths.tunnel_silence import PATIENCE_S
from wesher.warden.protocol import LEARNED


def make_punched_node() -> Node:
    node = make_relayed_node()
    node.punch()
    return node


def test_a_punch_keeps_the_session_and_leaves_the_watching_to_the_hole_puncher() -> None:
    node = make_relayed_node()
    assert not node.paths.is_punched(PEER.public_key)
    node.punch()
    node.working.remove(NAT)
    node.run(100)
    assert (node.path, node.resets, node.paths.is_punched(PEER.public_key)) == (PUNCHED, [], True)
    assert node.paths.observe(node.device.values(), node.now) == (False, [])


@pytest.mark.parametrize(("keeps_session", "path", "resets"), [(True, VIA_R2, []), (False, VIA_R1, [VIA_R1])])
def test_only_the_former_relay_can_carry_on_with_the_session(
    keeps_session: bool, path: Path, resets: list[Path]
) -> None:
    node = make_punched_node()
    node.end_punch(keeps_session=keeps_session)
    assert (node.path, node.resets) == (path, resets)
    node.punch()
    assert node.path == PUNCHED


def test_if_the_former_relay_is_gone_another_one_starts_a_new_session() -> None:
    node = make_punched_node()
    node.relays.pop()
    node.end_punch(keeps_session=True)
    assert node.resets == [VIA_R1]


def test_without_a_relay_a_path_that_has_worked_is_kept() -> None:
    node = make_punched_node()
    relays, node.relays = node.relays, []
    node.end_punch(keeps_session=False)
    node.relays = relays
    node.choose()
    assert (node.path, node.resets) == (PUNCHED, [])


def test_without_a_relay_an_endpoint_that_never_answered_is_dropped() -> None:
    """It may be a stranger's."""
    node = make_punched_node()
    node.relays.clear()
    node.choose()
    assert node.path == PUNCHED
    node.end_punch(keeps_session=True)
    assert (node.resets, node.device["peer"].endpoint) == ([Path(LEARNED)], None)


def test_a_dropped_endpoint_is_not_mistaken_for_one_that_the_peer_has_punched() -> None:
    node = make_punched_node()
    node.relays.clear()
    node.end_punch(keeps_session=True)

    node.hear(ip_versions={4, 6})  # any news, before the next reading
    assert node.path == Path(LEARNED)


def test_a_tunnel_follows_the_peer_from_a_punched_path_to_a_relay() -> None:
    """This end gives up at the same moment, which must not count against the next punch."""
    node = make_punched_node()
    node.paths.end_punch(PEER.public_key, keeps_session=False)
    node.roam(R1.overlay_addr)
    node.run(0.5)
    assert (node.path, node.resets) == (VIA_R1, [])
    node.punch()
    assert node.path == PUNCHED


def test_ending_a_punch_that_is_already_over_does_not_end_the_next() -> None:
    node = make_relayed_node()
    node.paths.end_punch(PEER.public_key, keeps_session=False)
    node.punch()
    assert node.path == PUNCHED


def test_orders_for_a_peer_that_is_gone_are_ignored() -> None:
    paths = Paths(LOWER)
    paths.doubt(PEER.public_key)
    paths.reset(PEER.public_key)
    paths.punch(PEER.public_key, NAT, NAT_PORT)
    paths.end_punch(PEER.public_key, keeps_session=True)
    assert (paths.is_punched(PEER.public_key), paths.check_at) == (False, inf)


def test_a_pending_reset_survives_the_start_and_the_end_of_a_punch() -> None:
    node = make_relayed_node()
    node.paths.reset(PEER.public_key)
    node.punch()
    node.paths.reset(PEER.public_key)
    node.end_punch(keeps_session=True)
    assert node.resets == [PUNCHED, VIA_R2]


@pytest.mark.parametrize("has_worked", [False, True])
def test_a_punched_path_gives_way_to_an_address_that_answers_gossip(has_worked: bool) -> None:
    node = make_punched_node()
    if not has_worked:
        node.paths.reset(PEER.public_key)
    node.hear(working=LOCAL)
    assert (node.path, node.resets) == (Path(LOCAL), [] if has_worked else [Path(LOCAL)])


def test_a_punched_path_whose_address_starts_to_answer_gossip_becomes_an_ordinary_one() -> None:
    node = make_punched_node()
    node.hear(addresses=[NAT], working=NAT)
    assert (node.path, node.resets) == (Path(NAT), [])


def test_a_punched_path_is_forgotten_with_its_peer() -> None:
    node = make_punched_node()
    node.peers.remove(PEER)
    node.choose()
    assert not node.paths.is_punched(PEER.public_key)


def test_a_punched_path_is_left_when_the_peer_becomes_public() -> None:
    node = make_punched_node()
    node.hear(addresses=[PUBLIC], advertised=PUBLIC)
    assert node.resets == [Path(PUBLIC)]


def test_a_node_that_becomes_public_waits_for_its_hidden_peer_to_open_the_tunnel() -> None:
    node = make_punched_node()
    node.is_hidden = False
    node.choose()
    assert node.path == Path(LEARNED)


@pytest.mark.parametrize("silent_s", [12, 30], ids=["still searching", "resting"])
def test_a_punch_wipes_the_record_of_failed_paths(silent_s: float) -> None:
    node = make_relayed_node()
    node.working -= {R1.overlay_addr, R2.overlay_addr}
    node.run(silent_s)
    node.resets.clear()
    node.punch()
    node.end_punch(keeps_session=False)
    node.run(PATIENCE_S)
    assert node.resets == [VIA_R1, VIA_R2]


@pytest.mark.parametrize(
    ("port", "reach", "is_hidden", "is_adopted"),
    [
        pytest.param(NAT_PORT, HIDDEN, True, True, id="a hole"),
        pytest.param(53, HIDDEN, True, False, id="a port that the helper refuses"),
        pytest.param(NAT_PORT, HIDDEN._replace(addresses=[NAT]), True, False, id="an address that gossip knows"),
        pytest.param(NAT_PORT, HIDDEN._replace(is_go_node=True), True, False, id="a Go node"),
        pytest.param(NAT_PORT, HIDDEN, False, False, id="a public node"),
    ],
)
def test_a_new_agent_adopts_only_a_path_that_it_could_have_punched(
    port: int, reach: Reach, is_hidden: bool, is_adopted: bool
) -> None:
    node = Node(reach, key=HIGHER, is_hidden=is_hidden)
    node.roam(NAT, port=port)
    node.restart_agent()
    assert node.paths.is_punched(PEER.public_key) is is_adopted


def test_probes_that_get_through_after_this_end_gave_up_still_make_the_path_direct() -> None:
    """There may have been a handshake since, so the former relay can't carry on with the session."""
    node = make_punched_node()
    node.end_punch(keeps_session=True)
    node.roam(NAT, port=NAT_PORT)
    node.run(0.5)
    assert (node.path, node.resets) == (PUNCHED, [])
    node.end_punch(keeps_session=True)
    assert node.resets == [VIA_R1]


def test_an_endpoint_that_a_reset_is_about_to_drop_is_not_adopted() -> None:
    node = make_relayed_node()
    node.paths.reset(PEER.public_key)
    node.roam(NAT, port=NAT_PORT)
    node.run(0.5)
    assert not node.paths.is_punched(PEER.public_key)


def test_a_public_node_keeps_watching_a_hidden_peer_at_a_public_endpoint() -> None:
    """It has no hole puncher that would."""
    node = Node(HIDDEN)
    node.roam(OTHER)
    for _ in range(20):
        node.run(1)
        node.choose()
    assert node.resets == [VIA_R1]


def test_a_public_peer_that_sends_from_another_address_has_punched_nothing() -> None:
    node = Node(ANSWERING._replace(working=None), is_hidden=True)
    node.roam(NAT, port=NAT_PORT)
    node.run(20)
    assert (node.path, node.resets) == (Path(PUBLIC), [])


def test_a_new_agent_keeps_a_relayed_tunnel_on_its_relay() -> None:
    node = make_relayed_node()
    node.restart_agent()
    assert (node.path, node.resets) == (VIA_R2, [])


def test_a_new_agent_opens_a_tunnel_that_has_no_endpoint() -> None:
    node = Node(ANSWERING)
    node.device["peer"] = UNUSED
    node.restart_agent()
    assert (node.path, node.resets) == (Path(PUBLIC), [])
