"""`connections`, and the record in `why` and the report: whatever a node can't vouch for is named."""

from __future__ import annotations

import json
import time
from dataclasses import replace
from ipaddress import ip_address
from typing import Any

import pytest

from tests.unit.owner.desk import Desk
from tests.unit.owner.fake_hosts import TIMED_OUT, FakeHost, make_key
from tests.unit.owner.views.report.reading import parse, read
from wesher.common.admission.encoding import encode_key
from wesher.common.connections.entries import DAY_S, Connection, Gap, RuleUse, RuleUses
from wesher.common.mesh_file.parser import parse_mesh_file
from wesher.common.rpc.protocol import KnownGuest, RememberGuests
from wesher.common.wording.text import Name
from wesher.owner.process import Outcome

EVIL = "<script>\x1b[2J\n\u202e"
NOW = int(time.time())


@pytest.fixture
def hosts(desk: Desk) -> list[FakeHost]:
    hosts = desk.own("db1", "web1", "web2")
    desk.append('["@web"]\nmembers = ["web*"]\n["@nobody"]\nmembers = []\n["*"]\nallow = ["@web:5432"]')
    desk.succeed("apply")
    db1, web1, _ = hosts
    db1.record = [
        Connection(
            first=NOW - 60,
            last=NOW,
            count=3,
            source=Name("web1"),
            address=web1.address,
            kind="node",
            destination=db1.address,
            protocol=6,
            port=5432,
            is_admitted=True,
            rule="web*:5432",
        )
    ]
    return hosts


def ask(desk: Desk, options: str = "") -> Any:
    return json.loads(desk.run(f"connections --json {options}").out)


def list_gaps(answer: Any) -> set[tuple[str, str]]:
    return {(gap["node"], gap["reason"]) for gap in answer["gaps"]}


@pytest.mark.parametrize(
    ("options", "count"),
    [("", 1), ("--from @web --to db1:5432/tcp", 1), ("--from web2", 0), ("--from @nobody", 0), ("--to @web", 0)],
)
@pytest.mark.usefixtures("hosts")
def test_a_question_selects_sources_and_destinations(desk: Desk, options: str, count: int) -> None:
    answer = ask(desk, options)
    assert (len(answer["connections"]), answer["complete"]) == (count, True)
    screen = desk.succeed(f"connections {options}").out
    assert ("without a gap" in screen, "No such connection was made" in screen) == (True, count == 0)


@pytest.mark.parametrize("name", ["DB1.mesh", "wiki", "wiki.mesh"])
@pytest.mark.usefixtures("hosts")
def test_a_destination_can_have_any_of_its_names(desk: Desk, name: str) -> None:
    desk.append('["db*"]\naliases = ["wiki=db1"]')
    answer = ask(desk, f"--to {name}:5432")
    assert (answer["nodes"], len(answer["connections"])) == (["db1"], 1)


def test_each_node_that_cannot_tell_is_a_gap(desk: Desk, hosts: list[FakeHost]) -> None:
    db1, web1, web2 = hosts
    desk.add_member("laptop")
    db1.clock_lag_s = DAY_S
    web1.faults["SearchRecord"] = lambda: Outcome(2, b"", "wesher: error: unknown request\n")
    assert desk.run("connections").status == 0

    web2.faults[""] = lambda: TIMED_OUT
    answer = ask(desk, "--from web2")
    assert list_gaps(answer) == {("db1", "skew"), ("web1", "old"), ("web2", "unreachable"), ("laptop", "nologin")}
    done = desk.run("connections --from web2")
    assert (done.status, "there may have been one in a gap" in done.out) == (1, True)


@pytest.mark.parametrize("source", ["10.70.9.9", "@nobody", "web2"])
def test_a_gap_about_all_sources_is_in_every_answer(desk: Desk, hosts: list[FakeHost], source: str) -> None:
    hosts[0].record = [Gap(first=NOW - 60, last=NOW, reason="interrupted")]
    assert list_gaps(ask(desk, f"--from {source}")) == {("db1", "interrupted")}


@pytest.mark.usefixtures("hosts")
def test_a_typo_does_not_pass_for_an_empty_answer(desk: Desk) -> None:
    assert "no known node or guest matches wbe1" in desk.run("connections --from wbe1").screen
    for options in ("--to bd1", "--from @wbe", "--to db1:http", "--since 7"):
        done = desk.run(f"connections {options}")
        assert (done.status in (1, 2), done.out) == (True, "")


def test_a_guest_that_a_node_only_knows_by_address_gets_its_name(desk: Desk, hosts: list[FakeHost]) -> None:
    db1, hub, _ = hosts
    address = ip_address("172.27.80.2")
    hub.handle(RememberGuests(guests=(KnownGuest(name=Name("bob-phone"), public_key=make_key(), address=address),)))
    db1.record = [replace(db1.record[0], source=None, address=address, kind="other", is_admitted=False)]
    (entry,) = ask(desk, "--from 'bob-*' --to db1")["connections"]
    assert (entry["source"], entry["kind"]) == ("bob-phone", "guest")


def test_a_hostile_node_only_supplies_text(desk: Desk, hosts: list[FakeHost]) -> None:
    hosts[0].record = [replace(hosts[0].record[0], source=Name(EVIL), rule=EVIL)]
    hosts[0].rule_uses = RuleUses(now=NOW, uses=(RuleUse(rule=EVIL, idle_since=0),))
    _, row, _, _ = desk.succeed("connections").out.splitlines()
    assert (row.isprintable(), "<script>" in desk.succeed("report").out) == (True, False)


def test_the_report_lists_the_unused_rules_first_and_names_who_cannot_tell(desk: Desk, hosts: list[FakeHost]) -> None:
    uses = (
        RuleUse(rule="open", idle_since=0, is_open=True),
        RuleUse(rule="used", idle_since=NOW - 29 * DAY_S, last_used=NOW - 29 * DAY_S),
        RuleUse(rule="gap", idle_since=NOW - DAY_S),
        RuleUse(rule="unused", idle_since=NOW - 30 * DAY_S),
    )
    hosts[0].rule_uses = RuleUses(now=NOW, uses=uses)
    hosts[1].faults["GetRuleUses"] = lambda: TIMED_OUT
    page = parse(desk.succeed("report").out)
    assert read(page, "section[@id='usage']//tbody/tr/th") == ["unused", "gap", "web*:5432", "used", "open", "any"]
    assert read(page, "section[@id='usage']/header/span") == ["1 rule unused for 30 days."]


def test_the_time_in_which_a_node_admitted_no_guest_is_a_gap_in_their_refusals(
    desk: Desk, hosts: list[FakeHost]
) -> None:
    """Such a node's WireGuard drops their packets, so its rules never see them."""
    db1, _, web2 = hosts
    desk.succeed(f"guest add bob-phone --via web1 --endpoint 192.0.2.1 --public-key {encode_key(make_key())}")
    net = parse_mesh_file(desk.file.read_bytes()).inventory.guest_nets["web1"].net
    assert list_gaps(ask(desk)) == {("db1", "unrouted"), ("web2", "unrouted")}
    assert list_gaps(ask(desk, "--from web2")) == set()
    assert "No such connection was made" in desk.succeed("connections --from bob-phone --to db1").out

    db1.routed_since = web2.routed_since = ((net, NOW - 2 * DAY_S),)
    assert (ask(desk, "--since 3d")["complete"], ask(desk, "--since 1d")["complete"]) == (False, True)


@pytest.mark.usefixtures("hosts")
def test_revoking_a_hubs_only_guest_does_not_hide_that_gap(desk: Desk) -> None:
    desk.succeed(f"guest add bob-phone --via web1 --endpoint 192.0.2.1 --public-key {encode_key(make_key())}")
    desk.succeed("revoke bob-phone")
    assert (
        list_gaps(ask(desk)) == list_gaps(ask(desk, "--from bob-phone")) == {("db1", "unrouted"), ("web2", "unrouted")}
    )


def test_the_report_shows_a_rule_with_the_group_that_the_file_names(desk: Desk, hosts: list[FakeHost]) -> None:
    desk.append('["@both"]\nmembers = ["web1", "web2"]')
    hosts[0].rule_uses = RuleUses(now=NOW, uses=(RuleUse(rule="web1+web2:10.0.0.1:53", idle_since=0),))
    page = parse(desk.succeed("report").out)
    assert read(page, "section[@id='usage']//tbody/tr/th")[0] == "@both:10.0.0.1:53"
