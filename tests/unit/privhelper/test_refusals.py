"""Where each of the helper's bounds lies: records just inside it, and just outside."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from ipaddress import ip_address, ip_network
from unittest import mock

import pytest

from privhelper.bounds import Bounds
from privhelper.protocol import HostsLine, PeerChange, Route, Rule, RulesAction
from tests.contract.served_helper import make_commands

OVERLAY = ip_network("10.0.0.0/8")
ACCEPTED = ip_network("192.168.7.0/24")
OWN, OTHER = ip_address("10.0.0.1"), ip_address("10.0.0.2")
BOUNDS = Bounds(
    overlay_net=OVERLAY,
    own_addresses=frozenset([OWN]),
    accepted_subnets=(ACCEPTED, ip_network("192.168.9.0/24")),
    advertised_subnets=(ip_network("172.20.0.0/16"),),
    wireguard_port=51820,
    node_name="self.example",
    hosts_suffix="",
    extra_suffix="",
)
KEY = bytes(32)


def passes(check: Callable[..., object], record: object, **options: bool) -> bool:
    try:
        check(record, **options)
    except PermissionError:
        return False
    return True


def test_the_link_only_gets_this_nodes_addresses() -> None:
    assert [passes(BOUNDS.check_own_address, address) for address in (OWN, OTHER)] == [True, False]


@pytest.mark.parametrize(
    ("to", "is_allowed"),
    [
        ("10.0.0.2", True),
        ("11.0.0.0", False),
        ("192.168.7.0/24", True),
        ("192.168.7.0/25", False),
        ("10.0.0.0/8", False),
    ],
)
def test_a_route_leads_to_one_overlay_address_or_an_accepted_subnet(to: str, is_allowed: bool) -> None:
    route = Route(ip_network(to) if "/" in to else ip_address(to))
    assert passes(BOUNDS.check_route, route, replaces=False) is is_allowed


def test_only_an_ipv6_tunnel_route_may_replace_another() -> None:
    check = BOUNDS._replace(overlay_net=ip_network("fd00::/64")).check_route
    assert passes(check, Route(ip_address("fd00::2")), replaces=True)
    assert not passes(check, Route(ip_address("fd00::2"), is_blocking=True), replaces=True)
    assert not passes(BOUNDS.check_route, Route(OTHER), replaces=True)


@pytest.mark.parametrize(
    ("changes", "is_allowed"),
    [
        ({}, True),
        ({"table": 255, "min_prefix": 0}, True),
        ({"min_prefix": 31}, False),
        ({"table": 5788}, False),
        ({"to": ip_network("10.0.0.0/7")}, False),
        *(({"overlay_priority": priority}, 10 <= priority <= 100) for priority in (9, 10, 100, 101)),
        ({"step": 8}, False),
    ],
)
def test_a_rule_for_the_overlay_net_only_finds_single_addresses(changes: dict[str, object], is_allowed: bool) -> None:
    rule = Rule(OVERLAY, table=254, step=7, overlay_priority=100, min_prefix=32)
    assert passes(BOUNDS.check_overlay_rule, rule._replace(**changes)) is is_allowed


@pytest.mark.parametrize(
    ("changes", "is_allowed"),
    [
        *(({"table": table}, True) for table in (0, 254, 255, 5788, 5790)),
        *(({"table": table}, False) for table in (1, 253, 5789)),
        ({"to": ip_network("192.168.7.128/25")}, True),
        ({"to": ip_network("192.168.6.0/23")}, False),
        ({"to": ip_network("192.168.8.0/24")}, False),
        ({"overlay_priority": 9}, False),
    ],
)
def test_a_rule_for_a_subnet_stays_inside_it(changes: dict[str, object], is_allowed: bool) -> None:
    rule = Rule(ACCEPTED, table=5788, overlay_priority=100)
    assert passes(BOUNDS.check_subnet_rule, rule._replace(**changes)) is is_allowed


def test_the_number_of_rules_is_limited() -> None:
    commands = make_commands(BOUNDS, routing=mock.Mock(replace_rules=mock.Mock(return_value=False)))
    set_rules = partial(commands.set_rules, RulesAction.FOR_SUBNETS)
    rule = Rule(ACCEPTED, table=5788, overlay_priority=100)
    assert [passes(set_rules, [rule] * count) for count in (2048, 2049)] == [True, False]


def test_a_peer_has_an_overlay_address_and_accepted_subnets() -> None:
    assert passes(BOUNDS.check_peer, PeerChange(KEY))
    assert passes(BOUNDS.check_peer, PeerChange(KEY, OTHER, subnets=(ACCEPTED,)))
    assert not passes(BOUNDS.check_peer, PeerChange(KEY, ip_address("192.168.7.1")))
    assert not passes(BOUNDS.check_peer, PeerChange(KEY, OTHER, subnets=(ACCEPTED, ip_network("0.0.0.0/0"))))


@pytest.mark.parametrize(
    ("endpoint", "port", "is_allowed"),
    [
        ("192.168.1.5", 51820, True),
        ("192.168.1.5", 51821, False),
        ("224.0.0.1", 51820, False),
        ("10.0.0.3", 7946, True),
        ("44.0.0.7", 1024, True),
        ("44.0.0.7", 1023, False),
        ("127.0.0.1", 1024, True),
        ("127.0.0.1", 1023, False),
        ("127.0.0.2", 1024, False),
    ],
)
def test_an_endpoint_is_of_a_kind_that_the_mesh_uses(endpoint: str, port: int, is_allowed: bool) -> None:
    assert passes(BOUNDS.check_peer, PeerChange(KEY, OTHER, ip_address(endpoint), port)) is is_allowed


def test_a_relay_is_another_host_even_if_the_overlay_net_has_other_addresses() -> None:
    check = BOUNDS._replace(overlay_net=ip_network("0.0.0.0/1")).check_peer
    assert not passes(check, PeerChange(KEY, OTHER, ip_address("127.0.0.2"), 7946))


@pytest.mark.parametrize(
    ("address", "is_allowed"),
    [("10.0.0.2", True), ("192.168.7.1", True), ("172.20.0.1", True), ("127.0.0.1", True), ("192.0.2.1", False)],
)
def test_a_name_points_into_the_mesh(address: str, is_allowed: bool) -> None:
    assert BOUNDS.allows_line(HostsLine(ip_address(address), "db")) is is_allowed


@pytest.mark.parametrize(
    ("name", "hosts_suffix", "extra_suffix", "is_allowed"),
    [
        *((name, "", "", True) for name in ("db", "DB.example")),
        *((name, "", "", False) for name in ("db.mesh", "two words", "0x7f", "LocalHost")),
        ("db.mesh", "", "mesh", True),
        ("db.org", "", "mesh", False),
        ("db.corp", "corp", "", True),
        ("db", "corp", "", False),
    ],
)
def test_a_name_is_valid_and_in_our_domains(name: str, hosts_suffix: str, extra_suffix: str, is_allowed: bool) -> None:
    bounds = BOUNDS._replace(hosts_suffix=hosts_suffix, extra_suffix=extra_suffix)
    assert bounds.allows_line(HostsLine(OTHER, name)) is is_allowed
