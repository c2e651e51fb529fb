"""What the administrator of a small company sees as colleagues come and go, starting with the README's rules."""

from __future__ import annotations

import re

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


def plan_both_ways(desk: Desk, old_text: str) -> list[str]:
    """Return the plan against the nodes, and the one against the earlier file."""
    old_file = desk.directory / "old.toml"
    old_file.write_text(old_text)
    return [desk.run("plan").out, desk.run(f"plan --against {old_file}").out]


def test_a_plan_leads_with_its_effects_and_only_names_what_follows_from_the_guests(company: Desk) -> None:
    old_text = company.file.read_text()
    company.succeed(f"guest add bob-mac --via hub1 --net 10.99.0.0/24 --no-apply --public-key {make_guest_key(1)}")

    for plan in plan_both_ways(company, old_text):
        assert "opens port 443 to bob-mac" in plan.splitlines()[1]
        assert make_guest_key(1) in plan
        assert re.search(r"accept-routes.* web1", plan)
        assert not re.search("bob-mac=|=hub1", plan)


@pytest.mark.parametrize("route", ["192.168.7.0/24", "192.168.7.0/24=hub1"])
def test_a_route_that_a_commit_adds_along_with_a_guest_is_shown_in_full(company: Desk, route: str) -> None:
    old_text = company.file.read_text()
    company.succeed(f"guest add bob-mac --via hub1 --no-apply --public-key {make_guest_key(1)}")
    company.append(f'["web*"]\naccept-routes = ["{route}"]')

    for plan in plan_both_ways(company, old_text):
        assert re.search(f"accept-routes .*{route}", plan)
