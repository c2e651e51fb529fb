"""The probes of a node: ping, relays, stream ping and result, and how each result changes the health score."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from tests.unit.agent.swim.single_node import (
    HERE,
    LAN,
    RING,
    STRANGER,
    alive,
    discard_output,
    find_member,
    make_indirect_ping,
    make_node_with,
    sealed,
    stream,
    take_messages,
    take_packets,
    wait_for_ping,
)
from tests.unit.agent.swim.virtual_network import KEY, PORT, START, endpoint, make_node
from wesher.agent.swim.event import MemberSuspected, PingMissed, PingsMissed
from wesher.agent.swim.io import CloseStream, Connect, SendDatagram, SendStream, StreamConnected, StreamData
from wesher.agent.swim.node import Node
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.messages import Ack, Dead, IndirectPing, Nack, NodeState, Ping, Suspect
from wesher.common.wire.packet import decrypt_packet
from wesher.common.wire.stream import StreamReader

OTHER_KEY = b"\x99" * 32


def test_a_probe_names_its_target_and_its_source():
    """Go nodes send the ack to the address in the source fields."""
    node = make_node_with("b")
    _, to, ping = wait_for_ping(node)
    assert to == endpoint(2)
    assert ping == Ping(ping.seq_no, "b", HERE.ip.packed, PORT, "a")


def test_an_ack_ends_a_probe_and_its_round_trip_is_recorded():
    """No relay is asked."""
    node = make_node_with("b", "c")
    now, to, ping = wait_for_ping(node)
    node.receive_datagram(sealed(Ack(ping.seq_no)), to, now + 0.25)
    assert node.round_trips == {ping.node: pytest.approx(0.25)}
    node.handle_timer(now + LAN.probe_timeout)
    assert take_messages(node, IndirectPing) == []


def test_a_late_ack_ends_the_probe_but_gives_no_round_trip():
    """It may have come through a relay."""
    node = make_node_with("b", "c")
    now, to, ping = wait_for_ping(node)
    node.handle_timer(now + LAN.probe_timeout)
    node.receive_datagram(sealed(Ack(ping.seq_no)), to, now + 0.75)
    assert node.round_trips == {}
    node.handle_timer(now + LAN.probe_interval)
    assert find_member(node, ping.node).state is NodeState.ALIVE


def count_missed_pings(node: Node, rounds: int, outcome) -> dict[str, int]:
    """Probe b so many times. Return the number of pings in a row that it has missed.

    `outcome` is called when relays are asked.
    """
    for _ in range(rounds):
        now, _, ping = wait_for_ping(node)
        node.handle_timer(now + LAN.probe_timeout)
        outcome(node, ping, now + 0.75)
        node.handle_timer(now + LAN.probe_interval)
    return dict(node.missed_pings)


def ack_from(source: Endpoint):
    """Return an outcome: a late ack that comes from `source`."""
    return lambda node, ping, now: node.receive_datagram(sealed(Ack(ping.seq_no)), source, now)


def ack_over_a_stream(node: Node, ping: Ping, now: float) -> None:
    """Answer only the stream ping."""
    (dialled,) = [action for action in node.drain_actions() if isinstance(action, Connect)]
    node.receive_stream(StreamConnected(dialled.stream), now)
    node.receive_stream(StreamData(dialled.stream, stream(Ack(ping.seq_no))), now)


def test_missed_pings_of_a_live_member_are_counted_until_one_is_acked():
    """Only relays or a stream reach the member, because UDP between the two nodes does not get through."""
    node = make_node_with("b")
    assert count_missed_pings(node, 1, ack_over_a_stream) == {"b": 1}
    assert count_missed_pings(node, 2, ack_from(endpoint(9))) == {"b": 3}
    assert find_member(node, "b").state is NodeState.ALIVE
    assert count_missed_pings(node, 1, ack_from(endpoint(2))) == {}
    assert count_missed_pings(node, 1, ack_from(endpoint(9))) == {"b": 1}
    now, _, ping = wait_for_ping(node)
    node.receive_datagram(sealed(Ack(ping.seq_no)), STRANGER, now + 0.25)
    assert node.missed_pings == {}


def test_only_the_first_missed_ping_in_a_row_is_reported_with_the_members_name():
    node = make_node_with("b")
    reports = []
    for source in (2, 9, 9, 9):
        count_missed_pings(node, 1, ack_from(endpoint(source)))
        reports.append(PingMissed("b") in node.drain_events())
    assert reports == [False, True, False, False]


def test_a_failed_probe_is_not_reported_as_a_missed_ping():
    """The reports are for members that others still reach."""
    for missed in (1, 2):
        node = make_node_with("b")
        node.missed_pings["b"] = missed
        count_missed_pings(node, 1, lambda node, ping, now: None)
        assert [type(event) for event in node.drain_events()] == [MemberSuspected]


def test_the_second_missed_ping_in_a_row_is_reported():
    """The node may have another public address. Further pings prove nothing more, because a port can be closed."""
    node = make_node_with("b")
    reports = []
    for _ in range(4):
        count_missed_pings(node, 1, ack_from(endpoint(9)))
        reports.append(PingsMissed() in node.drain_events())
    assert reports == [False, True, False, False]


@pytest.mark.parametrize(("missed", "is_informed"), [(1, False), (2, True), (3, False)])
def test_a_hidden_member_that_only_others_reach_must_open_its_tunnel_again(missed, is_informed):
    """Its router has another address. After the second missed ping, the answer to its own ping has a suspicion."""
    node = make_node_with("b")
    count_missed_pings(node, missed, ack_from(endpoint(9)))
    discard_output(node)
    node.receive_datagram(sealed(Ping(7, "a", source_node="b")), STRANGER, START)
    suspicions = [(STRANGER, Suspect(1, "b", "a"))] if is_informed else []
    assert take_messages(node, Ack, Suspect) == [(STRANGER, Ack(7)), *suspicions]


def test_a_late_ack_for_a_forgotten_member_leaves_no_data():
    """Such data would stay for ever."""
    node = make_node_with("b")
    now, _, ping = wait_for_ping(node)
    node.handle_timer(now + LAN.probe_timeout)
    node.receive_datagram(sealed(Dead(1, "b", "b")), endpoint(2), now + 0.6)
    node.forget("b", now + 0.6)
    assert find_member(node, "b") is None
    node.receive_datagram(sealed(Ack(ping.seq_no)), endpoint(2), now + 0.75)
    assert node.missed_pings == {}


def test_missed_pings_are_removed_when_an_operator_forgets_the_member():
    node = make_node_with("b")
    assert count_missed_pings(node, 1, ack_from(endpoint(9))) == {"b": 1}
    now = node.get_timer()
    node.receive_datagram(sealed(Dead(1, "b", "b")), endpoint(2), now)
    node.forget("b", now)
    assert node.missed_pings == {}


def test_missed_pings_of_a_suspect_member_are_not_counted():
    """The count is only for members that relays or a stream can reach."""
    node = make_node_with("b")
    assert count_missed_pings(node, 1, lambda node, ping, now: None) == {}
    assert find_member(node, "b").state is NodeState.SUSPECT


def test_missed_pings_are_removed_when_gossip_forgets_the_member():
    node = make_node_with("b")
    assert count_missed_pings(node, 1, ack_from(endpoint(9))) == {"b": 1}
    node.receive_datagram(sealed(Dead(1, "b", "b")), endpoint(2), node.get_timer())
    while find_member(node, "b") is not None:
        node.handle_timer(node.get_timer())
    assert node.missed_pings == {}


def test_the_data_of_a_ping_are_removed_when_gossip_forgets_the_member():
    """Otherwise those of former members would fill the memory."""
    node = make_node_with("b")
    now, to, ping = wait_for_ping(node)
    node.receive_datagram(sealed(Ack(ping.seq_no), Dead(1, "b", "b")), to, now + 0.25)
    assert set(node.round_trips) == {"b"}
    assert set(node._prober.working_keys) == {"b"}
    while find_member(node, "b") is not None:
        node.handle_timer(node.get_timer())
    assert node.round_trips == {}
    assert node._prober.working_keys == {}


@pytest.mark.parametrize("state", NodeState)
def test_only_alive_members_are_asked_to_relay(state):
    """Members that are suspect, dead or left are not asked."""
    node = make_node_with("b", "c")
    messages = {
        NodeState.ALIVE: alive("c", 3),
        NodeState.SUSPECT: Suspect(1, "c", "x"),
        NodeState.DEAD: Dead(1, "c", "x"),
        NodeState.LEFT: Dead(1, "c", "c"),
    }
    now, _, ping = wait_for_ping(node)
    while ping.node != "b":
        node.receive_datagram(sealed(Ack(ping.seq_no)), STRANGER, now)
        now, _, ping = wait_for_ping(node, now)
    node.receive_datagram(sealed(messages[state]), STRANGER, now)
    node.handle_timer(now + LAN.probe_timeout)
    relays = [to for to, _ in take_messages(node, IndirectPing)]
    assert relays == ([endpoint(3)] if state is NodeState.ALIVE else [])


def list_indirect_pings(actions) -> list[tuple[Endpoint, IndirectPing]]:
    """Return the requests for indirect pings that these actions send, with their destinations."""
    requests = []
    for action in actions:
        if isinstance(action, SendDatagram):
            messages = decrypt_packet(action.data, RING).messages
            requests += [(action.to, message) for message in messages if isinstance(message, IndirectPing)]
    return requests


def test_an_ack_with_another_number_does_not_end_a_probe():
    """Then relays and a stream ping follow, with the number of the probe. In the end, the member is suspected."""
    node = make_node_with("b", "c", "d", "e")
    now, to, ping = wait_for_ping(node)
    node.receive_datagram(sealed(Ack(ping.seq_no + 1)), to, now + 0.1)
    node.handle_timer(now + LAN.probe_timeout)
    actions = node.drain_actions()
    requests = list_indirect_pings(actions)
    assert [action.to for action in actions if isinstance(action, Connect)] == [to]
    assert {relay for relay, _ in requests} == {endpoint(number) for number in range(2, 6)} - {to}
    assert {message for _, message in requests} == {
        IndirectPing(ping.seq_no, to.ip.packed, PORT, ping.node, True, HERE.ip.packed, PORT, "a")
    }
    assert node.drain_events() == []

    node.handle_timer(now + LAN.probe_interval)
    assert [(type(event), event.member.name) for event in node.drain_events()] == [(MemberSuspected, ping.node)]
    assert find_member(node, ping.node).state is NodeState.SUSPECT


def test_a_ping_to_a_suspect_member_has_the_suspicion_in_the_same_packet():
    """So the member can refute it, even if no other packet arrives."""
    node = make_node_with("b")
    node.receive_datagram(sealed(Suspect(1, "b", "c")), STRANGER, START)
    while True:
        now = node.get_timer()
        node.handle_timer(now)
        found = [messages for to, messages in take_packets(node) if any(isinstance(m, Ping) for m in messages)]
        if found:
            break
    ((ping, suspicion),) = found
    assert (ping.node, suspicion) == ("b", Suspect(1, "b", "a"))


@pytest.mark.parametrize(("nacks", "score"), [(0, 3), (1, 2), (3, 0), (5, 0)])
def test_each_silent_relay_adds_a_point_to_the_health_score(nacks, score):
    """If even the relays send no nack, this node may be the slow one."""
    node = make_node_with("b", "c", "d", "e")
    now, _, ping = wait_for_ping(node)
    node.handle_timer(now + LAN.probe_timeout)
    for _ in range(nacks):
        node.receive_datagram(sealed(Nack(ping.seq_no)), endpoint(3), now + 0.9)
    node.handle_timer(now + LAN.probe_interval)
    assert node.health_score == score


def test_more_nacks_than_relays_do_not_improve_the_health_score():
    """Otherwise an attacker with the key could make a slow node consider itself healthy."""
    node = make_node_with("b", "c")
    node.receive_datagram(sealed(Suspect(1, "a", "x"), Suspect(2, "a", "x")), STRANGER, START)
    assert node.health_score == 2
    now, _, ping = wait_for_ping(node)
    node.handle_timer(now + LAN.probe_timeout)
    for _ in range(5):
        node.receive_datagram(sealed(Nack(ping.seq_no)), endpoint(3), now + 0.9)
    node.handle_timer(now + 3 * LAN.probe_interval)
    assert (find_member(node, ping.node).state, node.health_score) == (NodeState.SUSPECT, 2)


def test_a_successful_probe_improves_the_health_score_by_one_point():
    node = make_node_with("b")
    node.receive_datagram(sealed(*(Suspect(number, "a", "x") for number in (1, 2, 3))), STRANGER, START)
    assert node.health_score == 3
    now, to, ping = wait_for_ping(node)
    node.receive_datagram(sealed(Ack(ping.seq_no)), to, now + 0.1)
    assert node.health_score == 2


def test_without_relays_a_failed_probe_adds_one_point_to_the_health_score():
    """There is only one other member. The next successful probe removes the point."""
    node = make_node_with("b")
    now, _, _ = wait_for_ping(node)
    node.handle_timer(now + LAN.probe_timeout)
    node.handle_timer(now + LAN.probe_interval)
    assert node.health_score == 1
    now, to, ping = wait_for_ping(node, now + LAN.probe_interval)
    node.receive_datagram(sealed(Ack(ping.seq_no)), to, now + 0.1)
    assert node.health_score == 0


def test_old_relays_are_not_asked_for_nacks_and_old_members_get_no_stream_pings():
    """The missing nack does not change the health score."""
    node = make_node_with()
    old = bytes([1, 2, 2, 0, 0, 0])
    for number, name in enumerate(("b", "c"), 2):
        node.receive_datagram(sealed(alive(name, number, vsn=old)), STRANGER, START)
    node.drain_actions()
    now, _, _ = wait_for_ping(node)
    node.handle_timer(now + LAN.probe_timeout)
    actions = node.drain_actions()
    requests = [m for a in actions if isinstance(a, SendDatagram) for m in decrypt_packet(a.data, RING).messages]
    assert [m.nack for m in requests if isinstance(m, IndirectPing)] == [False]
    assert not any(isinstance(action, Connect) for action in actions)
    node.handle_timer(now + LAN.probe_interval)
    assert node.health_score == 1


@pytest.mark.parametrize(
    ("newest", "nacks", "stream_pings"), [(2, False, False), (3, False, True), (4, True, True), (5, True, True)]
)
def test_nacks_need_protocol_4_and_stream_pings_need_protocol_3(newest, nacks, stream_pings):
    """The newest version that the member understands counts."""
    node = make_node_with()
    vsn = bytes([1, newest, 2, 0, 0, 0])
    for number, name in enumerate(("b", "c"), 2):
        node.receive_datagram(sealed(alive(name, number, vsn=vsn)), STRANGER, START)
    discard_output(node)
    now, _, _ = wait_for_ping(node)
    node.handle_timer(now + LAN.probe_timeout)
    actions = node.drain_actions()
    requests = [m for a in actions if isinstance(a, SendDatagram) for m in decrypt_packet(a.data, RING).messages]
    assert [message.nack for message in requests if isinstance(message, IndirectPing)] == [nacks]
    assert any(isinstance(action, Connect) for action in actions) is stream_pings


def test_a_probe_that_ends_late_asks_no_intermediaries():
    """Here the machine has slept during the probe. The answers of relays would come after its end."""
    node = make_node_with("b", "c", "d")
    now, _, ping = wait_for_ping(node)
    late = now + 5
    node.handle_timer(late)
    actions = node.drain_actions()
    requests = [m for a in actions if isinstance(a, SendDatagram) for m in decrypt_packet(a.data, RING).messages]
    assert not any(isinstance(action, Connect) for action in actions)
    assert not any(isinstance(message, IndirectPing) for message in requests)
    assert node.get_timer() > late
    assert find_member(node, ping.node).state is NodeState.SUSPECT


def start_probe_with_stream_ack(node: Node) -> tuple[float, Endpoint, Ping]:
    """Return the start, the member's endpoint and the ping of a probe. Only its stream ping is answered."""
    now, to, ping = wait_for_ping(node)
    node.handle_timer(now + LAN.probe_timeout)
    (dialled,) = (action for action in node.drain_actions() if isinstance(action, Connect))
    node.receive_stream(StreamConnected(dialled.stream), now + 0.6)
    node.receive_stream(StreamData(dialled.stream, stream(Ack(ping.seq_no))), now + 0.6)
    node.drain_actions()
    return now, to, ping


def test_a_member_that_answers_only_over_a_stream_stays_alive_and_is_counted():
    """The operator should know of it, because the tunnel needs UDP too."""
    node = make_node_with("b", "c", "d")
    now, _, ping = start_probe_with_stream_ack(node)
    assert node.counters == {}
    node.handle_timer(now + LAN.probe_interval)
    assert node.counters == {"reached over TCP only": 1}
    assert find_member(node, ping.node).state is NodeState.ALIVE
    assert node.health_score == 0


def test_a_stream_ack_for_a_probe_out_of_turn_proves_that_the_member_has_the_key():
    node = make_node_with("b")
    node._prober.probe_contact("b", endpoint(2), START)
    now, _, _ = start_probe_with_stream_ack(node)
    node.handle_timer(now + LAN.probe_interval)
    assert node._prober.working_keys == {"b": KEY}


def test_a_stream_ping_ends_with_its_probe():
    """So a member that accepts the connection and sends nothing does not use a stream for long."""
    node = make_node_with("b")
    now, _, _ = wait_for_ping(node)
    node.handle_timer(now + LAN.probe_timeout)
    (dialled,) = (action for action in node.drain_actions() if isinstance(action, Connect))
    node.receive_stream(StreamConnected(dialled.stream), now + 0.6)
    node.handle_timer(now + LAN.probe_interval - 0.001)
    assert CloseStream(dialled.stream) not in node.drain_actions()
    node.handle_timer(now + LAN.probe_interval)
    assert CloseStream(dialled.stream) in node.drain_actions()


def test_an_answer_shows_that_the_member_has_the_key_of_the_ping():
    """A late ack can come from a relay that lies. After a change of the key, the ping had the former one."""
    node = make_node_with("b", "c")
    now, to, ping = wait_for_ping(node)
    node.handle_timer(now + LAN.probe_timeout)
    node.receive_datagram(sealed(Ack(ping.seq_no)), to, now + 0.75)
    assert set(node.get_answered_keys().values()) == {b""}
    now, to, ping = wait_for_ping(node, now + LAN.probe_interval)
    node.set_keys((OTHER_KEY, KEY), ())
    node.receive_datagram(sealed(Ack(ping.seq_no)), to, now + 0.1)
    assert node.get_answered_keys()[ping.node] == KEY


def test_an_ack_over_udp_after_the_stream_ack_shows_that_udp_works():
    """Only one packet was lost."""
    node = make_node_with("b", "c", "d")
    now, _, ping = start_probe_with_stream_ack(node)
    node.receive_datagram(sealed(Ack(ping.seq_no)), STRANGER, now + 0.8)
    node.handle_timer(now + LAN.probe_interval)
    assert node.counters == {}


def test_probes_do_not_overlap_in_memberlists_profiles():
    """With a bad health score, a probe takes two intervals. No other probe begins in between."""
    node = make_node_with("b", "c")
    node.receive_datagram(sealed(Suspect(1, "a", "b")), STRANGER, START)
    first, _, _ = wait_for_ping(node)
    second, _, _ = wait_for_ping(node, first)
    assert second - first == pytest.approx(2 * LAN.probe_interval)


def test_overlapping_probes_are_for_different_members():
    """Here a probe takes three intervals, and three probes can run at the same time."""
    config = replace(LAN, probe_overlap=3)
    node = make_node_with("b", "c", "d", "e", "f", config=config)
    pings = []
    first, _, ping = wait_for_ping(node)
    end = first + 3 * LAN.probe_interval
    while node.get_timer() < end:
        now = node.get_timer()
        node.handle_timer(now)
        pings += [(now, message.node) for _, message in take_messages(node, Ping)]
    assert node.drain_events() == []
    assert len({ping.node} | {name for _, name in pings}) == 3
    node.handle_timer(end)
    assert [event.member.name for event in node.drain_events()] == [ping.node]

    alone = make_node_with("b", config=config)
    first, _, _ = wait_for_ping(alone)
    assert wait_for_ping(alone, first)[0] - first == pytest.approx(3 * LAN.probe_interval)


def test_ping_numbers_begin_with_a_random_number():
    """If they began with 1, an attacker could record the first acks.

    After a restart, these would keep dead members alive.
    """
    numbers = {wait_for_ping(make_seeded(seed))[2].seq_no for seed in range(20)}
    assert len(numbers) == 20
    assert max(numbers) > 1 << 31


def test_ping_numbers_cannot_be_guessed():
    """Otherwise a member could answer pings to members that it has invented."""
    random = [bytes(8) + tail for tail in (b"\0\0\0\1", b"\xff\xff\xff\xff", b"\x12\x34\x56\x78")]
    node = make_node_with("b", "c")
    node._prober._first_seq_no = 5
    node._prober._nonce = iter(random).__next__
    numbers = []
    for number in range(3):
        node.receive_datagram(sealed(make_indirect_ping(seq_no=number)), endpoint(3), START)
        numbers += [message.seq_no for _, message in take_messages(node, Ping)]
    assert numbers == [6, 4, 0x12345678 + 5]
    node.receive_datagram(sealed(Ack(4)), endpoint(2), START)
    assert take_messages(node, Ack) == [(endpoint(3), Ack(1))]


def make_seeded(seed: int) -> Node:
    """Return a node that knows b, with random numbers from `seed`."""
    node = make_node("a", HERE, rng=Random(seed))
    node.receive_datagram(sealed(alive("b", 2)), STRANGER, START)
    return node


def test_a_stream_ping_has_the_name_and_the_number_of_its_own_probe():
    """Here it connects when that probe is over, and the probe of another member has begun."""
    node = make_node_with("b", "c")
    node.receive_datagram(sealed(Suspect(1, "a", "b")), STRANGER, START)  # a bad health score doubles a probe's time
    assert node.health_score == 1
    first, to, ping = wait_for_ping(node)
    node.handle_timer(first + LAN.probe_timeout)
    (dialled,) = (action for action in node.drain_actions() if isinstance(action, Connect))
    node.receive_datagram(sealed(Ack(ping.seq_no)), to, first + 0.6)
    now, _, other = wait_for_ping(node, first + 0.6)
    assert other.node != ping.node
    assert now < first + 2 * LAN.probe_interval
    node.receive_stream(StreamConnected(dialled.stream), now)
    sent = [StreamReader(RING).feed(a.data) for a in node.drain_actions() if isinstance(a, SendStream)]
    assert [(stream_ping.node, stream_ping.seq_no) for stream_ping in sent] == [(ping.node, ping.seq_no)]


def test_an_unmeasured_round_trip_is_estimated_as_if_through_a_relay():
    node = make_node_with("b")
    assert node.estimate_round_trip("b") == 0
    now, to, ping = wait_for_ping(node)
    node.receive_datagram(sealed(Ack(ping.seq_no)), to, now + 0.25)
    assert [node.estimate_round_trip(name) for name in "bc"] == pytest.approx([0.25, 0.5])
    node.round_trips["far"] = 1.0
    assert node.estimate_round_trip("c") == 2.0


def test_a_timely_ack_does_not_bring_back_a_member_that_was_just_forgotten():
    node = make_node_with("b")
    now, to, ping = wait_for_ping(node)
    node.receive_datagram(sealed(Dead(1, "b", "b")), to, now)
    node.forget("b", now)
    node.receive_datagram(sealed(Ack(ping.seq_no)), to, now)
    assert find_member(node, "b") is None
