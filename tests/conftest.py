"""Hooks for all tests: choosing levels, dividing the tests among parallel workers, and summing up the skipped ones."""

from __future__ import annotations

import gc
import os
from collections import Counter
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest

from tests import levels
from tests.ci.parts import find_parts
from tests.examples import pytest_sessionstart
from tests.lab.requirements import pytest_runtest_setup

# Failed assertions in these modules should show their values. pytest can only arrange that before the first import.
pytest.register_assert_rewrite("tests.hostile", "tests.e2e.checks", "tests.e2e.diagnosis", "tests.e2e.refusals")

__all__ = ["pytest_runtest_setup", "pytest_sessionstart"]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--level", choices=levels.LEVELS, help="run only the tests of this level (see tests/levels.py)")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Every worker collects the tests for itself, so don't import files only to discard their tests."""
    is_useless = config.getoption("level") == "quick" and not levels.may_have_tests(collection_path, "quick")
    return is_useless or None  # False would overrule --ignore


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem() -> Generator[None, object, object]:
    """Make it an error in its file if a test belongs to no part of CI, since nothing would ever run it."""
    made = yield
    if not isinstance(made, list):
        return made

    for item in made:
        parts = find_parts(item.path, get_level(item))
        if len(parts) != 1:
            raise pytest.Collector.CollectError(
                f"{item.name} belongs to {len(parts)} parts of CI; see tests/levels.py and tests/ci/parts.py"
            )
    return made


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if wanted := config.getoption("level"):
        config.hook.pytest_deselected(items=[item for item in items if get_level(item) != wanted])
        items[:] = [item for item in items if get_level(item) == wanted]
        items.sort(key=lambda item: list(levels.DIRECTORIES).index(levels.get_directory(item.path)))
    if "PYTEST_XDIST_WORKER" in os.environ:
        for item in items:
            item.add_marker(pytest.mark.xdist_group(choose_group(item)))


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Spare the garbage collector from walking through ten thousand collected tests again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print one line for each reason to skip tests. With -rs, pytest lists their places as well."""
    reasons = Counter(
        report.longrepr[-1].removeprefix("Skipped: ") for report in terminalreporter.stats.get("skipped", ())
    )
    for reason, count in reasons.most_common():
        terminalreporter.write_line(f"{count} skipped: {reason}", yellow=True)


def get_level(item: pytest.Item) -> str | None:
    return levels.get_level(item.path, {marker.name for marker in item.iter_markers()})


def choose_group(item: pytest.Item) -> str:
    """Return a name that is the same for all tests that must run in one worker, because they share something."""
    if item.get_closest_marker("vm") is not None:
        return "guest"
    if levels.get_directory(item.path) == "e2e" and "make_lab" in getattr(item, "fixturenames", ()):
        return item.nodeid  # it builds a lab of its own
    return str(item.path)


@pytest.hookimpl(wrapper=True)
def pytest_report_to_serializable() -> Generator[None, dict[str, Any] | None, Any]:
    """Escape lone surrogates, which some tests log, because a worker cannot send them in its report."""
    return escape_surrogates((yield))


def escape_surrogates(value: Any) -> Any:
    """Return the value with each lone surrogate as text, such as \\udc80."""
    match value:
        case str():
            return value.encode(errors="backslashreplace").decode()
        case dict():
            return {key: escape_surrogates(inner) for key, inner in value.items()}
        case list() | tuple():
            return type(value)(map(escape_surrogates, value))
    return value
