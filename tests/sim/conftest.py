from __future__ import annotations

import logging
from collections.abc import Iterator

import pytest

from tests.sim.cluster import Cluster
from tests.sim.virtual_system import virtual_system


@pytest.fixture
def cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """An empty cluster in virtual time, whose seed is the test's name. Its log is shown if the test fails."""
    with virtual_system(level=logging.INFO, report=print):
        made = Cluster(request.node.name, report=print)
        yield made
        made.end()
