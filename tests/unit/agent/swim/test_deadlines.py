"""The times at which a node wants to be woken: exactly when its next task is due.

Normally gossip wakes a node five times a second, which would hide a missing deadline. Here it almost never does.
"""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from tests.unit.agent.swim.single_node import HERE, LAN, STRANGER, alive, make_node_with, sealed, take_messages
from tests.unit.agent.swim.virtual_network import PORT, START, endpoint, make_node
from wesher.agent.swim.event import MemberGone
from wesher.agent.swim.name_takeovers import TAKEOVER_TIMEOUT_S, NameTakeovers
from wesher.agent.swim.node import Node
from wesher.common.wire.messages import Dead, IndirectPing, Nack, Ping, Suspect

NEVER = 1e9
QUIET = replace(LAN, gossip_interval=NEVER, probe_interval=NEVER, push_pull_interval=NEVER)
"""Without input from outside, nothing is due during a test."""
PROBING = replace(QUIET, probe_interval=LAN.probe_interval)


@pytest.mark.parametrize(
    ("ticker", "first", "last"), [("gossip_interval", 0, 1), ("probe_interval", 0, 1), ("push_pull_interval", 1, 2)]
)
def test_nodes_that_start_together_do_not_act_at_the_same_time(ticker, first, last):
    """Each task first begins at a random time within one interval.

    The first push/pull begins an interval later, because the join was a push/pull too.
    """
    config = replace(QUIET, **{ticker: 10.0})
    begins = []
    for seed in range(200):
        node = make_node("a", HERE, config=config, rng=Random(seed))
        node.receive_datagram(sealed(alive("b", 9)), STRANGER, START)  # without members, there is no gossip
        begins.append(node.get_timer() - START)
    tenth = (last - first) / 10
    assert first <= min(begins) / 10 < first + tenth
    assert last - tenth < max(begins) / 10 <= last


@pytest.mark.parametrize("others", [(), ("b",)])
@pytest.mark.parametrize("has_news", [True, False])
def test_a_node_wakes_up_for_gossip_only_with_news_and_a_member_to_tell(others, has_news):
    node = make_node_with(*others, config=replace(QUIET, gossip_interval=1.0))
    if has_news:
        node.update_meta(b"new")
    assert (node.get_timer() <= START + 1) is (has_news and bool(others))


def test_each_of_two_suspicions_ends_on_time():
    """Both take forty seconds. Probes are ten seconds apart, so they do not hide a missing deadline."""
    node = make_node_with("b", "c", config=replace(QUIET, probe_interval=10.0))
    for name, later in (("c", 1.0), ("b", 2.0)):
        node.receive_datagram(sealed(Suspect(1, name, "x")), STRANGER, START + later)
    ends = {}
    while node.get_timer() < START + 60:
        now = node.get_timer()
        node.handle_timer(now)
        ends |= {event.member.name: now - START for event in node.drain_events() if isinstance(event, MemberGone)}
    assert ends == {"c": 41.0, "b": 42.0}


def test_each_of_two_name_takeovers_is_checked_at_once():
    """The second one comes while the old address of the first one is probed."""
    takeovers = NameTakeovers(1.0)
    takeovers.add(alive("b", 9), START)
    assert takeovers.deadline == START
    assert takeovers.take_due(START) == ["b"]
    assert takeovers.deadline == float("inf")
    takeovers.add(alive("c", 9), START + 1)
    assert takeovers.deadline == START + 1
    takeovers.on_holder_answered("b", START + 1)
    assert takeovers.deadline == START + 1
    assert takeovers.take_due(START + 1) == ["c"]
    assert takeovers.deadline == START + 2


@pytest.mark.parametrize(("answered", "is_kept"), [(TAKEOVER_TIMEOUT_S - 1.001, True), (TAKEOVER_TIMEOUT_S - 1, False)])
def test_a_takeover_is_kept_while_another_probe_can_begin_in_its_time(answered, is_kept):
    """There is one second between two probes. A probe cannot begin at the very end of the takeover's time."""
    takeovers = NameTakeovers(1.0)
    takeovers.add(alive("b", 9), START)
    takeovers.take_due(START)
    takeovers.on_holder_answered("b", START + answered)
    assert (takeovers.pop_pending("b") is not None) is is_kept


def wait_for_first_ping(node: Node) -> float:
    """Let time pass until the node sends a ping. Return the time."""
    while True:
        now = node.get_timer()
        node.handle_timer(now)
        if take_messages(node, Ping):
            return now


def test_a_probe_asks_relays_and_ends_on_time():
    """There is no other member, so the two probe timers in between do nothing."""
    node = make_node_with("b", config=replace(PROBING, probe_overlap=3))
    now = wait_for_first_ping(node)
    woken = []
    for _ in range(4):
        woken.append(node.get_timer() - now)
        node.handle_timer(node.get_timer())
    assert woken == pytest.approx([0.5, 1, 2, 3])  # relays, two probe timers, end


def test_each_of_two_probes_asks_its_relays_on_time():
    """The earlier probe has asked them already, and only waits for its end."""
    node = make_node_with("b", "c", config=replace(PROBING, probe_overlap=3))
    now = wait_for_first_ping(node)
    woken = []
    for _ in range(3):
        woken.append(node.get_timer() - now)
        node.handle_timer(node.get_timer())
    assert woken == pytest.approx([0.5, 1, 1.5])


def test_each_of_two_relayed_pings_gets_its_nack_on_time():
    node = make_node_with("b", "c", config=QUIET)
    for number, later in ((7, 0.0), (8, 0.125)):
        request = IndirectPing(number, endpoint(2).ip.packed, PORT, "b", True)
        node.receive_datagram(sealed(request), endpoint(3), START + later)
    take_messages(node)
    nacks = []
    for _ in range(2):
        now = node.get_timer()
        node.handle_timer(now)
        nacks += [(now - START, message.seq_no) for _, message in take_messages(node, Nack)]
    assert nacks == [(0.5, 7), (0.625, 8)]


def test_a_relayed_ping_gets_its_nack_on_time_if_nothing_else_is_due():
    """The node has no probe of its own."""
    node = make_node_with("b", "c", config=QUIET)
    node.receive_datagram(sealed(IndirectPing(7, endpoint(2).ip.packed, PORT, "b", True)), endpoint(3), START)
    assert node.get_timer() == START + LAN.probe_timeout


def test_each_of_two_joins_ends_on_time():
    node = make_node_with(config=QUIET)
    node.join([endpoint(8)], START)
    node.join([endpoint(9)], START + 1)
    assert node.get_timer() == START + LAN.stream_timeout
    node.handle_timer(START + LAN.stream_timeout)
    assert [event.endpoint for event in node.drain_events()] == [endpoint(8)]
    assert node.get_timer() == START + 1 + LAN.stream_timeout


@pytest.mark.parametrize("accuser", ["x", "b"])
@pytest.mark.parametrize(("later", "is_informed"), [(0.0, True), (0.001, False)])
def test_dead_and_left_members_get_messages_up_to_the_exact_limit(later, is_informed, accuser):
    """A member that is exactly as old as the limit still counts, as in memberlist."""
    node = make_node_with("b", config=replace(QUIET, gossip_interval=1.0))
    node._is_go_node = lambda _: False
    node.receive_datagram(sealed(Dead(1, "b", accuser)), STRANGER, START)
    node.handle_timer(START + LAN.gossip_to_the_dead + later)
    assert [to for to, _ in take_messages(node, Dead)] == ([endpoint(2)] if is_informed else [])
