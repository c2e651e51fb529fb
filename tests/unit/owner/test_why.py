"""`why`, with nodes whose own steps are good unless a test says otherwise. tests/e2e has the real ones."""

from __future__ import annotations

import json
import re
import time
from dataclasses import dataclass, replace
from ipaddress import ip_network
from typing import Any, NamedTuple

import pytest

from tests.lab.faults import expect_cause
from tests.unit.owner.desk import Desk
from tests.unit.owner.fake_hosts import TIMED_OUT, FakeHost
from wesher.common.connections.entries import Connection
from wesher.common.findings import StepState
from wesher.common.rpc.diagnosis import (
    ExamineFirewall,
    ExamineRoute,
    ExamineService,
    ExamineTunnel,
    ReportedStep,
    Steps,
)
from wesher.common.rpc.protocol import CutOffGuests, Facts, Member, ServeGuests
from wesher.common.wording.faults import Fault
from wesher.common.wording.text import Name
from wesher.owner.process import Outcome

RULES = """
["*"]
allow = ["anna-mac:22"]
["db*"]
allow = ["web1:5432"]
"""
OFFICE = ip_network("192.168.7.0/24")


class Verdict(NamedTuple):
    """The exit status, and the node and text of the first step that isn't good."""

    status: int
    node: str = ""
    text: object = ""


OPEN = Verdict(0)


def report(name: str, state: StepState = "ok", fix: str = "") -> ReportedStep:
    return ReportedStep(name=name, state=state, text=f"{name} is {state}", fix=fix)


def answer_well(request: Any) -> Steps:
    if isinstance(request, ExamineService):
        return Steps(steps=(report("service"),))
    steps = [report("other")]
    if isinstance(request, ExamineTunnel | ExamineRoute) and request.port:
        steps.append(report("connection"))
    if isinstance(request, ExamineRoute):
        return Steps(steps=tuple(steps), gateway=Name("db1" if request.address in OFFICE else "hub1"))
    return Steps(steps=tuple(steps))


def override(host: FakeHost, kind: type, *steps: ReportedStep) -> None:
    host.examine = lambda request: Steps(steps=steps) if isinstance(request, kind) else answer_well(request)


@dataclass
class Team:
    desk: Desk
    hub1: FakeHost
    web1: FakeHost
    db1: FakeHost
    fix: str = ""

    def why(self, words: str) -> Verdict:
        done = self.desk.run(f"why {words} --json", has_key=False)
        answer = json.loads(done.out)
        self.fix = answer["fix"]
        assert answer["open"] == (done.status == 0)
        assert all(re.fullmatch(r"probe|GetFacts|SearchRecord|Examine\w+", line) for _, line in self.desk.network.log)
        doubts = [(step["node"], step["text"]) for step in answer["steps"] if step["state"] != "ok"]
        return Verdict(done.status, *doubts[0]) if doubts else Verdict(done.status)

    def change(self, old: str, new: str) -> None:
        assert old in self.desk.file.read_text()
        self.desk.file.write_text(self.desk.file.read_text().replace(old, new))
        self.desk.succeed("trust")

    def add_suggested_rule(self) -> None:
        self.change('"web1:5432"', '"web1:5432", ' + re.findall('add ("[^"]+")', self.fix)[0])


@pytest.fixture
def team(desk: Desk, tmp_path_factory: pytest.TempPathFactory) -> Team:
    desk.network.configurations["hub1"] = "hostname 45.33.1.1\n"
    hosts = desk.own("hub1", "web1", "db1")
    desk.append(RULES)
    desk.succeed("apply")
    desk.succeed(f"guest add anna-mac --via hub1 --output {tmp_path_factory.mktemp('home') / 'office.conf'}")
    for host in hosts:
        host.examine = answer_well
    return Team(desk, *hosts)


def test_only_the_nodes_on_the_path_are_asked_however_the_destination_is_written(team: Team) -> None:
    for destination in ("db1", "DB1.mesh", team.db1.address):
        assert team.why(f"anna-mac {destination}:22") == OPEN
        assert team.desk.network.list_hosts_that_ran("probe") in (["hub1", "db1"], ["db1", "hub1"])


@pytest.mark.parametrize(
    "words",
    [
        "anna-mac db1",
        "anna-mac db1:0",
        "anna-mac :22",
        "anna-mca db1:22",
        "anna-mac db7:22",
        "web1 anna-mac:22",
        "web1 web1:22",
        "anna-mac 10.70.255.1:22",
        "anna-mac 45.33.7.7:443",
    ],
)
def test_a_question_that_has_no_answer_gets_one_error(team: Team, words: str) -> None:
    done = team.desk.run(f"why {words}")
    assert (done.status, done.out, done.screen.count("error:")) == (1, "", 1)


def test_a_recent_refusal_of_this_very_connection_is_mentioned(team: Team) -> None:
    now = int(time.time())
    source = Name("anna-mac")
    refusal = Connection(
        first=now,
        last=now,
        source=source,
        kind="guest",
        destination=team.db1.address,
        protocol=6,
        port=80,
        is_admitted=False,
    )
    others = [replace(refusal, protocol=17), replace(refusal, port=81), replace(refusal, last=now - 7200)]
    for record, is_mentioned in ((others, False), ([refusal], True)):
        team.db1.record = record
        assert ("db1 last refused that at" in team.desk.run("why anna-mac db1:80 --json").out) is is_mentioned


def test_a_missing_rule_is_added_to_the_file_and_then_applied(team: Team) -> None:
    assert team.why("anna-mac db1:5432") == (4, "db1", expect_cause(Fault.FILE_LACKS_RULE))
    team.add_suggested_rule()
    assert team.why("anna-mac db1:5432") == (4, "db1", expect_cause(Fault.NOT_APPLIED))
    team.desk.succeed("apply")
    assert team.why("anna-mac db1:5432") == OPEN


def test_an_assertion_that_would_refuse_the_fix_is_named(team: Team) -> None:
    team.desk.append('["db1*"]\nmust-deny = ["anna*:5432"]')
    assert team.why("anna-mac db1:5432") == (4, "db1", expect_cause(Fault.FILE_DENIES))
    assert team.why("anna-mac db1:5433") == (4, "db1", expect_cause(Fault.FILE_LACKS_RULE))


@pytest.mark.parametrize("variables", ["WESHER_GUESTS", "WESHER_GUESTS WESHER_ACCEPT_ROUTES"])
def test_a_rule_is_not_enough_on_a_node_that_does_not_know_the_guest(team: Team, variables: str) -> None:
    team.db1.settings |= dict.fromkeys(variables.split(), "")
    assert team.why("anna-mac db1:22") == (4, "db1", expect_cause(Fault.NOT_APPLIED))
    team.desk.succeed("apply")
    assert team.why("anna-mac db1:22") == OPEN


def test_a_rule_is_not_enough_on_a_node_that_reports_no_route_to_the_guest(team: Team) -> None:
    team.db1.lie_about_itself(accept_routes="")  # no node starts with guests, but without their network
    assert team.why("anna-mac db1:22") == (4, "db1", expect_cause(Fault.NOT_APPLIED))


def test_a_guest_that_its_node_does_not_serve_needs_an_apply(team: Team) -> None:
    team.hub1.handle(CutOffGuests(keys=(team.hub1.guests[0].public_key,)))
    assert team.why("anna-mac db1:22") == (4, "hub1", expect_cause(Fault.NOT_APPLIED))
    team.desk.succeed("apply")
    assert team.why("anna-mac db1:22") == OPEN


def test_an_old_checkout_learns_that_its_guest_is_revoked(team: Team, tmp_path_factory: pytest.TempPathFactory) -> None:
    old = team.desk.file.read_text()
    team.desk.succeed("revoke anna-mac")
    team.change(team.desk.file.read_text(), old)
    assert team.why("anna-mac db1:22") == (4, "hub1", expect_cause(Fault.GUEST_REVOKED))
    team.change(re.findall(r"\[anna-mac\][^[]*", old)[0], "")
    team.desk.succeed(f"guest add anna-mac --output {tmp_path_factory.mktemp('home') / 'office.conf'}")
    assert team.why("anna-mac db1:22") == OPEN


def test_expiry_goes_by_the_hub_and_an_extension_only_needs_an_apply(team: Team) -> None:
    team.change("[anna-mac]", "[anna-mac]\nexpires = 2020-01-01T00:00:00Z")
    assert team.why("anna-mac db1:22") == OPEN
    interface = team.hub1.guest_interface
    expired = replace(team.hub1.guests[0], expires_at=1577836800)
    team.hub1.handle(ServeGuests(net=interface.net, host="192.0.2.1", port=interface.port, guests=(expired,)))
    assert team.why("anna-mac db1:22") == (4, "hub1", expect_cause(Fault.GUEST_EXPIRED))
    team.change("2020-", "2120-")
    assert team.why("anna-mac db1:22") == (4, "hub1", expect_cause(Fault.NOT_APPLIED))


def test_a_silent_hub_only_counts_as_down_if_another_node_has_lost_it(team: Team) -> None:
    team.hub1.faults["probe"] = lambda: TIMED_OUT
    assert team.why("anna-mac db1:22")[:2] == (1, "hub1")

    team.db1.lie_about_itself(members=(Member(name=Name("hub1"), state="failed", address=team.hub1.address),))
    assert team.why("anna-mac db1:22").status == 4
    assert team.fix == Fault.NODE_DOWN().remedy
    team.hub1.faults.clear()
    assert team.why("anna-mac db1:22") == OPEN


@pytest.mark.parametrize("node", ["hub1", "db1"])
def test_a_node_that_is_too_old_to_answer_is_not_taken_for_good(team: Team, node: str) -> None:
    team.desk.network.hosts[node].faults["Examine"] = lambda: Outcome(2, b"", "wesher: error: upgrade it")
    assert team.why("anna-mac db1:22")[:2] == (1, node)


def test_an_answer_without_steps_proves_nothing(team: Team) -> None:
    override(team.db1, ExamineService)
    assert team.why("anna-mac db1:22")[:2] == (1, "db1")


def test_the_destination_explains_a_connection_that_a_node_could_not_make(team: Team) -> None:
    assert team.why("web1 db1:5432") == OPEN
    override(team.web1, ExamineTunnel, report("tunnel"), report("connection", "broken", "guess"))
    assert (team.why("web1 db1:5432").node, team.fix) == ("web1", "guess")
    override(team.db1, ExamineService, report("service", "broken", "start it"))
    assert (team.why("web1 db1:5432").node, team.fix) == ("db1", "start it")
    assert team.why("web1 db1:22") == (4, "db1", expect_cause(Fault.FILE_LACKS_RULE))


def test_a_fix_that_a_node_has_chosen_is_shown_as_its_word_and_without_control_characters(team: Team) -> None:
    override(team.db1, ExamineService, report("service", "broken", "\x1b[2J\nrun this"))
    last_line = team.desk.run("why anna-mac db1:22").out.splitlines()[-1]
    assert ("db1" in last_line, "run this" in last_line, "\x1b" in last_line) == (True, True, False)


def test_an_end_without_a_login_is_never_seen_to_be_open_but_its_rules_are_checked(team: Team) -> None:
    team.desk.add_member("db2")
    assert team.why("anna-mac db2:22")[:2] == (1, "db2")
    assert team.why("anna-mac db2:80").status == 4
    assert team.why("db2 web1:80").status == 4
    assert '"db2:80"' in team.fix


def test_a_subnet_needs_a_route_on_the_hub_and_a_rule_on_its_gateway(team: Team) -> None:
    def advertise(answer: Any) -> Any:
        if not isinstance(answer, Facts) or answer.running is None:
            return answer
        members = [replace(member, subnets=(OFFICE,)) for member in answer.running.members if member.name.raw == "db1"]
        return replace(answer, running=replace(answer.running, members=tuple(members)))

    assert team.why("anna-mac 192.168.7.50:445") == (4, "hub1", expect_cause(Fault.NO_SUBNET))
    team.hub1.lie = advertise
    assert team.why("anna-mac 192.168.7.50:445") == (4, "hub1", expect_cause(Fault.FILE_LACKS_ROUTE, address=OFFICE))
    team.hub1.lie = lambda answer: answer
    team.change("[hub1]", f'[hub1]\naccept-routes = ["{OFFICE}"]')
    team.change("[db1]", f'[db1]\nroutes = ["{OFFICE}"]')
    team.desk.succeed("apply")
    assert team.why("anna-mac 192.168.7.50:445") == (4, "db1", expect_cause(Fault.FILE_LACKS_RULE))
    team.add_suggested_rule()
    team.desk.succeed("apply")
    assert team.why("anna-mac 192.168.7.50:445") == OPEN
    assert team.why("anna-mac 192.168.7.51:445").status == 4


@pytest.mark.parametrize("step", ["health check", "gateway"])
@pytest.mark.parametrize("source", ["anna-mac", "hub1"])
def test_the_fix_for_a_gateways_firewall_comes_before_the_advice_to_look_there(
    team: Team, source: str, step: str
) -> None:
    team.change("[hub1]", f'[hub1]\naccept-routes = ["{OFFICE}"]')
    team.change("[db1]", f'[db1]\nroutes = ["{OFFICE}"]')
    team.change('"web1:5432"', '"anna-mac+hub1:192.168.7.50:445"')
    team.desk.succeed("apply")

    def report_unhealthy(request: Any) -> Steps:
        if isinstance(request, ExamineRoute) and request.address in OFFICE:
            return Steps(steps=(report(step, "broken", "look there"),), gateway=Name("db1"))
        return answer_well(request)

    team.hub1.examine = report_unhealthy
    assert (team.why(f"{source} 192.168.7.50:445").status, team.fix) == (4, "look there")
    override(team.db1, ExamineFirewall, report("firewall", "broken", "open it"))
    assert (team.why(f"{source} 192.168.7.50:445").status, team.fix) == (4, "open it")
