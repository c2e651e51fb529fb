"""Whatever happens to a node, a connection is either on record or inside a gap."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.recorder.host import FIRST_DAY, Host
from wesher.admin.connections import search
from wesher.common.connections.entries import DAY_S
from wesher.common.service.running_helper import RunningHelper


def test_a_restart_and_a_reboot_leave_no_gap(host: Host) -> None:
    host.connect()
    host.stop_recorder()
    host.connect()
    host.wait()
    host.start_recorder()
    host.connect()
    host.shut_down()
    host.wait(DAY_S)
    host.boot()
    assert (host.summarize(), host.list_reasons()) == ({("web1", 5432, True, 3)}, [])


@pytest.mark.parametrize("is_table_kept", [True, False])
def test_a_recorder_that_needs_a_new_sandbox_leaves_its_counts_or_a_gap(host: Host, *, is_table_kept: bool) -> None:
    assert host.recorder is not None
    host.connect()
    host.has_tunnels = False
    host.recorder.stop(takes_reading=False)
    host.recorder = None
    if not is_table_kept:
        host.cut_power()
    host.wait()
    host.start_recorder()
    expected = ({("web1", 5432, True, 1)}, []) if is_table_kept else (set(), ["stopped"])
    assert (host.summarize(), host.list_reasons()) == expected


def test_a_boot_without_the_recorder_leaves_one(host: Host) -> None:
    host.shut_down()
    host.boot(with_recorder=False)
    host.wait()
    assert host.list_reasons() == ["stopped"]
    host.shut_down()
    host.boot()
    assert host.list_reasons() == ["stopped"]


def test_kill_9_only_loses_repeats_and_leaves_a_gap_over_them(host: Host) -> None:
    for _ in range(2):
        host.connect()
        host.wait()
    host.kill_recorder()
    host.connect(port=80)
    host.wait()
    host.start_recorder()
    assert host.summarize() == {("web1", 5432, True, 1), ("web1", 80, True, 1)}
    assert [(gap.reason, gap.first, gap.last) for gap in host.search().gaps] == [("interrupted", FIRST_DAY, host.now)]


def test_a_full_disk_leaves_a_gap_and_the_journal_has_the_entry(host: Host, capsys: pytest.CaptureFixture[str]) -> None:
    host.connect(port=1)
    host.wait()
    host.is_disk_full = True
    host.connect(port=2)
    host.wait()
    assert (host.list_reasons(), '"port": 2' in capsys.readouterr().out) == (["stopped"], True)

    host.is_disk_full = False
    host.connect(port=3)
    assert ({port for _, port, _, _ in host.summarize()}, host.list_reasons()) == ({1, 3}, ["disk"])


def test_a_run_that_could_write_nothing_leaves_a_gap_too(host: Host) -> None:
    host.stop_recorder()
    host.is_disk_full = True
    host.start_recorder()
    host.connect()
    host.wait()
    host.kill_recorder()
    host.is_disk_full = False
    host.start_recorder()
    assert (host.summarize(), host.list_reasons()) == (set(), ["stopped"])


def test_a_kernel_that_cannot_count_leaves_a_gap(host: Host) -> None:
    host.kernel.is_broken = True
    host.wait()
    assert host.list_reasons() == ["kernel"]


def test_a_clock_that_was_years_ahead_only_spoils_the_answers_about_that_moment(host: Host) -> None:
    for step_s in (3000 * DAY_S, -3000 * DAY_S):
        host.now += step_s
        host.wait()
    assert set(host.list_reasons()) == {"clock"}
    host.wait(DAY_S)
    assert host.list_reasons(since=host.now - 3600) == []


@pytest.mark.parametrize("rest", [b"1728000000 1728000010 1 Connec", b"\0" * 100, b"1 2 3 Later {}"])
def test_half_a_line_is_a_gap_and_spoils_no_other(host: Host, rest: bytes) -> None:
    host.connect(port=1)
    host.shut_down()
    (day,) = host.directory.glob("*.log")
    day.write_bytes(day.read_bytes() + rest.replace(b"1 2", b"%d %d" % (FIRST_DAY, FIRST_DAY)))
    host.boot()
    host.connect(port=2)
    assert (len(host.summarize()), host.list_reasons()) == (2, ["damaged"])


def test_without_its_state_the_record_vouches_for_nothing_earlier(host: Host) -> None:
    host.wait()
    host.shut_down()
    (host.directory / "coverage.json").write_text("{")
    host.boot()
    assert host.list_reasons() == ["start"]


@pytest.mark.parametrize(
    ("function", "result", "reason"),
    [
        ("is_in_container", True, "unmanaged"),
        ("has_systemd", False, "unmanaged"),
        ("find_helper", RunningHelper(1, {"service": "", "allow": "ci"}), "unmanaged"),
        ("find_helper", RunningHelper(1, {"service": "wesher-privhelper", "allow": ""}), "unfiltered"),
        ("find_helper", RunningHelper(1, {"service": "wesher-privhelper", "allow": "ci"}), "stopped"),
    ],
)
def test_a_node_without_a_recorder_says_why(
    host: Host, monkeypatch: pytest.MonkeyPatch, function: str, result: object, reason: str
) -> None:
    host.stop_recorder()
    monkeypatch.setattr(search, function, lambda *_: result)
    assert host.list_reasons() == [reason]


_EVENTS = ("connect", "connect again", "reading", "hour", "search", "stop", "kill", "start", "disk", "flush")
_BOOTS = ("reboot", "power cut", "boot without")


@given(st.lists(st.sampled_from(_EVENTS * 2 + _BOOTS), min_size=5, max_size=25))
def test_an_answer_without_a_connection_has_a_gap_over_it(events: Sequence[str]) -> None:
    with TemporaryDirectory() as directory, pytest.MonkeyPatch.context() as monkeypatch:
        host = Host(Path(directory), monkeypatch)
        host.boot()
        made = []
        for number, event in enumerate(events, start=2):
            host.now += 2
            host.uptime_s += 2
            if event.startswith("connect"):
                made.append((host.now, number if event == "connect" else 1))
                host.connect(port=made[-1][1])
            else:
                _suffer(host, event)

        host.wait()
        for time, port in made:
            excerpt = host.search(since=time, port=port)
            assert any(entry.first <= time <= entry.last for entry in (*excerpt.connections, *excerpt.gaps))


def _suffer(host: Host, event: str) -> None:
    match event:
        case "reading" | "hour":
            host.wait(3600 if event == "hour" else 1)
        case "search":
            host.search()
        case "stop":
            host.stop_recorder()
        case "kill":
            host.kill_recorder()
        case "start" if host.recorder is None:
            host.start_recorder()
        case "disk":
            host.is_disk_full = not host.is_disk_full
        case "flush" if host.recorder is None:  # systemd lets go of the socket
            host.kernel.mark = 0
            host.kernel.discard()
        case "reboot" | "boot without":
            host.shut_down()
            host.boot(with_recorder=event == "reboot")
        case "power cut":
            host.cut_power()
            host.boot()


def test_an_answer_says_since_when_each_subnets_packets_have_reached_the_rules(host: Host) -> None:
    assert host.search().routed_since == ()
    host.wait(DAY_S)
    accepted_at = int(host.now)
    host.settings["accept-routes"] = "172.27.80.0/22=hub1"
    for _ in range(2):
        host.stop_recorder()
        host.start_recorder()
        host.wait()
    assert [(str(subnet), since) for subnet, since in host.search().routed_since] == [("172.27.80.0/22", accepted_at)]
