"""The marker `vm`: the test runs in the guest, and pytest shows the report from there.

All marked tests run in one guest as one job, when the first of them is due, because its start takes longer than most
tests. The guest runs the same pytest on the same checkout. It writes each report as JSON into the output of the job.

If the host cannot run a guest, these tests are skipped, or fail in the CI. Each directory with such tests calls
`register` in its conftest.py.
"""

from __future__ import annotations

import json
import os
import shlex
import sys
from collections.abc import Generator
from typing import Any

import pytest

from tests.lab import backends
from tests.lab.ci import skip_but_in_ci
from tests.vm.guest import NO_RESULT, Guest, Result, find_missing_requirement

WESHER = "/usr/local/bin/wesher"
"""The command to test in the guest."""
REPORT_DESCRIPTOR = 3
"""A descriptor for the reports, because pytest captures 1 and 2."""
GUEST_VARIABLE = "WESHER_INSIDE_GUEST"
"""This environment variable exists only in the guest. There, a `vm` test runs like any other test."""
RECORD = "\x1e"
"""The character before each report in the output. A newline ends the report, as in RFC 7464."""
LONGEST_TEST_S = 900
"""Seconds after which a single test in the guest counts as stuck. There is no limit for all tests together."""
LONGEST_SILENCE_S = LONGEST_TEST_S + 300
"""Seconds without a report after which the whole guest counts as stuck. The guest sends no report while it starts."""

ENVIRONMENT = f"CI=true {GUEST_VARIABLE}=1 WESHER_BIN={WESHER} {backends.CHOSEN}={backends.KERNEL}"
PYTEST = f"python3 -B -m pytest -v -p no:cacheprovider -o timeout={LONGEST_TEST_S}"

Reports = dict[str, list[pytest.TestReport]]
REPORTS = pytest.StashKey[Reports]()


def register(config: pytest.Config) -> None:
    """Register the hooks of this file, once."""
    if not config.pluginmanager.has_plugin(__name__):
        config.pluginmanager.register(sys.modules[__name__], __name__)


def _is_for_guest(item: pytest.Item) -> bool:
    return GUEST_VARIABLE not in os.environ and item.get_closest_marker("vm") is not None


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Remove the time limit on the host. The guest limits each test, and ends when it is silent."""
    for item in filter(_is_for_guest, items):
        item.add_marker(pytest.mark.timeout(0), append=False)


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skip a `vm` test if this host cannot run a guest."""
    if (
        GUEST_VARIABLE in os.environ
        or item.get_closest_marker("vm") is None
        or (reason := find_missing_requirement()) is None
    ):
        return
    skip_but_in_ci(reason)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None) -> bool | None:
    """Do not run a `vm` test here, but show its reports from the guest."""
    if not _is_for_guest(item) or find_missing_requirement() is not None:
        return None
    item.session._setupstate.teardown_exact(nextitem)  # the test before has left what it shares with this one set up
    stash = item.config.stash
    reports = stash.setdefault(REPORTS, {})
    if item.nodeid not in reports:
        reports.update(_run_in_guest(list(filter(_is_for_guest, item.session.items))))
    item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
    for report in reports[item.nodeid]:
        item.ihook.pytest_runtest_logreport(report=report)
    item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)
    return True


@pytest.hookimpl(wrapper=True, tryfirst=True)  # outermost, so that the report has the additions of all other hooks
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """In the guest, also write the report to the output of the job."""
    report = yield
    if GUEST_VARIABLE in os.environ:
        written = item.config.hook.pytest_report_to_serializable(config=item.config, report=report)
        os.write(REPORT_DESCRIPTOR, f"\n{RECORD}{json.dumps(written)}\n".encode())
    return report


def _run_in_guest(items: list[pytest.Item]) -> Reports:
    """Return the reports of all items. A test without a report gets one with the output of the guest."""
    command = f"{PYTEST} {shlex.join(item.nodeid for item in items)}"
    try:
        with Guest() as made:
            result = made.run(f"{ENVIRONMENT} exec {command} {REPORT_DESCRIPTOR}>&1", LONGEST_SILENCE_S)
    except RuntimeError as error:
        result = Result(NO_RESULT, str(error))

    reports: Reports = {item.nodeid: [] for item in items}
    other_lines = []
    for line in result.output.split("\n"):  # not splitlines(), which would also split at RECORD
        if not line.startswith(RECORD):
            other_lines.append(line)
            continue
        report = _report(items[0].config, json.loads(line.removeprefix(RECORD)))
        reports[report.nodeid].append(report)

    guest_output = "\n".join([*filter(None, other_lines[-200:]), f"the guest's exit status: {result.status}"])
    for item in items:
        if not reports[item.nodeid] or reports[item.nodeid][-1].when != "teardown":
            reports[item.nodeid].append(_unfinished(item, guest_output))
    return reports


def _report(config: pytest.Config, written: dict[str, Any]) -> pytest.TestReport:
    for field in ("location", "longrepr"):  # JSON has changed these tuples into lists, also the reason of a skip
        if isinstance(written[field], list):
            written[field] = tuple(written[field])
    report: pytest.TestReport = config.hook.pytest_report_from_serializable(config=config, data=written)
    return report


def _unfinished(item: pytest.Item, guest_output: str) -> pytest.TestReport:
    return pytest.TestReport(
        item.nodeid,
        item.location,
        keywords={},
        outcome="failed",
        longrepr=f"the test did not finish in the guest, which wrote:\n{guest_output}",
        when="teardown",
    )
