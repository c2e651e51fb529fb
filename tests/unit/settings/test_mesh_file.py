"""Each node picks its own settings out of the mesh file, and says where a mistake is."""

from __future__ import annotations

from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from wesher.options import parse_access_rules
from wesher.settings.access import describe_closed_ports
from wesher.settings.mesh_file import parse_mesh_file, select_settings

FILE = b"""
["*"]
mtu = 1380
no-relay = true
allow = ["admin*:22", "mon1:17946"]

["db*"]
allow = ["web*:5432", "admin*:22"]
mtu = "1400"

[db2]
no-relay = false
allow = ""
"""


@pytest.mark.parametrize(
    ("name", "mtu", "no_relay", "allow"),
    [
        ("web1", "1380", "1", "admin*:22,mon1:17946"),
        ("DB1", "1400", "1", "admin*:22,mon1:17946,web*:5432"),
        ("db2", "1400", "", ""),
    ],
)
def test_later_sections_override_values_and_add_to_lists(name: str, mtu: str, no_relay: str, allow: str) -> None:
    expected = {"WESHER_MTU": mtu, "WESHER_NO_RELAY": no_relay, "WESHER_ALLOW": allow}
    assert select_settings(parse_mesh_file(FILE), name) == expected


@pytest.mark.parametrize(
    "mistake",
    [
        *(f'{name} = "x"' for name in ("owner", "unsigned", "node-name", "address", "overlay-net", "cluster-key")),
        'address-range = "10.7.0.0/18"',
        "wireguard-port = 51999",
        "cluster-port = 7999",
        "mut = 1380",
        "mtu = 9",
        "mtu = true",
        'mtu = ["1380"]',
        "keepalive = 1979-05-27",
        "allow = []",
        'allow = [\n"web*:80",\n"web*:http",\n]',
        'allow = ["web*", 80]',
        'join = ["a\\nWESHER_OWNER=b"]',
        "metrics = overlay:17946",
        "[db*]",
        "[db1.example]",
        '["db1,db2"]',
        '["*"]',
    ],
)
def test_an_error_has_the_line_of_the_mistake(mistake: str) -> None:
    content = f'["*"]\njoin = [\n"a",\n]\n[other]\n# a comment\n{mistake}\nprofile = "wan"\n'
    with pytest.raises(ValueError, match=r"line 7\b"):
        parse_mesh_file(content.encode())


def test_a_setting_needs_a_section() -> None:
    with pytest.raises(ValueError, match=r"line 2\b"):
        parse_mesh_file(b"\nmtu = 1380")


@given(st.integers(0, len(FILE)), st.integers(0, 9), st.binary(max_size=5))
def test_a_damaged_file_raises_nothing_but_value_error(start: int, length: int, damage: bytes) -> None:
    with suppress(ValueError):
        select_settings(parse_mesh_file(FILE[:start] + damage + FILE[start + length :]), "db1")


def test_a_listening_port_is_reported_when_its_last_rule_goes() -> None:
    listening = {"tcp": {22, 17946}, "udp": {53}}
    ssh, both = parse_access_rules("admin:22"), parse_access_rules("admin:22,mon:17946")
    assert describe_closed_ports((), ssh, listening) == ["53/udp", "17946/tcp"]
    assert describe_closed_ports(both, ssh, listening) == ["17946/tcp"]
    assert describe_closed_ports(both, parse_access_rules("admin"), listening) == []
