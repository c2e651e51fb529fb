"""An attacker who controls the agent, in a mesh with an owner. Without a signature of the owner, there is no tunnel."""

from __future__ import annotations

import errno
from base64 import b64decode
from contextlib import closing
from dataclasses import replace
from random import Random

import pytest
from nacl.bindings import crypto_box_seal

from privhelper.policy import HostsVerdict, PeerVerdict
from privhelper.protocol import Op, ViolationCode
from tests.hostile.attack_case import Case, run_case, table
from tests.hostile.helper_machine import OWNED, OWNER, REVOKED_KEYS, HelperMachine
from tests.hostile.hostile_agent import At, sign
from tests.hostile.invented_members import ALPHA, BETA, GAMMA, member, members
from tests.hostile.peer_verdicts import Row, check_verdict, rows
from tests.lab.helper_protocol import OpenBox, OpenedBox, OperationFailure, Revoke, RevokedKey, SetPeers
from tests.lab.owner import Owner

pytestmark = pytest.mark.root

P, H, V = PeerVerdict, HostsVerdict, ViolationCode
SIGNED_ALPHA, SIGNED_BETA, SIGNED_GAMMA = (sign(peer, OWNER) for peer in (ALPHA, BETA, GAMMA))
CHANCE = Random(28)
KEY = CHANCE.randbytes(32)
"""A cluster key."""


@pytest.mark.guards("T-61")
@rows(
    Row("signed", SIGNED_GAMMA, P.ACCEPTED, H.ACCEPTED),
    Row("not signed", replace(GAMMA, certificate=bytes(64)), P.NOT_SIGNED),
    Row("random bytes", replace(GAMMA, certificate=CHANCE.randbytes(64)), P.NOT_SIGNED),
    Row("another node's certificate", replace(GAMMA, certificate=SIGNED_ALPHA.certificate), P.NOT_SIGNED),
    Row("another key of a signed node", replace(SIGNED_GAMMA, public_key=member("x").public_key), P.NOT_SIGNED),
    Row("signed by another owner", sign(GAMMA, Owner(b"\7" * 32, OWNER.net)), P.NOT_SIGNED),
    Row("signed for another mesh of the owner", sign(GAMMA, Owner()), P.NOT_SIGNED),
)
def test_only_a_signed_node_gets_a_tunnel(machine: HelperMachine, row: Row) -> None:
    """The cluster key and the agent are not enough."""
    check_verdict(machine, replace(row, options=OWNED), active=(SIGNED_ALPHA, SIGNED_BETA))


@table(
    Case("a set without certificates", At.ADDRESSED, SetPeers((GAMMA,)), V.LENGTH, OWNED),
    Case("random bytes as a box", At.CONFIGURED, OpenBox(CHANCE.randbytes(80)), OperationFailure, OWNED),
    Case(
        "a box for another node",
        At.CONFIGURED,
        OpenBox(crypto_box_seal(KEY, ALPHA.public_key)),
        OperationFailure,
        OWNED,
    ),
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
        Revoke(ALPHA.public_key, SIGNED_ALPHA.certificate),
        OperationFailure,
        OWNED,
    ),
    Case("OPEN_BOX without an owner", At.CONFIGURED, OpenBox(bytes(80)), V.OPERATION),
    Case("REVOKE without an owner", At.CONFIGURED, Revoke(ALPHA.public_key, bytes(64)), V.OPERATION),
    *(
        Case(f"{type(request).__name__} when {at.value}", at, request, V.ORDER, OWNED)
        for request in (OpenBox(bytes(80)), Revoke(ALPHA.public_key, bytes(64)))
        for at in (At.NEW, At.STAGING, At.ENDED)
    ),
)
def test_a_forged_request_of_an_owned_mesh_changes_nothing(machine: HelperMachine, case: Case) -> None:
    """A wrong signature or box is no violation, because an honest agent can pass one on."""
    run_case(machine, case)


def test_an_evicted_node_stays_out_although_its_agent_hides_the_revocation(machine: HelperMachine) -> None:
    """The helper has saved the revocation. Its next run gets an agent that sends none."""
    machine.ensure_helper(*OWNED)
    (evicted,) = (sign(peer, OWNER) for peer in members(1, "evicted"))
    wanted = [SIGNED_ALPHA, evicted]
    revocation = Revoke(evicted.public_key, OWNER.revoke(evicted.public_key).signature)
    with closing(machine.connect(At.ADDRESSED)) as agent:
        assert [(P.ACCEPTED, H.ACCEPTED)] * 2 == agent.set(wanted)
        agent.write()
        assert agent.ask(revocation) == RevokedKey()
        state = machine.mesh_state()
        assert {str(ALPHA.overlay_addr)} == state.routes == set(state.lines.values())
        assert str(evicted.overlay_addr) in state.closed
        assert not machine.has_peer(evicted)
    machine.assert_at_rest()
    assert machine.node.read(REVOKED_KEYS).split() == [evicted.public_key.hex().encode()]
    machine.stop()
    machine.ensure_helper(*OWNED)
    with closing(machine.connect(At.ADDRESSED)) as agent:
        assert [(P.ACCEPTED, H.ACCEPTED), (P.REVOKED, H.NO_PEER)] == agent.set(wanted)
        assert not machine.has_peer(evicted)
    machine.assert_at_rest()


def test_the_helper_opens_a_sealed_box_in_its_sandbox(machine: HelperMachine) -> None:
    """The box is for the key of this node, which only WireGuard stores."""
    machine.ensure_helper(*OWNED)
    with closing(machine.connect(At.CONFIGURED)) as agent:
        before = machine.mesh_state()
        box = crypto_box_seal(KEY, b64decode(machine.key()))
        assert agent.ask(OpenBox(box)) == OpenedBox(KEY)
        assert agent.ask(OpenBox(box[:-1] + bytes((box[-1] ^ 1,)))) == OperationFailure(Op.OPEN_BOX, errno.EBADMSG)
        assert before == machine.mesh_state()
    machine.assert_at_rest()
