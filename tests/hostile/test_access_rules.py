"""An attacker who controls the agent can't give a node the rights of another."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace

import pytest

from tests.hostile.helper_machine import OWNED, OWNER, HelperMachine
from tests.hostile.host_state import read_allowed_addresses
from tests.hostile.hostile_agent import At
from tests.hostile.invented_members import ALPHA, BETA
from tests.lab.requirements import needs_lasting_tables
from wesher.warden.rules import PeerVerdict

pytestmark = [pytest.mark.root, needs_lasting_tables]


@pytest.mark.covers("T-66")
def test_an_address_that_the_agent_moves_to_another_node_loses_its_rights(machine: HelperMachine) -> None:
    machine.ensure_helper(*OWNED, "--static-addresses", "--allow", f"{ALPHA.name}:5432")
    alpha, squatter = OWNER.certify(ALPHA), OWNER.certify(replace(BETA, overlay_addr=ALPHA.overlay_addr))
    moved = OWNER.certify(replace(ALPHA, overlay_addr=BETA.overlay_addr))
    with closing(machine.connect(At.ADDRESSED)) as agent:
        for wanted, verdict, allowed in (
            (alpha, PeerVerdict.ACCEPTED, [str(ALPHA.overlay_addr)]),
            (squatter, PeerVerdict.ACCEPTED, []),
            (replace(squatter, name=ALPHA.name), PeerVerdict.NOT_SIGNED, []),
            (alpha, PeerVerdict.ACCEPTED, [str(ALPHA.overlay_addr)]),
            (moved, PeerVerdict.ACCEPTED, [str(BETA.overlay_addr)]),
            (replace(moved, endpoint=moved.overlay_addr), PeerVerdict.ENDPOINT_OVERLAY, []),
        ):
            assert agent.set_peer(wanted) == verdict
            assert read_allowed_addresses(machine.node) == allowed
