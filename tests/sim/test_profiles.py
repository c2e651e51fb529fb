"""The timing profile `mesh` reaches its aims on bad lines, in minutes of virtual time."""

from __future__ import annotations

from statistics import fmean

import pytest

from tests.tools.timing.runs import death, quiet, starved
from wesher.agent.swim.config import SwimConfig


@pytest.mark.parametrize(("size", "seed"), [(3, 0), (10, 1), (10, 2), (30, 3), (100, 4)])
def test_most_deaths_on_a_bad_line_are_known_to_all_members_in_ten_seconds(size, seed):
    """With up to 30 members, all deaths are known in time. With 100 members, four of five deaths are known in time."""
    found = death(seed, SwimConfig.mesh(), size)
    print(found)
    assert found.all <= 10
    assert found.false_deaths == 0


@pytest.mark.parametrize(("size", "seconds"), [(3, 600), (10, 120), (30, 40)])
def test_no_live_member_is_declared_dead_on_a_bad_line(size, seconds):
    """Stream pings do not get through here. So some probes fail, and members must refute suspicions."""
    assert quiet(7, SwimConfig.mesh(), size, seconds, streams=False).false_deaths == 0


def run_starved(profile, how):
    return [starved(seed, SwimConfig.profile(profile), how, size=10, seconds=40) for seed in range(8)]


@pytest.mark.parametrize("how", ["halting", "late"])
def test_slow_members_are_not_declared_dead(how):
    """Compared with memberlist's LAN profile, fewer live members are suspected, and real deaths are known sooner."""
    mesh = run_starved("mesh", how)
    lan = run_starved("lan", how)
    assert {(run.false_deaths, run.starved_deaths, run.mended) for run in mesh} == {(0, 0, True)}
    assert sum(run.false_suspicions for run in mesh) < sum(run.false_suspicions for run in lan)
    assert fmean(run.all for run in mesh) < fmean(run.all for run in lan)
