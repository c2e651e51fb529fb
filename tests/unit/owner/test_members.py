"""Success means that the file is in force, also on the members that have no login."""

from __future__ import annotations

import json
import re

import pytest

from tests.unit.owner.desk import Desk
from wesher.common.admission.token import decode_token
from wesher.common.rpc import protocol
from wesher.common.rpc.protocol import Member
from wesher.common.wording.text import Name

COMMANDS = ("plan", "apply", "status", "access")


@pytest.fixture(autouse=True)
def mesh(desk: Desk) -> None:
    desk.own("db1")
    desk.append('["*"]\nallow = ["db1:22+80"]')
    desk.succeed("apply")


@pytest.mark.parametrize("token", ["", "web-*"])
@pytest.mark.parametrize(
    ("rules", "verdict"), [("db1:22+80+443", "differing"), ("none", "differing"), ("", "wide open"), ("*", "wide open")]
)
def test_a_member_that_differs_fails_the_checks_until_its_fix_is_run(
    desk: Desk, token: str, rules: str, verdict: str
) -> None:
    member = desk.add_member("web-1", rules, token)
    runs = [desk.run(f"{command} --json") for command in COMMANDS]
    assert [done.status for done in runs] == [6, 6, 4, 0]
    assert {json.loads(done.out)["members"][0]["rules"] for done in runs} == {verdict}
    assert ("WESHER_ALLOW=db1:22+80\n" in runs[0].screen) is bool(token)
    runs[0].paste_fix(member)
    assert all("matching" in desk.succeed(command).out for command in COMMANDS)


def test_apply_updates_the_nodes_first_and_a_waiver_covers_only_its_pattern(desk: Desk) -> None:
    desk.add_member("anna", "DB1:80,db1:22")
    desk.add_member("web-1", "db1:22+80", "web-*")
    desk.succeed("plan")
    desk.file.write_text(desk.file.read_text().replace("22+80", "22"))
    assert (desk.run("apply").status, desk.network.hosts["db1"].settings["WESHER_ALLOW"]) == (6, "db1:22")
    options = ("--allow-drift 'web-*'", "--allow-drift 'web-*' --allow-drift anna", "db1", "anna", "'web*'", "ana")
    assert [desk.run(f"plan {words}").status for words in options] == [6, 0, 0, 6, 6, 1]


def test_deleting_a_members_last_rule_is_noticed_and_no_fix_opens_it(desk: Desk) -> None:
    desk.add_member("anna", "db1:22+80")
    desk.file.write_text(desk.file.read_text().replace('["*"]', '["db*"]'))
    done = desk.run("plan")
    assert (done.status, "wesher set" in done.screen) == (6, False)


def test_each_token_has_one_line_however_many_nodes_it_has(desk: Desk) -> None:
    desk.succeed("invite --for 'ci-*'")
    for number in range(protocol.MAX_ASKED_MEMBERS + 1):
        desk.add_member(f"web-{number}", "db1:22+80", "web-*")
    for command in ("plan", "status"):
        idle, busy = re.findall(r"(?m)^(?:ci|web)-.*", desk.succeed(command).out)
        assert ("no nodes" in idle, f" {protocol.MAX_ASKED_MEMBERS + 1} matching" in busy) == (True, True)


def test_a_member_that_is_offline_or_a_go_node_is_named_but_neither_asked_nor_a_failure(desk: Desk) -> None:
    desk.add_member("anna").is_joined = False
    desk.network.hosts["db1"].others = [Member(name=Name("go1"), state="alive", version="go 0.3")]
    for command in COMMANDS:
        assert re.findall(r"(?m)^(\w+) .* unknown", desk.succeed(command).out) == ["anna", "go1"]
        assert desk.network.list_hosts_that_ran("AskMembers") == []


def test_a_silent_member_is_a_failure_unless_it_goes_offline_or_answers_another_node(desk: Desk) -> None:
    db1, anna = desk.network.hosts["db1"], desk.add_member("anna", "db1:22+80")
    db1.lost.add("anna")
    assert desk.run("plan").status == 6
    db1.faults["AskMembers"] = lambda: setattr(anna, "is_joined", False)
    assert "offline" in desk.succeed("plan").out
    db1.faults, anna.is_joined = {}, True
    desk.add_new_host("db2")
    desk.succeed("add db2")
    assert "matching" in desk.succeed("plan").out


def test_access_shows_the_files_rules_only_for_members_that_have_them(desk: Desk) -> None:
    for name, rules in (("anna", "db1:22+80"), ("bob", "db1:443"), ("carl", "")):
        desk.add_member(name, rules)
    rules = json.loads(desk.succeed("access anna bob carl --json").out)["rules"]
    assert [(one["node"], one["ports"], one["admits"]) for one in rules] == [
        ("anna", "22+80", ["db1"]),
        ("carl", None, ["anna", "bob", "db1"]),
    ]


def test_a_mesh_without_an_owner_is_not_asked(desk: Desk) -> None:
    db1 = desk.network.hosts["db1"]
    db1.settings = {"WESHER_OVERLAY_NET": str(db1.net)}
    desk.add_host("anna")
    desk.file.write_text('[db1]\nssh = "db1"\n[anna]\nssh = false')
    desk.succeed("trust")
    assert (desk.run("plan anna").status, desk.network.list_hosts_that_ran("AskMembers")) == (0, [])


def test_status_names_who_waits_for_approval(desk: Desk) -> None:
    desk.add_host("anna", settings={**desk.network.hosts["db1"].settings})
    assert (json.loads(desk.succeed("status --json").out)["waiting"], "anna" in desk.run("status").out) == (
        ["anna"],
        True,
    )


@pytest.mark.parametrize("options", ["", "--for 'web-*'", "--for 'web-*' --expires 9d"])
def test_a_token_says_whether_the_file_has_rules(desk: Desk, options: str) -> None:
    token = decode_token(desk.succeed(f"invite {options}").out)
    assert (token.needs_rules, bool(token.grant and token.grant.expires_at)) == (True, "expires" in options)
    desk.file.write_text(desk.file.read_text().partition('\n["*"]')[0])
    assert not decode_token(desk.succeed(f"invite {options}").out).needs_rules


def test_a_token_with_a_name_carries_that_nodes_settings_and_no_others(desk: Desk) -> None:
    head = desk.file.read_text().partition('\n["*"]')[0]
    sections = '["db*"]\nallow = ["anna:5432"]\nmtu = 1300\n[anna]\nssh = false\nallow = ["db1:22"]\nno-relay = true'
    desk.file.write_text(f"{head}\n{sections}\n")
    desk.succeed("trust --yes")
    token = decode_token(desk.succeed("invite --name Anna").out)
    assert (token.node_name, dict(token.settings)) == ("anna", {"allow": "db1:22", "no-relay": "1"})

    overlooked = desk.succeed("invite --name ana")
    assert "no access rules for ana" in overlooked.screen
    assert (decode_token(overlooked.out).needs_rules, decode_token(overlooked.out).settings) == (True, ())


def test_a_member_that_ignores_a_new_owners_revocations_is_reported(desk: Desk) -> None:
    instance = desk.add_member("web-1", "db1:22+80", "web-*")
    desk.add_member("stolen")
    desk.add_owner("carol")
    desk.become("carol")
    assert re.search("warning: .*web-1", desk.succeed("revoke stolen").screen)
    planned = desk.run("plan")
    planned.paste_fix(instance)
    assert (planned.status, desk.run("plan").status) == (6, 0)


def test_a_former_owner_is_never_waived_and_no_fix_brings_them_back(desk: Desk) -> None:
    desk.add_owner("bob")
    instance, old = desk.add_member("web-1", "db1:22+80", "web-*"), desk.file.read_text()
    desk.succeed("owners remove bob")
    planned = desk.run("plan --allow-drift '*'")
    planned.paste_fix(instance)
    desk.file.write_text(old)
    desk.succeed("trust")
    assert (planned.status, len(instance.owners), "owner+=" in desk.run("plan").screen) == (6, 1, False)


def test_a_member_is_not_taken_for_offline_because_the_node_that_asks_is_restarting_or_stopped(desk: Desk) -> None:
    db1 = desk.network.hosts["db1"]
    desk.add_member("anna", "db1:22+80")
    desk.file.write_text(desk.file.read_text().replace("22+80", "22"))
    db1.faults["Apply"] = lambda: db1.lie_about_itself(members=())
    assert desk.run("apply").status == 6
    db1.is_joined = False
    assert desk.run("plan").status == 1
