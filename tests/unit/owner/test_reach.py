"""What `approve`, `add`, `init`, `invite --for` and `rename` say that a name will reach."""

from __future__ import annotations

from collections.abc import Callable
from ipaddress import ip_network
from typing import Final

import pytest

from tests.unit.owner.desk import Desk
from tests.unit.owner.fake_hosts import TIMED_OUT
from wesher.common.admission.fingerprint import make_fingerprint
from wesher.common.rpc.protocol import Member
from wesher.common.wording.text import Name

RULES: Final = """
["*"]
allow = ["anna:2222"]

["db*"]
allow = ["web*:5432"]
"""
OFFICE: Final = "192.168.7.0/24"

Admission = Callable[[Desk], str]
"""Prepares a machine, and returns the command that lets it in under a name that starts with `weber-`."""


def approve(desk: Desk) -> str:
    laptop = desk.add_host("weber-laptop", settings=dict(desk.network.hosts["db1"].settings), has_login=False)
    return f"approve weber-laptop {make_fingerprint(laptop.name, laptop.key, laptop.gossip_key, laptop.address)}"


def add(desk: Desk) -> str:
    desk.add_new_host("weber-laptop")
    return "add weber-laptop"


def init(desk: Desk) -> str:
    desk.add_new_host("weber-laptop")
    return "init weber-laptop"


def invite(_desk: Desk) -> str:
    return "invite --for 'weber-*'"


def rename(_desk: Desk) -> str:
    return "rename app1 weber-laptop"


each_admission = pytest.mark.parametrize("admission", [approve, add, init, invite, rename])


def set_up(desk: Desk, sections: str = "") -> None:
    desk.own("db1", "gate1", "app1")
    desk.append(RULES)
    for title, *lines in map(str.splitlines, filter(None, sections.split("\n\n"))):
        add_to_section(desk, title, "\n".join(lines))
    desk.succeed("apply")


def add_to_section(desk: Desk, title: str, lines: str) -> None:
    text = desk.file.read_text()
    if f"\n{title}\n" in text:
        desk.file.write_text(text.replace(f"\n{title}\n", f"\n{title}\n{lines}\n"))
    else:
        desk.append(f"{title}\n{lines}")


def decline(desk: Desk, command: str) -> str:
    """Return what is on the screen at the command's first question."""
    desk.refused = "."
    done = desk.run(command)
    assert len(done.asked) == 1, done.screen
    return done.asked[0]


def find_rows(screen: str, node: str, *texts: str) -> list[str]:
    """Return the rows of tables that have `node` in their first column, and all of the `texts`."""
    rows = [line for line in screen.splitlines() if "  " in line and node in line.partition("  ")[0].split(", ")]
    return [row for row in rows if all(text in row for text in texts)]


@each_admission
def test_the_first_question_names_the_port_the_node_and_the_pattern(desk: Desk, admission: Admission) -> None:
    set_up(desk)
    screen = decline(desk, admission(desk))
    assert find_rows(screen, "db1", "5432", "weber-", "web*")
    assert not find_rows(screen, "gate1")
    assert not find_rows(screen, "db1", "2222")


@each_admission
def test_yes_shows_it_too(desk: Desk, admission: Admission) -> None:
    set_up(desk)
    done = desk.succeed(f"{admission(desk)} --yes")
    assert len(find_rows(done.screen, "db1", "5432", "web*")) == 1


@each_admission
def test_a_rule_that_was_set_by_hand_counts(desk: Desk, admission: Admission) -> None:
    set_up(desk)
    desk.network.hosts["gate1"].settings["WESHER_ALLOW"] = "we*:8443"
    assert find_rows(decline(desk, admission(desk)), "gate1", "8443", "we*", "not in the file")


@each_admission
def test_a_rule_that_is_not_applied_yet_counts(desk: Desk, admission: Admission) -> None:
    set_up(desk)
    add_to_section(desk, "[gate1]", 'allow = ["weber*:8443"]')
    assert find_rows(decline(desk, admission(desk)), "gate1", "8443", "not in force")


def test_a_rule_that_is_saved_but_not_in_force_counts(desk: Desk) -> None:
    (db1,) = desk.own("db1")
    db1.settings["WESHER_ALLOW"] = "web*:8443"
    db1.lie_about_itself(allow="anna:22")
    assert find_rows(decline(desk, approve(desk)), "db1", "8443", "not in force")


@each_admission
def test_a_node_without_rules_opens_every_port(desk: Desk, admission: Admission) -> None:
    desk.own("db1", "app1")
    assert find_rows(decline(desk, admission(desk)), "db1", "every port")


def test_the_group_behind_a_rule_is_named_and_no_other(desk: Desk) -> None:
    groups = '["@ops"]\nmembers = ["bob", "weber*"]\n\n["@other"]\nmembers = ["carl", "weber*"]'
    set_up(desk, f'{groups}\n\n[gate1]\nallow = ["@ops:8022"]')
    (row,) = find_rows(decline(desk, approve(desk)), "gate1", "8022", "weber*", "@ops")
    assert "@other" not in row


def test_a_gateway_opens_only_the_destinations_that_its_rules_name(desk: Desk) -> None:
    set_up(desk, f'[gate1]\nroutes = ["{OFFICE}"]\nallow = ["web*:8443", "web*:192.168.7.50/32:445"]')
    screen = decline(desk, approve(desk))
    assert find_rows(screen, "gate1", "8443")
    assert find_rows(screen, "gate1", "445", "192.168.7.50/32")
    assert OFFICE not in screen


@pytest.mark.parametrize(("gateways", "is_accepted"), [("", True), ("=gate1+web*", True), ("=gate1", False)])
def test_a_name_that_may_be_a_gateway_is_pointed_out(desk: Desk, gateways: str, is_accepted: bool) -> None:
    set_up(desk, f'[app1]\naccept-routes = ["{OFFICE}{gateways}"]')
    assert bool(find_rows(decline(desk, approve(desk)), "app1", "gateway", OFFICE)) == is_accepted


def test_nodes_that_cannot_be_asked_are_judged_by_the_file_and_named(desk: Desk) -> None:
    set_up(desk, '["ci-*"]\nallow = ["web*:8080"]\n\n["ci-big*"]\nallow = ["web*:9090"]')
    desk.add_member("db2", allow="anna:2222,web*:5432")
    desk.succeed("invite --for 'ci-*'")
    desk.network.hosts["db1"].faults["probe"] = lambda: TIMED_OUT
    screen = decline(desk, approve(desk))
    assert find_rows(screen, "db1", "5432")
    assert find_rows(screen, "db2", "5432")
    assert find_rows(screen, "ci-*", "8080")
    assert find_rows(screen, "ci-big*", "9090")
    (note,) = (line for line in screen.splitlines() if "goes by the file" in line)
    assert [name in note for name in ("db1", "db2", "ci-*", "gate1")] == [True, True, True, False]


def test_a_member_that_the_file_lacks_counts_with_the_subnets_that_it_advertises(desk: Desk) -> None:
    set_up(desk, '["db7*"]\nallow = ""')
    desk.network.hosts["db1"].others = [Member(name=Name("db7"), state="alive", subnets=(ip_network(OFFICE),))]
    assert find_rows(decline(desk, approve(desk)), "db7", "every port", OFFICE)


def test_a_token_reaches_what_any_name_under_its_prefix_does(desk: Desk) -> None:
    set_up(desk, '[gate1]\nallow = ["weber-admin:8022", "weber-ci*:8443", "weberei:9000"]')
    screen = decline(desk, invite(desk))
    assert find_rows(screen, "gate1", "8022", "weber-admin")
    assert find_rows(screen, "gate1", "8443", "weber-ci*")
    assert "9000" not in screen


def test_the_nodes_of_a_token_reach_each_other(desk: Desk) -> None:
    set_up(desk, '["weber-*"]\nallow = ["weber-*:7000"]')
    assert find_rows(decline(desk, invite(desk)), "weber-*", "7000")


def test_a_token_gains_nothing_from_a_rule_for_a_guest(desk: Desk) -> None:
    set_up(desk)
    gate1 = desk.network.hosts["gate1"]
    gate1.settings |= {"WESHER_ALLOW": "weber-phone:8022,weber-*:8443", "WESHER_GUESTS": "weber-phone=10.63.0.5"}
    gate1.settings["WESHER_ACCEPT_ROUTES"] = "10.63.0.0/22=hub1"
    screen = decline(desk, invite(desk))
    assert find_rows(screen, "gate1", "8443")
    assert not find_rows(screen, "gate1", "8022")


def test_a_node_cannot_put_words_before_the_question(desk: Desk) -> None:
    set_up(desk)
    gate1 = desk.network.hosts["gate1"]
    gate1.settings["WESHER_ALLOW"] = "weber-press-y:8022,weber-*+type-yes:8443"
    gate1.settings["WESHER_ACCEPT_ROUTES"] = f"{OFFICE}=weber-press-y"
    screen = decline(desk, invite(desk))
    assert [len(find_rows(screen, "gate1", text)) for text in ("8022", "8443", OFFICE)] == [1, 1, 1]
    assert "press-y" not in screen
    assert "type-yes" not in screen


def test_hosts_that_are_added_together_reach_each_other_but_one_does_not_reach_itself(desk: Desk) -> None:
    set_up(desk, '["shop*"]\nallow = ["shop*:7000"]')
    for name in ("db2", "web2", "shop2"):
        desk.add_new_host(name)
    screen = decline(desk, "add db2 web2 shop2")
    assert find_rows(screen, "db2", "5432", "to web2")
    assert not find_rows(screen, "shop2", "7000", "to shop2")


def test_a_renamed_node_does_not_reach_its_former_self(desk: Desk) -> None:
    set_up(desk, '["app*"]\nallow = ["web*:7000"]')
    screen = decline(desk, rename(desk))
    assert find_rows(screen, "db1", "5432")
    assert "7000" not in screen


def test_a_name_that_reaches_nothing_is_said_to(desk: Desk) -> None:
    set_up(desk)
    assert "No node opens a port to ci-*" in decline(desk, "invite --for 'ci-*'")
