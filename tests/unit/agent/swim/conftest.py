"""Fixtures for the tests of gossip in a mesh with an owner."""

from __future__ import annotations

import pytest

from tests.lab.owned_nodes import Network


@pytest.fixture
def network() -> Network:
    return Network()
