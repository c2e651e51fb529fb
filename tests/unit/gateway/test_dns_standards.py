"""The name server's own replies follow RFC 6891 (EDNS), RFC 2308 (negative answers) and RFC 9462 (resolver.arpa)."""

from __future__ import annotations

from ipaddress import ip_address

import pytest
from dns import flags, rcode, rdatatype
from dns.edns import GenericOption, OptionType
from dns.message import Message, from_wire, make_query

from wesher.common.dns.messages import parse_query, parse_response
from wesher.gateway.names.answers import Directory, answer, encode_addresses

NAMES = Directory({"db1.mesh": ip_address("10.0.0.1")})


def ask(message: Message | bytes) -> Message:
    query = parse_query(message if isinstance(message, bytes) else message.to_wire())
    assert query is not None
    response = answer(query, NAMES, has_exit=True)
    assert response is not None, "the query would be forwarded"
    return from_wire(response)


def test_only_a_query_with_edns_gets_a_response_with_edns() -> None:
    assert ask(make_query("db1.mesh", "A")).edns == -1

    cookie = GenericOption(OptionType.COOKIE, b"12345678")
    response = ask(make_query("db1.mesh", "A", use_edns=0, options=[cookie], want_dnssec=True))
    assert (response.edns, response.ednsflags, list(response.options)) == (0, flags.DO, [])
    assert str(response.answer[0][0]) == "10.0.0.1"


@pytest.mark.parametrize("name", ["db1.mesh", "example.org"])
def test_a_later_version_of_edns_is_refused(name: str) -> None:
    response = ask(make_query(name, "A", use_edns=1))
    assert (response.rcode(), response.edns, response.answer) == (rcode.BADVERS, 0, [])


def test_a_second_or_incomplete_opt_record_is_a_format_error() -> None:
    message = make_query("db1.mesh", "A", use_edns=0).to_wire()
    twice = message[:11] + b"\2" + message[12:] + message[-11:]
    assert ask(twice).rcode() == ask(message[:-1]).rcode() == rcode.FORMERR


@pytest.mark.parametrize(
    ("name", "kind", "code", "zone"),
    [
        ("nobody.mesh", "A", rcode.NXDOMAIN, "mesh."),
        ("db1.mesh", "AAAA", rcode.NOERROR, "mesh."),
        ("mesh", "A", rcode.NOERROR, "mesh."),
        ("nobody", "A", rcode.NXDOMAIN, "."),
        ("example.org", "AAAA", rcode.NOERROR, "."),
        ("2.0.0.10.in-addr.arpa", "PTR", rcode.NXDOMAIN, "in-addr.arpa."),
        ("_dns.resolver.arpa", "SVCB", rcode.NOERROR, "resolver.arpa."),
        ("Resolver.ARPA", "PTR", rcode.NOERROR, "resolver.arpa."),
    ],
)
def test_a_negative_answer_can_be_cached_for_five_seconds(name: str, kind: str, code: int, zone: str) -> None:
    response = ask(make_query(name, kind))
    (soa,) = response.authority
    assert (response.rcode(), response.answer, bool(response.flags & flags.AA)) == (code, [], True)
    assert (str(soa.name).lower(), soa.rdtype, soa.ttl, soa[0].minimum) == (zone, rdatatype.SOA, 5, 5)


def test_the_domain_has_the_soa_record_that_its_negative_answers_show() -> None:
    assert ask(make_query("mesh", "SOA")).answer == ask(make_query("nobody.mesh", "A")).authority


def test_the_longest_response_fits_into_512_bytes() -> None:
    name = ".".join(["a" * 63] * 3 + ["a" * 61])
    query = parse_query(make_query(name, "AAAA", use_edns=0).to_wire())
    assert query is not None
    assert len(encode_addresses(query, [ip_address(f"2001:db8::{number}") for number in range(20)])) <= 512


def test_a_truncated_response_keeps_its_edns() -> None:
    message = make_query("example.org", "A", use_edns=0).to_wire()
    query = parse_query(message)
    assert query is not None
    response = parse_response(query, message[:2] + b"\x83\x80" + message[4:])
    assert response is not None
    assert from_wire(response.message).edns == 0
