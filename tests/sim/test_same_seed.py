"""A seed determines a run completely: all bytes on the network and to the helper, and all actions."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.sim.run import SCENARIOS, run

ROOT = Path(__file__).parent.parent.parent


@pytest.mark.nightly
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_the_same_seed_gives_the_same_run(scenario):
    """Another seed gives another run. A run does not depend on the hash seed, although Python orders sets of strings by
    their hashes, which differ between processes."""
    digest = run(scenario, 1).digest
    assert {_digest_in_another_process(scenario, hash_seed) for hash_seed in ("1", "2")} == {digest}
    assert run(scenario, 2).digest != digest


def _digest_in_another_process(scenario: str, hash_seed: str) -> str:
    done = subprocess.run(
        [sys.executable, "-m", "tests.sim", scenario, "1", "--quiet"],
        cwd=ROOT,
        env={**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        check=True,
    )
    (line,) = (line for line in done.stdout.splitlines() if line.startswith("digest "))
    return line.split()[1].rstrip(",")


def test_a_replay_prints_its_log(capsys):
    """The log has the actions of the scenario, and the messages of the agents."""
    log_lines: list[str] = []
    run("one_is_cut_off", 3, report=log_lines.append, level=20)
    assert any("cut off" in line for line in log_lines)
    assert any("n1: info: node 'n2' joined" in line for line in log_lines)
