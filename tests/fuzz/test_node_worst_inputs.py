"""Bombs against a whole node: its memory, the packets that it sends, and its answers.

tests/unit/common/wire/test_wire_bounds.py has the limits of a single packet or stream. These tests have the limits for
everything that can happen at the same time.
"""

from __future__ import annotations

import gc
import tracemalloc
from collections.abc import Iterator

import pytest

from tests.lab.compression import compress_message
from tests.unit.agent.swim.single_node import (
    RING,
    STRANGER,
    alive,
    discard_output,
    make_node_with,
    sealed,
    stream,
    take_messages,
)
from tests.unit.agent.swim.virtual_network import PORT, START, endpoint
from tests.unit.common.wire.cost import measure_memory
from tests.unit.common.wire.worst_inputs import PACKETS, STREAMS, compound, push_pull, struct
from wesher.agent.swim.event import PushPullFinished
from wesher.agent.swim.io import CloseStream, Connect, SendDatagram, StreamAccepted, StreamConnected, StreamData
from wesher.agent.swim.node import MAX_PINGS_PER_PACKET, Node
from wesher.agent.swim.streams.table import BASE_STREAM_BYTES, MAX_BUFFERED_BYTES, MAX_STREAMS, STREAM_BYTES_PER_MEMBER
from wesher.common.wire.codec import encode
from wesher.common.wire.limits import MAX_PUSH_PULL_NODES, VSN
from wesher.common.wire.messages import Ack, Dead, Ping

MIB = 1 << 20
PIECE = bytes(64 * 1024)


def get_longest_stream(node: Node) -> int:
    """Return the length of the longest stream that the node reads, in bytes."""
    return BASE_STREAM_BYTES + STREAM_BYTES_PER_MEMBER * node.config.max_members


def make_stream_start(size: int) -> bytes:
    """Return the beginning of a stream: the length of its blob, and the first byte of the blob."""
    return b"\x0a" + size.to_bytes(4, "big") + b"\x01"


def still_answers(node: Node) -> bool:
    """Return whether the node acks a ping."""
    node.receive_datagram(sealed(Ping(77, "a")), STRANGER, START)
    return (STRANGER, Ack(77)) in take_messages(node, Ack)


def take_closed_streams(node: Node) -> set[int]:
    """Return the streams that the node closes."""
    return {action.stream for action in node.drain_actions() if isinstance(action, CloseStream)}


def send_pieces(node: Node, numbers: range, pieces: int) -> Iterator[int]:
    """Send pieces into the streams in turn. Yield the streams that the node closes."""
    for _ in range(pieces):
        for number in numbers:
            node.receive_stream(StreamData(number, PIECE), START)
            yield from take_closed_streams(node)


@pytest.mark.covers("C-26")
@pytest.mark.parametrize("bomb", PACKETS)
def test_a_node_survives_every_datagram(bomb):
    """The node sends only a few packets because of it, and acks the next ping."""
    node = make_node_with("b", "c")
    node.receive_datagram(RING.encrypt(PACKETS[bomb], b"", bytes(12)), STRANGER, START)
    assert len(node.drain_actions()) <= MAX_PINGS_PER_PACKET
    assert still_answers(node)


@pytest.mark.parametrize("bomb", STREAMS)
def test_a_node_survives_every_stream(bomb):
    """The node closes the stream, and acks the next ping."""
    node = make_node_with("b", "c")
    plain = STREAMS[bomb](256 * 1024)
    head = b"\x0a" + (len(plain) + 29).to_bytes(4, "big")
    node.receive_stream(StreamAccepted(1), START)
    node.receive_stream(StreamData(1, head + RING.encrypt(plain, head, bytes(12))), START)
    assert take_closed_streams(node) == {1}
    assert still_answers(node)


def test_the_longest_stream_of_bad_entries_needs_at_most_seven_times_its_size():
    """wesher/common/wire/limits.py has this limit. It includes the memory of the node itself."""
    node = make_node_with()
    plain = STREAMS["entries without an address"](get_longest_stream(node))
    head = b"\x0a" + (len(plain) + 29).to_bytes(4, "big")
    data = head + RING.encrypt(plain, head, bytes(12))
    node.receive_stream(StreamAccepted(1), START)
    memory = measure_memory(lambda: node.receive_stream(StreamData(1, data), START))
    print(f"{len(data)} bytes cost {memory / MIB:.1f} MiB")
    assert node.counters["bad_address"] == MAX_PUSH_PULL_NODES
    assert memory <= 7 * get_longest_stream(node) + 4 * MIB


@pytest.mark.covers("T-57")
def test_incomplete_streams_stay_within_their_memory_limit():
    """Hundreds of connections announce the longest stream, and send most of it."""
    node = make_node_with()
    gc.collect()
    tracemalloc.start()
    for number in range(1, 800, 2):
        node.receive_stream(StreamAccepted(number), START)
        node.receive_stream(StreamData(number, make_stream_start(get_longest_stream(node))), START)
    gone = take_closed_streams(node)
    assert gone == set(range(1, 800 - 2 * MAX_STREAMS, 2))  # the oldest streams
    gone |= set(send_pieces(node, range(801 - 2 * MAX_STREAMS, 800, 2), 20))
    allocated, peak = tracemalloc.get_traced_memory()
    print(f"{400 - len(gone)} streams left, {allocated / MIB:.1f} MiB held, {peak / MIB:.1f} MiB at most")
    assert peak <= 9 / 8 * MAX_BUFFERED_BYTES + 4 * MIB
    assert node.counters["too much buffered"] > 50
    assert still_answers(node)
    node.handle_timer(START + node.config.stream_timeout)
    node.drain_actions()
    gc.collect()
    after, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert after <= MIB


def test_hundreds_of_streams_with_half_a_header_need_almost_no_memory():
    """Each of them has three bytes. The number of open streams is limited."""
    node = make_node_with()

    def open_streams() -> None:
        for number in range(1, 1000, 2):
            node.receive_stream(StreamAccepted(number), START)
            node.receive_stream(StreamData(number, b"\x0a\0\0"), START)

    assert measure_memory(open_streams) <= MIB
    assert len(take_closed_streams(node)) == 500 - MAX_STREAMS
    assert still_answers(node)


def test_streams_that_the_node_has_dialled_cannot_fill_its_memory():
    """The contacts answer with the longest stream, and never finish it. So the fullest stream fails with a reason."""
    node = make_node_with()
    node.join([endpoint(number) for number in range(2, 102)], START)
    numbers = [action.stream for action in node.drain_actions() if isinstance(action, Connect)]
    assert len(numbers) == 100
    for number in numbers:
        node.receive_stream(StreamConnected(number), START)
        node.receive_stream(StreamData(number, make_stream_start(get_longest_stream(node))), START)
    node.drain_actions()
    gone = set(send_pieces(node, range(numbers[0], numbers[-1] + 1, 2), 20))
    failed = [event.failure for event in node.drain_events() if isinstance(event, PushPullFinished)]
    assert len(failed) == len(gone) > 30
    assert set(failed) == {"too much is buffered"}
    assert sum(node._stream_table[number].reader.buffered_bytes for number in set(numbers) - gone) <= MAX_BUFFERED_BYTES


def test_single_bytes_do_not_keep_a_stream_open():
    """The time limit is for the whole stream."""
    node = make_node_with()
    node.receive_stream(StreamAccepted(1), START)
    node.receive_stream(StreamData(1, make_stream_start(1000)), START)
    seconds = int(node.config.stream_timeout)
    for second in range(seconds):
        node.receive_stream(StreamData(1, b"\0"), START + second)
        node.handle_timer(START + second)
        assert 1 not in take_closed_streams(node)
    node.handle_timer(START + seconds)
    assert 1 in take_closed_streams(node)


def test_a_push_pull_that_announces_two_billion_entries_needs_almost_no_memory():
    """No memory is reserved for the announced number."""
    node = make_node_with()
    node.receive_stream(StreamAccepted(1), START)
    data = stream(push_pull([], count=1 << 31))
    assert measure_memory(lambda: node.receive_stream(StreamData(1, data), START)) <= MIB // 2
    assert node.counters == {"too_many": 1}


@pytest.mark.parametrize("over", ["packet", "stream"])
def test_one_packet_or_stream_causes_only_one_reply_to_a_member(over):
    """Compressed, hundreds of announcements need little space.

    Earlier, a packet of 3 KB caused 450 replies, and a stream caused more.
    """
    node = make_node_with("b")
    node.receive_datagram(sealed(Dead(1, "b", "b")), endpoint(2), START)
    discard_output(node)
    if over == "packet":
        parts = [encode(alive("b", 2, 1, b"%d" % number)) for number in range(200)]
        plain = compress_message(compound(parts))
        node.receive_datagram(RING.encrypt(plain, b"", bytes(12)), endpoint(9), START)
    else:
        fields = {"Name": b"b", "Addr": endpoint(2).ip.packed, "Port": PORT, "Incarnation": 1, "State": 0, "Vsn": VSN}
        node.receive_stream(StreamAccepted(1), START)
        entries = [struct(fields | {"Meta": b"%d" % number}) for number in range(2000)]
        node.receive_stream(StreamData(1, stream(push_pull(entries))), START)
    sent = [action for action in node.drain_actions() if isinstance(action, SendDatagram)]
    assert [action.to for action in sent] == [endpoint(2)]
    node.receive_datagram(sealed(alive("b", 2, 1, b"new")), endpoint(9), START + 1)
    assert take_messages(node, Dead) == [(endpoint(2), Dead(1, "b", "b"))]
