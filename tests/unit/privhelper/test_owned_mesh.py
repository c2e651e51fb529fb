"""A mesh with an owner: the helper accepts only signed peers, and refuses revoked keys for good."""

from __future__ import annotations

import errno
import json
from dataclasses import fields, replace

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from tests.lab.helper_side import decode_request

from privhelper.options import Pinned
from privhelper.owner import PROOF, Proof
from privhelper.protocol import MAX_MESSAGE, MAX_SIGNED_PART, VERSION, Op, Peer, Violation
from privhelper.rules import HostsVerdict, PeerVerdict
from tests.lab.helper_protocol import (
    ActivePeers,
    GetActivePeers,
    Hello,
    OperationFailure,
    Request,
    Revoke,
    RevokedKey,
    SetPeers,
    Status,
    StatusPart,
    Verdicts,
    WriteHosts,
    build_set_requests,
    encode_request,
)
from tests.lab.owner import Owner
from tests.unit.privhelper.helper_with_fakes import (
    OK,
    OWN_KEY,
    OWNED,
    OWNER,
    PINNED,
    A,
    B,
    C,
    Helper,
    line,
    peer,
    signed,
)
from tests.unit.privhelper.strategies import keys, peers, sequences, tuples_of
from wesher.agent.tunnels.helper_client import PinnedPolicy

KEY = b"k" * 32
SIGNATURE = b"s" * 64
SIGNED_A, SIGNED_B = map(signed, (A, B))
NOT_SIGNED = (PeerVerdict.NOT_SIGNED, HostsVerdict.NO_PEER)
REVOKED = (PeerVerdict.REVOKED, HostsVerdict.NO_PEER)


def revoke(of: Peer, owner: Owner = OWNER) -> Revoke:
    """Return the request to refuse the key of a peer, with the signature of `owner`."""
    return Revoke(of.public_key, owner.revoke(of.public_key).signature)


def listed(of: Peer) -> bytes:
    """Return the line of a peer's key in the file of revoked keys."""
    return f"{of.public_key.hex()} {OWNER.revoke(of.public_key).signature.hex()}\n".encode()


class Disk:
    """The file of revoked keys, which has room for `room` bytes."""

    def __init__(self, helper: Helper, room: int = 1000) -> None:
        self.content = b""
        self.room = room
        helper.tunnels.append_revoked = self.append

    def append(self, data: bytes) -> int:
        """Take as many bytes as there is room for, as write(2) does."""
        if self.room == 0:
            raise OSError(errno.ENOSPC, "the disk is full")
        taken = data[: self.room]
        self.content += taken
        self.room -= len(taken)
        return len(taken)


# --- the messages ------------------------------------------------------------------------------------------------

certificates = st.binary(min_size=193, max_size=193)
signed_peers = st.builds(replace, peers, certificate=certificates)
requests: st.SearchStrategy[Request] = st.one_of(
    st.builds(SetPeers, tuples_of(signed_peers)),
    st.builds(Revoke, keys, st.binary(min_size=64, max_size=64)),
)


@given(sequences, requests)
def test_decoding_undoes_the_encoding_of_the_owners_requests(sequence: int, request: Request) -> None:
    """Each field keeps its exact bytes."""
    assert (sequence, request) == decode_request(encode_request(sequence, request), has_owner=True)


def test_the_owners_messages_have_the_documented_layout() -> None:
    """The layout must not change, because an agent can be upgraded while the helper runs."""
    certificate = SIGNED_A.certificate
    plain, whole = (encode_request(7, SetPeers((one,))) for one in (A, SIGNED_A))
    assert whole == plain + certificate
    assert encode_request(7, Revoke(KEY, SIGNATURE)) == bytes.fromhex("06 08 0000 0001 00000007") + KEY + SIGNATURE


def test_a_revocation_is_a_violation_in_a_mesh_without_an_owner() -> None:
    """An agent of such a mesh never sends one."""
    helper = Helper(PINNED).configured(A)
    assert "operation" == helper.violation(revoke(A))
    assert [] == helper.pop_steps()


def test_a_revocation_has_exactly_one_record() -> None:
    """Every length is exact, and there are no flags."""
    data = encode_request(1, revoke(A))
    body = data[10:]
    wrong = {
        "length": [data[:-1], data + b"\0", data + body],
        "count": [data[:5] + b"\0" + data[6:10], data[:5] + b"\2" + data[6:] + body],
        "flags": [data[:3] + b"\1" + data[4:], data[:3] + b"\2" + data[4:]],
    }
    for code, messages in wrong.items():
        for message in messages:
            with pytest.raises(Violation, match=code):
                decode_request(message, has_owner=True)


def test_a_set_without_certificates_is_a_violation() -> None:
    """The agent knows from HELLO that the mesh has an owner."""
    assert "length" == Helper(OWNED).addressed().violation(SetPeers((A,)))
    assert "length" == Helper(PINNED).addressed().violation(SetPeers((SIGNED_A,)))


@given(st.sampled_from([Op.SET_PEERS, Op.REVOKE]), st.integers(0, 3), st.binary(max_size=700))
@example(Op.SET_PEERS, 1, bytes(329))
def test_arbitrary_bytes_are_a_request_or_a_violation(op: Op, count: int, body: bytes) -> None:
    """There is no other exception, and an accepted message has only one form."""
    data = bytes((VERSION, op, 0, 0, 0, count, 0, 0, 0, 1)) + body
    try:
        sequence, request = decode_request(data, has_owner=True)
    except Violation:
        return
    assert data == encode_request(sequence, request)


def test_a_long_set_and_a_long_reply_have_211_signed_peers_in_a_message() -> None:
    """So no message is longer than in a mesh without an owner."""
    many = [signed(peer(f"node-{i}", i, i)) for i in range(MAX_SIGNED_PART + 1)]
    assert MAX_SIGNED_PART == 211
    requests_ = build_set_requests(many, write_hosts=False, has_owner=True)
    assert [211, 1] == [len(request.peers) for request in requests_ if isinstance(request, SetPeers)]
    assert len(encode_request(1, requests_[0])) <= MAX_MESSAGE < len(encode_request(1, SetPeers(tuple(many))))
    helper = Helper(OWNED).addressed()
    for request in requests_:
        helper.send(request)
    assert ActivePeers(tuple(many[:211]), True) == helper.send(GetActivePeers(0))
    assert ActivePeers(tuple(many[211:]), False) == helper.send(GetActivePeers(1))
    reading, rest = helper.send(Status(0)), helper.send(Status(1))
    assert isinstance(reading, StatusPart)
    assert isinstance(rest, StatusPart)
    assert [(211, True), (1, False)] == [(len(part.records), part.more) for part in (reading, rest)]


# --- signed peers ------------------------------------------------------------------------------------------------


def test_the_reply_to_hello_has_the_owners_and_the_names_that_need_no_certificate() -> None:
    """So agent and helper select the same peers."""
    pinned = replace(OWNED, owners=(b"\7" * 32, OWNER.public_key), unsigned=("go1", "go2"))
    reply = Helper(pinned).send(Hello("test"))
    assert isinstance(reply, PinnedPolicy)
    assert (pinned.owners, pinned.unsigned) == (reply.owners, reply.unsigned)


def test_the_reply_to_hello_has_the_gossip_key_and_no_other_secret() -> None:
    """Every field is listed here, so that a new one is a decision. The gossip key is a hash of the node key."""
    helper = Helper(OWNED)
    helper.tunnels.private_gossip_key = KEY
    reply = json.loads(helper.monitor.receive(encode_request(1, Hello("test")))[10:])
    assert reply.keys() - {field.name for field in fields(Pinned)} == {
        *("active_peer_count", "backend", "public_key", "private_gossip_key")
    }
    assert (reply["public_key"], reply["private_gossip_key"]) == (OWN_KEY.hex(), KEY.hex())
    assert repr(KEY) not in repr(helper.tunnels) + repr(PinnedPolicy.from_json(json.dumps(reply).encode()))


def test_only_signed_peers_get_a_tunnel() -> None:
    """A peer with the certificate of another one is not signed."""
    helper = Helper(OWNED).addressed()
    unsigned, stolen = replace(B, certificate=bytes(PROOF.size)), replace(C, certificate=SIGNED_A.certificate)
    assert Verdicts((OK, NOT_SIGNED, NOT_SIGNED)) == helper.send(SetPeers((SIGNED_A, unsigned, stolen)))
    assert helper.has([A])
    assert Verdicts((OK, OK, NOT_SIGNED)) == helper.send(SetPeers((SIGNED_A, SIGNED_B, stolen)))
    assert helper.has([A, B])


# --- REVOKE ------------------------------------------------------------------------------------------------------


@pytest.fixture
def helper() -> Helper:
    """Return a helper with two signed peers, and their names in the hosts file."""
    made = Helper(OWNED).configured(SIGNED_A, SIGNED_B)
    made.send(WriteHosts())
    made.kernel.forget()
    return made


@pytest.fixture
def disk(helper: Helper) -> Disk:
    """Return the disk of the helper."""
    return Disk(helper)


def test_a_revocation_ends_the_tunnel_at_once(helper: Helper, disk: Disk) -> None:
    """The name goes first, then the tunnel. Its address stays closed, so no packet leaves in clear."""
    assert RevokedKey() == helper.send(revoke(A))
    assert [("hosts", (line(B),)), ("unroute", A.overlay_addr), ("remove", A.public_key)] == helper.pop_steps()
    assert helper.has([B])
    assert A.overlay_addr in helper.link.blocked
    assert disk.content == listed(A)


def test_a_revoked_key_never_gets_a_tunnel_again(helper: Helper, disk: Disk) -> None:
    """A certificate does not help, and neither does a new agent. The next helper reads the key from the file."""
    helper.send(revoke(A))
    assert Verdicts((REVOKED, OK)) == helper.send(SetPeers((SIGNED_A, SIGNED_B)))
    helper.next_agent().addressed()
    assert Verdicts((REVOKED, OK)) == helper.send(SetPeers((SIGNED_A, SIGNED_B)))
    following = Helper(OWNED)
    following.tunnels.revoked = frozenset(bytes.fromhex(key) for key in disk.content.decode().split())
    following.addressed()
    assert Verdicts((REVOKED, OK)) == following.send(SetPeers((SIGNED_A, SIGNED_B)))


def test_a_node_that_was_evicted_can_come_back_with_a_new_key(helper: Helper, disk: Disk) -> None:
    """An owner must sign the new key."""
    helper.send(revoke(A))
    returned = replace(A, public_key=b"\x77" * 32)
    assert Verdicts((OK, OK)) == helper.send(SetPeers((signed(returned), SIGNED_B)))


@pytest.mark.parametrize(
    "forged",
    [
        revoke(A, Owner(b"\7" * 32)),
        Revoke(A.public_key, OWNER.revoke(B.public_key).signature),
        Revoke(A.public_key, Proof.unpack(SIGNED_A.certificate).signature),
        Revoke(A.public_key, bytes(64)),
    ],
    ids=["of another owner", "of another key", "a certificate", "zeros"],
)
def test_only_the_owner_can_revoke_a_key(helper: Helper, disk: Disk, forged: Revoke) -> None:
    """A hostile agent could otherwise evict members for ever."""
    assert OperationFailure(Op.REVOKE, errno.EBADMSG) == helper.send(forged)
    assert ([], b"") == (helper.pop_steps(), disk.content)
    assert helper.has([A, B])


def test_a_repeated_revocation_changes_nothing(helper: Helper, disk: Disk) -> None:
    """Each agent sends all revocations that it knows. They must not fill the disk."""
    helper.send(revoke(A))
    helper.kernel.forget()
    assert RevokedKey() == helper.send(revoke(A))
    assert ([], listed(A)) == (helper.kernel.done, disk.content)


def test_a_revocation_is_saved_if_the_kernel_refuses_to_end_the_tunnel(helper: Helper, disk: Disk) -> None:
    """The agent learns of the failure. The next check ends the tunnel."""
    helper.kernel.fail_in(0)
    assert OperationFailure(Op.REVOKE, errno.EIO) == helper.send(revoke(A))
    assert disk.content == listed(A)
    helper.kernel.recover()
    helper.tunnels.check()
    assert helper.has([B])


@pytest.mark.parametrize("room", [0, 1, 64])
def test_a_revocation_ends_the_tunnel_if_the_disk_is_full(helper: Helper, disk: Disk, room: int) -> None:
    """The agent learns of the failure. If it sends the revocation again, the rest of the line is written."""
    disk.room = room
    assert OperationFailure(Op.REVOKE, errno.ENOSPC) == helper.send(revoke(A))
    assert helper.has([B])
    assert disk.content == listed(A)[:room]
    disk.room = 1000
    assert RevokedKey() == helper.send(revoke(A))
    assert disk.content == listed(A)


def test_the_next_revocation_also_saves_an_earlier_one(helper: Helper, disk: Disk) -> None:
    """Both lines are whole."""
    disk.room = 10
    helper.send(revoke(A))
    disk.room = 1000
    assert RevokedKey() == helper.send(revoke(B))
    assert disk.content == listed(A) + listed(B)


def test_a_revocation_before_the_first_set_refuses_the_key_in_it(disk: Disk) -> None:
    """Until then, the helper changes none of the tunnels that it found."""
    helper = Helper(OWNED).greeted()
    assert RevokedKey() == helper.send(revoke(A))
    assert [] == helper.pop_steps()
    helper.next_agent().addressed()
    assert Verdicts((REVOKED, OK)) == helper.send(SetPeers((SIGNED_A, SIGNED_B)))
