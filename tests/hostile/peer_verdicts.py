"""Tests of single peers: a set with this peer, and the two verdicts of the helper."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass, field

import pytest

from privhelper.protocol import Peer
from privhelper.rules import HostsVerdict, PeerVerdict
from tests.hostile.helper_machine import HelperMachine, get_overlay_addresses
from tests.hostile.host_state import MeshState
from tests.hostile.hostile_agent import At
from tests.hostile.invented_members import ALPHA, BETA

ACCEPTED = PeerVerdict.ACCEPTED


@dataclass(frozen=True)
class Row:
    """A test of `peer` in a set with two active peers and `others`, and the expected verdicts."""

    name: str
    peer: Peer
    peer_verdict: PeerVerdict = ACCEPTED
    hosts_verdict: HostsVerdict = HostsVerdict.NO_PEER
    others: Sequence[Peer] = field(default=())
    options: tuple[str, ...] = ()


def rows(*given: Row) -> pytest.MarkDecorator:
    """Make one test of each row, with the name of the row."""
    names = [row.name for row in given]
    assert len(set(names)) == len(names), "two rows with the same name"
    return pytest.mark.parametrize("row", given, ids=names)


def check_verdict(machine: HelperMachine, row: Row, *, active: Sequence[Peer] = (ALPHA, BETA)) -> MeshState:
    """Send a set to a running helper, and check the verdicts and the state of the host.

    A refusal must not affect the other peers. Return the state of the mesh.
    """
    helper = machine.ensure_helper(*row.options)
    with closing(machine.connect(At.ADDRESSED)) as agent:
        agent.set(active)
        wanted = [*active, row.peer, *row.others]
        verdicts = agent.set(wanted)
        agent.write()
        mesh_state = machine.mesh_state()
        accepted = [p for p, (verdict, _) in zip(wanted, verdicts, strict=True) if verdict == ACCEPTED]
        assert (row.peer_verdict, row.hosts_verdict) == verdicts[len(active)]
        assert {(ACCEPTED, HostsVerdict.ACCEPTED)} >= set(verdicts[: len(active)])
        assert accepted == agent.active_peers()
        assert get_overlay_addresses(mesh_state) == sorted(str(peer.overlay_addr) for peer in accepted)
        named = {str(p.overlay_addr) for p, (_, v) in zip(wanted, verdicts, strict=True) if v == HostsVerdict.ACCEPTED}
        assert named == set(mesh_state.lines.values())
    assert helper.alive()
    machine.assert_at_rest()
    assert {line for line in machine.read_log() if "violation" in line or "repair" in line} == set()
    return mesh_state
