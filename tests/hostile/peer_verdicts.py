"""Tests of single peers: one SET_PEER, and the helper's verdicts on the peer and its name."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass

import pytest

from tests.hostile.helper_machine import HelperMachine, get_overlay_addresses
from tests.hostile.host_state import MeshState
from tests.hostile.hostile_agent import At
from tests.hostile.invented_members import ALPHA, BETA
from tests.lab.mesh import managed_names
from wesher.warden.protocol import Peer
from wesher.warden.rules import HostsVerdict, PeerVerdict

ACCEPTED = PeerVerdict.ACCEPTED


@dataclass(frozen=True)
class Row:
    """A request for `peer`, after those for two active peers and `others`. Only an accepted peer has a
    `hosts_verdict`."""

    name: str
    peer: Peer
    peer_verdict: PeerVerdict = ACCEPTED
    hosts_verdict: HostsVerdict = HostsVerdict.ACCEPTED
    others: Sequence[Peer] = ()
    options: tuple[str, ...] = ()


def rows(*given: Row) -> pytest.MarkDecorator:
    """Make one test of each row, with the name of the row."""
    names = [row.name for row in given]
    assert len(set(names)) == len(names), "two rows with the same name"
    return pytest.mark.parametrize("row", given, ids=names)


def check_verdict(machine: HelperMachine, row: Row, *, active: Sequence[Peer] = (ALPHA, BETA)) -> MeshState:
    """Ask a running helper for the row's peer, check the verdicts and the host, and return the state of the mesh. A
    refusal must not affect the other peers."""
    helper = machine.ensure_helper(*row.options)
    with closing(machine.connect(At.ADDRESSED)) as agent:
        agent.set([*active, *row.others])
        peers = agent.active_peers()
        lines = managed_names(machine.node)
        assert set(active) <= peers

        assert row.peer_verdict == agent.set_peer(row.peer)
        agent.write()

        mesh_state = machine.mesh_state()
        named = set(lines.values())
        if row.peer_verdict == ACCEPTED:
            peers |= {row.peer}
            assert row.hosts_verdict == agent.read_name_verdict(row.peer)
            if row.hosts_verdict == HostsVerdict.ACCEPTED:
                named.add(str(row.peer.overlay_addr))
        assert peers == agent.active_peers()
        assert get_overlay_addresses(mesh_state) == sorted(str(peer.overlay_addr) for peer in peers)
        assert {str(peer.overlay_addr) for peer in active} <= named == set(mesh_state.lines.values())
    assert helper.alive()
    machine.assert_at_rest()
    assert {line for line in machine.read_log() if "violation" in line or "repair" in line} == set()
    return mesh_state
