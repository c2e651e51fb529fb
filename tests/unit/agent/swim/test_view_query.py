"""View queries: the request, the answer and its time limit. They change no table of members."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.unit.agent.swim.single_node import (
    LAN,
    RING,
    STRANGER,
    entry,
    find_member,
    make_node_with,
    sealed,
    stream,
    take_stream_actions,
)
from tests.unit.agent.swim.virtual_network import KEY, START, endpoint
from wesher.agent.swim.event import ReportRequested, ViewQueryFinished
from wesher.agent.swim.io import SendStream, StreamAccepted, StreamConnected, StreamData, StreamEnded
from wesher.agent.swim.node import Node
from wesher.agent.swim.streams.table import MAX_STREAMS
from wesher.common.wire.extensions import (
    ForgetMessage,
    Handshake,
    HandshakeReport,
    HandshakeRequest,
    TunnelReport,
    TunnelRequest,
    decode_extensions,
    encode_extensions,
)
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.limits import MAX_HANDSHAKES
from wesher.common.wire.messages import ErrorReply, NodeState, PushPull, UserMessage
from wesher.common.wire.stream import StreamReader
from wesher.common.wire.view_query import (
    HANDSHAKE_REQUEST,
    REPORT_TIMEOUT_S,
    make_handshake_reports,
    make_view_query,
    read_reports,
)

REQUEST = PushPull(False, (), encode_extensions([HandshakeRequest()]))
B_AND_C = (Handshake("b", 3), Handshake("c", None))


def start_query(node: Node) -> int:
    """Start a view query to `endpoint(2)`, and send the request. Return the stream."""
    node.start_view_query(endpoint(2), START)
    (number,) = [number for number, to in take_stream_actions(node) if to == endpoint(2)]
    node.receive_stream(StreamConnected(number), START)
    assert take_stream_actions(node) == [(number, REQUEST)]
    return number


def send_query(node: Node, number: int = 1, request: PushPull = REQUEST) -> None:
    """Send the node a view query."""
    node.receive_stream(StreamAccepted(number), START)
    node.receive_stream(StreamData(number, stream(request)), START)


def take_handshakes(node: Node) -> list[Handshake] | None:
    """Return the handshakes in the only answer of the node, or None if it reports none."""
    (answer,) = [message for _, message in take_stream_actions(node) if isinstance(message, PushPull)]
    reports = decode_extensions(answer.user_state) if answer.user_state else ()
    if not reports:
        return None

    handshakes = []
    for report in reports:
        handshakes += report.handshakes
    return handshakes


# --- the node that asks


def test_a_view_query_shows_the_members_of_another_node_and_changes_nothing():
    """The answer has a member that is unknown here, and one that is alive here and dead there."""
    node = make_node_with("b", "c")
    number = start_query(node)
    nodes = (entry("b", 2), entry("c", 3, state=NodeState.DEAD), entry("x", 4))
    before = node.members()
    node.receive_stream(
        StreamData(number, stream(PushPull(False, nodes, encode_extensions([HandshakeReport(B_AND_C)])))), START
    )
    assert node.drain_events() == [ViewQueryFinished(endpoint(2), "", nodes, B_AND_C, request=HANDSHAKE_REQUEST)]
    assert take_stream_actions(node) == [(number, "close")]
    assert node.members() == before


def test_a_view_query_without_handshakes_has_an_empty_request():
    """So the other node answers at once, without asking its helper."""
    node = make_node_with("b")
    node.start_view_query(endpoint(2), START, None)
    ((number, _),) = take_stream_actions(node)
    node.receive_stream(StreamConnected(number), START)
    assert take_stream_actions(node) == [(number, PushPull(False, ()))]
    nodes = (entry("b", 2),)
    node.receive_stream(StreamData(number, stream(PushPull(False, nodes))), START)
    assert node.drain_events() == [ViewQueryFinished(endpoint(2), "", nodes, None)]


@pytest.mark.parametrize("is_connected", [False, True])
def test_a_failed_view_query_shows_whether_the_other_node_was_connected(is_connected):
    """A failed push/pull shows this too."""
    node = make_node_with("b")
    number = start_query(node) if is_connected else None
    if number is None:
        node.start_view_query(endpoint(2), START)
        ((number, _),) = take_stream_actions(node)
    node.receive_stream(StreamEnded(number, "reset"), START)
    (finished,) = node.drain_events()
    assert finished == ViewQueryFinished(endpoint(2), "reset", is_unreadable=is_connected, request=HANDSHAKE_REQUEST)


@pytest.mark.parametrize(
    ("state", "handshakes"),
    [
        (b"", None),
        (b"an application's", None),
        (b"wesher\x01\x04", None),
        (encode_extensions([ForgetMessage("b", 1)]), None),
        (encode_extensions([HandshakeReport(())]), ()),
        (
            encode_extensions([HandshakeReport(B_AND_C[:1]), ForgetMessage("b", 1), HandshakeReport(B_AND_C[1:])]),
            B_AND_C,
        ),
    ],
)
def test_an_answer_without_a_report_differs_from_a_report_without_tunnels(state, handshakes):
    """Go nodes send no report. Other extension messages in the answer are ignored."""
    node = make_node_with("b")
    number = start_query(node)
    node.receive_stream(StreamData(number, stream(PushPull(False, (entry("b", 2),), state))), START)
    assert node.drain_events() == [
        ViewQueryFinished(endpoint(2), "", (entry("b", 2),), handshakes, request=HANDSHAKE_REQUEST)
    ]
    assert find_member(node, "b") is not None


def test_a_failed_view_query_has_a_reason():
    node = make_node_with("b")
    node.start_view_query(endpoint(9), START)
    node.receive_stream(StreamEnded(take_stream_actions(node)[0][0], "connection refused"), START)
    node.receive_stream(StreamData(start_query(node), stream(ErrorReply("no"))), START)
    start_query(node)
    node.handle_timer(START + LAN.stream_timeout)
    assert [event.failure for event in node.drain_events() if isinstance(event, ViewQueryFinished)] == [
        "connection refused",
        "refused by the other side: 'no'",
        "no answer in time",
    ]
    for _ in range(MAX_STREAMS + 1):
        node.start_view_query(endpoint(2), START)
    assert node.drain_events() == [ViewQueryFinished(endpoint(2), "too many streams", request=HANDSHAKE_REQUEST)]
    assert node.counters["too many streams"] == 1


# --- the node that answers


def test_an_answer_waits_for_the_handshakes():
    """Then all waiting requests are answered."""
    node = make_node_with("b", "c")
    send_query(node, 1)
    send_query(node, 3)
    assert node.drain_events() == [ReportRequested(HANDSHAKE_REQUEST), ReportRequested(HANDSHAKE_REQUEST)]
    assert take_stream_actions(node) == []
    node.send_report(HANDSHAKE_REQUEST, make_handshake_reports(B_AND_C))
    mine = tuple(member.as_push_pull_entry() for member in node.members())
    answer = PushPull(False, mine, encode_extensions([HandshakeReport(B_AND_C)]))
    assert take_stream_actions(node) == [(1, answer), (1, "close"), (3, answer), (3, "close")]
    node.send_report(HANDSHAKE_REQUEST, make_handshake_reports(B_AND_C))
    assert take_stream_actions(node) == []


def test_an_answer_is_encrypted_with_the_key_of_the_request():
    """A node that was away during a key rotation has no other key."""
    node = make_node_with("b")
    older = bytes(32)
    node.keyring.set_keys([KEY, older])
    node.receive_stream(StreamAccepted(1), START)
    node.receive_stream(StreamData(1, stream(REQUEST, older)), START)
    node.send_report(HANDSHAKE_REQUEST, make_handshake_reports(B_AND_C))
    (sent,) = [action.data for action in node.drain_actions() if isinstance(action, SendStream)]
    assert isinstance(StreamReader(Keyring([older])).feed(sent), PushPull)


def test_an_answer_waits_for_the_handshakes_only_for_a_limited_time():
    """Then it has the members, but no report of handshakes. This differs from a report without tunnels."""
    node = make_node_with("b")
    send_query(node)
    assert node.get_timer() <= START + REPORT_TIMEOUT_S[HandshakeRequest]
    node.handle_timer(START + REPORT_TIMEOUT_S[HandshakeRequest] - 0.01)
    assert [number for number, _ in take_stream_actions(node) if number == 1] == []
    node.handle_timer(START + REPORT_TIMEOUT_S[HandshakeRequest])
    assert take_handshakes(node) is None
    send_query(node, 3)
    node.send_report(HANDSHAKE_REQUEST, make_handshake_reports(()))
    assert take_handshakes(node) == []


def test_a_stream_that_waits_for_its_answer_accepts_no_second_request():
    """It can also end before it has an answer."""
    node = make_node_with("b")
    send_query(node)
    node.receive_stream(StreamData(1, stream(REQUEST)), START)
    assert node.drain_events() == [ReportRequested(HANDSHAKE_REQUEST)]
    node.receive_stream(StreamEnded(1, ""), START)
    assert take_stream_actions(node) == [(1, "close")]
    node.send_report(HANDSHAKE_REQUEST, make_handshake_reports(B_AND_C))
    assert take_stream_actions(node) == []


@pytest.mark.covers("T-41")
def test_a_stream_without_a_request_gets_no_handshakes():
    """Only a node with the cluster key can send a valid request."""
    node = make_node_with("b")
    node.receive_stream(StreamAccepted(1), START)
    node.send_report(HANDSHAKE_REQUEST, make_handshake_reports(B_AND_C))
    assert take_stream_actions(node) == []
    node.handle_timer(START + LAN.stream_timeout)
    assert [action for action in take_stream_actions(node) if action[0] == 1] == [(1, "close")]


def test_a_tunnel_report_goes_to_the_members_that_asked_about_this_tunnel():
    """Others still wait for their own report."""
    node = make_node_with("b", "c")
    about_b, about_c = TunnelRequest("b"), TunnelRequest("c")
    for number, request in ((1, about_b), (3, about_c), (5, about_b)):
        send_query(node, number, make_view_query(request))
    assert node.drain_events() == [ReportRequested(request) for request in (about_b, about_c, about_b)]
    node.send_report(about_b, [TunnelReport(missed_pings=7)])
    sent = take_stream_actions(node)
    assert [number for number, _ in sent] == [1, 1, 5, 5]
    assert read_reports(sent[0][1]) == (None, TunnelReport(missed_pings=7))
    node.handle_timer(START + REPORT_TIMEOUT_S[TunnelRequest])
    assert [
        read_reports(answer) for number, answer in take_stream_actions(node) if answer != "close" and number == 3
    ] == [(None, None)]


def test_many_handshakes_are_reported_in_several_extension_messages():
    node = make_node_with("b")
    handshakes = [Handshake(f"n{number}", number) for number in range(2 * MAX_HANDSHAKES + 1)]
    send_query(node)
    node.send_report(HANDSHAKE_REQUEST, make_handshake_reports(handshakes))
    assert take_handshakes(node) == handshakes


def test_the_entries_of_a_view_query_are_merged():
    """The requests of this version have no entries, but those of another version may have some."""
    node = make_node_with("b")
    send_query(node, request=replace(REQUEST, nodes=(entry("c", 3),)))
    assert find_member(node, "c") is not None


@pytest.mark.covers("T-41")
@pytest.mark.parametrize("message", [HandshakeRequest(), HandshakeReport(B_AND_C), TunnelRequest("b"), TunnelReport()])
def test_handshake_messages_in_datagrams_are_ignored(message):
    """The source address of a datagram can be forged. So the node sends nothing to it."""
    node = make_node_with("b")
    node.receive_datagram(sealed(UserMessage(encode_extensions([message]))), STRANGER, START)
    assert (node.drain_events(), node.drain_actions(), dict(node.counters)) == ([], [], {})


def test_a_node_can_read_the_answer_of_another_node():
    """The other tests make the answer themselves."""
    one, other = make_node_with("b", "c"), make_node_with("b")
    number = start_query(one)
    send_query(other)
    other.send_report(HANDSHAKE_REQUEST, make_handshake_reports(B_AND_C))
    for action in other.drain_actions():
        if isinstance(action, SendStream):
            assert StreamReader(RING).feed(action.data) is not None
            one.receive_stream(StreamData(number, action.data), START)
    (viewed,) = one.drain_events()
    assert ({node.name for node in viewed.nodes}, viewed.handshakes) == ({"a", "b"}, B_AND_C)
