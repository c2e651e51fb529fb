"""`inside`, and a gateway's own `routes`, say which parts of the accepted subnets the host may reach directly."""

from __future__ import annotations

import pytest

from wesher.common.config.changes import parse_changes
from wesher.common.config.options import parse_subnets
from wesher.launcher.helper.arguments import parse_arguments

ACCEPTED = {"WESHER_NODE_NAME": "box", "WESHER_ACCEPT_ROUTES": "192.168.7.0/24,192.168.1.20/32"}


@pytest.mark.parametrize(
    ("variables", "parts"),
    [
        ({}, []),
        ({"WESHER_INSIDE": "192.168.7.0/24"}, ["192.168.7.0/24"]),
        ({"WESHER_INSIDE": "192.168.1.0/24, 192.168.7.128/25"}, ["192.168.1.20/32", "192.168.7.128/25"]),
        ({"WESHER_INSIDE": "172.20.0.0/16,fd00::/64"}, []),
        ({"WESHER_ROUTES": "192.168.7.0/24=192.168.7.1"}, ["192.168.7.0/24"]),
    ],
)
def test_the_helper_learns_where_the_host_is_inside(variables: dict[str, str], parts: list[str]) -> None:
    assert list(map(str, parse_arguments([], ACCEPTED | variables).pinned.inside_parts)) == parts


def test_the_helper_restarts_when_it_becomes_a_gateway_for_an_accepted_subnet() -> None:
    before = parse_arguments([], ACCEPTED).digest
    assert parse_arguments([], ACCEPTED | {"WESHER_ROUTES": "192.168.7.0/24"}).digest != before


@pytest.mark.parametrize("text", ["192.168.7.1/24", "192.168.7.0/24=gw1", "home", "0.0.0.0/0", "192.168.7.0/24,"])
def test_anything_but_subnets_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="; "):
        parse_subnets(text)


def test_an_item_is_removed_however_it_was_written() -> None:
    settings = {"WESHER_INSIDE": "192.168.1.20,192.168.7.0/24"}
    assert parse_changes(["inside-=192.168.1.20/32"], settings) == {"WESHER_INSIDE": "192.168.7.0/24"}
