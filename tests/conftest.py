"""Hooks for all tests: choosing levels, dividing the tests among parallel workers, and summing up the skipped ones."""

from __future__ import annotations

import gc
import os
from collections import Counter
from collections.abc import Generator
from typing import Any

import pytest

from tests import levels
from tests.lab.requirements import pytest_runtest_setup

# Failed assertions in these modules should show their values. pytest can only arrange that before the first import.
pytest.register_assert_rewrite("tests.hostile", "tests.e2e.checks", "tests.e2e.diagnosis", "tests.e2e.refusals")

__all__ = ["pytest_runtest_setup"]


def pytest_addoption(parser: pytest.Parser) -> None:
    explanation = "run only the tests of this level; can be repeated (see tests/levels.py)"
    parser.addoption("--level", action="append", choices=levels.LEVELS, help=explanation)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if wanted := config.getoption("level"):
        config.hook.pytest_deselected(items=[item for item in items if levels.get_level(item) not in wanted])
        items[:] = levels.select(items, wanted)
    if "PYTEST_XDIST_WORKER" in os.environ:
        for item in items:
            item.add_marker(pytest.mark.xdist_group(choose_group(item)))


def pytest_collection_finish() -> None:
    """Spare the garbage collector from walking through ten thousand collected tests again and again."""
    gc.collect()
    gc.freeze()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print one line for each reason to skip tests. With -rs, pytest lists their places as well."""
    reasons = Counter(
        report.longrepr[-1].removeprefix("Skipped: ") for report in terminalreporter.stats.get("skipped", ())
    )
    for reason, count in reasons.most_common():
        terminalreporter.write_line(f"{count} skipped: {reason}", yellow=True)


def choose_group(item: pytest.Item) -> str:
    """Return a name that is the same for all tests that must run in one worker, because they share something."""
    if item.get_closest_marker("vm") is not None:
        return "guest"
    if levels.get_directory(item) == "e2e" and "make_lab" in getattr(item, "fixturenames", ()):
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
