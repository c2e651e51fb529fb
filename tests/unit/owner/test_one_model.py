"""The commands agree about routes, about a node that has a guest's name, and about a mesh too large to list in full.

tests/contract/test_one_answer.py compares them all with the kernel.
"""

from __future__ import annotations

import json
import re
from dataclasses import replace
from functools import partial
from ipaddress import ip_network
from pathlib import Path

import pytest

from tests.unit.owner.desk import Desk
from tests.unit.owner.fake_hosts import TIMED_OUT, FakeHost, make_key
from wesher.common.admission.encoding import encode_key
from wesher.common.config.changes import check_changes
from wesher.common.mesh_file.parser import parse_mesh_file
from wesher.common.rpc.protocol import Facts, GetFacts, Member, Route, abridge, decode
from wesher.common.wording.text import Name
from wesher.owner.survey import survey

OFFICE = ip_network("192.168.7.0/24")


def add_guest(desk: Desk, name: str) -> None:
    desk.succeed(f"guest add {name} --via hub1 --endpoint 45.33.1.1 --public-key {encode_key(make_key())}")


def commit(desk: Desk, old: str, new: str) -> None:
    assert old in desk.file.read_text()
    desk.file.write_text(desk.file.read_text().replace(old, new))
    desk.succeed("trust")


# --- Routes


@pytest.fixture
def laptop(desk: Desk) -> FakeHost:
    """A member without a login, to which the gateway db1 opens a port in the office. It doesn't accept that subnet."""
    hub1, _ = desk.own("hub1", "db1")
    desk.append(f'["*"]\nallow = ["hub1:22"]\n["db*"]\nroutes = ["{OFFICE}"]\nallow = ["bob*:192.168.7.20:445"]')
    desk.succeed("apply")

    def advertise(answer: object) -> object:
        if not isinstance(answer, Facts) or answer.running is None:
            return answer
        members = [replace(one, subnets=(OFFICE,)) if one.name.raw == "db1" else one for one in answer.running.members]
        return replace(answer, running=replace(answer.running, members=tuple(members)))

    hub1.lie = advertise
    member = desk.add_member("bob-laptop", "hub1:22")
    del member.settings["WESHER_ROUTES"]
    return member


def test_access_and_why_know_that_a_laptop_lacks_the_route_and_the_fix_works(desk: Desk, laptop: FakeHost) -> None:
    desk.network.hosts["db1"].faults["Examine"] = lambda: TIMED_OUT
    desk.network.hosts["db1"].lie = lambda answer: (
        replace(answer, running=replace(answer.running, routes=(Route(subnet=OFFICE, is_healthy=True),)))
        if isinstance(answer, Facts)
        else answer
    )

    def ask_access() -> tuple[list[str], list[str]]:
        (rule,) = json.loads(desk.succeed("access db1 --from bob-laptop --json").out)["rules"]
        return rule["admits"], rule["unrouted"]

    assert ask_access() == ([], ["bob-laptop"])
    assert "no route to the subnet: bob-laptop" in desk.succeed("access db1").out
    done = desk.run("why bob-laptop 192.168.7.20:445")
    assert (done.status, f"accept-routes+={OFFICE}=db1" in done.out) == (4, True)

    done.paste_fix(laptop)
    assert ask_access() == (["bob-laptop"], [])
    assert "BROKEN" not in desk.run("why bob-laptop 192.168.7.20:445").out


@pytest.mark.usefixtures("laptop")
def test_both_plans_warn_of_a_guests_rule_that_its_hub_has_no_route_for(desk: Desk, tmp_path: Path) -> None:
    add_guest(desk, "bob-phone")
    (old := tmp_path / "old.toml").write_text(desk.file.read_text())
    for words in ("plan", f"plan --against {old}"):
        (route,) = re.findall(r'bob-phone in vain.* add ("[^"]+") to accept-routes', desk.run(words).screen)
        assert route == f'"{OFFICE}=db1"'

    commit(desk, "[hub1]\n", f"[hub1]\naccept-routes = [{route}]\n")
    assert "in vain" not in desk.succeed("apply hub1 db1").screen
    assert OFFICE in desk.network.hosts["hub1"].guests[0].reach


# --- What a node would refuse

REFUSED = {
    "a rule for a subnet that nobody routes": '["db*"]\nallow = ["web1:192.168.9.0/24"]',
    "a rule for another subnet": '["db*"]\nallow = ["web1:192.168.9.0/24"]\nroutes = ["192.168.7.0/24"]',
    "an address and an interface": '["*"]\nbind-addr = "192.0.2.1"\n["db*"]\nbind-iface = "eth0"',
    "one port for two jobs": '["*"]\ncluster-port = 51820',
    "metrics on the gossip port": '["db*"]\nmetrics = "127.0.0.1:7946"',
    "a fixed address in an accepted subnet": '["db*"]\naccept-routes = ["10.70.0.0/24"]',
    "forwarding from the other IP version": '["db*"]\nforward-from = ["fd07::/64"]',
    "a token's nodes": '["ci-*"]\nallow = ["web1:192.168.9.0/24"]',
    "nine routes in two sections": (
        f'["d*"]\nroutes = {[f"192.168.{n}.0/24" for n in range(5)]}\n'
        f'["db*"]\nroutes = {[f"192.168.{n}.0/24" for n in range(5, 9)]}'
    ),
}


@pytest.mark.parametrize("sections", REFUSED.values(), ids=REFUSED)
def test_plan_against_refuses_what_a_node_would(desk: Desk, tmp_path: Path, sections: str) -> None:
    desk.own("db1", "web1")
    commit(desk, "[db1]\n", '[db1]\naddress = "10.70.0.5"\n')
    (old := tmp_path / "old.toml").write_text(desk.file.read_text())
    desk.append(sections)
    done = desk.run(f"plan --against {old}")
    assert (done.status, done.out) == (1, "")

    def check_as_node() -> None:
        file = parse_mesh_file(desk.file.read_bytes())
        for name in ("db1", "ci-1"):
            check_changes(desk.network.hosts["db1"].settings | {"WESHER_ADDRESS": "10.70.0.5"}, file.select(name))

    with pytest.raises(ValueError, match=re.escape(done.screen.strip()[-20:])):
        check_as_node()


def test_plan_against_accepts_a_shared_rule_if_each_node_routes_its_subnet(desk: Desk, tmp_path: Path) -> None:
    desk.own("office1", "office2")
    (old := tmp_path / "old.toml").write_text(desk.file.read_text())
    for name in ("office1", "office2"):
        commit(desk, f"[{name}]\n", f'[{name}]\nroutes = ["{OFFICE}"]\n')
    desk.append(f'["office*"]\nallow = ["anna:{OFFICE}"]')
    assert desk.run(f"plan --against {old}").status == 4


# --- Revoked guests


@pytest.fixture
def db1(desk: Desk) -> FakeHost:
    """A node that admits the guest anna-mac, by way of a group."""
    _, db1 = desk.own("hub1", "db1")
    desk.append('["@anna"]\nmembers = ["anna-mac"]\n["*"]\nallow = ["@anna+hub1:5432"]')
    desk.succeed("apply")
    add_guest(desk, "anna-mac")
    return db1


def test_revoking_a_guest_leaves_no_drift(desk: Desk, db1: FakeHost) -> None:
    assert "wesher-owner apply" not in desk.succeed("revoke anna-mac --yes").screen
    assert "WESHER_GUESTS" not in db1.settings
    desk.succeed("status")


def test_revoking_a_guest_applies_nothing_else_from_the_file(desk: Desk, db1: FakeHost) -> None:
    commit(desk, "hub1:5432", "hub1:22+5432")
    assert "wesher-owner apply" in desk.succeed("revoke anna-mac --yes").out
    assert db1.settings["WESHER_ALLOW"] == "anna-mac+hub1:5432"


def test_repeating_an_interrupted_removal_leaves_no_drift(desk: Desk, db1: FakeHost) -> None:
    db1.faults["GetPlan"] = lambda: TIMED_OUT
    assert desk.run("remove anna-mac --yes").status == 1
    assert db1.settings["WESHER_GUESTS"]

    db1.faults.clear()
    desk.succeed("remove anna-mac --yes")
    assert "anna-mac" not in str(db1.settings)
    desk.succeed("status")


def test_a_revoked_guests_rights_pass_to_no_machine_that_has_a_token(desk: Desk, db1: FakeHost) -> None:
    desk.succeed("invite --for 'anna-*'")
    desk.succeed("revoke anna-mac --yes")
    assert "anna-mac" in db1.settings["WESHER_GUESTS"], "without that, the rule would admit a node"
    assert "would open port 5432 to any node called anna-mac" in desk.run("plan").out

    assert desk.run("apply --yes").status == 1
    assert (db1.settings["WESHER_ALLOW"], db1.settings.get("WESHER_GUESTS")) == ("hub1:5432", None)


# --- Brief answers


@pytest.fixture
def crowd(desk: Desk) -> list[FakeHost]:
    """Eight nodes with direct paths to each other, apart from the last two."""
    hosts = desk.own(*(f"node{number}" for number in range(8)))
    desk.append('["*"]\nallow = ["node*:22"]')
    desk.succeed("apply")

    def add_paths(host: FakeHost, answer: object) -> object:
        if not isinstance(answer, Facts):
            return (
                replace(answer, broken=(Name("node1"),) * (host is hosts[5])) if hasattr(answer, "broken") else answer
            )
        members = []
        for member in answer.running.members:
            is_relayed = {host.name, member.name.raw} == {"node6", "node7"}
            path = {"path": "relayed", "relay": Name("node0")} if is_relayed else {"path": "direct"}
            members.append(replace(member, **path))
        facts = replace(answer, running=replace(answer.running, members=tuple(members)))
        return abridge(facts) if decode(host.received[-1], GetFacts).is_brief else facts

    for host in hosts:
        host.lie = partial(add_paths, host)
    return hosts


def count_full_answers(hosts: list[FakeHost]) -> int:
    requests = [data for host in hosts for data in host.received if b"GetFacts" in data]
    return sum(not decode(data, GetFacts).is_brief for data in requests)


@pytest.mark.parametrize("has_stray_member", [False, True])
@pytest.mark.parametrize("words", ["status", "status --json", "access", "plan", "report"])
def test_brief_answers_change_no_output(
    desk: Desk, crowd: list[FakeHost], monkeypatch: pytest.MonkeyPatch, words: str, has_stray_member: bool
) -> None:
    """A stray member is one that only a single node knows."""
    if has_stray_member:
        signer = crowd[0].owners[0]
        crowd[7].others = [Member(name=Name("node-x"), state="alive", public_key=make_key(), signer=signer)]
    monkeypatch.setattr(survey.clock, "wall", lambda: 1_800_000_000)
    in_full = desk.run(words)

    monkeypatch.setattr(survey, "_MIN_WITNESSES", 2)
    monkeypatch.setattr(survey, "_MAX_LISTED_MEMBERS", 0)
    for host in crowd:
        host.received.clear()
    brief = desk.run(words)

    assert (brief.status, brief.out) == (in_full.status, in_full.out)
    assert count_full_answers(crowd) == (len(crowd) if has_stray_member else 2)


@pytest.mark.parametrize(("known", "is_doubted"), [([], True), (["gw1"], False), (["gw*"], False)])
def test_a_route_whose_gateways_are_gone_is_doubted(known: list[str], is_doubted: bool) -> None:
    file = parse_mesh_file(b'[hub1]\nssh = "hub1"\naccept-routes = ["192.168.1.0/24=gw1+gw2"]\n')
    assert ["delete it from accept-routes" in doubt for doubt in file.list_doubts(known)] == [True] * is_doubted


def test_access_to_an_address_points_to_the_gateway(desk: Desk) -> None:
    desk.own("hub1")
    assert "name the subnet's gateway" in desk.run("access 192.168.1.10:445").screen
