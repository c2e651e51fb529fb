"""Parse and build DNS messages (RFC 1035, with the EDNS of RFC 6891) with dnspython, without I/O.

The data of a record never goes to dnspython's parsers. It imports those on first use, which the agent's sandbox
forbids, and caches every pair of class and type that a hostile server makes up.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from ipaddress import ip_address
from typing import Final, NamedTuple

from dns import flags, rcode, rdataclass, rdatatype, rrset
from dns.exception import DNSException, FormError
from dns.message import Message, from_wire, make_query, make_response
from dns.name import Name, from_text
from dns.rdata import GenericRdata
from dns.wire import Parser

from privhelper.bounds import Address

ADDRESS_TYPES: Final = {4: rdatatype.A, 6: rdatatype.AAAA}  # by IP version

_TTL_S: Final = 5  # short, because a node's address can change, and an answer costs next to nothing
_MAX_ANSWERS_READ: Final = 128  # a message has room for thousands, each with a name that is slow to decompress
_MAX_QUERY_RECORDS: Final = 4  # likewise; a real query has at most an SOA, an OPT and a signature
_UDP_PAYLOAD_BYTES: Final = 1232  # what fits into IPv6's smallest MTU
_QUESTION_COUNT: Final = slice(4, 6)
_HEADER_BYTES: Final = 12

_SOA_DATA: Final = b"\x09localhost\0\x06nobody\x07invalid\0" + struct.pack("!5I", 1, 3600, 1200, 604800, _TTL_S)
"""The server, mailbox, serial number and timers of a zone that only exists here, as in RFC 6303. The last number says
how long a negative answer may be cached."""


class Query(NamedTuple):
    """A standard query. `name` is in lower case, and has no final dot.

    `error` is FORMERR or BADVERS if the records after the question call for that response, and otherwise NOERROR.
    """

    name: str
    type: rdatatype.RdataType
    class_: rdataclass.RdataClass
    parsed: Message
    error: rcode.Rcode = rcode.NOERROR


class Response(NamedTuple):
    """A resolver's response, with the `addresses` in its answer section. After a failure, another may know better."""

    message: bytes
    is_failure: bool = False
    addresses: Sequence[Address] = ()
    has_alias: bool = False
    is_unknown_name: bool = False


class _Record(NamedTuple):
    type: int
    ttl: int
    data: bytes


def parse_query(message: bytes) -> Query | None:
    """Return the query, or None unless the message is a standard query with one well-formed, uncompressed question."""
    if int.from_bytes(message[_QUESTION_COUNT]) != 1:  # dnspython would spend half a second on 10,000 of them
        return None
    try:
        parsed = from_wire(message, question_only=True)
    except DNSException:
        return None

    (question,) = parsed.question
    if parsed.flags & flags.QR or parsed.opcode():  # a response, or an operation other than a query
        return None
    uncompressed_name = question.name.to_wire() or b""
    if not message.startswith(uncompressed_name, _HEADER_BYTES):  # the name in the message is compressed
        return None

    labels = question.name.labels[:-1]  # the last one is the root's, and empty
    name = b".".join(label.replace(b".", b"\\.") for label in labels)
    query = Query(name.lower().decode("latin-1"), question.rdtype, question.rdclass, parsed)

    try:
        edns_flags = _read_edns_flags(message)
    except DNSException:
        return query._replace(error=rcode.FORMERR)
    if edns_flags is None:
        return query

    parsed.use_edns(0, ednsflags=edns_flags & flags.DO)
    version = edns_flags >> 16 & 0xFF
    return query._replace(error=rcode.BADVERS) if version else query


def _read_edns_flags(message: bytes) -> int | None:
    """Return the version and flags in a query's OPT record, or None if it has none. Raises DNSException if it has
    several, or if its records are malformed."""
    parser = Parser(message)
    _, _, question_count, *record_counts = parser.get_struct("!6H")
    if sum(record_counts) > _MAX_QUERY_RECORDS:
        raise FormError

    records = _read_records(parser, question_count, sum(record_counts))
    edns_flags = [record.ttl for record in records if record.type == rdatatype.OPT]
    if len(edns_flags) > 1:
        raise FormError
    return edns_flags[0] if edns_flags else None


def parse_response(query: Query, message: bytes) -> Response | None:
    """Return the response, or None unless the message is a well-formed one to `query`."""
    parser = Parser(message)
    try:
        message_id, header_flags, question_count, answer_count, _, _ = parser.get_struct("!6H")
        is_response = bool(header_flags & flags.QR)
        if message_id != query.parsed.id or not is_response or question_count > 1:
            return None
        if header_flags & flags.TC:  # truncated, perhaps in the middle of a record; the client has to ask again anyway
            empty = _make_response(query)
            empty.flags |= flags.TC
            return Response(empty.to_wire())

        records = list(_read_records(parser, question_count, min(answer_count, _MAX_ANSWERS_READ)))
        addresses = [ip_address(record.data) for record in records if record.type in ADDRESS_TYPES.values()]
    except (DNSException, ValueError):
        return None

    code = rcode.from_flags(header_flags, 0)
    is_error = code not in (rcode.NOERROR, rcode.NXDOMAIN)

    # An empty answer that is neither authoritative nor from a recursive server only means "ask somebody else".
    is_empty_answer = code == rcode.NOERROR and not records
    is_authoritative_or_recursive = bool(header_flags & (flags.AA | flags.RA))
    is_referral = is_empty_answer and not is_authoritative_or_recursive

    return Response(
        message,
        is_failure=is_error or is_referral,
        addresses=addresses,
        has_alias=any(record.type == rdatatype.CNAME for record in records),
        is_unknown_name=code == rcode.NXDOMAIN,
    )


def _read_records(parser: Parser, question_count: int, record_count: int) -> Iterator[_Record]:
    """Skip the questions, and yield the records that follow. Raises DNSException for a bad one."""
    for _ in range(question_count):
        parser.get_name(decompress=True)
        parser.get_struct("!2H")  # type and class
    for _ in range(record_count):
        parser.get_name(decompress=True)
        kind, _class, ttl, length = parser.get_struct("!2HIH")
        yield _Record(kind, ttl, parser.get_bytes(length))


def encode_query(name: str, version: int = 4, number: int = 0) -> bytes:
    """Return a query with the id `number` for the address of `name`, or no bytes if that is not a valid name."""
    try:
        return make_query(Name(f"{name}.".split(".")), ADDRESS_TYPES[version], id=number).to_wire()
    except DNSException:
        return b""


def encode_response(
    query: Query, code: rcode.Rcode = rcode.NOERROR, addresses: Sequence[Address] = (), *, zone: str | None = None
) -> bytes:
    """Return a response with `addresses`, which must be of the type asked for.

    With a `zone`, where "" is the root, the response is authoritative. If it has no addresses, it then has the zone's
    SOA record, without which a client can't cache it (RFC 2308).
    """
    response = _make_response(query)
    response.set_rcode(code)
    if zone is not None:
        response.flags |= flags.AA

    if addresses:
        records = [GenericRdata(query.class_, query.type, address.packed) for address in addresses]
        response.answer.append(rrset.from_rdata_list(response.question[0].name, _TTL_S, records))
    elif zone is not None:
        soa = rrset.from_rdata(from_text(f"{zone}."), _TTL_S, GenericRdata(rdataclass.IN, rdatatype.SOA, _SOA_DATA))
        is_asked_for = query.type == rdatatype.SOA and query.name == zone
        section = response.answer if is_asked_for else response.authority
        section.append(soa)
    return response.to_wire(want_shuffle=False)


def encode_pointer(query: Query, name: str) -> bytes:
    """Return the authoritative response that gives `name` as the result of a reverse lookup."""
    response = _make_response(query)
    response.flags |= flags.AA
    record = GenericRdata(query.class_, rdatatype.PTR, from_text(name).to_wire() or b"")
    response.answer.append(rrset.from_rdata(response.question[0].name, _TTL_S, record))
    return response.to_wire()


def _make_response(query: Query) -> Message:
    """Return an empty response. It has an OPT record if the query has one, and repeats its DO flag (RFC 3225)."""
    response = make_response(query.parsed, recursion_available=True)
    if query.parsed.edns >= 0:
        response.use_edns(0, ednsflags=query.parsed.ednsflags, payload=_UDP_PAYLOAD_BYTES)
    return response
