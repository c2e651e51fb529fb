"""The problems of a node that others do not reach. A fault that heals within seconds is none."""

from __future__ import annotations

from ipaddress import IPv4Address

import pytest

from tests.unit.agent.swim.virtual_network import endpoint
from wesher.agent.problems import (
    MAX_TUNNEL_SILENCE_S,
    MIN_ABSENCE_S,
    MIN_SUSPICIONS,
    SUSPICION_EXPIRY_S,
    ReachabilityMonitor,
    describe_missing_relay,
)
from wesher.agent.swim.member import Identity, Member
from wesher.common.metadata.node import RELAY_FLAG, AddressClaim, MetaFormat, NodeMeta, encode
from wesher.common.wire.messages import NodeState

PUBLIC = Identity("me", endpoint(1).ip.packed, 7946)
HIDDEN = Identity("me", IPv4Address("10.59.0.1").packed, 7946, is_hidden=True)


def suspect_at(*times: float) -> ReachabilityMonitor:
    """Return the monitor of a node that was suspected at these times."""
    monitor = ReachabilityMonitor()
    for at in times:
        monitor.on_local_node_suspected(PUBLIC.endpoint, at)
    return monitor


@pytest.mark.parametrize(
    "times",
    [
        (),
        (0.0, 30.0),
        tuple(number / 100 for number in range(99)),  # by all members at once
        (0.0, 2.0, 4.0, 6.0),  # for a few seconds, as after a crash
        (0.0, SUSPICION_EXPIRY_S + 1.0, SUSPICION_EXPIRY_S + 20.0),
    ],
)
def test_a_few_suspicions_are_no_problem(times: tuple[float, ...]) -> None:
    """The node was slow, or has just started again."""
    assert suspect_at(*times).describe_problem(PUBLIC, max(times, default=0.0)) == ""


def test_repeated_suspicions_are_a_problem() -> None:
    """The fault has the address that members do not reach. It disappears some time after the last
    suspicion."""
    monitor = suspect_at(*(10.0 * number for number in range(MIN_SUSPICIONS)))
    last = 10.0 * (MIN_SUSPICIONS - 1)
    assert monitor.describe_problem(PUBLIC, last) == "NOT_REACHED 10.0.0.1:7946"
    assert monitor.describe_problem(PUBLIC, last + SUSPICION_EXPIRY_S) == ""


def test_a_node_that_announces_another_address_begins_without_suspicions() -> None:
    """It has found out that it is hidden. If members suspect it again and again after that, its tunnels do not work."""
    monitor = suspect_at(0.0, 10.0, 20.0)
    assert monitor.describe_problem(HIDDEN, 20.0) == ""
    for at in (21.0, 31.0, 41.0):
        monitor.on_local_node_suspected(HIDDEN.endpoint, at)
    assert monitor.describe_problem(HIDDEN, 41.0) == "TUNNELS_SILENT"


def test_the_tunnels_of_a_laptop_are_no_problem_after_it_has_changed_its_network() -> None:
    """Members suspected it several times while it had no network. They reach it again now."""
    monitor = ReachabilityMonitor()
    for at in (0.0, 10.0, 20.0):
        monitor.on_local_node_suspected(HIDDEN.endpoint, at)
    assert monitor.describe_problem(HIDDEN, 20.0 + MAX_TUNNEL_SILENCE_S) == ""


def member(
    name: str, *, hidden: bool = False, relay: bool = False, state: NodeState = NodeState.ALIVE, since: float = 0.0
) -> Member:
    """Return a member that is in its state since `since`."""
    number = ord(name)
    overlay = IPv4Address(f"10.59.0.{number}")
    claim = AddressClaim(0, 0, RELAY_FLAG * relay)
    meta = encode(NodeMeta(overlay, bytes([number]) * 32, MetaFormat.V03, claim))
    return Member(name, (overlay if hidden else endpoint(number).ip).packed, 7946, meta, 1, state, since)


WEB, DESK = member("w"), member("d", hidden=True)


@pytest.mark.parametrize(
    ("members", "neighbours", "problem"),
    [
        ([WEB, DESK], (), "NO_RELAY d me"),
        ([WEB, DESK, member("e", hidden=True)], (), "NO_RELAY d,e me"),
        ([WEB, DESK], ("d",), ""),
        ([WEB, DESK, member("r", relay=True)], (), ""),
        ([WEB, DESK, member("r", relay=True, state=NodeState.SUSPECT)], (), ""),
        ([WEB, DESK, member("r", relay=True, state=NodeState.DEAD)], (), "NO_RELAY d me"),
        ([WEB], (), ""),
        ([WEB, member("d", hidden=True, state=NodeState.DEAD)], (), ""),
        ([DESK], (), "NO_PUBLIC_MEMBER"),
        ([DESK, member("r", relay=True, state=NodeState.DEAD)], (), "NO_PUBLIC_MEMBER"),
        ([], (), "NO_PUBLIC_MEMBER"),
    ],
)
def test_hidden_nodes_miss_a_public_member_or_a_relay(
    members: list[Member], neighbours: tuple[str, ...], problem: str
) -> None:
    """Neighbours need neither of them."""
    assert describe_missing_relay(HIDDEN, members, neighbours, MIN_ABSENCE_S) == problem
    assert describe_missing_relay(PUBLIC, members, neighbours, MIN_ABSENCE_S) == ""


@pytest.mark.parametrize(
    "members",
    [
        [WEB, member("d", hidden=True, since=1.0)],
        [WEB, DESK, member("r", relay=True, state=NodeState.DEAD, since=1.0)],
        [DESK, member("r", relay=True, state=NodeState.LEFT, since=1.0)],
    ],
)
def test_a_relay_that_restarts_is_no_problem(members: list[Member]) -> None:
    """Neither is a hidden member that has just come."""
    assert describe_missing_relay(HIDDEN, members, (), MIN_ABSENCE_S) == ""
    assert describe_missing_relay(HIDDEN, members, (), MIN_ABSENCE_S + 1.0) != ""
