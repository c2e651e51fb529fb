"""The formulas that depend on the number of members: they give the same results as in Go."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from wesher.agent.swim.config import SwimConfig, push_pull_interval, retransmit_limit, suspicion_timeout
from wesher.agent.swim.probing.suspicion import Suspicion, compute_timeout

FORMULAS = json.loads((Path(__file__).parents[3] / "golden" / "swim" / "formulas.json").read_text())

LONGEST, SHORTEST = 180.0, 30.0
REMAINING = [
    (int(k), int(n), text)
    for line in FORMULAS["suspicion_remaining_min30s_max180s_elapsed0"]
    for k, n, text in re.findall(r"k=(\d+) n=(\d+):(\S+)", line)
]


def seconds(duration: str) -> float:
    """Convert Go's text for a duration to seconds."""
    minutes, rest = re.fullmatch(r"(?:(\d+)m)?([\d.]+)s", duration).groups()
    return 60 * int(minutes or 0) + float(rest)


@pytest.mark.parametrize(("members", "expected"), FORMULAS["retransmit_limit_mult4"].items())
def test_a_broadcast_is_sent_as_often_as_go_sends_it(members, expected):
    """The limit rises with each new digit of the number: at 10, 100 and 1000 members."""
    assert retransmit_limit(4, int(members)) == expected


@pytest.mark.parametrize(("members", "expected"), FORMULAS["suspicion_min_mult6_interval5s"].items())
def test_the_shortest_suspicion_is_as_long_as_in_go(members, expected):
    """The factor for the number of members is cut to thousandths. Up to ten members, it is 1."""
    assert suspicion_timeout(6, int(members), 5.0) == pytest.approx(seconds(expected), abs=1e-9)


def test_the_factor_for_the_number_of_members_is_cut_and_not_rounded():
    """log10(20) is 1.30103, which counts as 1.301. So 39.03 s is right, and 39.0309 s is wrong."""
    assert suspicion_timeout(6, 20, 5.0) == pytest.approx(39.03, abs=1e-9)
    assert suspicion_timeout(1, 28, 1000.0) == pytest.approx(1447.0, abs=1e-9)  # log10(28) = 1.44716
    assert suspicion_timeout(1, 29, 1000.0) == pytest.approx(1462.0, abs=1e-9)  # 1.46240
    assert suspicion_timeout(1, 42, 1000.0) == pytest.approx(1623.0, abs=1e-9)  # 1.62325
    assert suspicion_timeout(1, 44, 1000.0) == pytest.approx(1643.0, abs=1e-9)  # 1.64345
    assert suspicion_timeout(1, 48, 1000.0) == pytest.approx(1681.0, abs=1e-9)  # 1.68124
    assert suspicion_timeout(1, 62, 1000.0) == pytest.approx(1792.0, abs=1e-9)  # 1.79239
    assert suspicion_timeout(1, 69, 1000.0) == pytest.approx(1838.0, abs=1e-9)  # 1.83885: rounding gives 1839


def test_gos_table_of_remaining_times_is_complete():
    """It has a row for each number of confirmations, if one to four are expected."""
    expected_rows = []
    for k in range(1, 5):
        expected_rows += [(k, n) for n in range(k + 1)]
    assert [(k, n) for k, n, _ in REMAINING] == expected_rows


@pytest.mark.parametrize(("wanted", "confirmations", "expected"), REMAINING)
def test_confirmations_shorten_a_suspicion_as_in_go(wanted, confirmations, expected):
    """The time falls logarithmically. It is cut to milliseconds, and is never below the shortest time."""
    assert compute_timeout(wanted, confirmations, SHORTEST, LONGEST) == pytest.approx(seconds(expected), abs=1e-9)


@pytest.mark.parametrize("members", [1, 2, 5])
def test_a_suspicion_is_short_if_too_few_members_can_confirm_it(members):
    """The WAN profile expects four confirmations. With fewer than six members, there cannot be so many."""
    suspicion = Suspicion(SwimConfig.wan(), members, "accuser", now=100.0)
    assert suspicion.deadline == 130.0


def test_with_six_members_a_suspicion_waits_for_confirmations():
    """In addition to the accuser and the accused member, four others can confirm it."""
    suspicion = Suspicion(SwimConfig.wan(), 6, "accuser", now=100.0)
    assert suspicion.deadline == 280.0


@pytest.mark.parametrize(("members", "expected"), FORMULAS["push_pull_interval_base60s"].items())
def test_push_pulls_become_rarer_in_a_large_mesh_as_in_go(members, expected):
    """From 33 members on, each doubling of their number adds one interval."""
    assert push_pull_interval(60.0, int(members)) == seconds(expected)
