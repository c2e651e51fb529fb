"""`plan --against`, as the job for a pull request runs it."""

from __future__ import annotations

import json
import re
import subprocess

import pytest

from tests.unit.owner.desk import Desk, Run
from wesher.common.mesh_file.inventory import OwnerEntry

ANNA, THIEF = (OwnerEntry(bytes([number]) * 32, "anna") for number in range(2))
FILE = f"""
overlay-net = "10.70.0.0/16"
owners = ["{ANNA.line}"]
["@admins"]
members = ["anna"]
["@untrusted"]
members = ["ci*", "web-*"]
["*"]
allow = ["@admins:22"]
["db*"]
must-deny = ["@untrusted:22+5432"]
[db1]
ssh = "local"
[gw1]
ssh = "gw1"
routes = ["192.168.7.0/24"]
allow = ["@admins:192.168.7.1:22"]
"""


@pytest.fixture(autouse=True)
def no_programs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(subprocess, "Popen")


def compare(desk: Desk, old: str, new: str, options: str = "") -> Run:
    (desk.directory / "old.toml").write_text(old)
    desk.file.write_text(new)
    done = desk.run(f"plan --against {desk.directory}/old.toml {options}", has_key=False)
    assert (desk.network.calls, done.asked, len([*desk.directory.iterdir()])) == ([], [], 2)
    return done


@pytest.mark.parametrize(
    ("old", "new", "shown"),
    [
        ('["anna"]', '["anna", "eve"]', r"db1, other nodes +opens port 22 to eve"),
        ('["anna"]', '["anna", "eve"]', r"opens port 22 of 192\.168\.7\.1/32 to eve"),
        ("[gw1]", '["web-*"]\nallow = ""\n[gw1]', r"web-\* +TURNS FILTERING OFF"),
        ("7.0/24", "0.0/16", r"opens the subnet 192\.168\.0\.0/16:\s+port 22 of 192\.168\.7\.1/32 to anna"),
        ('["*"]', '["*"]\ncluster-port = 5432', "opens port 5432 to every node"),
        (ANNA.line, THIEF.line, re.escape(THIEF.fingerprint)),
        ('"gw1"', '"thief"', "gw1 +thief"),
        ("[gw1]", '[gw1]\naddress = "10.70.0.5"', r"gw1 +- +10\.70\.0\.5"),
        ("must-deny", "#", r"db\* +must-deny: ports 22, 5432 from ci\*, web-\*"),
        ("22+5432", "22", "must-deny: port 5432 from"),
        ('"ci*"', '"ci1"', r"must-deny: .* from ci\*\n"),
        ('["db*"]', '["db1*"]', r"db\* +must-deny"),
    ],
)
def test_a_change_is_shown_without_a_login_a_key_or_trust(desk: Desk, old: str, new: str, shown: str) -> None:
    done = compare(desk, FILE, FILE.replace(old, new))
    assert (done.status, bool(re.search(shown, done.out))) == (4, True), done.screen
    assert any(json.loads(compare(desk, FILE, FILE.replace(old, new), "--json").out).values())


def test_a_comment_or_a_stronger_assertion_changes_nothing(desk: Desk) -> None:
    assert compare(desk, FILE, FILE.replace(":22+5432", "") + "# a comment")[:2] == (0, "")


def test_only_the_new_files_assertions_have_to_hold(desk: Desk) -> None:
    broken = FILE.replace('["anna"]', '["ci7"]')
    assert [compare(desk, *files).status for files in ((FILE, broken), (broken, FILE), ("", FILE))] == [1, 4, 4]


@pytest.mark.parametrize(
    ("assertion", "status"),
    [
        ('deny = ["bd1"]', 1),
        ('deny = ["ci7"]', 0),
        ('allow = ["anna:192.168.9.1:22"]', 1),
        ('allow = ["anna:192.168.7.1:22"]', 0),
    ],
)
def test_an_assertion_about_an_unknown_name_or_subnet_fails_before_the_merge(
    desk: Desk, assertion: str, status: int
) -> None:
    assert compare(desk, FILE, f"{FILE}must-{assertion}").status == status
