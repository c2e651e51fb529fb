"""The messages between agent and helper, and their bytes.

One SOCK_SEQPACKET message is one request or one reply: a header, then `count` records of one fixed size.

    header   version u8 | op u8 | flags u16 | count u16 | sequence u32      10 bytes, big-endian

    request       records                       answer
    HELLO         the agent's version           POLICY: the pinned options (policy.py); DEVICE: the WireGuard device
    IN_FORCE      number of a part              up to 512 active peers
    SET_ADDR      attempt (addressing.py)       this node's overlay address
    SET_PEERS     up to 512 peers               none; after the last part two verdicts (policy.py) on each peer
    WRITE_HOSTS   none                          a HostsResult
    STATUS        number of a part              the status of up to 512 peers; part 0 reads it from WireGuard
    BYE           none                          none; everything is down, and the agent may only disconnect
    OPEN_BOX      a sealed box                  its content: a cluster key (signatures.py)
    REVOKE        a public key, and a signature none; the key never gets a tunnel again

The last two exist only in a mesh with an owner. There, the answer to HELLO has a record more for each owner and each
name in --unsigned, and the record of a peer ends with its certificate. So a message has at most 348 peers. The answer
to HELLO also has a record for each network of --accept-routes. The record of a peer has a bit for each of them.

A peer's record in SET_PEERS can order a reset: the helper removes the peer and adds it again, which ends its session.

The flag MORE means that another part follows. A reply has the flag REPLY. If it also has FAILED, its record is an
errno: the kernel, WireGuard or the hosts file refused a change. The request may then be carried out in part.

A request names no path, interface, prefix or capability, and a port only at the overlay address of a relay. The longest
value that the sender chooses is a name of 64 bytes. Decoding is strict: each meaning has one form, padding is zero, and
every length is exact. Only a broken or hostile agent sends anything else. That is a `Violation`, and the helper stops.

The agent numbers its requests 1, 2, 3 … (mod 2**32). A reply has the number of its request, and an event has 0.
"""

import dataclasses
import struct
from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum, IntFlag, StrEnum
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address
from typing import Any, Final

from privhelper.addressing import MAX_ATTEMPT, Address, Network

VERSION: Final = 2

MAX_NAME: Final = 64  # bytes in a node name: Linux' HOST_NAME_MAX
MAX_INTERFACE: Final = 15  # bytes in an interface name: IFNAMSIZ less its NUL
MAX_PART: Final = 512
"""The most records in one message: 70 KB. Above 80 KiB, the kernel would need one contiguous block of memory."""
MAX_PEERS_LIMIT: Final = 4000
"""The highest `--max-peers`. The agent may send twice as many records, because some members have no tunnel."""
FIXED_ADDRESS: Final = 255  # the attempt in SET_ADDR that means the address of `--address`
LEARNED: Final = IPv6Address(0)
"""The endpoint in the record of a hidden peer. The peer opens the tunnel itself, and WireGuard learns its endpoint."""


class Op(IntEnum):
    """The operation of a message. Only EVENT comes from the helper without a request."""

    HELLO = 1
    IN_FORCE = 2
    SET_ADDR = 3
    SET_PEERS = 4
    WRITE_HOSTS = 5
    STATUS = 6
    BYE = 7
    OPEN_BOX = 8
    REVOKE = 9
    EVENT = 128


class Flag(IntFlag):
    """Flags of the header. A request has none, except that SET_PEERS may have MORE."""

    NONE = 0
    MORE = 1
    REPLY = 2
    FAILED = 4


Event = IntEnum("Event", "TERMINATE RELOAD REPAIRED")  # the helper must stop; got SIGHUP; repaired changes by others

Backend = IntEnum("Backend", "KERNEL USERSPACE")  # the kernel's WireGuard, or wireguard-go

HostsResult = IntEnum("HostsResult", "WRITTEN DISABLED REPLACED", start=0)
"""The result of WRITE_HOSTS. DISABLED: there is no file to write. REPLACED: another file has taken its path."""

ViolationCode = StrEnum(
    "ViolationCode",
    "LENGTH VERSION OPERATION FLAGS COUNT SEQUENCE ORDER PADDING TEXT ADDRESS ATTEMPT "
    "DUPLICATE_KEY DUPLICATE_ADDRESS DUPLICATE_NAME NETWORKS",
)
"""The reasons why a message cannot come from an honest agent."""


class Violation(Exception):
    """The other process sent bytes, or messages in an order, that only a broken or hostile process sends."""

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
    certificate: bytes = b""  # 64 bytes in a mesh with an owner, zeros if the peer has none; empty in other meshes
    relay_port: int = 0  # not 0: the endpoint is the overlay address of a relay, which forwards packets at this port
    networks: int = 0  # bit n: the peer leads to network n of --accept-routes
    is_reset: bool = dataclasses.field(default=False, compare=False)
    """Whether WireGuard must drop its session and whatever endpoint it has learned. This is an order, and no state."""

    def __hash__(self) -> int:
        """Return the hash of the public key only, because hashing the addresses takes long."""
        return hash(self.public_key)


@dataclass(frozen=True, slots=True)
class PeerStatus:
    """WireGuard's data about a peer. `last_handshake` is in seconds since 1970, 0 for never. The bytes are totals."""

    public_key: bytes
    endpoint: Address | None  # None: not known yet
    last_handshake: int
    rx_bytes: int
    tx_bytes: int


@dataclass(frozen=True, slots=True)
class Request:
    """A decoded request. `argument`: the agent's version (HELLO), number of a part, attempt (SET_ADDR), or the fields
    of the record (OPEN_BOX, REVOKE)."""

    sequence: int
    op: Op
    argument: Any = 0
    peers: tuple[Peer, ...] = ()
    more: bool = False


HEADER: Final = struct.Struct("!BBHHI")
BUILD: Final = struct.Struct("!B31s")
PART: Final = struct.Struct("!H")
ATTEMPT: Final = struct.Struct("!B")
ERRNO: Final = struct.Struct("!H")
VERDICT: Final = struct.Struct("!BB")
# public key | endpoint family, bytes | overlay family, bytes | name length, bytes | relay port | networks | reset |
# certificate
PEER: Final = struct.Struct("!32sB16sB16sB64sHHB0s")
SIGNED_PEER: Final = struct.Struct("!32sB16sB16sB64sHHB64s")  # in a mesh with an owner
BOX: Final = struct.Struct("!80s")
CLUSTER_KEY: Final = struct.Struct("!32s")
REVOCATION: Final = struct.Struct("!32s64s")  # public key | the owner's signature
# public key | endpoint family (0: none yet), bytes | zero | last handshake, s | rx, bytes | tx, bytes
# The same record can report a network that came from DHCP or a router, and covers overlay addresses of members:
# zero | family, bytes of its address | zero | prefix length | zero
STATUS: Final = struct.Struct("!32sB16s7sQQQ")
ADDRESS: Final = struct.Struct("!B16s")
# HELLO's answer has two records of one size, because a single one would be longer than any other record.
# name | interface | net: family, address, prefix length | port | mtu | max peers | keepalive, s | switches
POLICY: Final = struct.Struct("!B64sB15sB16sBHHHHB")
# backend | public key | number of active peers | hosts suffix (empty: none) | zero
DEVICE: Final = struct.Struct("!B32sHB64s8s")
# More records: kind | length, bytes | zero
# Kind 1: an owner. 2: a name in --unsigned; an empty one means all. 3: a network of --accept-routes, with its prefix
# length and its address. 4: the name of a gateway that may lead to the network before it
RULE: Final = struct.Struct("!BB64s42s")
ETC_HOSTS, STATIC_ADDRESSES, ADDRESS_PINNED, CHOOSES_PEERS = 1, 2, 4, 8  # POLICY's switches

MAX_MESSAGE: Final = HEADER.size + MAX_PART * PEER.size
"""Bytes of the longest valid message. The receive buffer has one byte more, so a message that fills it is too long."""
MAX_SIGNED_PART: Final = MAX_MESSAGE // SIGNED_PEER.size  # the most records of a part in a mesh with an owner


def decode_request(data: bytes, *, has_owner: bool = False) -> Request:
    """Return the request in `data`. `has_owner`: the mesh has an owner. Raises Violation."""
    op, flags, count, sequence, body = open_message(data)
    if flags & ~(Flag.MORE if op is Op.SET_PEERS else Flag.NONE):
        raise Violation(ViolationCode.FLAGS)
    match op:
        case Op.HELLO:
            (build,) = records(body, BUILD, count, exactly=1)
            return Request(sequence, op, text_in(*build))
        case Op.IN_FORCE | Op.STATUS | Op.SET_ADDR:
            ((number,),) = records(body, ATTEMPT if op is Op.SET_ADDR else PART, count, exactly=1)
            if op is Op.SET_ADDR and number > MAX_ATTEMPT and number != FIXED_ADDRESS:
                raise Violation(ViolationCode.ATTEMPT)
            return Request(sequence, op, number)
        case Op.SET_PEERS:
            peers = tuple(map(peer_in, records(body, SIGNED_PEER if has_owner else PEER, count)))
            if flags and not peers:
                raise Violation(ViolationCode.COUNT)
            return Request(sequence, op, peers=peers, more=bool(flags))
        case Op.WRITE_HOSTS | Op.BYE:
            records(body, PART, count, exactly=0)
            return Request(sequence, op)
        case Op.OPEN_BOX | Op.REVOKE if has_owner:
            (fields,) = records(body, BOX if op is Op.OPEN_BOX else REVOCATION, count, exactly=1)
            return Request(sequence, op, fields)
        case _:
            raise Violation(ViolationCode.OPERATION)


def encode_event(event: Event) -> bytes:
    return message(Op.EVENT, Flag.NONE, 0, [ATTEMPT.pack(event)])


# --- messages and records, either way --------------------------------------------------------------------------------


def message(op: Op, flags: int, sequence: int, bodies: Sequence[bytes]) -> bytes:
    """Return the bytes of a message, whose records are `bodies`."""
    return HEADER.pack(VERSION, op, flags, len(bodies), sequence) + b"".join(bodies)


def open_message(data: bytes) -> tuple[Op, Flag, int, int, memoryview]:
    """Return operation, flags, number of records, sequence number, and the records' bytes. Raises Violation."""
    if not HEADER.size <= len(data) <= MAX_MESSAGE:
        raise Violation(ViolationCode.LENGTH)
    version, op, flags, count, sequence = HEADER.unpack_from(data)
    if version != VERSION:
        raise Violation(ViolationCode.VERSION)
    if op not in list(Op):
        raise Violation(ViolationCode.OPERATION)
    if flags & ~sum(Flag):  # an int, because the complement of an IntFlag has no unknown bits
        raise Violation(ViolationCode.FLAGS)
    return Op(op), Flag(flags), count, sequence, memoryview(data)[HEADER.size :]


def records(
    body: memoryview, shape: struct.Struct, count: int, *, exactly: int | None = None, at_most: int = MAX_PART
) -> list[tuple[Any, ...]]:
    """Return the fields of each record in `body`. Raises Violation if the records' number or length is wrong."""
    if (count > at_most) if exactly is None else (count != exactly):
        raise Violation(ViolationCode.COUNT)
    if len(body) != count * shape.size:
        raise Violation(ViolationCode.LENGTH)
    return list(shape.iter_unpack(body)) if count else []


def text_field(text: str) -> tuple[int, bytes]:
    """Return length and bytes of `text` for a record. It must be ASCII, and fit into the field."""
    return len(text), text.encode("ascii")


def text_in(length: int, field: bytes) -> str:
    """Return the text in a field. Raises Violation if it is empty, or has spaces or unprintable characters."""
    raw, rest = field[:length], field[length:]
    if length > len(field) or any(rest):
        raise Violation(ViolationCode.PADDING)
    if not raw or not all(0x21 <= byte <= 0x7E for byte in raw):
        raise Violation(ViolationCode.TEXT)
    return raw.decode("ascii")


def address_in(family: int, field: bytes) -> Address:
    if family not in (4, 6):
        raise Violation(ViolationCode.ADDRESS)
    if family == 6:
        return IPv6Address(field)
    if any(field[4:]):
        raise Violation(ViolationCode.PADDING)
    return IPv4Address(field[:4])


def pack_peer(peer: Peer) -> bytes:
    endpoint, overlay, name = peer.endpoint, peer.overlay_addr, text_field(peer.name)
    addresses = endpoint.version, endpoint.packed, overlay.version, overlay.packed
    return (
        PEER.pack(peer.public_key, *addresses, *name, peer.relay_port, peer.networks, peer.is_reset, b"")
        + peer.certificate
    )


@lru_cache(maxsize=2 * MAX_PEERS_LIMIT)  # the agent always sends all peers, and mostly only one has changed
def peer_in(record: tuple[Any, ...]) -> Peer:
    key, family, endpoint, overlay_family, overlay, length, name, relay_port, networks, reset, certificate = record
    if reset > 1:
        raise Violation(ViolationCode.PADDING)
    addresses = address_in(family, endpoint), address_in(overlay_family, overlay)
    return Peer(key, *addresses, text_in(length, name), certificate, relay_port, networks, bool(reset))


def pack_status(reading: PeerStatus | Network) -> bytes:
    """Return the record of a peer's status, or of a network that covers overlay addresses of members."""
    if not isinstance(reading, PeerStatus):
        address = reading.network_address
        return STATUS.pack(b"", address.version, address.packed, b"", reading.prefixlen, 0, 0)
    family, packed = (reading.endpoint.version, reading.endpoint.packed) if reading.endpoint else (0, b"")
    counters = reading.last_handshake, reading.rx_bytes, reading.tx_bytes
    return STATUS.pack(reading.public_key, family, packed, b"", *counters)
