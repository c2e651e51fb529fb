"""The marker `vm`, the network of the contract tests, and the report of a failed attack."""

import pytest

from tests.contract.machine import machine
from tests.hostile.reports import pytest_runtest_makereport
from tests.vm import marker

__all__ = [
    "machine",
    "pytest_configure",
    "pytest_runtest_makereport",
]


def pytest_configure(config: pytest.Config) -> None:
    """Register the marker `vm`."""
    marker.register(config)
