"""A gateway's rules: what they open, under this release and under 1.0, and the nodes that live in its subnet."""

from __future__ import annotations

import json
from dataclasses import replace
from ipaddress import ip_address, ip_network

import pytest

from tests.unit.owner.desk import Desk
from tests.unit.owner.fake_hosts import FakeHost
from tests.unit.owner.test_membership import write_release
from wesher.common.policy.grants import Grant
from wesher.common.policy.implied import locate_consent
from wesher.common.rpc.protocol import Facts

OFFICE = "192.168.7.0/24"
KEEPING = f"anna:{OFFICE}:22"
CLOSING = f"port 22 of {OFFICE} to anna"


class Office:
    """gw1 is the gateway of an office, in which db1 has an address too. anna has a route there."""

    def __init__(self, desk: Desk) -> None:
        self.desk = desk
        self.gateway, self.db, _ = desk.own("gw1", "db1", "anna")
        self.gateway.addresses = (ip_address("192.168.7.1"),)
        self.db.addresses = (ip_address("192.168.7.30"),)
        self._head = desk.file.read_text()
        self.apply("anna:22")

    def write(self, *rules: str, assertions: str = "") -> None:
        self.desk.file.write_text(self._head)
        self.desk.append(
            f'["*"]\nallow = []\n["gw*"]\nroutes = ["{OFFICE}"]\nallow = {json.dumps(rules)}\n'
            f'["anna*"]\naccept-routes = ["{OFFICE}"]\n["db*"]\n{assertions}'
        )

    def apply(self, *rules: str) -> None:
        self.write(*rules)
        self.desk.succeed("apply")

    def list_effects(self) -> list[str]:
        (node,) = json.loads(self.desk.run("plan gw1 --json").out)["nodes"]
        return list(node["effects"])

    def upgrade(self, options: str = "", version: str = "1.1.0-1") -> tuple[int, str, list[str]]:
        done = self.desk.run(f"upgrade {options} {write_release(self.desk, f'wesher-{version}-amd64.run')}")
        return done.status, done.screen, self.desk.network.list_hosts_that_ran("wesher upgrade start")


@pytest.fixture
def office(desk: Desk) -> Office:
    return Office(desk)


@pytest.fixture
def old_office(office: Office) -> Office:
    office.gateway.separates_subnets = False
    return office


def add_old_member_gateway(desk: Desk, allow: str) -> FakeHost:
    member = desk.add_member("branch", allow)
    desk.append(f'["bran*"]\nroutes = ["192.168.8.0/24"]\nallow = {json.dumps(allow.split(","))}')

    def show_its_subnet(answer: object) -> object:
        if not isinstance(answer, Facts) or answer.running is None:
            return answer
        old = {"subnets": (ip_network("192.168.8.0/24"),), "version": "1.0.0"}
        members = [replace(one, **old) if one.name.raw == "branch" else one for one in answer.running.members]
        return replace(answer, running=replace(answer.running, members=tuple(members)))

    for host in desk.network.hosts.values():
        host.lie = show_its_subnet
    return member


def test_a_rule_without_a_destination_opens_nothing_in_the_subnet(office: Office) -> None:
    office.write("anna:22", "anna:80", assertions='must-deny = ["anna"]')
    assert office.list_effects() == ["opens port 80 to anna"]
    office.desk.succeed("apply")

    access = json.loads(office.desk.succeed("access --json").out)
    assert [rule["subnets"] for rule in access["rules"] if rule["node"] == "gw1"] == [[], []]
    assert access["through_subnets"] == []


def test_the_plan_names_each_node_that_a_rule_opens_at_its_address_in_the_subnet(office: Office) -> None:
    office.write("anna:22", f"anna:{OFFICE}:80", "anna:192.168.7.20:631")
    assert office.list_effects()[2:] == [
        "thereby opens port 80 of the node gw1 to anna, at its address 192.168.7.1",
        "thereby opens port 80 of the node db1 to anna, at its address 192.168.7.30",
    ]


def test_access_never_calls_a_port_closed_that_a_gateway_opens(office: Office) -> None:
    office.apply(f"anna:{OFFICE}:80/tcp")
    shown = office.desk.succeed("access --from anna db1:80 db1:81").out
    assert [line for line in shown.splitlines() if line.startswith("Port")] == [
        "Port 80/tcp of db1 is open to anna at its address 192.168.7.30, through gw1.",
        "Port 80/udp of db1 is closed to anna.",
        "Port 81 of db1 is closed to anna.",
    ]
    assert "No port" not in office.desk.succeed("access --from anna db1").out
    assert json.loads(office.desk.succeed("access db1 --json").out)["through_subnets"] == [
        {"node": "db1", "address": "192.168.7.30", "ports": "80/tcp", "through": "gw1", "admits": ["anna"]}
    ]


def test_access_says_that_containers_count_as_their_host(office: Office) -> None:
    assert "containers and virtual machines count as the host" in office.desk.succeed("access db1:80").out


@pytest.mark.parametrize("command", ["plan", "plan gw1", "apply gw1"])
def test_must_deny_fails_for_a_nodes_address_in_the_subnet(office: Office, command: str) -> None:
    office.write("anna:22", f"anna:{OFFICE}:80", assertions='must-deny = ["anna:80"]')
    done = office.desk.run(command)
    assert (done.status, office.gateway.settings["WESHER_ALLOW"]) == (1, "anna:22")
    assert "anna can reach port 80 on db1 at its address 192.168.7.30, through the gateway gw1" in done.screen

    office.write("anna:22", "anna:192.168.7.0/28:80", assertions='must-deny = ["anna:80"]')
    office.desk.succeed("apply")


def test_an_address_that_the_gateway_has_too_leads_to_no_other_node(office: Office) -> None:
    office.db.addresses = office.gateway.addresses  # as on the default bridge of Docker
    office.write(f"anna:{OFFICE}:80", assertions='must-deny = ["anna"]')
    office.desk.succeed("apply")


@pytest.mark.parametrize(("command", "status"), [("plan", 4), ("apply", 1), ("status", 4), ("access", 0)])
def test_no_command_vouches_for_an_old_gateway(old_office: Office, command: str, status: int) -> None:
    done = old_office.desk.run(command)
    assert (done.status, CLOSING in " ".join(done.screen.split())) == (status, True), done.screen


def test_access_and_the_report_show_what_an_old_gateway_really_opens(old_office: Office) -> None:
    assert "open to anna at its address 192.168.7.30" in old_office.desk.succeed("access db1:22").out
    assert CLOSING in old_office.desk.succeed("report").out


def test_an_old_gateway_is_given_no_rule_that_opens_more_there(old_office: Office) -> None:
    old_office.write("anna:22", "anna:80")
    done = old_office.desk.run("apply")
    assert (done.status, old_office.gateway.settings["WESHER_ALLOW"]) == (1, "anna:22")
    assert f"would also open port 80 of {OFFICE} to anna" in " ".join(done.screen.split())


def test_the_plan_names_all_that_an_old_gateway_closes(old_office: Office) -> None:
    old_office.write()
    assert f"no longer allows port 22 of {OFFICE} from anna" in old_office.list_effects()
    old_office.desk.succeed("apply")


def test_an_old_gateway_without_a_login_is_named_too(office: Office) -> None:
    add_old_member_gateway(office.desk, "anna:22")
    for command in ("plan", "status"):
        done = office.desk.run(command)
        assert (done.status, "port 22 of 192.168.8.0/24 to anna" in " ".join(done.screen.split())) == (4, True)

    status, screen, _ = office.upgrade()
    assert (status, "closes port 22 of 192.168.8.0/24 to anna" in screen) == (0, True)


def test_no_node_is_upgraded_before_the_user_agrees_to_what_closes(old_office: Office) -> None:
    old_office.desk.has_terminal = False
    status, screen, upgraded = old_office.upgrade()
    assert (status, upgraded, f"closes {CLOSING}" in screen, f'allow = ["{KEEPING}"]' in screen) == (1, [], True, True)

    status, screen, upgraded = old_office.upgrade("--yes")
    assert (status, len(upgraded), f"closes {CLOSING}" in screen) == (0, 3, True)
    consent = locate_consent([Grant.parse(KEEPING)])
    assert old_office.desk.network.list_hosts_that_ran(f"touch {consent}") == ["gw1"]


def test_with_the_printed_rules_an_old_gateway_passes_and_needs_no_consent(old_office: Office) -> None:
    old_office.apply("anna:22", KEEPING)
    old_office.desk.has_terminal = False
    assert (old_office.desk.run("status").status, old_office.upgrade()[0]) == (0, 0)


def test_going_back_names_what_opens_again(office: Office) -> None:
    office.desk.has_terminal = False
    status, screen, upgraded = office.upgrade(version="1.0.0-2")
    assert (status, upgraded, f"opens {CLOSING}" in screen) == (1, [], True)
