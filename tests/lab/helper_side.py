"""The helper's side of the privileged line: the reverse of helper_protocol.py."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict

from privhelper import protocol
from privhelper.protocol import Flag, Op, encode_message
from tests.lab.helper_protocol import (
    ActivePeers,
    Bye,
    ByeReply,
    GetActivePeers,
    Hello,
    HostsWritten,
    OperationFailure,
    Overlap,
    OwnAddress,
    Reply,
    Request,
    Revoke,
    RevokedKey,
    SetAddr,
    SetPeers,
    StagedPart,
    Status,
    StatusPart,
    Verdicts,
    WriteHosts,
)
from wesher.agent.tunnels.helper_client import PinnedPolicy


def decode_request(data: bytes, *, has_owner: bool = False) -> tuple[int, Request]:
    """Return the sequence number and the request in `data`. Raise Violation if the helper would not accept it."""
    request = protocol.decode_request(data, has_owner=has_owner)
    of: dict[Op, Callable[[], Request]] = {
        Op.HELLO: lambda: Hello(request.agent_version),
        Op.ACTIVE_PEERS: lambda: GetActivePeers(request.part),
        Op.SET_ADDR: lambda: SetAddr(request.attempt),
        Op.SET_PEERS: lambda: SetPeers(request.peers, request.more),
        Op.WRITE_HOSTS: WriteHosts,
        Op.STATUS: lambda: Status(request.part),
        Op.BYE: Bye,
        Op.REVOKE: lambda: Revoke(request.public_key, request.signature),
    }
    return request.sequence, of[request.op]()


def encode_reply(sequence: int, reply: Reply) -> bytes:
    """Return the bytes that the helper would write for `reply` to the request `sequence`."""
    match reply:
        case PinnedPolicy():
            return encode_message(Op.HELLO, Flag.REPLY, sequence, [protocol.encode_json(asdict(reply))])
        case ActivePeers(peers, more):
            return encode_message(
                Op.ACTIVE_PEERS, Flag.REPLY | more, sequence, [protocol.pack_peer(peer) for peer in peers]
            )
        case OwnAddress(address):
            return encode_message(
                Op.SET_ADDR, Flag.REPLY, sequence, [protocol.ADDRESS.pack(address.version, address.packed)]
            )
        case StagedPart():
            return encode_message(Op.SET_PEERS, Flag.REPLY | Flag.MORE, sequence, [])
        case Verdicts(verdicts):
            return encode_message(
                Op.SET_PEERS, Flag.REPLY, sequence, [protocol.VERDICT.pack(*pair) for pair in verdicts]
            )
        case HostsWritten(result):
            return encode_message(Op.WRITE_HOSTS, Flag.REPLY, sequence, [protocol.ATTEMPT.pack(result)])
        case StatusPart(records, more):
            bodies = [
                protocol.pack_overlap(r.network) if isinstance(r, Overlap) else protocol.pack_status(r) for r in records
            ]
            return encode_message(Op.STATUS, Flag.REPLY | more, sequence, bodies)
        case ByeReply():
            return encode_message(Op.BYE, Flag.REPLY, sequence, [])
        case RevokedKey():
            return encode_message(Op.REVOKE, Flag.REPLY, sequence, [])
        case OperationFailure(op, errno):
            return encode_message(op, Flag.REPLY | Flag.FAILED, sequence, [protocol.ERRNO.pack(errno)])
