"""How much longer a slow member is waited for."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.sim.network import HIDDEN
from tests.unit.agent.swim.single_node import (
    LAN,
    STRANGER,
    alive,
    find_member,
    make_indirect_ping,
    make_node_with,
    pass_time,
    sealed,
    take_messages,
    take_stream_actions,
    wait_for_ping,
)
from tests.unit.agent.swim.virtual_network import START, endpoint
from wesher.agent.swim.event import ViewQueryFinished
from wesher.agent.swim.io import StreamConnected
from wesher.agent.swim.probing.idleness import ALERT_PAYLOAD, IDLE_PAYLOAD
from wesher.agent.swim.probing.round_trips import RoundTrips
from wesher.common.config.timing import MAX_LAG_S, USUAL_ROUND_TRIP_S
from wesher.common.wire.extensions import AddressRequest, HandshakeRequest
from wesher.common.wire.messages import Ack, NodeState, Ping
from wesher.common.wire.view_query import CALLBACK_TIMEOUT_S, CONNECT_TIMEOUT_S, HANDSHAKE_REQUEST


@pytest.mark.parametrize(
    ("acks_s", "lag_s"),
    [
        pytest.param([0.3], 0, id="between continents"),
        pytest.param([1.3, 0.1, 1.3], 0, id="handshakes"),
        pytest.param([1.3, 1.0], 0.7, id="a handshake on a slow link"),
        pytest.param([1.0, 1.0, 0.1], 0, id="back on a fast link"),
        pytest.param([9.0, 9.0], MAX_LAG_S, id="held back by an attacker"),
    ],
)
def test_only_a_member_that_is_consistently_slow_has_a_lag(acks_s: list[float], lag_s: float) -> None:
    round_trips = RoundTrips()
    for seconds in acks_s:
        round_trips.record("ship", seconds, is_late=seconds > 0.5)
    assert round_trips.get_lag("ship") == pytest.approx(lag_s)


@pytest.mark.parametrize(("is_hidden", "lag_s"), [(False, 0), (True, 1)])
def test_hidden_nodes_allow_each_other_the_lag_of_the_watcher(is_hidden: bool, lag_s: float) -> None:
    node = make_node_with(has_go_members=False)
    node.identity.is_hidden = is_hidden
    node.receive_datagram(sealed(alive("0-watcher", 2), alive("laptop", 3, meta=HIDDEN)), STRANGER, START)
    node.round_trips["0-watcher"] = USUAL_ROUND_TRIP_S + 1
    assert node.get_lag("laptop") == lag_s


def test_a_probe_of_a_slow_member_escalates_and_fails_later() -> None:
    node = make_node_with("b")
    node.round_trips["b"] = USUAL_ROUND_TRIP_S + 0.5
    now, _, _ = wait_for_ping(node)
    for margin_s, is_due in ((-0.01, False), (0.01, True)):
        pass_time(node, now + LAN.probe_timeout + 0.5 + margin_s)
        assert bool(take_stream_actions(node)) is is_due
    for margin_s, state in ((-0.01, NodeState.ALIVE), (0.01, NodeState.SUSPECT)):
        pass_time(node, now + LAN.probe_interval + 3 * 0.5 + margin_s)
        assert find_member(node, "b").state is state


def test_an_intermediary_waits_longer_for_a_slow_member() -> None:
    node = make_node_with("b", "c")
    node.round_trips["b"] = USUAL_ROUND_TRIP_S + 0.5
    node.receive_datagram(sealed(make_indirect_ping()), endpoint(3), START)
    ((to, ping),) = take_messages(node, Ping)
    node.receive_datagram(sealed(Ack(ping.seq_no)), to, START + LAN.probe_timeout + 0.4)
    assert take_messages(node, Ack) == [(endpoint(3), Ack(77))]


@pytest.mark.parametrize("payload", [b"", IDLE_PAYLOAD, ALERT_PAYLOAD])
def test_late_acks_from_a_router_are_recognized_by_their_payload_but_earn_no_rest(payload: bytes) -> None:
    node = make_node_with(has_go_members=False)
    node.receive_datagram(sealed(alive("b", 2, meta=HIDDEN)), STRANGER, START)
    for _ in range(2):
        assert node.get_lag("b") == 0
        now, _, ping = wait_for_ping(node)
        pass_time(node, now + 0.8)
        node.receive_datagram(sealed(Ack(ping.seq_no, payload)), STRANGER, now + 0.8)
    assert node.get_lag("b") == pytest.approx(0.5 if payload else 0)
    assert not node._schedule._idle_names


@pytest.mark.parametrize(
    ("wanted", "is_connected", "timeout_s"),
    [
        (None, False, LAN.stream_timeout),
        (HANDSHAKE_REQUEST, False, CONNECT_TIMEOUT_S[HandshakeRequest]),
        (HANDSHAKE_REQUEST, True, 1 + LAN.stream_timeout),
        (AddressRequest(endpoint(2).ip, "a"), False, CONNECT_TIMEOUT_S[AddressRequest]),
        (AddressRequest(endpoint(2).ip, "a"), True, 1 + CALLBACK_TIMEOUT_S),
    ],
)
def test_the_time_for_a_report_starts_once_its_query_has_connected(wanted, is_connected, timeout_s) -> None:
    node = make_node_with()
    node.start_view_query(endpoint(2), START, wanted)
    ((number, _),) = take_stream_actions(node)
    if is_connected:
        node.receive_stream(StreamConnected(number), START + 1)
    assert pass_time(node, START + timeout_s - 0.01) == []
    assert [type(event) for event in pass_time(node, START + timeout_s + 0.01)] == [ViewQueryFinished]


def test_after_a_failed_probe_a_member_is_allowed_the_slowest_ones_lag_until_it_is_measured_again() -> None:
    round_trips = RoundTrips()
    round_trips.seconds.update(relay=USUAL_ROUND_TRIP_S + 1, server=0.1)
    assert round_trips.get_possible_lag("server") == 0
    round_trips.doubt("server")
    round_trips.record("server", 2.0, is_late=True)
    assert (round_trips.get_lag("server"), round_trips.get_possible_lag("server")) == (0, 1)
    round_trips.record("server", 0.1, is_late=False)
    assert round_trips.get_possible_lag("server") == 0


@pytest.mark.parametrize(("slowest_s", "lag_s"), [(USUAL_ROUND_TRIP_S, 0), (1.3, 2)])
def test_a_round_trip_that_outlasts_a_probe_is_learned_only_in_a_mesh_with_slow_links(slowest_s, lag_s) -> None:
    node = make_node_with("b", config=replace(LAN, awareness_max_multiplier=1, suspicion_mult=100))
    node.round_trips["relay"] = slowest_s
    for _ in range(3):
        now, to, ping = wait_for_ping(node)
        pass_time(node, now + 2.5)
        node.receive_datagram(sealed(Ack(ping.seq_no)), to, now + 2.5)
    assert node.get_lag("b") == lag_s
