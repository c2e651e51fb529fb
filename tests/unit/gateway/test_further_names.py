"""What a guest gets for aliases, reverse lookups and split domains."""

from __future__ import annotations

import socket
from collections.abc import Sequence
from dataclasses import replace
from ipaddress import ip_address, ip_network

import pytest
from dns import message, rcode

from privhelper.bounds import Network
from wesher.common.config.names import parse_aliases, parse_split_dns
from wesher.common.dns import files
from wesher.common.dns.files import Resolver
from wesher.common.dns.messages import parse_query
from wesher.gateway.names import resolvers
from wesher.gateway.names.answers import Directory, add_short_names, answer

HUB, WEB, NAS = map(ip_address, ("10.70.0.1", "10.70.0.2", "192.168.7.20"))
OFFICE = ip_network("192.168.7.0/24")
CONTRACTOR = [ip_network("10.70.0.0/16")]
STAFF = [*CONTRACTOR, OFFICE]
DIRECTORY = Directory(
    add_short_names({"docs": WEB, "docs.mesh": WEB, "web1": WEB, "nas": NAS, "files": NAS}),
    parse_aliases(f"docs=web1,nas={NAS},files={NAS},absent=web2"),
    parse_split_dns("office.example=192.168.7.1,7.168.192.in-addr.arpa=192.168.7.1"),
    overlay_address=HUB,
)
NXDOMAIN = "NXDOMAIN"


def ask(name: str, reach: Sequence[Network], kind: str = "A") -> str | None:
    """Return the answer as dnspython reads it, or None if the query is for the resolvers."""
    query = parse_query(message.make_query(name, kind).to_wire())
    assert query is not None
    response = answer(query, DIRECTORY, reach)
    if response is None:
        return None
    parsed = message.from_wire(response)
    return parsed.answer[0][0].to_text() if parsed.answer else rcode.to_text(parsed.rcode())


def test_a_host_only_has_a_name_for_the_guests_whose_tunnel_leads_there() -> None:
    assert ask("nas", STAFF) == ask("NAS.mesh", STAFF) == str(NAS)
    assert ask("nas", CONTRACTOR) == ask("nas.mesh", CONTRACTOR) == ask("absent", STAFF) == NXDOMAIN
    assert ask("docs", CONTRACTOR) == str(WEB)


def test_a_reverse_lookup_gives_a_nodes_own_name_and_a_hosts_first_alias() -> None:
    assert ask(WEB.reverse_pointer, CONTRACTOR, "PTR") == "web1.mesh."
    assert ask(NAS.reverse_pointer, STAFF, "PTR") == "nas.mesh."
    assert ask(NAS.reverse_pointer, CONTRACTOR, "PTR") == ask("9.0.70.10.in-addr.arpa", STAFF, "PTR") == NXDOMAIN


def test_other_private_reverse_lookups_are_only_passed_on_in_a_split_domain() -> None:
    assert ask("30.7.168.192.in-addr.arpa", STAFF, "PTR") is None
    assert ask("30.7.168.192.in-addr.arpa", CONTRACTOR, "PTR") == NXDOMAIN
    assert ask("30.8.168.192.in-addr.arpa", STAFF, "PTR") == NXDOMAIN


STUB, UPSTREAM = Resolver("127.0.0.53"), Resolver("45.33.53.53")


@pytest.mark.parametrize(
    ("name", "reach", "directory", "servers"),
    [
        ("Printer.Office.example", STAFF, DIRECTORY, [Resolver("192.168.7.1", source=str(HUB))]),
        ("office.example", STAFF, replace(DIRECTORY, direct_subnets=[OFFICE]), [Resolver("192.168.7.1")]),
        ("printer.office.example", STAFF, replace(DIRECTORY, overlay_address=None), []),
        ("printer.office.example", CONTRACTOR, DIRECTORY, [UPSTREAM]),
        ("backoffice.example", STAFF, DIRECTORY, [STUB]),
    ],
    ids=["tunnel", "gateway", "wesher is stopped", "no access to the office", "other domain"],
)
def test_who_is_asked_for_a_name_even_if_they_fail(
    name: str, reach: list[Network], directory: Directory, servers: list[Resolver], monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: list[Resolver] = []
    monkeypatch.setattr(resolvers, "ask_in_turn", lambda _query, _message, _kind, servers, _: asked.extend(servers))
    monkeypatch.setattr(files, "read_resolvers", lambda: [STUB])
    monkeypatch.setattr(files, "read_upstreams", lambda: [UPSTREAM])

    wire = message.make_query(name, "A").to_wire()
    response = resolvers.resolve(parse_query(wire), wire, socket.SOCK_DGRAM, reach, directory)
    assert (asked, message.from_wire(response).rcode()) == (servers, rcode.SERVFAIL)
