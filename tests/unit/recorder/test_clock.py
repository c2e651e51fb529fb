"""A wrong clock deletes nothing, and hides no connection without leaving a gap."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.recorder.host import FIRST_DAY, Host
from wesher.common.connections.entries import DAY_S

WAYS = ("step", "restart", "reboot", "power cut")
ERRORS_S = (2 * DAY_S, 60 * DAY_S, 3000 * DAY_S)


def shift_clock(host: Host, seconds: int, way: str) -> None:
    """Change the clock in one of the WAYS, which takes a minute."""
    match way:
        case "restart":
            host.stop_recorder()
        case "reboot":
            host.shut_down()
        case "power cut":
            host.cut_power()
    host.now += seconds
    host.wait(60)
    if way == "restart":
        host.start_recorder()
    elif way != "step":
        host.boot()


def fill_days(host: Host, count: int) -> None:
    """Have a connection late on each day, and end at noon on the next."""
    host.wait(DAY_S - 100)
    for day in range(count):
        host.wait(DAY_S - 10 if day else 0)
        host.connect(port=1 + day)
        host.wait()
    host.wait(DAY_S // 2)


def list_ports(host: Host) -> set[int]:
    return {entry.port for entry in host.search(since=0).connections}


def is_denied(host: Host, port: int, since: float) -> bool:
    excerpt = host.search(since=since, port=port)
    return not excerpt.connections and not any(gap.may_hide_admissions for gap in excerpt.gaps)


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("error_s", [*ERRORS_S, *(-error_s for error_s in ERRORS_S)])
def test_a_wrong_clock_costs_no_day_and_only_spoils_the_answers_about_its_time(
    host: Host, error_s: int, way: str
) -> None:
    fill_days(host, 30)
    shift_clock(host, error_s, way)
    host.wait(3600)
    host.connect(port=443)
    host.wait()
    shift_clock(host, -error_s, way)
    assert not is_denied(host, 443, since=host.now - 600)

    host.wait(3600)
    assert list_ports(host) == {*range(1, 31), 443}
    assert host.list_reasons(since=host.now - 600) == []


@pytest.mark.parametrize("error_s", [3000 * DAY_S, -3000 * DAY_S])
def test_what_was_written_under_a_wrong_date_expires_like_the_rest(host: Host, error_s: int) -> None:
    shift_clock(host, error_s, "reboot")
    host.connect()
    shift_clock(host, -error_s, "step")
    host.wait(29 * DAY_S)
    assert list_ports(host) == {5432}
    host.wait(3 * DAY_S)
    assert (list(host.directory.glob("*.log")), host.list_reasons(since=host.now - 30 * DAY_S)) == ([], [])


def test_a_clock_that_stays_fast_for_several_boots_costs_one_day_at_most(host: Host) -> None:
    fill_days(host, 30)
    for shift_s in (60 * DAY_S, 0, 0, 0, -60 * DAY_S):
        shift_clock(host, shift_s, "reboot")
    assert list_ports(host) >= set(range(2, 31))


@pytest.mark.parametrize("damage", ["version 1.0.0", "no state"])
def test_a_fast_clock_also_spares_days_whose_ages_are_not_on_record(host: Host, damage: str) -> None:
    fill_days(host, 20)
    host.shut_down()
    file = host.directory / "coverage.json"
    state = json.loads(file.read_text())
    file.unlink()
    if damage == "version 1.0.0":
        known = {name: value for name, value in state.items() if name not in ("timekeeping", "surroundings")}
        file.write_text(json.dumps(known))

    host.now += 60 * DAY_S
    host.boot()
    shift_clock(host, -60 * DAY_S, "step")
    assert list_ports(host) == set(range(1, 21))
    host.wait(16 * DAY_S)
    assert min(list_ports(host)) in (6, 7)


def test_a_gap_that_a_fast_clock_has_stretched_swallows_no_later_one(host: Host) -> None:
    shift_clock(host, 60 * DAY_S, "power cut")
    shift_clock(host, -60 * DAY_S, "step")
    host.wait(DAY_S)
    since = host.now
    assert host.list_reasons(since=since) == []
    host.connect()
    shift_clock(host, 0, "power cut")
    assert host.list_reasons(since=since) == ["interrupted"]


@given(st.lists(st.tuples(st.sampled_from([0, *ERRORS_S, -3600, -7 * DAY_S]), st.sampled_from(WAYS)), max_size=4))
def test_no_connection_is_denied_once_the_clock_is_right_again(episodes: Sequence[tuple[int, str]]) -> None:
    with TemporaryDirectory() as directory, pytest.MonkeyPatch.context() as monkeypatch:
        host = Host(Path(directory), monkeypatch)
        host.boot()
        host.wait(10 * DAY_S)
        made = {}
        for port, (error_s, way) in enumerate(episodes, start=1):
            shift_clock(host, error_s, way)
            made[port] = host.now - error_s
            host.connect(port=port)
            host.wait()
            shift_clock(host, -error_s, way)

        assert host.now > FIRST_DAY
        assert [port for port, time in made.items() if is_denied(host, port, since=time)] == []
