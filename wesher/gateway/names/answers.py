"""Decide what to do with a guest's DNS query (RFC 1035): answer it here, or leave it to this host's resolvers."""

from __future__ import annotations

import struct
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from ipaddress import ip_address
from typing import Final, NamedTuple

from privhelper.addressing import Address, Network
from wesher.gateway.guests import DOMAIN

_TTL_S: Final = 5
"""Short, because a node's address can change, and an answer costs next to nothing."""

_HEADER: Final = struct.Struct("!6H")  # id, flags, and the number of entries in each of the four sections
_TYPE_AND_CLASS: Final = struct.Struct("!2H")
_RECORD: Final = struct.Struct("!3HIH")  # name, type, class, TTL, length of the data
_AFTER_NAME: Final = struct.Struct("!2HIH")  # the same, after a name of any length
_POINTER: Final = 0xC0  # in the first byte of a label: the rest of the name is elsewhere in the message
_NAME_OF_QUESTION: Final = _POINTER << 8 | _HEADER.size
_MAX_LABEL_BYTES: Final = 63
_MAX_NAME_BYTES: Final = 255
_MAX_ADDRESSES: Final = 8  # with the longest name, as many fit into the 512 bytes that every client accepts

_RESPONSE: Final = 0x8000
_OPCODE: Final = 0x7800
_AUTHORITATIVE: Final = 0x0400
_TRUNCATED: Final = 0x0200
_RECURSION_DESIRED: Final = 0x0100
_RECURSION_AVAILABLE: Final = 0x0080
_CODE: Final = 0x000F
_NOERROR: Final = 0
_SERVFAIL: Final = 2
_NXDOMAIN: Final = 3
_REFUSED: Final = 5

_CLASS_IN: Final = 1
_ADDRESS_TYPES: Final = {4: 1, 6: 28}  # A and AAAA, by IP version
_CNAME: Final = 5
_PTR: Final = 12
_BULK_TYPES: Final = range(251, 256)  # IXFR, AXFR, MAILB, MAILA and ANY

Names = Mapping[str, Address]
"""Overlay addresses by name, in lower case and without a final dot."""


class Query(NamedTuple):
    """A standard query. `name` is in lower case, and `question` is that section as the guest has sent it."""

    id: int
    flags: int
    name: str
    type: int
    class_: int
    question: bytes


class Response(NamedTuple):
    """A resolver's response, with the `addresses` in its answer section. After a failure, another may know better."""

    message: bytes
    is_failure: bool = False
    addresses: Sequence[Address] = ()
    has_alias: bool = False


def parse_hosts(text: str, interface: str) -> dict[str, Address]:
    """Return the nodes that the helper of `interface` has written into a hosts file, and none of the other lines."""
    nodes = {}
    for line in text.split("\n"):
        if line.endswith(f"\t# ! managed automatically by wesher interface {interface}"):
            with suppress(ValueError):  # the helper has disabled the line with a `#`
                address, name, _ = line.split("\t")
                nodes[name.lower()] = ip_address(address)
    return nodes


def add_aliases(nodes: Names) -> Names:
    """Also list each node as `db1` and `db1.mesh`, whatever domain its name has. If several have the same first label,
    the one with the fewest labels gets these, and a node's full name always stays its own."""
    names = dict(nodes)
    for name in sorted(nodes, key=lambda name: (name.count("."), name)):
        label, _, _ = name.partition(".")
        for alias in (label, f"{label}.{DOMAIN}"):
            names.setdefault(alias, nodes[name])
    return names


def select_names(names: Names, reach: Collection[Network]) -> Names:
    """Leave out the full names of nodes outside a guest's `reach`. In public DNS, these may lead to a website."""
    return {
        name: address
        for name, address in names.items()
        if name.partition(".")[2] in ("", DOMAIN) or any(address in network for network in reach)
    }


def parse_query(message: bytes) -> Query | None:
    """Return the query, or None unless the message is a standard query with one well-formed question."""
    labels, at = [], _HEADER.size
    try:
        number, flags, questions, *_ = _HEADER.unpack_from(message)
        while 0 < (length := message[at]) <= _MAX_LABEL_BYTES:
            labels.append(message[at + 1 : at + 1 + length].lower().decode("latin-1").replace(".", "\\."))
            at += 1 + length
        kind, class_ = _TYPE_AND_CLASS.unpack_from(message, at + 1)
    except (IndexError, struct.error):
        return None
    if flags & (_RESPONSE | _OPCODE) or questions != 1 or length != 0 or at - _HEADER.size >= _MAX_NAME_BYTES:
        return None
    return Query(number, flags, ".".join(labels), kind, class_, message[_HEADER.size : at + 1 + _TYPE_AND_CLASS.size])


def answer(query: Query, names: Names) -> bytes | None:
    """Return the response, or None if the query is for the resolvers.

    They get no name under `mesh`, which would tell strangers about the nodes. Nor are they asked for the address of a
    name without a domain, or for the name of a private address, which systemd-resolved and dnsmasq would look up in the
    operator's own hosts lines. They take our queries for this host's, so they might even allow a zone transfer.
    """
    if query.class_ != _CLASS_IN or query.type in _BULK_TYPES:
        return _encode_response(query, _REFUSED)
    if query.type == _PTR and query.name.endswith((".arpa", ".ip6.int")) and not _is_public_pointer(query.name):
        return _encode_response(query, _AUTHORITATIVE | _NXDOMAIN)
    address = names.get(query.name)
    if address is not None:
        return encode_addresses(query, [address])
    if query.name == DOMAIN:
        return _encode_response(query, _AUTHORITATIVE)
    if query.name.endswith(f".{DOMAIN}") or ("." not in query.name and query.type in _ADDRESS_TYPES.values()):
        return _encode_response(query, _AUTHORITATIVE | _NXDOMAIN)
    return None


def _is_public_pointer(name: str) -> bool:
    """Return whether this is the reverse name of a public address, in its usual spelling. Resolvers accept others."""
    parts = name.split(".")[-3::-1]
    try:
        address = ip_address(".".join(parts) if name.endswith(".in-addr.arpa") else int("".join(parts), 16))
    except ValueError:
        return False
    return address.is_global and address.reverse_pointer == name


def parse_response(query: Query, message: bytes) -> Response | None:
    """Return the response, or None unless the message is a well-formed one to `query`."""
    try:
        number, flags, questions, answers, _, _ = _HEADER.unpack_from(message)
        if number != query.id or not flags & _RESPONSE:
            return None
        if flags & _TRUNCATED:  # it may end in the middle of a record, and the guest has to ask again anyway
            return Response(_encode_response(query, _TRUNCATED))
        records = [*_read_answers(message, questions, answers)]
        addresses = [ip_address(data) for kind, data in records if kind in _ADDRESS_TYPES.values()]
    except (IndexError, ValueError, struct.error):
        return None
    is_referral = not records and not flags & (_AUTHORITATIVE | _RECURSION_AVAILABLE)  # "ask somebody else"
    is_failure = is_referral if flags & _CODE == _NOERROR else flags & _CODE != _NXDOMAIN
    return Response(message, is_failure, addresses, any(kind == _CNAME for kind, _ in records))


def _read_answers(message: bytes, questions: int, answers: int) -> Iterator[tuple[int, bytes]]:
    """Yield the type and the data of each record in the answer section. Raises IndexError or struct.error."""
    at = _HEADER.size
    for _ in range(questions):
        at = _skip_name(message, at) + _TYPE_AND_CLASS.size
    for _ in range(answers):
        at = _skip_name(message, at)
        kind, _, _, length = _AFTER_NAME.unpack_from(message, at)
        at += _AFTER_NAME.size + length
        yield kind, message[at - length : at]


def _skip_name(message: bytes, at: int) -> int:
    while 0 < message[at] < _POINTER:
        at += 1 + message[at]
    return at + (2 if message[at] else 1)


def is_host_only(address: Address, unreachable: Collection[Address] = ()) -> bool:
    """Return whether the address would lead a guest to itself or nowhere. `unreachable` are this host's addresses
    outside the guest's reach. 0.0.0.0 doesn't count: it is how a blocked name looks from everywhere."""
    return address.is_loopback or address.is_link_local or (address in unreachable and not address.is_global)


def encode_addresses(query: Query, addresses: Sequence[Address]) -> bytes:
    """Return a response with those of `addresses` that are of the type asked for, which may be none."""
    fitting = [address.packed for address in addresses if _ADDRESS_TYPES[address.version] == query.type]
    records = [_RECORD.pack(_NAME_OF_QUESTION, query.type, _CLASS_IN, _TTL_S, len(data)) + data for data in fitting]
    return _encode_response(query, _AUTHORITATIVE, *records[:_MAX_ADDRESSES])


def encode_failure(query: Query) -> bytes:
    """Return the response for when no resolver has answered."""
    return _encode_response(query, _SERVFAIL)


def encode_query(name: str, version: int = 4) -> bytes:
    """Return a query for the address of `name`. Its id is fixed, so it is only fit for asking this host."""
    labels = b"".join(bytes([len(label)]) + label for label in name.encode("ascii").split(b"."))
    question = labels + b"\0" + _TYPE_AND_CLASS.pack(_ADDRESS_TYPES[version], _CLASS_IN)
    return _HEADER.pack(0, _RECURSION_DESIRED, 1, 0, 0, 0) + question


def _encode_response(query: Query, flags: int, *records: bytes) -> bytes:
    flags |= _RESPONSE | _RECURSION_AVAILABLE | query.flags & _RECURSION_DESIRED
    return b"".join((_HEADER.pack(query.id, flags, 1, len(records), 0, 0), query.question, *records))
