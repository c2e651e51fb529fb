"""What the administrator of a small company sees as colleagues come and go, starting with the README's rules."""

from __future__ import annotations

import pytest

from tests.lab import pages
from tests.unit.owner.desk import Desk, Run
from tests.unit.owner.model.edits import make_guest_key

CAROL = '["@carol"]\nmembers = ["carol-*"]\n["web1*"]\nallow = ["@carol:8443"]'


@pytest.fixture
def company(desk: Desk) -> Desk:
    desk.network.configurations["hub1"] = "hostname 45.33.1.1\n"
    desk.own("hub1", "web1", "db1")
    desk.append(*pages.README.list_blocks("toml"))
    desk.append(CAROL)
    desk.succeed("apply")
    return desk


def add_guest(desk: Desk, name: str) -> Run:
    number = desk.file.read_text().count("guest-of") + 1
    return desk.succeed(f"guest add {name} --via hub1 --public-key {make_guest_key(number)}")


def test_only_somebody_with_colleagues_is_told_to_have_them_run_trust(company: Desk) -> None:
    assert "wesher-owner trust" not in add_guest(company, "bob-mac").screen

    company.become("dave")  # who is no owner, so Anna has to review what he adds
    assert "wesher-owner trust" in add_guest(company, "bob-phone").screen

    company.become("anna")
    company.add_owner("erin")
    assert "wesher-owner trust" in add_guest(company, "bob-pad").screen
