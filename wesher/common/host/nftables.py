"""An assembler for nftables: tables, chains, sets and rules as netlink messages, so that no `nft` program is needed.

A rule is a sequence of expressions, which are joined with `+`. A `load_` expression puts a value into a register,
`compare` and `look_up` stop the rule unless that value fits, and a `match_` function does both. A verdict comes last:

    match_ports(IPPROTO_TCP, 22, 22) + accept()    # tcp dport 22 accept

All numbers are from <linux/netfilter/nf_tables.h>, whose names they keep without the prefix. privhelper/access.py has
the few messages that the helper sends too.
"""

from __future__ import annotations

import errno
import os
import re
import socket
import struct
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from enum import Enum, IntEnum, IntFlag
from ipaddress import IPv4Network
from typing import Final, NamedTuple

from privhelper.access import DELETE_ELEMENTS, DELETE_TABLE, commit, encode_table, encode_text
from privhelper.bounds import Address, Network
from privhelper.netlink import APPEND, CREATE, Change, Netlink, attribute, attributes, connect, each_attribute, nested
from wesher.common.host.files import read_text
from wesher.common.host.netfilter import NETLINK_NETFILTER
from wesher.common.host.programs import find_program, run_program

# Messages
_NEWTABLE, _GETTABLE, _NEWCHAIN, _NEWRULE, _DELRULE = 0xA00, 0xA01, 0xA03, 0xA06, 0xA08
_GETCHAIN, _DELCHAIN, _GETRULE = 0xA04, 0xA05, 0xA07
_NEWSET, _GETSET, _DELSET, _NEWSETELEM = 0xA09, 0xA0A, 0xA0B, 0xA0C
_GETSETELEM = 0xA0D
_NFGENMSG_BYTES: Final = 4  # what comes before the attributes

# Attributes of messages
_TABLE_NAME, _TABLE_FLAGS = 1, 2  # chains, rules and sets name their table by the same attribute
_CHAIN_NAME, _CHAIN_HOOK, _CHAIN_POLICY, _CHAIN_TYPE = 3, 4, 5, 7
_HOOK_HOOKNUM, _HOOK_PRIORITY = 1, 2
_RULE_CHAIN, _RULE_EXPRESSIONS = 2, 4
_SET_NAME, _SET_FLAGS, _SET_KEY_TYPE, _SET_KEY_LEN, _SET_ID, _SET_TIMEOUT = 2, 3, 4, 5, 10, 11
_SET_DATA_TYPE, _SET_DATA_LEN = 6, 7
_SET_ELEM_LIST_SET, _SET_ELEM_LIST_ELEMENTS = 2, 3
_SET_ELEM_KEY, _SET_ELEM_FLAGS, _SET_ELEM_EXPR = 1, 3, 7

# Attributes of expressions
_LIST_ELEM = 1
_EXPR_NAME, _EXPR_DATA = 1, 2
_DATA_VALUE, _DATA_VERDICT = 1, 2
_VERDICT_CODE, _VERDICT_CHAIN = 1, 2
_BITWISE_SREG, _BITWISE_DREG, _BITWISE_LEN, _BITWISE_MASK, _BITWISE_XOR = 1, 2, 3, 4, 5
_CMP_SREG, _CMP_OP, _CMP_DATA = 1, 2, 3
_COUNTER_PACKETS = 2
_CT_DREG, _CT_KEY, _CT_DIRECTION, _CT_SREG = 1, 2, 3, 4
_DYNSET_SET_NAME, _DYNSET_OP, _DYNSET_SREG_KEY, _DYNSET_SREG_DATA, _DYNSET_EXPR = 1, 3, 4, 5, 7
_FIB_DREG, _FIB_RESULT, _FIB_FLAGS = 1, 2, 3
_IMMEDIATE_DREG, _IMMEDIATE_DATA = 1, 2
_LIMIT_RATE, _LIMIT_UNIT, _LIMIT_BURST = 1, 2, 3
_LOOKUP_SET, _LOOKUP_SREG, _LOOKUP_DREG = 1, 2, 3
_META_DREG, _META_KEY, _META_SREG = 1, 2, 3
_PAYLOAD_DREG, _PAYLOAD_BASE, _PAYLOAD_OFFSET, _PAYLOAD_LEN = 1, 2, 3, 4
_PAYLOAD_SREG, _PAYLOAD_CSUM_TYPE, _PAYLOAD_CSUM_OFFSET, _PAYLOAD_CSUM_FLAGS = 5, 6, 7, 8
_SOCKET_KEY, _SOCKET_DREG = 1, 2

# Their values
_REG_VERDICT, _REG_1, _REG32_00 = 0, 1, 8  # _REG_1 has 16 bytes, and overlaps the first four 32-bit registers
_REG_4 = 4  # the last 16 bytes
_DROP, _ACCEPT, _JUMP, _GOTO, _RETURN = 0, 1, -3, -4, -5
_SET_INTERVAL, _SET_MAP, _SET_HAS_TIMEOUT, _SET_EVAL = 0x4, 0x8, 0x10, 0x20
_SET_ELEM_INTERVAL_END = 1
_DYNSET_OP_ADD, _DYNSET_OP_UPDATE = 0, 1
_META_PROTOCOL, _META_MARK, _META_IIFNAME, _META_OIFNAME, _META_SKUID = 1, 3, 6, 7, 10
_META_NFPROTO, _META_L4PROTO, _META_PKTTYPE, _META_IIFGROUP = 15, 16, 19, 21
_META_IIFKIND, _META_OIFKIND = 26, 27
_CT_KEY_STATE, _CT_KEY_DIRECTION, _CT_KEY_STATUS, _CT_KEY_LABELS = 0, 1, 2, 13
_CT_KEY_SRC_IP, _CT_KEY_SRC_IP6 = 19, 21
_FIB_RESULT_OIF, _FIB_RESULT_OIFNAME, _FIB_RESULT_ADDRTYPE = 1, 2, 3
_NETWORK_HEADER, _TRANSPORT_HEADER = 1, 2
_PAYLOAD_CSUM_INET, _PAYLOAD_L4CSUM_PSEUDOHDR = 1, 1
_SOCKET_WILDCARD = 2

_RTN_UNICAST, _RTN_LOCAL = 1, 2  # <linux/rtnetlink.h>
_IPV4_CHECKSUM_OFFSET: Final = 10
_TCP_SYN, _TCP_ACK = 2, 16
_IFNAMSIZ: Final = 16
_ETHERTYPES: Final = {4: 0x0800, 6: 0x86DD}
VLAN_ETHERTYPES: Final = (0x8100, 0x88A8)  # 802.1Q and 802.1ad

_ADDRESS_TYPES: Final = {4: 7, 6: 8}
"""ipv4_addr and ipv6_addr. The kernel only stores a set's type, so that nft can print the elements."""
_UNUSED_SET_ID: Final = 0xFFFF
_PROTOCOL_TYPE: Final = 12  # inet_proto
_PORT_TYPE: Final = 13  # inet_service
_TYPE_BITS: Final = 6  # of each part in the type of a concatenation

# The offset and the length of header fields, in bytes
_SOURCE: Final = {4: (12, 4), 6: (8, 16)}
_DESTINATION: Final = {4: (16, 4), 6: (24, 16)}
SOURCE_PORT, DESTINATION_PORT, UDP_LENGTH, TCP_FLAGS, ICMP_TYPE = (0, 2), (2, 2), (4, 2), (13, 1), (0, 1)


class Family(IntEnum):
    """A table's family, which is the first byte of every message about it."""

    INET = 1
    IP = 2
    BRIDGE = 7
    IP6 = 10


class TableFlag(IntFlag):
    OWNER = 2  # only the socket that created the table can change it, and the table goes when that is closed
    PERSIST = 4  # it stays even then


class Hook(IntEnum):
    PREROUTING = 0
    INPUT = 1
    FORWARD = 2
    OUTPUT = 3
    POSTROUTING = 4


class Comparison(IntEnum):
    EQUAL = 0
    NOT_EQUAL = 1
    AT_MOST = 3
    GREATER = 4
    AT_LEAST = 5


class State(IntFlag):
    """What connection tracking makes of a packet."""

    INVALID = 1
    ESTABLISHED = 2
    RELATED = 4
    NEW = 8


class Status(IntFlag):
    """What has been done to a tracked connection."""

    CONFIRMED = 8
    SNAT = 16
    DNAT = 32


class Direction(IntEnum):
    ORIGINAL = 0
    REPLY = 1


class RouteKey(IntFlag):
    """What a route is looked up by."""

    SOURCE = 1
    DESTINATION = 2
    INPUT_INTERFACE = 8


class KeyPart(Enum):
    """A field of a packet, as a part of a set's key."""

    SOURCE = 1
    DESTINATION = -1
    SOURCE_PORT = 2
    DESTINATION_PORT = -2
    PROTOCOL = 0

    @property
    def opposite(self) -> KeyPart:
        """The field that has the same value in a reply."""
        return KeyPart(-self.value)

    def describe(self, net: Network) -> tuple[int, int]:
        """Return its type, and the number of 32-bit registers that it takes for the IP version of `net`."""
        if self in (KeyPart.SOURCE, KeyPart.DESTINATION):
            return _ADDRESS_TYPES[net.version], net.max_prefixlen // 32
        return (_PROTOCOL_TYPE if self is KeyPart.PROTOCOL else _PORT_TYPE), 1


class Chain(NamedTuple):
    """A chain and its rules, for `add_chain` and `add_rule`."""

    name: str
    rules: Sequence[bytes]
    hook: Hook | None = None
    priority: int = 0
    type: str = "filter"


# --- Asking the kernel


def open_netfilter() -> closing[Netlink]:
    return closing(Netlink(connect(NETLINK_NETFILTER)))


def read_set_names(table: str, family: Family = Family.INET) -> set[str]:
    """Return the names of a table's sets, or none if it doesn't exist. Raises OSError if the kernel refuses."""
    return _read_names(table, family, _GETSET, _SET_NAME)


def read_chain_names(table: str) -> set[str]:
    """Like `read_set_names`, for its chains."""
    return _read_names(table, Family.INET, _GETCHAIN, _CHAIN_NAME)


def _read_names(table: str, family: Family, kind: int, name_attribute: int) -> set[str]:
    request = _set_family(encode_table(table), family)
    with open_netfilter() as netfilter:
        return {_decode_text(fields[name_attribute]) for fields in _dump(netfilter, kind, request, table)}


def read_chains(table: str, family: Family = Family.INET) -> list[Chain]:
    """Return a table's chains with their rules, from which `replace_table` can make a copy of it with `copy_sets`.
    Return none if it doesn't exist. Raises OSError if the kernel refuses."""
    request = _set_family(encode_table(table), family)
    with open_netfilter() as netfilter:
        listed_chains = _dump(netfilter, _GETCHAIN, request, table)
        listed_rules = _dump(netfilter, _GETRULE, request, table)

    chains = []
    for fields in listed_chains:
        rules = [rule[_RULE_EXPRESSIONS] for rule in listed_rules if rule[_RULE_CHAIN] == fields[_CHAIN_NAME]]
        chain = Chain(_decode_text(fields[_CHAIN_NAME]), rules)
        if _CHAIN_HOOK in fields:
            hook = attributes(fields[_CHAIN_HOOK])
            chain = chain._replace(
                hook=Hook(int.from_bytes(hook[_HOOK_HOOKNUM])),
                priority=int.from_bytes(hook[_HOOK_PRIORITY], signed=True),
                type=_decode_text(fields[_CHAIN_TYPE]),
            )
        chains.append(chain)
    return chains


def copy_sets(table: str, new_table: str) -> list[Change]:
    """Return the changes that give `new_table` an empty copy of each set that the rules of `table` fill. Raises
    OSError."""
    with open_netfilter() as netfilter:
        listed = _dump(netfilter, _GETSET, encode_table(table), table)

    copied = (_SET_FLAGS, _SET_KEY_TYPE, _SET_KEY_LEN, _SET_DATA_TYPE, _SET_DATA_LEN, _SET_TIMEOUT)
    changes = []
    for fields in listed:
        if int.from_bytes(fields.get(_SET_FLAGS, b"")) & _SET_EVAL:
            definition = b"".join(attribute(kind, fields[kind]) for kind in copied if kind in fields)
            changes.append(_add_set(new_table, _decode_text(fields[_SET_NAME]), definition, _UNUSED_SET_ID))
    return changes


def read_elements(table: str, name: str) -> dict[bytes, int]:
    """Return the keys in a set, each with the packets on its counter, or 0 if it has none. Raises OSError."""
    request = encode_table(table) + encode_text(_SET_ELEM_LIST_SET, name)
    with open_netfilter() as netfilter:
        parts = _dump(netfilter, _GETSETELEM, request, table)

    counts = {}
    for part in parts:
        for _, item in each_attribute(part[_SET_ELEM_LIST_ELEMENTS]):
            element = attributes(item)
            expression = attributes(element.get(_SET_ELEM_EXPR, b""))
            key = attributes(element[_SET_ELEM_KEY])[_DATA_VALUE]
            counts[key] = 0
            if expression.get(_EXPR_NAME) == b"counter\0":
                counts[key] = int.from_bytes(attributes(expression[_EXPR_DATA])[_COUNTER_PACKETS])
    return counts


def _dump(netfilter: Netlink, kind: int, request: bytes, table: str) -> list[Mapping[int, bytes]]:
    """Return the attributes of each of the table's chains, rules or sets. The kernel may list other tables' too."""
    with suppress(FileNotFoundError):
        listed = netfilter.dump(kind, request, lambda body: attributes(body, _NFGENMSG_BYTES))
        return [fields for fields in listed if _decode_text(fields[_TABLE_NAME]) == table]
    return []


def _decode_text(value: bytes) -> str:
    return os.fsdecode(value.rstrip(b"\0"))


def has_table(table: str) -> bool:
    """Return whether the table exists, without making the kernel load nftables. Raises OSError if it refuses."""
    if not _is_loaded():  # asking would load it
        return False
    with open_netfilter() as netfilter:
        return bool(netfilter.ask(_GETTABLE, encode_table(table)))


def name_saved_copy(name: str) -> str:
    """Return the name that one of our tables or chains has in the output of `nft list ruleset`.

    Their names end in a space, which nft drops. If an operator saves the ruleset and loads it later, the kernel gets a
    second table under this name, with our old rules.
    """
    return name.rstrip()


def delete_if_present(table: str, owner: socket.socket | None = None) -> None:
    """Delete a table, unless a socket other than `owner` owns it."""
    with suppress(OSError):
        if has_table(table):  # asking is much faster than a failed change
            with open_netfilter() as netfilter:
                commit(netfilter if owner is None else Netlink(owner), [delete_table(table)])


def has_table_flags(flags: TableFlag) -> bool:
    """Return whether the kernel knows these flags, by trying them. Raises OSError if it refuses any table."""
    table = f"wesher-probe-{os.getpid()}"
    try:
        with open_netfilter() as netfilter:
            commit(netfilter, [add_table(table, flags), delete_table(table)])
    except OSError as error:
        if error.errno in (errno.EOPNOTSUPP, errno.EINVAL):
            return False
        raise
    return True


def can_load(chain: Chain, nft_version: tuple[int, ...] = ()) -> bool:
    """Return whether the kernel takes this chain, by trying it, and whether any nft is at least of the version that can
    save it. Raises OSError if there is no netfilter socket."""
    if nft_version and (_read_program_version() or nft_version) < nft_version:
        return False

    table = f"wesher-probe-{os.getpid()}"
    with open_netfilter() as netfilter:
        try:
            commit(netfilter, [*replace_table(table, TableFlag(0), [chain]), delete_table(table)])
        except OSError:
            return False
    return True


def can_own_tables() -> bool:
    """Return whether a socket can own a table, which takes Linux 5.12, without harm to a saved ruleset. Before 0.9.9,
    nft lists such a table with a syntax error. Raises OSError."""
    version = _read_program_version()
    if version is not None and version < (0, 9, 9):
        return False
    return has_table_flags(TableFlag.OWNER)


def saves_persistent_tables() -> bool:
    """Return whether this host's nft keeps the flag `persist` in a saved ruleset. Raises OSError."""
    version = _read_program_version()
    return version is not None and version >= (1, 1, 0)


def _read_program_version() -> tuple[int, ...] | None:
    """Return the version of nft(8), or None if it isn't installed or doesn't tell."""
    if find_program("nft") is None:
        return None
    match = re.search(r" v(\d+)\.(\d+)\.(\d+)", run_program("nft", "-v").stdout)
    return None if match is None else tuple(map(int, match.groups()))


def _is_loaded() -> bool:
    """Return whether nftables is loaded as a module, or seems to be built into the kernel."""
    protocols = {line.split()[1] for line in read_text("/proc/net/netlink").splitlines()}
    modules = {line.split()[0] for line in read_text("/proc/modules").splitlines()}
    # A part that is built into the kernel is not among the modules, but nfnetlink always has a socket.
    is_built_in = str(NETLINK_NETFILTER) in protocols and "nfnetlink" not in modules
    return "nf_tables" in modules or is_built_in


# --- Changes, for `commit`


def replace_table(
    table: str, flags: TableFlag, chains: Sequence[Chain], sets: Iterable[Change] = ()
) -> Iterator[Change]:
    """Yield the changes that create a table, or replace it. `sets` are the changes that add its sets."""
    # Deleting a table that doesn't exist would fail, so it is added first.
    yield add_table(table, flags)
    yield delete_table(table)
    yield add_table(table, flags)

    if TableFlag.OWNER in flags:
        # Before 1.1, `nft --json list ruleset` reads a table's flag from freed memory, and its output breaks off there
        # unless a set is listed next.
        yield add_address_set(table, "unused", IPv4Network("0.0.0.0/0"), _UNUSED_SET_ID)
    yield from sets
    for chain in chains:
        yield add_chain(table, chain.name, chain.hook, chain.priority, chain.type)
    for chain in chains:
        for rule in chain.rules:
            yield add_rule(table, chain.name, rule)


def add_twins(chains: Sequence[Chain]) -> list[Chain]:
    """Return the chains, preceded by a *twin* for each whose name ends in a space. That makes a saved copy harmless.

    An administrator who saves the ruleset and loads it later gets a copy of our table, which must not enforce outdated
    rules. A twin has the same hook, if any, and the same name without the space, and accepts everything. nft drops the
    space when it saves a ruleset, so in the copy, the two chains are merged, and the twin's `accept` comes first.
    """
    spaced_chains = [chain for chain in chains if chain.name.endswith(" ")]
    twins = [chain._replace(name=name_saved_copy(chain.name), rules=[accept()]) for chain in spaced_chains]
    return [*twins, *chains]


def move_to_family(family: Family, changes: Iterable[Change]) -> list[Change]:
    """Return the same changes for a table of this family. Otherwise all tables are of the family `inet`."""
    return [change._replace(body=_set_family(change.body, family)) for change in changes]


def _set_family(body: bytes, family: Family) -> bytes:
    return bytes([family]) + body[1:]


def add_table(table: str, flags: TableFlag) -> Change:
    return Change(_NEWTABLE, encode_table(table) + _number(_TABLE_FLAGS, flags), CREATE)


def delete_table(table: str) -> Change:
    return Change(DELETE_TABLE, encode_table(table))


def add_chain(table: str, chain: str, hook: Hook | None = None, priority: int = 0, kind: str = "filter") -> Change:
    """Add a chain. Without a `hook`, it only sees the packets that another one sends there."""
    body = encode_table(table) + encode_text(_CHAIN_NAME, chain)
    if hook is not None:
        body += nested(_CHAIN_HOOK, _number(_HOOK_HOOKNUM, hook), _number(_HOOK_PRIORITY, priority))
        body += encode_text(_CHAIN_TYPE, kind) + _number(_CHAIN_POLICY, _ACCEPT)
    return Change(_NEWCHAIN, body, CREATE)


def flush_chain(table: str, chain: str) -> Change:
    return Change(_DELRULE, encode_table(table) + encode_text(_RULE_CHAIN, chain))


def delete_chain(table: str, chain: str) -> Change:
    return Change(_DELCHAIN, encode_table(table) + encode_text(_CHAIN_NAME, chain))


def add_rule(table: str, chain: str, rule: bytes) -> Change:
    body = encode_table(table) + encode_text(_RULE_CHAIN, chain) + nested(_RULE_EXPRESSIONS, rule)
    return Change(_NEWRULE, body, CREATE | APPEND)


def add_address_set(table: str, name: str, net: Network, set_id: int) -> Change:
    """Add a set for addresses of the same IP version as `net`. `set_id` must be unique within the commit."""
    key = _number(_SET_KEY_TYPE, _ADDRESS_TYPES[net.version]) + _number(_SET_KEY_LEN, net.max_prefixlen // 8)
    return _add_set(table, name, key, set_id)


def add_pair_set(table: str, name: str, net: Network, set_id: int, timeout_ms: int) -> Change:
    """Like `add_address_set`, for pairs of addresses that rules add with `update_set`, and that expire."""
    address_type = _ADDRESS_TYPES[net.version]
    key_type = address_type << _TYPE_BITS | address_type
    key_bytes = 2 * net.max_prefixlen // 8
    return _add_expiring_set(table, name, key_type, key_bytes, set_id, timeout_ms)


def add_endpoint_set(table: str, name: str, net: Network, set_id: int, timeout_ms: int) -> Change:
    """Like `add_pair_set`, for an address and a port, which is padded to a whole register."""
    key_type = _ADDRESS_TYPES[net.version] << _TYPE_BITS | _PORT_TYPE
    key_bytes = net.max_prefixlen // 8 + 4
    return _add_expiring_set(table, name, key_type, key_bytes, set_id, timeout_ms)


def add_port_set(table: str, name: str, set_id: int, timeout_ms: int | None = None) -> Change:
    """Like `add_address_set`, for ports. With a `timeout_ms`, they expire."""
    fields = _number(_SET_KEY_TYPE, _PORT_TYPE) + _number(_SET_KEY_LEN, 2)
    if timeout_ms is not None:
        fields += _number(_SET_FLAGS, _SET_HAS_TIMEOUT) + attribute(_SET_TIMEOUT, timeout_ms.to_bytes(8))
    return _add_set(table, name, fields, set_id)


def add_port_ranges(table: str, name: str, ranges: Iterable[tuple[int, int]], set_id: int) -> list[Change]:
    """Add a set with these ranges of ports, which must be in ascending order and must not touch."""
    fields = _number(_SET_KEY_TYPE, _PORT_TYPE) + _number(_SET_KEY_LEN, 2) + _number(_SET_FLAGS, _SET_INTERVAL)
    elements = []
    for first, last in ranges:
        elements.append(_data(_SET_ELEM_KEY, first.to_bytes(2)))
        if last < 0xFFFF:  # a range ends before the next element, and without one, at the highest port
            end = _data(_SET_ELEM_KEY, (last + 1).to_bytes(2))
            elements.append(end + _number(_SET_ELEM_FLAGS, _SET_ELEM_INTERVAL_END))
    return [_add_set(table, name, fields, set_id), _add_elements(table, name, elements)]


def add_source_set(table: str, name: str, net: Network) -> Change:
    """Add a set for addresses that rules add with `add_to_set`. The kernel limits it to 65,535 elements."""
    return _add_dynamic_set(table, name, _ADDRESS_TYPES[net.version], net.max_prefixlen // 8)


def add_flow_set(table: str, name: str, net: Network, *, has_port: bool) -> Change:
    """Like `add_source_set`, for what `load_flow` loads."""
    address_type = _ADDRESS_TYPES[net.version]
    key_type = (address_type << _TYPE_BITS | address_type) << _TYPE_BITS | _PROTOCOL_TYPE
    key_bytes = 2 * net.max_prefixlen // 8 + 4
    if has_port:
        key_type = key_type << _TYPE_BITS | _PORT_TYPE
        key_bytes += 4
    return _add_dynamic_set(table, name, key_type, key_bytes)


def add_tracking_set(
    table: str, name: str, net: Network, key: Sequence[KeyPart], timeout_ms: int, *, is_map: bool = False
) -> Change:
    """Like `add_pair_set`, for what `load_key` loads. With `is_map`, each element has an address as its value."""
    key_type = key_words = 0
    for part in key:
        part_type, words = part.describe(net)
        key_type = key_type << _TYPE_BITS | part_type
        key_words += words

    flags = _SET_HAS_TIMEOUT | _SET_EVAL
    fields = _number(_SET_KEY_TYPE, key_type) + _number(_SET_KEY_LEN, 4 * key_words)
    if is_map:
        flags |= _SET_MAP
        fields += _number(_SET_DATA_TYPE, _ADDRESS_TYPES[net.version]) + _number(_SET_DATA_LEN, net.max_prefixlen // 8)
    fields += _number(_SET_FLAGS, flags) + attribute(_SET_TIMEOUT, timeout_ms.to_bytes(8))
    return _add_set(table, name, fields, _UNUSED_SET_ID)


def _add_dynamic_set(table: str, name: str, key_type: int, key_bytes: int) -> Change:
    fields = _number(_SET_KEY_TYPE, key_type) + _number(_SET_KEY_LEN, key_bytes) + _number(_SET_FLAGS, _SET_EVAL)
    return _add_set(table, name, fields, _UNUSED_SET_ID)


def _add_expiring_set(table: str, name: str, key_type: int, key_bytes: int, set_id: int, timeout_ms: int) -> Change:
    fields = _number(_SET_KEY_TYPE, key_type) + _number(_SET_KEY_LEN, key_bytes)
    fields += _number(_SET_FLAGS, _SET_HAS_TIMEOUT | _SET_EVAL) + attribute(_SET_TIMEOUT, timeout_ms.to_bytes(8))
    return _add_set(table, name, fields, set_id)


def _add_set(table: str, name: str, fields: bytes, set_id: int) -> Change:
    body = encode_table(table) + encode_text(_SET_NAME, name) + fields + _number(_SET_ID, set_id)
    return Change(_NEWSET, body, CREATE)


def fill_set(table: str, name: str, addresses: Iterable[Address]) -> Change:
    """Add `addresses` to a set. An IPv4 address takes 16 bytes of the message, and there is room for 64 kB."""
    return _add_elements(table, name, [_data(_SET_ELEM_KEY, address.packed) for address in addresses])


def fill_port_set(table: str, name: str, ports: Iterable[int]) -> Change:
    """Like `fill_set`, for ports, which take as much room as IPv4 addresses."""
    return _add_elements(table, name, [_data(_SET_ELEM_KEY, port.to_bytes(2)) for port in ports])


def _add_elements(table: str, name: str, elements: Iterable[bytes]) -> Change:
    items = (nested(_LIST_ELEM, element) for element in elements)
    body = encode_text(_SET_ELEM_LIST_SET, name) + nested(_SET_ELEM_LIST_ELEMENTS, *items)
    return Change(_NEWSETELEM, encode_table(table) + body, CREATE)


def flush_set(table: str, name: str) -> Change:
    return Change(DELETE_ELEMENTS, encode_table(table) + encode_text(_SET_ELEM_LIST_SET, name))


def delete_set(table: str, name: str) -> Change:
    return Change(_DELSET, encode_table(table) + encode_text(_SET_NAME, name))


# --- Expressions. The docstrings say how nft shows them.


def match_input(interface: str, comparison: Comparison = Comparison.EQUAL) -> bytes:
    """iifname NAME"""
    return _match_meta(_META_IIFNAME, _encode_name(interface), comparison)


def match_input_prefix(prefix: str) -> bytes:
    """iifname PREFIX*"""
    return _match_meta(_META_IIFNAME, prefix.encode())


def match_input_group(group: int) -> bytes:
    """iifgroup GROUP"""
    return _match_meta(_META_IIFGROUP, struct.pack("=I", group))


def match_input_kind(kind: str) -> bytes:
    """meta iifkind KIND, which never matches a physical interface"""
    return _match_meta(_META_IIFKIND, _encode_name(kind))


def match_output(interface: str, comparison: Comparison = Comparison.EQUAL) -> bytes:
    """oifname NAME"""
    return _match_meta(_META_OIFNAME, _encode_name(interface), comparison)


def match_output_kind(kind: str) -> bytes:
    """meta oifkind KIND"""
    return _match_meta(_META_OIFKIND, _encode_name(kind))


def match_user(uid: int) -> bytes:
    """meta skuid UID"""
    return _match_meta(_META_SKUID, struct.pack("=I", uid))


def match_wildcard_socket() -> bytes:
    """socket wildcard 1"""
    return _expression("socket", _number(_SOCKET_KEY, _SOCKET_WILDCARD), _number(_SOCKET_DREG, _REG_1)) + compare(b"\1")


def match_mark(bits: int) -> bytes:
    """meta mark & BITS == BITS"""
    packed = struct.pack("=I", bits)
    return _load_meta(_META_MARK) + _mask(packed) + compare(packed)


def match_without_mark(bits: int) -> bytes:
    """meta mark & BITS != BITS"""
    return _load_meta(_META_MARK) + _lack_bits(struct.pack("=I", bits))


def match_family(net: Network) -> bytes:
    """meta nfproto ipv4, which must come before an address is loaded"""
    return _match_meta(_META_NFPROTO, bytes([socket.AF_INET if net.version == 4 else socket.AF_INET6]))


def match_ethertype(net: Network) -> bytes:
    """meta protocol ip, which takes the place of `match_family` in the family `bridge`"""
    return _match_meta(_META_PROTOCOL, _ETHERTYPES[net.version].to_bytes(2))


def match_vlan_tag(ethertype: int) -> bytes:
    """meta protocol 8021q, which a frame only has if another tag follows the one that Linux has taken off"""
    return _match_meta(_META_PROTOCOL, ethertype.to_bytes(2))


def match_for_other_host() -> bytes:
    """meta pkttype other"""
    return _match_meta(_META_PKTTYPE, bytes([socket.PACKET_OTHERHOST]))


def match_for_many_hosts() -> bytes:
    """meta pkttype != host, which at the hook `input` leaves broadcast and multicast"""
    return _match_meta(_META_PKTTYPE, bytes([socket.PACKET_HOST]), Comparison.NOT_EQUAL)


def match_source(net: Network) -> bytes:
    """ip saddr NET"""
    return match_family(net) + load_source(net) + compare_network(net)


def match_destination(net: Network) -> bytes:
    """ip daddr NET"""
    return match_family(net) + load_destination(net) + compare_network(net)


def match_protocol(protocol: int) -> bytes:
    """meta l4proto PROTOCOL, which must come before a field of its header is loaded"""
    return _match_meta(_META_L4PROTO, bytes([protocol]))


def match_other_protocol(protocol: int) -> bytes:
    """meta l4proto != PROTOCOL"""
    return _match_meta(_META_L4PROTO, bytes([protocol]), Comparison.NOT_EQUAL)


def match_icmp(net: Network) -> bytes:
    return match_protocol(socket.IPPROTO_ICMP if net.version == 4 else socket.IPPROTO_ICMPV6)


def match_field(field: tuple[int, int], value: int, comparison: Comparison = Comparison.EQUAL) -> bytes:
    """udp length VALUE, or another `field` of the transport header"""
    _, length = field
    return _load(_TRANSPORT_HEADER, field) + compare(value.to_bytes(length), comparison)


def match_field_in_set(field: tuple[int, int], name: str) -> bytes:
    """tcp sport @NAME, or another `field` of the transport header"""
    return _load(_TRANSPORT_HEADER, field) + look_up(name)


def match_ports(protocol: int, first: int, last: int) -> bytes:
    """tcp dport FIRST-LAST"""
    if first == last:
        return match_protocol(protocol) + match_field(DESTINATION_PORT, first)
    at_least_first = match_field(DESTINATION_PORT, first, Comparison.AT_LEAST)
    at_most_last = compare(last.to_bytes(2), Comparison.AT_MOST)  # the port is still in the register
    return match_protocol(protocol) + at_least_first + at_most_last


def match_tcp_flags(mask: int, flags: int) -> bytes:
    """tcp flags & MASK == FLAGS"""
    return _load(_TRANSPORT_HEADER, TCP_FLAGS) + _mask(bytes([mask])) + compare(bytes([flags]))


def match_other_tcp_flags(mask: int, flags: int) -> bytes:
    """tcp flags & MASK != FLAGS"""
    return _load(_TRANSPORT_HEADER, TCP_FLAGS) + _mask(bytes([mask])) + compare(bytes([flags]), Comparison.NOT_EQUAL)


def match_unless_unicast() -> bytes:
    """fib daddr type != unicast"""
    kind = _load_route(RouteKey.DESTINATION, _FIB_RESULT_ADDRTYPE)
    return kind + compare(struct.pack("=I", _RTN_UNICAST), Comparison.NOT_EQUAL)


def match_local_route(key: RouteKey) -> bytes:
    """fib KEY type local"""
    return _load_route(key, _FIB_RESULT_ADDRTYPE) + compare(struct.pack("=I", _RTN_LOCAL))


def match_route_through(key: RouteKey, interface: str, comparison: Comparison = Comparison.EQUAL) -> bytes:
    """fib KEY oifname NAME"""
    return _load_route(key, _FIB_RESULT_OIFNAME) + compare(_encode_name(interface), comparison)


def match_route_exists(key: RouteKey, *, exists: bool) -> bytes:
    """fib KEY oif != 0, or == 0. There is no such route to this host's own addresses, or to a blocked one."""
    return _load_route(key, _FIB_RESULT_OIF) + compare(bytes(4), Comparison.NOT_EQUAL if exists else Comparison.EQUAL)


def match_status(status: Status, *, is_set: bool) -> bytes:
    """ct status & STATUS != 0, or == 0"""
    masked = _load_tracked(_CT_KEY_STATUS) + _mask(struct.pack("=I", status))
    return masked + compare(bytes(4), Comparison.NOT_EQUAL if is_set else Comparison.EQUAL)


def match_state(state: State) -> bytes:
    """ct state STATE"""
    return _load_tracked(_CT_KEY_STATE) + _mask(struct.pack("=I", state)) + compare(bytes(4), Comparison.NOT_EQUAL)


def match_other_state(state: State) -> bytes:
    """ct state ! STATE"""
    return _load_tracked(_CT_KEY_STATE) + _mask(struct.pack("=I", state)) + compare(bytes(4))


def match_direction(direction: Direction) -> bytes:
    """ct direction DIRECTION"""
    return _load_tracked(_CT_KEY_DIRECTION) + compare(bytes([direction]))


def match_without_label(label: bytes) -> bytes:
    """ct label & LABEL != LABEL"""
    return _load_tracked(_CT_KEY_LABELS) + _lack_bits(label)


def load_source(net: Network, *, is_second: bool = False) -> bytes:
    """ip saddr. If it `is_second`, it completes a pair with the address that was loaded before."""
    return _load(_NETWORK_HEADER, _SOURCE[net.version], _choose_register(net, is_second=is_second))


def load_destination(net: Network) -> bytes:
    """ip daddr"""
    return _load(_NETWORK_HEADER, _DESTINATION[net.version])


def load_port(field: tuple[int, int], *, after: Network) -> bytes:
    """. udp sport, or the other `field`, which completes a pair with an address of the IP version of `after`"""
    return _load(_TRANSPORT_HEADER, field, _choose_register(after, is_second=True))


def load_flow(net: Network, *, has_port: bool) -> bytes:
    """ip saddr . ip daddr . meta l4proto . th dport, with or without the last"""
    words = net.max_prefixlen // 32
    flow = load_source(net) + _load(_NETWORK_HEADER, _DESTINATION[net.version], _REG32_00 + words)
    flow += _load_meta(_META_L4PROTO, _REG32_00 + 2 * words)
    if has_port:
        flow += _load(_TRANSPORT_HEADER, DESTINATION_PORT, _REG32_00 + 2 * words + 1)
    return flow


def load_key(net: Network, key: Iterable[KeyPart]) -> bytes:
    """ip saddr . th dport, or any other parts"""
    loads = b""
    register = _REG32_00
    for part in key:
        loads += _load_part(net, part, register)
        _, words = part.describe(net)
        register += words
    return loads


def _load_part(net: Network, part: KeyPart, register: int) -> bytes:
    match part:
        case KeyPart.SOURCE:
            return _load(_NETWORK_HEADER, _SOURCE[net.version], register)
        case KeyPart.DESTINATION:
            return _load(_NETWORK_HEADER, _DESTINATION[net.version], register)
        case KeyPart.SOURCE_PORT:
            return _load(_TRANSPORT_HEADER, SOURCE_PORT, register)
        case KeyPart.DESTINATION_PORT:
            return _load(_TRANSPORT_HEADER, DESTINATION_PORT, register)
        case KeyPart.PROTOCOL:
            return _load_meta(_META_L4PROTO, register)


def load_tracked_source(net: Network, direction: Direction, *, is_second: bool = False) -> bytes:
    """ct DIRECTION ip saddr"""
    register = _number(_CT_DREG, _choose_register(net, is_second=is_second))
    key = _number(_CT_KEY, _CT_KEY_SRC_IP if net.version == 4 else _CT_KEY_SRC_IP6)
    return _expression("ct", register, key, attribute(_CT_DIRECTION, bytes([direction])))


def compare(value: bytes, comparison: Comparison = Comparison.EQUAL) -> bytes:
    return _expression("cmp", _number(_CMP_SREG, _REG_1), _number(_CMP_OP, comparison), _data(_CMP_DATA, value))


def compare_network(net: Network, comparison: Comparison = Comparison.EQUAL) -> bytes:
    return _mask(net.netmask.packed) + compare(net.network_address.packed, comparison)


def look_up(name: str) -> bytes:
    """@NAME"""
    return _expression("lookup", encode_text(_LOOKUP_SET, name), _number(_LOOKUP_SREG, _REG_1))


def update_set(name: str) -> bytes:
    """update @NAME { what was loaded }"""
    operands = _number(_DYNSET_OP, _DYNSET_OP_UPDATE), _number(_DYNSET_SREG_KEY, _REG_1)
    return _expression("dynset", encode_text(_DYNSET_SET_NAME, name), *operands)


def update_address_map(name: str, net: Network, value: KeyPart) -> bytes:
    """update @NAME { what was loaded : ip daddr }, or the other address as the `value`"""
    registers = _number(_DYNSET_SREG_KEY, _REG_1), _number(_DYNSET_SREG_DATA, _REG_4)
    operands = encode_text(_DYNSET_SET_NAME, name), _number(_DYNSET_OP, _DYNSET_OP_UPDATE)
    return _load_part(net, value, _REG_4) + _expression("dynset", *operands, *registers)


def set_source_from_map(name: str, net: Network) -> bytes:
    """ip saddr set what was loaded map @NAME, which also corrects the checksums"""
    registers = _number(_LOOKUP_SREG, _REG_1), _number(_LOOKUP_DREG, _REG_1)
    look_up_address = _expression("lookup", encode_text(_LOOKUP_SET, name), *registers)

    offset, length = _SOURCE[net.version]
    fields = [_number(_PAYLOAD_BASE, _NETWORK_HEADER), _number(_PAYLOAD_OFFSET, offset), _number(_PAYLOAD_LEN, length)]
    fields += [_number(_PAYLOAD_SREG, _REG_1), _number(_PAYLOAD_CSUM_FLAGS, _PAYLOAD_L4CSUM_PSEUDOHDR)]
    if net.version == 4:
        fields += [
            _number(_PAYLOAD_CSUM_TYPE, _PAYLOAD_CSUM_INET),
            _number(_PAYLOAD_CSUM_OFFSET, _IPV4_CHECKSUM_OFFSET),
        ]
    return look_up_address + _expression("payload", *fields)


def add_to_set(name: str, state: bytes = b"") -> bytes:
    """add @NAME { what was loaded STATE }, where `state` is `count_packets` or `limit_packets`. The rule stops if the
    set is full, or the element's limit is used up."""
    operands = [_number(_DYNSET_OP, _DYNSET_OP_ADD), _number(_DYNSET_SREG_KEY, _REG_1)]
    if state:
        operands.append(nested(_DYNSET_EXPR, attributes(state)[_LIST_ELEM]))
    return _expression("dynset", encode_text(_DYNSET_SET_NAME, name), *operands)


def count_packets() -> bytes:
    """counter"""
    return _expression("counter")


def limit_packets(count: int) -> bytes:
    """limit rate 1/hour burst COUNT packets"""
    rate = attribute(_LIMIT_RATE, (1).to_bytes(8)), attribute(_LIMIT_UNIT, (3600).to_bytes(8))
    return _expression("limit", *rate, _number(_LIMIT_BURST, count))


def set_label(label: bytes) -> bytes:
    """ct label set LABEL"""
    load = _expression("immediate", _number(_IMMEDIATE_DREG, _REG_1), _data(_IMMEDIATE_DATA, label))
    return load + _expression("ct", _number(_CT_KEY, _CT_KEY_LABELS), _number(_CT_SREG, _REG_1))


def change_mark(bits: int, *, is_set: bool) -> bytes:
    """meta mark set meta mark | BITS, or & ~BITS"""
    changed = _mask(struct.pack("=i", ~bits), struct.pack("=I", bits if is_set else 0))
    store = _expression("meta", _number(_META_KEY, _META_MARK), _number(_META_SREG, _REG_1))
    return _load_meta(_META_MARK) + changed + store


def accept() -> bytes:
    return _decide(_ACCEPT)


def leave_chain() -> bytes:
    """return"""
    return _decide(_RETURN)


def count_and_drop() -> bytes:
    return count_packets() + _decide(_DROP)


def jump(chain: str) -> bytes:
    return _decide(_JUMP, encode_text(_VERDICT_CHAIN, chain))


def go_to(chain: str) -> bytes:
    return _decide(_GOTO, encode_text(_VERDICT_CHAIN, chain))


def _decide(code: int, chain: bytes = b"") -> bytes:
    verdict = nested(_DATA_VERDICT, _number(_VERDICT_CODE, code), chain)
    return _expression("immediate", _number(_IMMEDIATE_DREG, _REG_VERDICT), nested(_IMMEDIATE_DATA, verdict))


def _match_meta(key: int, value: bytes, comparison: Comparison = Comparison.EQUAL) -> bytes:
    return _load_meta(key) + compare(value, comparison)


def _load_meta(key: int, register: int = _REG_1) -> bytes:
    return _expression("meta", _number(_META_DREG, register), _number(_META_KEY, key))


def _load(header: int, field: tuple[int, int], register: int = _REG_1) -> bytes:
    offset, length = field
    place = _number(_PAYLOAD_BASE, header), _number(_PAYLOAD_OFFSET, offset), _number(_PAYLOAD_LEN, length)
    return _expression("payload", _number(_PAYLOAD_DREG, register), *place)


def _load_route(key: RouteKey, result: int) -> bytes:
    return _expression("fib", _number(_FIB_DREG, _REG_1), _number(_FIB_RESULT, result), _number(_FIB_FLAGS, key))


def _load_tracked(key: int) -> bytes:
    return _expression("ct", _number(_CT_DREG, _REG_1), _number(_CT_KEY, key))


def _choose_register(net: Network, *, is_second: bool) -> int:
    """Return the register to load into. The second part of a pair follows an address of the IP version of `net`."""
    if is_second:
        return _REG32_00 + net.max_prefixlen // 32
    return _REG_1


def _lack_bits(bits: bytes) -> bytes:
    return _mask(bits) + compare(bits, Comparison.NOT_EQUAL)


def _mask(bits: bytes, flipped: bytes = b"") -> bytes:
    """Return the expression that turns the loaded value into `(value & bits) ^ flipped`."""
    registers = _number(_BITWISE_SREG, _REG_1), _number(_BITWISE_DREG, _REG_1)
    operands = _data(_BITWISE_MASK, bits), _data(_BITWISE_XOR, flipped or bytes(len(bits)))
    return _expression("bitwise", *registers, _number(_BITWISE_LEN, len(bits)), *operands)


def _encode_name(interface: str) -> bytes:
    return os.fsencode(interface).ljust(_IFNAMSIZ, b"\0")


def _expression(name: str, *fields: bytes) -> bytes:
    return nested(_LIST_ELEM, encode_text(_EXPR_NAME, name), nested(_EXPR_DATA, *fields))


def _data(kind: int, value: bytes) -> bytes:
    return nested(kind, attribute(_DATA_VALUE, value))


def _number(kind: int, number: int) -> bytes:
    return attribute(kind, number.to_bytes(4, signed=True))
