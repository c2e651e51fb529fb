"""Fetch the firewall tables of other programs from the kernel, as few as possible: a Kubernetes node has many thousands
of rules, but most are in a NAT table that can't drop anything."""

from __future__ import annotations

import errno
import re
import signal
import socket
import struct
from collections.abc import Collection, Iterator
from contextlib import closing, suppress
from typing import Final, NamedTuple

from privhelper.netlink import FAMILY, Netlink, attribute, attributes, connect
from wesher.common.host.files import read_text
from wesher.common.host.netfilter import NETLINK_NETFILTER
from wesher.common.host.programs import run_program
from wesher.common.host.syscalls import exchange_socket_option
from wesher.common.output.messages import UserError
from wesher.gateway.foreign_rules import Chains, parse_nft
from wesher.gateway.legacy_rules import HOOK_NAMES, LegacyTable, clear_counters, parse_legacy
from wesher.gateway.rules import TABLE, get_family

NFTABLES: Final = 10 << 8  # the upper half of the type of each nftables message

IPTABLES_TABLES: Final = ("filter", "mangle", "security")
"""The tables of iptables whose INPUT and FORWARD chains can drop packets."""

_CHAIN_TYPES: Final = {"input": "filter", "forward": "filter", "output": "filter", "prerouting": "nat"}
"""The type of chain that is read at each hook."""

# From linux/netfilter/nf_tables.h.
_GET_CHAIN: Final = NFTABLES | 4
_GET_SET: Final = NFTABLES | 10
_REQUEST: Final = struct.Struct("=B3x")  # the family, or 0 for all
_FAMILIES: Final = {1: "inet", 2: "ip", 10: "ip6"}
_TABLE_NAME: Final = 1  # an attribute of both chains and sets
_CHAIN_HOOK: Final = 4
_HOOK_NUMBER: Final = 1
_SET_FLAGS: Final = 3
_IS_ANONYMOUS: Final = 0x1
_CHAIN_TYPE: Final = 7

# From linux/netfilter_ipv4/ip_tables.h. IPv6 has the same.
_GET_INFO: Final = 64
_GET_ENTRIES: Final = 65
_INFO: Final = struct.Struct("=32sI5I24xI")  # name, a bit for each hook, the start of each hook's chain, size
_ENTRIES: Final = struct.Struct("=32sI4x")  # name, size
_LEVELS: Final = {4: socket.IPPROTO_IP, 6: socket.IPPROTO_IPV6}
_LEGACY_ATTEMPTS: Final = 5

_MAX_LISTING_CPU_S: Final = 2
"""nft starts over whenever anything changes while it reads, so a busy firewall can keep it from ever finishing."""

_OWN_TABLES: Final = (f"{TABLE}\0".encode(), b"wesher-egress/")

_LISTED_TABLE: Final = re.compile(r"^table (\w+) (\S+) \{(.*?)^\}", re.MULTILINE | re.DOTALL)
_BASE_CHAIN: Final = re.compile(
    r"^\tchain (\S+) \{.*\n(?:\t\tcomment .*\n)?\t\ttype (\w+) hook (\w+) .*; policy (\w+);", re.MULTILINE
)

_IPTABLES: Final = {4: "iptables", 6: "ip6tables"}


class BaseChain(NamedTuple):
    """A chain that all packets enter at its `hook`, among the `chains` of its table. `program` is the variant of
    iptables that edits the table, or empty if only nft does."""

    family: str
    table: str
    name: str
    hook: str
    policy: str
    chains: Chains
    program: str


class ListingError(UserError):
    """The other programs' rules can't be read at the moment."""


def read_base_chains(version: int, hooks: Collection[str]) -> list[BaseChain]:
    """Return the other programs' chains for this IP version at the `hooks`. Raises ListingError."""
    return [*_read_nft_chains(version, hooks), *_read_legacy_chains(version, hooks)]


def _read_nft_chains(version: int, hooks: Collection[str]) -> Iterator[BaseChain]:
    wanted = [(_CHAIN_TYPES[hook], hook) for hook in hooks]
    for family, table, listing in _list_nft_tables(version, hooks):
        found = [one for one in _BASE_CHAIN.findall(listing) if one[1:3] in wanted]
        if found and not re.search(r"^\tflags .*dormant", listing, re.MULTILINE):
            is_of_iptables = family != "inet" and table in IPTABLES_TABLES
            program, chains = _IPTABLES[version] if is_of_iptables else "", parse_nft(listing)
            for name, _, hook, policy in found:
                yield BaseChain(family, table, name, hook, policy, chains, program)


def _read_legacy_chains(version: int, hooks: Collection[str]) -> Iterator[BaseChain]:
    program = f"{_IPTABLES[version]}-legacy"
    for hook in hooks:
        names = IPTABLES_TABLES if _CHAIN_TYPES[hook] == "filter" else ["nat"]
        for table, content in read_legacy_tables(version, names).items():
            name, chains = hook.upper(), parse_legacy(content)
            yield BaseChain(get_family(version), table, name, hook, chains[name][-1].action, chains, program)


def _list_nft_tables(version: int, hooks: Collection[str]) -> Iterator[tuple[str, str, str]]:
    """Yield the family, the name and nft's listing of each table that handles packets of this IP version at one of the
    `hooks`, and perhaps of others. Raises ListingError."""
    listings = None
    with suppress(OSError):
        listings = _list_tables_one_by_one(version, hooks)
    if listings is None and (listings := _run_listing("--terse", "list", "ruleset")) is None:
        raise ListingError("nft cannot list the firewall's rules; see: sudo nft list ruleset")
    for family, name, listing in _LISTED_TABLE.findall(listings):
        if family in ("inet", get_family(version)) and name != TABLE:
            yield family, name, listing


def _list_tables_one_by_one(version: int, hooks: Collection[str]) -> str | None:
    """Return None if one of the tables has a named set. Unlike a terse `list ruleset`, `list table` would fetch its
    elements, which takes seconds for a large blocklist. Also return None if a table has just gone, or nft takes its
    name for a keyword."""

    types = {attribute(_CHAIN_TYPE, f"{_CHAIN_TYPES[hook]}\0".encode()) for hook in hooks}

    def find_table(chain: bytes) -> tuple[int, bytes] | None:
        if not any(one in chain for one in types) or _FAMILIES.get(chain[0]) not in ("inet", get_family(version)):
            return None
        found = attributes(chain, _REQUEST.size)
        number = int.from_bytes(attributes(found.get(_CHAIN_HOOK, b"")).get(_HOOK_NUMBER, b""))
        is_wanted = number in [HOOK_NAMES.index(hook.upper()) for hook in hooks]
        return (chain[0], found[_TABLE_NAME]) if is_wanted and not found[_TABLE_NAME].startswith(_OWN_TABLES) else None

    def is_named(found: bytes) -> bool:
        return not int.from_bytes(attributes(found, _REQUEST.size).get(_SET_FLAGS, b"")) & _IS_ANONYMOUS

    with closing(Netlink(connect(NETLINK_NETFILTER))) as kernel:
        tables = dict.fromkeys(kernel.dump(_GET_CHAIN, _REQUEST.pack(0), find_table))
        for family, name in tables:
            if any(kernel.dump(_GET_SET, _REQUEST.pack(family) + attribute(_TABLE_NAME, name), is_named)):
                return None
    names = [(_FAMILIES[family], name.rstrip(b"\0").decode(errors="replace")) for family, name in tables]
    listings = [_run_listing("list", "table", *name) for name in names]
    return None if None in listings else "".join(filter(None, listings))


def _run_listing(*arguments: str) -> str | None:
    """Return nft's output, or None if it fails. Raises ListingError if it uses up its CPU time."""
    done = run_program("sh", "-c", f'ulimit -t {_MAX_LISTING_CPU_S}; exec nft "$@"', "sh", *arguments)
    if done.returncode == -signal.SIGKILL:
        raise ListingError(
            "the firewall's rules are too many or change too often to be read, so it is unknown whether they drop "
            "forwarded packets; to test that, run on another node: sudo wesher why ADDRESS"
        )
    return done.stdout if done.returncode == 0 else None


def read_legacy_tables(version: int, names: Collection[str] = IPTABLES_TABLES) -> dict[str, LegacyTable]:
    """Return those of these tables of iptables-legacy that are in use. Asking for another would load its module."""
    tables = {}
    with suppress(OSError):  # nobody uses it, or this isn't root
        for name in read_text(f"/proc/thread-self/net/{get_family(version)}_tables_names").split():
            if name in names:
                tables[name] = _read_legacy_table(version, name.encode())
    return tables


def _read_legacy_table(version: int, name: bytes) -> LegacyTable:
    """Raises OSError."""
    with socket.socket(FAMILY[version], socket.SOCK_DGRAM) as sock:
        for _ in range(_LEGACY_ATTEMPTS):
            info = exchange_socket_option(sock, _LEVELS[version], _GET_INFO, name.ljust(_INFO.size, b"\0"))
            _, hooks, *starts, size = _INFO.unpack(info)
            with suppress(BlockingIOError):  # the table has changed its size in between
                request = _ENTRIES.pack(name, size) + bytes(size)
                entries = exchange_socket_option(sock, _LEVELS[version], _GET_ENTRIES, request)[_ENTRIES.size :]
                chains = {start: HOOK_NAMES[hook] for hook, start in enumerate(starts) if hooks >> hook & 1}
                return clear_counters(LegacyTable(version, chains, entries))
    raise OSError(errno.EAGAIN, "the table keeps changing")
