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

    kind 2              the start of a `Proof` (wesher/warden/owner.py): the gossip key alone while the node isn't
                        approved, 32 bytes; with an owner's signature, 96; with a token's, 194, or 198 if that expires.
                        Only nodes with an owner have this field. They keep their public keys across restarts
    kind 3              the node's local address, 4 or 16 bytes: its address in its own network, if it advertises
                        a different one because it is behind NAT or hidden
    kind 4              the version of wesher that the node runs: 1 to 16 ASCII letters, digits, and `.+-~_`
    kind 5              the subnets that the node advertises (advertised_subnets.py)
    kind 6              the node's public address in the IP version that it does not advertise, 4 or 16 bytes
    kind 7              a bitmap of the peers that don't answer its handshakes (mesh/paths/unanswered.py), u64
                        big-endian
    kind 8              the prefix length of the node's overlay net, u8. Only nodes without an owner have this field,
                        because a certificate is only valid in one net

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
from ipaddress import IPv4Address, IPv6Address, ip_network

from privhelper.bounds import Network
from wesher.common.caches import cache_per_node
from wesher.common.metadata import gob
from wesher.common.metadata.advertised_subnets import AdvertisedSubnet, decode_subnets, encode_subnets
from wesher.common.metadata.gob import GobError, GobValue
from wesher.common.wire.limits import MAX_SENT_META_BYTES, SIGNATURE_SIZE
from wesher.warden.addressing import MAX_ATTEMPT
from wesher.warden.owner import PROOF, Proof, list_revocable_keys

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
_OVERLAY_NET_KIND = 8
_VERSION_TEXT = re.compile(rf"[0-9A-Za-z.+~_-]{{1,{MAX_VERSION_CHARS}}}")
_U8_MAX = 0xFF
_U32_MAX = 0xFFFF_FFFF

# Pieces of the gob stream that `encode` writes. gob.py explains the layout.
_META_ID = b"\xff\x82"  # the type ids 65, 66, 5 and 6, as gob ints
_ADDR_ID = b"\xff\x84"
_BYTES_ID = b"\x0a"
_STRING_ID = b"\x0c"
_DEFINE_META = b"\xff\x81"  # -65 and -66: a negated id starts the definition of that type
_DEFINE_ADDR = b"\xff\x83"
_STRUCT_TYPE = b"\x03"  # the kinds of definitions
_OPAQUE_TYPE = b"\x06"
_NEXT_FIELD = b"\x01"
_END_STRUCT = b"\0"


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
    (mesh/peers/address_claims.py). Values out of range raise ValueError.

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
        overlay_net         the net that `overlay_addr` is from; None if the node doesn't say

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
    overlay_net: Network | None = None

    def __post_init__(self) -> None:
        """Raise ValueError if a field is invalid. Each message states the rule that was broken."""
        has_bad_fingerprint = any(len(fingerprint) != FINGERPRINT_SIZE for fingerprint in self.key_fingerprints)
        if len(self.key_fingerprints) > MAX_ANNOUNCED_KEYS or has_bad_fingerprint:
            raise ValueError("a few fingerprints, of 4 bytes")
        if self.version is not None and not _VERSION_TEXT.fullmatch(self.version):
            raise ValueError("a version is 1 to 16 letters, digits and .+-~_")
        if self.certificate is not None and not _is_certificate_size_valid(self.certificate):
            raise ValueError("a certificate has 32, 96, 194 or 198 bytes")

        is_go_node = self.claim is None  # the Go wesher sends no address claim
        if is_go_node and self._has_optional_fields():
            raise ValueError("only a node with a claim announces its keys, version, certificate, address and networks")

        if len(self.public_key) != 32:
            raise ValueError("a public key is 32 bytes")
        if isinstance(self.overlay_addr, IPv6Address) and (self.overlay_addr.ipv4_mapped or self.overlay_addr.scope_id):
            raise ValueError("an overlay address is neither v4-mapped nor zoned")

    def _has_optional_fields(self) -> bool:
        """Return whether any of the fields after `claim` is set."""
        if self.key_fingerprints or self.networks or self.unanswered:
            return True
        values = (self.version, self.certificate, self.local_addr, self.alternate_addr, self.overlay_net)
        return any(value is not None for value in values)

    @property
    def is_signed(self) -> bool:
        """Whether the node claims to be approved. Only `Ownership` can tell whether it is."""
        return self.certificate is not None and len(self.certificate) > GOSSIP_KEY_SIZE

    @property
    def is_relay(self) -> bool:
        """Whether the node relays packets between hidden members."""
        return self.claim is not None and bool(self.claim.flags & RELAY_FLAG)

    @property
    def accepts_carriers(self) -> bool:
        """Whether a hidden member can run its tunnel to the node over TCP."""
        return self.claim is not None and bool(self.claim.flags & CARRIER_FLAG)


def _is_certificate_size_valid(field: bytes) -> bool:
    """Return whether a field of kind 2 has the right length for what it holds."""
    if len(field) in (GOSSIP_KEY_SIZE, GOSSIP_KEY_SIZE + SIGNATURE_SIZE):
        return True

    proof = Proof.unpack(field[: PROOF.size])
    has_token = proof.prefix_length > 0
    size_with_token = PROOF.size if proof.expires_at else PROOF.size - EXPIRY_SIZE
    return has_token and len(field) == size_with_token


def is_valid_attempt(number: int) -> bool:
    """Return whether `number` can be the `attempt` of an AddressClaim."""
    return 0 <= number <= MAX_ATTEMPT or number == PINNED_ATTEMPT


def encode(meta: NodeMeta) -> bytes:
    """Return the bytes to publish. Without a claim, they are exactly what the Go wesher sends."""
    address_type, address_value = _encode_overlay_addr(meta.overlay_addr.packed, meta.meta_format)
    fields = [("OverlayAddr", _ADDR_ID), ("PubKey", _STRING_ID)]
    values = _NEXT_FIELD + address_value + _encode_bytes_field(base64.b64encode(meta.public_key))
    if meta.claim is not None:
        fields.append(("Wesher", _BYTES_ID))
        values += _encode_bytes_field(_encode_extension(meta.claim, meta))

    messages = (
        _DEFINE_META + _encode_struct_type("nodeMeta", _META_ID, fields),
        _DEFINE_ADDR + address_type,
        _META_ID + values + _END_STRUCT,
    )
    return b"".join(map(_with_length, messages))


def _encode_overlay_addr(packed: bytes, meta_format: MetaFormat) -> tuple[bytes, bytes]:
    """Return the gob type of the field `OverlayAddr`, and its value. Format 0.2 gets a single-address mask, because
    0.2.6 routes the whole network that a received mask describes."""
    if meta_format is MetaFormat.V03:
        addr_type = _OPAQUE_TYPE + _NEXT_FIELD + _encode_name_and_id("Addr", _ADDR_ID) + _END_STRUCT + _END_STRUCT
        return addr_type, _with_length(packed)

    ip_net_type = _encode_struct_type("IPNet", _ADDR_ID, [("IP", _BYTES_ID), ("Mask", _BYTES_ID)])
    mask = b"\xff" * len(packed)
    return ip_net_type, _encode_bytes_field(packed) + _encode_bytes_field(mask) + _END_STRUCT


def check_room_for_token(subnets: Sequence[Network]) -> None:
    """Raise ValueError unless these subnets fit in a node's metadata next to a token's certificate.

    This assumes the longest addresses, list of cluster keys and version, because those can change later. Only a node
    that joined with a token needs the check: other certificates are short enough even for the longest --routes.
    """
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

    # Leave out subnets from the end until the metadata fits.
    while len(encode(largest)) > MAX_SENT_META_BYTES:
        largest = replace(largest, networks=largest.networks[:-1])

    fitting_count = len(largest.networks)
    if fitting_count < len(subnets):
        raise ValueError(
            f"--routes does not fit in the {MAX_SENT_META_BYTES} bytes that a node can advertise, next to a "
            f"token's certificate; keep only the first {fitting_count} subnets, or merge some"
        )


def _with_length(data: bytes) -> bytes:
    """Prefix `data`, which must be shorter than 65536 bytes, with its length as a gob uint."""
    if len(data) < 128:
        return bytes([len(data)]) + data
    length_size = 1 if len(data) < 256 else 2
    return bytes([256 - length_size]) + len(data).to_bytes(length_size, "big") + data


def _encode_bytes_field(data: bytes) -> bytes:
    """Return the next field of a gob struct, which holds bytes or a string."""
    return _NEXT_FIELD + _with_length(data)


def _encode_name_and_id(name: str, type_id: bytes) -> bytes:
    """Return a gob CommonType or fieldType. Both have the same fields: 0 Name, 1 Id."""
    return _encode_bytes_field(name.encode()) + _NEXT_FIELD + type_id + _END_STRUCT


def _encode_struct_type(name: str, type_id: bytes, fields: list[tuple[str, bytes]]) -> bytes:
    """Return the gob definition of a struct with these `fields`, each a name and a type id. In Go's terms, that is a
    wireType whose field 2 is structT."""
    header = _NEXT_FIELD + _encode_name_and_id(name, type_id)
    field_list = _NEXT_FIELD + bytes([len(fields)])
    for field_name, field_id in fields:
        field_list += _encode_name_and_id(field_name, field_id)
    return _STRUCT_TYPE + header + field_list + _END_STRUCT + _END_STRUCT


def _encode_extension(claim: AddressClaim, meta: NodeMeta) -> bytes:
    """Return the content of the field `Wesher`: the claim, the key fingerprints and the optional fields."""
    fields = _encode_fields(meta)
    extension = _EXTENSION.pack(_EXTENSION_VERSION, claim.flags, claim.attempt, claim.claim_time)
    if meta.key_fingerprints or fields:
        extension += bytes([len(meta.key_fingerprints)]) + b"".join(meta.key_fingerprints)
    return extension + fields


def _encode_fields(meta: NodeMeta) -> bytes:
    """Return the optional fields that `meta` has, each as its kind, its length and its value."""
    values: dict[int, bytes] = {}
    if meta.certificate is not None:
        values[_CERTIFICATE_KIND] = meta.certificate
    if meta.local_addr is not None:
        values[_LOCAL_ADDR_KIND] = meta.local_addr.packed
    if meta.version:
        values[_VERSION_KIND] = meta.version.encode("ascii")
    if meta.networks:
        values[_SUBNETS_KIND] = encode_subnets(meta.networks)
    if meta.alternate_addr is not None:
        values[_ALTERNATE_ADDR_KIND] = meta.alternate_addr.packed
    if meta.unanswered:
        values[_UNANSWERED_KIND] = meta.unanswered.to_bytes(UNANSWERED_SIZE)
    if meta.overlay_net is not None:
        values[_OVERLAY_NET_KIND] = bytes([meta.overlay_net.prefixlen])

    return b"".join(bytes([kind, len(value)]) + value for kind, value in values.items())


def decode(data: bytes) -> NodeMeta:
    """Decode metadata in either format. Raises MetaError if it doesn't describe a peer.

    A v4-mapped overlay address becomes plain IPv4. The mask of format 0.2 is ignored, because a peer's only allowed IP
    is its address."""
    decoded = _decode_cached(data)
    if isinstance(decoded, MetaFault):
        raise MetaError(decoded)
    return decoded


def decode_or_none(data: bytes | None) -> NodeMeta | None:
    """Like `decode`, but return None if the metadata is missing or invalid."""
    decoded = _decode_cached(data or b"")
    return decoded if isinstance(decoded, NodeMeta) else None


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
    if meta is None:
        return False
    keys = list_revocable_keys(meta.public_key, meta.certificate or b"")
    return any(key in revoked for key in keys)


def read_prefix_length(data: bytes | None) -> int:
    """Return how many characters of a node's name its token vouches for, or 0 unless a token has admitted it."""
    meta = decode_or_none(data)
    if meta is None or meta.certificate is None:
        return 0
    return Proof.unpack(meta.certificate).prefix_length


def read_expiry(data: bytes | None) -> int:
    """Return when the token that has admitted a node expires, in seconds since 2020, or 0 if it has no such token."""
    meta = decode_or_none(data)
    if meta is None or meta.certificate is None:
        return 0
    return Proof.unpack(meta.certificate).expires_at


def is_transient(data: bytes | None) -> bool:
    """Return whether a token has admitted the node. Such nodes vanish without leaving, and whoever has the token can
    make any number of them, so they are soon forgotten, and come last wherever room is short."""
    return read_prefix_length(data) > 0


def is_same_node(first: bytes, second: bytes) -> bool:
    """Return whether both sets of metadata are valid and have the same public key."""
    first_key = read_public_key(first)
    second_key = read_public_key(second)
    return first_key is not None and first_key == second_key


def is_gateway(data: bytes) -> bool:
    """Return whether the metadata is valid, and advertises subnets."""
    meta = decode_or_none(data)
    return meta is not None and bool(meta.networks)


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
    """Do the work of `decode`, without the cache."""
    if not data:
        raise MetaError(MetaFault.EMPTY)
    try:
        fields = gob.decode(data)
    except GobError:
        raise MetaError(MetaFault.MALFORMED) from None

    overlay_addr, meta_format = _parse_overlay_addr(fields.get("OverlayAddr"))
    public_key = _parse_public_key(fields.get("PubKey"))
    extension = fields.get("Wesher")
    claim = _parse_claim(extension)

    meta = NodeMeta(overlay_addr, public_key, meta_format, claim)
    if claim is not None and isinstance(extension, bytes):
        return _add_keys_and_fields(meta, extension)
    return meta


def _parse_overlay_addr(value: GobValue | None) -> tuple[IPv4Address | IPv6Address, MetaFormat]:
    """Return the address in the field `OverlayAddr`, and the format that its type reveals. Raises MetaError if it is
    missing or invalid."""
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
    """Return the packed address in a Go net.IPNet. Raises MetaError if that or the mask is missing or has the wrong
    type. The mask's value is ignored."""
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
    """Decode the base64 in the field `PubKey`. Raises MetaError if it is missing or invalid."""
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
    """Return `meta` plus the key fingerprints and the optional fields that follow the claim in the field `Wesher`.
    If the list of fingerprints is missing or invalid, `meta` is returned as it is."""
    after_claim = extension[_EXTENSION.size :]
    if not after_claim:
        return meta

    # One byte says how many fingerprints follow. The optional fields come after those.
    key_count = after_claim[0]
    after_count = after_claim[1:]
    keys_size = key_count * FINGERPRINT_SIZE
    if key_count > MAX_ANNOUNCED_KEYS or len(after_count) < keys_size:
        return meta
    fingerprint_starts = range(0, keys_size, FINGERPRINT_SIZE)
    fingerprints = tuple(after_count[start : start + FINGERPRINT_SIZE] for start in fingerprint_starts)
    after_keys = after_count[keys_size:]

    # An invalid field counts as missing.
    fields = _parse_fields(after_keys)
    version = fields.get(_VERSION_KIND, b"").decode("latin-1")
    certificate = fields.get(_CERTIFICATE_KIND)
    if certificate is not None and not _is_certificate_size_valid(certificate):
        certificate = None
    unanswered = fields.get(_UNANSWERED_KIND, b"")
    prefix_length = fields.get(_OVERLAY_NET_KIND, b"")
    overlay_net = None
    if len(prefix_length) == 1 and prefix_length[0] <= meta.overlay_addr.max_prefixlen:
        overlay_net = ip_network((meta.overlay_addr, prefix_length[0]), strict=False)

    return replace(
        meta,
        key_fingerprints=fingerprints,
        version=version if _VERSION_TEXT.fullmatch(version) else None,
        certificate=certificate,
        local_addr=_parse_address_field(fields.get(_LOCAL_ADDR_KIND, b"")),
        networks=decode_subnets(fields.get(_SUBNETS_KIND, b""), meta.overlay_addr.version),
        alternate_addr=_parse_address_field(fields.get(_ALTERNATE_ADDR_KIND, b"")),
        unanswered=int.from_bytes(unanswered) if len(unanswered) == UNANSWERED_SIZE else 0,
        overlay_net=overlay_net,
    )


def _parse_address_field(packed: bytes) -> IPv4Address | IPv6Address | None:
    return _parse_address(packed) if len(packed) in (4, 16) else None


def _parse_fields(data: bytes) -> dict[int, bytes]:
    """Return the fields by kind, stopping at a truncated one. If a kind is repeated, the first wins."""
    fields: dict[int, bytes] = {}
    while len(data) >= 2:
        kind, length = data[:2]
        end = 2 + length
        if len(data) < end:
            break
        fields.setdefault(kind, data[2:end])
        data = data[end:]
    return fields
