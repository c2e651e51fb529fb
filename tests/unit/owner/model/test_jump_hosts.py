"""A login that goes on from a jump host is one of the command's own on every node that it then passes."""

from __future__ import annotations

from ipaddress import ip_address
from pathlib import Path

import pytest

from tests.unit.owner.desk import Desk
from tests.unit.owner.model.edits import ToggleKey, ToggleRule
from tests.unit.owner.model.meaning import GATEWAY, HUB, OFFICE, PUBLIC_ADDRESSES
from tests.unit.owner.model.team import Setup, Team
from tests.unit.owner.model.test_against_a_model import Promises
from wesher.admin.settings.clients import Client

IN_THE_OFFICE = "192.168.7.20"
RULE = f"{HUB}:{OFFICE}:22"


@pytest.fixture
def history(desk: Desk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Promises:
    """hub1 has an ssh connection through db1 into the office, and Anna's file deletes the rule for it."""
    promises = Promises(Team(desk, tmp_path, monkeypatch))
    promises.start(Setup("public", has_guests=False))
    promises._edit("anna", [ToggleRule(GATEWAY, RULE), ToggleKey(HUB, "accept-routes", [OFFICE])])
    promises.team.succeed("anna", "apply --yes")

    nodes = promises.world.nodes
    nodes[GATEWAY].other_clients = [Client(nodes[HUB].address, ip_address(IN_THE_OFFICE), 22)]
    promises._edit("anna", [ToggleRule(GATEWAY, RULE)])
    return promises


def reach_web1(team: Team, monkeypatch: pytest.MonkeyPatch, hostname: str) -> None:
    """Have ssh log in to web1 through hub1, and to the other nodes directly."""
    configure_ssh = team._configure_ssh

    def add_jump_host(person: str) -> None:
        configure_ssh(person)
        team.desk.network.configurations["web1"] = f"hostname {hostname}\nproxyjump {HUB}\n"

    monkeypatch.setattr(team, "_configure_ssh", add_jump_host)


def has_rule(history: Promises) -> bool:
    return RULE in history.world.nodes[GATEWAY].published["allow"]


@pytest.mark.parametrize("hostname", [IN_THE_OFFICE, "web1.office.example"])
def test_a_gateway_keeps_a_login_that_comes_from_a_jump_host(
    history: Promises, monkeypatch: pytest.MonkeyPatch, hostname: str
) -> None:
    reach_web1(history.team, monkeypatch, hostname)
    refused = history.team.run("anna", "apply --yes")
    assert (refused.status, f"{HUB} to port 22" in refused.screen, has_rule(history)) == (1, True, True)

    history.team.succeed("anna", f"apply --yes --cut-off {HUB}")
    assert not has_rule(history)


def test_a_jump_to_a_public_address_protects_no_connection(history: Promises, monkeypatch: pytest.MonkeyPatch) -> None:
    reach_web1(history.team, monkeypatch, PUBLIC_ADDRESSES["web1"])
    history.team.succeed("anna", "apply --yes")
    assert not has_rule(history)
