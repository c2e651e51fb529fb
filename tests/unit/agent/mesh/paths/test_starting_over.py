"""First handshakes that are repeated early, and tunnels that start over on another network."""

from __future__ import annotations

import pytest

from tests.unit.agent.mesh.paths.path_model import (
    ANSWERING,
    HIDDEN,
    LOCAL,
    PEER,
    PUBLIC,
    PUNCHED,
    R1,
    R2,
    VIA_R1,
    Node,
    make_relayed_node,
)
from wesher.agent.mesh.paths import selection
from wesher.agent.mesh.paths.order import Path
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
