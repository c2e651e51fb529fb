"""Fixtures of the end-to-end tests. They remove the lab after a test, and show its programs' output after a failure."""

from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack
from pathlib import Path
from zlib import crc32

import pytest

from tests.e2e.layouts import LAYOUTS, Layout
from tests.lab import Lab
from tests.lab.hosts import PLAIN
from tests.lab.turns import host_of

LABS = pytest.StashKey[list[Lab]]()
HERE = Path(__file__).parent


@pytest.fixture
def make_lab(request: pytest.FixtureRequest) -> Iterator[Callable[[int], Lab]]:
    """Return a function that makes a lab of so many nodes. The host profile follows from the test's name."""
    labs = request.node.stash.setdefault(LABS, [])
    # Tests in other directories use this fixture too, with plain machines. Go peers, for example, listen only on the
    # address by which machines join them.
    host = host_of(request.node) if request.path.parent == HERE else PLAIN
    with ExitStack() as stack:

        def make(size: int) -> Lab:
            made = stack.enter_context(Lab(size, host))
            labs.append(made)
            return made

        yield make
    labs.clear()


@pytest.fixture
def lab(make_lab: Callable[[int], Lab]) -> Lab:
    """Return a lab with three nodes."""
    return make_lab(3)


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
