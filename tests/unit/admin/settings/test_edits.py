"""Root has edited the settings file of a running node. Plans and facts go by what is in force, and no edit is lost."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.lab.faults import assert_reports
from tests.lab.owner import Owner
from wesher.admin.rpc import facts, requests
from wesher.admin.settings import narrowing, planning
from wesher.admin.settings.file import SettingsFile
from wesher.common.config.changes import mark
from wesher.common.rpc.protocol import Apply, Done, Refusal, ReviewSettings
from wesher.common.service import instance, systemd
from wesher.common.service.instance import Instance
from wesher.common.wording.faults import Fault

IN_FORCE = mark(f"WESHER_OWNER={Owner().option}\nWESHER_ALLOW=anna:22,eve:22\n", ["WESHER_ALLOW"])
WITHOUT_EVE = IN_FORCE.replace(",eve:22", "")


@dataclass
class Node:
    file: Path
    record: Path
    properties: dict[str, Any]

    def restart(self, *_: object) -> str:
        self.record.write_text(self.file.read_text())
        return ""

    def list_changes(self, **changes: str) -> list[tuple[str, str, str]]:
        plan = planning.plan_changes("wesher", SettingsFile.of_service("wesher"), changes)
        return [(change.option.name, change.old, change.new) for change in plan.changes]


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Node:
    properties = {
        "Id": "wesher.service",
        "LoadState": "loaded",
        "ActiveState": "active",
        "User": "",
        "Environment": [f"WESHER_RUNTIME_DIR={tmp_path}"],
        "EnvironmentFiles": [("/run/wesher.settings", True)],
        "ExecStart": [("/usr/bin/wesher", ["wesher"])],
        "LoadCredential": [],
    }
    node = Node(tmp_path / "wesher", tmp_path / "loaded.in-force", properties)
    node.file.write_text(IN_FORCE)
    node.restart()

    monkeypatch.setattr(instance, "SETTINGS_FILE", str(node.file))
    monkeypatch.setattr(Instance, "lock_file", str(tmp_path / "lock"))
    monkeypatch.setattr(Instance, "loaded_file", str(tmp_path / "loaded"))
    monkeypatch.setattr(systemd, "_load_unit", lambda _: properties)
    monkeypatch.setattr(planning, "can_run_services", lambda: True)
    monkeypatch.setattr(planning, "find_untrusted_bridges", lambda _: {})
    monkeypatch.setattr(narrowing, "restart", node.restart)
    monkeypatch.setattr(narrowing, "start_supervisor_if_abandoned", lambda *_: None)
    monkeypatch.setattr(narrowing, "ignore_signals", lambda: None)
    monkeypatch.setattr("wesher.admin.settings.applying.read_messages", lambda *_: [])
    return node


def apply(allow: str) -> Any:
    values = (("WESHER_ALLOW", allow),)
    plan: Any = requests.answer("wesher", ReviewSettings(values=values))
    if isinstance(plan, Refusal):
        return plan
    return requests.answer("wesher", Apply(values=values, digest=plan.digest))


def test_setting_what_the_file_already_has_is_a_change(node: Node) -> None:
    node.file.write_text(WITHOUT_EVE)
    assert node.list_changes(WESHER_ALLOW="anna:22") == [("allow", "anna:22,eve:22", "anna:22")]


def test_a_plan_shows_the_edits_that_it_takes_along(node: Node) -> None:
    node.file.write_text(WITHOUT_EVE)
    assert set(node.list_changes(WESHER_MTU="1300")) == {("allow", "anna:22,eve:22", "anna:22"), ("mtu", "", "1300")}


def test_setting_what_is_in_force_undoes_an_edit(node: Node) -> None:
    node.file.write_text(IN_FORCE.replace("eve", "*"))
    assert isinstance(apply("anna:22,eve:22"), Done)
    assert node.file.read_text() == IN_FORCE


def test_comments_and_spelling_are_no_edit(node: Node) -> None:
    node.file.write_text(IN_FORCE.replace("anna:22,eve:22", '"anna:22, eve:22"') + "# ours\nWESHER_MTU=1420\nTZ=UTC\n")
    assert node.list_changes() == []


def test_a_stopped_node_has_nothing_in_force(node: Node) -> None:
    node.properties["ActiveState"] = "inactive"
    node.file.write_text(WITHOUT_EVE)
    assert node.list_changes(WESHER_ALLOW="anna:22") == []


def test_the_owner_learns_what_is_in_force_and_can_put_the_same_edit_in_force(node: Node) -> None:
    node.file.write_text(WITHOUT_EVE)
    assert facts.read_own_settings("wesher").get_explicit("allow") == "anna:22,eve:22"

    assert isinstance(apply("anna:22"), Done)
    assert node.record.read_text() == node.file.read_text() == WITHOUT_EVE
    assert sorted(path.name for path in node.file.parent.glob("wesher*")) == ["wesher", "wesher.last-good"]


@pytest.mark.parametrize("name", ["mtu", "interface"])
def test_an_edit_that_the_mesh_file_lacks_stops_the_owner_except_from_closing(node: Node, name: str) -> None:
    edited = f"{IN_FORCE}WESHER_{name.upper()}=1300\n"
    node.file.write_text(edited)
    for allow in ("anna:22,eve:22", "anna:22+80"):
        assert_reports(apply(allow).text, Fault.SETTINGS_NOT_IN_FORCE, names=name)
    assert node.file.read_text() == edited

    answer = apply("anna:22")
    assert node.record.read_text() == node.file.read_text() == WITHOUT_EVE
    assert node.file.with_suffix(".rejected-1").read_text() == edited
    assert f"{node.file}.rejected-1" in answer.warnings[0]


def test_a_rollback_returns_to_what_was_in_force_and_keeps_the_edit(node: Node) -> None:
    edited = f"{IN_FORCE}WESHER_CLUSTER_PORT=22\n"
    node.file.write_text(edited)
    node.file.chmod(0o640)
    file = SettingsFile.of_service("wesher")

    file.begin_trial(f"{edited}WESHER_MTU=1300\n")
    node.restart()
    for _ in range(2):  # the supervisor repeats this if the command is killed
        file.restore()
    file.end_trial()

    assert (node.file.read_text(), node.file.stat().st_mode & 0o777) == (IN_FORCE, 0o640)
    assert node.file.with_suffix(".rejected-1").read_text() == edited
