"""The file is only in force if the same devices hold the rights: nobody may pose as a node or as a guest."""

from __future__ import annotations

import json
import re
import shlex
from ipaddress import ip_network

import pytest

from tests.unit.owner.desk import Desk, Run
from tests.unit.owner.fake_hosts import FakeHost
from wesher.common.config.changes import check_settings
from wesher.common.rpc.protocol import Member
from wesher.common.wording.text import Name

GUEST_NET = "172.27.80.0/22"
OWN_ROUTE = "192.168.7.0/24=gw1"


@pytest.fixture
def laptop(desk: Desk, tmp_path_factory: pytest.TempPathFactory) -> FakeHost:
    """A member without a login that matches the file. Like db1, it admits hub1 and its guest anna-mac."""
    desk.network.configurations["hub1"] = "hostname 45.33.1.1\n"
    desk.own("hub1", "db1")
    desk.append('["*"]\nallow = ["anna-mac+hub1:5432"]')
    desk.succeed("apply")
    output = tmp_path_factory.mktemp("home") / "anna-mac.conf"
    desk.succeed(f"guest add anna-mac --via hub1 --net {GUEST_NET} --output {output}")
    member = desk.add_member("laptop", "anna-mac+hub1:5432")
    desk.succeed("plan")
    return member


@pytest.fixture(params=["laptop", "db1"])
def node(request: pytest.FixtureRequest, desk: Desk, laptop: FakeHost) -> FakeHost:
    """A node without a login, and then one with."""
    return desk.network.hosts[request.param]


def add_go_node(desk: Desk, name: str) -> None:
    for host in desk.network.hosts.values():
        host.others = [*host.others, Member(name=Name(name), state="alive", version="go 0.3")]


def paste_fixes(desk: Desk, done: Run, host: FakeHost) -> None:
    """Run the commands that were printed for `host`, each of which must leave settings that a node can start with."""
    for command in re.findall(r"(?m)wesher-owner (run .*)$", done.screen):
        desk.succeed(command)
    for command in re.findall(r"(?m)sudo (wesher set .*)$", done.screen):
        host.run(shlex.split(command), b"")
        check_settings(host.settings)


def read_drift(desk: Desk, name: str) -> list[str]:
    nodes = json.loads(desk.run("status --json").out)["nodes"]
    return next(node["drift"] for node in nodes if node["name"] == name)


@pytest.mark.parametrize(
    ("unsigned", "kept"),
    [("db9", ""), ("go1,db9", "go1"), ("GO1", ""), ("go1,LAPTOP", "go1"), ("go1,anna-mac", "go1"), ("go1,$(id)", "")],
)
def test_a_name_that_needs_no_approval_differs_unless_it_is_a_go_nodes(
    desk: Desk, node: FakeHost, unsigned: str, kept: str
) -> None:
    for name in ("go1", "LAPTOP", "anna-mac"):  # the last two are impostors, which such a node would admit
        add_go_node(desk, name)
    node.settings["WESHER_UNSIGNED"] = unsigned
    planned = desk.run("plan")
    assert planned.status == (4 if node.has_login else 6)
    assert read_drift(desk, node.name) == ["unsigned"]

    paste_fixes(desk, planned, node)
    assert node.settings["WESHER_UNSIGNED"] == kept
    desk.succeed("plan")


def test_a_member_that_admits_anyone_is_closed_before_it_gets_its_rules(desk: Desk, laptop: FakeHost) -> None:
    laptop.settings |= {"WESHER_UNSIGNED": "all", "WESHER_ALLOW": "", "WESHER_GUESTS": "", "WESHER_ACCEPT_ROUTES": ""}
    assert read_drift(desk, "laptop") == ["allow", "unsigned"]
    paste_fixes(desk, desk.run("plan"), laptop)
    desk.succeed("plan")


@pytest.mark.parametrize(
    "route",
    [f"{GUEST_NET}=hub0", f"{GUEST_NET}=hub1+db1", "172.27.0.0/16=hub1", "{guest}=db1", "{guest}=hub1,{other}"],
)
def test_a_member_that_takes_the_guests_from_elsewhere_differs(desk: Desk, laptop: FakeHost, route: str) -> None:
    guest = laptop.settings["WESHER_GUESTS"].partition("=")[2]
    route = route.format(guest=guest, other=ip_network(GUEST_NET)[1])
    laptop.settings["WESHER_ACCEPT_ROUTES"] = f"{OWN_ROUTE},{route}"
    planned = desk.run("plan")
    assert planned.status == 6
    assert read_drift(desk, "laptop") == ["accept-routes"]

    paste_fixes(desk, planned, laptop)
    assert laptop.settings["WESHER_ACCEPT_ROUTES"] == f"{OWN_ROUTE},{GUEST_NET}=hub1"
    desk.succeed("plan")


@pytest.mark.parametrize("route", [GUEST_NET, f"{GUEST_NET}=hub*", "172.16.0.0/12"])
def test_the_fix_for_new_guests_replaces_a_route_that_any_node_could_send_from(
    desk: Desk, laptop: FakeHost, route: str
) -> None:
    laptop.settings |= {"WESHER_GUESTS": "", "WESHER_ACCEPT_ROUTES": route}
    paste_fixes(desk, desk.run("plan"), laptop)
    desk.succeed("plan")


def test_a_members_other_routes_and_the_case_of_a_gateway_make_no_difference(desk: Desk, laptop: FakeHost) -> None:
    laptop.settings["WESHER_ACCEPT_ROUTES"] = f"192.168.8.0/24,{GUEST_NET}=HUB1"
    desk.succeed("plan")


def test_a_node_that_has_saved_the_guests_gateway_but_runs_with_another_differs(desk: Desk, laptop: FakeHost) -> None:
    desk.network.hosts["db1"].lie_about_itself(accept_routes=f"{GUEST_NET}=laptop")
    assert desk.run("plan").status == 4
    assert read_drift(desk, "db1") == ["accept-routes"]
    assert re.search("warning: .*db1", desk.succeed("access db1").screen)


@pytest.mark.parametrize("name", ["laptop", "db1"])
def test_a_guest_that_was_set_by_hand_loses_the_rights_of_its_name(desk: Desk, name: str) -> None:
    """The file has never had a guest."""
    desk.own("db1")
    desk.append('["*"]\nallow = ["web1:5432"]')
    desk.succeed("apply")
    desk.add_member("laptop", "web1:5432")
    host = desk.network.hosts[name]
    host.settings |= {"WESHER_GUESTS": "web1=172.27.80.9", "WESHER_ACCEPT_ROUTES": f"{GUEST_NET}=evil"}
    assert desk.run("plan").status in (4, 6)

    paste_fixes(desk, desk.run("apply"), host)
    assert not host.settings.get("WESHER_GUESTS")
    desk.succeed("plan")


@pytest.mark.parametrize("change", [{"WESHER_UNSIGNED": "db9"}, {"WESHER_ACCEPT_ROUTES": f"{GUEST_NET}=hub0"}])
def test_access_and_the_report_do_not_pass_off_the_files_rights_as_such_a_members(
    desk: Desk, laptop: FakeHost, change: dict[str, str]
) -> None:
    laptop.settings |= change
    access = json.loads(desk.succeed("access laptop --json").out)
    assert access["rules"] == []
    (member,) = access["members"]
    assert member["rules"] == "differing"
    assert f"differs from the mesh file in {member['drift'][0]}" in desk.succeed("report").out
