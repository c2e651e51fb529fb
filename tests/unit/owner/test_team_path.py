"""What the administrator of a small company sees as colleagues come and go, with the team guide's rules."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest

from tests.lab import pages
from tests.unit.owner.desk import Desk, Run
from tests.unit.owner.fake_hosts import TIMED_OUT, FakeHost
from tests.unit.owner.model.edits import make_guest_key
from wesher.common.admission.token import decode_token, encode_token
from wesher.common.rpc.protocol import Refusal, Token, encode
from wesher.owner.process import Outcome
from wesher.warden.owner import certificate_statement

pytestmark = pytest.mark.quick

CAROL = '["@carol"]\nmembers = ["carol-*"]\n["web1*"]\nallow = ["@carol:8443"]'


@pytest.fixture
def company(desk: Desk) -> Desk:
    desk.network.configurations["hub1"] = "hostname 45.33.1.1\n"
    desk.own("hub1", "web1", "db1")
    desk.append(*pages.TEAM.list_blocks("toml"))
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


@pytest.fixture
def laptop(company: Desk) -> FakeHost:
    """Carol's Linux laptop. She also has two guests, and Bob has one."""
    for name in ("carol-mac", "carol-phone", "bob-mac"):
        add_guest(company, name)
    return company.add_member("carol-laptop", "anna+anna-*:22")


def list_served(desk: Desk) -> set[str]:
    return {guest.name.raw for guest in desk.network.hosts["hub1"].guests}


@pytest.mark.parametrize("words", ["@carol", "carol-mac carol-phone carol-laptop", "@leavers"])
def test_remove_lists_all_of_a_colleagues_devices_and_asks_once(company: Desk, laptop: FakeHost, words: str) -> None:
    """The group @leavers is newer than the devices, and Anna has not reviewed it."""
    web1 = company.network.hosts["web1"]
    company.append('["@leavers"]\nmembers = ["carol-mac", "carol-phone", "carol-laptop"]')
    company.append('["hub*"]\nallow = ["@leavers:53"]')
    company.succeed("apply hub1")

    (question,) = company.succeed(f"remove {words}").asked
    assert re.findall(r"(?m)^revoke +(\S+)", question) == ["carol-mac", "carol-phone", "carol-laptop"]
    assert ("WARNING" in question) == (words == "@leavers")
    assert list_served(company) == {"bob-mac"}
    assert company.is_revoked(laptop.key, web1)
    assert "carol" not in web1.settings["WESHER_GUESTS"]
    company.succeed("plan")


def test_declining_that_question_changes_nothing(company: Desk, laptop: FakeHost) -> None:
    text = company.file.read_text()
    company.refused = "."
    assert company.run("remove @carol").status == 1
    assert company.file.read_text() == text
    assert len(list_served(company)) == 3
    assert not company.is_revoked(laptop.key, company.network.hosts["web1"])


@pytest.mark.parametrize("is_pulled_meanwhile", [False, True])
def test_agreeing_to_a_removal_applies_no_other_commit(
    company: Desk, laptop: FakeHost, is_pulled_meanwhile: bool
) -> None:
    def pull() -> None:
        company.file.write_text(company.file.read_text().replace('"@bob:443"', '"@bob:443+9000"'))

    if is_pulled_meanwhile:
        company.on_question = pull
    else:
        pull()
    company.refused = "Apply"

    done = company.run("remove @carol")
    web1 = company.network.hosts["web1"]
    assert done.status == 1
    assert "opens port 9000" in done.asked[1]
    assert "9000" not in web1.settings["WESHER_ALLOW"]
    assert list_served(company) == {"bob-mac"}
    assert company.is_revoked(laptop.key, web1)


def test_a_warning_about_a_signature_keeps_no_guest_in_the_mesh(company: Desk, laptop: FakeHost) -> None:
    web1 = company.network.hosts["web1"]
    alias = certificate_statement("carol-laptop", web1.key, web1.gossip_key, laptop.address)
    web1.merge(company.sign(alias))
    company.has_terminal = False

    assert company.run("remove @carol --yes").status == 1
    assert list_served(company) == {"bob-mac"}
    assert not company.is_revoked(web1.key, company.network.hosts["db1"])


def test_an_invitation_has_the_owners_name_for_the_machine_but_admits_nobody(company: Desk) -> None:
    signed = company.read_record()
    done = company.succeed("invite --name carol-laptop")
    invitation = decode_token(done.out)
    assert invitation.node_name == "carol-laptop"
    assert "opens port 8443 to carol-laptop" in done.screen
    assert invitation.grant is None
    assert company.read_record() == signed


@pytest.mark.parametrize(("options", "name"), [("", ""), ("--name carol-laptop", "carol-laptop"), ("--for 'ci-*'", "")])
def test_the_node_that_supplies_a_token_cannot_put_a_name_into_it(company: Desk, options: str, name: str) -> None:
    forged = encode_token(replace(decode_token(company.succeed("invite").out), node_name="anna"))
    company.network.hosts["hub1"].faults["Invite"] = lambda: Outcome(0, encode(Token(text=forged)), "")
    assert decode_token(company.succeed(f"invite --via hub1 {options}").out).node_name == name


@pytest.mark.parametrize("options", ["--name Bob-Mac", "--name 'carol-*'", "--name ''", "--name ci-1 --for 'ci-*'"])
def test_a_name_that_no_node_can_have_gets_no_token(company: Desk, options: str) -> None:
    add_guest(company, "bob-mac")
    done = company.run(f"invite {options}")
    assert done.status in (1, 2)
    assert not done.out


def test_apply_names_the_command_that_a_rebuilt_node_needs_first(company: Desk) -> None:
    rebuilt = company.add_new_host("db1")
    rebuilt.faults["GetPlan"] = lambda: Outcome(0, encode(Refusal(text="--allow requires --owner")), "")
    assert "wesher-owner add db1" in company.run("apply").screen


def test_a_laptop_is_not_called_offline_if_no_node_could_be_asked(company: Desk, laptop: FakeHost) -> None:
    for host in company.network.hosts.values():
        host.faults[""] = lambda: TIMED_OUT
    (row,) = re.findall("carol-laptop .*", company.run("status").out)
    assert "offline" not in row
