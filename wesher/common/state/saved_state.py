"""The format of the state file, which holds what a node must remember across restarts. The caller does the I/O.

The file is the Go wesher's JSON, so that a node can be downgraded. It has what every version can read: ClusterKey, and
Nodes with Name, Addr and Meta. Our own data goes into an extra object, `Wesher`, which Go ignores. OverlayAddr is never
written, because Go wesher 0.2.6 expects an object there and later versions a string. A version that finds the wrong
type discards the whole file, cluster key included.

Parsing is as lenient as possible, because losing the cluster key would strand the node:

- An invalid node entry is skipped, and so are fields that a newer version has added.
- The cluster key has a line of its own, so it can be recovered from a truncated or partly overwritten file. `remark`
  then says that the file holds more than was read.
- An unrecoverable cluster key is an error, because starting without it would silently create a new mesh.
- As in Go's encoding/json, names in objects are case-insensitive, and the last of two duplicates wins.

Node names are bytes on the wire, and `str` with surrogateescape here. JSON writes an undecodable byte as an escaped
lone surrogate, `\\udc80` to `\\udcff`, which is pure ASCII and round-trips exactly. A Go node reads it as U+FFFD."""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from enum import Enum
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Any, NamedTuple, NoReturn, TypeAlias, TypeVar, cast

from wesher.common.caches import cache_per_node
from wesher.common.metadata.node import FINGERPRINT_SIZE, MetaFormat, is_valid_attempt
from wesher.common.parsing.bounded_json import check_limits
from wesher.common.state.cluster_keys import ClusterKeys, DroppedKey, HeldKey
from wesher.common.wire.endpoint import Endpoint, make_endpoint
from wesher.common.wire.extensions import KeyPhase, SignedStatement
from wesher.common.wire.limits import CLUSTER_KEY_SIZE

MAX_STATE_FILE_BYTES = 16 << 20  # bytes; 4000 members, each with the longest metadata, take a few MiB
MAX_NODES = 8192  # entries that are read: a node has 8001 members at most
_U32_MAX = 0xFFFF_FFFF

_VERSION = 1  # of the object `Wesher`; increment it for any change that a released reader would misread
_GO_ONLY_FIELDS = frozenset({"overlayaddr", "pubkey"})  # fields of a node that gossip announces again

_KEY_LINE = re.compile(rb'^[ \t]*"(?i:ClusterKey)":[ \t]*"([A-Za-z0-9+/]{42}[AEIMQUYcgkosw048]=)"', re.MULTILINE)
"""Matches a complete cluster key, even in a damaged file: the base64 of exactly 32 bytes, whose last digit has two zero
bits. A partial key lacks the padding. Text inside another field can't match, as JSON escapes newlines and quotes."""

_PARTLY_KNOWN_REMARK = "ignoring a part that this version does not recognize"

_read_address = cache_per_node(ip_address)  # every membership change reads all the addresses

_Json: TypeAlias = "bool | int | float | str | list[_Json] | dict[str, _Json] | None"
_T = TypeVar("_T")


class StateError(ValueError):
    """The state file cannot be used. `reason` never quotes the file, because it contains the cluster key."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


class LastState(Enum):
    """The last state that gossip knew of a member."""

    ALIVE = "alive"
    FAILED = "failed"
    LEFT = "left"
    REVOKED = "evicted"  # by an owner, so it never comes back; the value is part of the file format


class RevocationSource(NamedTuple):
    public_key: bytes
    endpoint: Endpoint


@dataclass(frozen=True, slots=True)
class SavedNode:
    """A member as it was last seen. Values out of range raise ValueError.

    name             not empty; undecodable bytes as surrogateescape
    gossip_addr      text that both Go's net.ParseIP and Python's ipaddress accept
    meta             the metadata as announced; None if unknown
    last_alive_at    in seconds since 2020 (u32); None if unknown, as in Go's files
    has_answered     whether it ever answered a ping at its address
    working_key      the fingerprint of the cluster key under which it answered last; empty if unknown
    proven_addr      the last address outside the overlay at which it has answered this node, as text; empty if none
    """

    name: str
    gossip_addr: str
    meta: bytes | None
    last_alive_at: int | None = None
    last_state: LastState = LastState.ALIVE
    has_answered: bool = False
    working_key: bytes = b""
    proven_addr: str = ""

    def __post_init__(self) -> None:
        _check_name(self.name)
        if self.last_alive_at is not None and not 0 <= self.last_alive_at <= _U32_MAX:
            raise ValueError("a node is seen at a u32")
        # With a zone, Go's decoder would refuse the whole file.
        if "%" in self.gossip_addr:
            raise ValueError("a node's address has no zone")
        ip_address(self.gossip_addr)

    @property
    def is_mere_contact(self) -> bool:
        """Whether the node has only answered `wesher join`. It may not be a member, since a revoked one answers too."""
        return self.meta is None

    @property
    def proven_ip(self) -> IPv4Address | IPv6Address | None:
        return _read_address(self.proven_addr) if self.proven_addr else None


@dataclass(frozen=True, slots=True)
class SavedLocalNode:
    """This node's own data, valid only while its name is `node_name`. Values out of range raise ValueError.

    incarnation              the last one that this node has announced, u32
    attempt, claim_time      the claim to the overlay address, as in metadata.AddressClaim
    gossip_addr              the address by which members know this node, as text. It is empty after a leave, and if no
                             member has reached this node
    translated_addr          the public address that NAT translates to this host's; empty if none
    is_hidden                whether members could not open connections to this node
    host_name                in a mesh with an owner, the host's name if it is not the node's; otherwise empty
    """

    node_name: str
    incarnation: int
    attempt: int
    claim_time: int
    gossip_addr: str = ""
    translated_addr: str = ""
    is_hidden: bool = False
    host_name: str = ""

    def __post_init__(self) -> None:
        _check_name(self.node_name)
        if self.gossip_addr:
            ip_address(self.gossip_addr)
        if not is_valid_attempt(self.attempt):
            raise ValueError("attempt is 0-15 or 255")
        if not (0 <= self.incarnation <= _U32_MAX and 0 <= self.claim_time <= _U32_MAX):
            raise ValueError("incarnation and claim time are u32")


@dataclass(frozen=True, slots=True)
class SavedState:
    """The content of the state file. Values out of range raise ValueError.

    cluster_key           the 32 bytes of the primary key; None if the file has none
    meta_format           the metadata format that Go members last needed; None if there were none
    keys                  all keys that are held or were dropped; None if only `cluster_key` is known
    ended_incarnations    the names of members that are gone, each with its last incarnation (u32); see
                          swim/ended_incarnations.py
    statements            the owners' statements and this node's certificates (admission/statements.py), not checked yet
    revocation_sources    see mesh/revocation_sources.py
    remark                a warning to log if the file held more data than this object, or else None. Such a file must
                          not be overwritten without a backup
    """

    cluster_key: bytes | None = field(repr=False)  # a repr can get into a log
    nodes: tuple[SavedNode, ...]
    local_node: SavedLocalNode | None
    meta_format: MetaFormat | None = None
    keys: ClusterKeys | None = None
    ended_incarnations: tuple[tuple[str, int], ...] = ()
    statements: tuple[SignedStatement, ...] = ()
    revocation_sources: tuple[RevocationSource, ...] = ()
    remark: str | None = field(default=None, compare=False)  # never written

    def __post_init__(self) -> None:
        if self.cluster_key is not None and len(self.cluster_key) != CLUSTER_KEY_SIZE:
            raise ValueError("a cluster key is 32 bytes")
        if self.keys is not None and self.keys.primary.key != self.cluster_key:
            raise ValueError("the cluster key is the one that seals")

    def get_local_node(self, name: str) -> SavedLocalNode | None:
        """Return this node's saved data, or None if there is none or it was saved under another name."""
        return self.local_node if self.local_node is not None and self.local_node.node_name == name else None


def _check_name(name: str) -> None:
    """Raise ValueError if `name` is empty, or does not survive a round trip through bytes."""
    if not name or name.encode("utf-8", "surrogateescape").decode("utf-8", "surrogateescape") != name:
        raise ValueError("a node name is not empty and stands for exactly one byte string")


def render_state(state: SavedState) -> bytes:
    """Return the file's bytes: ASCII JSON, indented by two spaces, each value on its own line, no final newline."""
    key = None if state.cluster_key is None else _encode_base64(state.cluster_key)
    ours: dict[str, object] = {"Version": _VERSION}
    if state.local_node is not None:
        ours["Own"] = _render_local_node(state.local_node)
    if state.meta_format is not None:
        ours["MetaForm"] = state.meta_format.value
    if state.keys is not None and state.keys != ClusterKeys.from_key(state.keys.primary.key):
        ours["Keys"] = [_render_held_key(key) for key in state.keys.held]
        dropped = state.keys.dropped
        ours["DroppedKeys"] = [{"Fingerprint": key.fingerprint.hex(), "Phase": key.phase.name} for key in dropped]
    if state.ended_incarnations:
        ours["Ended"] = [{"Name": name, "Incarnation": incarnation} for name, incarnation in state.ended_incarnations]
    if state.statements:
        ours["Statements"] = [_encode_base64(bytes(signed)) for signed in state.statements]
    if state.revocation_sources:
        ours["Doors"] = [
            {"Key": _encode_base64(key), "Addr": str(ip), "Port": port} for key, (ip, port) in state.revocation_sources
        ]
    file = {"ClusterKey": key, "Nodes": [_render_node(node) for node in state.nodes], "Wesher": ours}
    return json.dumps(file, indent=2).encode("ascii")


def _render_node(node: SavedNode) -> dict[str, object]:
    found: dict[str, object] = {"Name": node.name, "Addr": node.gossip_addr}
    if node.meta is not None:
        found["Meta"] = _encode_base64(node.meta)
    if node.last_alive_at is not None:  # in an object of its own: newer memberlists have a State that is a number
        found["Wesher"] = (
            {"Seen": node.last_alive_at, "Last": node.last_state.value}
            | ({"Answered": True} if node.has_answered else {})
            | ({"Key": node.working_key.hex()} if node.working_key else {})
            | ({"Proven": node.proven_addr} if node.proven_addr else {})
        )
    return found


def _render_local_node(own: SavedLocalNode) -> dict[str, str | int]:
    return {
        "NodeName": own.node_name,
        "Incarnation": own.incarnation,
        "Attempt": own.attempt,
        "ClaimTime": own.claim_time,
        **({"Addr": own.gossip_addr} if own.gossip_addr else {}),
        **({"Translated": own.translated_addr} if own.translated_addr else {}),
        **({"Hidden": True} if own.is_hidden else {}),
        **({"HostName": own.host_name} if own.host_name else {}),
    }


def _render_held_key(key: HeldKey) -> dict[str, str | int | None]:
    left = None if key.seconds_left is None else int(key.seconds_left)
    return {
        "Key": _encode_base64(key.key),
        "Epoch": key.epoch,
        "Phase": key.phase.name,
        "Grace": key.grace,
        "Left": left,
    }


def _encode_base64(data: bytes) -> str:
    return base64.b64encode(data).decode("ascii")


def parse_state(data: bytes) -> SavedState:
    """Parse a state file of this or the Go wesher. A damaged file yields only its key, and `remark` is set if anything
    was skipped. Raises StateError if the key is invalid, or can't be recovered from a damaged file."""
    try:
        file = _parse_json_object(data)
    except StateError as error:
        key = _recover_cluster_key(data)
        if key is None:
            raise
        return SavedState(key, (), None, remark=f"{error.reason}; only its cluster key can be used")
    key = _parse_cluster_key(file.pop("clusterkey", None))
    nodes, ours = file.get("nodes"), file.get("wesher")
    own = ours if isinstance(ours, dict) else {}
    form = next((known for known in MetaFormat if known.value == own.get("metaform")), None)
    state = SavedState(
        key,
        tuple(_parse_list(nodes, _parse_node)),
        next(_parse_list([own.get("own")], _parse_local_node), None),
        _detect_go_format(nodes) if ours is None else form,
        _parse_keys(own, key),
        tuple(_parse_list(own.get("ended"), _parse_ended_incarnation)),
        tuple(_parse_list(own.get("statements"), _parse_statement)),
        tuple(_parse_list(own.get("doors"), _parse_revocation_source)),
    )
    if _has_all_data(json.loads(render_state(state), object_pairs_hook=_casefold_names), file):
        return state
    return replace(state, remark=_PARTLY_KNOWN_REMARK)


def _recover_cluster_key(data: bytes) -> bytes | None:
    """Return the cluster key of a damaged file; None if it is incomplete, or if there are two different ones."""
    found = set(_KEY_LINE.findall(data))
    return base64.b64decode(found.pop()) if len(found) == 1 else None


def _has_all_data(written: _Json, read: _Json) -> bool:
    """Return whether `written` contains everything in `read`, apart from nulls and fields that only Go needs."""
    match written, read:
        case dict(), dict():
            return all(
                name in _GO_ONLY_FIELDS or _has_all_data(written.get(name), value) for name, value in read.items()
            )
        case list(), list():
            return len(written) == len(read) and all(map(_has_all_data, written, read))
    return read is None or written == read


def _parse_json_object(data: bytes) -> dict[str, _Json]:
    """Return the file's object, with its names in lower case. Raises StateError."""
    if len(data) > MAX_STATE_FILE_BYTES:
        raise StateError("larger than 16 MiB")
    if not data.strip():
        raise StateError("empty")
    try:
        check_limits(data)
    except ValueError as error:
        raise StateError(str(error)) from None
    # As in Go, a damaged byte in a name must not make the whole file invalid.
    text = data.decode("utf-8", "surrogateescape")
    try:
        file = json.loads(text, object_pairs_hook=_casefold_names, parse_constant=_reject_constant)
    except json.JSONDecodeError as error:
        raise StateError(f"not JSON: {error.msg} (line {error.lineno} column {error.colno})") from None
    except ValueError:  # from _reject_constant, or for more than Python's limit of 4300 digits
        raise StateError("not JSON: NaN, Infinity or a number that is too long") from None
    if not isinstance(file, dict):
        raise StateError("not a JSON object")
    return cast(dict[str, _Json], file)


def _casefold_names(pairs: list[tuple[str, _Json]]) -> dict[str, _Json]:
    return {name.casefold(): value for name, value in pairs}


def _reject_constant(_: str) -> NoReturn:
    """Refuse NaN and Infinity, which are Python's additions to JSON, as Go does."""
    raise ValueError


def _parse_cluster_key(value: _Json) -> bytes | None:
    """Return None if the key is absent, and raise StateError if it is invalid."""
    if value is None:
        return None
    key = _decode_base64(value)
    if key is None or len(key) != CLUSTER_KEY_SIZE:
        raise StateError("ClusterKey is not the base64 of 32 bytes")
    return key


def _decode_base64(value: _Json) -> bytes | None:
    """Decode a []byte as Go does: standard, padded base64, ignoring line breaks. Return None if it is invalid."""
    if not isinstance(value, str):
        return None
    try:
        return base64.b64decode(value.replace("\n", "").replace("\r", ""), validate=True)
    except ValueError:
        return None


def _parse_list(value: _Json, parse: Callable[[Any], _T]) -> Iterator[_T]:
    """Yield `parse` of each entry, up to MAX_NODES, skipping any that raise ValueError. A non-list yields nothing."""
    for entry in value[:MAX_NODES] if isinstance(value, list) else ():
        with suppress(ValueError):
            yield parse(entry)


def _read_fields(entry: Any, **kinds: type) -> list[Any]:
    """Return the named fields of an object. Raises ValueError if one is missing or not exactly of the given type."""
    found = entry if isinstance(entry, dict) else {}
    if any(type(found.get(name)) is not kind for name, kind in kinds.items()):
        raise ValueError("a field is missing, or has another type")
    return [found[name] for name in kinds]


def _parse_revocation_source(entry: Any) -> RevocationSource:
    text, addr, port = _read_fields(entry, key=str, addr=str, port=int)
    key = _decode_base64(text)
    if key is None or not 0 < port <= 0xFFFF:
        raise ValueError("a revocation source has a key and a port")
    return RevocationSource(key, make_endpoint(ip_address(addr).packed, port))


def _parse_statement(entry: Any) -> SignedStatement:
    return SignedStatement.from_bytes(_decode_base64(entry) or b"")


def _parse_node(entry: Any) -> SavedNode:
    name, addr = _read_fields(entry, name=str, addr=str)
    node, ours = SavedNode(name, addr, _decode_base64(entry.get("meta"))), entry.get("wesher")
    with suppress(ValueError):  # without a valid last state, the address can still be used
        seen, last = _read_fields(ours, seen=int, last=str)
        state = next((known for known in LastState if known.value == last), LastState.ALIVE)
        key, proven = _parse_fingerprint(ours.get("key")), _parse_address(ours.get("proven"))
        return SavedNode(name, addr, node.meta, seen, state, ours.get("answered") is True, key, proven)
    return node


def _parse_fingerprint(value: object) -> bytes:
    """Decode a key fingerprint from hex, or return b"" if it is invalid."""
    try:
        return bytes.fromhex(value) if isinstance(value, str) and len(value) == 2 * FINGERPRINT_SIZE else b""
    except ValueError:
        return b""


def _parse_local_node(entry: Any) -> SavedLocalNode:
    """Raises ValueError if the entry is invalid. The node may then have to refute messages about its last run, and
    change its overlay address."""
    fields = _read_fields(entry, nodename=str, incarnation=int, attempt=int, claimtime=int)
    name, incarnation, attempt, claim_time = fields
    own, translated = _parse_address(entry.get("addr")), _parse_address(entry.get("translated"))
    is_hidden, host_name = entry.get("hidden") is True, entry.get("hostname")
    host_name = host_name if isinstance(host_name, str) else ""
    return SavedLocalNode(name, incarnation, attempt, claim_time, own, translated, is_hidden, host_name)


def _parse_address(value: object) -> str:
    """Return the normalised address, or "" if it is invalid, so that the rest of the entry can still be used."""
    try:
        return str(ip_address(value)) if isinstance(value, str) and "%" not in value else ""
    except ValueError:
        return ""


def _parse_ended_incarnation(entry: Any) -> tuple[str, int]:
    """Raises ValueError if the entry is invalid. A replayed message could then revive the member for a few seconds."""
    name, incarnation = _read_fields(entry, name=str, incarnation=int)
    if not name or not 0 <= incarnation <= _U32_MAX:
        raise ValueError("the name is empty, or the incarnation is not a u32")
    return name, incarnation


def _detect_go_format(nodes: _Json) -> MetaFormat | None:
    """Return the metadata format that the members in a Go wesher's file need, or None if it lists no members."""
    for entry in nodes if isinstance(nodes, list) else ():
        match entry:
            case {"overlayaddr": dict()}:
                return MetaFormat.V02
            case {"overlayaddr": str()}:
                return MetaFormat.V03
    return None


def _parse_keys(ours: _Json, cluster_key: bytes | None) -> ClusterKeys | None:
    """Return the ring, or None if it is missing or invalid, or if an operator has edited in a different cluster key.
    The cluster key is then used on its own."""
    match ours:
        case {"keys": list(held), "droppedkeys": list(dropped)} if len(held) + len(dropped) <= _MAX_KEYS:
            try:
                keys = ClusterKeys(tuple(map(_parse_held_key, held)), tuple(map(_parse_dropped_key, dropped)))
            except (ValueError, KeyError):
                return None
            primary = keys.primary
            timed = all((key.seconds_left is None) == (key is primary) for key in keys.held)
            return keys if timed and primary.key == cluster_key else None
    return None


_MAX_KEYS = 100


def _parse_held_key(entry: Any) -> HeldKey:
    """Raises ValueError or KeyError if the entry is invalid."""
    key, epoch, phase, grace = _read_fields(entry, key=str, epoch=int, phase=str, grace=int)
    left = None if entry.get("left") is None else _read_fields(entry, left=int)[0]
    return HeldKey(_decode_base64(key) or b"", epoch, KeyPhase[phase], grace, left)


def _parse_dropped_key(entry: Any) -> DroppedKey:
    """Raises ValueError or KeyError if the entry is invalid."""
    name, phase = _read_fields(entry, fingerprint=str, phase=str)
    if not (found := _parse_fingerprint(name)):
        raise ValueError("no fingerprint")
    return DroppedKey(found, KeyPhase[phase])
