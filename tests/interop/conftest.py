"""Fixtures of the interop tests. They start live peers, and end them after the test. The test fails if a peer has
complained about wesher."""

from __future__ import annotations

import contextlib
from collections.abc import Generator, Iterator

import pytest

from tests.interop import build
from tests.interop.go import GoPeers
from tests.interop.local_cluster import LocalCluster
from tests.interop.loopback import Loopback
from tests.interop.requirements import pytest_runtest_setup
from tests.interop.serf import Serfs
from tests.interop.watched_program import PEERS
from tests.lab.fixtures import LABS, make_lab

__all__ = ["make_lab", "pytest_runtest_setup"]


@pytest.fixture(scope="session")
def loopback() -> Iterator[Loopback]:
    """Return loopback addresses that no other test run uses."""
    with Loopback() as network:
        yield network


@pytest.fixture
def peers(request: pytest.FixtureRequest) -> Iterator[GoPeers]:
    """Return the Go peers of the test. The test fails if one of them has complained."""
    with GoPeers() as made:
        request.node.stash.setdefault(PEERS, []).append(made)
        yield made


@pytest.fixture
def serfs(request: pytest.FixtureRequest) -> Iterator[Serfs]:
    """Return the serf agents of the test. The test fails if one of them has complained."""
    with Serfs() as made:
        request.node.stash.setdefault(PEERS, []).append(made)
        yield made


@pytest.fixture
def cluster(peers: GoPeers, loopback: Loopback) -> Iterator[LocalCluster]:
    """Return a cluster of Go peers, wesher's nodes and scripted peers, which all end after the test."""
    with LocalCluster(peers, loopback) as held:
        yield held


def pytest_collection_finish(session: pytest.Session) -> None:
    """Build the Go peer before the first test, because a build can take longer than a test may. If it fails, each test
    that needs it reports the error."""
    wanted = any(item.get_closest_marker("go") for item in session.items)
    if wanted and build.missing() is None and not session.config.option.collectonly:
        with contextlib.suppress(RuntimeError):
            build.gopeer()


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, None]:
    """Add the ends of all logs to the report of a failed test, while the programs still run."""
    outcome = yield
    report = outcome.get_result()
    if report.failed:
        report.sections += [("Go programs", made.report()) for made in item.stash.get(PEERS, [])]
        if report.when != "teardown":  # by then, the lab may be closed
            report.sections += [("programs in the lab", lab.report()) for lab in item.stash.get(LABS, [])]
