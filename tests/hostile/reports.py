"""The hook that reports on a failed attack, here and in the guest."""

from __future__ import annotations

from collections.abc import Generator

import pytest

from tests.hostile.helper_machine import HelperMachine


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the helper's log to the report of a failed test. The next test gets a new helper."""
    report = yield
    machine = getattr(item, "funcargs", {}).get("machine")
    if report.failed and report.when == "call" and isinstance(machine, HelperMachine):
        report.sections.append(("the helper", machine.report()))
        machine.reset()
    return report
