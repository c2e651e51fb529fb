"""An attacker who controls the agent, in a mesh with an owner. Without a signature of the owner, there is no tunnel."""

from __future__ import annotations

from base64 import b64decode, b64encode
from contextlib import closing
from dataclasses import replace
from random import Random

import pytest

from privhelper.owner import PROOF, Proof
from privhelper.protocol import MAX_MESSAGE, ViolationCode
from privhelper.rules import HostsVerdict, PeerVerdict
from tests.hostile.attack_case import Case, run_case, table
from tests.hostile.helper_machine import OWNED, OWNER, REVOKED_KEYS, HelperMachine
from tests.hostile.hostile_agent import At
from tests.hostile.invented_members import ALPHA, BETA, GAMMA, member, members
from tests.hostile.peer_verdicts import Row, check_verdict, rows
from tests.lab.helper_protocol import Hello, OperationFailure, Revoke, RevokedKey, SetPeers
from tests.lab.keys import public_key_of
from tests.lab.owner import Owner
from wesher.agent.tunnels.helper_client import PinnedPolicy
from wesher.launcher.keys import NodeKeys

pytestmark = pytest.mark.root

P, H, V = PeerVerdict, HostsVerdict, ViolationCode
SIGNED_ALPHA, SIGNED_BETA, SIGNED_GAMMA = map(OWNER.certify, (ALPHA, BETA, GAMMA))
CHANCE = Random(28)
TOKEN = Owner(b"\3" * 32, OWNER.net)


@pytest.mark.guards("T-61")
@rows(
    Row("signed", SIGNED_GAMMA, P.ACCEPTED, H.ACCEPTED),
    Row("not signed", replace(GAMMA, certificate=bytes(PROOF.size)), P.NOT_SIGNED),
    Row("random bytes", replace(GAMMA, certificate=CHANCE.randbytes(PROOF.size)), P.NOT_SIGNED),
    Row("another node's certificate", replace(GAMMA, certificate=SIGNED_ALPHA.certificate), P.NOT_SIGNED),
    Row("another key of a signed node", replace(SIGNED_GAMMA, public_key=member("x").public_key), P.NOT_SIGNED),
    Row("signed by another owner", Owner(b"\7" * 32, OWNER.net).certify(GAMMA), P.NOT_SIGNED),
    Row("signed for another mesh of the owner", Owner().certify(GAMMA), P.NOT_SIGNED),
    Row("signed by a token", OWNER.certify(GAMMA, TOKEN, GAMMA.name[:2]), P.ACCEPTED, H.ACCEPTED),
    Row("signed by a token for other names", OWNER.certify(GAMMA, TOKEN, "web-"), P.NOT_SIGNED),
    Row("signed by a token that signed itself", TOKEN.certify(GAMMA, TOKEN, GAMMA.name[:2]), P.NOT_SIGNED),
)
def test_only_a_signed_node_gets_a_tunnel(machine: HelperMachine, row: Row) -> None:
    """The cluster key and the agent are not enough."""
    check_verdict(machine, replace(row, options=OWNED), active=(SIGNED_ALPHA, SIGNED_BETA))


@table(
    Case("a set without certificates", At.ADDRESSED, SetPeers((GAMMA,)), V.LENGTH, OWNED),
    Case(
        "random bytes as a revocation",
        At.CONFIGURED,
        Revoke(ALPHA.public_key, CHANCE.randbytes(64)),
        OperationFailure,
        OWNED,
    ),
    Case(
        "a certificate as a revocation",
        At.CONFIGURED,
        Revoke(ALPHA.public_key, Proof.unpack(SIGNED_ALPHA.certificate).signature),
        OperationFailure,
        OWNED,
    ),
    Case("REVOKE without an owner", At.CONFIGURED, Revoke(ALPHA.public_key, bytes(64)), V.OPERATION),
    *(
        Case(f"Revoke when {at.value}", at, Revoke(ALPHA.public_key, bytes(64)), V.ORDER, OWNED)
        for at in (At.NEW, At.STAGING, At.ENDED)
    ),
)
def test_a_forged_request_of_an_owned_mesh_changes_nothing(machine: HelperMachine, case: Case) -> None:
    """A wrong signature is not a violation, because an honest agent can pass one on."""
    run_case(machine, case)


def test_an_evicted_node_stays_out_although_its_agent_hides_the_revocation(machine: HelperMachine) -> None:
    """So does a revoked token's node. The helper has saved both revocations, and its next agent sends none."""
    machine.ensure_helper(*OWNED)
    first, second = members(2, "evicted")
    token = Owner(b"\4" * 32, OWNER.net)
    evicted = [OWNER.certify(first), OWNER.certify(second, token, "evicted-")]
    keys = [first.public_key, token.public_key]
    with closing(machine.connect(At.ADDRESSED)) as agent:
        assert [(P.ACCEPTED, H.ACCEPTED)] * 3 == agent.set([SIGNED_ALPHA, *evicted])
        agent.write()
        for key in keys:
            assert agent.ask(Revoke(key, OWNER.revoke(key).signature)) == RevokedKey()
        state = machine.mesh_state()
        assert {str(ALPHA.overlay_addr)} == state.routes == set(state.lines.values())
        assert all(str(peer.overlay_addr) in state.closed for peer in evicted)
        assert not any(map(machine.has_peer, evicted))
    machine.assert_at_rest()
    assert machine.node.read(REVOKED_KEYS).split()[::2] == [key.hex().encode() for key in keys]
    machine.stop()
    machine.ensure_helper(*OWNED)
    with closing(machine.connect(At.ADDRESSED)) as agent:
        assert [(P.ACCEPTED, H.ACCEPTED)] + [(P.REVOKED, H.NO_PEER)] * 2 == agent.set([SIGNED_ALPHA, *evicted])
        assert not any(map(machine.has_peer, evicted))
    machine.assert_at_rest()


def test_the_agent_gets_the_gossip_key_but_never_the_node_key(machine: HelperMachine) -> None:
    """The helper's user can read the key file, and a hijacked agent sees every byte of the reply."""
    machine.ensure_helper(*OWNED)
    node_key = b64decode(machine.node.read(REVOKED_KEYS.removesuffix("revoked") + "key"))
    assert public_key_of(node_key) == b64decode(machine.key())
    with closing(machine.connect(At.NEW)) as agent:
        agent.send(Hello("test"))
        reply = agent.socket.recv(MAX_MESSAGE)
    assert NodeKeys(node_key).private_gossip_key.hex().encode() in reply
    assert not any(form in reply for form in (node_key, node_key.hex().encode(), b64encode(node_key)))
    machine.assert_at_rest()


def test_without_an_owner_the_agent_gets_no_key(machine: HelperMachine) -> None:
    machine.ensure_helper()
    with closing(machine.connect(At.NEW)) as agent:
        reply = agent.ask(Hello("test"))
    assert isinstance(reply, PinnedPolicy)
    assert reply.private_gossip_key == b""
    machine.assert_at_rest()
