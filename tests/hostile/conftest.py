"""The fixtures with running helpers, and the reports of failed tests."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from itertools import cycle

import pytest

from tests.hostile.helper_machine import HelperMachine
from tests.hostile.reports import pytest_runtest_makereport

__all__ = ["pytest_runtest_makereport"]


@pytest.fixture(scope="session")
def machines() -> Iterator[Iterator[HelperMachine]]:
    """Return two machines in turn. While a new helper starts on one machine, a test can use the other.

    Each attack leaves its machine as it was.
    """
    with ExitStack() as stack:
        made = [stack.enter_context(HelperMachine()) for _ in range(2)]
        yield cycle(made)
        for machine in made:
            machine.ensure_helper()
            machine.stop()
            assert machine.mesh_state().is_down


@pytest.fixture
def machine(machines: Iterator[HelperMachine]) -> Iterator[HelperMachine]:
    """Return one of the machines. No agent is connected to its helper."""
    chosen = next(machines)
    yield chosen
    chosen.disconnect_agents()
