"""Nobody holds up the loss of their access by staying connected, but the command's own logins are protected."""

from __future__ import annotations

from ipaddress import ip_address
from pathlib import Path

import pytest

from tests.unit.owner.desk import Desk
from tests.unit.owner.model.edits import StopRouting, ToggleKey, ToggleRule
from tests.unit.owner.model.meaning import GATEWAY, HUB
from tests.unit.owner.model.nodes import Node, Trouble
from tests.unit.owner.model.team import Setup, Team
from tests.unit.owner.model.test_against_a_model import Promises
from wesher.admin.settings.clients import Client
from wesher.common.rpc.protocol import OwnLogin, Refusal, ReviewSettings, SettingsReview, decode, encode

WEBS_RULE = ToggleRule("db*", "web*:5432")


@pytest.fixture
def history(desk: Desk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Promises:
    """web1 has a connection open to port 5432 of db1."""
    promises = Promises(Team(desk, tmp_path, monkeypatch))
    promises.start(Setup("public", has_guests=False))
    db1 = promises.world.nodes[GATEWAY]
    db1.other_clients = [Client(promises.world.nodes["web1"].address, db1.address, 5432)]
    return promises


@pytest.fixture
def db1(history: Promises) -> Node:
    return history.world.nodes[GATEWAY]


@pytest.mark.parametrize("other_edits", [[], [ToggleRule("db*", "hub1:443")], [ToggleKey("*", "mtu", 1380)]], ids=repr)
def test_the_plan_names_the_connection_and_ci_ends_it(history: Promises, db1: Node, other_edits: list) -> None:
    team = history.team
    team.write("ci", history._edit("anna", [WEBS_RULE, *other_edits]))
    plan = team.run("ci", "plan")
    assert (plan.status, "these rules cut off open connections: web1 to port 5432" in plan.screen) == (4, True)

    team.succeed("ci", "apply --yes")
    assert "web*" not in db1.published["allow"]


def test_nor_does_the_connection_hold_up_the_fallback(history: Promises, db1: Node) -> None:
    history._edit("anna", [WEBS_RULE])
    history.world.nodes[HUB].trouble = Trouble.HUNG_AGENT
    assert history.team.run("anna", "apply --yes").status == 1
    assert "web*" not in db1.published["allow"]


def test_another_node_cannot_pass_the_connection_off_as_a_login(history: Promises, db1: Node) -> None:
    history._edit("anna", [WEBS_RULE])
    history.world.nodes[HUB].ssh_connection = f"{db1.other_clients[0].address} 40000 {db1.address} 5432"
    history.team.run("anna", "apply --yes")
    assert "web*" not in db1.published["allow"]


def test_a_connection_to_a_subnet_does_not_put_dropping_that_on_trial(history: Promises, db1: Node) -> None:
    db1.other_clients = [db1.other_clients[0]._replace(local=ip_address("192.168.7.1"))]
    history._edit("anna", [StopRouting()])
    done = history.team.run("anna", "plan --json")
    assert '"method": "close"' in done.out
    assert f"may cut off {db1.other_clients[0]}" in done.out


def test_a_node_protects_a_login_whose_source_only_it_can_name(history: Promises, db1: Node) -> None:
    """The login comes from a node that a token has admitted, so no certificate has its name."""
    team = history.team
    runner = team.install("ci-7")
    runner.settings = {name: db1.settings[name] for name in ("WESHER_OWNER", "WESHER_OVERLAY_NET")}
    runner.token = "ci-*"
    runner.is_joined = True
    rule = ToggleRule("db*", "ci-*:22")
    history._edit("anna", [rule])
    team.succeed("anna", f"apply --yes {GATEWAY}")

    db1.other_clients = [Client(runner.address, db1.address, 22)]
    db1.ssh_connection = f"{runner.address} 40000 {db1.address} 22"
    history._edit("anna", [rule])
    refused = team.run("anna", f"apply --yes {GATEWAY}")
    assert (refused.status, "ci-7 to port 22; allow them" in refused.screen) == (1, True)
    assert "ci-*" in db1.published["allow"]
    team.succeed("anna", f"apply --yes {GATEWAY} --cut-off ci-7")


@pytest.mark.parametrize(("own_logins", "kind"), [(None, Refusal), ((), SettingsReview)])
def test_a_node_protects_every_connection_unless_it_is_told_the_logins(
    db1: Node, own_logins: tuple[OwnLogin, ...] | None, kind: type
) -> None:
    request = ReviewSettings(values=(("WESHER_ALLOW", "anna-*:22"),), own_logins=own_logins)
    assert isinstance(decode(db1.run(["wesher", "rpc"], encode(request)).output, SettingsReview, Refusal), kind)
