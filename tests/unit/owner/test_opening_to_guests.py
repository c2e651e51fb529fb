"""A guest reaches only what somebody has opened, and passes that on to nobody."""

from __future__ import annotations

import json
from ipaddress import IPv4Address
from typing import Final

import pytest

from tests.unit.owner.desk import Desk
from tests.unit.owner.fake_hosts import make_key
from wesher.common.admission.encoding import encode_key

BOTH: Final = "--open hub1 --open db1"


@pytest.fixture(autouse=True)
def _found_mesh(desk: Desk) -> None:
    desk.network.configurations["hub1"] = "hostname 45.33.1.1\n"
    desk.own("hub1", "db1")


def make_addition(name: str = "bob-phone") -> str:
    return f"guest add {name} --via hub1 --public-key {encode_key(make_key())}"


def list_served(desk: Desk) -> list[str]:
    return [guest.name.raw for guest in desk.network.hosts["hub1"].guests]


@pytest.mark.parametrize("options", ["--yes", "--yes --open hub1", "--yes --no-apply"])
def test_yes_opens_no_node_without_rules_to_the_first_guest(desk: Desk, options: str) -> None:
    before = desk.file.read_text()
    done = desk.run(f"{make_addition()} {options}")
    assert (done.status, "--open db1" in done.screen) == (1, True)
    assert (list_served(desk), desk.file.read_text()) == ([], before)
    assert not desk.network.list_hosts_that_ran("Apply")


def test_the_consent_is_a_question_of_its_own(desk: Desk) -> None:
    desk.refused = "every guest"
    done = desk.run(make_addition())
    assert (done.status, len(done.asked), list_served(desk)) == (1, 2, [])


def test_the_consent_covers_later_guests(desk: Desk) -> None:
    desk.succeed(f"{make_addition()} --yes {BOTH}")
    desk.succeed(f"{make_addition('bob-mac')} --yes")
    assert list_served(desk) == ["bob-phone", "bob-mac"]


@pytest.mark.parametrize("rules", ['allow = ""', 'allow = ["*"]'])
def test_only_the_nodes_that_are_wide_open_need_it(desk: Desk, rules: str) -> None:
    desk.append(f'["hub*"]\nallow = ["bob-*:443"]\n["db*"]\n{rules}')
    desk.succeed("apply")
    assert desk.run(f"{make_addition()} --yes").screen.strip().count("--open") == 1
    desk.succeed(f"{make_addition()} --yes --open db1")


def test_a_first_guest_from_a_commit_needs_it_too(desk: Desk) -> None:
    desk.succeed(f"{make_addition()} --no-apply")
    nodes = json.loads(desk.run("plan --json").out)["nodes"]
    assert [node["opens_to_guests"] for node in nodes] == [True, True]

    assert (desk.run("apply --yes").status, list_served(desk)) == (1, [])
    desk.succeed(f"apply --yes {BOTH}")
    assert list_served(desk) == ["bob-phone"]


def test_so_does_a_new_node_without_rules(desk: Desk) -> None:
    desk.succeed(make_addition())
    web1 = desk.add_new_host("web1")
    assert (desk.run("add web1 --yes").status, web1.is_joined) == (1, False)
    desk.succeed("add web1 --yes --open web1")


@pytest.mark.parametrize("is_hub_down", [False, True])
def test_a_node_does_not_inherit_the_rights_of_a_revoked_guest(desk: Desk, *, is_hub_down: bool) -> None:
    desk.append('["*"]\nallow = ["ci-7+anna:22"]')
    desk.succeed("apply")
    desk.succeed(make_addition("ci-7"))
    desk.add_member("ci-7", "anna:22", token="ci-*")
    db1 = desk.network.hosts["db1"]

    if is_hub_down:
        desk.network.hosts["hub1"].fall_silent()
    desk.run("revoke ci-7 --yes")
    if not is_hub_down:
        assert "the node ci-7 would get" in desk.run("apply --yes").screen
    assert (db1.settings.get("WESHER_GUESTS"), db1.settings["WESHER_ALLOW"]) == (None, "anna:22")


def test_a_hub_that_is_this_computer_needs_no_endpoint_if_it_has_one_public_address(desk: Desk) -> None:
    desk.add_host("local", hostname="laptop", public_addresses=(IPv4Address("45.33.9.9"),))
    desk.succeed("add laptop=local")
    desk.succeed(f"guest add bob-phone --via laptop --public-key {encode_key(make_key())}")
    assert 'guest-endpoint = "45.33.9.9:51821"' in desk.file.read_text()
