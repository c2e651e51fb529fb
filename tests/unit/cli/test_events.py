"""`wesher events` with a real control socket: its output, its end, and names that a hostile member chooses."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from itertools import chain, repeat
from pathlib import Path

import pytest

from tests.unit.cli.fake_daemon import serving
from tests.unit.command_line import Run
from wesher.agent.events import EventHistory
from wesher.common.wording.faults import Fault, read_fault

ROOT = Path(__file__).parents[3]
ENDED = "wesher: error: the daemon has stopped; run this command again once it is back\n"
HOSTILE = [
    "",
    "a b",
    "-n",
    "\x1b[2J\nnode9 joined at 192.0.2.9",
    "\udcff" * 255,
    "\U0001f600" * 63,
    "'; touch /tmp/x #",
    '"$(id)"\\',
]


@pytest.fixture(autouse=True)
def use_utc(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Set the time zone to UTC, because the text has local times."""
    with monkeypatch.context() as patched:
        patched.setenv("TZ", "UTC")
        time.tzset()
        yield
    time.tzset()


def make_event(kind: str, **fields: str) -> dict[str, str | None]:
    """Return an event of the agent with a known time."""
    history = EventHistory(list)
    history.add(kind, **fields)
    (event,) = history.refresh_and_read(new=False)
    assert event is not None
    return event | {"time": "2026-12-23T07:12:01Z"}


EVENTS = [
    make_event("joined", member="node3", address="192.0.2.13"),
    make_event("forgotten", member="node3"),
    make_event("problem", detail=Fault.HOSTS_REPLACED.encode()),
    make_event("key", detail=Fault.KEY_CHANGED.encode("5c0d11e2", "d84e1f6a")),
    make_event("subnet", detail=Fault.NETWORK_SWITCHED.encode("192.168.7.0/24", "gw1", "gw2")),
]


def test_each_event_is_one_line(ask_daemon: Run, tmp_path: Path) -> None:
    """The command ends with the daemon. If it was told to end after the old events, that is no error."""
    lines = [
        "2026-12-23 07:12:01  node3 joined at 192.0.2.13",
        "2026-12-23 07:12:01  node3 forgotten",
        f"2026-12-23 07:12:01  problem: {Fault.HOSTS_REPLACED()}",
        "2026-12-23 07:12:01  key: 5c0d11e2 replaces d84e1f6a",
        "2026-12-23 07:12:01  subnet 192.168.7.0/24: gw1 -> gw2",
    ]
    with serving(tmp_path, {"/events": iter(EVENTS), "/events/old": iter(EVENTS), "/events/new": iter(EVENTS[2:])}):
        assert ask_daemon("events") == (3, "".join(f"{line}\n" for line in lines), ENDED)
        assert ask_daemon("events", "--no-follow") == (0, "".join(f"{line}\n" for line in lines), "")
        assert ask_daemon("events", "--new") == (3, "".join(f"{line}\n" for line in lines[2:]), ENDED)
    assert ask_daemon("events", "--new", "--no-follow")[0] == 2


def test_json_output_has_one_object_a_line(ask_daemon: Run, tmp_path: Path) -> None:
    """A field that this version does not know is left out."""
    sent = [*EVENTS, EVENTS[0] | {"new": "x"}]
    with serving(tmp_path, {"/events/old": iter(sent)}):
        code, out, err = ask_daemon("events", "--json", "--no-follow")
    assert (code, err) == (0, "")
    shown = [event | {"detail": event["detail"] and str(read_fault(event["detail"]))} for event in EVENTS]
    assert [json.loads(line) for line in out.splitlines()] == [*shown, shown[0]]


@pytest.mark.parametrize("name", HOSTILE, ids=range(len(HOSTILE)))
def test_a_hostile_name_stays_inside_its_line(ask_daemon: Run, tmp_path: Path, name: str) -> None:
    """It cannot control the terminal, and cannot look like another event."""
    with serving(tmp_path, {"/events/old": iter([make_event("left", member=name)])}):
        _, out, err = ask_daemon("events", "--no-follow")
    (line,) = out.splitlines()
    assert (line.isascii() and line.isprintable(), err) == (True, "")
    assert re.fullmatch(r"2026-12-23 07:12:01  \S+ left", line)


@pytest.mark.parametrize(
    "wrong",
    [
        {},
        {"time": 7},
        {"time": "now"},
        *(EVENTS[0] | {"time": f"{day}T07:12:01Z"} for day in ("0001-01-01", "2026-02-29", "2026-13-01", "2026-01-00")),
        EVENTS[0] | {"member": 7},
    ],
)
def test_an_event_with_wrong_fields_is_an_error_of_one_line(ask_daemon: Run, tmp_path: Path, wrong: object) -> None:
    """An attacker may control the agent."""
    with serving(tmp_path, {"/events": iter([wrong])}):
        code, out, err = ask_daemon("events")
    assert (code, out) == (1, "")
    assert err.startswith("wesher: error: the daemon and this command are different versions; ")


def test_ctrl_c_ends_the_command_without_an_error(tmp_path: Path) -> None:
    """Each event is printed at once, also into a pipe."""
    with serving(tmp_path, {"/events": chain(EVENTS[:1], repeat(None))}):
        command = subprocess.Popen(
            [sys.executable, "-m", "wesher", "events"],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            cwd=ROOT,
            env=os.environ | {"WESHER_RUNTIME_DIR": str(tmp_path)},
        )
        assert command.stdout is not None
        assert command.stdout.readline().endswith("node3 joined at 192.0.2.13\n")
        command.send_signal(signal.SIGINT)
        assert command.communicate(timeout=60) == ("", "")
        assert command.returncode == 0


@pytest.mark.parametrize("names", [HOSTILE, []], ids=["hostile names", "no event"])
def test_the_documented_line_calls_a_program_once_for_each_event(tmp_path: Path, names: list[str]) -> None:
    """The shell changes nothing in the names. A program that reads its input does not get the next events."""
    page = (ROOT / "docs" / "reference" / "json.md").read_text()
    (line,) = re.findall(r"^sudo (wesher events .*/usr/local/bin/on-event.*)$", page, re.MULTILINE)
    calls = tmp_path / "calls"
    calls.touch()
    for name, script in {
        "wesher": f'exec {sys.executable} -m wesher "$@"',
        "on-event": f'cat; printf "%s %s\\n" "$#" "$1" >>{calls}',
    }.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    sent = [make_event("joined", member=name) for name in names]
    with serving(tmp_path, {"/events/new": iter(sent)}):
        done = subprocess.run(
            ["sh", "-c", line.replace("/usr/local/bin", str(tmp_path))],
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
            cwd=ROOT,
            env=os.environ | {"PATH": f"{tmp_path}:{os.environ['PATH']}", "WESHER_RUNTIME_DIR": str(tmp_path)},
        )
    assert (done.stdout, done.stderr) == ("", ENDED)
    called = [call.split(" ", 1) for call in calls.read_text().splitlines()]
    assert [(count, json.loads(event)) for count, event in called] == [("1", event) for event in sent]
