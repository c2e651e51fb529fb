"""The helper protocol: the messages between agent and helper, and their encoding.

Each SOCK_SEQPACKET message is one request or one reply: a header, followed by `count` records of one fixed size.

    header   version u8 | op u8 | flags u16 | count u16 | sequence u32      10 bytes, big-endian

    request       records                       reply
    HELLO         the agent's version           JSON: the pinned options (policy.py), and the state of the device
    ACTIVE_PEERS  a part number                 up to 512 active peers
    SET_ADDR      an attempt (addressing.py)    this node's overlay address
    SET_PEERS     up to 512 peers               empty; after the last part, two verdicts (policy.py) for each peer
    WRITE_HOSTS   none                          a HostsResult
    STATUS        a part number                 the status of up to 512 peers; part 0 reads it afresh from WireGuard
    BYE           none                          empty; everything is down, and all the agent may do is disconnect
    REVOKE        a public key and a signature  empty; the key never gets a tunnel again

REVOKE exists only in a mesh with an owner. There, a peer's record ends with its certificate (certificates.py), which
limits a message to 211 peers, and the reply to HELLO includes the agent's private gossip key. That reply is the only
record without a fixed size.

The flag MORE announces another part. Every reply has the flag REPLY. If it also has FAILED, its only record is an
errno: the kernel, WireGuard or the hosts file refused a change, and the request may have been carried out in part. The
agent numbers its requests 1, 2, 3 … (mod 2**32). A reply repeats that number, and an event has the number 0.

A request can't name a path, an interface, a prefix or a capability, and it can name a port only at the overlay address
of a relay or at a public address. The longest value that the sender chooses is a name of 64 bytes. Decoding is strict:
each meaning has one encoding, padding is zero, and every length is exact. Only a broken or hostile agent sends anything
else, so the helper treats it as a `Violation` and exits.
"""

import json
import struct
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import IntEnum, IntFlag, StrEnum, auto
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address
from typing import Any, Final

from privhelper.addressing import MAX_ATTEMPT, Address, Network

VERSION: Final = 6

MAX_NAME: Final = 64  # bytes in a node name: Linux's HOST_NAME_MAX
MAX_INTERFACE: Final = 15  # bytes in an interface name: IFNAMSIZ without the NUL
MAX_PART: Final = 512
"""Records per message, which makes 70 KB. Above 80 KiB, the kernel would need one contiguous block of memory."""
MAX_PEERS_LIMIT: Final = 4000
"""The highest `--max-peers`. The agent may send twice as many records, because some members won't get a tunnel."""
FIXED_ADDRESS: Final = 255  # the attempt in SET_ADDR that asks for the address set by `--address`
LEARNED: Final = IPv6Address(0)
"""The endpoint of a peer behind NAT. That peer initiates the handshake, and WireGuard learns the real endpoint."""


class Op(IntEnum):
    """A message's operation. EVENT is the only one that the helper sends unprompted."""

    HELLO = 1
    ACTIVE_PEERS = 2
    SET_ADDR = 3
    SET_PEERS = 4
    WRITE_HOSTS = 5
    STATUS = 6
    BYE = 7
    REVOKE = 8
    EVENT = 128


class Flag(IntFlag):
    """The flags in the header. A request has none, except that SET_PEERS may have MORE."""

    NONE = 0
    MORE = 1
    REPLY = 2
    FAILED = 4


class Event(IntEnum):
    """The notifications that the helper sends to the agent."""

    TERMINATE = 1  # the helper has been told to stop
    RELOAD = 2  # the helper has received SIGHUP
    REPAIRED = 3  # the helper has undone another program's changes


class Backend(IntEnum):
    """Which implementation of WireGuard carries the tunnels."""

    KERNEL = 1
    USERSPACE = 2  # wireguard-go


class HostsResult(IntEnum):
    """The outcome of WRITE_HOSTS."""

    WRITTEN = 0
    DISABLED = 1  # there is no hosts file to write
    REPLACED = 2  # another file has taken its path


class ViolationCode(StrEnum):
    """Why a message can't have come from an honest agent. The value, which is the name in lower case, is logged."""

    LENGTH = auto()  # the message is too short or too long for its records
    VERSION = auto()  # it has another protocol version
    OPERATION = auto()  # the operation is unknown, isn't a request, or needs an owner
    FLAGS = auto()  # a flag is unknown, or not allowed for the operation
    COUNT = auto()  # there are too many or too few records
    SEQUENCE = auto()  # the sequence number isn't the next one
    ORDER = auto()  # the request isn't permitted in this phase (monitor.py)
    PADDING = auto()  # unused bytes or bits aren't zero
    TEXT = auto()  # a text is empty, or contains spaces or unprintable characters
    ADDRESS = auto()  # an IP version is neither 4 nor 6
    ATTEMPT = auto()  # SET_ADDR asks for an address that this node can't have
    DUPLICATE_KEY = auto()  # two peers have the same public key
    DUPLICATE_ADDRESS = auto()  # two peers have the same overlay address
    DUPLICATE_NAME = auto()  # two peers have the same name, ignoring case
    SUBNETS = auto()  # a subnet isn't accepted from the peer that routes to it, or two peers route to it


class Violation(Exception):
    """The other process sent a message that only a broken or hostile process would send at this point."""

    def __init__(self, code: ViolationCode) -> None:
        super().__init__(code.value)
        self.code = code


@dataclass(frozen=True, slots=True)
class Peer:
    """A peer that the agent wants. Its tunnel, route and hosts line follow from these fields and the pinned options."""

    public_key: bytes
    endpoint: Address
    overlay_addr: Address
    name: str
    certificate: bytes = b""  # in a mesh with an owner, a `Proof` (certificates.py); otherwise empty
    relay_port: int = 0  # if not 0, the endpoint is the overlay address of a relay that forwards from this port
    subnets: int = 0  # a bit mask: bit n is set if the peer is the gateway for subnet n of --accept-routes
    is_reset: bool = field(default=False, compare=False)
    """Makes WireGuard drop the session and any endpoint it has learned. This is a one-off command, not state."""
    nat_port: int = 0  # if not 0, the endpoint is the public address of the peer's NAT, which has mapped this port
    is_name_deferred: bool = False  # the peer gets its tunnel, but no hosts line yet

    @property
    def port(self) -> int:
        """The port of the endpoint, or 0 for the pinned one. At most one of the two fields is set."""
        return self.relay_port or self.nat_port

    def __hash__(self) -> int:
        """Hash only the public key, because hashing addresses is slow."""
        return hash(self.public_key)


@dataclass(frozen=True, slots=True)
class PeerStatus:
    """What WireGuard reports about a peer."""

    public_key: bytes
    endpoint: Address | None  # None until WireGuard has learned it
    last_handshake: int  # seconds since 1970, or 0 for never
    rx_bytes: int  # totals since the peer was added
    tx_bytes: int
    port: int = 0  # of the endpoint


@dataclass(frozen=True, slots=True)
class Request:
    """A decoded request. Each operation fills only the fields that are marked with its name."""

    sequence: int
    op: Op
    agent_version: str = ""  # HELLO
    part: int = 0  # ACTIVE_PEERS, STATUS
    attempt: int = 0  # SET_ADDR
    peers: tuple[Peer, ...] = ()  # SET_PEERS
    more: bool = False  # SET_PEERS
    public_key: bytes = b""  # REVOKE
    signature: bytes = b""  # REVOKE


HEADER: Final = struct.Struct("!BBHHI")

# The records. A text is a length byte and a zero-padded field; an address is an IP version and 16 zero-padded bytes.
BUILD: Final = struct.Struct("!B31s")  # the agent's version, a text
PART: Final = struct.Struct("!H")
ATTEMPT: Final = struct.Struct("!B")
CODE: Final = struct.Struct("!B")  # an Event or a HostsResult
ERRNO: Final = struct.Struct("!H")
VERDICT: Final = struct.Struct("!BB")  # PeerVerdict | HostsVerdict
ADDRESS: Final = struct.Struct("!B16s")
# public key | endpoint | overlay address | name | port | subnets | flags | certificate
PEER: Final = struct.Struct("!32s B16s B16s B64s H H B 0s")
SIGNED_PEER: Final = struct.Struct("!32s B16s B16s B64s H H B 193s")  # in a mesh with an owner
REVOCATION: Final = struct.Struct("!32s 64s")  # public key | the owner's signature
# public key | endpoint (IP version 0 if there is none yet) | port | zero | last handshake, s | rx, bytes | tx, bytes
# The same record also reports a network that came from DHCP or a router and covers overlay addresses of nodes:
# zero | its first address | zero | zero | prefix length | zero | zero
STATUS: Final = struct.Struct("!32s B16s H 5s Q Q Q")

_RESET: Final = 1  # the flags of a peer
_BEHIND_NAT: Final = 2  # the port is that of a NAT, not of a relay
_NAME_DEFERRED: Final = 4

MAX_MESSAGE: Final = HEADER.size + MAX_PART * PEER.size
"""Bytes in the longest valid message. The receive buffer is one byte larger, so a message that fills it is too long."""
MAX_SIGNED_PART: Final = MAX_MESSAGE // SIGNED_PEER.size  # records per message in a mesh with an owner


# --- requests --------------------------------------------------------------------------------------------------------


def decode_request(data: bytes, *, has_owner: bool = False) -> Request:
    """Decode a request from the agent. `has_owner` tells whether the mesh has an owner. Raises Violation."""
    op, flags, count, sequence, body = decode_message(data)
    more = op is Op.SET_PEERS and flags == Flag.MORE
    if flags and not more:
        raise Violation(ViolationCode.FLAGS)
    match op:
        case Op.HELLO:
            length, text = _unpack_only_record(body, BUILD, count)
            return Request(sequence, op, agent_version=unpack_text(length, text))
        case Op.ACTIVE_PEERS | Op.STATUS:
            (part,) = _unpack_only_record(body, PART, count)
            return Request(sequence, op, part=part)
        case Op.SET_ADDR:
            (attempt,) = _unpack_only_record(body, ATTEMPT, count)
            if attempt > MAX_ATTEMPT and attempt != FIXED_ADDRESS:
                raise Violation(ViolationCode.ATTEMPT)
            return Request(sequence, op, attempt=attempt)
        case Op.SET_PEERS:
            records = unpack_records(body, SIGNED_PEER if has_owner else PEER, count)
            if more and not records:
                raise Violation(ViolationCode.COUNT)
            # Tuples that are built from an iterator get resized, and then pile up on CPython's free lists.
            peers = [unpack_peer(record) for record in records]
            return Request(sequence, op, peers=tuple(peers), more=more)
        case Op.WRITE_HOSTS | Op.BYE:
            if count:
                raise Violation(ViolationCode.COUNT)
            if body:
                raise Violation(ViolationCode.LENGTH)
            return Request(sequence, op)
        case Op.REVOKE if has_owner:
            public_key, signature = _unpack_only_record(body, REVOCATION, count)
            return Request(sequence, op, public_key=public_key, signature=signature)
        case _:
            raise Violation(ViolationCode.OPERATION)


def _unpack_only_record(body: memoryview, layout: struct.Struct, count: int) -> tuple[Any, ...]:
    (record,) = unpack_records(body, layout, count, exactly=1)
    return record


# --- messages and records, in either direction -----------------------------------------------------------------------


def encode_message(op: Op, flags: int, sequence: int, records: Sequence[bytes]) -> bytes:
    return HEADER.pack(VERSION, op, flags, len(records), sequence) + b"".join(records)


def encode_event(event: Event) -> bytes:
    return encode_message(Op.EVENT, Flag.NONE, 0, [CODE.pack(event)])


def decode_message(data: bytes) -> tuple[Op, Flag, int, int, memoryview]:
    """Check the header, and return operation, flags, record count, sequence number and body. Raises Violation."""
    if not HEADER.size <= len(data) <= MAX_MESSAGE:
        raise Violation(ViolationCode.LENGTH)
    version, op, flags, count, sequence = HEADER.unpack_from(data)
    if version != VERSION:
        raise Violation(ViolationCode.VERSION)
    if op not in list(Op):
        raise Violation(ViolationCode.OPERATION)
    known_flags = int(Flag.MORE | Flag.REPLY | Flag.FAILED)  # the complement of an IntFlag would lack the unknown bits
    if flags & ~known_flags:
        raise Violation(ViolationCode.FLAGS)
    return Op(op), Flag(flags), count, sequence, memoryview(data)[HEADER.size :]


def unpack_records(
    body: memoryview, layout: struct.Struct, count: int, *, exactly: int | None = None, at_most: int = MAX_PART
) -> list[tuple[Any, ...]]:
    """Return the fields of each record in `body`. Raises Violation if their number or total length is wrong."""
    if count > at_most or (exactly is not None and count != exactly):
        raise Violation(ViolationCode.COUNT)
    if len(body) != count * layout.size:
        raise Violation(ViolationCode.LENGTH)
    return list(layout.iter_unpack(body))


def pack_text(text: str) -> tuple[int, bytes]:
    """Return the two fields for `text`, which must be ASCII and fit into its record."""
    return len(text), text.encode("ascii")


def unpack_text(length: int, padded: bytes) -> str:
    """Decode a text. Raises Violation unless it is non-empty printable ASCII without spaces, padded with zeros."""
    text, padding = padded[:length], padded[length:]
    if length > len(padded) or any(padding):
        raise Violation(ViolationCode.PADDING)
    if not text or not all(0x21 <= byte <= 0x7E for byte in text):
        raise Violation(ViolationCode.TEXT)
    return text.decode("ascii")


def pack_address(address: Address) -> tuple[int, bytes]:
    """Return the two fields for `address`."""
    return address.version, address.packed


def unpack_address(version: int, padded: bytes) -> Address:
    """Decode an address. Raises Violation for an unknown IP version, or an IPv4 address with non-zero padding."""
    if version == 6:
        return IPv6Address(padded)
    if version != 4:
        raise Violation(ViolationCode.ADDRESS)
    if any(padded[4:]):
        raise Violation(ViolationCode.PADDING)
    return IPv4Address(padded[:4])


def pack_peer(peer: Peer) -> bytes:
    """Return a PEER record, or a SIGNED_PEER record if the peer has a certificate."""
    record = PEER.pack(
        peer.public_key,
        *pack_address(peer.endpoint),
        *pack_address(peer.overlay_addr),
        *pack_text(peer.name),
        peer.port,
        peer.subnets,
        _RESET * peer.is_reset | _BEHIND_NAT * bool(peer.nat_port) | _NAME_DEFERRED * peer.is_name_deferred,
        b"",
    )
    return record + peer.certificate


@lru_cache(maxsize=2 * MAX_PEERS_LIMIT)  # the agent always sends every peer, though usually just one has changed
def unpack_peer(record: tuple[Any, ...]) -> Peer:
    """Make a peer from the fields of a PEER or SIGNED_PEER record. Raises Violation."""
    (
        public_key,
        endpoint_version,
        endpoint,
        overlay_version,
        overlay_addr,
        name_length,
        name,
        port,
        subnets,
        flags,
        certificate,
    ) = record
    is_behind_nat = bool(flags & _BEHIND_NAT)
    if flags & ~(_RESET | _BEHIND_NAT | _NAME_DEFERRED) or (is_behind_nat and not port):
        raise Violation(ViolationCode.PADDING)
    return Peer(
        public_key=public_key,
        endpoint=unpack_address(endpoint_version, endpoint),
        overlay_addr=unpack_address(overlay_version, overlay_addr),
        name=unpack_text(name_length, name),
        certificate=certificate,
        relay_port=0 if is_behind_nat else port,
        subnets=subnets,
        is_reset=bool(flags & _RESET),
        nat_port=port if is_behind_nat else 0,
        is_name_deferred=bool(flags & _NAME_DEFERRED),
    )


def pack_status(status: PeerStatus) -> bytes:
    endpoint = (0, b"") if status.endpoint is None else pack_address(status.endpoint)
    counters = status.last_handshake, status.rx_bytes, status.tx_bytes
    return STATUS.pack(status.public_key, *endpoint, status.port, b"", *counters)


def pack_overlap(network: Network) -> bytes:
    """Return the STATUS record that reports a local network which covers overlay addresses of nodes."""
    return STATUS.pack(b"", *pack_address(network.network_address), 0, b"", network.prefixlen, 0, 0)


def encode_json(values: dict[str, Any]) -> bytes:
    """Encode the reply to HELLO or the helper's configuration: bytes as hex, sets as lists, addresses as text."""
    return json.dumps(values, default=_to_json_type).encode("ascii")


def _to_json_type(value: object) -> object:
    if isinstance(value, frozenset):
        return list(value)
    return value.hex() if isinstance(value, bytes) else str(value)
