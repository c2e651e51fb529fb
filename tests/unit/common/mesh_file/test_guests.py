"""Guests' sections, and the settings that follow from them."""

from __future__ import annotations

import pytest

from wesher.common.admission.encoding import encode_key
from wesher.common.mesh_file.parser import parse_mesh_file

ANNAS_KEY, BOBS_KEY = (encode_key(bytes([number] * 32)) for number in (1, 2))
OWNERS = 'owners = ["AAAAC3NzaC1lZDI1NTE5AAAAIBERERERERERERERERERERERERERERERERERERERERER"]'
FILE = f"""\
overlay-net = "10.70.0.0/16"
{OWNERS}
[hub1]
ssh = "hub1"
guest-net = "172.27.80.0/22"
guest-endpoint = "vpn.example.com"
allow = []
[db1]
allow = ["anna*:22"]
accept-routes = ["192.168.7.0/24"]
must-deny = ["bob-pc"]
[anna-mac]
guest-of = "hub1"
public-key = "{ANNAS_KEY}"
address = "172.27.80.9"
exit = true
[bob-pc]
guest-of = 'hub1'
public-key = "{BOBS_KEY}"
address = "172.27.80.10"
"""
BAD_EXPIRIES = (
    *("2027-01-11", "17:00:00", "2027-01-11T17:00:00"),  # each host would read these in its own way
    *('"2027-01-11T17:00:00Z"', '"7d"', "1800000000", "false"),
    *("1970-01-01T00:00:00Z", "9999-12-31T23:59:59-12:00"),
)


def test_a_node_learns_only_of_the_guests_that_it_admits() -> None:
    file = parse_mesh_file(FILE.encode())
    assert file.select("hub1") == {"WESHER_ALLOW": "none", "WESHER_ROUTES": "172.27.80.0/22"}
    assert file.select("db1") == {
        "WESHER_ALLOW": "anna*:22",
        "WESHER_ACCEPT_ROUTES": "192.168.7.0/24,172.27.80.0/22=hub1",
        "WESHER_GUESTS": "anna-mac=172.27.80.9",
    }
    assert [one.name for one in file.select("without-rules").guests] == ["anna-mac", "bob-pc"]
    assert not [*file.list_doubts(["db1"]), *file.list_idle_assertions(["db1"])]


@pytest.mark.parametrize("expires", ["2027-01-15T08:00:00Z", "2027-01-15 09:00:00.5+01:00"])
def test_an_expiry_is_the_same_moment_in_every_time_zone(expires: str) -> None:
    guests = parse_mesh_file(f"{FILE}expires = {expires}".encode()).inventory.guests
    assert [entry.expires_at for entry in guests.values()] == [None, 1_800_000_000]


def test_a_guests_name_hides_no_node_from_an_assertion() -> None:
    text = f'{FILE}["@mixed"]\nmembers = ["db1", "anna-mac"]\nmust-deny = ["bob*"]\n'
    with pytest.raises(ValueError, match="anna-mac"):
        parse_mesh_file(text.encode())
    parse_mesh_file(f"{text}allow = []".encode())


@pytest.mark.parametrize(
    ("old", "new", "line"),
    [
        (OWNERS, "", 5),
        ("10.70.0.0/16", "fd00::/64", 5),
        ('ssh = "hub1"', "ssh = false", 5),
        ('ssh = "hub1"', 'ssh = "hub1"\npodman = "agent"', 6),
        *(("172.27.80.0/22", net, 5) for net in ("10.70.4.0/24", "8.8.8.0/24", "172.16.0.0/12", "fd01::/64", "x")),
        ("192.168.7.0/24", "172.27.0.0/16", 5),
        *(("vpn.example.com", text, 6) for text in ("HOST:1", "a.example\\nPostUp = id", "a.example:0")),
        ('guest-endpoint = "vpn.example.com"', "", 3),
        ("allow = []", 'guests = "eve=172.27.80.9"', 7),
        ("anna*:22", "*:22", 11),
        *(("[anna-mac]", title, 12) for title in ('["anna*"]', '["@anna"]', "[Anna]", "[none]", '["10.70.0.1"]')),
        ("[db1]", "[ANNA-MAC]", 12),
        ("exit = true", 'ssh = "anna"', 12),
        ('guest-of = "hub1"', "", 12),
        ('guest-of = "hub1"', 'guest-of = "db1"', 13),
        (ANNAS_KEY, ANNAS_KEY[1:], 14),
        *(("172.27.80.9", text, 15) for text in ("172.27.80.1", "172.27.83.255", "10.70.0.9", "::1")),
        *(("exit = true", text, 16) for text in ('exit = "no"', 'allow = ["*"]')),
        *(("exit = true", f"expires = {value}", 16) for value in BAD_EXPIRIES),
        (BOBS_KEY, ANNAS_KEY, 19),
        ("172.27.80.10", "172.27.80.9", 20),
    ],
)
def test_a_bad_entry_is_an_error_with_its_line(old: str, new: str, line: int) -> None:
    with pytest.raises(ValueError, match=f"^line {line}: "):
        parse_mesh_file(FILE.replace(old, new).encode())


SECOND_KEY = encode_key(bytes([3] * 32))
TWO_HUBS = f"""{FILE}\
second-hub = "HUB2"
second-public-key = "{SECOND_KEY}"
second-address = "172.27.84.10"
[hub2]
ssh = "hub2"
guest-net = "172.27.84.0/22"
guest-endpoint = "vpn2.example.com"
allow = ["bob-pc:22"]
"""


def test_a_node_knows_a_guest_with_two_hubs_at_both_addresses_and_takes_each_only_from_its_hub() -> None:
    file = parse_mesh_file(TWO_HUBS.encode())
    assert file.select("hub2") == {
        "WESHER_ALLOW": "bob-pc:22",
        "WESHER_ROUTES": "172.27.84.0/22",
        "WESHER_ACCEPT_ROUTES": "172.27.80.0/22=hub1",
        "WESHER_GUESTS": "bob-pc=172.27.80.10,bob-pc=172.27.84.10",
    }
    assert file.select("db1") == parse_mesh_file(FILE.encode()).select("db1")


@pytest.mark.parametrize(
    ("old", "new", "line", "cause"),
    [
        ('"HUB2"', '"Hub1"', 21, "another node"),
        ('"HUB2"', '"db1"', 21, "not a node with a guest-net"),
        ('second-hub = "HUB2"', "", 17, "needs second-hub"),
        ("second-public-key =", "#", 17, "needs second-public-key"),
        ("second-address =", "#", 17, "needs second-address"),
        ("'hub1'", '["hub1", "hub2"]', 18, "add-hub"),
        (SECOND_KEY, BOBS_KEY, 22, "both tunnels"),
        (SECOND_KEY, ANNAS_KEY, 22, "anna-mac"),
        ("172.27.84.10", "172.27.80.11", 23, "from 172.27.84.2"),
        ('ssh = "hub2"', 'ssh = "hub2"\nsecond-hub = "hub1"', 26, "only a guest"),
    ],
)
def test_a_bad_second_hub_is_an_error_with_its_line(old: str, new: str, line: int, cause: str) -> None:
    with pytest.raises(ValueError, match=f"^line {line}: .*{cause}"):
        parse_mesh_file(TWO_HUBS.replace(old, new).encode())
