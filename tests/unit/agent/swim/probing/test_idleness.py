"""What a hidden node saves while it is idle, and what wakes it. tests/sim/test_idle_traffic.py counts the bytes."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest

from tests.sim.network import HIDDEN
from tests.unit.agent.swim.single_node import (
    LAN,
    RING,
    alive,
    discard_output,
    entry,
    find_member,
    make_node_with,
    pass_time,
    sealed,
    stream,
    take_messages,
    wait_for_ping,
)
from tests.unit.agent.swim.virtual_network import KEY, PORT, START, endpoint
from wesher.agent.swim.io import Connect, SendDatagram, StreamConnected, StreamData, StreamEnded
from wesher.agent.swim.probing.idleness import (
    ALERT_PAYLOAD,
    ALERT_S,
    IDLE_PAYLOAD,
    IDLE_WATCH_S,
    MAX_SKIPPED_PUSH_PULLS,
)
from wesher.agent.swim.probing.schedule import WATCH_INTERVALS
from wesher.common.wire.extensions import MemberDigest, encode_extensions
from wesher.common.wire.messages import Ack, Ping, PushPull
from wesher.common.wire.packet import decrypt_packet

CONFIG = replace(LAN, push_pull_interval=6.0)
WATCH_S = round(IDLE_WATCH_S)
WATCHERS_PING = Ping(7, "a", endpoint(2).ip.packed, PORT, "b")


class Pair:
    """A node, and the member `b` that the test plays. One of them is hidden, and the other is its watcher."""

    def __init__(self, *, is_hidden: bool, payload: bytes = b"") -> None:
        self.now, self._payload = START, payload
        self.node = make_node_with(config=CONFIG, meta=HIDDEN * is_hidden, has_go_members=False)
        self.node.identity.is_hidden = is_hidden
        self.node.receive_datagram(sealed(alive("b", 2, meta=b"" if is_hidden else HIDDEN)), endpoint(2), START)
        discard_output(self.node)
        digest = encode_extensions([MemberDigest(self.node._outbox.member_digest)])
        self.answer: PushPull | None = PushPull(False, (), digest)
        self.run(2 * ALERT_S)

    def run(self, seconds: float) -> Counter[object]:
        """Count the node's probes and push/pulls, and its acks by payload."""
        node, sent = self.node, Counter()
        for _ in range(round(seconds)):
            self.now += 1
            watch_s = WATCH_S if self.now > START + ALERT_S + WATCH_S else WATCH_INTERVALS
            if node.identity.is_hidden and (self.now - START) % watch_s == 0:
                node.receive_datagram(sealed(WATCHERS_PING), endpoint(2), self.now)
            node.handle_timer(self.now)
            for action in node.drain_actions():
                if isinstance(action, Connect):
                    sent[PushPull] += 1
                    self._answer_push_pull(action.stream)
                elif isinstance(action, SendDatagram):
                    match decrypt_packet(action.data, RING).messages[0]:
                        case Ping(seq_no):
                            sent[Ping] += 1
                            node.receive_datagram(sealed(Ack(seq_no, self._payload)), action.to, self.now)
                        case Ack(_, payload):
                            sent[payload] += 1
        return sent

    def _answer_push_pull(self, number: int) -> None:
        self.node.receive_stream(StreamConnected(number), self.now)
        end = StreamEnded(number, "reset") if self.answer is None else StreamData(number, stream(self.answer))
        self.node.receive_stream(end, self.now)


@pytest.mark.parametrize(("payload", "probes"), [(IDLE_PAYLOAD, 2), (ALERT_PAYLOAD, 2 * WATCH_S)])
def test_a_watcher_slows_down_only_for_a_member_that_says_it_is_idle(payload: bytes, probes: int) -> None:
    assert Pair(is_hidden=False, payload=payload).run(2 * WATCH_S) == {Ping: probes}


def test_a_watcher_with_news_speeds_up_and_offers_a_push_pull() -> None:
    pair = Pair(is_hidden=False, payload=IDLE_PAYLOAD)
    pair.node.stay_alert(pair.now, ALERT_S)
    sent = pair.run(WATCH_S)
    assert (sent[Ping] >= WATCH_S // WATCH_INTERVALS, sent[PushPull]) == (True, 1)


@pytest.mark.parametrize("is_primary", [False, True])
def test_only_a_new_primary_key_ends_an_idle_members_rest(is_primary: bool) -> None:
    pair, new = Pair(is_hidden=False, payload=IDLE_PAYLOAD), bytes(range(1, 33))
    pair.node.set_keys([new, KEY] if is_primary else [KEY, new], ())
    pair.node.handle_timer(pair.now + 1)
    assert any(isinstance(action, SendDatagram) for action in pair.node.drain_actions()) is is_primary


@pytest.mark.parametrize("answer", ["equal", "full", "none"])
def test_an_idle_node_skips_push_pulls_only_after_one_that_found_the_tables_equal(answer: str) -> None:
    """If the digests differ, each brief push/pull is followed by a full one."""
    pair, due = Pair(is_hidden=True), MAX_SKIPPED_PUSH_PULLS + 1
    full = PushPull(False, (entry("b", 2), pair.node.me.as_push_pull_entry()))
    pair.answer = {"equal": pair.answer, "full": full, "none": None}[answer]
    pair.run(due * CONFIG.push_pull_interval)
    assert pair.run(due * CONFIG.push_pull_interval)[PushPull] == {"equal": 1, "full": 2 * due, "none": due}[answer]


WAKING = {
    "its agent": lambda pair: pair.node.stay_alert(pair.now, ALERT_S),
    "gossip": lambda pair: pair.node.receive_datagram(sealed(alive("b", 2, 2)), endpoint(2), pair.now),
    "a join": lambda pair: pair.node.join([endpoint(2)], pair.now),
}


@pytest.mark.parametrize("cause", WAKING)
def test_an_idle_node_tells_its_watcher_when_it_wakes(cause: str) -> None:
    pair = Pair(is_hidden=True)
    assert pair.run(WATCH_S)[IDLE_PAYLOAD] == 1
    WAKING[cause](pair)
    assert pair.run(WATCH_S)[ALERT_PAYLOAD] == 1


@pytest.mark.parametrize(("is_hidden", "ping"), [(False, WATCHERS_PING), (True, Ping(7, "a", source_node="b"))])
def test_only_a_hidden_nodes_ack_to_a_public_one_has_a_payload(is_hidden: bool, ping: Ping) -> None:
    node = make_node_with("b", meta=HIDDEN * is_hidden, has_go_members=False)
    node.identity.is_hidden = is_hidden
    node.receive_datagram(sealed(ping), endpoint(2), START)
    assert take_messages(node, Ack) == [(endpoint(2), Ack(7))]


@pytest.mark.parametrize("is_hidden", [False, True])
def test_an_ack_that_needed_an_intermediary_alerts_a_hidden_node_and_ends_its_rest_at_the_watcher(is_hidden) -> None:
    pair = Pair(is_hidden=is_hidden, payload=b"" if is_hidden else IDLE_PAYLOAD)
    node, schedule, late_at = pair.node, pair.node._schedule, pair.now + CONFIG.probe_timeout
    node.relocate(["b"], pair.now)
    node._prober.probe_contact("b", endpoint(2), pair.now)
    ((_, ping),) = take_messages(node, Ping)
    pass_time(node, late_at)
    assert not schedule.idleness.is_alert(late_at)
    node.receive_datagram(sealed(Ack(ping.seq_no)), endpoint(3), late_at)
    assert schedule.idleness.is_alert(late_at) is is_hidden
    assert not schedule.needs_no_contact(find_member(node, "b"), late_at)


@pytest.mark.parametrize("ack", ["in its turn", "late", "out of turn"])
def test_a_hidden_member_earns_a_rest_only_with_a_timely_ack_in_its_turn(ack: str) -> None:
    node = make_node_with(has_go_members=False)
    node.receive_datagram(sealed(alive("b", 2, meta=HIDDEN)), endpoint(2), START)
    discard_output(node)
    if ack == "out of turn":
        node._prober.probe_contact("b", endpoint(2), START)
    now, to, ping = wait_for_ping(node)
    if ack == "late":
        pass_time(node, now := now + LAN.probe_timeout)
    node.receive_datagram(sealed(Ack(ping.seq_no, IDLE_PAYLOAD)), to, now)
    assert node._schedule.needs_no_contact(find_member(node, "b"), now + ALERT_S) is (ack == "in its turn")


def test_a_vain_attempt_to_join_a_lost_node_costs_an_idle_one_no_further_push_pull() -> None:
    pair = Pair(is_hidden=True)
    assert any(pair.run(CONFIG.push_pull_interval)[PushPull] for _ in range(MAX_SKIPPED_PUSH_PULLS + 1))
    pair.node.join([endpoint(9)], pair.now)
    (dialled,) = pair.node.drain_actions()
    pair.node.receive_stream(StreamEnded(dialled.stream, "Connection refused"), pair.now)
    assert not pair.run(2 * CONFIG.push_pull_interval)[PushPull]
