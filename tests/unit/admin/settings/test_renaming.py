"""What a node would lose on another if it were renamed from laptop to admin1."""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import ip_address, ip_network
from types import SimpleNamespace
from typing import Any, Final

import pytest

from wesher.admin.settings import access
from wesher.admin.settings.clients import Client
from wesher.admin.settings.renaming import Loss, Renaming
from wesher.common.config.options import parse_accepted_routes
from wesher.common.policy.policy import Policy
from wesher.common.wording.text import Name

OWN, RENAMED, OTHER, NAS = map(ip_address, ("10.0.0.1", "10.0.0.2", "10.0.0.3", "192.168.7.50"))
SUBNET: Final = ip_network("192.168.7.0/24")


def make_gateway(name: str) -> Any:
    return SimpleNamespace(name=Name(name), state="alive", overlay_addr=RENAMED, token=None, subnets=(SUBNET,))


RENAMING: Final = Renaming(make_gateway("laptop"), "admin1")


@pytest.fixture(autouse=True)
def own_address(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(access, "is_of_this_host", lambda address: address == OWN)


def list_cuts(losses: Iterable[Loss]) -> list[bool]:
    return [loss.cuts_connection for loss in losses]


@pytest.mark.parametrize(
    ("rules", "lost"),
    [
        ("laptop:22,web*:80,lap*:443", ["laptop:22", "lap*:443"]),
        ("*:22,a*", []),
        ("laptop:22-23,admin*:22,*:23", []),
        ("laptop:22-24,admin*:22+24", ["laptop:22-24"]),
        ("laptop,admin1:1-65535", ["laptop"]),
        ("laptop:22,admin1", []),
    ],
)
def test_exactly_the_rules_that_no_other_makes_up_for_are_named(rules: str, lost: list[str]) -> None:
    assert [loss.text.split()[2] for loss in RENAMING.list_lost_access(Policy.parse(rules), [])] == lost


@pytest.mark.parametrize(
    ("client", "is_cut"),
    [
        (Client(RENAMED, OWN, 22), True),
        (Client(RENAMED, NAS, 22), True),
        (Client(RENAMED, OWN, 80), False),
        (Client(OTHER, OWN, 22), False),
    ],
)
def test_only_its_own_connections_to_a_port_that_closes_are_cut_off(client: Client, is_cut: bool) -> None:
    rules = Policy.parse(f"laptop:22+80,laptop:{NAS}:22,admin1:80")
    assert any(list_cuts(RENAMING.list_lost_access(rules, [client]))) == is_cut


@pytest.mark.parametrize(
    ("gateways", "cuts"),
    [("", []), ("=laptop+admin*", []), ("=spare", []), ("=laptop+spare", [False]), ("=laptop", [False, True])],
)
def test_a_subnet_is_cut_off_only_with_its_last_gateway(gateways: str, cuts: list[bool]) -> None:
    accepted, members = parse_accepted_routes(f"{SUBNET}{gateways}"), [RENAMING.node, make_gateway("spare")]
    assert list_cuts(RENAMING.list_lost_routes(accepted, members, [NAS])) == cuts
    assert not any(list_cuts(RENAMING.list_lost_routes(accepted, members, [OTHER])))
