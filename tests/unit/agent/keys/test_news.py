"""Which new statements a node gossips."""

from __future__ import annotations

import asyncio
from random import Random
from unittest.mock import AsyncMock, Mock

import pytest

from tests.lab.owned_nodes import OWNER, Machine, Network, make_keys
from tests.lab.owner import as_argument
from wesher.agent.keys.statements import MAX_NEWS, StatementExchange
from wesher.wire.extensions import SignedStatement


def make_certificates(count: int) -> list[SignedStatement]:
    return [OWNER.approve(f"node-{number}", number.to_bytes(32), b"g" * 32) for number in range(count)]


def make_exchange(machine: Machine) -> StatementExchange:
    core = Mock(node=machine.node, rng=Random(0), local_node=Mock(ownership=machine.ownership, save=AsyncMock()))
    return StatementExchange(core, AsyncMock(), Mock(), Mock())


@pytest.mark.parametrize(("count", "gossiped"), [(1, 1), (MAX_NEWS, MAX_NEWS), (MAX_NEWS + 1, 0), (1000, 0)])
def test_a_node_that_catches_up_gossips_nothing(count, gossiped):
    machine = Network().start(make_keys("a"))
    before = machine.node.queued_broadcasts
    make_exchange(machine).on_statements_received(make_certificates(count))
    assert len(machine.ownership.statements.certificates) == 1 + count
    assert machine.node.queued_broadcasts - before == gossiped


def test_all_that_a_command_has_signed_is_gossiped():
    machine = Network().start(make_keys("a"))
    before, signed = machine.node.queued_broadcasts, make_certificates(2 * MAX_NEWS)
    asyncio.run(make_exchange(machine).add_statements({"statements": [*map(as_argument, signed)]}))
    assert machine.node.queued_broadcasts - before == len(signed)
