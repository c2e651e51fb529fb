"""A node's streams: push/pulls, pings, unreadable data, limits, and the keys that they use."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.unit.agent.swim.single_node import (
    LAN,
    RING,
    entry,
    find_member,
    make_node_with,
    pass_time,
    sealed,
    stream,
    take_broadcasts,
    take_messages,
    take_stream_actions,
)
from tests.unit.agent.swim.virtual_network import KEY, PORT, START, endpoint
from wesher.agent.swim.event import KeyRecordReceived, MemberJoined, NameConflictDetected, PushPullFinished
from wesher.agent.swim.io import SendStream, StreamAccepted, StreamConnected, StreamData, StreamEnded
from wesher.agent.swim.node import Node
from wesher.agent.swim.streams.table import MAX_STREAMS
from wesher.common.wire.codec import encode
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.extensions import (
    DIGEST_SIZE,
    KeyPhase,
    KeyRecord,
    MemberDigest,
    UnknownExtension,
    decode_extensions,
    encode_extensions,
)
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.limits import VSN
from wesher.common.wire.messages import (
    Ack,
    Dead,
    ErrorReply,
    MessageType,
    NodeState,
    Ping,
    PushNodeState,
    PushPull,
    Suspect,
    UserMessage,
)
from wesher.common.wire.stream import StreamReader, encrypt_stream
from wesher.common.wire.structs import write_struct
from wesher.common.wire.view_query import read_member_digest


def serve(node: Node, data: bytes) -> list[tuple[int, object]]:
    """Connect to the node, and send `data`. Return what the node does with its streams."""
    node.receive_stream(StreamAccepted(1), START)
    node.receive_stream(StreamData(1, data), START)
    return take_stream_actions(node)


def test_a_push_pull_is_answered_before_it_is_merged():
    """As in memberlist, the answer does not have the new members of the request."""
    node = make_node_with("b")
    mine = tuple(member.as_push_pull_entry() for member in node.members())
    assert serve(node, stream(PushPull(True, (entry("c", 3),)))) == [(1, PushPull(True, mine)), (1, "close")]
    assert [event.member.name for event in node.drain_events()] == ["c"]


def test_a_brief_push_pull_is_answered_with_the_digest_and_only_the_nodes_own_entry():
    node = make_node_with("b", "c")
    request = PushPull(False, (), encode_extensions([MemberDigest(bytes(DIGEST_SIZE))]))
    (_, answer), end = serve(node, stream(request))
    assert [member.name for member in answer.nodes] == ["a"]
    assert read_member_digest(answer) == node._outbox.member_digest
    assert end == (1, "close")


def test_a_deferred_answer_also_closes_its_stream():
    """Otherwise each joining node would keep a place until the other side closes the stream."""
    node = make_node_with("b")
    node.set_reply_deferred(is_deferred=True)
    assert serve(node, stream(PushPull(True, (entry("c", 3),)))) == []
    node.set_reply_deferred(is_deferred=False)
    (_, answer), end = take_stream_actions(node)
    assert isinstance(answer, PushPull)
    assert end == (1, "close")


def test_a_deferred_answer_is_sent_after_a_twentieth_of_a_second_at_the_latest():
    node = make_node_with("b")
    node.set_reply_deferred(is_deferred=True)
    serve(node, stream(PushPull(True, (entry("c", 3),))))
    node.set_reply_deferred(is_deferred=True)
    node.handle_timer(START + 0.049)
    assert take_stream_actions(node) == []
    node.handle_timer(START + 0.05)
    (_, answer), end = take_stream_actions(node)
    assert ([one.name for one in answer.nodes], end) == (["a", "b", "c"], (1, "close"))


@pytest.mark.parametrize("request_", [PushPull(False, ()), Ping(7, "a")])
def test_a_request_with_nothing_to_merge_is_never_deferred(request_):
    node = make_node_with("b")
    node.set_reply_deferred(is_deferred=True)
    assert serve(node, stream(request_))[1:] == [(1, "close")]


def test_a_dead_entry_of_a_push_pull_only_makes_the_member_suspect():
    """The member can refute that. A leave is accepted at once. Unknown members that are gone are not added."""
    node = make_node_with("b", "c", "d", "e")
    states = {"b": NodeState.ALIVE, "c": NodeState.SUSPECT, "d": NodeState.DEAD, "e": NodeState.LEFT}
    entries = [entry(name, number, state=state) for number, (name, state) in enumerate(states.items(), 2)]
    unknown = [entry("x", 20, state=NodeState.DEAD), entry("y", 21, state=NodeState.LEFT), entry("z", 22)]
    serve(node, stream(PushPull(False, (*entries, *unknown))))
    assert {member.name: member.state for member in node.members()} == {
        "a": NodeState.ALIVE,
        "b": NodeState.ALIVE,
        "c": NodeState.SUSPECT,
        "d": NodeState.SUSPECT,
        "e": NodeState.LEFT,
        "z": NodeState.ALIVE,
    }


@pytest.mark.parametrize("state", NodeState)
def test_an_entry_with_an_incompatible_protocol_version_is_ignored(state):
    """memberlist refuses the whole push/pull because of such an entry."""
    node = make_node_with("b")
    other = PushNodeState("b", endpoint(2).ip.packed, PORT, b"new", 5, state, bytes([3, 5, 3, 0, 0, 0]))
    before = find_member(node, "b")
    serve(node, stream(PushPull(False, (other, entry("c", 3)))))
    assert find_member(node, "b") == before
    assert find_member(node, "c") is not None


@pytest.mark.parametrize("state", [NodeState.SUSPECT, NodeState.DEAD, NodeState.LEFT])
def test_a_node_refutes_a_push_pull_in_which_it_is_suspect_or_gone(state):
    """So a restarted node gets a higher incarnation than its former run had."""
    node = make_node_with("b")
    serve(node, stream(PushPull(False, (entry("a", 1, 41, state),))))
    assert (node.me.incarnation, node.me.state) == (42, NodeState.ALIVE)


def start_periodic_push_pull() -> tuple[Node, int, float]:
    """Let time pass until the node begins a push/pull with b. Return the node, the stream and the time."""
    node = make_node_with("b", config=replace(LAN, probe_interval=1e6))
    while True:
        now = node.get_timer()
        node.handle_timer(now)
        for number, what in take_stream_actions(node):
            if what == endpoint(2):
                return node, number, now


def test_a_periodic_push_pull_is_not_marked_as_a_join():
    """Otherwise code that waits for a join would take this one for it."""
    node, number, now = start_periodic_push_pull()
    node.receive_stream(StreamConnected(number), now)
    ((_, request),) = take_stream_actions(node)
    assert (type(request), request.join) == (PushPull, False)
    node.receive_stream(StreamEnded(number, "broke"), now)
    assert take_messages(node, Suspect) == []  # the port of the member is open
    assert node.drain_events() == [PushPullFinished(endpoint(2), join=False, failure="broke", is_unreadable=True)]


def test_a_live_member_that_accepts_no_stream_learns_that():
    """A firewall may let in only answers by now. The member refutes the suspicion, and asks how others reach it."""
    node, _, now = start_periodic_push_pull()
    node.handle_timer(now + LAN.stream_timeout)
    assert take_messages(node, Suspect) == [(endpoint(2), Suspect(1, "b", "a"))]
    assert find_member(node, "b").state is NodeState.ALIVE


def test_a_member_that_accepts_a_stream_but_answers_too_late_is_not_warned():
    """Its port is open."""
    node, number, now = start_periodic_push_pull()
    node.receive_stream(StreamConnected(number), now)
    node.handle_timer(now + LAN.stream_timeout)
    assert take_messages(node, Suspect) == []


@pytest.mark.parametrize("to", [endpoint(2), endpoint(9)], ids=["left", "no member"])
def test_only_the_live_member_at_the_dialled_address_is_warned(to):
    node = make_node_with("b", "c", config=replace(LAN, probe_interval=1e6))
    node.receive_datagram(sealed(Dead(1, "b", "b")), endpoint(2), START)
    node.join([to], START)
    node.handle_timer(START + LAN.stream_timeout)
    assert take_messages(node, Suspect) == []


def test_a_regular_push_pull_is_reported_as_failed_if_too_many_streams_are_open():
    node = make_node_with("b", config=replace(LAN, probe_interval=1e6, stream_timeout=1e6))
    node.join([endpoint(9)] * MAX_STREAMS, START)
    events = pass_time(node, START + 2 * LAN.push_pull_interval)
    assert PushPullFinished(endpoint(2), join=False, failure="too many streams") in events


def test_a_member_whose_host_refuses_a_stream_is_not_warned():
    """It has just ended. Its next run, perhaps a Go node, would log a warning."""
    node, number, now = start_periodic_push_pull()
    node.receive_stream(StreamEnded(number, "Connection refused"), now)
    assert take_messages(node, Suspect) == []


def test_the_answer_to_a_periodic_push_pull_is_merged():
    """Then the stream is closed, and nothing more is sent."""
    node, number, now = start_periodic_push_pull()
    node.receive_stream(StreamConnected(number), now)
    take_stream_actions(node)
    node.receive_stream(StreamData(number, stream(PushPull(False, (entry("z", 9),)))), now)
    assert take_stream_actions(node) == [(number, "close")]
    assert node.drain_events() == [MemberJoined(find_member(node, "z")), PushPullFinished(endpoint(2), join=False)]


@pytest.mark.parametrize(("offset", "is_alive"), [(0, True), (1, False)])
def test_a_stream_ping_needs_an_ack_with_its_own_number(offset, is_alive):
    """Otherwise an ack for another ping would keep a dead member alive."""
    node, number, ping, now = start_stream_ping()
    node.receive_stream(StreamData(number, stream(Ack((ping.seq_no + offset) % (1 << 32)))), now + 0.75)
    assert take_stream_actions(node) == [(number, "close")]
    node.handle_timer(now + LAN.probe_interval)
    assert find_member(node, "b").state is (NodeState.ALIVE if is_alive else NodeState.SUSPECT)


def test_a_push_pull_is_no_answer_to_a_stream_ping():
    """It was not requested, so it is not merged."""
    node, number, _, now = start_stream_ping()
    node.receive_stream(StreamData(number, stream(PushPull(False, (entry("z", 9),)))), now + 0.75)
    assert take_stream_actions(node) == [(number, "close")]
    assert find_member(node, "z") is None
    assert node.drain_events() == []


def start_stream_ping() -> tuple[Node, int, Ping, float]:
    """Return a node that pings b over a stream, the stream, the ping, and the start of the probe.

    b has not answered the ping over UDP.
    """
    node = make_node_with("b")
    while True:
        now = node.get_timer()
        node.handle_timer(now)
        if take_messages(node, Ping):
            break
    node.handle_timer(now + LAN.probe_timeout)
    ((number, to),) = take_stream_actions(node)
    assert to == endpoint(2)
    node.receive_stream(StreamConnected(number), now + LAN.probe_timeout)
    ((_, ping),) = take_stream_actions(node)
    return node, number, ping, now


def test_messages_over_streams_are_not_compressed():
    """Compression is optional, and makes the encoding ten times slower."""
    node = make_node_with(*(f"n{number}" for number in range(30)))
    node.receive_stream(StreamAccepted(1), START)
    node.receive_stream(StreamData(1, stream(PushPull(True, ()))), START)
    (answer,) = (action for action in node.drain_actions() if isinstance(action, SendStream))
    reader = StreamReader(RING)
    assert len(reader.feed(answer.data).nodes) == 31
    assert reader.layers == ("encrypt",)


def raw_entry(**changes: object) -> bytes:
    """Return the bytes of a push/pull entry with any values."""
    fields = {
        b"Name": b"bad",
        b"Addr": b"\x0a\0\0\x09",
        b"Port": PORT,
        b"Meta": b"",
        b"Incarnation": 1,
        b"State": 0,
        b"Vsn": VSN,
    }
    return write_struct(fields | {name.encode(): value for name, value in changes.items()})


@pytest.mark.parametrize(
    "hostile",
    [
        raw_entry(Vsn=b""),
        raw_entry(Vsn=bytes([1, 5, 9, 0, 0, 0])),
        raw_entry(Vsn=bytes([3, 5, 3, 0, 0, 0])),
        raw_entry(Addr=b"\x0a\0\0"),
        raw_entry(Name=b""),
        raw_entry(Name=b"x" * 300),
        raw_entry(Meta=b"x" * 600),
        raw_entry(State=4),
        raw_entry(State=-1),
        raw_entry(Port=65536),
        raw_entry(Incarnation=1 << 32),
        raw_entry(Incarnation=(1 << 32) - 1),
        b"\xc0",
        b"\x80",
        b"\xa3bad",
    ],
)
def test_only_the_hostile_entry_of_a_push_pull_is_dropped(hostile):
    """memberlist drops the whole push/pull, or keeps the entry, which then breaks later push/pulls of all nodes."""
    node = make_node_with()
    good = [
        write_struct({b"Name": name, b"Addr": addr, b"Port": PORT, b"Incarnation": 1, b"State": 0, b"Vsn": VSN})
        for name, addr in ((b"before", b"\x0a\0\0\x02"), (b"after", b"\x0a\0\0\x03"))
    ]
    header = write_struct({b"Nodes": 3, b"UserStateLen": 0, b"Join": True})
    body = bytes([MessageType.PUSH_PULL]) + header + good[0] + hostile + good[1]
    (_, reply), closed = serve(node, stream(body))
    assert [e.name for e in reply.nodes] == ["a"]
    assert closed == (1, "close")
    assert [member.name for member in node.members()] == ["a", "before", "after"]


@pytest.mark.parametrize(
    ("hostile", "code"),
    [(raw_entry(Vsn=b""), "bad_vsn"), (raw_entry(State=4), "bad_state"), (raw_entry(Port=65536), "malformed")],
)
def test_a_hostile_entry_is_counted_with_its_reason(hostile, code):
    """So an operator notices it, and can look for the sender."""
    node = make_node_with()
    header = write_struct({b"Nodes": 1, b"UserStateLen": 0, b"Join": True})
    serve(node, stream(bytes([MessageType.PUSH_PULL]) + header + hostile))
    assert node.counters == {code: 1}


@pytest.mark.parametrize(
    ("data", "code"),
    [
        (stream(PushPull(True, ()), key=b"x" * 32), "undecryptable"),
        (encode(PushPull(True, ())), "plaintext"),
        (b"GET / HTTP/1.1\r\n", "unsupported_type"),
        (b"\xf4\x04blue", "label"),
        (b"\x0a\xff\xff\xff\xff", "too_large"),
        (stream(b"\x06\xc1"), "malformed"),
    ],
)
def test_an_unreadable_stream_gets_a_fixed_error_message_and_is_counted(data, code):
    """The message has no details, because the sender may be an attacker. The stream is closed."""
    node = make_node_with("b")
    assert serve(node, data) == [(1, ErrorReply("message could not be read")), (1, "close")]
    assert node.counters == {code: 1}
    assert node.drain_events() == []
    node.receive_stream(StreamData(1, data), START)
    assert node.drain_actions() == []


@pytest.mark.parametrize("message", [ErrorReply("x"), Ack(1), bytes([8, 0x81]) + b"\xaaUserMsgLen\x02hi"])
def test_a_stream_without_a_request_is_counted_and_closed(message):
    """Here it has an answer that was not requested, or a user message, which wesher sends only by gossip."""
    node = make_node_with("b")
    assert serve(node, stream(message)) == [(1, "close")]
    assert node.counters == {"unexpected stream message": 1}


@pytest.mark.parametrize(("name", "acked"), [("a", True), ("", True), ("b", False)])
def test_a_stream_ping_is_acked_only_by_the_node_that_it_names(name, acked):
    """An empty name means any node. For another name, the stream is closed without an answer."""
    node = make_node_with("b")
    expected = [(1, Ack(5)), (1, "close")] if acked else [(1, "close")]
    assert serve(node, stream(Ping(5, name))) == expected


def test_a_stream_can_arrive_in_any_pieces():
    """Here each byte arrives alone."""
    node = make_node_with("b")
    node.receive_stream(StreamAccepted(1), START)
    data = stream(Ping(5, "a"))
    for byte in data:
        assert take_stream_actions(node) == []
        node.receive_stream(StreamData(1, bytes([byte])), START)
    assert take_stream_actions(node) == [(1, Ack(5)), (1, "close")]


def start_join() -> tuple[Node, int]:
    """Return a node that dials `endpoint(9)` to join it, and the stream."""
    node = make_node_with("b")
    node.join([endpoint(9)], START)
    ((number, to),) = take_stream_actions(node)
    assert to == endpoint(9)
    assert number % 2 == 0
    return node, number


def test_the_answer_to_a_join_may_come_under_another_key_of_the_ring():
    """A Go node always answers with its primary key."""
    node, other = make_node_with(), b"\x99" * 32
    node.set_keys((KEY, other), ())
    node.join([endpoint(9)], START, other)
    ((number, _),) = take_stream_actions(node)
    node.receive_stream(StreamConnected(number), START)
    node.receive_stream(StreamData(number, stream(PushPull(True, (entry("z", 9),)))), START)
    assert find_member(node, "z") is not None


def test_a_periodic_push_pull_names_no_responder():
    node, number, now = start_periodic_push_pull()
    node.receive_stream(StreamConnected(number), now)
    node.receive_stream(StreamData(number, stream(PushPull(False, (entry("b", 2),)))), now)
    assert node.drain_events()[-1].responder == ""


def finish_join(node: Node, to: Endpoint, *entries: PushNodeState) -> None:
    """Let the node join `to`, which answers with these entries."""
    node.join([to], START)
    ((number, _),) = take_stream_actions(node)
    node.receive_stream(StreamConnected(number), START)
    node.receive_stream(StreamData(number, stream(PushPull(True, entries))), START)


@pytest.mark.parametrize(
    ("entries", "responder"),
    [((entry("y", 8), entry("z", 9)), "z"), ((entry("x", 7), entry("y", 8)), "x"), ((), "")],
)
def test_the_responder_to_a_join_is_the_member_at_the_dialled_address_or_else_the_first(entries, responder):
    """A wesher node lists itself first."""
    node = make_node_with()
    finish_join(node, endpoint(9), *entries)
    assert node.drain_events()[-1].responder == responder


@pytest.mark.parametrize(
    ("before", "dialled", "at"),
    [(Dead(1, "b", "c"), 2, 9), (Dead(1, "b", "b"), 2, 9), (Dead(1, "b", "c"), 7, 2), (Suspect(1, "b", "c"), 2, 2)],
)
def test_a_gone_member_that_answers_a_join_at_its_old_address_gets_its_new_one_at_once(before, dialled, at):
    """A server keeps its private address when it learns its public one, so a probe would never find that silent."""
    node = make_node_with("b", "c")
    node.receive_datagram(sealed(before), endpoint(3), START)
    finish_join(node, endpoint(dialled), entry("b", 9, 2), entry("c", 3))
    assert find_member(node, "b").endpoint == endpoint(at)
    assert sum(isinstance(event, NameConflictDetected) for event in node.drain_events()) <= 1


def test_a_join_sends_all_members_and_merges_the_answer():
    """Then the stream is closed, and the join is reported as successful."""
    node, number = start_join()
    node.receive_stream(StreamConnected(number), START)
    mine = tuple(member.as_push_pull_entry() for member in node.members())
    assert take_stream_actions(node) == [(number, PushPull(True, mine))]
    node.receive_stream(StreamData(number, stream(PushPull(True, (entry("z", 9),)))), START)
    assert take_stream_actions(node) == [(number, "close")]
    assert node.drain_events() == [MemberJoined(find_member(node, "z")), PushPullFinished(endpoint(9), join=True)]


ME = endpoint(1)


@pytest.mark.covers("C-64")
@pytest.mark.parametrize(
    ("name", "at", "state", "is_reported"),
    [
        ("a", 7, NodeState.ALIVE, True),
        ("a", 7, NodeState.SUSPECT, True),
        ("a", 7, NodeState.DEAD, True),
        ("a", 7, NodeState.LEFT, False),
        ("a", 1, NodeState.ALIVE, False),  # this node itself
        ("A", 7, NodeState.ALIVE, False),
        ("z", 7, NodeState.ALIVE, False),
    ],
)
def test_the_answer_to_a_join_shows_another_node_with_the_same_name(name, at, state, is_reported):
    """Then the other side has that node in its table, and not this one."""
    node, number = start_join()
    assert node.me.endpoint == ME
    node.receive_stream(StreamConnected(number), START)
    listed = replace(entry(name, at), state=state)
    node.receive_stream(StreamData(number, stream(PushPull(True, (entry("b", 2), listed)))), START)
    (event,) = [event for event in node.drain_events() if isinstance(event, PushPullFinished)]
    assert event == PushPullFinished(endpoint(9), join=True, name_owner=endpoint(7) if is_reported else None)


@pytest.mark.parametrize("port", [PORT, 0])
def test_the_nodes_own_endpoint_in_another_form_is_no_other_node(port):
    """An IPv4 address can have 4 or 16 bytes. Port 0 means this node's own port."""
    node, number = start_join()
    node.receive_stream(StreamConnected(number), START)
    mapped = replace(entry("a", 1), addr=bytes(10) + b"\xff\xff" + ME.ip.packed, port=port)
    node.receive_stream(StreamData(number, stream(PushPull(True, (mapped,)))), START)
    assert PushPullFinished(endpoint(9), join=True) in node.drain_events()


def test_the_nodes_former_address_is_no_other_node():
    """A member that missed the change of address still has the old one."""
    node, number = start_join()
    node.change_address(endpoint(50).ip.packed, START)
    node.handle_timer(START + 3)
    node.receive_stream(StreamConnected(number), START + 3)
    node.receive_stream(StreamData(number, stream(PushPull(True, (entry("a", 1),)))), START + 3)
    assert PushPullFinished(endpoint(9), join=True) in node.drain_events()


def test_the_same_name_at_another_port_is_another_node():
    """Two nodes can run on one machine."""
    node, number = start_join()
    node.receive_stream(StreamConnected(number), START)
    node.receive_stream(StreamData(number, stream(PushPull(True, (replace(entry("a", 1), port=PORT + 1),)))), START)
    assert PushPullFinished(endpoint(9), join=True, name_owner=Endpoint(ME.ip, PORT + 1)) in node.drain_events()


def test_a_received_request_does_not_report_another_node_with_the_same_name():
    """The sender can be that node itself. Only answers show which node the other members have in their tables."""
    node = make_node_with("b")
    node.receive_stream(StreamAccepted(1), START)
    node.receive_stream(StreamData(1, stream(PushPull(True, (entry("a", 7),)))), START)
    assert not [event for event in node.drain_events() if isinstance(event, PushPullFinished)]


@pytest.mark.parametrize(
    ("answer", "failure"),
    [
        (stream(ErrorReply("boom")), "refused by the other side: 'boom'"),
        (stream(Ack(1)), "an unexpected message came back"),
        (stream(PushPull(True, ()), key=b"x" * 32), "answer could not be read: undecryptable"),
        (b"\x06", "answer could not be read: plaintext"),
    ],
)
def test_a_join_with_a_wrong_answer_fails_with_the_reason(answer, failure):
    """Nothing is merged."""
    node, number = start_join()
    node.receive_stream(StreamConnected(number), START)
    take_stream_actions(node)
    node.receive_stream(StreamData(number, answer), START)
    assert take_stream_actions(node) == [(number, "close")]
    (event,) = node.drain_events()
    assert (event.endpoint, event.join, event.failure[: len(failure)]) == (endpoint(9), True, failure)
    assert len(node.members()) == 2


@pytest.mark.parametrize(("reason", "failure"), [("refused", "refused"), ("", "closed before the exchange was over")])
def test_a_join_fails_if_its_stream_ends_early(reason, failure):
    """The stream can end before or after it is connected."""
    for connected in (False, True):
        node, number = start_join()
        if connected:
            node.receive_stream(StreamConnected(number), START)
        node.receive_stream(StreamEnded(number, reason), START)
        assert node.drain_events() == [
            PushPullFinished(endpoint(9), join=True, failure=failure, is_unreadable=connected)
        ]


@pytest.mark.parametrize(
    ("answer", "has_other_key"),
    [
        (encrypt_stream(encode(ErrorReply("no")), Keyring([b"\x99" * 32]), bytes(12)), True),
        (b"HTTP/1.1 302 Found\r\n", False),
        (b"\n<html>", False),  # begins like an encrypted stream
    ],
)
def test_only_an_encrypted_answer_shows_that_a_contact_has_another_key(answer, has_other_key):
    node, number = start_join()
    node.receive_stream(StreamConnected(number), START)
    node.receive_stream(StreamData(number, answer), START)
    (event,) = node.drain_events()
    assert (event.is_unreadable, event.has_other_key) == (True, has_other_key)


def test_a_stream_that_connects_too_late_is_closed():
    """The join has failed already. The caller does not need to know that."""
    node, number = start_join()
    node.handle_timer(START + LAN.stream_timeout)
    assert (number, "close") in take_stream_actions(node)
    assert PushPullFinished(endpoint(9), join=True, failure="no answer in time") in node.drain_events()
    node.receive_stream(StreamConnected(number), START + LAN.stream_timeout + 1)
    assert take_stream_actions(node) == [(number, "close")]
    assert node.drain_events() == []


def test_the_time_limit_for_an_answer_begins_when_the_stream_is_connected():
    """memberlist does the same."""
    node, number = start_join()
    node.receive_stream(StreamConnected(number), START + 9)
    node.handle_timer(START + 18.9)
    assert not any(isinstance(event, PushPullFinished) for event in node.drain_events())
    node.handle_timer(START + 19)
    assert (
        PushPullFinished(endpoint(9), join=True, failure="no answer in time", is_unreadable=True) in node.drain_events()
    )


def test_a_stream_without_a_complete_request_is_closed_in_time():
    """An attacker can connect, and send nothing or only half a message."""
    node = make_node_with()
    node.receive_stream(StreamAccepted(1), START)
    node.receive_stream(StreamAccepted(3), START)
    node.receive_stream(StreamData(3, b"\x0a\0\0"), START + 5)
    node.handle_timer(START + LAN.stream_timeout - 0.001)
    assert take_stream_actions(node) == []
    node.handle_timer(START + LAN.stream_timeout)
    assert take_stream_actions(node) == [(1, "close"), (3, "close")]


def test_accepted_streams_are_limited_and_the_oldest_one_is_closed_first():
    """A push/pull of a member takes milliseconds, so the oldest stream is most likely no member's."""
    node = make_node_with()
    for number in range(MAX_STREAMS):
        node.receive_stream(StreamAccepted(2 * number + 1), START + number / 1000)
    assert take_stream_actions(node) == []
    node.receive_stream(StreamAccepted(1001), START + 1)
    assert take_stream_actions(node) == [(1, "close")]
    node.receive_stream(StreamData(1001, stream(Ping(5, "a"))), START + 1)
    assert take_stream_actions(node) == [(1001, Ack(5)), (1001, "close")]
    node.receive_stream(StreamAccepted(1003), START + 1)
    assert take_stream_actions(node) == []
    assert node.counters == {"too many streams": 1}


def test_a_flood_of_accepted_streams_does_not_prevent_a_join():
    """Streams that this node dials have a limit of their own."""
    node = make_node_with()
    for number in range(MAX_STREAMS + 5):
        node.receive_stream(StreamAccepted(2 * number + 1), START)
    take_stream_actions(node)
    node.join([endpoint(9)], START)
    assert [to for _, to in take_stream_actions(node)] == [endpoint(9)]
    assert node.drain_events() == []


def test_incomplete_streams_cannot_fill_the_memory(monkeypatch):
    """A blob must be complete before its tag can be checked. So there is a limit for all buffered bytes together."""
    monkeypatch.setattr("wesher.agent.swim.streams.table.MAX_BUFFERED_BYTES", 1000)
    node = make_node_with()
    begun = b"\x0a\0\0\x10\0\x01"
    for number in (1, 3):
        node.receive_stream(StreamAccepted(number), START)
        node.receive_stream(StreamData(number, begun + bytes(494)), START)
    assert take_stream_actions(node) == []
    node.receive_stream(StreamData(1, b"\0"), START)
    assert take_stream_actions(node) == [(1, "close")]
    assert node.counters == {"too much buffered": 1}
    node.receive_stream(StreamData(3, bytes(400)), START)
    assert take_stream_actions(node) == []


def test_a_stream_may_only_be_as_long_as_a_full_mesh_needs():
    """All possible members with the longest entries fit.

    A longer stream is refused as soon as its announced length arrives.
    """
    node = make_node_with(config=replace(LAN, max_members=1000))
    meta = bytes(number % 256 for number in range(512))
    entries = tuple(
        PushNodeState(f"{number:0255}", bytes(16), PORT, meta, 1, NodeState.ALIVE) for number in range(1000)
    )
    largest = encrypt_stream(encode(PushPull(True, entries)), RING, bytes(12))
    assert [what for _, what in serve(node, largest)][-1] == "close"
    assert node.counters == {"too many members": 1}
    too_long = 256 * 1024 + 1000 * 1024 + 1
    node.receive_stream(StreamAccepted(3), START)
    node.receive_stream(StreamData(3, b"\x0a" + too_long.to_bytes(4, "big")), START)
    assert take_stream_actions(node)[-1] == (3, "close")
    assert node.counters["too_large"] == 1


def test_a_node_with_few_peers_can_join_a_mesh_of_a_thousand():
    """It keeps only as many members as it may. But it can read a push/pull with all of them."""
    node = make_node_with(config=replace(LAN, max_members=21))
    meta = bytes(number % 256 for number in range(120))  # longer than any metadata in use
    entries = tuple(
        PushNodeState(f"node{n:060}", bytes([10, 0, n // 256, n % 256]), PORT, meta, 1, NodeState.ALIVE)
        for n in range(1, 1000)
    )
    serve(node, encrypt_stream(encode(PushPull(True, entries)), RING, bytes(12)))
    assert len(node.members()) == 21
    assert "too_large" not in node.counters


def test_a_join_beyond_the_limit_of_streams_is_reported_as_failed():
    """Otherwise the caller would wait for ever."""
    node = make_node_with()
    contacts = [endpoint(number) for number in range(1, MAX_STREAMS + 4)]
    node.join(contacts, START)
    assert [event.endpoint for event in node.drain_events()] == contacts[-3:]
    assert len(take_stream_actions(node)) == MAX_STREAMS
    assert node.counters == {"too many streams": 3}


def test_a_stream_ping_beyond_the_limit_is_skipped_and_counted():
    """The probe continues without it."""
    node = make_node_with("b")
    node.join([endpoint(9)] * MAX_STREAMS, START)
    while not take_messages(node, Ping):
        now = node.get_timer()
        node.handle_timer(now)
    node.handle_timer(now + LAN.probe_timeout)
    assert take_stream_actions(node) == []
    assert node.counters == {"too many streams": 1}
    node.handle_timer(now + LAN.probe_interval)
    assert find_member(node, "b").state is NodeState.SUSPECT


# --- keys

OTHER = b"\x0f" * 32
RECORD = KeyRecord(OTHER, 216_000_000, 3600, KeyPhase.INSTALLED)


def take_push_pulls(node: Node, keys: list[bytes]) -> list[tuple[bytes, PushPull]]:
    """Return the push/pulls that the node sends over streams, each with the one of `keys` that decrypts it."""
    found = []
    for action in node.drain_actions():
        if isinstance(action, SendStream):
            reader = StreamReader(Keyring(keys))
            message = reader.feed(action.data)
            assert isinstance(message, PushPull)
            found.append((reader.key, message))
    return found


@pytest.mark.parametrize("key", [KEY, OTHER])
def test_a_push_pull_is_answered_with_the_key_of_the_request(key):
    """A member that was away during a key rotation has no other key. It learns the new one from the answer."""
    node = make_node_with("b")
    node.set_keys([OTHER, KEY], [RECORD])
    node.receive_stream(StreamAccepted(1), START)
    node.receive_stream(StreamData(1, stream(PushPull(True, (entry("z", 9),)), key)), START)
    ((answer_key, answer),) = take_push_pulls(node, [OTHER, KEY])
    assert answer_key == key
    assert decode_extensions(answer.user_state) == (RECORD,)


def test_a_stream_ping_is_answered_with_the_key_of_the_request():
    """The sender may have no other key."""
    node = make_node_with("b")
    node.set_keys([OTHER, KEY], [])
    node.receive_stream(StreamAccepted(1), START)
    node.receive_stream(StreamData(1, stream(Ping(7, "a", b"", 0, ""), KEY)), START)
    (action,) = [action for action in node.drain_actions() if isinstance(action, SendStream)]
    reader = StreamReader(Keyring([OTHER, KEY]))
    assert reader.feed(action.data) == Ack(7)
    assert reader.key == KEY
    assert node.drain_events() == []


@pytest.mark.parametrize(("selected", "expected"), [(None, OTHER), (KEY, KEY), (OTHER, OTHER)])
def test_a_join_is_encrypted_with_the_selected_key(selected, expected):
    """The default is the primary key. Another key is for a contact that may have missed a key rotation."""
    node = make_node_with("b")
    node.set_keys([OTHER, KEY], [])
    node.drain_actions()
    node.join([endpoint(9)], START, key=selected)
    ((number, _),) = take_stream_actions(node)
    node.receive_stream(StreamConnected(number), START)
    ((actual, _),) = take_push_pulls(node, [OTHER, KEY])
    assert actual == expected


def test_a_key_record_is_gossiped_once_and_again_after_a_change():
    """Members that gossip misses get the record with a push/pull."""
    node = make_node_with("b")
    node.set_keys([KEY, OTHER], [RECORD])
    assert take_broadcasts(node) == [encode(UserMessage(encode_extensions([RECORD])))]
    node.set_keys([KEY, OTHER], [RECORD])
    assert take_broadcasts(node) == []
    used = replace(RECORD, phase=KeyPhase.USED)
    node.set_keys([OTHER, KEY], [used])
    assert take_broadcasts(node) == [encode(UserMessage(encode_extensions([used])))]


def test_the_record_of_a_removed_key_is_no_longer_gossiped():
    """Without other members to send it to, it would stay in the queue for ever."""
    node = make_node_with("b")
    node.set_keys([KEY, OTHER], [RECORD])
    node.set_keys([KEY], [])
    assert take_broadcasts(node) == []


def test_an_extension_message_of_a_newer_version_is_counted():
    """It has no other effect."""
    node = make_node_with("b")
    node.receive_datagram(sealed(UserMessage(encode_extensions([UnknownExtension(99, b"new")]))), endpoint(2), START)
    assert node.drain_events() == []
    assert node.counters == {"word of a newer version": 1}


def test_a_received_key_record_is_reported_but_the_keyring_stays_the_same():
    """The agent decides which keys are used."""
    node = make_node_with("b")
    node.receive_datagram(sealed(UserMessage(encode_extensions([RECORD]))), endpoint(2), START)
    assert node.drain_events() == [KeyRecordReceived(RECORD)]
    serve(node, stream(PushPull(False, (), encode_extensions([RECORD]))))
    assert KeyRecordReceived(RECORD) in node.drain_events()
    assert node.keyring.keys() == (KEY,)


def test_a_push_pull_that_shares_a_suspicion_confirms_it():
    node = make_node_with(*"bcde")
    node.receive_datagram(sealed(Suspect(1, "b", "c")), endpoint(3), START)
    take_broadcasts(node)
    node.receive_stream(StreamAccepted(7), START)
    node.receive_stream(StreamData(7, stream(PushPull(False, (entry("b", 2, 1, NodeState.SUSPECT),)))), START)
    assert take_broadcasts(node) == [encode(Suspect(1, "b", "a"))]
