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
from wesher.common.firewalls.foreign_rules import BaseChain, parse_nft
from wesher.common.host.files import read_text
from wesher.common.host.netfilter import NETLINK_NETFILTER
from wesher.common.host.programs import run_program
from wesher.common.host.syscalls import exchange_socket_option
from wesher.common.output.messages import UserError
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

_OWN_TABLES: Final = (f"{TABLE}\0".encode(), b"wesher-egress/", b"wesher-guard", b"wesher-connections/")

_LISTED_TABLE: Final = re.compile(r"^table (\w+) (\S+) \{(.*?)^\}", re.MULTILINE | re.DOTALL)
_BASE_CHAIN: Final = re.compile(
    r"^\tchain (\S+) \{.*\n(?:\t\tcomment .*\n)?\t\ttype (\w+) hook (\w+) .*; policy (\w+);", re.MULTILINE
)

_IPTABLES: Final = {4: "iptables", 6: "ip6tables"}


class _ListedTable(NamedTuple):
    """A table of nftables, with its content as nft lists it."""

    family: str
    name: str
    listing: str


class ListingError(UserError):
    """The other programs' rules can't be read at the moment."""


def read_base_chains(version: int, hooks: Collection[str]) -> list[BaseChain]:
    """Return the other programs' chains for this IP version at the `hooks`. Raises ListingError if nft can't list
    them."""
    return [*_read_nft_chains(version, hooks), *_read_legacy_chains(version, hooks)]


def _read_nft_chains(version: int, hooks: Collection[str]) -> Iterator[BaseChain]:
    """Yield the chains of nftables at the `hooks`, unless their table is switched off (dormant)."""
    for family, table, listing in _list_nft_tables(version, hooks):
        hooked_chains = []
        for name, chain_type, hook, policy in _BASE_CHAIN.findall(listing):
            if hook in hooks and chain_type == _CHAIN_TYPES[hook]:
                hooked_chains.append((name, hook, policy))
        if not hooked_chains or re.search(r"^\tflags .*dormant", listing, re.MULTILINE):
            continue

        is_of_iptables = family != "inet" and table in IPTABLES_TABLES
        program = _IPTABLES[version] if is_of_iptables else ""
        chains = parse_nft(listing)
        for name, hook, policy in hooked_chains:
            yield BaseChain(family, table, name, hook, policy, chains, program)


def _read_legacy_chains(version: int, hooks: Collection[str]) -> Iterator[BaseChain]:
    """Yield the chains of iptables-legacy at the `hooks`."""
    program = f"{_IPTABLES[version]}-legacy"
    for hook in hooks:
        name = hook.upper()
        table_names = IPTABLES_TABLES if _CHAIN_TYPES[hook] == "filter" else ["nat"]
        for table, content in read_legacy_tables(version, table_names).items():
            chains = parse_legacy(content)
            policy = chains[name][-1].action
            yield BaseChain(get_family(version), table, name, hook, policy, chains, program)


def _list_nft_tables(version: int, hooks: Collection[str]) -> Iterator[_ListedTable]:
    """Yield each table that handles packets of this IP version at one of the `hooks`, and perhaps other tables too.
    Raises ListingError if nft can't list them."""
    listings = None
    with suppress(OSError):
        listings = _list_tables_one_by_one(version, hooks)
    if listings is None:
        listings = _run_listing("--terse", "list", "ruleset")
    if listings is None:
        raise ListingError("nft cannot list the firewall's rules; see: sudo nft list ruleset")

    for family, name, listing in _LISTED_TABLE.findall(listings):
        if family in ("inet", get_family(version)) and name != TABLE:
            yield _ListedTable(family, name, listing)


def _list_tables_one_by_one(version: int, hooks: Collection[str]) -> str | None:
    """Return nft's listings of only the tables that have a chain at one of the `hooks`.

    Return None if the caller should list the whole ruleset instead. That is so if:
    - a table has a named set. Unlike a terse `list ruleset`, `list table` would fetch the set's elements, which takes
      seconds for a large blocklist.
    - nft can't list a table, because the table has just gone, or nft takes its name for a keyword.
    """
    with closing(Netlink(connect(NETLINK_NETFILTER))) as kernel:
        tables = _find_hooked_tables(kernel, version, hooks)
        for family, name in tables:
            request = _REQUEST.pack(family) + attribute(_TABLE_NAME, name)
            if any(kernel.dump(_GET_SET, request, _is_named_set)):
                return None

    listings = []
    has_failed = False
    for family, name in tables:
        table = name.rstrip(b"\0").decode(errors="replace")
        listing = _run_listing("list", "table", _FAMILIES[family], table)
        if listing is None:
            has_failed = True
        else:
            listings.append(listing)
    if has_failed:
        return None
    return "".join(listings)


def _find_hooked_tables(kernel: Netlink, version: int, hooks: Collection[str]) -> list[tuple[int, bytes]]:
    """Return the family and the name of each foreign table with a chain for this IP version at one of the `hooks`."""
    # Each hook has one type of chain that matters, "filter" or "nat". These are the types as netlink encodes them.
    encoded_types = {attribute(_CHAIN_TYPE, f"{_CHAIN_TYPES[hook]}\0".encode()) for hook in hooks}
    hook_numbers = [HOOK_NAMES.index(hook.upper()) for hook in hooks]

    def find_table(chain: bytes) -> tuple[int, bytes] | None:
        """Return the table of the chain in a netlink message, or None if that chain is of no interest."""
        # Searching the bytes rules out most chains without parsing them.
        if not any(encoded_type in chain for encoded_type in encoded_types):
            return None
        family = chain[0]
        if _FAMILIES.get(family) not in ("inet", get_family(version)):  # "inet" covers both IP versions
            return None

        chain_attributes = attributes(chain, _REQUEST.size)
        hook_attributes = attributes(chain_attributes.get(_CHAIN_HOOK, b""))
        if int.from_bytes(hook_attributes.get(_HOOK_NUMBER, b"")) not in hook_numbers:  # it is at another hook
            return None

        name = chain_attributes[_TABLE_NAME]
        if name.startswith(_OWN_TABLES):
            return None
        return family, name

    all_families = 0
    tables = kernel.dump(_GET_CHAIN, _REQUEST.pack(all_families), find_table)
    return list(dict.fromkeys(tables))  # a table may have several such chains


def _is_named_set(message: bytes) -> bool:
    flags = int.from_bytes(attributes(message, _REQUEST.size).get(_SET_FLAGS, b""))
    return not flags & _IS_ANONYMOUS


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
    """Fetch a table of iptables-legacy from the kernel. Raises OSError if that fails, or the table keeps changing."""
    level = _LEVELS[version]
    with socket.socket(FAMILY[version], socket.SOCK_DGRAM) as sock:
        for _ in range(_LEGACY_ATTEMPTS):
            # Ask for the table's size first, because the request for its entries needs a buffer of exactly that size.
            info = exchange_socket_option(sock, level, _GET_INFO, name.ljust(_INFO.size, b"\0"))
            _, hook_bits, *chain_offsets, size = _INFO.unpack(info)

            request = _ENTRIES.pack(name, size) + bytes(size)
            try:
                response = exchange_socket_option(sock, level, _GET_ENTRIES, request)
            except BlockingIOError:  # the table has changed its size in between
                continue

            built_in_chains = _name_built_in_chains(hook_bits, chain_offsets)
            return clear_counters(LegacyTable(version, built_in_chains, entries=response[_ENTRIES.size :]))
    raise OSError(errno.EAGAIN, "the table keeps changing")


def _name_built_in_chains(hook_bits: int, chain_offsets: list[int]) -> dict[int, str]:
    """Return the name of each built-in chain, by its offset in the table's entries.

    If the table has a chain at hook N, then bit N of `hook_bits` is set, and the chain starts at `chain_offsets[N]`.
    """
    return {offset: HOOK_NAMES[hook] for hook, offset in enumerate(chain_offsets) if hook_bits & (1 << hook)}
