"""The helper protocol as values, for tests that speak to the helper message by message.

`privhelper/protocol.py` has the format. Replies are decoded strictly, so a test notices a malformed one."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from ipaddress import IPv4Address, IPv4Network, IPv6Network
from typing import TypeVar

from privhelper import protocol
from privhelper.addressing import Address, Network
from privhelper.protocol import (
    MAX_PART,
    Event,
    Flag,
    HostsResult,
    Op,
    Peer,
    Violation,
    ViolationCode,
    decode_message,
    encode_message,
    pack_peer,
    pack_text,
    unpack_address,
    unpack_peer,
    unpack_records,
)
from wesher.agent.tunnels.helper_client import PinnedPolicy
from wesher.mesh.peer_status import PeerStatus
from wesher.options import MAX_PEERS_LIMIT


@dataclass(frozen=True, slots=True)
class Hello:
    """The first request, sent once. `build` is for people: the version in the header decides about compatibility."""

    build: str


@dataclass(frozen=True, slots=True)
class GetActivePeers:
    """A request for part number `part` of the active peers, with at most 512 of them."""

    part: int


@dataclass(frozen=True, slots=True)
class SetAddr:
    """A request to give this node an overlay address: number `attempt` of those that follow from its name, or with
    FIXED_ADDRESS the one of `--address`."""

    attempt: int


@dataclass(frozen=True, slots=True)
class SetPeers:
    """A request with a part of the set of all wanted peers. After the part without `more`, the set replaces the active
    peers."""

    peers: tuple[Peer, ...]
    more: bool = False


@dataclass(frozen=True, slots=True)
class WriteHosts:
    """A request to write the names that were accepted with the last set of peers into the hosts file."""


@dataclass(frozen=True, slots=True)
class Status:
    """A request for part number `part` of WireGuard's data about the peers, with at most 512 records. For part 0 the
    helper reads the data. The other parts are of the same reading."""

    part: int


@dataclass(frozen=True, slots=True)
class Bye:
    """A request to take everything down. After it, the agent may only close the connection."""


@dataclass(frozen=True, slots=True)
class Revoke:
    """A request to refuse a public key for ever. `signature` is that of an owner."""

    public_key: bytes
    signature: bytes


Request = Hello | GetActivePeers | SetAddr | SetPeers | WriteHosts | Status | Bye | Revoke


@dataclass(frozen=True, slots=True)
class ActivePeers:
    """The reply to GetActivePeers. With `more`, another part follows."""

    peers: tuple[Peer, ...]
    more: bool


@dataclass(frozen=True, slots=True)
class OwnAddress:
    """The reply to SetAddr: the overlay address that this node has now."""

    address: Address


@dataclass(frozen=True, slots=True)
class StagedPart:
    """The reply to a SetPeers with `more`. Nothing has changed yet."""


@dataclass(frozen=True, slots=True)
class Verdicts:
    """The reply to the last SetPeers: for each peer of all parts, in order, its PeerVerdict and HostsVerdict."""

    verdicts: tuple[tuple[int, int], ...]


@dataclass(frozen=True, slots=True)
class HostsWritten:
    """The reply to WriteHosts: whether the names were written, or why not."""

    result: HostsResult


@dataclass(frozen=True, slots=True)
class Overlap:
    """A network that appeared on this host by itself and covers members' overlay addresses. It is sent as a status
    record without a key."""

    network: Network


@dataclass(frozen=True, slots=True)
class StatusPart:
    """The reply to Status. With `more`, another part follows."""

    records: tuple[PeerStatus | Overlap, ...]
    more: bool


@dataclass(frozen=True, slots=True)
class ByeReply:
    """The reply to Bye: link, routes and hosts lines are removed."""


@dataclass(frozen=True, slots=True)
class RevokedKey:
    """The reply to Revoke: the key has no tunnel any more, and gets none after a restart."""


@dataclass(frozen=True, slots=True)
class OperationFailure:
    """The reply if the kernel, WireGuard or the hosts file refused `op` with `errno`. A part of `op` may be done."""

    op: Op
    errno: int


Reply = (
    PinnedPolicy
    | ActivePeers
    | OwnAddress
    | StagedPart
    | Verdicts
    | HostsWritten
    | StatusPart
    | ByeReply
    | RevokedKey
    | OperationFailure
)


def build_set_requests(wanted: Sequence[Peer], *, write_hosts: bool, has_owner: bool = False) -> list[Request]:
    """Return the requests after which the helper has the peers `wanted`."""
    size = protocol.MAX_SIGNED_PART if has_owner else MAX_PART
    slices = [tuple(wanted[start : start + size]) for start in range(0, len(wanted), size)] or [()]
    parts: list[Request] = [SetPeers(peers, more=True) for peers in slices[:-1]]
    parts.append(SetPeers(slices[-1]))
    return [*parts, WriteHosts()] if write_hosts else parts


# --- bytes -----------------------------------------------------------------------------------------------------------


def encode_request(sequence: int, request: Request) -> bytes:
    """Return the bytes of `request`."""
    match request:
        case Hello(build):
            return encode_message(Op.HELLO, Flag.NONE, sequence, [protocol.BUILD.pack(*pack_text(build[:31]))])
        case GetActivePeers(part):
            return encode_message(Op.ACTIVE_PEERS, Flag.NONE, sequence, [protocol.PART.pack(part)])
        case SetAddr(attempt):
            return encode_message(Op.SET_ADDR, Flag.NONE, sequence, [protocol.ATTEMPT.pack(attempt)])
        case SetPeers(peers, more):
            return encode_message(
                Op.SET_PEERS, Flag.MORE if more else Flag.NONE, sequence, [pack_peer(p) for p in peers]
            )
        case WriteHosts():
            return encode_message(Op.WRITE_HOSTS, Flag.NONE, sequence, [])
        case Status(part):
            return encode_message(Op.STATUS, Flag.NONE, sequence, [protocol.PART.pack(part)])
        case Bye():
            return encode_message(Op.BYE, Flag.NONE, sequence, [])
        case Revoke(key, signature):
            return encode_message(Op.REVOKE, Flag.NONE, sequence, [protocol.REVOCATION.pack(key, signature)])


def decode_reply(data: bytes, *, has_owner: bool = False) -> tuple[int, Reply | Event]:
    """Return the sequence number and the reply in `data`. For an event, the number is 0. `has_owner`: the mesh has an
    owner. Raise Violation."""
    op, flags, count, sequence, body = decode_message(data)
    if op is Op.EVENT:
        if flags or sequence:
            raise Violation(ViolationCode.FLAGS)
        ((code,),) = unpack_records(body, protocol.ATTEMPT, count, exactly=1)
        return 0, _decode_enum(Event, code)
    more = bool(flags & Flag.MORE)
    failed = bool(flags & Flag.FAILED)
    if not flags & Flag.REPLY or (more and (failed or op not in (Op.ACTIVE_PEERS, Op.SET_PEERS, Op.STATUS))):
        raise Violation(ViolationCode.FLAGS)
    if failed:
        ((errno,),) = unpack_records(body, protocol.ERRNO, count, exactly=1)
        return sequence, OperationFailure(op, errno)
    match op:
        case Op.HELLO:
            if count != 1:
                raise Violation(ViolationCode.COUNT)
            return sequence, PinnedPolicy.from_json(bytes(body))
        case Op.ACTIVE_PEERS:
            shape = protocol.SIGNED_PEER if has_owner else protocol.PEER
            return sequence, ActivePeers(tuple(map(unpack_peer, unpack_records(body, shape, count))), more)
        case Op.SET_ADDR:
            (record,) = unpack_records(body, protocol.ADDRESS, count, exactly=1)
            return sequence, OwnAddress(unpack_address(*record))
        case Op.SET_PEERS if more:
            unpack_records(body, protocol.VERDICT, count, exactly=0)
            return sequence, StagedPart()
        case Op.SET_PEERS:
            verdicts = tuple(
                (peer, hosts)
                for peer, hosts in unpack_records(body, protocol.VERDICT, count, at_most=2 * MAX_PEERS_LIMIT)
            )
            return sequence, Verdicts(verdicts)
        case Op.WRITE_HOSTS:
            ((result,),) = unpack_records(body, protocol.ATTEMPT, count, exactly=1)
            return sequence, HostsWritten(_decode_enum(HostsResult, result))
        case Op.STATUS:
            return sequence, StatusPart(
                tuple(_unpack_status(*r) for r in unpack_records(body, protocol.STATUS, count)), more
            )
        case Op.BYE:
            unpack_records(body, protocol.PART, count, exactly=0)
            return sequence, ByeReply()
        case Op.REVOKE:
            unpack_records(body, protocol.PART, count, exactly=0)
            return sequence, RevokedKey()


_Code = TypeVar("_Code", bound=IntEnum)


def _decode_enum(kind: type[_Code], code: int) -> _Code:
    try:
        return kind(code)
    except ValueError:
        raise Violation(ViolationCode.OPERATION) from None


def _unpack_status(
    key: bytes, family: int, field: bytes, port: int, zero: bytes, handshake: int, rx: int, tx: int
) -> PeerStatus | Overlap:
    if any(zero) or (family == 0 and any(field)):
        raise Violation(ViolationCode.PADDING)
    if not any(key):
        if rx or tx or port:
            raise Violation(ViolationCode.PADDING)
        return Overlap(_build_network(unpack_address(family, field), handshake))
    return PeerStatus(key, unpack_address(family, field) if family else None, handshake, rx, tx, port)


def _build_network(address: Address, prefix: int) -> Network:
    try:
        if isinstance(address, IPv4Address):
            return IPv4Network((address, prefix))
        return IPv6Network((address, prefix))
    except ValueError:
        raise Violation(ViolationCode.ADDRESS) from None
