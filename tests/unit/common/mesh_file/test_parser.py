"""Each node picks its own settings out of the mesh file, and says where a mistake is."""

from __future__ import annotations

from contextlib import nullcontext, suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.lab import pages
from wesher.common.mesh_file.parser import parse_mesh_file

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
ssh = "admin@192.0.2.7"
address = "10.0.0.5"
must-allow = ["web1:22"]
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
    assert parse_mesh_file(FILE).select(name) == expected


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
        "join = []",
        *('allow = ["@typo:22"]', 'allow = ["web1:22,db1"]', 'alow = ["web1"]', 'members = ["web1"]', '["@admins"]'),
        *('must-deny = ["web1:22"]', 'must-allow = "web1:22"', 'must-alow = ["web1:22"]'),
        *(f'ssh = "{text}"' for text in ("-oProxyCommand=id", "a@-v", "$(id)", "local sh -c id", "db1\\n", "")),
        *('ssh = "a"\npodman = "--privileged"', 'ssh = "a"\nkubectl = "a/--/b"', 'podman = "a"', "ssh = true"),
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


@pytest.mark.parametrize(
    ("sections", "allow"),
    [
        ("[db1]\nallow = []", "none"),
        ('["*"]\nallow = ["anna:22"]\n[db1]\nallow = []', "anna:22"),
        ('["*"]\nallow = []\n[db1]\nallow = ["anna:22"]', "anna:22"),
        ('[db1]\nallow = ["@empty:22"]', "none"),
        ('[db1]\nallow = ["@ops+ci:22", "@empty"]', "anna+db*+ci:22"),
        ('["@ops"]\nallow = ["ci"]', "ci"),
    ],
)
def test_an_empty_list_or_group_filters_and_admits_nobody(sections: str, allow: str) -> None:
    groups = '["@empty"]\nmembers = []\nallow = ["*"]\n["@ops"]\nmembers = ["anna", "db*"]\n'
    text = groups + sections.removeprefix('["@ops"]\n')
    assert parse_mesh_file(text.encode()).select("db1") == {"WESHER_ALLOW": allow}


@pytest.mark.parametrize(
    ("assertion", "may_allow", "may_deny"),
    [
        ("anna:22", True, False),
        ("@ops:22+80-99", True, False),
        ("anna:22-23", False, False),
        ("anna", False, False),
        ("web*:22", False, False),
        ("web1:22", False, True),
        ("ci:443", False, False),
        ("ci:192.168.7.5:443", True, False),
        ("ci:192.168.0.0/16:443", False, False),
        ("ci:192.168.8.0/24", False, True),
        ("anna:192.168.8.1:22", False, True),
    ],
)
def test_an_assertion_is_about_all_of_its_sources_ports_and_addresses(
    assertion: str, may_allow: bool, may_deny: bool
) -> None:
    rules = '["@ops:22+80-89", "@ops:90-99", "web7:22", "ci:192.168.7.0/24:443"]'
    for key, holds in (("must-allow", may_allow), ("must-deny", may_deny)):
        text = f'["@ops"]\nmembers = ["anna", "ops-*"]\n[gw1]\nallow = {rules}\n{key} = ["{assertion}"]'
        with nullcontext() if holds else pytest.raises(ValueError, match="line 5: the assertion fails"):
            parse_mesh_file(text.encode())


@pytest.mark.parametrize("section", ['["db-eu*"]\nallow = ""', '[db2]\nallow = ["web*"]'])
def test_an_assertion_covers_a_narrower_section_whose_nodes_are_not_listed(section: str) -> None:
    text = '[db1]\nssh = false\n["db*"]\nallow = []\nmust-deny = ["web*"]\n'
    parse_mesh_file(text.encode())
    with pytest.raises(ValueError, match="the assertion fails"):
        parse_mesh_file((text + section).encode())


@pytest.mark.parametrize(
    "text",
    [
        '["web-*"]\nallow = ""\nmust-deny = ["web-*:22"]',
        '["web-*"]\nallow = ["*:22"]\nmust-deny = ["web-*:22"]',
        '["web-*"]\nallow = []\nmust-allow = ["web-*:22"]',
        '["web*"]\nmust-deny = ["ci"]\n[web1]\nssh = false\nallow = []',
        '[db1]\nssh = false\nallow = ["*:22"]\nmust-deny = ["db*"]',
        '[db1]\nallow = ["web1"]\nmust-allow = ["web*:80"]\n[web1]\nssh = false',
    ],
)
def test_an_assertion_covers_the_nodes_that_a_token_may_admit(text: str) -> None:
    with pytest.raises(ValueError, match="the assertion fails"):
        parse_mesh_file(text.encode())


def test_a_setting_needs_a_section() -> None:
    with pytest.raises(ValueError, match=r"line 2\b"):
        parse_mesh_file(b"\nmtu = 1380")


@given(st.integers(0, len(FILE)), st.integers(0, 9), st.binary(max_size=5))
def test_a_damaged_file_raises_nothing_but_value_error(start: int, length: int, damage: bytes) -> None:
    with suppress(ValueError):
        parse_mesh_file(FILE[:start] + damage + FILE[start + length :]).select("db1")


def test_the_example_in_the_reference_is_valid() -> None:
    (example,) = pages.MESH_FILE.list_blocks("toml")
    assert parse_mesh_file(example.encode()).select("db1") == {"WESHER_ALLOW": "anna+ops-*:22"}


@pytest.mark.parametrize(
    "line",
    [
        'allow = "anna-mac,web*:5432"',
        'allow = "web*:5432,anna-mac"',
        'allow = "anna:22,bob,web*:5432"',
        'allow = "anna,web*:192.168.7.0/24"',
        'allow = "ci:192.168.7.5,192.168.7.6:443"',
        'allow = ["anna-mac,web*:5432"]',
        'accept-routes = "192.168.7.0/24,192.168.8.0/24=gw1"',
        'accept-routes = ["192.168.7.0/24,192.168.8.0/24=gw1"]',
    ],
)
def test_a_comma_never_leaves_an_item_without_the_limit_that_follows_it(line: str) -> None:
    with pytest.raises(ValueError, match=r"line 2: .*comma"):
        parse_mesh_file(f'["*"]\n{line}'.encode())


@pytest.mark.parametrize(
    ("setting", "items"),
    [
        ("allow", ["anna:22", "web*:5432"]),
        ("allow", ["anna", "bob"]),
        ("accept-routes", ["192.168.7.0/24=gw1", "192.168.8.0/24=gw2"]),
        ("accept-routes", ["192.168.7.0/24", "192.168.8.0/24"]),
        ("routes", ["192.168.7.0/24", "192.168.8.0/24=192.168.8.1"]),
        ("join", ["a.example.com", "b.example.com"]),
    ],
)
def test_a_string_with_only_one_reading_means_the_same_as_the_list(setting: str, items: list[str]) -> None:
    as_string = parse_mesh_file(f'["*"]\n{setting} = "{",".join(items)}"'.encode())
    as_list = parse_mesh_file(f'["*"]\n{setting} = {items}'.encode())
    assert as_string.select("db1") == as_list.select("db1")
