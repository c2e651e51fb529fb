"""A connection works as soon as the name resolves. tests/sim/test_first_contact.py tries many more timings."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.lab import Lab, make_public, until
from tests.lab.first_contact import connect_to_new_hidden_node
from tests.lab.mesh import start, status

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks")]


@pytest.mark.smoke
def test_the_first_connection_to_a_new_node_behind_nat_succeeds(make_lab: Callable[[int], Lab]) -> None:
    lab = make_lab(1)
    (server,) = lab.nodes
    make_public(server)
    start(server)
    until(lambda: status(server), 10, "the server is up")
    connect_to_new_hidden_node(lab, server)
