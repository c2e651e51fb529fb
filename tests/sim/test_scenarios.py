"""The first seeds of all scenarios. `python -m tests.sim --seeds 100` runs more. `python -m tests.sim SCENARIO SEED`
repeats one run."""

from __future__ import annotations

from math import inf

import pytest

from tests.sim import owned_scenarios
from tests.sim.run import SCENARIOS, run
from wesher.agent.tunnels import peer_sync

SEEDS = 3
"""Seeds of each scenario. The number does not depend on the machine, because a rare seed must not fail only on a fast
one."""

NIGHTLY_SEEDS = 20

FIRST_SEED_MARKS = {
    **dict.fromkeys(SCENARIOS, pytest.mark.smoke),
    **dict.fromkeys(("chaos", "half_is_cut_off", "one_moves", "any_fault_with_an_owner"), pytest.mark.quick),
    **dict.fromkeys(("slow_second_day", "dozing_day", "owned_dozing_day", "a_thief_finds_them_dozing"), ()),
}
RUNS = [
    pytest.param(scenario, seed, marks=() if seed else marks)
    for scenario, marks in FIRST_SEED_MARKS.items()
    for seed in range(SEEDS)
]


@pytest.mark.covers("T-39")
@pytest.mark.parametrize(("scenario", "seed"), RUNS)
def test_the_mesh_keeps_all_rules_and_is_complete_in_time(scenario, seed):
    """The output of a failed run names the command that repeats it."""
    result = run(scenario, seed)
    assert not result.fault, f"{result.fault}\nreplay: {result.replay}"


@pytest.mark.parametrize("scenario", ["second_day", "owned_second_day", "names_collide", "some_crash"])
def test_a_mesh_does_so_without_regular_syncs_of_all_members(scenario, monkeypatch):
    """In meshes as small as these, they are so frequent that they would hide a change that isn't passed on."""
    monkeypatch.setattr(peer_sync, "FULL_SYNC_INTERVAL_PER_MEMBER_S", inf)
    result = run(scenario, SEEDS)
    assert not result.fault


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(SEEDS, NIGHTLY_SEEDS))
@pytest.mark.parametrize("scenario", owned_scenarios.SCENARIOS)
def test_a_mesh_with_an_owner_does_so_for_more_seeds(scenario, seed):
    test_the_mesh_keeps_all_rules_and_is_complete_in_time(scenario, seed)
