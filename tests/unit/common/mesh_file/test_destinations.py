"""Aliases as the destinations of rules, and what assertions make of a gateway's rules."""

from __future__ import annotations

import pytest

from wesher.common.config.changes import parse_changes
from wesher.common.mesh_file.parser import MeshFile, parse_mesh_file

ALIASES = "wiki=web1,nas=192.168.7.20,printer=fd00::20"


def parse(gateway: str = "", everywhere: str = "") -> MeshFile:
    text = f'[gw1]\nroutes = ["192.168.7.0/24"]\n{gateway}\n[web1]\n[web2]\n["*"]\n{everywhere}\naliases = "{ALIASES}"'
    return parse_mesh_file(text.encode())


@pytest.mark.parametrize(
    ("written", "stored"),
    [
        ("bob:nas:445", "bob:192.168.7.20:445"),
        ("bob:NAS.mesh", "bob:192.168.7.20"),
        ("bob:printer:631/tcp", "bob:[fd00::20]:631/tcp"),
        ("bob:22//nas:445", "bob:22,bob:192.168.7.20:445"),
        ("nas:22", "nas:22"),
    ],
)
def test_a_node_gets_the_address_of_an_alias(written: str, stored: str) -> None:
    assert parse(f'allow = ["{written}"]').select("gw1").get_explicit("allow") == stored
    assert parse_changes([f"allow+={written}"], {"WESHER_ALIASES": ALIASES}) == {"WESHER_ALLOW": stored}


def test_the_alias_of_a_node_opens_only_that_node() -> None:
    file = parse(everywhere='allow = ["bob:wiki:443"]\nmust-allow = ["bob:wiki:443"]')
    rules = {name: file.select(name).get_explicit("allow") for name in ("gw1", "web1", "web2")}
    assert rules == {"gw1": "none", "web1": "bob:443", "web2": "none"}


@pytest.mark.parametrize(
    ("lines", "error"),
    [
        ('allow = ["bob:wiki:443"]', "line 3.*alias of web1, so move it"),
        ('allow = ["bob:nsa:445"]', "line 3.*a name from aliases"),
        ('allow = "anna,bob:nas:445"', "must be a list"),
        ('allow = ["bob:nas:445"]\nmust-deny = ["bob:nas"]', "bob can reach a port of 192.168.7.20"),
        ('allow = ["bob:nas:445"]\nmust-deny = ["bob:445"]', "bob can reach port 445"),
        ('allow = ["bob:445"]\nmust-allow = ["bob:nas:445"]', 'only opens the node itself, so add "bob:192.168.7.20'),
    ],
)
def test_a_mistake_is_named(lines: str, error: str) -> None:
    with pytest.raises(ValueError, match=error):
        parse(lines)


def test_set_refuses_the_alias_of_a_node() -> None:
    with pytest.raises(ValueError, match="give that node the rule bob:443"):
        parse_changes(["allow+=bob:wiki:443"], {"WESHER_ALIASES": ALIASES})
