"""Decode a table of iptables-legacy, as the kernel hands it out, into the rules of common/firewalls.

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

from wesher.common.firewalls.foreign_rules import Rule

HOOK_NAMES: Final = ("PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING")


class LegacyTable(NamedTuple):
    """A table as the kernel hands it out. `starts` maps the offset of each built-in chain's first entry to its name."""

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


class _Entry(NamedTuple):
    """An entry that holds a rule. `verdict` is the name of its target, a negative code, or the offset to jump to."""

    offset: int
    header: _Header
    matches: bytes
    verdict: int | str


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
    """Return the table with its packet counters at zero, so that it equals another one with the same rules."""
    entries = bytearray(table.entries)
    header_size = _HEADERS[table.version].size
    for start, _ in _locate_entries(table):
        header_end = start + header_size
        entries[header_end - _COUNTERS_BYTES : header_end] = bytes(_COUNTERS_BYTES)
    return table._replace(entries=bytes(entries))


def parse_legacy(table: LegacyTable) -> dict[str, list[Rule]]:
    """Return the table's chains. The last rule of a built-in one is its policy."""
    entries, chain_names = _decode_entries(table)

    chains: dict[str, list[Rule]] = {}
    current_chain: list[Rule] = []
    for offset, header, matches, verdict in entries:
        if offset in chain_names:  # a new chain begins with this entry
            current_chain = []
            chains[chain_names[offset]] = current_chain

        conditions = " ".join([*_translate_header(header, table.version), *_translate_matches(matches)])
        if isinstance(verdict, int) and verdict in chain_names:  # the verdict is the offset of a chain
            action = "goto" if header.flags & _GOTO_FLAG[table.version] else "jump"
            current_chain.append(Rule(conditions, action, target=chain_names[verdict]))
        elif verdict in _ACTIONS:  # rules with other targets, such as LOG, are left out
            current_chain.append(Rule(conditions, _ACTIONS[verdict]))
    return chains


def _decode_entries(table: LegacyTable) -> tuple[list[_Entry], dict[int, str]]:
    """Return the entries that hold rules, and the name of each chain by the offset of its first entry."""
    layout = _HEADERS[table.version]
    entries = []
    chain_names = dict(table.starts)
    for start, end in _locate_entries(table):
        # An entry consists of a header, any number of matches, and one target.
        header = _Header(*layout.unpack_from(table.entries, start))
        matches_start = start + layout.size
        target_start = start + header.target_at
        (target,) = _read_extensions(table.entries[target_start:end])
        target_name, _, target_data = target
        if target_name == "ERROR":  # not a rule: this entry holds the name of the chain that begins after it
            chain_names[end] = _decode(target_data)
            continue

        matches = table.entries[matches_start:target_start]
        if target_name:
            verdict = target_name
        else:  # the standard target has no name, and holds a negative code or the offset to jump to
            (verdict,) = _VERDICT.unpack_from(target_data)
        entries.append(_Entry(start, header, matches, verdict))
    return entries, chain_names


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


def _format(key: str, value: object, inverted_bit: int) -> str:
    """Return a condition in nft's syntax, which is negated unless `inverted_bit` is 0."""
    return f"{key} != {value}" if inverted_bit else f"{key} {value}"


def _translate_header(header: _Header, version: int) -> Iterator[str]:
    """Yield the conditions on interfaces, addresses and the protocol, which are all in an entry's header."""
    yield from _translate_interface("iifname", header.arrives_by, header.inverted & 0x01)
    yield from _translate_interface("oifname", header.leaves_by, header.inverted & 0x02)

    family = "ip" if version == 4 else "ip6"
    yield from _translate_network(f"{family} saddr", header.source, header.source_mask, header.inverted & 0x08)
    yield from _translate_network(
        f"{family} daddr", header.destination, header.destination_mask, header.inverted & 0x10
    )

    if header.protocol:
        yield _format("meta l4proto", header.protocol, header.inverted & 0x40)
    if header.flags & _OTHER_MATCH_FLAG[version]:
        yield _UNKNOWN


def _translate_interface(key: str, raw_name: bytes, inverted_bit: int) -> Iterator[str]:
    """Yield the condition on an interface, if there is one. The wildcard of iptables is `+`, and that of nft `*`."""
    name = _decode(raw_name)
    if name.endswith("+"):
        name = f"{name[:-1]}*"
    if name:
        yield _format(key, name, inverted_bit)


def _translate_network(key: str, address: bytes, mask: bytes, inverted_bit: int) -> Iterator[str]:
    """Yield the condition on an address, if there is one."""
    mask_bits = f"{int.from_bytes(mask):b}".zfill(8 * len(mask))
    prefix_bits = mask_bits.rstrip("0")
    if "0" in prefix_bits:  # a mask with gaps isn't a network
        yield _UNKNOWN
    elif prefix_bits:
        yield _format(key, f"{ip_address(address)}/{len(prefix_bits)}", inverted_bit)


def _translate_matches(matches: bytes) -> Iterator[str]:
    for name, revision, data in _read_extensions(matches):
        translate = _MATCHES.get((name, revision))
        if translate:
            yield from translate(data)
        else:
            yield _UNKNOWN


def _translate_ports(data: bytes, inverted_bits: int, *, has_more: bool = False) -> Iterator[str]:
    """Yield the conditions of a TCP or UDP match, of which we only understand the destination ports. `has_more` says
    that the match tests something besides ports."""
    first_source, last_source, first, last = _PORTS.unpack_from(data)
    if (first, last) != _ALL_PORTS:
        yield _format("th dport", f"{first}-{last}", inverted_bits & 0x02)
    if (first_source, last_source) != _ALL_PORTS or has_more:
        yield _UNKNOWN


def _translate_tcp(data: bytes) -> Iterator[str]:
    option, flags, _, inverted = data[_PORTS.size : _PORTS.size + 4]
    return _translate_ports(data, inverted, has_more=bool(option or flags))


def _translate_multiport(data: bytes) -> Iterator[str]:
    """Yield the condition of a match on a list of ports, such as `th dport 22,80-90`."""
    which, count, *ports, begins_range, inverted = _MULTIPORT.unpack_from(data)
    if which != 1:  # it tests the source port, or either port
        yield _UNKNOWN
        return

    text = ""
    for port, is_start_of_range in zip(ports[:count], begins_range, strict=False):
        separator = "-" if is_start_of_range else ","
        text += f"{port}{separator}"
    yield _format("th dport", text.rstrip(","), inverted)


def _translate_states(states: int, inverted_bit: int = 0) -> Iterator[str]:
    names = [name for bit, name in _STATES.items() if states & bit]
    yield _format("ct state", ",".join(names) or "other", inverted_bit)


def _translate_conntrack(data: bytes) -> Iterator[str]:
    """Yield the conditions of a conntrack match, of which we only understand the states (bit 0x01)."""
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
