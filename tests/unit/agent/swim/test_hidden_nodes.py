"""Hidden nodes, and strangers that repeat their recorded packets."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_address
from itertools import pairwise
from math import inf

import pytest

from tests.sim.network import HIDDEN
from tests.unit.agent.swim.single_node import (
    LAN,
    STRANGER,
    alive,
    discard_output,
    entry,
    find_member,
    make_node_with,
    pass_time,
    sealed,
    stream,
    take_messages,
    take_stream_actions,
    wait_for_ping,
)
from tests.unit.agent.swim.virtual_network import START, TODAY, endpoint
from wesher.agent.swim.io import StreamAccepted, StreamConnected, StreamData, StreamEnded
from wesher.agent.swim.node import Node
from wesher.agent.swim.probing.probe import ProbePurpose
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.messages import Ack, Alive, Dead, IndirectPing, NodeState, Ping, PushPull, Suspect
from wesher.common.wire.view_query import read_member_digest

HOME = Endpoint(ip_address("84.57.1.10"), 40000)


def take_dialled(node: Node) -> list[Endpoint]:
    """Return the endpoints that the node dials."""
    return [to for _, to in take_stream_actions(node) if isinstance(to, Endpoint)]


def test_a_hidden_nodes_ping_has_no_source_address() -> None:
    """The ack must follow the ping's path back through the NAT."""
    node = make_node_with("b")
    node.change_address(endpoint(50).ip.packed, START, is_hidden=True)
    _, _, ping = wait_for_ping(node)
    assert ping == Ping(ping.seq_no, "b", b"", 0, "a")


@pytest.mark.parametrize(
    ("is_hidden", "is_awaited", "news", "is_dialled"),
    [
        (True, True, alive("b", 2, 2), True),
        (False, True, alive("b", 2, 2), False),
        (True, False, alive("b", 2, 2), False),
        (True, True, alive("c", 3), False),  # it has left
        (True, True, alive("x", 9, 0), False),  # it does not become a member
        (True, True, Suspect(1, "b", "c"), False),
    ],
)
def test_a_hidden_node_rejoins_only_a_live_member_announced_with_an_awaited_ack(
    is_hidden, is_awaited, news, is_dialled
) -> None:
    node = make_node_with("b", "c")
    node.identity.is_hidden = is_hidden
    node.receive_datagram(sealed(Dead(1, "c", "c")), STRANGER, START)
    now, to, ping = wait_for_ping(node)
    node.receive_datagram(sealed(Ack(ping.seq_no if is_awaited else ping.seq_no ^ 1), news), to, now)
    assert take_dialled(node) == ([endpoint(2)] if is_dialled else [])


def test_a_hidden_node_rejoins_restarted_members_at_most_once_a_second() -> None:
    node = make_node_with("b", config=replace(LAN, probe_interval=0.25, probe_timeout=0.125))
    node.identity.is_hidden = True
    rejoined = []
    for now in (START + quarter / 4 for quarter in range(1, 10)):
        node.handle_timer(now)
        ((to, ping),) = take_messages(node, Ping)
        node.receive_datagram(sealed(Ack(ping.seq_no), alive("b", 2)), to, now)
        rejoined += [now - START for _ in take_dialled(node)]
    assert rejoined == [0.25, 1.25, 2.25]


@pytest.mark.parametrize(
    ("is_hidden", "is_listed", "incarnation"), [(True, False, 2), (True, True, 1), (False, False, 1)]
)
def test_a_hidden_node_that_an_answer_omits_announces_a_higher_incarnation(is_hidden, is_listed, incarnation) -> None:
    """The member may have declared it dead, and cannot say so without a tunnel."""
    node = make_node_with("b")
    node.identity.is_hidden = is_hidden
    node.join([endpoint(2)], START)
    ((number, _),) = take_stream_actions(node)
    node.receive_stream(StreamConnected(number), START)
    entries = (entry("b", 2), entry("a", 1)) if is_listed else (entry("b", 2),)
    node.receive_stream(StreamData(number, stream(PushPull(True, entries))), START)
    assert node.me.incarnation == incarnation


@pytest.mark.parametrize("is_hidden", [True, False])
@pytest.mark.parametrize("is_answered", [True, False])
def test_a_failed_probe_hastens_only_a_hidden_nodes_push_pull(is_hidden, is_answered) -> None:
    """Its relay may have restarted with a new key."""
    node = make_node_with("b")
    node.identity.is_hidden = is_hidden
    now, to, ping = wait_for_ping(node)
    if is_answered:
        node.receive_datagram(sealed(Ack(ping.seq_no)), to, now)
    node.handle_timer(now + LAN.probe_interval)
    assert (node._push_pull_at < START + LAN.push_pull_interval) is (is_hidden and not is_answered)


@pytest.mark.parametrize(
    ("members", "was_hidden", "is_hidden", "is_hastened"),
    [("b", False, True, True), ("", False, True, False), ("b", True, True, False), ("b", False, False, False)],
)
def test_a_node_that_detects_nat_after_its_join_hastens_its_push_pull(
    members, was_hidden, is_hidden, is_hastened
) -> None:
    """It has missed all gossip since then, and a contact that had just restarted may have known nobody."""
    node = make_node_with(*members)
    node.identity.is_hidden = was_hidden
    node.change_address(endpoint(50).ip.packed, START, is_hidden=is_hidden)
    assert (node._push_pull_at < START + LAN.push_pull_interval) is is_hastened


def test_a_failed_join_does_not_hasten_a_hidden_nodes_push_pull() -> None:
    node = make_node_with("b")
    node.identity.is_hidden = True
    node.join([endpoint(2)], START)
    ((number, _),) = take_stream_actions(node)
    node.receive_stream(StreamEnded(number, "Connection refused"), START)
    assert node._push_pull_at >= START + LAN.push_pull_interval


def test_a_regular_push_pull_does_not_hasten_a_hidden_nodes_next_one() -> None:
    node = make_node_with("b", meta=HIDDEN)
    node.identity.is_hidden = True
    node._start_push_pull(START)
    ((number, _),) = take_stream_actions(node)
    node.receive_stream(StreamConnected(number), START)
    node.receive_stream(StreamData(number, stream(PushPull(False, ()))), START)
    assert node._push_pull_at >= START + LAN.push_pull_interval


@pytest.mark.parametrize(
    ("is_hidden", "meta", "is_go_node", "is_brief"),
    [(True, b"", False, True), (False, HIDDEN, False, True), (False, b"", False, False), (True, b"", True, False)],
)
def test_a_regular_push_pull_is_brief_if_either_node_is_hidden_unless_it_goes_to_a_go_node(
    is_hidden, meta, is_go_node, is_brief
) -> None:
    node = make_node_with()
    node.receive_datagram(sealed(alive("b", 2, meta=meta)), STRANGER, START)
    discard_output(node)
    node.identity.is_hidden, node._is_go_node = is_hidden, lambda _: is_go_node
    node._start_push_pull(START)
    ((number, _),) = take_stream_actions(node)
    node.receive_stream(StreamConnected(number), START)
    ((_, request),) = take_stream_actions(node)
    assert {one.name for one in request.nodes} == (set() if is_brief else {"a", "b"})
    assert (request.join, read_member_digest(request) is not None) == (False, is_brief)


def test_a_brief_push_pull_that_finds_a_difference_is_closed_before_the_full_one() -> None:
    node = make_node_with("b", meta=HIDDEN, has_go_members=False)
    node.identity.is_hidden = True
    node._start_push_pull(START)
    ((number, _),) = take_stream_actions(node)
    node.receive_stream(StreamConnected(number), START)
    node.drain_actions()
    node.receive_stream(StreamData(number, stream(PushPull(False, ()))), START)
    assert [what for _, what in take_stream_actions(node)] == ["close", endpoint(2)]


def test_a_public_node_asks_only_other_members_that_are_alive() -> None:
    node = make_node_with("b", "c", "d")
    node.receive_datagram(sealed(Suspect(1, "c", "b"), Dead(1, "d", "b")), STRANGER, START)
    for _ in range(12):
        node._start_push_pull(START)
    assert take_dialled(node) == [endpoint(2)] * 12


def test_a_hidden_node_asks_a_live_public_member_and_prefers_one_that_answers() -> None:
    """A suspect member may just have restarted, and a silent one may use an IP version that this node lacks."""
    node = make_node_with("b", "c", "left", meta=HIDDEN)
    node.identity.is_hidden = True
    news = alive("hidden", 9, meta=HIDDEN), Suspect(1, "b", "c"), Dead(1, "left", "left")
    node.receive_datagram(sealed(*news), STRANGER, START)
    node._address_book.on_probe_answered("hidden")

    def find_partners() -> set[Endpoint]:
        for _ in range(12):
            node._start_push_pull(START)
        dialled = take_dialled(node)
        assert len(dialled) == 12
        return set(dialled)

    assert find_partners() == {endpoint(2), endpoint(3)}
    node._address_book.on_probe_answered("c")
    assert find_partners() == {endpoint(3)}
    node._address_book.on_probe_answered("b")
    assert find_partners() == {endpoint(2), endpoint(3)}


@pytest.mark.parametrize(
    ("before", "news"),
    [
        ((), [alive("a", 1)]),
        ((alive("b", 2),), []),
        ((alive("b", 2), Suspect(1, "b", "c")), [Suspect(1, "b", "a")]),
        ((alive("b", 2), Dead(1, "b", "c")), [Dead(1, "b", "a")]),
        ((alive("b", 2), Dead(1, "b", "b")), [Dead(1, "b", "b")]),
    ],
    ids=["unknown", "alive", "suspect", "dead", "left"],
)
def test_the_ack_for_a_hidden_member_tells_it_why_it_does_not_count_as_alive(before, news) -> None:
    """Nothing else reaches it while its tunnels are down. Gossip reaches a member whose ping has a source address."""
    node = make_node_with()
    for message in before:
        node.receive_datagram(sealed(message), STRANGER, START)
    discard_output(node)
    public = Ping(6, "a", STRANGER.ip.packed, STRANGER.port, "b")
    node.receive_datagram(sealed(public, Ping(7, "a")), STRANGER, START)
    assert take_messages(node, Alive, Suspect, Dead) == []
    node.receive_datagram(sealed(Ping(8, "a", source_node="b")), HOME, START)
    assert take_messages(node, Alive, Suspect, Dead) == [(HOME, message) for message in news]


def test_a_node_that_has_left_does_not_announce_itself_to_a_hidden_member() -> None:
    node = make_node_with()
    node.leave(START)
    node.receive_datagram(sealed(Ping(7, "a", source_node="hidden")), HOME, START)
    assert take_messages(node, Ack, Alive) == [(HOME, Ack(7))]


def test_at_most_four_addresses_get_the_longer_answer_for_one_hidden_member() -> None:
    node = make_node_with()
    for number in range(10, 20):
        node.receive_datagram(sealed(Ping(7, "a", source_node="hidden")), endpoint(number), START)
    assert [to for to, _ in take_messages(node, Alive)] == [endpoint(number) for number in range(10, 14)]


def test_a_repeated_answer_causes_no_further_push_pull() -> None:
    """The answer of a member that has started again contains its announcement."""
    node = make_node_with("b")
    node.identity.is_hidden = True
    now, to, ping = wait_for_ping(node)
    answer = sealed(Ack(ping.seq_no), alive("b", 2, incarnation=2))
    node.receive_datagram(answer, to, now)
    assert [what for _, what in take_stream_actions(node)] == [endpoint(2)]
    node.receive_datagram(answer, to, now + 5)
    assert take_stream_actions(node) == []


def test_a_hidden_node_asks_for_the_members_soon_after_its_join_and_then_ever_more_rarely() -> None:
    """Gossip does not reach the node while its tunnels open. Each wait is twice as long as the last one."""
    node = make_node_with("b", config=replace(LAN, probe_interval=inf))
    node.identity.is_hidden = True
    node.join([endpoint(2)], START)
    ((number, _),) = take_stream_actions(node)
    node.receive_stream(StreamConnected(number), START)
    node.receive_stream(StreamData(number, stream(PushPull(True, ()))), START)
    node.drain_actions()
    asked = [START]
    while len(asked) < 8:
        now = node.get_timer()
        node.handle_timer(now)
        asked += [now for _, to in take_stream_actions(node) if isinstance(to, Endpoint)]
    waits = [(after - before) / LAN.push_pull_interval for before, after in pairwise(asked)]
    assert waits == pytest.approx([1 / 16, 1 / 8, 1 / 4, 1 / 2, 1, 1, 1])


@pytest.mark.covers("T-79")
def test_a_stranger_does_not_use_up_the_answers_for_a_hidden_member() -> None:
    """This node has started again, so the member must learn its new public key. An answer may get lost, so the member
    can get another one with the next ping."""
    node = make_node_with()
    ping = sealed(Ping(7, "a", source_node="hidden"))
    for _ in range(100):
        node.receive_datagram(ping, STRANGER, START)
    assert len(take_messages(node, Alive)) == 1
    for now in (START, START + LAN.probe_interval):
        node.handle_timer(now)
        node.drain_actions()
        node.receive_datagram(ping, HOME, now)
        assert [to for to, _ in take_messages(node, Alive)] == [HOME]


def test_a_watcher_probes_out_of_turn_and_suspects_as_in_a_regular_probe(monkeypatch: pytest.MonkeyPatch) -> None:
    node = make_node_with("b")
    monkeypatch.setattr(node._prober._schedule, "_possible_watchers", node.make_subset(lambda one: one.name in "ab"))
    monkeypatch.setattr(node._prober._schedule, "take_turn", lambda *_, **__: (None, False))
    node.receive_datagram(sealed(alive("h", 9, meta=HIDDEN)), endpoint(2), START)
    purposes = set()
    while find_member(node, "h").state is NodeState.ALIVE and node.get_timer() < START + 30:
        node.handle_timer(node.get_timer())
        purposes |= {probe.purpose for probe in node._prober._probes.values()}
    assert purposes == {ProbePurpose.OUT_OF_TURN}
    assert find_member(node, "h").state is NodeState.SUSPECT


@pytest.mark.parametrize("watcher", "abcdefg")
def test_a_hidden_members_watcher_is_one_of_the_intermediaries_unless_it_is_the_prober(
    monkeypatch: pytest.MonkeyPatch, watcher: str
) -> None:
    """The random choice is the same in each case, so it includes some of these watchers and misses the others."""
    node = make_node_with(*"bcdefg")
    node.receive_datagram(sealed(alive("h", 9, meta=HIDDEN)), endpoint(2), START)
    monkeypatch.setattr(node._prober._schedule, "find_watcher", lambda _: find_member(node, watcher))
    monkeypatch.setattr(node._prober._schedule, "take_turn", lambda *_, **__: (find_member(node, "h"), False))
    now, _, _ = wait_for_ping(node)
    pass_time(node, now + LAN.probe_timeout)
    asked = [to.ip.packed for to, _ in take_messages(node, IndirectPing)]
    assert len(set(asked)) == len(asked) == LAN.indirect_checks
    assert (find_member(node, watcher).addr in asked) is (watcher != "a")


@pytest.mark.parametrize("is_public", [True, False])
def test_only_a_public_members_ping_counts_as_being_watched(*, is_public: bool) -> None:
    node = make_node_with("b")
    node.identity.is_hidden = True
    source = (endpoint(2).ip.packed, endpoint(2).port) if is_public else (b"", 0)
    node.receive_datagram(sealed(Ping(7, "a", *source, "b")), endpoint(2), START)
    assert (node._prober._schedule._watched_at == START) is is_public


@pytest.mark.parametrize(
    ("meta", "incarnation", "is_in_answer", "is_passed_on"),
    [(HIDDEN, TODAY - 1, True, True), (HIDDEN, TODAY, False, True), (b"", TODAY - 1, False, False)],
)
def test_a_hidden_node_that_returns_with_a_lower_incarnation_learns_of_its_death_without_a_tunnel(
    meta, incarnation, is_in_answer, is_passed_on
) -> None:
    node = make_node_with("b")
    node.forget("c", START)
    request = PushPull(True, (replace(entry("c", 3, incarnation), meta=meta), entry("b", 2)))
    node.receive_stream(StreamAccepted(7), START)
    node.receive_stream(StreamData(7, stream(request)), START)
    (_, answer), _ = take_stream_actions(node)
    deaths = [(record.name, record.incarnation) for record in answer.nodes if record.state is NodeState.DEAD]
    assert deaths == ([("c", TODAY)] if is_in_answer else [])

    node.receive_datagram(sealed(alive("c", 3, incarnation, meta)), endpoint(2), START + 1)
    assert take_messages(node, Suspect) == ([(endpoint(2), Suspect(TODAY, "c", "a"))] if is_passed_on else [])


@pytest.mark.parametrize("obstacle", [None, "public", "another address", "gone", "answers already"])
def test_a_hidden_node_pings_its_contact_right_after_the_join(obstacle: str | None) -> None:
    """That shows at once whether its network blocks UDP."""
    node, now = make_node_with("b"), START
    node.identity.is_hidden = obstacle != "public"
    if obstacle == "gone":
        node.receive_datagram(sealed(Dead(5, "b", "b")), STRANGER, now)
    if obstacle == "answers already":
        now, to, ping = wait_for_ping(node)
        node.receive_datagram(sealed(Ack(ping.seq_no)), to, now)
    node.join([endpoint(9 if obstacle == "another address" else 2)], now)
    ((number, _),) = take_stream_actions(node)
    node.receive_stream(StreamConnected(number), now)
    node.receive_stream(StreamData(number, stream(PushPull(True, (entry("b", 2), entry("a", 1))))), now)
    assert [to for to, _ in take_messages(node, Ping)] == ([] if obstacle else [endpoint(2)])
    assert all(probe.purpose is ProbePurpose.OUT_OF_TURN for probe in node._prober._probes.values())


def test_a_member_that_returns_while_its_name_is_contested_still_gets_a_regular_probe() -> None:
    node = make_node_with("b")
    node.receive_datagram(sealed(Dead(1, "b", "b"), alive("b", 9, 2)), STRANGER, START)
    now, _, _ = wait_for_ping(node)
    node.receive_datagram(sealed(alive("b", 2, 3)), STRANGER, now)
    node._prober.probe_contact("b", endpoint(2), now)
    assert [to for to, _ in take_messages(node, Ping)] == [endpoint(2)]
