"""The agent's requests. Each is one SOCK_SEQPACKET message with a record of a fixed size, and gets one reply.

    request   version u8 | operation u8 | the record in LAYOUTS                   big-endian
    reply     version u8 | operation u8 | errno u16 | the result, if errno is 0

SET_PEER may repeat its record, which is the same as sending each by itself, but takes a fraction of the CPU time.

An errno means that the kernel, WireGuard or a file refused a change, and the request may have been carried out in part.
Between replies, the warden may send an `Event`.

A request can't name a file, an interface or a prefix, and the longest text in it is a name of 64 bytes. Only a broken
or hostile agent sends anything but these layouts, so the warden treats that as a `Violation`.
"""

import re
import struct
from dataclasses import dataclass, field
from enum import IntEnum
from ipaddress import IPv6Address, ip_address
from typing import Any, Final

from privhelper.bounds import Address
from wesher.warden.addressing import MAX_ATTEMPT

VERSION: Final = 10


class Op(IntEnum):
    """The requests. mesh.py has one method for each."""

    READ = 1  # changes nothing, and returns up to CHUNK_BYTES of a Topic
    SET_ADDR = 2  # gives this node one of the sixteen addresses of its name, and returns it
    SET_PEER = 3  # adds or updates one peer for each record, and returns a PeerVerdict (rules.py) for each
    DROP_PEER = 4  # removes one peer, whose address stays blocked
    WRITE_HOSTS = 5  # ends a series of changes by writing the names; ESTALE means that the file was replaced
    REVOKE = 6  # refuses a key for good, if an owner has signed that
    BYE = 7  # removes all tunnels, whose addresses stay blocked


LAYOUTS: Final = {  # `Np` is a length byte followed by up to N - 1 bytes
    Op.READ: struct.Struct("!B Q"),  # topic, offset
    Op.SET_ADDR: struct.Struct("!B"),  # attempt (addressing.py)
    Op.SET_PEER: struct.Struct("!32s 17p 17p 65p 198s H H H ? ? ?"),  # the fields of Peer
    Op.DROP_PEER: struct.Struct("!32s ?"),  # public key, whether the node has been forgotten
    Op.WRITE_HOSTS: struct.Struct(""),
    Op.REVOKE: struct.Struct("!32s 64s"),  # the public key of a node or a token, an owner's signature
    Op.BYE: struct.Struct(""),
}
MAX_PEER_RECORDS: Final = 64
MAX_REQUEST_BYTES: Final = 2 + MAX_PEER_RECORDS * LAYOUTS[Op.SET_PEER].size
_NODE_NAME: Final = re.compile(rb"[!-~]+")

REPLY: Final = struct.Struct("!B B H")
CHUNK_BYTES: Final = 1 << 16


class Topic(IntEnum):
    """What READ returns. Offset 0 takes a snapshot, and other offsets continue in the last one."""

    GREETING = 0  # the pinned options, our public key and any private gossip key, as the launcher has encoded them
    PEERS = 1  # a SET_PEER record for each peer that has a tunnel
    COUNTERS = 2  # WireGuard's own description of its peers, without the private key
    NAMES = 3  # a NAME record for each name that was held or refused when the hosts file was last written
    LANS = 4  # the networks inside the overlay net that came from DHCP or a router, as text


NAME: Final = struct.Struct("!32s 65p B")  # public key, node name, HostsVerdict (rules.py)


class Event(IntEnum):
    """The messages that the warden sends unasked. Each looks like a reply, with the event in place of the operation."""

    TERMINATE = 129  # the helper has been told to stop
    RELOAD = 130  # it has received SIGHUP
    CHANGED = 131  # it has dropped peers by itself, or its verdicts or its access rules may have changed
    REPAIRED = 132  # the same, and it has undone another program's changes


class Violation(Exception):
    """The agent has sent what no honest agent would. The warden removes all tunnels, logs the message, and exits."""


LEARNED: Final = IPv6Address(0)
"""The endpoint of a peer behind NAT. That peer initiates the handshake, and WireGuard learns the real endpoint."""


@dataclass(frozen=True, slots=True)
class Peer:
    """A peer that the agent wants. Its tunnel, route and hosts line follow from these fields and the pinned options."""

    public_key: bytes
    endpoint: Address
    overlay_addr: Address
    name: str
    certificate: bytes = b""  # in a mesh with an owner, a `Proof` (owner.py); otherwise empty
    relay_port: int = 0  # if not 0, the endpoint is the overlay address of a relay that forwards from this port
    subnets: int = 0  # a bit mask: bit n is set if the peer is the gateway for subnet n of --accept-routes
    nat_port: int = 0  # if not 0, the peer's NAT has mapped this port at the endpoint, or see `rules.is_carried`
    is_name_deferred: bool = False  # a name that is new to this host gets no hosts line yet

    # One-off commands, which aren't part of the peer's state.
    is_reset: bool = field(default=False, compare=False)  # WireGuard drops the session and any endpoint it has learned
    keeps_endpoint: bool = field(default=False, compare=False)  # WireGuard may have roamed, and knows better

    @property
    def port(self) -> int:
        """The port of the endpoint, or 0 for the pinned one."""
        return self.relay_port or self.nat_port

    def __hash__(self) -> int:
        """Hash only the public key, because hashing addresses is slow."""
        return hash(self.public_key)


def decode_request(request: bytes, *, has_owner: bool) -> tuple[Op, tuple[Any, ...]]:
    """Return the operation and the arguments of a request, whose version the caller has checked. Raises Violation if it
    is malformed, or is a revocation in a mesh without an owner."""
    if len(request) < 2 or request[1] not in LAYOUTS:
        raise Violation("unknown operation")
    op = Op(request[1])
    body = request[2:]
    layout = LAYOUTS[op]

    if op is Op.SET_PEER:  # the only request that may repeat its record
        if not body or len(body) % layout.size != 0 or len(request) > MAX_REQUEST_BYTES:
            raise Violation("wrong length")
        return op, tuple(decode_peer(fields, has_owner=has_owner) for fields in layout.iter_unpack(body))

    if len(body) != layout.size:
        raise Violation("wrong length")
    fields = layout.unpack(body)

    # Three operations have one more check each. Any other request is valid as it is.
    match op:
        case Op.SET_ADDR if fields[0] > MAX_ATTEMPT:  # the field is the attempt
            raise Violation("unknown attempt")
        case Op.READ if fields[0] > max(Topic):  # the field is the topic
            raise Violation("unknown topic")
        case Op.REVOKE if not has_owner:
            raise Violation("revocation without an owner")
    return op, fields


def decode_peer(fields: tuple[Any, ...], *, has_owner: bool) -> Peer:
    """Make a peer from the fields of a SET_PEER record. Without an owner, its certificate is ignored. Raises Violation
    if its name or an address is invalid, or if it has both a relay's port and a NAT's."""
    public_key, endpoint, address, name, certificate, *later_fields = fields
    if not _NODE_NAME.fullmatch(name):
        raise Violation("invalid name")
    if len(endpoint) not in (4, 16) or len(address) not in (4, 16):
        raise Violation("invalid address")

    certificate = certificate if has_owner else b""
    peer = Peer(public_key, ip_address(endpoint), ip_address(address), name.decode("ascii"), certificate, *later_fields)
    if peer.relay_port and peer.nat_port:
        raise Violation("two ports")
    return peer


def encode_peer(peer: Peer) -> bytes:
    """Return the SET_PEER record for `peer`, whose name must be ASCII."""
    return LAYOUTS[Op.SET_PEER].pack(
        peer.public_key,
        peer.endpoint.packed,
        peer.overlay_addr.packed,
        peer.name.encode("ascii"),
        peer.certificate,
        peer.relay_port,
        peer.subnets,
        peer.nat_port,
        peer.is_name_deferred,
        peer.is_reset,
        peer.keeps_endpoint,
    )


def encode_reply(subject: Op | Event, result: bytes = b"", *, errno: int = 0) -> bytes:
    return REPLY.pack(VERSION, subject, errno) + result
