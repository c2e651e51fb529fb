"""What the guests' name server makes of the hosts file and of a query."""

from __future__ import annotations

import subprocess
import sys
from ipaddress import ip_address

import pytest
from hypothesis import given
from hypothesis import strategies as st

from privhelper.hosts import BANNER
from wesher.common.dns.files import parse_hosts
from wesher.common.dns.messages import encode_query, parse_query, parse_response
from wesher.gateway.names.answers import Directory, add_short_names, answer, encode_failure

DB, WEB = ip_address("10.0.0.1"), ip_address("10.0.0.2")
NAMES = Directory(add_short_names({"db1": DB, "mail.example.org": WEB}))
QUERY = encode_query("db1.mesh")


def ask(name: str, version: int = 4, *, has_exit: bool = False) -> tuple[int, int] | None:
    """Return the response code and the number of records, or None if the query is for the resolvers."""
    query = parse_query(encode_query(name, version))
    assert query is not None
    response = answer(query, NAMES, has_exit=has_exit)
    return None if response is None else (response[3] & 0xF, response[7])


def test_only_the_enabled_lines_of_this_mesh_are_nodes() -> None:
    banner = BANNER.decode()
    text = (
        f"192.0.2.1 secret\n10.0.0.1\tDB1\t{banner}wg\n#0.0.0.2\tgone\t{banner}wg\n10.0.0.3\tother\t{banner}wg2\n"
        f"10.0.0.4\thalf\t{banner[:20]}"
    )
    assert parse_hosts(text, "wg") == {"db1": DB}


def test_a_node_cannot_take_the_name_of_another_with_a_longer_one() -> None:
    names = add_short_names({"db1.a.corp.example": WEB, "db1.corp.example": DB})
    assert names == {"db1": DB, "db1.mesh": DB, "db1.corp.example": DB, "db1.a.corp.example": WEB}


def test_the_response_repeats_the_question_as_it_was_spelled() -> None:
    """Some resolvers randomize the case, and check it."""
    query = parse_query(bytes.fromhex("beef 0100 0001 0000 0000 0000") + b"\3Db1\4meSH\0\0\1\0\1")
    assert query is not None
    assert answer(query, NAMES) == (
        bytes.fromhex("beef 8580 0001 0001 0000 0000")
        + b"\3Db1\4meSH\0\0\1\0\1"
        + bytes.fromhex("c00c 0001 0001 00000005 0004 0a000001")
    )


def test_only_foreign_names_with_a_domain_go_to_the_resolvers() -> None:
    """A node without an IPv6 address must not be said not to exist, or the guest would discard the IPv4 one too."""
    assert (ask("db1"), ask("db1.mesh"), ask("db1.mesh", 6), ask("mesh")) == ((0, 1), (0, 1), (0, 0), (0, 0))
    assert ask("web1") == ask("web1.mesh") == ask("www.db1.mesh") == (3, 0)
    assert ask("example.org") is ask("db1.mesh.example.org") is ask("db1.notmesh") is None


def test_only_a_guest_with_an_exit_hears_that_a_server_has_no_ipv6_address() -> None:
    assert ask("example.org", 6, has_exit=True) == (0, 0)
    assert ask("example.org", 4, has_exit=True) is ask("example.org", 6) is None


@pytest.mark.parametrize(
    ("name", "kind", "class_", "code"),
    [
        ("printer", 255, 1, 5),  # ANY
        ("example.net", 252, 1, 5),  # AXFR
        ("example.net", 251, 1, 5),  # IXFR
        ("version.bind", 16, 3, 5),  # CHAOS
        ("20.1.168.192.in-addr.arpa", 12, 1, 3),
        ("20.1.168.0192.in-addr.arpa", 12, 1, 3),
        ("8.20.1.168.192.in-addr.arpa", 12, 1, 3),
        (ip_address("fd00::1").reverse_pointer, 12, 1, 3),
        ("80.80.33.45.in-addr.arpa", 12, 1, None),
        (ip_address("2600::1").reverse_pointer, 12, 1, None),
        ("_ipp._tcp.example.org", 12, 1, None),
    ],
)
def test_the_resolvers_are_not_asked_to_list_what_this_host_knows(
    name: str, kind: int, class_: int, code: int | None
) -> None:
    query = parse_query(encode_query(name)[:-4] + bytes([0, kind, 0, class_]))
    assert query is not None
    response = answer(query, NAMES)
    assert (response and response[3] & 0xF) == code


@pytest.mark.parametrize(
    "message",
    [
        QUERY[:-1],
        QUERY[:2] + b"\x81" + QUERY[3:],  # a response, which two servers would send back and forth
        QUERY[:2] + b"\x28" + QUERY[3:],  # an update, which the host's resolver might accept from its own address
        QUERY[:5] + b"\2" + QUERY[6:],
        QUERY[:12] + b"\xc0\x0c\0\1\0\1",
        QUERY[:12] + b"\xc0\x04\0\1\0\1",  # a name that points into the header
        QUERY[:12] + (b"\x3f" + b"a" * 63) * 4 + b"\0\0\1\0\1",
    ],
)
def test_anything_but_a_standard_query_is_ignored(message: bytes) -> None:
    assert parse_query(message) is None


@given(st.integers(0, len(QUERY)), st.binary(max_size=300), st.integers(0, len(QUERY)))
def test_any_bytes_are_ignored_or_get_a_response_that_fits_into_512_bytes(head: int, middle: bytes, tail: int) -> None:
    message = QUERY[:head] + middle + QUERY[tail:]
    if (query := parse_query(message)) is not None:
        response = answer(query, NAMES) or encode_failure(query)
        assert (response[:2], len(response) <= 512, parse_query(response)) == (message[:2], True, None)


def test_only_the_full_name_of_a_node_is_left_to_the_resolvers() -> None:
    assert ask("mail") == ask("mail.mesh") == (0, 1)
    assert ask("mail.example.org") is None


def test_a_truncated_response_stays_truncated_and_has_no_address() -> None:
    query = parse_query(QUERY)
    assert query is not None
    whole = answer(query, NAMES)
    assert whole is not None
    response = parse_response(query, whole[:2] + b"\x83" + whole[3:])
    assert response is not None
    assert (response.is_failure, response.message[2] & 0x02, DB.packed in response.message) == (False, 0x02, False)


@given(st.binary(max_size=100), st.integers(0, 3))
def test_any_bytes_from_a_resolver_are_ignored_or_read(records: bytes, count: int) -> None:
    query = parse_query(QUERY)
    assert query is not None
    message = QUERY[:2] + b"\x81\x80\0\1\0" + bytes([count]) + QUERY[8:] + records
    response = parse_response(query, message)
    assert response is None or all(address.packed in records for address in response.addresses)


def test_a_huge_response_is_passed_on_but_only_its_start_is_read() -> None:
    query = parse_query(QUERY)
    assert query is not None
    record = bytes.fromhex("c00c 0001 0001 00000005 0004 0a000001")
    message = bytes.fromhex("0000 8180 0001 0fa0 0000 0000") + QUERY[12:] + record * 4000
    response = parse_response(query, message)
    assert response is not None
    assert (response.message, len(response.addresses)) == (message, 128)


def test_no_type_of_record_makes_dnspython_import_a_module() -> None:
    """An import would kill the agent, once it is in its sandbox."""
    script = """
import os, sys
from wesher.common.dns.messages import encode_query, parse_query, parse_response
sys.addaudithook(lambda event, _: event in ("import", "open", "os.listdir") and os._exit(1))
query = parse_query(message := encode_query("example.org"))
for kind in range(300):
    for flags in ("8180", "8380"):
        record = f"c00c {kind:04x} 0001 00000005 0004 0a000001"
        assert parse_response(query, bytes.fromhex(f"0000 {flags} 0001 0001 {message[8:].hex()} {record}"))
"""
    subprocess.run([sys.executable, "-c", script], check=True)
