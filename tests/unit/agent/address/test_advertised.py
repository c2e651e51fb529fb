"""The address that a node announces at its start. It leads to the contacts, or to the members of the last run."""

from __future__ import annotations

import asyncio
import socket
from ipaddress import ip_address
from types import SimpleNamespace
from typing import cast

import pytest

from tests.unit.agent.configs import config
from wesher.agent.address import advertised
from wesher.agent.address.advertised import resolve_contacts
from wesher.common.address import lookup
from wesher.common.address.bind import encode_address
from wesher.common.address.lookup import choose_advertised_address, find_fixed_address
from wesher.common.config.options import Contact
from wesher.common.host.addresses import InterfaceAddress, InterfaceKind, InterfaceReader
from wesher.common.metadata.node import MetaFormat
from wesher.common.state.saved_state import SavedLocalNode, SavedNode, SavedState
from wesher.common.wire.endpoint import Endpoint, make_endpoint

GUESS = "192.168.1.10"
ROUTES = {  # each member, and the source address of packets to it
    "192.168.1.1": GUESS,
    "10.1.0.1": "10.1.0.10",
    "2a01:4f8::1": "2a01:4f8::10",
    "2a01:db8::1": "2a01:4f8::10",
    "172.17.0.2": "172.17.0.1",
}


def make_host() -> InterfaceReader:
    """Return a host with these source addresses. The interface of docker has the last one."""
    found = [InterfaceAddress("eth0", ip_address(text), 24) for text in (GUESS, "10.1.0.10", "2a01:4f8::10")]
    found.append(InterfaceAddress("docker0", ip_address("172.17.0.1"), 16, InterfaceKind.GUESTS))
    return cast("InterfaceReader", SimpleNamespace(read=lambda: found))


@pytest.fixture(autouse=True)
def _kernel(monkeypatch):
    ours = {ip_address(source) for source in ROUTES.values()}
    routes = {ip_address(target): ip_address(source) for target, source in ROUTES.items()}
    monkeypatch.setattr(lookup, "find_source_address", routes.get)
    monkeypatch.setattr(lookup, "find_default_route_sources", lambda: [ip_address(GUESS)])
    monkeypatch.setattr(advertised, "is_of_this_host", ours.__contains__)


def choose_address(contacts=(), saved=(), before="", **changes) -> str:
    """Return the announced address as text, if the first guess is 192.168.1.10."""
    settings = {"advertised_addr": encode_address(ip_address(GUESS)), **changes}
    own = SavedLocalNode("a", 1, 0, 1, before)
    nodes = tuple(SavedNode(f"n{number}", address, None) for number, address in enumerate(saved))
    endpoints = [Endpoint(ip_address(contact), 0) for contact in contacts]
    options, saved_state, host = config(**settings), SavedState(bytes(32), nodes, own), make_host()
    fixed = find_fixed_address(options, host, saved_state)
    found, _ = fixed or choose_advertised_address(options, host, saved_state, endpoints)
    return str(make_endpoint(found, 0).ip)


@pytest.mark.covers("C-67")
@pytest.mark.parametrize(
    ("contacts", "saved", "expected"),
    [
        ([], [], GUESS),
        (["10.1.0.1"], [], "10.1.0.10"),
        (["10.1.0.1"], ["192.168.1.1", "192.168.1.1"], "10.1.0.10"),
        ([], ["10.1.0.1"], "10.1.0.10"),
        (["2a01:db8::1"], [], "2a01:4f8::10"),
        (["2a01:4f8::1", "10.1.0.1"], [], "10.1.0.10"),  # one name with addresses of both kinds
        ([], ["2a01:4f8::1", "2a01:4f8::1", "10.1.0.1"], "10.1.0.10"),  # some members may have no IPv6
        (["172.17.0.2"], [], GUESS),  # a container of this host
        (["198.51.100.1"], [], GUESS),  # no route
    ],
)
def test_a_node_announces_the_address_that_leads_to_its_contacts_or_saved_members(contacts, saved, expected):
    """If no address leads to them, the first guess stays."""
    assert choose_address(contacts, saved) == expected


def test_an_ipv4_guess_stays_if_the_contact_is_an_ipv6_neighbour():
    """Some members may have no IPv6. An IPv6 guess is replaced by the address that leads to the contact."""
    assert choose_address(["2a01:4f8::1"]) == GUESS
    assert choose_address(["2a01:4f8::1"], advertised_addr=ip_address("fd00::10").packed) == "2a01:4f8::10"


def test_a_restarted_node_keeps_the_address_that_the_members_know():
    """The host must still have this address, and the node must be allowed to announce it."""
    assert choose_address(["192.168.1.1"], before="10.1.0.10") == "10.1.0.10"
    assert choose_address(["192.168.1.1"], before="10.9.9.9") == GUESS
    assert choose_address(["192.168.1.1"], before="172.17.0.1") == GUESS


@pytest.mark.covers("C-96")
def test_a_node_keeps_the_address_of_the_go_wesher_before_it():
    """The members know the node by the address that the Go wesher has guessed, whichever address leads to them."""
    members = (SavedNode("n0", "10.1.0.1", None),)
    after_go, after_join = (SavedState(bytes(32), members, None, form) for form in (MetaFormat.V02, None))
    guessed = config(advertised_addr=encode_address(ip_address(GUESS)))
    assert find_fixed_address(guessed, make_host(), after_go) == (
        guessed.advertised_addr,
        "the Go wesher advertised this address",
    )
    assert find_fixed_address(guessed, make_host(), after_join) is None  # `wesher join` has written this state


@pytest.mark.parametrize("changes", [{"is_advertised_addr_automatic": False}, {"bind_iface": "eth0"}])
def test_an_address_or_interface_from_the_user_has_priority(changes):
    """The contacts and the former address do not matter then."""
    given = ip_address("192.0.2.9").packed
    assert choose_address(["10.1.0.1"], before="10.1.0.10", advertised_addr=given, **changes) == "192.0.2.9"


def test_contacts_that_resolve_in_time_are_used(monkeypatch):
    """A name that cannot be resolved is skipped. After the time limit, the start continues without the other names."""
    monkeypatch.setattr(advertised, "RESOLVE_TIMEOUT_S", 0.05)

    async def getaddrinfo(host, port, **_):
        match host:
            case "missing":
                raise socket.gaierror
            case "a..b":
                raise UnicodeError
            case "slow":
                await asyncio.Event().wait()
        return [(2, 1, 6, "", ("192.0.2.1", port)), (10, 1, 6, "", ("fe80::1%eth0", port, 0, 2))]

    async def scenario():
        monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", getaddrinfo, raising=False)
        names = ("missing", "a..b", "there", "slow", "late")
        return await resolve_contacts(config(join=tuple(Contact(name, 0) for name in names)))

    assert asyncio.run(scenario()) == [Endpoint(ip_address("192.0.2.1"), 0), Endpoint(ip_address("fe80::1"), 0)]
