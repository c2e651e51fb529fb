"""Decode a table of iptables-legacy, as the kernel hands it out, into the rules of foreign_rules.py.

`iptables-legacy-save` would do that too, but it needs CAP_NET_RAW, if only because of the kind of socket it opens. The
layout is part of the kernel's ABI (linux/netfilter_ipv4/ip_tables.h). A table is one run of entries, each made of a
header, any number of matches, and a target. A jump gives the offset of an entry, and a chain that is not built in
follows an entry whose target, ERROR, holds its name.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator, Mapping
from ipaddress import ip_address
from typing import Final, NamedTuple

from wesher.gateway.foreign_rules import Rule

HOOK_NAMES: Final = ("PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING")


class LegacyTable(NamedTuple):
    """`starts` has the names of the built-in chains by the offsets of their first entries."""

    version: int
    starts: Mapping[int, str]
    entries: bytes


class _Header(NamedTuple):
    """The start of struct ipt_entry or ip6t_entry."""

    source: bytes
    destination: bytes
    source_mask: bytes
    destination_mask: bytes
    arrives_by: bytes
    leaves_by: bytes
    protocol: int
    flags: int
    inverted: int
    target_at: int


_HEADERS: Final = {
    4: struct.Struct("=4s4s4s4s16s16s32xHBB4xH22x"),
    6: struct.Struct("=16s16s16s16s16s16s32xHxBB7xH26x"),
}
_ENTRY_BYTES_AT: Final = {4: 90, 6: 142}
_COUNTERS_BYTES: Final = 16  # at the end of the header
_GOTO_FLAG: Final = {4: 0x02, 6: 0x04}
_OTHER_MATCH_FLAG: Final = {4: 0x01, 6: 0x02}  # fragments in IPv4, the traffic class in IPv6

_U16: Final = struct.Struct("=H")
_EXTENSION: Final = struct.Struct("=H29sB")  # of a match or a target: its size, name and revision
_VERDICT: Final = struct.Struct("=i")  # the data of the target without a name; an offset unless it is negative
_PORTS: Final = struct.Struct("=4H")  # the ranges of source and destination ports
_MULTIPORT: Final = struct.Struct("=BB15H15sB")  # which ports, how many, the ports, which begin a range, inverted
_CONNTRACK: Final = struct.Struct("=146xHHB")  # what is matched, what is inverted, the states

_ACTIONS: Final[Mapping[int | str, str]] = {
    -1: "drop",
    -2: "accept",
    -4: "queue",
    -5: "return",
    "REJECT": "reject",
    "NFQUEUE": "queue",
    "DNAT": "dnat",
    "REDIRECT": "dnat",
}
_STATES: Final = {0x02: "established", 0x08: "new", 0x80: "dnat"}  # those that a Packet can have
_STATE_ALIAS_FLAG: Final = 0x2000  # the rule was written with `-m state`
_ALL_PORTS: Final = (0, 65535)
_UNKNOWN: Final = "unknown"


def clear_counters(table: LegacyTable) -> LegacyTable:
    """Return a table that equals another as long as their rules are the same."""
    entries, size = bytearray(table.entries), _HEADERS[table.version].size
    for at, _ in _locate_entries(table):
        entries[at + size - _COUNTERS_BYTES : at + size] = bytes(_COUNTERS_BYTES)
    return table._replace(entries=bytes(entries))


def parse_legacy(table: LegacyTable) -> dict[str, list[Rule]]:
    """Return the table's chains. The last rule of a built-in one is its policy."""
    layout, names, decoded = _HEADERS[table.version], dict(table.starts), []
    for at, end in _locate_entries(table):
        header = _Header(*layout.unpack_from(table.entries, at))
        ((target, _, data),) = _read_extensions(table.entries[at + header.target_at : end])
        if target == "ERROR":
            names[end] = _decode(data)
        else:
            matches = table.entries[at + layout.size : at + header.target_at]
            decoded.append((at, header, matches, target or _VERDICT.unpack_from(data)[0]))

    chains: dict[str, list[Rule]] = {}
    rules: list[Rule] = []
    for at, header, matches, verdict in decoded:
        if at in names:
            rules = chains[names[at]] = []
        conditions = " ".join([*_translate_header(header, table.version), *_translate_matches(matches)])
        if verdict in names:
            rules.append(
                Rule(conditions, "goto" if header.flags & _GOTO_FLAG[table.version] else "jump", names[verdict])
            )
        elif verdict in _ACTIONS:
            rules.append(Rule(conditions, _ACTIONS[verdict]))
    return chains


def _locate_entries(table: LegacyTable) -> Iterator[tuple[int, int]]:
    """Yield the offsets at which each entry begins and ends. The kernel has checked them."""
    at = 0
    while at < len(table.entries):
        (size,) = _U16.unpack_from(table.entries, at + _ENTRY_BYTES_AT[table.version])
        yield at, at + size
        at += size


def _read_extensions(data: bytes) -> Iterator[tuple[str, int, bytes]]:
    """Yield the name, the revision and the data of each match or target."""
    while data:
        size, name, revision = _EXTENSION.unpack_from(data)
        yield _decode(name), revision, data[_EXTENSION.size : size]
        data = data[size:]


def _decode(name: bytes) -> str:
    return name.partition(b"\0")[0].decode(errors="replace")


def _format(key: str, value: object, is_inverted: int) -> str:
    return f"{key} != {value}" if is_inverted else f"{key} {value}"


def _translate_header(header: _Header, version: int) -> Iterator[str]:
    for key, name, bit in (("iifname", header.arrives_by, 0x01), ("oifname", header.leaves_by, 0x02)):
        if text := _decode(name):
            yield _format(key, f"{text[:-1]}*" if text.endswith("+") else text, header.inverted & bit)
    family = "ip" if version == 4 else "ip6"
    for key, address, mask, bit in (
        ("saddr", header.source, header.source_mask, 0x08),
        ("daddr", header.destination, header.destination_mask, 0x10),
    ):
        if bits := f"{int.from_bytes(mask):0{8 * len(mask)}b}".rstrip("0"):
            network = f"{ip_address(address)}/{len(bits)}"
            yield _UNKNOWN if "0" in bits else _format(f"{family} {key}", network, header.inverted & bit)
    if header.protocol:
        yield _format("meta l4proto", header.protocol, header.inverted & 0x40)
    if header.flags & _OTHER_MATCH_FLAG[version]:
        yield _UNKNOWN


def _translate_matches(matches: bytes) -> Iterator[str]:
    for name, revision, data in _read_extensions(matches):
        translate = _MATCHES.get((name, revision))
        yield from translate(data) if translate else [_UNKNOWN]


def _translate_ports(data: bytes, is_inverted: int, has_more: bool = False) -> Iterator[str]:
    ports = _PORTS.unpack_from(data)
    if ports[2:] != _ALL_PORTS:
        yield _format("th dport", f"{ports[2]}-{ports[3]}", is_inverted & 0x02)
    if ports[:2] != _ALL_PORTS or has_more:
        yield _UNKNOWN


def _translate_tcp(data: bytes) -> Iterator[str]:
    option, flags, _, inverted = data[_PORTS.size : _PORTS.size + 4]
    return _translate_ports(data, inverted, has_more=bool(option or flags))


def _translate_multiport(data: bytes) -> Iterator[str]:
    which, count, *ports, begins_range, inverted = _MULTIPORT.unpack_from(data)
    text = "".join(f"{port}{'-' if begins else ','}" for port, begins in zip(ports[:count], begins_range, strict=False))
    yield _format("th dport", text.rstrip(","), inverted) if which == 1 else _UNKNOWN


def _translate_states(states: int, is_inverted: int = 0) -> Iterator[str]:
    yield _format("ct state", ",".join(name for bit, name in _STATES.items() if states & bit) or "other", is_inverted)


def _translate_conntrack(data: bytes) -> Iterator[str]:
    matched, inverted, states = _CONNTRACK.unpack_from(data)
    if matched & 0x01:
        yield from _translate_states(states, inverted & 0x01)
    if matched & ~(0x01 | _STATE_ALIAS_FLAG):
        yield _UNKNOWN


_MATCHES: Final[Mapping[tuple[str, int], Callable[[bytes], Iterator[str]]]] = {
    ("comment", 0): lambda _: iter(()),
    ("tcp", 0): _translate_tcp,
    ("udp", 0): lambda data: _translate_ports(data, data[_PORTS.size]),
    ("multiport", 1): _translate_multiport,
    ("state", 0): lambda data: _translate_states(data[0]),
    ("conntrack", 2): _translate_conntrack,
    ("conntrack", 3): _translate_conntrack,
}
"""How to translate each match into conditions, by its name and revision."""
