"""An attacker who controls the agent, in a mesh with an owner. Without a signature of the owner, there is no tunnel."""

from __future__ import annotations

import errno
from base64 import b64decode, b64encode
from contextlib import closing
from dataclasses import replace
from random import Random

import pytest

from tests.hostile.attack_case import Answered, Case, run_case, table
from tests.hostile.helper_log_lines import Violation
from tests.hostile.helper_machine import OWNED, OWNER, RECORDS, REVOKED_KEYS, HelperMachine
from tests.hostile.hostile_agent import At
from tests.hostile.invented_members import ALPHA, BETA, GAMMA, member, members
from tests.hostile.peer_verdicts import Row, check_verdict, rows
from tests.lab.keys import public_key_of
from tests.lab.mesh import INTERFACE
from tests.lab.owner import Owner
from wesher.agent.helper.client import PinnedPolicy, encode_request
from wesher.launcher.identity.keys import NodeKeys
from wesher.warden.owner import PROOF, Proof
from wesher.warden.protocol import Op, Peer, Topic
from wesher.warden.rules import PeerVerdict

pytestmark = pytest.mark.root

P = PeerVerdict
SIGNED_ALPHA, SIGNED_BETA, SIGNED_GAMMA = map(OWNER.certify, (ALPHA, BETA, GAMMA))
CHANCE = Random(28)
TOKEN = Owner(b"\3" * 32, OWNER.net)


@pytest.mark.covers("T-61")
@rows(
    Row("signed", SIGNED_GAMMA, P.ACCEPTED),
    Row("not signed", replace(GAMMA, certificate=bytes(PROOF.size)), P.NOT_SIGNED),
    Row("random bytes", replace(GAMMA, certificate=CHANCE.randbytes(PROOF.size)), P.NOT_SIGNED),
    Row("another node's certificate", replace(GAMMA, certificate=SIGNED_ALPHA.certificate), P.NOT_SIGNED),
    Row("another key of a signed node", replace(SIGNED_GAMMA, public_key=member("x").public_key), P.NOT_SIGNED),
    Row("signed by another owner", Owner(b"\7" * 32, OWNER.net).certify(GAMMA), P.NOT_SIGNED),
    Row("signed for another mesh of the owner", Owner().certify(GAMMA), P.NOT_SIGNED),
    Row("signed by a token", OWNER.certify(GAMMA, TOKEN, GAMMA.name[:2]), P.ACCEPTED),
    Row("signed by a token for other names", OWNER.certify(GAMMA, TOKEN, "web-"), P.NOT_SIGNED),
    Row("signed by a token that signed itself", TOKEN.certify(GAMMA, TOKEN, GAMMA.name[:2]), P.NOT_SIGNED),
)
def test_only_a_signed_node_gets_a_tunnel(machine: HelperMachine, row: Row) -> None:
    """The cluster key and the agent are not enough."""
    check_verdict(machine, replace(row, options=OWNED), active=(SIGNED_ALPHA, SIGNED_BETA))


def revoke_alpha(signature: bytes) -> bytes:
    return encode_request(Op.REVOKE, ALPHA.public_key, signature)


FORGED = Answered(errno.EBADMSG)


@table(
    Case("random bytes", revoke_alpha(CHANCE.randbytes(64)), FORGED, OWNED),
    Case("a certificate", revoke_alpha(Proof.unpack(SIGNED_ALPHA.certificate).signature), FORGED, OWNED),
    Case("another key's revocation", revoke_alpha(OWNER.revoke(GAMMA.public_key).signature), FORGED, OWNED),
    Case("signed by a token", revoke_alpha(TOKEN.revoke(ALPHA.public_key).signature), FORGED, OWNED),
    Case("after BYE", revoke_alpha(bytes(64)), Violation.AFTER_BYE, OWNED, At.ENDED),
    Case("without an owner", revoke_alpha(bytes(64)), Violation.NO_OWNER),
)
def test_a_forged_revocation_revokes_nothing(machine: HelperMachine, case: Case) -> None:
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
        assert [P.ACCEPTED] * 3 == agent.set([SIGNED_ALPHA, *evicted])
        for key in keys:
            agent.request(Op.REVOKE, key, OWNER.revoke(key).signature)
        state = machine.mesh_state()
        assert {str(ALPHA.overlay_addr)} == state.routes
        assert not any(peer.name in state.lines for peer in evicted)
        assert all(str(peer.overlay_addr) in state.closed for peer in evicted)
        assert not any(map(machine.has_peer, evicted))
    machine.assert_at_rest()
    assert machine.node.read(REVOKED_KEYS).split()[-4::2] == [key.hex().encode() for key in keys]
    machine.stop()
    machine.ensure_helper(*OWNED)
    with closing(machine.connect(At.ADDRESSED)) as agent:
        assert [P.ACCEPTED, P.REVOKED, P.REVOKED] == agent.set([SIGNED_ALPHA, *evicted])
        assert not any(map(machine.has_peer, evicted))
    machine.assert_at_rest()


@pytest.mark.covers("T-22")
@pytest.mark.parametrize("options", [(), OWNED], ids=["no owner", "an owner"])
@pytest.mark.parametrize("peers", [(), (SIGNED_ALPHA, SIGNED_BETA)], ids=["no peers", "two peers"])
def test_read_never_returns_the_private_key(
    machine: HelperMachine, options: tuple[str, ...], peers: tuple[Peer, ...]
) -> None:
    """WireGuard gives it to the helper along with the counters."""
    machine.ensure_helper(*options)
    key = b64decode(machine.node.run("wg", "show", INTERFACE, "private-key").stdout)
    assert public_key_of(key) == b64decode(machine.key())
    with closing(machine.connect(At.ADDRESSED)) as agent:
        agent.set(peers)
        assert bool(peers) == bool(agent.read(Topic.COUNTERS))
        offsets = (0, 1, 2**31, 2**63, 2**64 - 1)
        everything = b"".join(agent.request(Op.READ, topic, offset) for topic in Topic for offset in offsets)
    middle = key[3:30]  # WireGuard clamps the first and the last byte
    assert not any(form in everything for form in (middle, middle.hex().encode(), b64encode(middle), b"private_key"))


def test_the_agent_gets_a_gossip_key_only_in_a_mesh_with_an_owner(machine: HelperMachine) -> None:
    def read_gossip_key(*options: str) -> bytes:
        machine.ensure_helper(*options)
        with closing(machine.connect()) as agent:
            return PinnedPolicy.from_json(agent.read(Topic.GREETING)).private_gossip_key

    assert read_gossip_key(*OWNED) == NodeKeys(b64decode(machine.node.read(f"{RECORDS}.key"))).private_gossip_key
    assert read_gossip_key() == b""
