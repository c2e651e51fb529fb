"""Parse and build DNS messages (RFC 1035) with dnspython, without I/O.

The data of a record never goes to dnspython's parsers. It imports those on first use, which the agent's sandbox
forbids, and caches every pair of class and type that a hostile server makes up.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from ipaddress import ip_address
from typing import Final, NamedTuple

from dns import flags, rcode, rdataclass, rdatatype, rrset
from dns.exception import DNSException
from dns.message import Message, from_wire, make_query, make_response
from dns.name import Name
from dns.rdata import GenericRdata
from dns.wire import Parser

from privhelper.addressing import Address

ADDRESS_TYPES: Final = {4: rdatatype.A, 6: rdatatype.AAAA}  # by IP version

_TTL_S: Final = 5  # short, because a node's address can change, and an answer costs next to nothing
_MAX_ANSWERS_READ: Final = 128  # a message has room for thousands, each with a name that is slow to decompress
_QUESTION_COUNT: Final = slice(4, 6)
_HEADER_BYTES: Final = 12


class Query(NamedTuple):
    """A standard query. `name` is in lower case, and has no final dot."""

    name: str
    type: rdatatype.RdataType
    class_: rdataclass.RdataClass
    parsed: Message


class Response(NamedTuple):
    """A resolver's response, with the `addresses` in its answer section. After a failure, another may know better."""

    message: bytes
    is_failure: bool = False
    addresses: Sequence[Address] = ()
    has_alias: bool = False
    is_unknown_name: bool = False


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
    return Query(name.lower().decode("latin-1"), question.rdtype, question.rdclass, parsed)


def parse_response(query: Query, message: bytes) -> Response | None:
    """Return the response, or None unless the message is a well-formed one to `query`."""
    parser = Parser(message)
    try:
        message_id, header_flags, question_count, answer_count, _, _ = parser.get_struct("!6H")
        is_response = bool(header_flags & flags.QR)
        if message_id != query.parsed.id or not is_response or question_count > 1:
            return None
        if header_flags & flags.TC:  # truncated, perhaps in the middle of a record; the client has to ask again anyway
            return Response(encode_response(query, flags.TC))

        records = list(_read_answers(parser, question_count, answer_count))
        addresses = [ip_address(data) for kind, data in records if kind in ADDRESS_TYPES.values()]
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
        has_alias=any(kind == rdatatype.CNAME for kind, _ in records),
        is_unknown_name=code == rcode.NXDOMAIN,
    )


def _read_answers(parser: Parser, question_count: int, answer_count: int) -> Iterator[tuple[int, bytes]]:
    """Yield the type and the data of the first records in the answer section. Raises DNSException for a bad one."""
    for _ in range(question_count):
        parser.get_name(decompress=True)
        parser.get_struct("!2H")  # type and class
    for _ in range(min(answer_count, _MAX_ANSWERS_READ)):
        parser.get_name(decompress=True)
        kind, _class, _ttl, length = parser.get_struct("!2HIH")
        yield kind, parser.get_bytes(length)


def encode_query(name: str, version: int = 4, number: int = 0) -> bytes:
    """Return a query with the id `number` for the address of `name`, or no bytes if that is not a valid name."""
    try:
        return make_query(Name(f"{name}.".split(".")), ADDRESS_TYPES[version], id=number).to_wire()
    except DNSException:
        return b""


def encode_response(query: Query, flags_and_code: int, addresses: Sequence[Address] = ()) -> bytes:
    """Return a response with `addresses`, which must be of the type asked for."""
    response = make_response(query.parsed, recursion_available=True)
    response.flags |= flags_and_code
    records = [GenericRdata(query.class_, query.type, address.packed) for address in addresses]
    if records:
        response.answer.append(rrset.from_rdata_list(response.question[0].name, _TTL_S, records))
    return response.to_wire(want_shuffle=False)
