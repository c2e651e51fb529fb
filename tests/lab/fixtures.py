"""The fixtures `make_lab` and `lab`, for the live tests of any directory."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.lab import Lab
from tests.lab.hosts import PLAIN
from tests.lab.turns import host_of

LABS = pytest.StashKey[list[Lab]]()
E2E = Path(__file__).parent.parent / "e2e"


@pytest.fixture
def make_lab(request: pytest.FixtureRequest) -> Iterator[Callable[[int], Lab]]:
    """Return a function that makes a lab of so many nodes. The host profile follows from the test's name."""
    labs = request.node.stash.setdefault(LABS, [])
    # Tests outside tests/e2e get plain machines. Go peers, for example, listen only on the address by which machines
    # join them.
    host = host_of(request.node) if request.path.parent == E2E else PLAIN
    backend = mark.args[0] if (mark := request.node.get_closest_marker("backend")) else None
    with ExitStack() as stack:

        def make(size: int) -> Lab:
            made = stack.enter_context(Lab(size, host, backend))
            labs.append(made)
            return made

        yield make
    labs.clear()


@pytest.fixture
def lab(make_lab: Callable[[int], Lab]) -> Lab:
    """Return a lab with three nodes."""
    return make_lab(3)
