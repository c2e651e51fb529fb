"""The metadata that a node publishes in memberlist's Meta field.

It holds the node's overlay address and its claim to that address, its WireGuard public key, the fingerprints of its
cluster keys, and its wesher version.

The bytes are a gob-encoded Go struct (gob.py). Go wesher 0.2.6 and 0.3 use different formats, and each ignores peers
that use the other. This module reads both, and writes whichever the caller chooses.

    0.2     struct nodeMeta { OverlayAddr net.IPNet { IP, Mask []byte }; PubKey string }
    0.3     struct nodeMeta { OverlayAddr netip.Addr (opaque, 4 or 16 bytes); PubKey string }
    ours    either format, with one more field after PubKey, which both Go versions skip: Wesher []byte

    Wesher, version 1:  version u8 = 1 | flags u8 | attempt u8 | claim time u32 big-endian
                        | number u8 | that many fingerprints of cluster keys, 4 bytes each
                        | fields: kind u8 | length u8 | that many bytes

    kind 2              the start of a `Proof` (privhelper/owner.py): the gossip key alone while the node isn't
                        approved, 32 bytes; with an owner's signature, 96; with a token's, 194, or 198 if that expires.
                        Only nodes with an owner have this field. They keep their public keys across restarts
    kind 3              the node's local address, 4 or 16 bytes: its address in its own network, if it advertises
                        a different one because it is behind NAT or hidden
    kind 4              the version of wesher that the node runs: 1 to 16 ASCII letters, digits, and `.+-~_`
    kind 5              the subnets that the node advertises (advertised_subnets.py)
    kind 6              the node's public address in the IP version that it does not advertise, 4 or 16 bytes
    kind 7              a bitmap of the peers that don't answer its handshakes (mesh/unanswered.py), u64 big-endian

Flag bit 0 means that the node relays packets between hidden members (agent/relay/forwarding.py), and bit 1 that it
accepts tunnels over TCP (agent/relay/carriers.py).

The fingerprints are those of the cluster keys on the node's disk, primary first. During a rotation, they tell the
operator which members are ready. If the list is truncated, the member counts as having no keys.

Fields of unknown kinds are skipped. Decoding stops at a truncated field, and keeps everything before it.
docs/internals/compatibility.md lists the kinds that have been assigned.

A member whose `Wesher` field is unreadable is treated like a Go node: a peer without a claim. Refusing it would close a
working tunnel without stopping an attacker, who can simply omit the field.

Decoding is stricter than Go's (whitespace in keys, zones), because the result goes to the helper and the kernel."""

from __future__ import annotations

import base64
import re
import struct
from collections.abc import Container, Sequence
from dataclasses import dataclass, replace
from enum import Enum, StrEnum, auto
from ipaddress import IPv4Address, IPv6Address

from privhelper.addressing import MAX_ATTEMPT, Network
from privhelper.owner import PROOF, Proof, list_revocable_keys
from wesher.common.caches import cache_per_node
from wesher.common.metadata import gob
from wesher.common.metadata.advertised_subnets import AdvertisedSubnet, decode_subnets, encode_subnets
from wesher.common.metadata.gob import GobError, GobValue
from wesher.common.wire.limits import MAX_SENT_META_BYTES, SIGNATURE_SIZE

PINNED_ATTEMPT = 255  # the address was set by --address

GOSSIP_KEY_SIZE = 32
EXPIRY_SIZE = 4  # at the end of a `Proof`

FINGERPRINT_SIZE = 4
MAX_ANNOUNCED_KEYS = 4  # a reader ignores all fingerprints if there are more

MAX_VERSION_CHARS = 16

UNANSWERED_SIZE = 8

RELAY_FLAG = 1  # in the flags of a claim
CARRIER_FLAG = 2

_EXTENSION_VERSION = 1
_EXTENSION = struct.Struct(">BBBI")
_CERTIFICATE_KIND = 2
_LOCAL_ADDR_KIND = 3
_VERSION_KIND = 4
_SUBNETS_KIND = 5
_ALTERNATE_ADDR_KIND = 6
_UNANSWERED_KIND = 7
_VERSION_TEXT = re.compile(rf"[0-9A-Za-z.+~_-]{{1,{MAX_VERSION_CHARS}}}")
_U8_MAX, _U32_MAX = 0xFF, 0xFFFF_FFFF


class MetaFormat(Enum):
    """The metadata format, named after the Go wesher version that reads it. They differ in the type of OverlayAddr."""

    V02 = "0.2"
    V03 = "0.3"


class MetaFault(StrEnum):
    """Why a member's metadata is unusable, as the argument of `Fault.BAD_METADATA`."""

    EMPTY = auto()
    MALFORMED = auto()
    NO_ADDRESS = auto()
    BAD_ADDRESS = auto()
    ZONED_ADDRESS = auto()
    NO_MASK = auto()
    NO_KEY = auto()
    BAD_KEY = auto()


class MetaError(ValueError):
    """The metadata doesn't describe a peer."""

    def __init__(self, fault: MetaFault) -> None:
        super().__init__(fault)
        self.fault = fault


@dataclass(frozen=True, slots=True)
class AddressClaim:
    """A Python node's claim to its overlay address. When two nodes collide, their claims decide which one keeps it
    (mesh/address_claims.py). Values out of range raise ValueError.

    attempt       0-15: which of the addresses derived from the name it is; 255: set by `--address`
    claim_time    when the node took the address, in whole seconds since 2020-01-01 UTC, u32
    flags         u8; RELAY_FLAG, CARRIER_FLAG, and unknown ones, which are kept
    """

    attempt: int
    claim_time: int
    flags: int = 0

    def __post_init__(self) -> None:
        if not is_valid_attempt(self.attempt):
            raise ValueError("attempt is 0-15 or 255")
        if not 0 <= self.claim_time <= _U32_MAX:
            raise ValueError("claim time is a u32")
        if not 0 <= self.flags <= _U8_MAX:
            raise ValueError("flags is a u8")


@dataclass(frozen=True, slots=True)
class NodeMeta:
    """One node's valid metadata. The helper's policy decides later whether address and key are acceptable.

        overlay_addr        an IPv6 address is neither v4-mapped nor zoned
        public_key          32 bytes
        claim               None for a Go node
        key_fingerprints    4 bytes each, at most MAX_ANNOUNCED_KEYS; none without a claim
        version             the version of wesher, such as 0.1.0; None without a claim, or if it is invalid
        certificate         the field of kind 2; None if the node has no owner
        local_addr          the node's address in its own network; None if that is the one it advertises
        networks            the subnets that it advertises
        alternate_addr      its public address in the other IP version; None if it has none
        unanswered          the field of kind 7, or 0

    Other values raise ValueError."""

    overlay_addr: IPv4Address | IPv6Address
    public_key: bytes
    meta_format: MetaFormat
    claim: AddressClaim | None
    key_fingerprints: tuple[bytes, ...] = ()
    version: str | None = None
    certificate: bytes | None = None
    local_addr: IPv4Address | IPv6Address | None = None
    networks: tuple[AdvertisedSubnet, ...] = ()
    alternate_addr: IPv4Address | IPv6Address | None = None
    unanswered: int = 0

    def __post_init__(self) -> None:
        if len(self.key_fingerprints) > MAX_ANNOUNCED_KEYS or any(
            len(key) != FINGERPRINT_SIZE for key in self.key_fingerprints
        ):
            raise ValueError("a few fingerprints, of 4 bytes")
        if self.version is not None and not _VERSION_TEXT.fullmatch(self.version):
            raise ValueError("a version is 1 to 16 letters, digits and .+-~_")
        if self.certificate is not None and not _is_proof(self.certificate):
            raise ValueError("a certificate has 32, 96, 194 or 198 bytes")
        further = (
            self.key_fingerprints or None,
            self.version,
            self.certificate,
            self.local_addr,
            self.networks or None,
            self.alternate_addr,
            self.unanswered or None,
        )
        if self.claim is None and further != (None,) * len(further):
            raise ValueError("only a node with a claim announces its keys, version, certificate, address and networks")
        if len(self.public_key) != 32:
            raise ValueError("a public key is 32 bytes")
        if isinstance(self.overlay_addr, IPv6Address) and (self.overlay_addr.ipv4_mapped or self.overlay_addr.scope_id):
            raise ValueError("an overlay address is neither v4-mapped nor zoned")

    @property
    def is_signed(self) -> bool:
        """Whether the node claims to be approved. Only `Ownership` can tell whether it is."""
        return len(self.certificate or b"") > GOSSIP_KEY_SIZE

    @property
    def is_relay(self) -> bool:
        """Whether the node relays packets between hidden members."""
        return self.claim is not None and bool(self.claim.flags & RELAY_FLAG)

    @property
    def accepts_carriers(self) -> bool:
        """Whether a hidden member can run its tunnel to the node over TCP."""
        return self.claim is not None and bool(self.claim.flags & CARRIER_FLAG)


def _is_proof(field: bytes) -> bool:
    proof = Proof.unpack(field[: PROOF.size])
    has_token = proof.prefix_length > 0 and len(field) == PROOF.size - (0 if proof.expires_at else EXPIRY_SIZE)
    return has_token or len(field) in (GOSSIP_KEY_SIZE, GOSSIP_KEY_SIZE + SIGNATURE_SIZE)


def is_valid_attempt(number: int) -> bool:
    """Return whether `number` can be the `attempt` of an AddressClaim."""
    return 0 <= number <= MAX_ATTEMPT or number == PINNED_ATTEMPT


def encode(meta: NodeMeta) -> bytes:
    """Return the bytes to publish. Without a claim, they are exactly what the Go wesher sends. Format 0.2 gets a
    single-address mask, because 0.2.6 routes the whole network that a received mask describes."""
    members = [("OverlayAddr", _ADDR_ID), ("PubKey", _STRING_ID)]
    address, key = meta.overlay_addr.packed, base64.b64encode(meta.public_key)
    if meta.meta_format is MetaFormat.V03:
        address_type = b"\xff\x83\x06\x01" + _encode_name_and_id("Addr", _ADDR_ID) + b"\0\0"
        value = b"\x01" + _with_length(address)
    else:
        address_type = b"\xff\x83" + _encode_struct_type("IPNet", _ADDR_ID, [("IP", _BYTES_ID), ("Mask", _BYTES_ID)])
        value = b"\x01\x01" + _with_length(address) + b"\x01" + _with_length(b"\xff" * len(address)) + b"\0"
    value += b"\x01" + _with_length(key)
    if meta.claim is not None:
        members.append(("Wesher", _BYTES_ID))
        value += b"\x01" + _with_length(_encode_extension(meta.claim, meta))
    meta_type = b"\xff\x81" + _encode_struct_type("nodeMeta", _META_ID, members)
    return _with_length(meta_type) + _with_length(address_type) + _with_length(_META_ID + value + b"\0")


def check_room_for_token(subnets: Sequence[Network]) -> None:
    """Raise ValueError unless a token-admitted node's metadata with these subnets always fits, whatever addresses,
    cluster keys and version it has later. That of any other node does, even with the longest --routes."""
    if not subnets:
        return
    largest = NodeMeta(
        overlay_addr=IPv6Address(1) if subnets[0].version == 6 else IPv4Address(1),
        public_key=bytes(32),
        meta_format=MetaFormat.V02,
        claim=AddressClaim(0, 0),
        key_fingerprints=(bytes(FINGERPRINT_SIZE),) * MAX_ANNOUNCED_KEYS,
        version="0" * MAX_VERSION_CHARS,
        certificate=b"\1" * PROOF.size,
        local_addr=IPv6Address(1),
        networks=tuple(map(AdvertisedSubnet, subnets)),
        alternate_addr=IPv6Address(1),
    )
    fitting = len(subnets)
    while len(encode(replace(largest, networks=largest.networks[:fitting]))) > MAX_SENT_META_BYTES:
        fitting -= 1
    if fitting < len(subnets):
        raise ValueError(
            f"--routes does not fit in the {MAX_SENT_META_BYTES} bytes that a node can advertise, next to a "
            f"token's certificate; keep only the first {fitting} subnets, or merge some"
        )


_META_ID, _ADDR_ID, _BYTES_ID, _STRING_ID = b"\xff\x82", b"\xff\x84", b"\x0a", b"\x0c"  # gob ints 65, 66, 5, 6


def _with_length(data: bytes) -> bytes:
    """Prefix `data`, which must be shorter than 65536 bytes, with its length as a gob uint."""
    length = len(data).to_bytes(1 if len(data) < 256 else 2, "big")
    return (length if len(data) < 128 else bytes([256 - len(length)]) + length) + data


def _encode_name_and_id(name: str, type_id: bytes) -> bytes:
    """Return a gob CommonType or fieldType. Both have the same fields: 0 Name, 1 Id."""
    return b"\x01" + _with_length(name.encode()) + b"\x01" + type_id + b"\0"


def _encode_struct_type(name: str, type_id: bytes, members: list[tuple[str, bytes]]) -> bytes:
    """Return a gob wireType whose field 2 is structT."""
    fields = b"".join(_encode_name_and_id(member, member_id) for member, member_id in members)
    return b"\x03\x01" + _encode_name_and_id(name, type_id) + b"\x01" + bytes([len(members)]) + fields + b"\0\0"


def _encode_extension(claim: AddressClaim, meta: NodeMeta) -> bytes:
    """Return the content of the field `Wesher`: the claim, the key fingerprints and the optional fields."""
    keys, version = meta.key_fingerprints, (meta.version or "").encode("ascii")
    found = [
        (_CERTIFICATE_KIND, meta.certificate),
        (_LOCAL_ADDR_KIND, None if meta.local_addr is None else meta.local_addr.packed),
        (_VERSION_KIND, version or None),
        (_SUBNETS_KIND, encode_subnets(meta.networks) if meta.networks else None),
        (_ALTERNATE_ADDR_KIND, None if meta.alternate_addr is None else meta.alternate_addr.packed),
        (_UNANSWERED_KIND, meta.unanswered.to_bytes(UNANSWERED_SIZE) if meta.unanswered else None),
    ]
    fields = b"".join(bytes([kind, len(value)]) + value for kind, value in found if value is not None)
    fingerprints = bytes([len(keys)]) + b"".join(keys) if keys or fields else b""
    return _EXTENSION.pack(_EXTENSION_VERSION, claim.flags, claim.attempt, claim.claim_time) + fingerprints + fields


def decode(data: bytes) -> NodeMeta:
    """Decode metadata in either format. Raises MetaError. A v4-mapped overlay address becomes plain IPv4. The mask of
    format 0.2 is ignored, because a peer's only allowed IP is its address."""
    found = _decode_cached(data)
    if isinstance(found, MetaFault):
        raise MetaError(found)
    return found


def decode_or_none(data: bytes | None) -> NodeMeta | None:
    """Like `decode`, but return None if the metadata is missing or invalid."""
    found = _decode_cached(data or b"")
    return found if isinstance(found, NodeMeta) else None


def read_overlay_addr(data: bytes | None) -> IPv4Address | IPv6Address | None:
    """Return the overlay address that the metadata claims, even if the claim loses; None without valid metadata."""
    meta = decode_or_none(data)
    return None if meta is None else meta.overlay_addr


def is_hidden(gossip_ip: IPv4Address | IPv6Address, data: bytes | None) -> bool:
    """Return whether a member is hidden (behind NAT or a firewall). Such a member advertises its overlay address as its
    gossip address, because it can be reached only through its tunnels."""
    return read_overlay_addr(data) == gossip_ip


def read_public_key(data: bytes | None) -> bytes | None:
    """Return the public key in a node's metadata, or None if the metadata is missing or invalid."""
    meta = decode_or_none(data)
    return None if meta is None else meta.public_key


def is_revoked(data: bytes | None, revoked: Container[bytes]) -> bool:
    """Return whether the node's own key, or that of the token which has admitted it, is among the `revoked` ones."""
    meta = decode_or_none(data)
    keys = () if meta is None else list_revocable_keys(meta.public_key, meta.certificate or b"")
    return any(key in revoked for key in keys)


def read_prefix_length(data: bytes | None) -> int:
    """Return how many characters of a node's name its token vouches for, or 0 unless a token has admitted it."""
    meta = decode_or_none(data)
    return 0 if meta is None or meta.certificate is None else Proof.unpack(meta.certificate).prefix_length


def read_expiry(data: bytes | None) -> int:
    """Return when the token that has admitted a node expires, in seconds since 2020, or 0 if it has no such token."""
    meta = decode_or_none(data)
    return 0 if meta is None or meta.certificate is None else Proof.unpack(meta.certificate).expires_at


def is_transient(data: bytes | None) -> bool:
    """Return whether a token has admitted the node. Such nodes vanish without leaving, and whoever has the token can
    make any number of them, so they are soon forgotten, and come last wherever room is short."""
    return read_prefix_length(data) > 0


def is_same_node(one: bytes, other: bytes) -> bool:
    """Return whether both sets of metadata are valid and have the same public key."""
    return read_public_key(one) == read_public_key(other) is not None


def has_claim(data: bytes) -> bool:
    """Return whether the metadata is valid and has an address claim, which that of a Go node never has."""
    meta = decode_or_none(data)
    return meta is not None and meta.claim is not None


@cache_per_node  # metadata rarely changes, and is read at every event
def _decode_cached(data: bytes) -> NodeMeta | MetaFault:
    """Return the metadata or the fault. Faults are cached because invalid metadata is read at every event too."""
    try:
        return _decode(data)
    except MetaError as error:
        return error.fault


def _decode(data: bytes) -> NodeMeta:
    if not data:
        raise MetaError(MetaFault.EMPTY)
    try:
        fields = gob.decode(data)
    except GobError:
        raise MetaError(MetaFault.MALFORMED) from None
    overlay_addr, form = _parse_overlay_addr(fields.get("OverlayAddr"))
    extension = fields.get("Wesher")
    claim = _parse_claim(extension)
    meta = NodeMeta(overlay_addr, _parse_public_key(fields.get("PubKey")), form, claim)
    return _add_keys_and_fields(meta, extension) if claim is not None and isinstance(extension, bytes) else meta


def _parse_overlay_addr(value: GobValue | None) -> tuple[IPv4Address | IPv6Address, MetaFormat]:
    match value:
        case None | gob.Opaque(b""):
            raise MetaError(MetaFault.NO_ADDRESS)
        case gob.Opaque(packed):
            return _parse_address(packed), MetaFormat.V03
        case dict():
            return _parse_address(_parse_ip_net(value)), MetaFormat.V02
        case _:
            raise MetaError(MetaFault.BAD_ADDRESS)


def _parse_ip_net(ip_net: dict[str, GobValue]) -> bytes:
    """Return the packed address in a Go net.IPNet, whose mask is required but ignored. Raises MetaError."""
    match ip_net.get("IP", b""), ip_net.get("Mask", b""):
        case b"", _:
            raise MetaError(MetaFault.NO_ADDRESS)
        case bytes(), b"":
            raise MetaError(MetaFault.NO_MASK)
        case bytes(packed), bytes():
            return packed
        case _:
            raise MetaError(MetaFault.BAD_ADDRESS)


def _parse_address(packed: bytes) -> IPv4Address | IPv6Address:
    if len(packed) == 4:
        return IPv4Address(packed)
    if len(packed) == 16:
        address = IPv6Address(packed)
        return address.ipv4_mapped or address
    # netip.Addr appends the zone to the 16 bytes. It is an interface name of the other host, and has no meaning here.
    raise MetaError(MetaFault.ZONED_ADDRESS if len(packed) > 16 else MetaFault.BAD_ADDRESS)


def _parse_public_key(value: GobValue | None) -> bytes:
    if value is None or value == "":
        raise MetaError(MetaFault.NO_KEY)
    if not isinstance(value, str):
        raise MetaError(MetaFault.BAD_KEY)
    try:
        key = base64.b64decode(value, validate=True)
    except ValueError:  # not base64, or not even ASCII
        raise MetaError(MetaFault.BAD_KEY) from None
    # Only the canonical text is accepted, because decoders differ on stray trailing bits and excess padding.
    if len(key) != 32 or base64.b64encode(key).decode() != value:
        raise MetaError(MetaFault.BAD_KEY)
    return key


def _parse_claim(value: GobValue | None) -> AddressClaim | None:
    """Return the address claim at the start of the field `Wesher`, or None if it is missing or invalid."""
    if not isinstance(value, bytes) or len(value) < _EXTENSION.size:
        return None
    version, flags, attempt, claim_time = _EXTENSION.unpack_from(value)
    if version != _EXTENSION_VERSION or not is_valid_attempt(attempt):
        return None
    return AddressClaim(attempt, claim_time, flags)


def _add_keys_and_fields(meta: NodeMeta, extension: bytes) -> NodeMeta:
    """Return `meta` plus the fingerprints and fields after the claim, unless the fingerprint list is invalid."""
    number, *_ = extension[_EXTENSION.size :] or b"\0"
    begins, ends = _EXTENSION.size + 1, _EXTENSION.size + 1 + number * FINGERPRINT_SIZE
    if number > MAX_ANNOUNCED_KEYS or len(extension) < ends:
        return meta
    fields = _parse_fields(extension[ends:])
    version, certificate = fields.get(_VERSION_KIND, b"").decode("latin-1"), fields.get(_CERTIFICATE_KIND)
    unanswered = fields.get(_UNANSWERED_KIND, b"")
    return replace(
        meta,
        key_fingerprints=tuple(extension[at : at + FINGERPRINT_SIZE] for at in range(begins, ends, FINGERPRINT_SIZE)),
        version=version if _VERSION_TEXT.fullmatch(version) else None,
        certificate=certificate if certificate is not None and _is_proof(certificate) else None,
        local_addr=_parse_address_field(fields.get(_LOCAL_ADDR_KIND, b"")),
        networks=decode_subnets(fields.get(_SUBNETS_KIND, b""), meta.overlay_addr.version),
        alternate_addr=_parse_address_field(fields.get(_ALTERNATE_ADDR_KIND, b"")),
        unanswered=int.from_bytes(unanswered) if len(unanswered) == UNANSWERED_SIZE else 0,
    )


def _parse_address_field(packed: bytes) -> IPv4Address | IPv6Address | None:
    return _parse_address(packed) if len(packed) in (4, 16) else None


def _parse_fields(data: bytes) -> dict[int, bytes]:
    """Return the fields by kind, stopping at a truncated one. If a kind is repeated, the first wins."""
    fields: dict[int, bytes] = {}
    while len(data) >= 2 and len(data) >= 2 + data[1]:
        fields.setdefault(data[0], data[2 : 2 + data[1]])
        data = data[2 + data[1] :]
    return fields
