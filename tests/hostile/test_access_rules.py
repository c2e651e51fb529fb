"""An attacker who controls the agent can't give a node the rights of another."""

from __future__ import annotations

import json
from contextlib import closing
from dataclasses import replace

import pytest

from privhelper.rules import PeerVerdict
from tests.e2e.test_access_rules import needs_lasting_tables
from tests.hostile.helper_machine import OWNED, OWNER, HelperMachine
from tests.hostile.hostile_agent import At
from tests.hostile.invented_members import ALPHA, BETA

pytestmark = [pytest.mark.root, needs_lasting_tables]


def list_allowed_addresses(machine: HelperMachine) -> list[str]:
    listed = json.loads(machine.node.run("nft", "--json", "list", "ruleset").stdout)["nftables"]
    sets = [one["set"] for one in listed if "set" in one and one["set"]["table"].startswith("wesher-")]
    return [address for one in sets for address in one.get("elem", ())]


@pytest.mark.guards("T-66")
def test_an_address_that_the_agent_moves_to_another_node_loses_its_rights(machine: HelperMachine) -> None:
    machine.ensure_helper(*OWNED, "--static-addresses", "--allow", f"{ALPHA.name}:5432")
    alpha, squatter = OWNER.certify(ALPHA), OWNER.certify(replace(BETA, overlay_addr=ALPHA.overlay_addr))
    with closing(machine.connect(At.ADDRESSED)) as agent:
        for wanted, verdict, allowed in (
            (alpha, PeerVerdict.ACCEPTED, [str(ALPHA.overlay_addr)]),
            (squatter, PeerVerdict.ACCEPTED, []),
            (replace(squatter, name=ALPHA.name), PeerVerdict.NOT_SIGNED, []),
        ):
            assert [found for found, _ in agent.set([wanted])] == [verdict]
            assert list_allowed_addresses(machine) == allowed
