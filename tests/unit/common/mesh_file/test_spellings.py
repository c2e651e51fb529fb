"""A mesh file as people type it means the same as a clean one, or its error names the cause."""

from __future__ import annotations

import re

import pytest

from tests.unit.common.mesh_file.company import HEAD, OWNER, make_key
from wesher.common.mesh_file.inventory import OwnerEntry
from wesher.common.mesh_file.parser import parse_mesh_file

TIME = "2037-06-11T17:00:00Z"
CLEAN = f"""{HEAD}
["@admins"]
members = ["anna-mac", "ops-*"]

["*"]
allow = ["@admins:22"]

[hub1]
ssh = "hub1"
guest-net = "172.27.80.0/22"
guest-endpoint = "vpn.example.com"
routes = ["192.168.7.0/24"]

[db1]
ssh = "admin@192.0.2.7"
address = "10.70.0.5"
allow = ["web*:5432", "ci:80+443"]

[anna-mac]
guest-of = "hub1"
public-key = "{make_key("anna")}"
address = "172.27.80.214"
exit = true
expires = {TIME}
"""


def read(text: str) -> object:
    file = parse_mesh_file(text.encode())
    inventory = file.inventory
    settings = [dict(file.select(name)) for name in ("hub1", "db1", "ops-1")]
    return inventory.owners, inventory.nodes, inventory.guests, inventory.guest_nets, settings


@pytest.mark.parametrize(
    ("clean", "typed"),
    [
        ("\n", "\r\n"),
        ("overlay-net", "\ufeffoverlay-net"),
        (TIME, "2037-06-11 19:00:00+02:00"),
        ("web*", "WEB*"),
        ("ops-*", "OPS-*"),
        ('guest-of = "hub1"', 'guest-of = "Hub1"'),
        ("vpn.example.com", "vpn.example.com."),
        ("vpn.example.com", "vpn.example.com.:51821"),
        ("80.214", "80.214/32"),
        ("ssh-ed25519 ", "ssh-ed25519  "),
        ("ssh-ed25519 ", "ssh-ed25519\u00a0"),
        ("[db1]", "[db1] # J\u00f6rg\u2019s, at 192.0.2.7 or db1.a.b.c.d.e.f.g"),
    ],
)
def test_an_ordinary_spelling_means_the_same(clean: str, typed: str) -> None:
    assert clean in CLEAN
    assert read(CLEAN.replace(clean, typed)) == read(CLEAN)


@pytest.mark.parametrize(
    ("clean", "typed", "cause"),
    [
        ("192.168.7.0/24", "192.168.7.1/24", "host bits; use 192.168.7.0/24"),
        ("172.27.80.0/22", "172.27.80.1/22", "use 172.27.80.0/22"),
        ("80.214", "80.214/22", "has a prefix length"),
        ("10.70.0.5", "10.70.0.5/16", "without the prefix length"),
        (TIME, "2037-06-11T17:00Z", "a time with seconds"),
        (TIME, "2037-06-11 17:00:00 UTC", "expires needs a date"),
        (TIME, "11.06.2037", "expires needs a date"),
        ('ssh = "hub1"', 'ssh =\u00a0"hub1"', "U+00A0 (no-break space)"),
        ('ssh = "hub1"', 'ssh = "hub1\u00a0"', "in ssh, there is a special space"),
        ('ssh = "hub1"', 'ssh = "hub1 "', "a space next to a quote"),
        ('ssh = "hub1"', "ssh = \u201chub1\u201d", "curly quote"),
        ('ssh = "hub1"', 'ssh = "hub1\u201d', "not a straight one"),
        ('"ci:80+443"', "\u201eci:80+443\u201c", "curly quote"),
        ("80+443", "80\u2013443", "special dash"),
        ("web*", "web\u200b*", "invisible character"),
        ("[db1]", '["j\u00f6rg"]', "only comments can go beyond ASCII"),
        ("[db1]", "[db1.example.com]", '["db1.example.com"]'),
        ("[db1]", '["db1.example.com."]', "ends in a dot"),
        ("ci:80", "ci.:80", "ends in a dot"),
        ("[db1]", f"[{'n' * 65}]", "at most 64 characters"),
        ("[db1]", "[[db1]]", "single brackets"),
        ('["*"]', "[*]", 'write a section as ["db*"]'),
        ("admin@192.0.2.7", "admin@192.0.2.7:2222", "for a port, write ssh://admin@192.0.2.7:2222"),
        ("admin@192.0.2.7", "admin@192.0.2.7 -p 2222", "options belong in ~/.ssh/config"),
        ("admin@192.0.2.7", "false", "false without quotes"),
        ('"admin@192.0.2.7"', "admin@db1", "put text in double quotes"),
        ('ssh = "hub1"', 'ssh: "hub1"', "with an equals sign"),
        ('ssh = "hub1"', '; ssh = "hub1"', "a comment starts with #"),
        ('ssh = "hub1"', 'ssh = "hub1" // ours', "a comment starts with #"),
        ("exit = true", "exit = True", "true or false, in lower case"),
        ("exit = true", 'exit = "true"', "without quotes"),
        ('["web*:5432", "ci:80+443"]', '"web*:5432", "ci:80+443"', "square brackets"),
        ('5432", "ci', '5432" "ci', "a comma after each item"),
        ('"anna-mac", "ops-*"', '"anna-mac, ops-*"', "its own quotes"),
        ("web*", "web\\*", "leave out the backslash"),
        ("web*:5432", "web*: 5432", "has a space"),
        ("5432", "TCP/5432", "the protocol after each port"),
        ("5432", "icmp", "answers pings"),
        ("5432", "all", "use * for every port"),
        ("web*:5432", "group:web:5432", "@admins:22"),
        ("web*", "10.70.0.0/16", "by name, and not by address"),
        ("@admins:22", "@ADMINS:22", "did you mean @admins?"),
        ("ssh-ed25519", "ssh-rsa", "this is ssh-rsa"),
        ("\n", "\r", "carriage return"),
        ("\n", " # a comment\r", "carriage return"),
        ("overlay-net", "```toml\noverlay-net", "Markdown code block"),
        ("ci:80", "ci:8\\n0", "'8?0' is not a valid port"),
        ("routes =", "advertise_routes =", "did you mean routes?"),
        ("routes =", "guest-next =", "a newer wesher may be needed"),
        ("routes =", "zzz =", "a newer wesher may be needed"),
        ("exit =", "zzz =", "a newer wesher may be needed"),
        ("overlay-net =", "zzz = 1\noverlay-net =", "a newer wesher may be needed"),
    ],
)
def test_an_error_names_the_line_and_the_cause(clean: str, typed: str, cause: str) -> None:
    line = CLEAN[: CLEAN.index(clean)].count("\n") + 1
    with pytest.raises(ValueError, match=re.escape(cause)) as raised:
        read(CLEAN.replace(clean, typed))
    assert int(re.findall(r"line (\d+)", str(raised.value))[0]) in (line, line + 1)  # a title's error may be its key's


@pytest.mark.parametrize(("source", "fix"), [("any", "did you mean *"), ("10.70.0.5", "don't go by address")])
def test_a_source_from_another_firewall_is_doubted_unless_a_node_has_that_name(source: str, fix: str) -> None:
    file = parse_mesh_file(CLEAN.replace("web*", source).encode())
    assert [fix in doubt for doubt in file.list_doubts(())] == [True]
    assert list(file.list_doubts([source])) == []


@pytest.mark.parametrize("form", ["{} J\u00f6rg\r\n", "\ufeff{} J\u00f6rg", "{}\tJ\u00f6rg "])
def test_a_public_key_file_keeps_its_comment(form: str) -> None:
    assert OwnerEntry.parse(form.format(OWNER)).line == f"{OWNER} J\u00f6rg"
