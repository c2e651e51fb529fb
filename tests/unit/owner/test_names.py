"""Aliases and split domains in the owner's commands. tests/deploy/test_names.py resolves them."""

from __future__ import annotations

import json

import pytest

from tests.unit.owner.desk import Desk
from tests.unit.owner.fake_hosts import FakeHost
from wesher.common.admission.fingerprint import make_fingerprint
from wesher.common.admission.token import decode_token
from wesher.common.rpc.diagnosis import ExamineRoute, ExamineService, ReportedStep, Steps
from wesher.common.wording.text import Name

OFFICE = """
["hub*"]
accept-routes = ["192.168.7.0/24=gw1"]
["gw*"]
routes = ["192.168.7.0/24"]
allow = ["bob-*:192.168.7.20:445", "hub1:192.168.7.1:53"]
["*"]
allow = ["bob-*:443"]
"""
NAMES = """
aliases = ["wiki=web1", "nas=192.168.7.20"]
split-dns = ["office.example=192.168.7.1"]
"""


def answer_well(request: object) -> Steps:
    step = ReportedStep(name="service" if isinstance(request, ExamineService) else "other", state="ok", text="fine")
    if isinstance(request, ExamineRoute):
        return Steps(steps=(step,), gateway=Name("gw1" if str(request.address).startswith("192.168.7.") else "hub1"))
    return Steps(steps=(step,))


def change(desk: Desk, old: str, new: str) -> None:
    assert old in desk.file.read_text()
    desk.file.write_text(desk.file.read_text().replace(old, new, 1))


@pytest.fixture
def web1(desk: Desk, tmp_path_factory: pytest.TempPathFactory) -> FakeHost:
    """Return the wiki's node. The file has the names, but they aren't applied."""
    desk.network.configurations["hub1"] = "hostname 45.33.1.1\n"
    hosts = desk.own("hub1", "gw1", "web1")
    desk.append(OFFICE)
    desk.succeed("apply")
    desk.succeed(f"guest add bob-laptop --via hub1 --names --output {tmp_path_factory.mktemp('home') / 'office.conf'}")
    change(desk, 'allow = ["bob-*:443"]\n', f'allow = ["bob-*:443"]{NAMES}')
    for host in hosts:
        host.examine = answer_well
    return hosts[-1]


def list_effects(desk: Desk) -> dict[str, list[str]]:
    return {node["name"]: node["effects"] for node in json.loads(desk.run("plan --json").out)["nodes"]}


def test_the_plan_says_where_each_name_starts_and_stops_working(desk: Desk, web1: FakeHost) -> None:
    in_office = [
        "resolves wiki to web1",
        "resolves nas to 192.168.7.20",
        "asks 192.168.7.1 for the names in office.example",
    ]
    assert list_effects(desk) == {"hub1": in_office, "gw1": in_office, "web1": in_office[:1]}
    applied = desk.succeed("apply").screen
    assert "warning" not in applied
    assert "must be edited" not in applied

    change(desk, "wiki=web1", "wiki=hub1")
    assert list_effects(desk)["web1"] == ["resolves wiki to hub1", "no longer resolves wiki to web1"]
    change(desk, 'aliases = ["wiki=hub1", "nas=192.168.7.20"]', "")
    desk.succeed("apply")
    assert not web1.settings.get("WESHER_ALIASES")


@pytest.mark.parametrize(
    ("old", "new", "warning"),
    [
        ("wiki=web1", "wiki=wbe1", "no node is known yet for the alias wiki=wbe1; did you mean web1?"),
        ("nas=192.168.7.20", "nas=192.168.8.20", "the alias nas has no effect, because 192.168.8.20 is in no subnet"),
        ("example=192.168.7.1", "example=9.9.9.9", "split-dns has no effect, because 9.9.9.9 is in no subnet"),
        ("192.168.7.1:53", "192.168.7.1:53/tcp", 'keep hub1 from the resolver of split-dns; add "hub1:192.168.7.1:53"'),
    ],
)
def test_a_name_that_cannot_work_gets_a_warning(desk: Desk, web1: FakeHost, old: str, new: str, warning: str) -> None:
    change(desk, old, new)
    assert warning in desk.run("plan").screen


def test_access_and_the_report_list_the_names_that_the_nodes_have(desk: Desk, web1: FakeHost) -> None:
    assert json.loads(desk.succeed("access --json").out)["names"] == []
    desk.succeed("apply")

    names = json.loads(desk.succeed("access --json").out)["names"]
    assert {name["name"]: (name["target"], sorted(name["nodes"])) for name in names} == {
        "wiki": ("web1", ["gw1", "hub1", "web1"]),
        "nas": ("192.168.7.20", ["gw1", "hub1"]),
        "*.office.example": ("the DNS server at 192.168.7.1", ["gw1", "hub1"]),
    }
    answer = desk.succeed("access wiki:443").out
    assert "Port 443 of web1 is open to bob-laptop" in answer
    assert ("wiki" in answer, "nas" in answer) == (True, False)
    assert "wesher-owner why DEVICE nas:445" in desk.run("access nas:445").screen

    assert '<th scope="row">nas</th><td>192.168.7.20</td>' in desk.succeed("report").out


def test_why_takes_an_alias_and_checks_that_the_source_has_it(desk: Desk, web1: FakeHost) -> None:
    def why(words: str) -> tuple[str, str | None]:
        answer = json.loads(desk.run(f"why {words} --json").out)
        assert answer["steps"][0]["step"] == "alias"
        return answer["steps"][0]["state"], answer["fix"]

    assert why("bob-laptop nas:445") == ("broken", "run: wesher-owner apply")
    desk.succeed("apply")
    assert why("bob-laptop nas:445") == why("bob-laptop WIKI.mesh:443") == ("ok", None)
    assert 'add "bob-laptop:192.168.7.20:22"' in why("bob-laptop nas:22")[1]

    desk.append('["gw1*"]\naliases = ""')
    desk.succeed("apply")
    assert 'add "wiki=web1" to `aliases` in the section of gw1' in why("gw1 wiki:443")[1]
    change(desk, 'aliases = ""', 'aliases = ["wiki=web1"]')
    desk.succeed("apply")
    assert why("gw1 wiki:443")[0] == "ok"


def test_why_says_how_to_give_a_guest_names(desk: Desk, web1: FakeHost) -> None:
    change(desk, "names = true\n", "")
    desk.succeed("trust")
    desk.succeed("apply")
    assert "put names = true into the section of bob-laptop" in desk.run("why bob-laptop wiki:443").out
    change(desk, "[bob-laptop]\n", "[bob-laptop]\nnames = true\n")
    desk.succeed("trust")
    desk.succeed("apply")
    desk.succeed("why bob-laptop wiki:443")


def test_no_node_can_be_added_under_an_alias(desk: Desk, web1: FakeHost) -> None:
    desk.succeed("apply")
    host = desk.add_new_host("wiki")
    refused = desk.run("add wiki")
    assert (refused.status, host.is_joined) == (1, False)
    assert "wiki cannot be an alias while the file has a device called wiki" in refused.screen


def test_the_plan_names_the_members_that_it_cannot_give_the_names(desk: Desk, web1: FakeHost) -> None:
    desk.approve(desk.add_host("anna", has_login=False, settings=dict(web1.settings)))
    assert "Without a login, anna will not get the new aliases and split-dns" in desk.run("plan").out


def test_a_change_of_another_nodes_names_is_not_announced_for_a_member(desk: Desk, web1: FakeHost) -> None:
    desk.succeed("apply")
    desk.approve(desk.add_host("anna", has_login=False, settings=dict(web1.settings)))
    desk.append('["web*"]\nsplit-dns = ""\n')
    plan = desk.run("plan").out
    assert ("split-dns" in plan, "will not get" in plan) == (True, False)


def test_no_node_can_be_invited_or_approved_under_an_alias(desk: Desk, web1: FakeHost) -> None:
    refused = desk.run("invite --name Wiki.example.org")
    assert (refused.status, refused.out, "wiki is already an alias" in refused.screen) == (1, "", True)

    host = desk.add_host("wiki", has_login=False, settings=dict(web1.settings))
    refused = desk.run(f"approve wiki {make_fingerprint(host.name, host.key, host.gossip_key, host.address)}")
    assert (refused.status, "wiki cannot be an alias" in refused.screen) == (1, True)


def test_a_token_carries_the_names(desk: Desk, web1: FakeHost) -> None:
    settings = dict(decode_token(desk.succeed("invite --name anna").out).settings)
    assert settings["aliases"] == "wiki=web1,nas=192.168.7.20"
    assert settings["split-dns"] == "office.example=192.168.7.1"


def test_a_gateways_own_section_can_open_the_resolver(desk: Desk, web1: FakeHost) -> None:
    change(desk, ', "hub1:192.168.7.1:53"', "")
    assert desk.run("plan").screen.count("from the resolver") == 1
    change(desk, 'ssh = "gw1"', 'ssh = "gw1"\nallow = ["hub1:192.168.7.1:53"]')
    assert "from the resolver" not in desk.run("plan").screen


def test_settings_for_a_group_of_guests_get_a_warning_that_names_the_cause(desk: Desk, web1: FakeHost) -> None:
    desk.append('["@bob"]\nmembers = ["bob-*"]\naccept-routes = ["192.168.7.0/24=gw1"]')
    assert "matches only guests" in desk.run("plan").screen
