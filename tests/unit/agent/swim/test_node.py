"""A single node: the content, size and recipients of its packets, its timers, and its reaction to any input."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from itertools import pairwise
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.agent.swim.single_node import (
    HERE,
    LAN,
    RING,
    STRANGER,
    alive,
    discard_output,
    entry,
    make_node_with,
    sealed,
    stream,
    take_messages,
    take_packets,
    take_stream_actions,
    wait_for_ping,
)
from tests.unit.agent.swim.virtual_network import PORT, START, TODAY, endpoint, make_node
from wesher.agent.swim.io import Connect, SendDatagram, StreamAccepted, StreamConnected, StreamData, StreamEnded
from wesher.agent.swim.node import Node
from wesher.common.wire.codec import encode
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.messages import (
    Ack,
    Alive,
    Dead,
    IndirectPing,
    Message,
    Nack,
    NodeState,
    Ping,
    PushPull,
    Suspect,
    UserMessage,
)
from wesher.common.wire.packet import encrypt_packet

# --- its packets


def test_a_ping_has_waiting_messages_in_the_same_packet():
    """It has as many as fit. An answer has none (probing/test_node_pings.py)."""
    node = make_node_with("b")
    node.receive_datagram(sealed(alive("b", 2, incarnation=2)), endpoint(2), START)
    node._prober.probe_next(START)
    ((_, messages),) = take_packets(node)
    assert [type(message) for message in messages] == [Ping, Alive]


def test_no_packet_exceeds_1400_bytes():
    """This holds for gossip and pings, with many long messages in the queue.

    In the end, the queue is empty.
    """
    node = make_node_with("b", "c")
    for number in range(120):
        announcement = alive(f"node-{number:03}-{'x' * (number * 2)}", 10 + number, meta=b"m" * (number * 4))
        node.receive_datagram(sealed(announcement), STRANGER, START)
    sizes = []
    now = START
    while node.queued_broadcasts:
        now = node.get_timer()
        node.handle_timer(now)
        sizes += [len(action.data) for action in node.drain_actions() if isinstance(action, SendDatagram)]
    assert 1300 < max(sizes) <= 1400


def test_a_packet_with_many_short_messages_can_be_read_by_old_go_nodes():
    """They misread compounds of more than 127 parts. Here all names have one letter."""
    node = make_node_with("b")
    for letter in range(0x21, 0x7F):
        name = chr(letter)
        if name not in ("a", "b"):
            node.receive_datagram(sealed(alive(name, letter)), STRANGER, START)
            node.receive_datagram(sealed(Suspect(1, name, "")), STRANGER, START)
    node.handle_timer(START + 1)
    counts = [len(messages) for _, messages in take_packets(node)]
    assert 40 < max(counts) <= 127


# --- its timers


def get_gossip_recipients(node: Node, now: float) -> set[Endpoint]:
    """Announce a new member. Return the endpoints to which the node sends that in its next gossip round."""
    while node.get_timer() <= now:
        node.handle_timer(node.get_timer())
    discard_output(node)
    node.receive_datagram(sealed(alive("news", 99, int(now))), STRANGER, now)
    node.handle_timer(now + LAN.gossip_interval)
    return {to for to, messages in take_packets(node) if not any(isinstance(m, (Ping, IndirectPing)) for m in messages)}


@pytest.mark.covers("C-11")
def test_dead_and_left_members_still_get_messages_for_a_while():
    """If they are alive, they can refute their death."""
    node = make_node_with("b", "c", "d", config=replace(LAN, gossip_nodes=9, probe_interval=1e6), has_go_members=False)
    node.receive_datagram(sealed(Dead(1, "b", "x"), Dead(1, "c", "c"), Suspect(1, "d", "x")), STRANGER, START)
    newcomer, everybody = endpoint(99), {endpoint(2), endpoint(3), endpoint(4)}
    assert get_gossip_recipients(node, START + 3) - {newcomer} == everybody
    assert get_gossip_recipients(node, START + LAN.gossip_to_the_dead - 1) - {newcomer} == everybody
    assert get_gossip_recipients(node, START + LAN.gossip_to_the_dead + 1) - {newcomer} == {endpoint(4)}


def test_a_go_node_that_has_left_gets_no_messages():
    """If it is just restarting, it would overlook the members in them."""
    node = make_node_with("b", config=replace(LAN, probe_interval=1e6), has_go_members=True)
    node.receive_datagram(sealed(Dead(1, "b", "b")), STRANGER, START)
    assert endpoint(2) not in get_gossip_recipients(node, START + 3)


def test_one_left_member_at_a_time_gets_messages_in_addition_to_the_live_members():
    """Its packets do not count for the retransmit limit. So live members get each message as often as before."""
    node = make_node_with("b", "c", "d", config=replace(LAN, gossip_nodes=1, probe_interval=1e6), has_go_members=False)
    node.receive_datagram(sealed(Dead(1, "b", "b"), Dead(1, "c", "c")), STRANGER, START)
    packets = Counter()
    for tick in range(1, 9):
        node.handle_timer(START + tick * LAN.gossip_interval)
        packets.update(action.to for action in node.drain_actions())
    assert packets[endpoint(4)] == 4
    assert packets[endpoint(2)] + packets[endpoint(3)] == 4


def test_dead_and_left_members_are_forgotten_at_the_end_of_a_probe_round():
    """This happens after the time in which they still get messages."""
    node = make_node_with("b", "c", "d")
    node.receive_datagram(sealed(Dead(1, "b", "x"), Dead(1, "c", "c")), STRANGER, START)
    while node.get_timer() <= START + LAN.gossip_to_the_dead:
        node.handle_timer(node.get_timer())
    assert {member.name for member in node.members()} >= {"a", "b", "c"}
    while node.get_timer() <= START + LAN.gossip_to_the_dead + 6:  # time for two probe rounds
        node.handle_timer(node.get_timer())
    assert not {member.name for member in node.members()} & {"b", "c"}


@pytest.mark.parametrize(("others", "factor"), [(31, 1), (32, 2), (64, 3)])
def test_push_pulls_become_rarer_in_a_large_mesh(others, factor):
    """The interval is doubled from 33 members on, and tripled from 65 on. The first push/pull is not delayed."""
    node = make_node_with(*(f"n{number}" for number in range(others)), config=replace(LAN, probe_interval=1e6))
    dialled = []
    while len(dialled) < 3:
        now = node.get_timer()
        node.handle_timer(now)
        dialled += [now for action in node.drain_actions() if isinstance(action, Connect)]
    assert dialled[0] - START <= 2 * LAN.push_pull_interval
    gaps = [later - earlier for earlier, later in pairwise(dialled)]
    assert gaps == pytest.approx([factor * LAN.push_pull_interval] * 2)


def test_missed_gossip_rounds_and_probes_are_not_made_up_for():
    """After a pause of a minute, the node sends one ping and one round of gossip. Then it continues as before."""
    node = make_node_with("b", "c")
    node.receive_datagram(sealed(alive("d", 4)), STRANGER, START)
    late = START + 60
    node.handle_timer(late)
    sent = list(take_packets(node))
    assert sum(isinstance(message, Ping) for _, messages in sent for message in messages) == 1
    assert sum(alive("d", 4) in messages for _, messages in sent) <= LAN.gossip_nodes + 1
    assert node.get_timer() > late
    assert wait_for_ping(node, late)[0] == pytest.approx(late + LAN.probe_interval)


# --- bad datagrams


@pytest.mark.parametrize(
    ("data", "code"),
    [
        (b"", "empty"),
        (encode(Ping(1, "a")), "encryption_version"),  # its type 0 looks like encryption version 0
        (encode(Ack(1)), "plaintext"),
        (b"\xf4\x04blue", "label"),
        (encrypt_packet([encode(Ping(1, "a"))], Keyring([b"x" * 32]), bytes(12)), "undecryptable"),
        (encrypt_packet([b"\x06\x80"], RING, bytes(12)), "unsupported_type"),
        (encrypt_packet([b"\x04\xc1"], RING, bytes(12)), "malformed"),
    ],
)
def test_a_bad_datagram_is_only_counted(data, code):
    """There is no answer, no event and no exception."""
    node = make_node_with("b")
    node.receive_datagram(data, STRANGER, START)
    assert node.counters == {code: 1}
    assert node.drain_actions() == []
    assert node.drain_events() == []


def test_only_the_damaged_part_of_a_datagram_is_dropped():
    """The other messages count."""
    node = make_node_with()
    data = encrypt_packet([encode(Ping(1, "a")), b"\x04\xc1", encode(Ping(2, "a"))], RING, bytes(12))
    node.receive_datagram(data, STRANGER, START)
    assert [message for _, message in take_messages(node, Ack)] == [Ack(1), Ack(2)]
    assert node.counters == {"malformed": 1}


def test_user_messages_of_other_applications_are_counted():
    node = make_node_with()
    node.receive_datagram(sealed(UserMessage(b"hello")), STRANGER, START)
    assert node.counters == {"user message": 1}


# --- long runs and any input


def test_a_node_without_other_members_sends_nothing():
    """Here it runs for ten minutes. It stays alive and healthy."""
    node = make_node("a", HERE)
    now = START
    while now < START + 600:
        now = node.get_timer()
        node.handle_timer(now)
        assert node.drain_actions() == []
        assert node.drain_events() == []
    assert (node.me.state, node.me.incarnation, node.health_score) == (NodeState.ALIVE, 1, 0)
    assert node.counters == {}


def test_a_node_that_has_left_does_not_forget_itself():
    """It forgets other members that have left after a while."""
    node = make_node("a", HERE)
    node.receive_datagram(sealed(alive("b", 2)), STRANGER, START)
    node.leave(START)
    now = START
    while now < START + 120:
        now = node.get_timer()
        node.handle_timer(now)
    assert node.me.state is NodeState.LEFT


names = st.sampled_from(["a", "b", "c", "d", "stranger"])
incarnations = st.integers(0, 5) | st.just(TODAY) | st.just((1 << 32) - 1)
messages = st.one_of(
    st.builds(Ping, st.integers(0, 9), names),
    st.builds(Ack, st.integers(0, 9)),
    st.builds(Nack, st.integers(0, 9)),
    st.builds(Suspect, incarnations, names, names),
    st.builds(Dead, incarnations, names, names),
    st.builds(lambda n, i, m, e: alive(n, e, i, m), names, incarnations, st.binary(max_size=3), st.integers(1, 6)),
    st.builds(IndirectPing, st.integers(0, 9), st.just(endpoint(2).ip.packed), st.just(PORT), names, st.booleans()),
)
inputs = st.one_of(
    st.tuples(st.just("datagram"), st.lists(messages, min_size=1, max_size=4)),
    st.tuples(st.just("wait"), st.floats(0, 40)),
    st.tuples(st.just("early"), st.floats(0, 1)),
    st.tuples(st.just("accept"), st.integers(0, 3)),
    st.tuples(st.just("end"), st.integers(0, 9)),
    st.tuples(st.just("connected"), st.integers(0, 9)),
    st.tuples(st.just("stream"), st.binary(max_size=20)),
    st.tuples(st.just("join"), st.integers(1, 5)),
    st.tuples(st.just("leave"), st.none()),
    st.tuples(st.just("meta"), st.binary(max_size=4)),
)


def with_matching_number(message: Message, first: int) -> Message:
    """Return the message. If it is an ack or a nack, its number may belong to a ping that the node has sent."""
    is_answer = isinstance(message, (Ack, Nack))
    return replace(message, seq_no=(first + message.seq_no) % (1 << 32)) if is_answer else message


def check_early_timer_does_nothing(node: Node, now: float, fraction: float) -> None:
    """Call the timer after this fraction of the time until it is due, but always before that."""
    node.drain_actions()
    deadline = node.get_timer()
    if deadline > now:
        node.handle_timer(now + fraction * (deadline - now) * 0.999)
        assert (node.drain_actions(), node.get_timer()) == ([], deadline)


@given(st.integers(0, 2**32), st.lists(inputs, max_size=40))
def test_no_input_stops_the_timers_or_changes_the_nodes_identity(seed, steps):
    """After a timer, the next one is later. A call before that does nothing. No input raises an exception.

    The node keeps its entry in the table, with its own address. It is alive unless it leaves.
    """
    node = make_node("a", HERE, rng=Random(seed))
    first = node._prober._first_seq_no
    now = START
    is_leaving = False

    for kind, value in steps:
        match kind:
            case "datagram":
                received = [with_matching_number(message, first) for message in value]
                node.receive_datagram(sealed(*received), STRANGER, now)
            case "wait":
                now += value
                node.handle_timer(now)
                assert node.get_timer() > now
            case "early":
                check_early_timer_does_nothing(node, now, value)
            case "accept":
                node.receive_stream(StreamAccepted(2 * value + 1), now)
            case "end":
                node.receive_stream(StreamEnded(value, "broke"), now)
            case "connected":
                node.receive_stream(StreamConnected(value), now)
            case "stream":
                node.receive_stream(StreamData(1, value), now)
            case "join":
                node.join([endpoint(value)], now)
            case "leave":
                node.leave(now)
                is_leaving = True
            case "meta":
                node.update_meta(value)

        assert node.me.state is (NodeState.LEFT if is_leaving else NodeState.ALIVE)
        assert node.me.endpoint == HERE
        assert {n.name for n in node.members() if n.state is NodeState.SUSPECT} == set(node._membership._suspicions)


@pytest.mark.parametrize(("known", "told", "repeated"), [((), 99, 99), ((), 100, 0), (("b",), 150, 150)])
def test_only_a_lone_node_keeps_the_members_of_a_large_mesh_to_itself(known, told, repeated):
    """A node that knows others may be the link between two meshes."""
    node = make_node_with(*known)
    node.join([endpoint(9)], START)
    ((number, _),) = take_stream_actions(node)
    answer = PushPull(True, tuple(entry(f"n{at}", at) for at in range(9, 9 + told)))
    node.receive_stream(StreamConnected(number), START)
    node.receive_stream(StreamData(number, stream(answer)), START)
    assert (len(node.get_live_others()), node.queued_broadcasts) == (len(known) + told, repeated)


def test_only_the_entries_of_a_push_pull_that_are_news_are_checked():
    """A check can cost a signature, and in a quiet mesh there is no news at all."""
    checked = []
    node = make_node_with("b", "c", is_admitted=lambda name, _: not checked.append(name))
    checked.clear()
    entries = (entry("b", 2), entry("c", 3, 2))
    node.receive_stream(StreamAccepted(1), START)
    node.receive_stream(StreamData(1, stream(PushPull(False, entries))), START)
    assert set(checked) == {"c"}
