"""An attacker who controls the agent, on a host that accepts networks behind members. Root decides which networks lead
into the tunnels. With an owner, root also decides which members lead there."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace

import pytest

from tests.hostile.attack_case import Case, run_case, table
from tests.hostile.helper_log_lines import Violation
from tests.hostile.helper_machine import OWNED, OWNER, HelperMachine
from tests.hostile.hostile_agent import At
from tests.hostile.invented_members import ALPHA, BETA, GAMMA
from wesher.agent.helper.client import encode_request
from wesher.warden.protocol import Op, Peer
from wesher.warden.rules import PeerVerdict

pytestmark = pytest.mark.root

OFFICE, CLUSTER = "192.168.7.0/24", "10.42.0.0/16"
ACCEPTING = ("--accept-routes", f"{OFFICE},{CLUSTER}")
CHOOSY = (*OWNED, "--accept-routes", f"{OFFICE}={ALPHA.name}+{BETA.name},{CLUSTER}")
SIGNED_ALPHA, SIGNED_BETA, SIGNED_GAMMA = map(OWNER.certify, (ALPHA, BETA, GAMMA))
OK = PeerVerdict.ACCEPTED


def leads(peer: Peer, bits: int) -> Peer:
    """Return the peer with bits for the networks to which it leads."""
    return replace(peer, subnets=bits)


def make_case(name: str, peer: Peer, options: tuple[str, ...]) -> Case:
    return Case(name, encode_request(Op.SET_PEER, peer), Violation.SUBNET, options)


@pytest.mark.covers("T-65")
@table(
    make_case("a network beyond the list", leads(ALPHA, 0b100), ACCEPTING),
    make_case("the last bit", leads(ALPHA, 1 << 15), ACCEPTING),
    make_case("a network without the option", leads(ALPHA, 1), ()),
    make_case("a member that is no gateway", leads(SIGNED_GAMMA, 1), CHOOSY),
    make_case("the same with another network", leads(SIGNED_GAMMA, 3), CHOOSY),
)
def test_an_agent_cannot_add_a_network_or_a_gateway(machine: HelperMachine, case: Case) -> None:
    """An honest agent knows the list from the greeting."""
    run_case(machine, case)


def test_the_allowed_ips_of_a_peer_are_its_address_and_accepted_networks(machine: HelperMachine) -> None:
    """Without named gateways, the agent can lead a network to any peer. A later claim wins, and a refused peer gets
    none. When the helper is stopped, the networks are open again (`stop` checks that)."""
    machine.ensure_helper(*ACCEPTING)
    refused = replace(leads(GAMMA, 2), public_key=bytes(32))
    with closing(machine.connect(At.ADDRESSED)) as agent:
        for wanted, networks in (
            ([leads(ALPHA, 3), BETA], [{OFFICE, CLUSTER}, set()]),
            ([leads(ALPHA, 2), leads(BETA, 1)], [{CLUSTER}, {OFFICE}]),
            ([leads(ALPHA, 3), leads(BETA, 2)], [{OFFICE}, {CLUSTER}]),
            ([ALPHA, leads(BETA, 1), refused], [set(), {OFFICE}]),
            ([ALPHA, BETA], [set(), set()]),
        ):
            assert [OK, OK] == agent.set(wanted)[:2]
            state = machine.mesh_state()
            assert {OFFICE, CLUSTER} < state.routes
            found = [set(ips.split(",")) for _, ips in state.peers.values()]
            expected = [{f"{peer.overlay_addr}/32", *led} for peer, led in zip((ALPHA, BETA), networks, strict=True)]
            assert sorted(map(sorted, expected)) == sorted(map(sorted, found))
    machine.stop()
    assert not machine.mesh_state().routes


def test_only_named_members_lead_to_a_network(machine: HelperMachine) -> None:
    """Their names are signed. Another network of the list can still have any gateway."""
    machine.ensure_helper(*CHOOSY)
    with closing(machine.connect(At.CONFIGURED)) as agent:
        assert [OK, OK] == agent.set([leads(SIGNED_ALPHA, 1), leads(SIGNED_GAMMA, 2)])
        assert [OK, OK] == agent.set([leads(SIGNED_BETA, 3), SIGNED_GAMMA])
    machine.assert_at_rest()
