"""The sandboxes of the recorder and the watcher under systemd."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.deploy.machine import Machine
from tests.deploy.mesh import SERVE_PHONE, start_pair
from tests.lab.owner import Owner

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]

RECORDER, WATCHER = "wesher-connections", "wesher-gateway-watch"


def list_programs(machine: Machine, unit: str) -> list[str]:
    """Return the first three words of the command of each of the unit's processes, without the program's directory."""
    lines = machine.run_ok("ps", "-eo", "unit:64=,args=").splitlines()
    commands = [words for owner, *words in map(str.split, lines) if owner == f"{unit}.service"]
    return [" ".join([Path(program).name, *arguments[:3]]) for program, *arguments in commands]


def list_gaps(machine: Machine) -> set[str]:
    return {gap["reason"] for gap in json.loads(machine.run_ok("wesher", "connections", "--json"))["gaps"]}


def test_a_first_start_and_a_first_guest_get_the_recorder_a_new_sandbox_without_a_gap(machine: Machine) -> None:
    machine.run_ok("wesher", "set", f"owner={Owner().option}", "allow=web*:5432", "overlay-net=10.70.0.0/16")
    start_pair(machine)
    assert list_gaps(machine) == {"start"}
    assert list_programs(machine, RECORDER) == ["python -I -m wesher.recorder"], "only a hub has a lister"

    machine.run_ok("sh", "-ec", SERVE_PHONE)
    assert list_gaps(machine) == {"start"}
    assert [program.split()[0] for program in list_programs(machine, RECORDER)] == ["python", "sh"]
    assert machine.run_ok("systemctl", "show", "--value", "--property=NRestarts", RECORDER) == "2\n"
    log = machine.run_ok("journalctl", "--output=cat", f"--unit={RECORDER}", f"--unit={WATCHER}")
    assert [line for line in log.splitlines() if "cannot" in line or "Failed" in line] == []
