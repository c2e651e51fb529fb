"""A mesh with an owner: the helper accepts only signed peers, and refuses revoked keys for good."""

from __future__ import annotations

import errno
import json
from dataclasses import fields, replace
from unittest import mock

import pytest

from tests.contract.fakes import FakeMachine
from tests.lab.owner import Owner
from tests.unit.warden.helper_with_fakes import OWNED, OWNER, TOKEN, A, B, C, Helper, by_token, signed
from wesher.agent.helper.client import PinnedPolicy
from wesher.warden.options import Pinned
from wesher.warden.owner import Proof
from wesher.warden.protocol import Op, Topic
from wesher.warden.rules import PeerVerdict

SIGNED_A, SIGNED_B = map(signed, (A, B))
REVOCATION = f"{A.public_key.hex()} {OWNER.revoke(A.public_key).signature.hex()}\n".encode()


@pytest.fixture
def helper() -> Helper:
    return Helper(OWNED).configured(SIGNED_A, SIGNED_B)


def test_the_greeting_has_the_gossip_key_and_no_other_secret() -> None:
    """Every field is listed here, so that a new one is a decision. The gossip key is a hash of the node key."""
    key = b"k" * 32
    mesh = FakeMachine().start_helper(OWNED, lambda: 0.0, private_gossip_key=key)
    text = mesh.read(Topic.GREETING, 0)
    extras = json.loads(text).keys() - {field.name for field in fields(Pinned)}
    assert extras == {"backend", "public_key", "has_hosts_file", "private_gossip_key", "destinations", "guests"}
    assert PinnedPolicy.from_json(text).private_gossip_key == key
    assert key.hex() not in repr(mesh)
    assert repr(key) not in repr(PinnedPolicy.from_json(text))


def test_only_signed_peers_get_a_tunnel(helper: Helper) -> None:
    assert helper.set(C) is helper.set(replace(C, certificate=SIGNED_A.certificate)) is PeerVerdict.NOT_SIGNED
    assert helper.pop_steps() == []


def test_a_revocation_ends_the_tunnel_at_once_and_leaves_the_address_blocked(helper: Helper) -> None:
    helper.revoke(A.public_key)
    assert helper.has(B)
    assert A.overlay_addr in helper.link.blocked
    assert helper.machine.revocations == REVOCATION


def test_a_revoked_key_never_gets_a_tunnel_again_but_its_node_can_with_a_new_one(helper: Helper) -> None:
    helper.revoke(A.public_key)
    assert helper.set(SIGNED_A) is helper.rebooted().addressed().set(SIGNED_A) is PeerVerdict.REVOKED
    assert helper.set(signed(replace(A, public_key=C.public_key))) is PeerVerdict.ACCEPTED


FORGED = {
    "of another owner": Owner(b"\7" * 32).revoke(A.public_key).signature,
    "of another key": OWNER.revoke(B.public_key).signature,
    "a certificate": Proof.unpack(SIGNED_A.certificate).signature,
    "zeros": bytes(64),
}


@pytest.mark.parametrize("name", FORGED)
def test_only_the_owner_can_revoke_a_key(helper: Helper, name: str) -> None:
    """A hostile agent could otherwise evict nodes forever."""
    with pytest.raises(OSError, match=rf"Errno {errno.EBADMSG}\]"):
        helper.send(Op.REVOKE, A.public_key, FORGED[name])
    assert (helper.pop_steps(), helper.machine.revocations) == ([], b"")
    assert helper.set(SIGNED_A) is PeerVerdict.ACCEPTED


def test_a_repeated_revocation_changes_nothing(helper: Helper) -> None:
    """Each agent sends all that it knows. They must neither fill the disk nor cost the inherited peers."""
    helper.revoke(A.public_key)
    helper.restarted().revoke(A.public_key)
    assert helper.has(B)
    assert helper.machine.revocations == REVOCATION


@pytest.mark.parametrize("key", [A.public_key, TOKEN.public_key], ids=["node", "token"])
def test_a_revocation_reaches_an_inherited_peer(key: bytes) -> None:
    helper = Helper(OWNED).configured(by_token(A)).restarted()
    helper.revoke(key)
    assert helper.has()


@pytest.mark.parametrize("is_inherited", [False, True])
def test_a_revocation_is_saved_if_the_kernel_refuses_to_end_the_tunnel(helper: Helper, is_inherited: bool) -> None:
    """The agent learns of the failure, and the next check ends the tunnel."""
    if is_inherited:
        helper.restarted().addressed().set(SIGNED_B)
    helper.kernel.fail_in(0)
    with pytest.raises(OSError, match="the kernel says no"):
        helper.revoke(A.public_key)
    assert helper.machine.revocations == REVOCATION
    helper.kernel.recover()
    helper.check()
    assert helper.has(B)


def test_a_revocation_ends_the_tunnel_if_the_disk_is_full(helper: Helper) -> None:
    """The agent learns of the failure, and the line is written when it sends the revocation again."""
    full = OSError(errno.ENOSPC, "the disk is full")
    with mock.patch.object(helper.mesh.revoked, "save", side_effect=full), pytest.raises(OSError, match="full"):
        helper.revoke(A.public_key)
    assert helper.has(B)
    helper.revoke(A.public_key)
    assert helper.machine.revocations == REVOCATION


def test_a_revocation_succeeds_even_if_the_hosts_file_is_broken(helper: Helper) -> None:
    helper.hosts.replaced = True
    helper.revoke(A.public_key)
    assert helper.has(B)
