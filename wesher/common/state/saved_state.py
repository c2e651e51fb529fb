"""The format of the state file, which holds what a node must remember across restarts. The caller does the I/O.

The file is the Go wesher's JSON, so that a node can be downgraded. It has what every version can read: ClusterKey, and
Nodes with Name, Addr and Meta. Our own data goes into an extra object, `Wesher`, which Go ignores. OverlayAddr is never
written, because Go wesher 0.2.6 expects an object there and later versions a string. A version that finds the wrong
type discards the whole file, cluster key included.

Parsing is as lenient as possible, because losing the cluster key would strand the node:

- An invalid node entry is skipped. Members that a later release has added to `Wesher` are kept as they are, and any
  other unknown field is skipped.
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
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from enum import Enum
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Any, NamedTuple, NoReturn, TypeAlias, TypeVar, cast

from wesher.common.caches import cache_per_node
from wesher.common.metadata.node import FINGERPRINT_SIZE, MetaFormat, is_valid_attempt
from wesher.common.parsing.bounded_json import check_limits
from wesher.common.parsing.formats import StoredFile
from wesher.common.state.cluster_keys import ClusterKeys, DroppedKey, HeldKey
from wesher.common.wire.endpoint import Endpoint, make_endpoint
from wesher.common.wire.extensions import KeyPhase, SignedStatement
from wesher.common.wire.limits import CLUSTER_KEY_SIZE

MAX_STATE_FILE_BYTES = 16 << 20  # bytes; 4000 members, each with the longest metadata, take a few MiB
MAX_NODES = 8192  # entries that are read: a node has 8001 members at most
_MAX_KEYS = 100  # held and dropped together; a longer ring counts as invalid
_U32_MAX = 0xFFFF_FFFF

_EXTENSION_MEMBERS = frozenset({"version", "own", "metaform", "keys", "droppedkeys", "ended", "statements", "doors"})
_GO_ONLY_FIELDS = frozenset({"overlayaddr", "pubkey"})  # fields of a node that gossip announces again

_KEY_LINE = re.compile(rb'^[ \t]*"(?i:ClusterKey)":[ \t]*"([A-Za-z0-9+/]{42}[AEIMQUYcgkosw048]=)"', re.MULTILINE)
"""Matches a complete cluster key, even in a damaged file: the base64 of exactly 32 bytes, whose last digit has two zero
bits. A partial key lacks the padding. Text inside another field can't match, as JSON escapes newlines and quotes."""

_PARTLY_KNOWN_REMARK = "ignoring a part that this version does not recognize"
_LATER_FORMAT_REMARK = "it was written by a later version of wesher, and this one only uses the parts that it knows"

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
    revocation_sources    see mesh/keys/revocation_sources.py
    additions             the members that a later release has added to the object `Wesher`, by their names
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
    additions: Mapping[str, object] = field(default_factory=dict, compare=False, repr=False)
    remark: str | None = field(default=None, compare=False)  # never written

    def __post_init__(self) -> None:
        if self.cluster_key is not None and len(self.cluster_key) != CLUSTER_KEY_SIZE:
            raise ValueError("a cluster key is 32 bytes")
        if self.keys is not None and self.keys.primary.key != self.cluster_key:
            raise ValueError("the cluster key is the one that seals")

    def get_local_node(self, name: str) -> SavedLocalNode | None:
        """Return this node's saved data, or None if there is none or it was saved under another name."""
        if self.local_node is None or self.local_node.node_name != name:
            return None
        return self.local_node


def _check_name(name: str) -> None:
    """Raise ValueError if `name` is empty, or does not survive a round trip through bytes."""
    if not name or name.encode("utf-8", "surrogateescape").decode("utf-8", "surrogateescape") != name:
        raise ValueError("a node name is not empty and stands for exactly one byte string")


def render_state(state: SavedState) -> bytes:
    """Return the file's bytes: ASCII JSON, indented by two spaces, each value on its own line, no final newline."""
    file = {
        "ClusterKey": None if state.cluster_key is None else _encode_base64(state.cluster_key),
        "Nodes": [_render_node(node) for node in state.nodes],
        "Wesher": _render_extension(state),
    }
    return json.dumps(file, indent=2).encode("ascii")


def _render_extension(state: SavedState) -> dict[str, object]:
    """Return the file's object `Wesher`, which holds what the Go wesher doesn't know. Empty parts are left out."""
    extension: dict[str, object] = {"Version": StoredFile.STATE.version}
    if state.local_node is not None:
        extension["Own"] = _render_local_node(state.local_node)
    if state.meta_format is not None:
        extension["MetaForm"] = state.meta_format.value

    keys = state.keys
    if keys is not None and _has_rotation_data(keys):
        extension["Keys"] = [_render_held_key(key) for key in keys.held]
        extension["DroppedKeys"] = [_render_dropped_key(key) for key in keys.dropped]

    if state.ended_incarnations:
        extension["Ended"] = [
            {"Name": name, "Incarnation": incarnation} for name, incarnation in state.ended_incarnations
        ]
    if state.statements:
        extension["Statements"] = [_encode_base64(bytes(signed)) for signed in state.statements]
    if state.revocation_sources:
        extension["Doors"] = [_render_revocation_source(source) for source in state.revocation_sources]
    return {**extension, **state.additions}


def _has_rotation_data(keys: ClusterKeys) -> bool:
    """Return whether the ring holds anything that can't be rebuilt from the file's ClusterKey alone."""
    never_rotated = ClusterKeys.from_key(keys.primary.key)
    return keys != never_rotated


def _render_node(node: SavedNode) -> dict[str, object]:
    """Return a member's entry in `Nodes`."""
    entry: dict[str, object] = {"Name": node.name, "Addr": node.gossip_addr}
    if node.meta is not None:
        entry["Meta"] = _encode_base64(node.meta)
    if node.last_alive_at is None:
        return entry

    # Our fields go into the object `Wesher`, so that their names can't clash with Go's. For example, newer memberlists
    # expect a number in a node's `State`, and would refuse the whole file if we saved `last_state` there as text.
    extension: dict[str, object] = {"Seen": node.last_alive_at, "Last": node.last_state.value}
    if node.has_answered:
        extension["Answered"] = True
    if node.working_key:
        extension["Key"] = node.working_key.hex()
    if node.proven_addr:
        extension["Proven"] = node.proven_addr
    entry["Wesher"] = extension
    return entry


def _render_local_node(node: SavedLocalNode) -> dict[str, str | int]:
    """Return the object `Own`, without the optional fields that are empty."""
    entry: dict[str, str | int] = {
        "NodeName": node.node_name,
        "Incarnation": node.incarnation,
        "Attempt": node.attempt,
        "ClaimTime": node.claim_time,
    }
    if node.gossip_addr:
        entry["Addr"] = node.gossip_addr
    if node.translated_addr:
        entry["Translated"] = node.translated_addr
    if node.is_hidden:
        entry["Hidden"] = True
    if node.host_name:
        entry["HostName"] = node.host_name
    return entry


def _render_held_key(key: HeldKey) -> dict[str, str | int | None]:
    left = None if key.seconds_left is None else int(key.seconds_left)
    return {
        "Key": _encode_base64(key.key),
        "Epoch": key.epoch,
        "Phase": key.phase.name,
        "Grace": key.grace,
        "Left": left,
    }


def _render_dropped_key(key: DroppedKey) -> dict[str, str]:
    return {"Fingerprint": key.fingerprint.hex(), "Phase": key.phase.name}


def _render_revocation_source(source: RevocationSource) -> dict[str, str | int]:
    public_key, (ip, port) = source
    return {"Key": _encode_base64(public_key), "Addr": str(ip), "Port": port}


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
        remark = f"{error.reason}; only its cluster key can be used"
        return SavedState(cluster_key=key, nodes=(), local_node=None, remark=remark)

    key = _parse_cluster_key(file.pop("clusterkey", None))
    state = _build_state(key, file)

    extension = file.get("wesher")
    if isinstance(extension, dict):
        if StoredFile.STATE.is_later(extension.get("version")):
            return replace(state, remark=_LATER_FORMAT_REMARK)
        if extension.keys() - _EXTENSION_MEMBERS:
            state = replace(state, additions=_find_additions(data))

    # To detect whether anything was skipped, render the state again and compare the result with the file.
    written_back = json.loads(render_state(state), object_pairs_hook=_casefold_names)
    if _has_all_data(written_back, file):
        return state
    return replace(state, remark=_PARTLY_KNOWN_REMARK)


def _build_state(cluster_key: bytes | None, file: dict[str, _Json]) -> SavedState:
    """Return the state in the file's JSON object, skipping every part that is invalid."""
    nodes = file.get("nodes")
    extension = file.get("wesher")
    is_go_file = extension is None
    if not isinstance(extension, dict):
        extension = {}

    return SavedState(
        cluster_key=cluster_key,
        nodes=_parse_list(nodes, _parse_node),
        local_node=_parse_local_node(extension.get("own")),
        meta_format=_detect_go_format(nodes) if is_go_file else _parse_meta_format(extension.get("metaform")),
        keys=_parse_keys(extension, cluster_key),
        ended_incarnations=_parse_list(extension.get("ended"), _parse_ended_incarnation),
        statements=_parse_list(extension.get("statements"), _parse_statement),
        revocation_sources=_parse_list(extension.get("doors"), _parse_revocation_source),
    )


def _find_additions(data: bytes) -> dict[str, object]:
    """Return the unknown members of the object `Wesher` in a valid file, with their names in the original case."""
    try:
        extension = json.loads(data.decode("utf-8", "surrogateescape"))["Wesher"]
        additions = {name: value for name, value in extension.items() if name.casefold() not in _EXTENSION_MEMBERS}
        json.dumps(additions, allow_nan=False)  # 1e999 would be written back as Infinity, which isn't JSON
    except (AttributeError, KeyError, ValueError):  # no release has written that
        return {}
    return additions


def _recover_cluster_key(data: bytes) -> bytes | None:
    """Return the cluster key of a damaged file; None if it is incomplete, or if there are two different ones."""
    keys = set(_KEY_LINE.findall(data))
    return base64.b64decode(keys.pop()) if len(keys) == 1 else None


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
    """Return the file's object, with its names in lower case. Raises StateError if the file is empty, exceeds a limit,
    or is not a JSON object."""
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
    """Return the cluster key, or None if it is absent. Raises StateError if it is invalid."""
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


def _parse_list(value: _Json, parse: Callable[[Any], _T]) -> tuple[_T, ...]:
    """Return `parse` of each of the first MAX_NODES entries, skipping any that raise ValueError. A value that is not a
    list has no entries."""
    if not isinstance(value, list):
        return ()
    parsed = []
    for entry in value[:MAX_NODES]:
        with suppress(ValueError):
            parsed.append(parse(entry))
    return tuple(parsed)


def _read_fields(entry: Any, **kinds: type) -> list[Any]:
    """Return the named fields of an object. Raises ValueError if one is missing or not exactly of the given type."""
    fields = entry if isinstance(entry, dict) else {}
    if any(type(fields.get(name)) is not kind for name, kind in kinds.items()):
        raise ValueError("a field is missing, or has another type")
    return [fields[name] for name in kinds]


def _parse_revocation_source(entry: Any) -> RevocationSource:
    text, addr, port = _read_fields(entry, key=str, addr=str, port=int)
    key = _decode_base64(text)
    if key is None or not 0 < port <= 0xFFFF:
        raise ValueError("a revocation source has a key and a port")
    return RevocationSource(key, make_endpoint(ip_address(addr).packed, port))


def _parse_statement(entry: Any) -> SignedStatement:
    return SignedStatement.from_bytes(_decode_base64(entry) or b"")


def _parse_node(entry: Any) -> SavedNode:
    """Return the member in an entry of `Nodes`. Raises ValueError if its name or its address is invalid."""
    name, addr = _read_fields(entry, name=str, addr=str)
    meta = _decode_base64(entry.get("meta"))
    basic_node = SavedNode(name, addr, meta)  # this checks the name and the address

    extension = entry.get("wesher")
    try:
        seen, last = _read_fields(extension, seen=int, last=str)
        return SavedNode(
            name=name,
            gossip_addr=addr,
            meta=meta,
            last_alive_at=seen,
            last_state=_parse_last_state(last),
            has_answered=extension.get("answered") is True,
            working_key=_parse_fingerprint(extension.get("key")),
            proven_addr=_parse_address(extension.get("proven")),
        )
    except ValueError:
        return basic_node  # the extension is missing or invalid, but the address can still be used


def _parse_last_state(text: str) -> LastState:
    """Return the state with this value, or ALIVE if this version knows none."""
    try:
        return LastState(text)
    except ValueError:
        return LastState.ALIVE


def _parse_meta_format(value: _Json) -> MetaFormat | None:
    for meta_format in MetaFormat:
        if meta_format.value == value:
            return meta_format
    return None


def _parse_fingerprint(value: object) -> bytes:
    """Decode a key fingerprint from hex, or return b"" if it is invalid."""
    if not isinstance(value, str) or len(value) != 2 * FINGERPRINT_SIZE:
        return b""
    try:
        return bytes.fromhex(value)
    except ValueError:
        return b""


def _parse_local_node(entry: Any) -> SavedLocalNode | None:
    """Return this node's own data, or None if the entry is missing or invalid. The node may then have to refute
    messages about its last run, and change its overlay address."""
    try:
        fields = _read_fields(entry, nodename=str, incarnation=int, attempt=int, claimtime=int)
        name, incarnation, attempt, claim_time = fields
        host_name = entry.get("hostname")
        return SavedLocalNode(
            node_name=name,
            incarnation=incarnation,
            attempt=attempt,
            claim_time=claim_time,
            gossip_addr=_parse_address(entry.get("addr")),
            translated_addr=_parse_address(entry.get("translated")),
            is_hidden=entry.get("hidden") is True,
            host_name=host_name if isinstance(host_name, str) else "",
        )
    except ValueError:
        return None


def _parse_address(value: object) -> str:
    """Return the normalised address, or "" if it is invalid, so that the rest of the entry can still be used."""
    if not isinstance(value, str) or "%" in value:
        return ""
    try:
        return str(ip_address(value))
    except ValueError:
        return ""


def _parse_ended_incarnation(entry: Any) -> tuple[str, int]:
    """Return the name and the last incarnation of a member that is gone. Raises ValueError if the entry is invalid,
    and a replayed message could then revive the member for a few seconds."""
    name, incarnation = _read_fields(entry, name=str, incarnation=int)
    if not name or not 0 <= incarnation <= _U32_MAX:
        raise ValueError("the name is empty, or the incarnation is not a u32")
    return name, incarnation


def _detect_go_format(nodes: _Json) -> MetaFormat | None:
    """Return the metadata format that the members in a Go wesher's file need, or None if it lists no members."""
    if not isinstance(nodes, list):
        return None
    for entry in nodes:
        match entry:
            case {"overlayaddr": dict()}:
                return MetaFormat.V02
            case {"overlayaddr": str()}:
                return MetaFormat.V03
    return None


def _parse_keys(extension: dict[str, _Json], cluster_key: bytes | None) -> ClusterKeys | None:
    """Return the ring, or None if it is missing or invalid, or if an operator has edited in a different cluster key.
    The cluster key is then used on its own."""
    held = extension.get("keys")
    dropped = extension.get("droppedkeys")
    if not isinstance(held, list) or not isinstance(dropped, list):
        return None
    if len(held) + len(dropped) > _MAX_KEYS:
        return None

    try:
        keys = ClusterKeys(tuple(map(_parse_held_key, held)), tuple(map(_parse_dropped_key, dropped)))
    except (ValueError, KeyError):
        return None

    primary = keys.primary
    if primary.key != cluster_key:
        return None
    keys_without_timer = [key for key in keys.held if key.seconds_left is None]
    if keys_without_timer != [primary]:  # every key but the primary must expire
        return None
    return keys


def _parse_held_key(entry: Any) -> HeldKey:
    """Return the key in an entry of `Keys`. Raises ValueError or KeyError if the entry is invalid."""
    key, epoch, phase, grace = _read_fields(entry, key=str, epoch=int, phase=str, grace=int)
    seconds_left = None
    if entry.get("left") is not None:
        (seconds_left,) = _read_fields(entry, left=int)
    return HeldKey(_decode_base64(key) or b"", epoch, KeyPhase[phase], grace, seconds_left)


def _parse_dropped_key(entry: Any) -> DroppedKey:
    """Return the key in an entry of `DroppedKeys`. Raises ValueError or KeyError if the entry is invalid."""
    text, phase = _read_fields(entry, fingerprint=str, phase=str)
    fingerprint = _parse_fingerprint(text)
    if not fingerprint:
        raise ValueError("no fingerprint")
    return DroppedKey(fingerprint, KeyPhase[phase])
