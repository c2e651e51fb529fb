"""The address that leads to the members, and the cases in which a node announces another one."""

from __future__ import annotations

from ipaddress import ip_address

import pytest

from wesher.agent.address.advertised import describe_address
from wesher.agent.swim.member import Identity
from wesher.common.address.choice import MAX_ROUTE_LOOKUPS, Host, choose_address, find_best_source
from wesher.common.wire.endpoint import Endpoint

OLD, NEW, OTHER = (ip_address(f"192.0.2.{number}") for number in (11, 12, 13))


def member(text: str) -> Endpoint:
    return Endpoint(ip_address(text), 7946)


A, B, C = member("192.0.2.21"), member("192.0.2.22"), member("198.51.100.3")


class FakeHost:
    """A host with its addresses, the best first, and with the source address for each member.

    A member has reached it at its announced address, unless a test says otherwise."""

    def __init__(self, *live: Endpoint, announced=OLD, remembered=()) -> None:
        self.live, self.remembered = list(live), list(remembered)
        self.usable = [announced]
        self.hidden = []
        self.is_held = True
        self.sources = {}
        self.lookups = []
        self.identity = Identity("a", announced.packed, 7946, is_reached=True)

    def set_source(self, source, *members: Endpoint) -> None:
        """Let packets to these members leave from `source`."""
        self.sources |= {endpoint.ip: source for endpoint in members}

    def find_source(self, target):
        self.lookups.append(target)
        return self.sources.get(target)

    def lose(self, *usable) -> None:
        """Replace all addresses by `usable`."""
        self.usable, self.is_held = list(usable), False

    def choose(self):
        """Return the address that takes the place of the announced one, or None."""
        direct = [address for address in self.usable if address not in self.hidden]
        host = Host(self.usable, direct or self.usable, self.find_source)
        return choose_address(describe_address(self.identity), host, self.live, self.remembered, is_held=self.is_held)


# --- the host has lost the announced address


def test_an_address_at_which_members_reach_the_host_is_kept():
    """Packets may leave from a new address, but this is no reason for a change."""
    host = FakeHost(A)
    host.usable = [NEW, OLD]
    host.set_source(NEW, A)
    assert host.choose() is None
    assert host.lookups == []


def test_a_host_without_any_address_keeps_the_old_one():
    """It may come back, and then nothing has changed."""
    host = FakeHost(A)
    host.lose()
    assert host.choose() is None


def test_the_new_address_is_the_one_that_leads_to_most_members():
    """Addresses with the IP version of the lost one have priority."""
    ipv6, ipv6_members = ip_address("fd00::9"), [member(f"fd00::{number}") for number in (1, 2, 3)]
    host = FakeHost(A, B, C, *ipv6_members)
    host.lose(OTHER, NEW, ipv6)
    host.set_source(NEW, A, B)
    host.set_source(OTHER, C)
    host.set_source(ipv6, *ipv6_members)
    assert host.choose() == NEW
    host.sources = {endpoint.ip: ipv6 for endpoint in ipv6_members}
    assert host.choose() == ipv6


def test_remembered_members_count_only_if_no_live_member_can_be_reached():
    """If no member can be reached, the best address of the host counts."""
    host = FakeHost(A, remembered=[B, C])
    host.lose(OLD.__class__("192.0.2.14"), NEW, OTHER)
    host.set_source(NEW, A)
    host.set_source(OTHER, B, C)
    assert host.choose() == NEW
    del host.sources[A.ip]
    assert host.choose() == OTHER
    host.sources.clear()
    assert host.choose() == ip_address("192.0.2.14")


def test_the_address_of_a_vpn_does_not_replace_a_lost_one():
    """A VPN for all traffic carries the packets to all members while the host has no better address."""
    host = FakeHost(A)
    host.lose(NEW, VPN)
    host.hidden = [VPN]
    host.set_source(VPN, A)
    assert host.choose() == NEW


def test_the_number_of_route_lookups_is_limited():
    """Each lookup needs a socket."""
    host = FakeHost(*(member(f"10.0.{number}.1") for number in range(100)))
    host.lose(NEW)
    host.choose()
    assert len(host.lookups) == MAX_ROUTE_LOOKUPS


# --- the announced address ends soon


IPV6, IPV4, NEXT, LOCAL6 = (ip_address(text) for text in ("2a01:4f8::10", "192.168.1.10", "2a01:db8::10", "fd00::10"))


def test_while_the_old_and_the_new_network_prefix_work_the_host_changes_its_address():
    """The old address is not usable any more, although members still reach the host there."""
    host = FakeHost(member("2a01:4f8::1"), announced=IPV6)
    host.usable = [NEXT]
    host.set_source(NEXT, *host.live)
    assert host.choose() == NEXT


def test_a_private_address_replaces_a_public_one_only_when_that_is_gone():
    """Members in other networks do not reach the private one."""
    host = FakeHost(member("2a01:4f8::1"), announced=IPV6)
    host.usable = [LOCAL6]
    host.set_source(LOCAL6, *host.live)
    assert host.choose() is None
    host.is_held = False
    assert host.choose() == LOCAL6


# --- no member has reached the host at the announced address


def make_unreached_host(*live: Endpoint) -> FakeHost:
    """Return a host with several addresses that has only guessed which one to announce."""
    host = FakeHost(*live)
    host.usable = [OLD, NEW, FAR, VPN]
    host.hidden = [VPN]
    host.identity.is_reached = False
    return host


FAR, VPN = ip_address("198.51.100.9"), ip_address("10.8.0.6")


def test_a_wrong_guess_is_corrected_by_the_first_member():
    """Packets to this member leave from another address. Before that, there is no reason for a change."""
    host = make_unreached_host()
    assert host.choose() is None
    host.live = [A]
    host.set_source(NEW, A)
    assert host.choose() == NEW


@pytest.mark.parametrize("source", [OLD, VPN])
@pytest.mark.parametrize("reached", [FAR, VPN])
def test_a_host_announces_the_address_at_which_members_reach_it(source, reached):
    """The routes do not show this address, because the default route may lead through a VPN."""
    host = make_unreached_host(A)
    host.set_source(source, A)
    host.identity.record_reached_at(reached)
    assert host.choose() == reached


@pytest.mark.parametrize(
    ("source", "reached_at", "expected"),
    [
        ("2a01:4f8::10", "2a01:4f8::abcd", "2a01:4f8::10"),  # another node has joined it at a temporary address
        ("192.0.2.12", "192.0.2.99", "192.0.2.12"),  # the address of a service can move to another machine
        ("192.0.2.11", "192.0.2.99", None),
    ],
)
def test_on_one_link_the_kernel_chooses_between_two_addresses(source, reached_at, expected):
    """If members reach one of them, they also reach the other."""
    host = make_unreached_host(A)
    host.usable += [ip_address(source), ip_address(reached_at)]
    host.set_source(ip_address(source), A)
    host.identity.record_reached_at(ip_address(reached_at))
    assert host.choose() == (expected and ip_address(expected))


def test_an_unusable_address_is_not_announced_even_if_members_reach_the_host_there():
    """For example, all machines of a load balancer have the address of the service."""
    host = make_unreached_host(A)
    host.set_source(OLD, A)
    host.identity.record_reached_at(OTHER)
    assert host.choose() is None


def test_behind_nat_a_vpn_that_starts_later_changes_nothing():
    """No member ever reaches the host at its address behind NAT."""
    host = make_unreached_host(A)
    host.set_source(VPN, A)
    assert host.choose() is None


# --- some members have no IPv6


def make_ipv6_host(*live: str) -> FakeHost:
    """Return a host that members reach by IPv6, and that also has an IPv4 address."""
    host = FakeHost(*map(member, live), announced=IPV6)
    host.usable = [IPV4, IPV6]
    for endpoint in host.live:
        host.set_source(IPV4 if endpoint.ip.version == 4 else IPV6, endpoint)
    return host


@pytest.mark.parametrize(
    ("live", "expected"),
    [
        (["192.168.1.1"], IPV4),
        (["192.168.1.1", "2a01:4f8::2"], IPV4),
        ([], None),
        (["2a01:4f8::2"], None),  # no member needs IPv4
        (["192.168.1.1", "2a01:db8::2"], None),  # the second member is on another link, and may not reach IPv4
        (["192.168.2.1"], None),
        (["203.0.114.1"], None),
    ],
)
def test_a_host_announces_ipv4_if_a_member_on_its_link_may_have_no_ipv6(live, expected):
    """Otherwise this member could not reach the host."""
    assert make_ipv6_host(*live).choose() == expected


def test_an_ipv4_address_at_which_no_member_reached_the_host_is_not_tried_again():
    """A firewall may let only IPv6 through."""
    host = make_ipv6_host("192.168.1.1")
    host.identity.change_address(IPV4.packed)
    host.identity.change_address(IPV6.packed)
    assert host.choose() is None
    host.identity.record_reached_at(IPV6)
    assert host.choose() is None


def test_an_ipv4_guess_stays_until_a_member_has_reached_the_host_only_by_ipv6():
    """The contact at the start is an IPv6 neighbour, which probably has IPv4 too."""
    host = make_ipv6_host("2a01:4f8::2")
    host.identity.change_address(IPV4.packed)
    assert host.choose() is None
    host.identity.record_reached_at(IPV6)
    assert host.choose() == IPV6


# --- the choice between several source addresses


@pytest.mark.parametrize(
    ("routes", "version", "best"),
    [
        ({"192.168.1.1": "192.168.1.9", "2a01::1": "2a01::9", "2a01::2": "2a01::9"}, 4, "192.168.1.9"),
        ({"192.168.1.1": "192.168.1.9", "2a01::1": "2a01::9", "2a01::2": "2a01::9"}, 6, "2a01::9"),
        ({"203.0.114.1": "192.168.1.9", "2a01::1": "2a01::9"}, 4, "2a01::9"),  # NAT hides the first one
        ({"203.0.114.1": "192.168.1.9"}, 4, "192.168.1.9"),
        ({"203.0.114.1": "203.0.114.9", "2a01::1": "2a01::9"}, 4, "203.0.114.9"),
        ({"192.168.1.1": "127.0.0.1"}, 4, None),
        ({}, 4, None),
    ],
)
def test_the_best_source_address_has_no_nat_and_the_preferred_ip_version(routes, version, best):
    """If several are equal, the one that leads to most members is chosen."""
    sources = {ip_address(target): ip_address(source) for target, source in routes.items()}
    usable = [ip_address(text) for text in ("192.168.1.9", "203.0.114.9", "2a01::9")]
    found = find_best_source([[], [member(target) for target in routes]], sources.get, usable, version=version)
    assert found == (best and ip_address(best))
