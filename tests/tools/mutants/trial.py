"""Run the tests on each mutant, in its own process, until one of them fails.

One pytest session collects the tests, but does not run them. Each process is a fork of it, so a trial takes no longer
than its tests. Nothing is written to the disk: the fork replaces the code of the function in its memory, or makes the
table again.

First, one process runs all tests without a mutant, and notes which lines each test runs. A mutant then needs only the
tests that run its lines. Tests that run few calls of the rules come first, because they are usually quick.

A test also notices a mutant if it takes too long, or too much memory. Only processor time counts, because the machine
may be busy. Hypothesis uses the same examples each time, and does not shrink them."""

from __future__ import annotations

import gc
import importlib
import os
import pickle
import resource
import signal
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import EnumMeta
from functools import cached_property
from itertools import islice
from pathlib import Path
from types import CodeType, FrameType, FunctionType
from typing import Any, BinaryIO, Final

import pytest
from _pytest.runner import runtestprotocol

from tests.tools.mutants import tables
from tests.tools.mutants.mutation import Mutant, codes, functions, mutants
from tests.tools.mutants.rules import Rules

ROOT: Final = Path(__file__).parents[3]

MIN_TIME_LIMIT_S: Final = 2.0
"""Seconds of processor time that each test may take, in addition to ten times its normal time."""
MEMORY_LIMIT_BYTES: Final = 4 << 30
"""Bytes of address space. They end a mutant that uses more and more memory."""


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result for a mutant. `noticed_by` is the test that failed, with `how`, or None if all have passed. `tests` is
    the number of tests for this mutant."""

    mutant: Mutant
    tests: int
    noticed_by: str | None
    how: str = ""


@dataclass(slots=True)
class Run:
    """The part of the rules that one test runs: the lines by file, the number of calls, and the seconds."""

    lines: dict[str, set[int]]
    calls: int
    seconds: float

    def touches(self, filename: str, first: int, last: int) -> bool:
        """Return whether the test runs any of these lines."""
        return not self.lines[filename].isdisjoint(range(first, last + 1))


class TestsFail(Exception):
    """The tests fail without a mutant, so nothing can be said about mutants."""


def get_enums(rules: Rules) -> dict[str, EnumMeta]:
    """Return the enumerations of the rules by name."""
    return {enum.__name__: enum for enum in rules.enums}


def all_mutants(rules: Rules) -> list[Mutant]:
    """Return all mutants of `rules`, in order."""
    found: list[Mutant] = []
    for module, only in rules.modules.items():
        source = source_file(module).read_text()
        missing = set(only or ()) - set(functions(source))
        if missing:
            raise LookupError(
                f"{module} has no {', '.join(sorted(missing))}; correct the table in tests/tools/mutants/rules.py"
            )
        found += mutants(module, source, only, get_enums(rules), tables=rules.tables)
    return found


def source_file(module: str) -> Path:
    """Return the path of a module's source."""
    return Path(str(importlib.import_module(module).__file__))


def try_all(rules: Rules, chosen: list[Mutant], jobs: int, report: Callable[[Verdict], None]) -> None:
    """Test all mutants in `chosen`, and report the verdict on each. Raise TestsFail."""
    session = _Session(rules, chosen, jobs, report)
    arguments = ["--capture=no", "-qq", "--no-header", "--no-summary", "-p", "no:cacheprovider"]
    given = [str(ROOT / path) for path in rules.tests]
    pytest.main([f"--rootdir={ROOT}", *arguments, *given], plugins=[session])
    if session.failure is not None:
        raise TestsFail(session.failure)


class _Session:
    """A pytest plugin. It tests mutants when pytest would run the tests."""

    def __init__(self, rules: Rules, chosen: list[Mutant], jobs: int, report: Callable[[Verdict], None]) -> None:
        self._rules = rules
        self._chosen = chosen
        self._jobs = jobs
        self._report = report
        self.failure: str | None = "pytest could not collect the tests"

    def pytest_configure(self) -> None:
        from hypothesis import HealthCheck, Phase, settings  # not earlier: pytest rewrites its plugin's assertions

        settings.register_profile(
            "mutants",
            derandomize=True,
            database=None,
            deadline=None,
            phases=[Phase.explicit, Phase.generate],
            suppress_health_check=list(HealthCheck),
        )
        settings.load_profile("mutants")

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        if session.testsfailed:
            return True
        check_that_sources_are_unchanged(self._rules)
        gc.freeze()
        runs = _observe(self._rules, session.items)
        failing = f"the tests fail on the code as it is; run pytest {' '.join(self._rules.tests)}"
        self.failure = None if runs is not None else failing
        if runs is not None:
            order = sorted(range(len(runs)), key=lambda number: (runs[number].calls, number))
            for verdict in _run_all(_trials(self._rules, self._chosen, session.items, runs, order), self._jobs):
                self._report(verdict)
        return True


def check_that_sources_are_unchanged(rules: Rules) -> None:
    """Check that each function in use has the code that its source compiles to. Raises RuntimeError if not."""
    for module in rules.modules:
        path = source_file(module)
        compiled = codes(compile(path.read_text(), str(path), "exec", dont_inherit=True))
        for name in functions(path.read_text()):
            if get_function(module, name).__code__ != compiled[name]:
                raise RuntimeError(f"{module} has changed since it was imported: start again")


def get_function(module: str, function: str) -> FunctionType:
    """Return the function object that is in use, also for a method or a property."""
    found: object = sys.modules[module]
    for part in function.split("."):
        found = vars(found)[part]
    if isinstance(found, property):
        found = found.fget
    elif isinstance(found, cached_property):
        found = found.func
    elif isinstance(found, (classmethod, staticmethod)):
        found = found.__func__
    found = getattr(found, "__wrapped__", found)  # functools.cache wraps the function
    assert isinstance(found, FunctionType)
    return found


# --- without a mutant


def _observe(rules: Rules, items: list[pytest.Item]) -> list[Run] | None:
    """Return what each test runs, or None if one fails."""
    child = _Child.fork(lambda output: _run_observed(rules, items, output))
    answer = child.read_all()
    return pickle.loads(answer) if child.wait() == 0 else None


def _run_observed(rules: Rules, items: list[pytest.Item], output: BinaryIO) -> int:
    watched = {str(source_file(module)) for module in rules.modules}
    found = []
    for number, item in enumerate(items):
        _clear_caches(rules)
        observer = _Observer(watched)
        began = _processor_seconds()
        sys.settrace(observer.on_call)
        try:
            failed = _fails(item, items[number + 1 :])
        finally:
            sys.settrace(None)
        if failed:
            return 1
        found.append(Run(observer.lines, observer.calls, _processor_seconds() - began))
    pickle.dump(found, output)
    return 0


def _clear_caches(rules: Rules) -> None:
    """A test that gets an earlier test's cached answer would seem not to depend on the function."""
    for module in rules.modules:
        for found in vars(sys.modules[module]).values():
            if hasattr(found, "cache_clear"):
                found.cache_clear()


class _Observer:
    """Notes which lines of the watched files run, and counts the calls. A function is not traced any more when all its
    lines are known."""

    def __init__(self, watched: set[str]) -> None:
        self.calls = 0
        self.lines: dict[str, set[int]] = {name: set() for name in watched}
        self._unseen: dict[CodeType, set[int]] = {}

    def on_call(self, frame: FrameType, _event: str, _arg: object) -> Any:
        code = frame.f_code
        if code.co_filename not in self.lines:
            return None
        self.calls += 1
        if code not in self._unseen:
            self._unseen[code] = {line for _, _, line in code.co_lines() if line is not None}
        return self.on_line(frame, _event, _arg) if self._unseen[code] else None

    def on_line(self, frame: FrameType, _event: str, _arg: object) -> Any:
        self._unseen[frame.f_code].discard(frame.f_lineno)
        self.lines[frame.f_code.co_filename].add(frame.f_lineno)
        return self.on_line


def _processor_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_SELF)
    return usage.ru_utime + usage.ru_stime


# --- with a mutant


@dataclass(frozen=True, slots=True, eq=False)
class _Trial:
    mutant: Mutant
    items: list[pytest.Item]
    limits: list[float]
    """Seconds of processor time, for each item."""

    def run(self, output: BinaryIO) -> int:
        resource.setrlimit(resource.RLIMIT_AS, (MEMORY_LIMIT_BYTES, MEMORY_LIMIT_BYTES))
        if self.mutant.is_of_a_table:
            try:
                tables.apply_mutant(self.mutant)
            except Exception:  # the module would not load
                return 1
        else:
            function = get_function(self.mutant.module, self.mutant.function)
            function.__code__ = self.mutant.code(function.__code__.co_filename)
        for number, item in enumerate(self.items):
            output.write(b".")
            output.flush()
            signal.setitimer(signal.ITIMER_PROF, self.limits[number])  # its signal ends this process
            if _fails(item, self.items[number + 1 :]):
                return 1
        return 0

    def verdict(self, dots: int, status: int) -> Verdict:
        if status == 0:
            return Verdict(self.mutant, len(self.items), None)
        if dots == 0 and self.mutant.is_of_a_table and os.WIFEXITED(status):
            return Verdict(self.mutant, len(self.items), self.mutant.module, "does not load")
        if dots == 0:
            raise RuntimeError(f"no test was begun on {self.mutant.name}")
        how = "" if os.WIFEXITED(status) else f"stopped by {signal.Signals(os.WTERMSIG(status)).name}"
        return Verdict(self.mutant, len(self.items), self.items[dots - 1].nodeid, how)


def _trials(
    rules: Rules, chosen: list[Mutant], items: list[pytest.Item], runs: list[Run], order: list[int]
) -> Iterator[_Trial]:
    for mutant in chosen:
        concerned = _select_tests(rules, mutant, runs, order)
        limits = [MIN_TIME_LIMIT_S + 10 * runs[number].seconds for number in concerned]
        yield _Trial(mutant, [items[number] for number in concerned], limits)


def _select_tests(rules: Rules, mutant: Mutant, runs: list[Run], order: list[int]) -> list[int]:
    """Return the numbers of the tests that may notice a mutant, in the given order."""
    if not mutant.is_of_a_table:
        filename = str(source_file(mutant.module))
        return [number for number in order if runs[number].touches(filename, *mutant.lines)]

    readers = tables.find_readers(mutant, rules)
    if not readers:
        return order

    selected = []
    for number in order:
        run = runs[number]
        # A test may read the table without running a rule.
        if run.calls == 0 or any(run.touches(*reader) for reader in readers):
            selected.append(number)
    return selected


def _run_all(trials: Iterator[_Trial], jobs: int) -> Iterator[Verdict]:
    """Yield the verdicts as they come. `jobs` trials run at the same time."""
    running: dict[int, tuple[_Trial, _Child]] = {}
    while True:
        for trial in islice(trials, jobs - len(running)):
            child = _Child.fork(trial.run)
            running[child.pid] = trial, child
        if not running:
            return
        pid, status = os.wait()  # there are no other child processes, and the output of each fits into a pipe
        trial, child = running.pop(pid)
        yield trial.verdict(len(child.read_all()), status)


def _fails(item: pytest.Item, after: list[pytest.Item]) -> bool:
    reports = runtestprotocol(item, log=False, nextitem=after[0] if after else None)
    return any(report.failed for report in reports)


@dataclass(frozen=True, slots=True, eq=False)
class _Child:
    """A forked process, and the pipe for its output."""

    pid: int
    pipe: BinaryIO

    @classmethod
    def fork(cls, work: Callable[[BinaryIO], int]) -> _Child:
        """Run `work` in a child process. Its result is the exit status."""
        sys.stdout.flush()
        reader, writer = os.pipe()
        pid = os.fork()
        if pid:
            os.close(writer)
            return cls(pid, os.fdopen(reader, "rb"))
        status = 1
        try:
            dev_null = os.open(os.devnull, os.O_RDWR)
            for descriptor in (0, 1, 2):
                os.dup2(dev_null, descriptor)
            with os.fdopen(writer, "wb") as output:
                status = work(output)
        finally:
            os._exit(status)

    def read_all(self) -> bytes:
        """Return the whole output, after the end of the process."""
        with self.pipe:
            return self.pipe.read()

    def wait(self) -> int:
        """Return the status, in the form of wait(2)."""
        return os.waitpid(self.pid, 0)[1]
