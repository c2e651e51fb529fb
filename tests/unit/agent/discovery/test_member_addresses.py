"""The addresses at which a member may be reached."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_address, ip_network

import pytest

from tests.unit.agent.mesh import members
from wesher.agent.discovery import member_addresses
from wesher.agent.discovery.member_addresses import MemberAddresses
from wesher.agent.swim.member import Identity
from wesher.common.metadata.node import AddressClaim, decode, encode

META = decode(members.metadata("b", claim=AddressClaim(0, 1)))
PUBLIC, FORMER, IPV6 = map(ip_address, ("44.0.0.2", "44.0.0.3", "2a01:4f8::2"))


@pytest.fixture(autouse=True)
def host_addresses(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    addresses: list[object] = []
    monkeypatch.setattr(member_addresses, "is_of_this_host", addresses.__contains__)
    monkeypatch.setattr(member_addresses, "is_broadcast", lambda _: False)
    return addresses


def is_tried(local: str, own: str, *accepted: str) -> bool:
    """Return whether a hidden node with the address `own` looks for a hidden member at its `local` address."""
    identity = Identity("me", bytes(4), 7946, local_ip=ip_address(own), is_hidden=True)
    metadata = encode(replace(META, local_addr=ip_address(local)))
    return bool(MemberAddresses(identity, map(ip_network, accepted)).list(META.overlay_addr, metadata, None))


@pytest.mark.parametrize(
    ("own", "local", "expected"),
    [
        ("192.168.1.10", "192.168.1.11", True),
        ("192.168.1.10", "10.0.0.5", True),
        ("192.168.1.10", "192.168.1.10", False),  # another network with the same numbers
        ("84.57.3.10", "84.57.3.11", True),
        ("84.57.3.10", "84.57.4.10", False),  # both have firewalls, which pings open, but tunnels do not
        ("192.168.1.10", "fd00::1", False),
    ],
)
def test_a_neighbour_has_a_private_address_or_is_on_this_link(
    own: str, local: str, expected: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("wesher.agent.discovery.member_addresses.find_source_address", lambda _: None)  # no IPv6 route
    assert is_tried(local, own) is expected


@pytest.mark.parametrize("own", ["10.0.0.5", "2a01:4f8:3::b"])
def test_a_member_is_not_looked_for_at_this_hosts_other_address(
    own: str, host_addresses: list[object], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two homes often have the same numbers. The helper would refuse the peer, which then gets no relay either."""
    host_addresses.append(ip_address("192.168.1.11"))
    monkeypatch.setattr(member_addresses, "find_source_address", lambda _: host_addresses[0])
    assert (is_tried("192.168.1.11", own), is_tried("192.168.1.12", own)) == (False, True)


@pytest.mark.parametrize(("own", "expected"), [("192.168.1.10", False), ("192.168.7.10", True)])
def test_a_member_in_an_accepted_network_is_a_neighbour_only_of_hosts_there(own: str, expected: bool) -> None:
    """From elsewhere, it answers through a gateway. Its tunnel cannot go through another tunnel."""
    assert is_tried("192.168.7.11", own, "192.168.7.0/24") is expected


@pytest.mark.parametrize(
    ("own", "routed", "expected"),
    [
        ("192.168.1.10", {4, 6}, [ip_address("192.168.1.11"), PUBLIC, IPV6, FORMER]),
        ("84.57.3.10", {4}, [PUBLIC, FORMER]),
        ("2a01:4f8:9::1", {6}, [IPV6]),
    ],
)
def test_only_addresses_with_a_route_are_listed_and_the_nearest_comes_first(
    own: str, routed: set[int], expected: list[object], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(member_addresses, "find_source_address", lambda ip: ip if ip.version in routed else None)
    metadata = encode(replace(META, local_addr=ip_address("192.168.1.11"), alternate_addr=IPV6))
    assert MemberAddresses(Identity("me", ip_address(own).packed, 7946)).list(PUBLIC, metadata, FORMER) == expected


def test_a_hidden_member_has_no_alternate_address() -> None:
    addresses = MemberAddresses(Identity("me", ip_address("192.168.1.5").packed, 7946))
    assert addresses.list(META.overlay_addr, encode(replace(META, alternate_addr=PUBLIC)), None) == []
