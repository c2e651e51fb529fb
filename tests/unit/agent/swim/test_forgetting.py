"""Forget messages of an operator: when a node applies them, and how they are passed on."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.sim.underlay import nothing_is_cut
from tests.unit.agent.swim.single_node import (
    STRANGER,
    alive,
    discard_output,
    find_member,
    make_node_with,
    sealed,
    stream,
    take_broadcasts,
    take_packets,
    take_stream_actions,
    wait_for_ping,
)
from tests.unit.agent.swim.virtual_network import (
    START,
    TODAY,
    Host,
    VirtualNetwork,
    all_see_live,
    all_see_state,
    endpoint,
)
from wesher.agent.swim.event import MemberForgotten, MemberGone, MemberJoined
from wesher.agent.swim.forgetting import FORGET_MESSAGE_TTL_S, ForgetDecision, ForgetStore, decide_forget, is_expired
from wesher.agent.swim.io import StreamAccepted, StreamData
from wesher.agent.swim.member import Member
from wesher.agent.swim.node import Node
from wesher.common.wire.codec import encode
from wesher.common.wire.extensions import ForgetMessage, encode_extensions
from wesher.common.wire.limits import MAX_FORGET_MESSAGES
from wesher.common.wire.messages import Ack, Dead, NodeState, PushPull, Suspect, UserMessage
from wesher.common.wire.timestamps import MAX_TIMESTAMP_SKEW_S, MAX_VALID_TIME_S, MIN_VALID_TIME_S

NOW = TODAY
FORGET_B = ForgetMessage("b", NOW)


def make_user_message(*messages: ForgetMessage) -> UserMessage:
    """Return the user message with which these forget messages are gossiped."""
    return UserMessage(encode_extensions(messages))


def make_b(state: NodeState, incarnation: int = NOW) -> Member:
    """Return the member b in this state."""
    return Member("b", endpoint(2).ip.packed, 7946, b"", incarnation, state, START)


def decide(member: Member | None, incarnation: int = NOW, *, today: int = NOW, **about: bool) -> ForgetDecision:
    """Return the decision on a forget message about b."""
    values = {"is_self": False, "is_leaving": False} | about
    return decide_forget(member, ForgetMessage("b", incarnation), seconds_since_2020=today, **values)


def send_forget_messages(node: Node, *messages: ForgetMessage) -> list[str]:
    """Send the node these forget messages, one after the other. Return the names that it forgets."""
    for message in messages:
        node.receive_datagram(sealed(make_user_message(message)), STRANGER, START)
    return [event.name for event in node.drain_events() if isinstance(event, MemberForgotten)]


# --- the decision


@pytest.mark.parametrize(
    ("state", "expected"),
    [
        (NodeState.ALIVE, ForgetDecision.IGNORE),
        (NodeState.SUSPECT, ForgetDecision.DEFER),
        (NodeState.DEAD, ForgetDecision.APPLY),
        (NodeState.LEFT, ForgetDecision.APPLY),
    ],
)
def test_the_state_of_a_member_decides_about_a_forget_message(state, expected):
    """A message about an earlier incarnation is always ignored."""
    assert decide(make_b(state), NOW) is expected
    assert decide(make_b(state), NOW + 1) is expected
    assert decide(make_b(state), NOW - 1) is ForgetDecision.IGNORE


def test_a_forget_message_about_an_unknown_name_is_applied():
    """The agent remembers members for longer than gossip does."""
    assert decide(None, 1, today=1) is ForgetDecision.APPLY


def test_a_node_refutes_a_forget_message_about_itself():
    """It ignores the message if it is leaving, or if it has started again since then."""
    me = make_b(NodeState.ALIVE)
    assert decide(me, NOW, is_self=True) is ForgetDecision.REFUTE
    assert decide(me, NOW - 1, is_self=True) is ForgetDecision.IGNORE
    assert decide(make_b(NodeState.LEFT), NOW, is_self=True, is_leaving=True) is ForgetDecision.IGNORE


@pytest.mark.parametrize("member", [None, make_b(NodeState.DEAD), make_b(NodeState.ALIVE)])
def test_a_forget_message_far_ahead_of_the_clock_is_ignored(member):
    """It would outlast all real ones in the store."""
    is_self = member is not None and member.is_live
    expected = ForgetDecision.REFUTE if is_self else ForgetDecision.APPLY
    assert decide(member, NOW + MAX_TIMESTAMP_SKEW_S, is_self=is_self) is expected
    assert decide(member, NOW + MAX_TIMESTAMP_SKEW_S + 1, is_self=is_self) is ForgetDecision.IGNORE
    assert decide(member, MAX_VALID_TIME_S, is_self=is_self, today=MIN_VALID_TIME_S - 1) is expected


def test_a_forget_message_counts_for_one_day():
    """So a recorded message is useless later. If the clock is not set, no message is too old."""
    assert decide(None, NOW - FORGET_MESSAGE_TTL_S) is ForgetDecision.APPLY
    assert decide(None, NOW - FORGET_MESSAGE_TTL_S - 1) is ForgetDecision.IGNORE
    assert not is_expired(ForgetMessage("b", 0), MIN_VALID_TIME_S - 1)
    assert is_expired(ForgetMessage("b", 0), MIN_VALID_TIME_S)


# --- the stored messages


def test_only_the_latest_forget_message_about_each_name_is_stored():
    """The same message again, or an earlier one, is not new."""
    store = ForgetStore()
    assert store.add(ForgetMessage("b", NOW), NOW)
    assert not store.add(ForgetMessage("b", NOW), NOW)
    assert not store.add(ForgetMessage("b", NOW - 1), NOW)
    assert store.add(ForgetMessage("b", NOW + 1), NOW)
    assert store.list_messages() == (ForgetMessage("b", NOW + 1),)
    store.drop("b")
    store.drop("never heard of")
    assert store.list_messages() == ()


def test_only_a_limited_number_of_forget_messages_is_stored():
    """The latest ones stay. An attacker with the key can invent any number of names."""
    store = ForgetStore()
    flood = [ForgetMessage(f"n{number}", NOW - number) for number in range(MAX_FORGET_MESSAGES)]
    assert all(store.add(message, NOW) for message in flood)
    assert not store.add(ForgetMessage("late", NOW - MAX_FORGET_MESSAGES + 1), NOW)
    assert store.add(ForgetMessage("late", NOW - MAX_FORGET_MESSAGES + 2), NOW)
    kept = store.list_messages()
    assert len(kept) == MAX_FORGET_MESSAGES
    assert {message.node for message in kept} == {f"n{number}" for number in range(MAX_FORGET_MESSAGES - 1)} | {"late"}
    assert store.add(ForgetMessage("n5", NOW + 1), NOW)
    assert len(store.list_messages()) == MAX_FORGET_MESSAGES  # it has replaced the older message about n5


def test_expired_forget_messages_are_removed_for_new_ones():
    """They expire after a day."""
    store = ForgetStore()
    for number in range(MAX_FORGET_MESSAGES):
        store.add(ForgetMessage(f"n{number}", NOW), NOW)
    assert store.add(ForgetMessage("later", NOW + FORGET_MESSAGE_TTL_S + 1), NOW + FORGET_MESSAGE_TTL_S + 1)
    assert store.list_messages() == (ForgetMessage("later", NOW + FORGET_MESSAGE_TTL_S + 1),)


def test_a_forget_message_applies_to_all_incarnations_up_to_its_own():
    """It does not apply to other members."""
    store = ForgetStore()
    store.add(FORGET_B, NOW)
    assert store.find_covering(make_b(NodeState.DEAD), NOW) == FORGET_B
    assert store.find_covering(make_b(NodeState.DEAD, NOW + 1), NOW) is None
    assert store.find_covering(replace(make_b(NodeState.DEAD), name="c"), NOW) is None


# --- a node that receives one


@pytest.mark.parametrize("accuser", ["b", "c"])
def test_a_node_forgets_a_member_that_has_failed_or_left(accuser):
    """The member leaves the table, and the forget message is passed on."""
    node = make_node_with("b", "c")
    node.receive_datagram(sealed(Dead(1, "b", accuser)), STRANGER, START)
    discard_output(node)
    node.receive_datagram(sealed(Dead(1, "c", "x")), STRANGER, START)
    assert send_forget_messages(node, FORGET_B) == ["b"]
    assert find_member(node, "b") is None
    assert set(take_broadcasts(node)) == {encode(Dead(1, "c", "x")), encode(make_user_message(FORGET_B))}


def test_messages_about_a_forgotten_member_are_removed_from_the_queue():
    """Without other members to send them to, they would stay for ever."""
    node = make_node_with("b")
    node.receive_datagram(sealed(Dead(1, "b", "c")), STRANGER, START)
    assert send_forget_messages(node, FORGET_B) == ["b"]
    assert take_broadcasts(node) == [encode(make_user_message(FORGET_B))]


def test_a_node_passes_a_forget_message_on_only_once():
    """It also reports it only once, even if many members send it."""
    node = make_node_with("c")
    assert send_forget_messages(node, FORGET_B, FORGET_B, ForgetMessage("b", NOW - 5)) == ["b"]
    assert take_broadcasts(node) == [encode(make_user_message(FORGET_B))]
    assert send_forget_messages(node, FORGET_B) == []
    assert take_broadcasts(node) == []
    assert send_forget_messages(node, ForgetMessage("b", NOW + 1)) == ["b"]
    assert take_broadcasts(node) == [encode(make_user_message(ForgetMessage("b", NOW + 1)))]


def test_a_forget_message_without_room_in_the_store_is_applied_but_not_passed_on():
    """The nodes would not recognise it the next time, so it would be passed on for ever."""
    node = make_node_with("b", "c")
    node.receive_datagram(sealed(Dead(1, "b", "c")), STRANGER, START)
    for number in range(MAX_FORGET_MESSAGES):
        node.forget(f"n{number}", START)
    discard_output(node)
    assert send_forget_messages(node, ForgetMessage("b", NOW - 1)) == ["b"]
    assert find_member(node, "b") is None
    assert take_broadcasts(node) == []


def test_in_a_flood_of_forget_messages_only_the_stored_ones_wait_to_be_gossiped():
    """Each message is later than the one before, so it displaces another one.

    If the displaced messages stayed in the queue, they would fill all packets for hours.
    """
    node = make_node_with("b")
    send_forget_messages(
        node, *(ForgetMessage(f"n{number}", NOW + number) for number in range(3 * MAX_FORGET_MESSAGES))
    )
    latest = range(2 * MAX_FORGET_MESSAGES, 3 * MAX_FORGET_MESSAGES)
    assert set(take_broadcasts(node)) == {
        encode(make_user_message(ForgetMessage(f"n{number}", NOW + number))) for number in latest
    }


def test_a_forget_message_is_no_longer_gossiped_when_the_member_is_back():
    """Otherwise an attacker could fill the queue with names that are forgotten and announced in turn."""
    node = make_node_with("b")
    assert send_forget_messages(node, ForgetMessage("c", NOW)) == ["c"]
    announcement = alive("c", 3, incarnation=NOW + 1)
    node.receive_datagram(sealed(announcement), STRANGER, START)
    assert take_broadcasts(node) == [encode(announcement)]


def test_the_round_trip_of_a_forgotten_member_is_removed():
    """Otherwise the data of forgotten members would fill the memory."""
    node = make_node_with("b")
    now, to, ping = wait_for_ping(node)
    node.receive_datagram(sealed(Ack(ping.seq_no)), to, now + 0.1)
    node.receive_datagram(sealed(Dead(1, "b", "c")), STRANGER, START)
    assert set(node.round_trips) == {"b"}
    assert send_forget_messages(node, FORGET_B) == ["b"]
    assert node.round_trips == {}


@pytest.mark.covers("T-40")
def test_a_live_member_is_not_forgotten():
    """The forget message is not passed on either."""
    node = make_node_with("b")
    assert send_forget_messages(node, FORGET_B) == []
    assert find_member(node, "b").state is NodeState.ALIVE
    assert take_broadcasts(node) == []


def test_a_suspect_member_is_forgotten_when_it_is_declared_dead():
    """The forget message can arrive before the dead message."""
    node = make_node_with("b", "c")
    node.receive_datagram(sealed(Suspect(1, "b", "c")), STRANGER, START)
    assert send_forget_messages(node, FORGET_B) == []
    node.receive_datagram(sealed(Dead(1, "b", "c")), STRANGER, START)
    events = node.drain_events()
    assert [type(event) for event in events] == [MemberGone, MemberForgotten]
    assert find_member(node, "b") is None


@pytest.mark.parametrize("is_dead_first", [False, True])
def test_a_member_whose_clock_was_a_year_ahead_can_be_forgotten_and_a_replay_does_not_bring_it_back(is_dead_first):
    node, incarnation = make_node_with("c"), NOW + 365 * 86_400
    announcement, death = alive("b", 2, incarnation), Dead(incarnation, "b", "c")
    node.receive_datagram(sealed(announcement), STRANGER, START)
    node.receive_datagram(sealed(death if is_dead_first else Suspect(incarnation, "b", "c")), STRANGER, START)
    node.forget("b", START)
    node.receive_datagram(sealed(death), STRANGER, START)
    assert MemberForgotten("b") in node.drain_events()
    node.receive_datagram(sealed(announcement), STRANGER, START)
    assert find_member(node, "b") is None


def test_a_member_that_refutes_its_suspicion_is_not_forgotten_later():
    """It was alive when the forget message was sent. If it fails later, this is a new failure."""
    node = make_node_with("b", "c")
    node.receive_datagram(sealed(Suspect(1, "b", "c")), STRANGER, START)
    assert send_forget_messages(node, FORGET_B) == []
    node.receive_datagram(sealed(alive("b", 2, 2)), endpoint(2), START)
    node.receive_datagram(sealed(Dead(2, "b", "c")), STRANGER, START)
    assert find_member(node, "b").state is NodeState.DEAD
    assert not any(isinstance(event, MemberForgotten) for event in node.drain_events())


def test_a_forgotten_live_member_is_informed_and_comes_back_with_a_higher_incarnation():
    """Its first announcement is not enough, because it may be a recording.

    When the member is back, the forget message does not apply any more.
    """
    node = make_node_with("b", "c")
    node.receive_datagram(sealed(Dead(1, "b", "c")), STRANGER, START)
    assert send_forget_messages(node, FORGET_B) == ["b"]
    node.receive_datagram(sealed(alive("b", 2, NOW)), endpoint(2), START)
    assert node.drain_events() == []
    assert list(take_packets(node)) == [(endpoint(2), (Dead(NOW, "b", "a"),)), (endpoint(3), (Suspect(NOW, "b", "a"),))]
    node.receive_datagram(sealed(alive("b", 2, NOW + 1)), endpoint(2), START)
    assert [type(event) for event in node.drain_events()] == [MemberJoined]
    node.receive_datagram(sealed(Dead(NOW + 1, "b", "c")), STRANGER, START)
    assert find_member(node, "b").state is NodeState.DEAD


@pytest.mark.covers("T-54")
def test_a_recorded_announcement_does_not_bring_a_forgotten_member_back():
    """This also holds when the forget message has expired."""
    node = make_node_with("b", "c")
    node.receive_datagram(sealed(Dead(1, "b", "c")), STRANGER, START)
    assert send_forget_messages(node, FORGET_B, ForgetMessage("d", NOW)) == ["b", "d"]
    for now in (START, START + 2 * FORGET_MESSAGE_TTL_S):
        node.receive_datagram(sealed(alive("b", 2, 1), alive("d", 4, NOW)), STRANGER, now)
        assert node.drain_events() == []
        assert (find_member(node, "b"), find_member(node, "d")) == (None, None)
    assert node._membership._forget_store.list_messages() != ()


def test_a_suspect_member_that_was_forgotten_at_its_death_stays_forgotten():
    """Here the forget message arrives before the dead message."""
    node = make_node_with("b", "c")
    node.receive_datagram(sealed(Suspect(1, "b", "c")), STRANGER, START)
    send_forget_messages(node, FORGET_B)
    node.receive_datagram(sealed(Dead(1, "b", "c")), STRANGER, START)
    discard_output(node)
    node.receive_datagram(sealed(alive("b", 2, NOW)), STRANGER, START)
    assert node.drain_events() == []


@pytest.mark.covers("T-40")
def test_a_node_refutes_its_own_forget_message_with_a_higher_incarnation():
    """The message is about the node itself. Other nodes that have applied the message accept the node again."""
    node = make_node_with("b", incarnation=5)
    assert send_forget_messages(node, ForgetMessage("a", NOW)) == []
    assert node.me.incarnation == NOW + 1
    assert take_broadcasts(node) == [encode(node.me.as_alive())]
    assert send_forget_messages(node, ForgetMessage("a", NOW)) == []
    assert node.me.incarnation == NOW + 1


def test_an_operators_forget_message_applies_to_all_incarnations_until_now():
    """This includes an incarnation ahead of the clock, and members that gossip has forgotten."""
    node = make_node_with("b", "c")
    node.receive_datagram(sealed(Dead(1, "b", "c")), STRANGER, START)
    discard_output(node)
    node.forget("b", START)
    node.forget("gone", START)
    assert [event.name for event in node.drain_events()] == ["b", "gone"]
    assert sorted(take_broadcasts(node)) == sorted(
        encode(make_user_message(ForgetMessage(name, TODAY))) for name in ("b", "gone")
    )
    other = make_node_with("b")
    other.receive_datagram(sealed(alive("b", 2, TODAY + 9), Dead(TODAY + 9, "b", "c")), STRANGER, START)
    discard_output(other)
    other.forget("b", START)
    assert take_broadcasts(other) == [encode(make_user_message(ForgetMessage("b", TODAY + 9)))]


@pytest.mark.covers("T-46")
@pytest.mark.parametrize(
    "payload", [b"wesher", b"wesher\x01", encode_extensions([FORGET_B]) + b"x", encode_extensions([FORGET_B, FORGET_B])]
)
def test_a_bad_forget_message_is_counted_and_dropped(payload):
    """By gossip, a user message must have exactly one extension message."""
    node = make_node_with("c")
    before = sum(node.counters.values())
    node.receive_datagram(sealed(UserMessage(payload)), STRANGER, START)
    assert sum(node.counters.values()) == before + 1
    assert (node.drain_events(), take_broadcasts(node)) == ([], [])


# --- forget messages in a push/pull


def test_each_push_pull_has_the_stored_forget_messages():
    """So nodes that were away receive them. Without such messages, the user state is empty."""
    node = make_node_with("c")
    node.receive_stream(StreamAccepted(1), START)
    node.receive_stream(StreamData(1, stream(PushPull(True, ()))), START)
    assert take_stream_actions(node)[0][1].user_state == b""
    send_forget_messages(node, FORGET_B)
    node.receive_stream(StreamAccepted(3), START)
    node.receive_stream(StreamData(3, stream(PushPull(True, ()))), START)
    assert take_stream_actions(node)[0][1].user_state == encode_extensions([FORGET_B])


@pytest.mark.parametrize(
    ("state", "forgotten"),
    [
        (encode_extensions([FORGET_B, ForgetMessage("d", NOW)]), ["b", "d"]),
        (b"", []),
        (b"an application's", []),
        (encode_extensions([FORGET_B]) + b"x", []),
    ],
)
def test_the_forget_messages_of_a_push_pull_are_applied(state, forgotten):
    """If the user state is bad, the members of the push/pull still count."""
    node = make_node_with("c")
    entry = Member.from_alive(alive("e", 5), START).as_push_pull_entry()
    node.receive_stream(StreamAccepted(1), START)
    node.receive_stream(StreamData(1, stream(PushPull(True, (entry,), state))), START)
    assert [event.name for event in node.drain_events() if isinstance(event, MemberForgotten)] == forgotten
    assert find_member(node, "e").state is NodeState.ALIVE


# --- a whole mesh


def all_have_forgotten(hosts: list[Host], name: str) -> bool:
    return all(host.member(name) is None for host in hosts)


def test_a_failed_member_is_forgotten_by_all_nodes_and_by_later_ones():
    """Running nodes get the message by gossip within seconds. A later node gets it with its first push/pull."""
    network = VirtualNetwork(40)
    hosts = network.start_mesh(8)
    here = hosts[:2] + hosts[3:]
    network.crash("n3")
    network.until(lambda: all_see_state(here, "n3", NodeState.DEAD), within=60)

    network.forget(here[0], "n3")
    network.until(lambda: all(host.events(MemberForgotten) for host in here), within=5)
    assert all_have_forgotten(here, "n3")
    network.run(120)
    assert all(host.events(MemberForgotten) == [MemberForgotten("n3")] for host in here)

    late = network.start("late", 50)
    network.join(late, here[1])
    network.until(lambda: late.events(MemberForgotten) == [MemberForgotten("n3")], within=5)


def test_a_live_member_that_was_forgotten_during_a_cut_comes_back():
    """The others do not look for it, but it looks for them."""
    network = VirtualNetwork(41)
    *here, alone = network.start_mesh(5)
    network.weather.cut = lambda _, source, to: (source == alone.at) != (to == alone.at)
    network.until(lambda: all_see_state(here, "n5", NodeState.DEAD), within=60)
    network.forget(here[0], "n5")
    network.until(lambda: all_have_forgotten(here, "n5"), within=5)

    network.weather.cut = nothing_is_cut
    network.join(alone, here[2])
    network.until(lambda: all_see_live(here, "n5"), within=5)
    network.run(60)
    assert all_see_live(here, "n5")


def test_a_member_that_has_left_with_an_incarnation_in_the_future_can_be_forgotten():
    assert decide(make_b(NodeState.LEFT, NOW + 365 * 86_400)) is ForgetDecision.APPLY


@pytest.mark.parametrize("is_for_good", [False, True])
def test_a_node_that_leaves_for_good_asks_to_be_forgotten(is_for_good):
    node = make_node_with("b")
    node.leave(START, is_for_good=is_for_good)
    assert (encode(make_user_message(ForgetMessage("a", NOW))) in take_broadcasts(node)) is is_for_good
