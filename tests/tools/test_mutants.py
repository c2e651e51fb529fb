"""The tests notice a sample of the mutants of each set. `python -m tests.tools.mutants SET` tries all of them.

MUTANTS_SEED selects the sample. Only the nightly run has one, because an old gap must not fail a new change.
"""

from __future__ import annotations

import fnmatch
import os
import subprocess
import sys

import pytest

from tests.tools.mutants.rules import SETS
from tests.tools.mutants.trial import ROOT, all_mutants, check_that_sources_are_unchanged

SAMPLES = {"gossip": 90, "keys": 20, "networks": 10, "paths": 40, "helper": 90}
"""The number of mutants of each set. Together they take about a minute on one processor core."""

TIMEOUT_S = 2700
"""Seconds. A busy machine may need fifteen times as long as an idle one. Each mutant has its own limit."""


@pytest.mark.nightly
@pytest.mark.timeout(TIMEOUT_S)
@pytest.mark.parametrize("name", SETS)
def test_some_test_notices_each_mutant_of_a_sample(name: str) -> None:
    """If a mutant survives, it needs a test. If it changes no behaviour, it needs an excuse."""
    seed, many = os.environ.get("MUTANTS_SEED", "0"), SAMPLES[name]
    options = ["--sample", str(many), "--seed", seed, "--jobs", str(os.cpu_count() or 1)]
    command = [sys.executable, "-m", "tests.tools.mutants", name, *options]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    print(done.stdout, done.stderr)
    assert done.returncode == 0
    assert f"{many} mutants: " in done.stdout


@pytest.mark.parametrize("name", SETS)
def test_each_excuse_is_for_a_mutant(name: str) -> None:
    """If a function gets a new name, its excuse needs it, too."""
    names = [mutant.name for mutant in all_mutants(SETS[name])]
    assert [] == [pattern for pattern in SETS[name].excuses if not fnmatch.filter(names, f"*.{pattern}")]


@pytest.mark.parametrize("name", SETS)
def test_the_tool_finds_the_code_of_each_function(name: str) -> None:
    """A new kind of decorator would hide it, and only the nightly run would notice."""
    check_that_sources_are_unchanged(SETS[name])
