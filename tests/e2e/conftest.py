"""Fixtures of the end-to-end tests, and the output of the lab's programs in the report of a failure."""

from collections.abc import Generator
from zlib import crc32

import pytest

from tests.lab.fixtures import LABS, lab, make_lab
from tests.lab.layouts import LAYOUTS, Layout

__all__ = ["lab", "make_lab"]


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Give a test with the fixture `layout` both layouts. One of them, chosen by the test's name, is marked
    `nightly`. A test can also choose its own layouts."""
    chosen = metafunc.definition.iter_markers("parametrize")
    if "layout" in metafunc.fixturenames and not any(mark.args[0] == "layout" for mark in chosen):
        turn = crc32(metafunc.definition.nodeid.encode()) % len(LAYOUTS)
        marks = [() if number == turn else pytest.mark.nightly for number in range(len(LAYOUTS))]
        rows = [pytest.param(name, marks=mark) for name, mark in zip(LAYOUTS, marks, strict=True)]
        metafunc.parametrize("layout", rows, indirect=True)


@pytest.fixture
def layout(request: pytest.FixtureRequest) -> Layout:
    """Return the layout that the test gets."""
    return LAYOUTS[request.param]


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, None]:
    """Add the end of each program's standard error to the report of a failed test, while the lab still exists."""
    outcome = yield
    report = outcome.get_result()
    if report.failed:
        report.sections += [("programs in the lab", lab.report()) for lab in item.stash.get(LABS, [])]
