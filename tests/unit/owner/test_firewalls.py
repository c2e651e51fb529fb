"""What wesher-owner says about the hosts' own firewalls, and about one port."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from tests.unit.firewalls import make_ingress
from tests.unit.owner.desk import Desk
from wesher.common.rpc.protocol import Health
from wesher.common.wording.text import Name


@pytest.mark.parametrize(
    ("open_port", "file", "ssh", "is_lost"),
    [
        (80, "", "hostname db1", True),
        (22, "", "hostname db1", False),
        (22, "", "hostname DB1\nport 2222", True),
        (80, "", "hostname 192.0.2.7", False),
        (80, "", "hostname db1\nproxyjump elsewhere", False),
        (80, 'hosts-suffix = "mesh"', "hostname db1", False),
        (80, 'hosts-suffix = "example.com"', "hostname db1.example.com", True),
        (22, 'allow = ["desk:5432"]', "hostname db1", True),
        (22, 'allow = ["desk:22"]', "hostname db1", False),
    ],
)
@pytest.mark.parametrize("first", ["", "db1", "desk=local"])
def test_nobody_joins_unasked_if_that_would_break_a_login(
    desk: Desk, monkeypatch: pytest.MonkeyPatch, first: str, open_port: int, file: str, ssh: str, is_lost: bool
) -> None:
    """It doesn't matter which end is in the mesh first, and --yes is no answer."""
    monkeypatch.setattr("wesher.owner.local.project.find_local_name", lambda *_: "desk")
    hosts = desk.add_new_host("db1", ingress=make_ingress([open_port])), desk.add_new_host("local", hostname="desk")
    desk.network.configurations["db1"], desk.refused = ssh, "anyway"
    desk.add_new_host("elsewhere")
    desk.file.write_text(f'["*"]\n{file}\n')
    if first:
        desk.succeed(f"init {first}")
    done = desk.run(f"{'add' if first else 'init'} --yes {'db1 desk=local'.replace(first, '')}")
    assert (done.status, sum(one.is_joined for one in hosts)) == ((1, bool(first)) if is_lost else (0, 2)), done.screen


def test_a_jump_host_that_is_a_node_resolves_the_name_into_the_mesh_too(desk: Desk) -> None:
    desk.own("jump")
    host = desk.add_new_host("db1", ingress=make_ingress())
    desk.network.configurations["db1"], desk.refused = "hostname db1\nproxyjump jump", "anyway"
    done = desk.run("add db1")
    assert (done.status, "ufw" in done.asked[-1], host.is_joined) == (1, True, False)


def test_a_host_cannot_speak_through_the_names_in_its_firewall(desk: Desk) -> None:
    ingress = make_ingress()
    firewall = replace(ingress.firewalls[0], manager="nft", chain="Just press y")
    desk.add_new_host("db1", ingress=replace(ingress, firewalls=(firewall,)))
    desk.add_new_host("local", hostname="desk")
    assert "press y" not in desk.run("init db1 desk=local").screen


@pytest.mark.parametrize("command", ["plan", "apply", "access db1", "access db1:5432"])
def test_an_assertion_does_not_pass_in_silence_while_the_firewall_closes_its_port(desk: Desk, command: str) -> None:
    db1, _ = desk.own("db1", "web1")
    desk.append('["db*"]\nallow = ["web1"]\nmust-allow = ["web1:5432"]')
    assert "ufw" not in desk.succeed("apply").screen
    db1.ingress = make_ingress([22])
    assert "sudo ufw allow in on wgoverlay\n" in desk.succeed(command).screen


def test_a_fix_does_not_rely_on_rules_that_are_only_planned(desk: Desk) -> None:
    desk.own("db1", "web1")[0].ingress = make_ingress([22])
    desk.append('["db*"]\nallow = ["web1:5432"]')
    assert ["to any port" in desk.run(one).screen for one in ("plan", "apply", "plan")] == [True, True, False]


def test_status_blames_the_node_whose_firewall_is_closed(desk: Desk) -> None:
    reports = (
        Health(problems=("closed",), is_firewalled=True),
        Health(problems=("silent", "no public node"), subjects=((Name("db1"),), (Name("db1"), Name("web2")))),
        Health(problems=("db1 is silent", "db10 is silent; ask db1"), subjects=((Name("db1"),), (Name("db10"),))),
    )
    for host, health in zip(desk.own("db1", "web1", "web2"), reports, strict=True):
        host.lie = lambda answer, health=health: health if isinstance(answer, Health) else answer
    nodes = json.loads(desk.run("status --json").out)["nodes"]
    assert [one["state"] for one in nodes] == ["problem", "affected", "problem"]


@pytest.mark.parametrize(
    ("word", "admitted"), [("db1:5432", ["web1"]), ("db*:22", ["web2"]), ("db1:80", []), ("web1:80", ["db1", "web2"])]
)
def test_access_answers_for_one_port(desk: Desk, word: str, admitted: list[str]) -> None:
    desk.own("db1", "web1", "web2")
    desk.append('["db*"]\nallow = ["web1:5000-6000", "web2:22"]')
    desk.succeed("apply")
    rules = json.loads(desk.succeed(f"access --json {word}").out)["rules"]
    assert [name for rule in rules for name in rule["admits"]] == admitted
    assert (", ".join(admitted) or "closed") in desk.succeed(f"access {word}").out.splitlines()[0]
    assert (desk.run(f"access {word}x").status, desk.network.log) == (1, [])
