"""`run` asks before it lets a command change the nodes."""

from __future__ import annotations

import pytest

from tests.unit.owner.desk import Desk
from tests.unit.owner.fake_hosts import OK

NODES = ["db1", "web1"]


@pytest.fixture(autouse=True)
def nodes(desk: Desk) -> None:
    for host in desk.own(*NODES):
        host.faults["wesher"] = lambda: OK


@pytest.mark.parametrize(
    "command",
    [
        "uninstall --purge",
        "leave",
        "service remove",
        "set allow=",
        "set --unit --check allow=",
        "key rotate --key-file list",
        "guest remove status",
        "gateway --remove",
        "--log-level debug --init",
        "-- uninstall",
        "uninstall --yes",
        "command-of-a-later-release",
    ],
)
def test_no_node_is_changed_if_the_user_says_no(desk: Desk, command: str) -> None:
    desk.refused = "."
    done = desk.run(f"run '*' {command}")
    assert desk.network.log == []
    assert done.status == 1

    (screen,) = done.asked
    assert command in screen
    assert all(name in screen for name in NODES)


def test_a_change_is_made_once_the_user_agrees(desk: Desk) -> None:
    assert len(desk.succeed("run '*' leave").asked) == 1
    assert sorted(desk.network.list_hosts_that_ran("wesher leave")) == NODES


def test_a_script_must_pass_yes_to_change_a_node(desk: Desk) -> None:
    desk.has_terminal = False
    assert desk.run("run '*' leave").status == 1
    assert desk.network.log == []

    desk.succeed("run --yes '*' leave")
    assert sorted(desk.network.list_hosts_that_ran("wesher leave")) == NODES


@pytest.mark.parametrize("command", ["status --check", "why leave", "key list", "set", "set --check mtu=1380", "-h"])
def test_a_command_that_only_looks_needs_no_consent(desk: Desk, command: str) -> None:
    assert desk.succeed(f"run '*' {command}").asked == []
    assert sorted(desk.network.list_hosts_that_ran(f"wesher {command}")) == NODES
