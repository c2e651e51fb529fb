"""An attacker who controls the agent, on a host that accepts networks behind members. Root decides which networks lead
into the tunnels. With an owner, root also decides which members lead there."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace

import pytest

from privhelper.protocol import Peer, ViolationCode
from privhelper.rules import HostsVerdict, PeerVerdict
from tests.hostile.attack_case import Case, run_case, table
from tests.hostile.helper_machine import OWNED, OWNER, HelperMachine
from tests.hostile.hostile_agent import At
from tests.hostile.invented_members import ALPHA, BETA, GAMMA
from tests.lab.helper_protocol import SetPeers, StagedPart

pytestmark = pytest.mark.root

V = ViolationCode
OFFICE, CLUSTER = "192.168.7.0/24", "10.42.0.0/16"
ACCEPTING = ("--accept-routes", f"{OFFICE},{CLUSTER}")
CHOOSY = (*OWNED, "--accept-routes", f"{OFFICE}={ALPHA.name}+{BETA.name},{CLUSTER}")
SIGNED_ALPHA, SIGNED_BETA, SIGNED_GAMMA = map(OWNER.certify, (ALPHA, BETA, GAMMA))
OK = (PeerVerdict.ACCEPTED, HostsVerdict.ACCEPTED)


def leads(peer: Peer, bits: int) -> Peer:
    """Return the peer with bits for the networks to which it leads."""
    return replace(peer, subnets=bits)


@pytest.mark.guards("T-65")
@table(
    Case("a network beyond the list", At.CONFIGURED, SetPeers((leads(ALPHA, 0b100),)), V.SUBNETS, ACCEPTING),
    Case("the last bit", At.CONFIGURED, SetPeers((leads(ALPHA, 1 << 15),)), V.SUBNETS, ACCEPTING),
    Case("a network twice", At.ADDRESSED, SetPeers((leads(ALPHA, 3), leads(BETA, 2))), V.SUBNETS, ACCEPTING),
    Case("a network twice, in two parts", At.STAGING, [
        SetPeers((leads(ALPHA, 1),), more=True), SetPeers((leads(BETA, 1),)),
    ], V.SUBNETS, ACCEPTING),
    Case("a network without the option", At.CONFIGURED, SetPeers((leads(ALPHA, 1),)), V.SUBNETS),
    Case("a member that is no gateway", At.CONFIGURED, SetPeers((leads(SIGNED_GAMMA, 1),)), V.SUBNETS, CHOOSY),
    Case("the same with another network", At.CONFIGURED, SetPeers((leads(SIGNED_GAMMA, 3),)), V.SUBNETS, CHOOSY),
    Case("half a set", At.CONFIGURED, SetPeers((leads(ALPHA, 0b111),), more=True), StagedPart, ACCEPTING),
)  # fmt: skip
def test_an_agent_cannot_add_a_network_or_a_gateway(machine: HelperMachine, case: Case) -> None:
    """An honest agent knows the list from the reply to HELLO."""
    run_case(machine, case)


def test_the_allowed_ips_of_a_peer_are_its_address_and_accepted_networks(machine: HelperMachine) -> None:
    """Without named gateways, the agent can lead a network to any peer. A refused peer gets no network. When the helper
    is stopped, the networks are open again (`stop` checks that)."""
    machine.ensure_helper(*ACCEPTING)
    refused = replace(leads(GAMMA, 2), public_key=bytes(32))
    with closing(machine.connect(At.ADDRESSED)) as agent:
        for wanted, networks in (
            ([leads(ALPHA, 3), BETA], [{OFFICE, CLUSTER}, set()]),
            ([leads(ALPHA, 2), leads(BETA, 1)], [{CLUSTER}, {OFFICE}]),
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
