"""Requests of new nodes, which ask how others reach them."""

from __future__ import annotations

from ipaddress import ip_address

import pytest

from tests.unit.agent.swim.single_node import HERE, discard_output, make_node_with, stream, take_stream_actions
from tests.unit.agent.swim.virtual_network import PORT, START, endpoint
from wesher.agent.swim.io import CONNECTION_REFUSED, StreamAccepted, StreamConnected, StreamData, StreamEnded
from wesher.agent.swim.node import Node
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.extensions import AddressReport, AddressRequest, encode_extensions
from wesher.common.wire.messages import Ack, Ping, PushPull
from wesher.common.wire.view_query import make_view_query, read_address_report


def ask(node: Node, number: int, source: str) -> dict[int, object]:
    """Send the request over a stream from `source`. Return the streams that the node then opens, with endpoints."""
    request = PushPull(False, (), encode_extensions([AddressRequest(HERE.ip, "new")]))
    node.receive_stream(StreamAccepted(number, ip_address(source), HERE.ip), START)
    node.receive_stream(StreamData(number, stream(request)), START)
    return {opened: to for opened, to in take_stream_actions(node) if isinstance(to, Endpoint)}


def test_a_member_connects_to_the_source_of_a_request() -> None:
    assert [*ask(make_node_with("b"), 1, "84.57.1.10").values()] == [Endpoint(ip_address("84.57.1.10"), PORT)]


@pytest.mark.parametrize("is_reached", [True, False])
def test_the_new_node_learns_whether_it_has_answered_a_ping(is_reached: bool) -> None:
    """A router or a firewall drops the connection to a hidden node. So after 1.2 s, the report says that it failed."""
    node = make_node_with("b")
    (opened,) = ask(node, 1, "84.57.1.10")
    node.handle_timer(START + 1.1)
    discard_output(node)
    if is_reached:
        node.receive_stream(StreamConnected(opened), START)
        assert take_stream_actions(node) == [(opened, Ping(opened, "new"))]
        node.receive_stream(StreamData(opened, stream(Ack(opened))), START)
    node.handle_timer(START + 1.2)
    (answer,) = [what for number, what in take_stream_actions(node) if number == 1 and what != "close"]
    assert read_address_report(answer) == AddressReport(ip_address("84.57.1.10"), is_reached)
    assert node.drain_events() == []


def test_a_node_that_accepts_the_connection_but_answers_too_late_gets_no_report() -> None:
    """It may just be slow, and must not conclude that it is hidden."""
    node = make_node_with("b")
    (opened,) = ask(node, 1, "84.57.1.10")
    node.receive_stream(StreamConnected(opened), START)
    discard_output(node)
    node.handle_timer(START + 1.2)
    assert take_stream_actions(node) == [(opened, "close")]


def test_the_request_is_a_view_query() -> None:
    """So versions that do not know it send their members."""
    node, request = make_node_with("b"), AddressRequest(HERE.ip, "a")
    node.start_view_query(endpoint(2), START, request)
    ((opened, _),) = take_stream_actions(node)
    node.receive_stream(StreamConnected(opened), START)
    assert take_stream_actions(node) == [(opened, make_view_query(request))]


@pytest.mark.covers("T-79")
def test_one_address_does_not_use_up_the_answers_for_others() -> None:
    """A stranger can repeat a recorded request, and leave each connection without an answer."""
    node = make_node_with("b")
    asked = [ask(node, number, "192.0.2.66") for number in range(1, 201, 2)]
    assert [bool(opened) for opened in asked] == [True] * 8 + [False] * 92
    assert [*ask(node, 201, "84.57.1.10").values()] == [Endpoint(ip_address("84.57.1.10"), PORT)]


def test_a_member_checks_at_most_sixty_four_addresses_at_the_same_time() -> None:
    node = make_node_with("b")
    asked = [ask(node, 2 * number + 1, f"84.57.1.{number}") for number in range(70)]
    assert [bool(opened) for opened in asked] == [True] * 64 + [False] * 6


@pytest.mark.parametrize(("reason", "is_refused"), [(CONNECTION_REFUSED, True), ("No route to host", False)])
def test_the_report_says_whether_the_router_has_refused_the_connection(reason: str, is_refused: bool) -> None:
    node = make_node_with("b")
    (opened,) = ask(node, 1, "84.57.1.10")
    node.receive_stream(StreamEnded(opened, reason), START)
    (answer,) = [what for number, what in take_stream_actions(node) if number == 1 and what != "close"]
    assert read_address_report(answer) == AddressReport(ip_address("84.57.1.10"), False, is_refused)


def test_a_node_on_a_slow_link_has_as_long_to_answer_as_to_accept_the_connection() -> None:
    node = make_node_with()
    (opened,) = ask(node, 1, "84.57.1.10")
    node.receive_stream(StreamConnected(opened), START + 1)
    node.handle_timer(START + 2)
    node.receive_stream(StreamData(opened, stream(Ack(opened))), START + 2)
    (answer,) = [what for _, what in take_stream_actions(node) if isinstance(what, PushPull)]
    assert read_address_report(answer) == AddressReport(ip_address("84.57.1.10"), True)
