"""`plan`, `apply`, `status` and `access` (defence 17)."""

from __future__ import annotations

import json
import re
from dataclasses import replace
from ipaddress import ip_network
from itertools import count
from types import SimpleNamespace

import pytest

from tests.lab import pages
from tests.unit.owner.desk import Desk
from tests.unit.owner.fake_hosts import NET, TIMED_OUT, make_key
from wesher.common.config.options import describe_value
from wesher.common.rpc import protocol
from wesher.common.rpc.protocol import Health, Member, Refusal
from wesher.common.wording.text import Name
from wesher.owner.process import Outcome
from wesher.owner.survey import inquiry

MTU = '["*"]\nmtu = 1380'
GARBAGE = (
    b"",
    b"wesher-rpc/1 Facts {}\n",
    b"wesher-rpc/1 Facts " + b"[" * 100_000,
    b'wesher-rpc/1 Plan {"present": [["WESHER_ALLOW", "::"]], "digest": null}\n',
    b'wesher-rpc/1 Plan {"present": [["WESHER_NONSENSE", ""]], "digest": null}\n',
    protocol.encode(protocol.Done()) * 2,
    bytes(range(256)),
)


def refuse() -> Outcome:
    return Outcome(0, protocol.encode(Refusal(text="the previous ones are back")), "")


def test_apply_plans_everywhere_starts_with_one_node_and_ends_with_this_computer(desk: Desk) -> None:
    desk.add_host("local", hostname="laptop")
    desk.own("local", "db1", "db2", "db3")
    desk.append(MTU)
    assert len(desk.succeed("apply").asked) == 1
    steps = "".join(
        {"GetPlan": "p", "Apply": "A", "wesher upgrade tunnels": "t"}.get(line, "") for _, line in desk.network.log
    )
    assert (steps, desk.network.list_hosts_that_ran("Apply")[::3]) == ("ppppttttAttttAAttttAtttt", ["db1", "laptop"])
    assert (desk.succeed("apply").asked, desk.run("apply --force").status) == ([], 2)


def test_a_node_gets_only_its_own_settings(desk: Desk) -> None:
    _, web1 = desk.own("db1", "web1")
    desk.append('["db*"]\nallow = ["secret1:5432"]')
    desk.succeed("apply")
    assert b"secret1" not in b"".join(web1.received)


@pytest.mark.parametrize(("request_kind", "applied"), [("GetPlan", []), ("Apply", ["db1"])])
def test_an_error_or_a_rollback_on_the_first_node_leaves_the_others_alone(
    desk: Desk, request_kind: str, applied: list[str]
) -> None:
    desk.own("db1", "db2")[0].faults[request_kind] = refuse
    desk.append(MTU)
    assert (desk.run("apply").status, desk.network.list_hosts_that_ran("Apply")) == (1, applied)


def test_a_run_that_cannot_go_on_asks_before_it_closes_and_changes_nothing_else(desk: Desk) -> None:
    db1, db2 = desk.own("db1", "db2")
    desk.append('["*"]\nallow = ["anna:22+80"]')
    desk.succeed("apply")
    db1.faults["GetPlan"] = refuse
    desk.file.write_text(desk.file.read_text().replace('22+80"]', '22+443"]\nmtu = 1380'))
    before = dict(db2.settings)

    desk.refused = "."
    assert (desk.run("apply").status, db2.settings) == (1, before)
    done = desk.run("apply --yes")
    assert (done.status, db2.settings) == (1, before | {"WESHER_ALLOW": "anna:22"})
    assert "db1" in done.screen.splitlines()[-1]


def test_a_run_that_cannot_go_on_does_not_offer_to_close_what_the_node_refuses(desk: Desk) -> None:
    db1, _ = desk.own("db1", "db2")
    desk.append('["db1*"]\nallow = ["anna:22+80"]')
    desk.succeed("apply")
    db1.faults["GetPlan"] = refuse
    desk.file.write_text(desk.file.read_text().replace("22+80", "80"))
    done = desk.run("apply")
    assert (done.status, done.asked) == (1, [])


def test_a_run_that_cannot_go_on_names_a_subnet_that_should_shrink_and_a_member_that_differs(desk: Desk) -> None:
    db1, _ = desk.own("db1", "gw1")
    desk.append('routes = ["192.168.7.0/24"]\n["*"]\nallow = ["anna:22+80"]')
    desk.succeed("apply")
    desk.add_member("pc1", "anna:22+80")
    db1.faults["GetPlan"] = refuse
    desk.file.write_text(desk.file.read_text().replace("/24", "/28").replace("22+80", "22"))
    left = desk.run("apply --yes").screen.splitlines()[-1]
    assert [name in left for name in ("db1", "gw1", "pc1")] == [True] * 3


def test_a_node_that_invents_members_cannot_hold_up_a_change_for_long(
    desk: Desk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inquiry, "time", SimpleNamespace(monotonic=count(step=70).__next__))
    (db1,) = desk.own("db1")
    db1.others = [Member(name=Name(f"x{number}"), state="alive") for number in range(900)]
    desk.append(MTU)
    desk.run("apply --yes")
    assert (db1.log.count("AskMembers") < 30, db1.settings["WESHER_MTU"]) == (True, "1380")


def test_apply_stops_and_names_a_tunnel_that_another_node_has_lost(desk: Desk) -> None:
    db1, db2, _ = desk.own("db1", "db2", "db3")
    db1.faults["Apply"] = lambda: db2.lost.add("db3")
    desk.append(MTU)
    done = desk.run("apply")
    assert (done.status, desk.network.list_hosts_that_ran("Apply")) == (1, ["db1"])
    assert "db2:  has lost its tunnel to db3" in done.screen


def test_only_the_plan_that_was_shown_is_applied(desk: Desk) -> None:
    (db1,) = desk.own("db1")
    desk.append(MTU)
    desk.on_question = lambda: desk.append("keepalive = 5")
    desk.succeed("apply")
    assert "WESHER_KEEPALIVE" not in db1.settings
    desk.on_question = lambda: db1.settings.update(WESHER_MTU="1300")
    assert (desk.run("apply").status, db1.settings["WESHER_MTU"]) == (1, "1300")


def test_a_node_that_is_skipped_is_named_beforehand_and_fails_the_checks(desk: Desk) -> None:
    db1, db2 = desk.own("db1", "db2")
    db2.faults["probe"] = lambda: TIMED_OUT
    desk.append(MTU)
    done = desk.run("apply")
    assert (done.status, "db2, which will be left out" in done.asked[0], db1.settings["WESHER_MTU"]) == (
        1,
        True,
        "1380",
    )
    assert [desk.run(words).status for words in ("plan", "access", "status", "plan db1")] == [1, 1, 4, 0]


def test_a_member_without_a_login_is_listed_and_fails_the_checks_unless_that_is_intended(desk: Desk) -> None:
    (db1,) = desk.own("db1")
    db1.others = [
        Member(name=Name("anna"), state="failed", address=NET[9]),
        Member(name=Name("ci-1"), state="left", token=Name("ci-*")),
    ]
    assert [desk.run(words).status for words in ("plan", "access", "status")] == [1, 1, 4]
    desk.append("[anna]\nssh = false")
    desk.succeed("trust")
    assert (desk.run("plan").status, desk.succeed("status").out.count("offline")) == (0, 2)


@pytest.mark.parametrize("rules", ["", 'allow = ""', 'allow = ["*"]', 'allow = ["web*:80", "*:1-65535"]'])
def test_turning_filtering_off_needs_consent_that_yes_does_not_give(desk: Desk, rules: str) -> None:
    (db1,) = desk.own("db1")
    text = desk.file.read_text()
    desk.append('["db*"]\nallow = ["web*:5432"]')
    desk.succeed("apply")
    desk.file.write_text(f'{text}["db*"]\n{rules}')
    desk.refused = "every port"
    assert "TURNS FILTERING OFF" in desk.run("plan").out
    assert [desk.run(words).status for words in ("apply --yes", "apply", "apply --yes --open db2")] == [1, 1, 1]
    assert db1.settings["WESHER_ALLOW"] == "web*:5432"
    desk.succeed("apply --yes --open db1")


def test_a_plan_says_in_words_what_it_opens(desk: Desk) -> None:
    desk.own("db1", "web1")
    desk.append('["db*"]\nallow = ["@ops:22", "old:80"]\n["@ops"]\nmembers = ["anna", "bob"]')
    desk.succeed("apply")
    changed = (
        desk.file.read_text()
        .replace('"bob"', '"bob", "web*"')
        .replace('"old:80"]', '"anna:192.168.7.0/24"]\nroutes = ["192.168.7.0/24"]')
    )
    desk.file.write_text(changed)
    (node,) = json.loads(desk.run("plan --json").out)["nodes"]
    assert node["effects"] == [
        "opens port 22 to web* (web1)",
        "no longer allows port 80 from old",
        "opens the subnet 192.168.7.0/24:",
        "every port of 192.168.7.0/24 to anna (no node yet)",
    ]
    assert "@ops:22" in desk.run("plan").out


def test_the_guide_shows_a_real_plan(desk: Desk) -> None:
    desk.own("db1", "web1", "web2")
    (example,) = pages.MANAGE.list_blocks("toml")
    earlier, _, last = example.rpartition("\n\n")
    desk.append(earlier)
    desk.succeed("apply")
    desk.append(last)
    desk.network.hosts["db1"].can_reload = True
    assert f"$ wesher-owner plan\n{desk.run('plan').out}" in pages.MANAGE.list_blocks("text")


def test_a_misspelled_section_gets_a_warning(desk: Desk) -> None:
    desk.own("database1")
    desk.append("[databse1]\nallow = []")
    assert "did you mean database1?" in desk.succeed("plan").screen


@pytest.mark.parametrize("garbage", GARBAGE, ids=range(len(GARBAGE)))
@pytest.mark.parametrize("request_kind", ["GetFacts", "GetPlan"])
def test_a_node_that_answers_with_garbage_is_named_and_only_stops_the_run(
    desk: Desk, request_kind: str, garbage: bytes
) -> None:
    db1, db2 = desk.own("db1", "db2")
    db2.faults[request_kind] = lambda: Outcome(0, garbage, "")
    desk.append(MTU)
    planned, applied = desk.run("plan"), desk.run("apply --yes")
    assert (planned.status, applied.status, "\ndb2:  " in applied.screen) == (1, 1, True)
    assert (bool(re.search("db1 +mtu", planned.out)), "WESHER_MTU" in db1.settings) == (True, False)


def test_a_container_is_told_its_variables(desk: Desk) -> None:
    desk.own("db1")[0].is_container = True
    desk.append(MTU)
    done = desk.run("apply")
    assert (done.status, "WESHER_MTU=1380" in done.screen, desk.network.list_hosts_that_ran("Apply")) == (1, True, [])


def test_status_shows_health_drift_open_nodes_and_other_owners(desk: Desk) -> None:
    _, sick, stray, drifted, stopped, silent = desk.own("db1", "db2", "db3", "db4", "db5", "db6")
    desk.append('["*"]\nallow = []')
    desk.succeed("apply")
    sick.lie = lambda answer: replace(answer, problems=("the disk is full",)) if isinstance(answer, Health) else answer
    stray.settings["WESHER_OWNER"] += f",{describe_value((make_key(),))}"
    drifted.settings["WESHER_ALLOW"], stopped.is_joined = "", False
    silent.faults["probe"] = lambda: TIMED_OUT
    done = desk.run("status --json")
    assert [(one["state"], one["wide_open"], one["drift"]) for one in json.loads(done.out)["nodes"]] == [
        ("ok", False, []),
        ("problem", False, []),
        ("other owners", False, ["owner"]),
        ("ok", True, ["allow"]),
        ("left", None, []),
        ("no answer", None, None),
    ]
    assert (done.status, "db2:  the disk is full" in desk.run("status").screen) == (4, True)


def test_access_combines_each_nodes_rules_with_the_others_guests(desk: Desk) -> None:
    gw1, web1 = desk.own("gw1", "web1")
    gw1.settings["WESHER_ALLOW"] = "web*:80,web1+tv:192.168.7.0/24:443"
    web1.settings["WESHER_ACCEPT_ROUTES"] = "192.168.7.0/24"
    gw1.add_guest_by_hand("tv", reach=[ip_network("192.168.7.5")])
    web1.add_guest_by_hand("phone")
    assert [(*one.values(),)[:5] for one in json.loads(desk.succeed("access --json").out)["rules"]] == [
        ("gw1", None, "80", "web*", ["web1", "phone (guest of web1)"]),
        ("gw1", "192.168.7.0/24", "443", "web1+tv", ["web1", "tv (its own guest)"]),
        ("web1", None, None, None, ["gw1", "phone (its own guest)"]),
    ]


@pytest.mark.parametrize(("old", "new", "effect"), [('["db1"]', '["db*"]', "opens"), ('["*"]', '""', "TURNS")])
def test_a_plan_notices_what_only_a_token_or_an_outsider_gains(desk: Desk, old: str, new: str, effect: str) -> None:
    desk.own("db1")
    desk.append(f'["db*"]\nallow = {old}')
    desk.succeed("apply")
    desk.file.write_text(desk.file.read_text().replace(old, new))
    assert effect in desk.run("plan").out


def test_a_name_that_one_node_reports_cannot_make_the_others_fail(desk: Desk) -> None:
    desk.own("db1", "web1")[1].others = [Member(name=Name(" " * 100), state="left")]
    desk.append('["*"]\nno-relay = true')
    desk.succeed("apply")


@pytest.mark.parametrize(
    ("section", "source", "status"), [("bd*", "web1", 1), ("db*", "wbe1", 1), ("db*", "x*", 0), ("ci-*", "ci-7", 0)]
)
def test_an_assertion_about_no_node_or_token_stops_the_run(desk: Desk, section: str, source: str, status: int) -> None:
    desk.own("db1", "web1")
    desk.succeed("invite --for 'ci-*'")
    desk.append(f'["{section}"]\nallow = []\nmust-deny = ["{source}"]')
    assert desk.run("apply --yes").status == status


def test_a_node_that_missed_an_owners_removal_fails_the_checks_until_the_fix_is_run(desk: Desk) -> None:
    (db1,) = desk.own("db1")
    db1.settings["WESHER_OWNER"] = describe_value((make_key(), *db1.owners))
    assert [desk.run(words).status for words in ("plan", "apply --yes", "status")] == [4, 1, 4]
    desk.succeed(desk.run("plan").screen.split("run: wesher-owner ")[1].splitlines()[0])
    desk.succeed("plan")


@pytest.mark.parametrize(
    ("old", "new", "effects"),
    [
        ("web1:22", "web1:22+443", ["opens port 443 to web1"]),
        (
            "web*:80-89",
            "web*:85-99",
            ["opens ports 90-99 to web* (web1, web2)", "no longer allows ports 80-84 from web*"],
        ),
        ("web1:22", "web*:22", ["opens port 22 to web* (web2)"]),
        ("web1:22", "web1+web2:22+80", ["opens port 80 to web1", "opens ports 22, 80 to web2"]),
        ("web1:22", "web1", ["opens every port except 22 to web1"]),
        ("web1:1-65535", "web1", ["opens the protocols other than TCP and UDP to web1"]),
        ("web1:192.168.7.0/25,web1:192.168.7.128/25", "web1:192.168.7.0/24", []),
    ],
)
def test_a_plan_names_only_what_is_new(desk: Desk, old: str, new: str, effects: list[str]) -> None:
    desk.own("web1", "web2", "db1")[2].settings |= {"WESHER_ALLOW": old, "WESHER_ROUTES": "192.168.7.0/24"}
    desk.append(f'allow = "{new}"')
    assert json.loads(desk.run("plan --json").out)["nodes"][0]["effects"] == effects


def test_plan_and_access_say_whom_a_gateways_rule_lets_into_its_subnet(desk: Desk) -> None:
    """The routes were set by hand, and the guest may only reach one host there."""
    mon1, gw1 = desk.own("mon1", "gw1")
    gw1.settings |= {"WESHER_ROUTES": "192.168.7.0/24=192.168.7.1", "WESHER_ALLOW": "none"}
    mon1.add_guest_by_hand("phone", reach=[ip_network("192.168.7.5")])
    desk.append('allow = ["mon1:192.168.7.0/24:9100"]')
    assert re.search(r"opens port 9100 .*192\.168\.7\.0/24", desk.succeed("apply gw1").screen)
    assert re.search(r"192\.168\.7\.0/24 +9100 .*phone", desk.succeed("access gw1").out)


def test_rules_that_are_saved_but_not_in_force_are_no_success(desk: Desk) -> None:
    desk.own("db1")[0].lie_about_itself(allow="")
    desk.append("allow = []")
    assert [desk.run(words).status for words in ("apply", "plan", "apply")] == [1, 4, 1]
