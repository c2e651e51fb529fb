"""The tests notice changes of the rules for the gossip, for the cluster keys and in the helper. This file tests a
sample of each set, and `python -m tests.tools.mutants SET` tests all of it.

MUTANTS_SEED selects the sample. The CI runs none, because a new change must not fail because of an old gap."""

from __future__ import annotations

import ast
import fnmatch
import os
import subprocess
import sys
from collections.abc import Iterator
from types import FunctionType, ModuleType

import pytest

from tests.tools.mutants import tables
from tests.tools.mutants.mutation import COMPARISONS, Mutant, mutants
from tests.tools.mutants.rules import SETS
from tests.tools.mutants.trial import ROOT, all_mutants, get_enums

SAMPLES = {"gossip": 90, "keys": 20, "networks": 10, "line": 90}
"""The number of mutants of each set. Together they take about a minute on one processor core."""

TIMEOUT_S = 2700
"""Seconds. A busy machine may need fifteen times as long as an idle one. Each mutant has its own limit."""

ENUMS = get_enums(SETS["gossip"])

TOY = """
def late(now, until, done):
    if now >= until and not done:
        return min(now, 3) in (now, until)
    assert done is not None
    return done
"""


def run_mutants(*arguments: str, before: str = "") -> subprocess.CompletedProcess[str]:
    """Run `python -m tests.tools.mutants` with these arguments, in an interpreter that has run `before`."""
    program = f"import sys\n{before}\nfrom tests.tools.mutants.__main__ import main\nsys.exit(main())"
    command = [sys.executable, "-c", program, *arguments]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)


@pytest.mark.nightly
@pytest.mark.timeout(TIMEOUT_S)
@pytest.mark.parametrize("name", SETS)
def test_some_test_notices_each_mutant_of_a_sample(name: str) -> None:
    """If a mutant survives, it needs a test. If it changes no behaviour, it needs an excuse."""
    seed, many = os.environ.get("MUTANTS_SEED", "0"), SAMPLES[name]
    done = run_mutants(name, "--sample", str(many), "--seed", seed, "--jobs", str(os.cpu_count() or 1))
    print(done.stdout, done.stderr)
    assert done.returncode == 0
    assert f"{many} mutants: " in done.stdout


@pytest.mark.timeout(TIMEOUT_S)
@pytest.mark.parametrize(("excuses", "result", "status"), [({}, "SURVIVED", 1), ({"*": "a reason"}, "excused", 0)])
def test_a_mutant_that_no_test_notices_needs_an_excuse(excuses: dict[str, str], result: str, status: int) -> None:
    """The rules are those of one module, and the tests those of another."""
    before = f"""
from dataclasses import replace
from tests.tools.mutants import rules
tests = ("tests/unit/swim/test_awareness.py",)
rules.SETS["gossip"] = replace(rules.SETS["gossip"], tests=tests, excuses={excuses})
"""
    done = run_mutants("--only", "forgetting.", "--sample", "3", before=before)
    assert (done.returncode, done.stderr) == (status, "")
    assert f"3 mutants: 3 {result}" in done.stdout


@pytest.mark.parametrize("name", SETS)
def test_each_excuse_is_for_a_mutant(name: str) -> None:
    """If a function gets a new name, its excuse needs it, too."""
    names = [mutant.name for mutant in all_mutants(SETS[name])]
    assert [] == [pattern for pattern in SETS[name].excuses if not fnmatch.filter(names, f"*.{pattern}")]


def test_each_operator_of_a_comparison_has_mutants() -> None:
    assert set(COMPARISONS) == set(ast.cmpop.__subclasses__())


def make_toy_mutants() -> dict[str, Mutant]:
    """Return the mutants of TOY by their changes."""
    return {f"{mutant.before} -> {mutant.after}": mutant for mutant in mutants("toy", TOY, None, ENUMS)}


def test_a_function_has_these_mutants() -> None:
    """Assertions have none."""
    whole = "now >= until and (not done)"
    assert list(make_toy_mutants()) == [
        f"{whole} -> now >= until or not done",
        f"{whole} -> not done",
        f"{whole} -> now >= until",
        "now >= until -> now > until",
        "now >= until -> now < until",
        "not done -> done",
        "min(now, 3) in (now, until) -> min(now, 3) not in (now, until)",
        "min(now, 3) in (now, until) -> min(now, 3) in (until,)",
        "min(now, 3) in (now, until) -> min(now, 3) in (now,)",
        "min(now, 3) -> max(now, 3)",
        "3 -> 4",
        "3 -> 2",
    ]


@pytest.mark.parametrize(
    ("line", "after"),
    [
        ("raise ValueError(now)", ["pass"]),
        (
            "return now & 1 | 2",
            ["now & 1 & 2", "now | 1", "2", "0", "3", "1"],
        ),
        ("return now.lower()", ["now"]),
        ("return now[:4]", ["now", "5", "3"]),
        ("now[:4] = ()", ["pass", "5", "3"]),
    ],
)
def test_exceptions_bit_operations_lower_case_and_slices_have_mutants(line: str, after: list[str]) -> None:
    """The protocol between agent and helper consists mostly of these."""
    found = [mutant.after for mutant in mutants("toy", f"def late(now):\n    {line}\n", None, ENUMS)]
    assert found == after


@pytest.mark.parametrize(
    ("change", "now", "until", "expected"),
    [
        ("now >= until -> now > until", 2, 2, True),
        ("now >= until -> now < until", 3, 2, True),
        ("min(now, 3) -> max(now, 3)", 2, 1, True),
        ("3 -> 4", 4, 1, False),
    ],
)
def test_the_code_of_a_mutant_has_the_change_in_its_name(
    change: str, now: float, until: float, expected: object
) -> None:
    """A mutant has no effect on the next one."""
    codes = {name: mutant.code("toy.py") for name, mutant in make_toy_mutants().items()}
    space: dict[str, FunctionType] = {}
    exec(TOY, space)
    assert space["late"](now, until, False) is expected
    assert FunctionType(codes[change], space)(now, until, False) is not expected


def test_a_member_of_an_enumeration_is_replaced_by_each_other_member() -> None:
    """The whole return is also left out once."""
    source = "def rule():\n    return Decision.REPLY_DEAD\n"
    found = [mutant.after for mutant in mutants("toy", source, None, ENUMS)]
    assert found == ["pass", *(f"Decision.{name}" for name in ENUMS["Decision"].__members__ if name != "REPLY_DEAD")]


TABLES = """
import enum
from collections.abc import Mapping

class Phase(enum.Enum):
    NEW = 1
    OLD = 2

PERMITTED: Mapping[str, frozenset[Phase]] = {"hello": frozenset((Phase.NEW,))}
TAKEN = frozenset(("a", "b"))
NET = "10.0.0.0/8"
SMALL = 3
LARGE = 2 * SMALL
assert LARGE < 8
class Phases:
    LARGE = 2

def fits(number, most=LARGE):
    return number <= most and number <= 2 * SMALL
"""


@pytest.fixture
def table_mutants() -> Iterator[dict[str, Mutant]]:
    """Return the mutants of a module's tables by name. The module is loaded, and another one has imported names from
    it."""
    module, other = ModuleType("a_toy"), ModuleType("another_toy")
    module.__file__ = "a_toy.py"
    exec(TABLES, vars(module))
    vars(other).update(SMALL=module.SMALL, PERMITTED=module.PERMITTED)
    sys.modules |= {"a_toy": module, "another_toy": other}
    made = mutants("a_toy", TABLES, ("none",), {"Phase": module.Phase}, tables=True)
    yield {mutant.name.removeprefix("a_toy."): mutant for mutant in made}
    del sys.modules["a_toy"], sys.modules["another_toy"]


def test_a_table_has_these_mutants(table_mutants: dict[str, Mutant]) -> None:
    """They change what a row allows, what a list has, and numbers."""
    row = "frozenset((Phase.NEW,))"
    assert list(table_mutants) == [
        f"PERMITTED: {row} -> {row} ^ {{Phase.NEW}}",
        f"PERMITTED: {row} -> {row} ^ {{Phase.OLD}}",
        "PERMITTED: Phase.NEW -> *()",
        "PERMITTED: Phase.NEW -> Phase.OLD",
        "TAKEN: 'a' -> *()",
        "TAKEN: 'b' -> *()",
        "NET: '10.0.0.0/8' -> '10.0.0.0/9'",
        "NET: '10.0.0.0/8' -> '10.0.0.0/7'",
        "SMALL: 3 -> 4",
        "SMALL: 3 -> 2",
        "LARGE: 2 * SMALL -> 2 / SMALL",
        "LARGE: 2 -> 3",
        "LARGE: 2 -> 1",
    ]


def test_a_mutant_of_a_table_is_applied_everywhere(table_mutants: dict[str, Mutant]) -> None:
    """It is visible in modules that have imported the table, and in the constants and defaults that were made from
    it."""
    toy, other = sys.modules["a_toy"], sys.modules["another_toy"]
    assert toy.fits(5)
    tables.apply_mutant(table_mutants["SMALL: 3 -> 2"])
    assert (toy.SMALL, toy.LARGE, other.SMALL) == (2, 4, 2)
    assert not toy.fits(5)
    tables.apply_mutant(table_mutants["PERMITTED: Phase.NEW -> *()"])
    assert toy.PERMITTED == other.PERMITTED == {"hello": frozenset()}


def test_a_mutant_with_which_the_module_could_not_be_loaded_is_an_error(table_mutants: dict[str, Mutant]) -> None:
    """The assertions of the module are checked again."""
    with pytest.raises(AssertionError):
        tables.apply_mutant(table_mutants["SMALL: 3 -> 4"])
