"""Which of the guests' connections new access rules would cut off."""

from __future__ import annotations

from ipaddress import ip_address, ip_network

import pytest

from wesher.admin.settings import access
from wesher.admin.settings.clients import Client
from wesher.common.config.settings import Settings
from wesher.common.policy.policy import Policy
from wesher.gateway.guests import Guest
from wesher.gateway.rules import NAMES_PORT

OWN, OTHER_NODE, NAS, WEBSITE = map(ip_address, ("10.0.0.1", "10.0.0.2", "192.168.7.50", "203.0.113.9"))
LAPTOP = Guest("laptop", "", ip_address("172.31.87.2"), (ip_network("10.0.0.0/8"), ip_network("192.168.7.0/24")))


def test_only_connections_to_this_host_and_its_subnets_need_a_rule(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(access, "is_of_this_host", lambda address: address == OWN)
    monkeypatch.setattr(access, "find_source_address", {OTHER_NODE: OWN}.get)
    targets = [(OWN, 22), (OWN, 80), (OWN, NAMES_PORT), (NAS, 445), (OTHER_NODE, 5432), (WEBSITE, 443)]
    clients = [Client(LAPTOP.address, *target) for target in targets]
    forbidden = access.describe_forbidden_guests(Policy.parse("lap*:80,phone"), [LAPTOP], clients, OWN)
    assert [line.split()[-1] for line in forbidden] == ["22", "445"]


def test_a_login_from_a_real_network_still_counts_if_the_guests_are_about_to_get_its_addresses() -> None:
    new = Settings({"WESHER_GUESTS": "anna=172.31.87.2", "WESHER_ACCEPT_ROUTES": "172.31.87.0/24=hub1"})
    leftover, login = (Client(LAPTOP.address, local, 22) for local in (OWN, NAS))
    assert access.leave_out_former_guests([leftover, login], Policy(), Policy.of(new), OWN) == [login]


def test_a_listening_port_is_reported_when_its_last_rule_goes() -> None:
    listening = {"tcp": {22, 17946}, "udp": {53}}
    ssh, both = Policy.parse("admin:22"), Policy.parse("admin:22,mon:17946")
    assert access.describe_closed_ports(Policy(), ssh, listening) == ["53/udp", "17946/tcp"]
    assert access.describe_closed_ports(both, ssh, listening) == ["17946/tcp"]
    assert access.describe_closed_ports(both, Policy.parse("admin"), listening) == []
