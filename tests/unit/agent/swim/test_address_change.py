"""A running node changes its address: it leaves at the old address, and then announces the new one."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_address
from math import inf
from operator import eq
from random import Random

import pytest

from tests.unit.agent.swim.single_node import (
    HERE,
    LAN,
    STRANGER,
    alive,
    discard_output,
    find_member,
    make_node_with,
    pass_time,
    sealed,
    stream,
    take_broadcasts,
    take_messages,
    take_packets,
    take_stream_actions,
)
from tests.unit.agent.swim.virtual_network import PORT, START, TODAY, VirtualNetwork, all_see_live, endpoint, make_node
from wesher.agent.swim.address_change import LEAVE_PROPAGATION_S, RESEND_INTERVAL_S, AddressChange
from wesher.agent.swim.config import SwimConfig
from wesher.agent.swim.event import (
    AddressesChanged,
    LeaveFinished,
    LocalNodeUpdated,
    MemberGone,
    MemberJoined,
    NameConflictDetected,
)
from wesher.agent.swim.io import ALL_ON_LINK, Connect, StreamAccepted, StreamData
from wesher.agent.swim.member import MAX_FORMER_ENDPOINTS, Identity
from wesher.agent.swim.node import Node
from wesher.common.config.timing import PROFILES
from wesher.common.wire.codec import encode
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.messages import Ack, Alive, Dead, Message, NodeState, Ping, Suspect

THERE = endpoint(50)
NEARBY = Endpoint(ALL_ON_LINK[4], PORT)


def make_moving_node() -> Node:
    """Return node a, which knows b, and has just begun to change its address."""
    node = make_node_with("b", incarnation=TODAY, meta=b"mine")
    node.change_address(THERE.ip.packed, START)
    return node


def make_moved_node(at: float = START + LEAVE_PROPAGATION_S) -> Node:
    """Return the same node after it has announced the new address."""
    node = make_moving_node()
    discard_output(node)
    node.handle_timer(at)
    return node


def test_a_moving_node_first_announces_only_its_leave():
    """If a Go node received the new address first, it would report a name conflict."""
    node = make_moving_node()
    assert take_broadcasts(node) == [encode(Dead(TODAY, "a", "a"))]
    assert node.me.state is NodeState.LEFT
    assert node.get_timer() <= START + LEAVE_PROPAGATION_S
    node.handle_timer(START + LEAVE_PROPAGATION_S - 0.001)
    assert take_broadcasts(node) == []


def test_the_node_then_announces_its_new_address_with_a_higher_incarnation():
    """Its metadata stay the same."""
    node = make_moved_node()
    assert encode(Alive(TODAY + 1, "a", THERE.ip.packed, PORT, b"mine")) in take_broadcasts(node)
    assert (node.me.state, node.me.endpoint, node.me.state_changed_at) == (
        NodeState.ALIVE,
        THERE,
        START + LEAVE_PROPAGATION_S,
    )
    assert node.get_timer() > START + LEAVE_PROPAGATION_S


@pytest.mark.parametrize(("others", "wait"), [((), 0), (("b",), LEAVE_PROPAGATION_S)])
def test_the_new_address_can_come_with_new_metadata(others, wait):
    """If there are no other members, nobody knows the old address. So the node announces the new one at once."""
    node = make_node_with(*others)
    node.change_address(THERE.ip.packed, START, meta=b"new")
    node.handle_timer(START + wait)
    assert (node.me.state, node.me.endpoint, node.me.meta) == (NodeState.ALIVE, THERE, b"new")


def test_the_pings_of_a_moving_node_ask_for_acks_at_the_new_address_at_once():
    """Go nodes send acks to the address in the ping. Without acks, the node would consider all members failed."""
    node = make_moving_node()
    while not (pings := take_messages(node, Ping)):
        node.handle_timer(node.get_timer())
    assert [ping.source_addr for _, ping in pings] == [THERE.ip.packed]


def test_nothing_is_announced_between_the_leave_and_the_new_address():
    """New metadata wait. Accusations are not refuted, and a change of the clock does not reset the incarnation."""
    node = make_moving_node()
    discard_output(node)
    node.update_meta(b"newer")
    node.receive_datagram(sealed(Suspect(TODAY, "a", "b"), Dead(TODAY, "a", "b")), STRANGER, START + 1)
    node.set_wall_clock(TODAY - 3 * 86_400, START + 1)
    assert take_broadcasts(node) == []
    node.set_wall_clock(TODAY, START + 1)
    node.handle_timer(START + LEAVE_PROPAGATION_S)
    assert encode(Alive(TODAY + 2, "a", THERE.ip.packed, PORT, b"newer")) in take_broadcasts(node)


def test_a_second_change_in_between_only_replaces_the_new_address():
    """There is no second leave, and the change takes no longer."""
    node = make_moving_node()
    discard_output(node)
    node.change_address(HERE.ip.packed, START + 1)
    assert take_broadcasts(node) == []
    node.handle_timer(START + LEAVE_PROPAGATION_S)
    assert (node.me.state, node.me.endpoint, node.me.incarnation) == (NodeState.ALIVE, HERE, TODAY + 2)


def test_a_change_to_the_present_address_announces_nothing():
    node = make_node_with("b")
    node.change_address(HERE.ip.packed, START)
    assert (take_broadcasts(node), node.me.state) == ([], NodeState.ALIVE)


def test_a_node_that_leaves_the_mesh_announces_no_new_address():
    """The final leave can begin before or during the change of address."""
    node = make_moving_node()
    node.leave(START + 1)
    node.handle_timer(START + LEAVE_PROPAGATION_S)
    node.handle_timer(START + 10)
    assert node.me.state is NodeState.LEFT
    assert LeaveFinished() in node.drain_events()

    node = make_node_with("b")
    node.leave(START)
    discard_output(node)
    node.change_address(THERE.ip.packed, START + 1)
    node.handle_timer(START + 10)
    assert (node.me.state, node.identity.endpoint) == (NodeState.LEFT, HERE)


def test_members_that_know_the_new_address_already_accept_the_final_leave():
    """The node stops before the change of address is over."""
    node = make_node_with("b", incarnation=TODAY)
    node.change_address(THERE.ip.packed, START, direct_recipients={"b"})
    (_, announcements), *_ = take_announcements(node)
    other = make_node("b", endpoint(2))
    other.receive_datagram(sealed(alive("a", 1, TODAY), *announcements), HERE, START)
    pass_time(other, START + LAN.probe_interval)
    assert find_member(other, "a").state is NodeState.ALIVE
    node.leave(START + 1)
    node.handle_timer(START + 1)
    (_, leave), *_ = take_messages(node, Dead)
    other.receive_datagram(sealed(leave), THERE, START + 1)
    assert find_member(other, "a").state is NodeState.LEFT


def test_an_old_message_with_the_nodes_former_address_is_no_name_conflict():
    """Other members may still gossip it. But a third address under this name is a name conflict."""
    node = make_moved_node()
    discard_output(node)
    node.receive_datagram(sealed(replace(alive("a", 1), incarnation=TODAY + 5)), STRANGER, START + 3)
    assert node.drain_events() == []
    node.receive_datagram(sealed(replace(alive("a", 60), incarnation=TODAY + 5)), STRANGER, START + 3)
    assert [type(event) for event in node.drain_events()] == [NameConflictDetected]


def test_another_member_announced_at_this_nodes_former_address_is_a_name_conflict():
    """Only old messages about this node itself may have its former address."""
    node = make_moved_node()
    discard_output(node)
    node.receive_datagram(sealed(alive("b", 1, 5)), endpoint(2), START + LEAVE_PROPAGATION_S)
    b = find_member(node, "b")
    assert b is not None
    assert node.drain_events() == [NameConflictDetected(b, HERE)]


def test_an_identity_remembers_its_former_addresses():
    """If the node returns to an address, this address is no longer a former one."""
    me = Identity("a", HERE.ip.packed, PORT)
    me.change_address(THERE.ip.packed)
    assert (me.endpoint, me.former_endpoints) == (THERE, [HERE])
    me.change_address(HERE.ip.packed)
    assert (me.endpoint, me.former_endpoints) == (HERE, [THERE])


def test_an_identity_records_at_which_addresses_members_reach_it():
    """One packet to the announced address shows that the node is reachable there.

    After a change of address, this must be shown again.
    """
    me = Identity("a", HERE.ip.packed, PORT)
    me.record_reached_at(None)
    assert (me.is_reached, me.other_reached_ip) == (False, None)
    me.record_reached_at(THERE.ip)
    assert (me.is_reached, me.other_reached_ip) == (False, THERE.ip)
    me.record_reached_at(HERE.ip)
    me.record_reached_at(STRANGER.ip)
    assert (me.is_reached, me.other_reached_ip) == (True, THERE.ip)
    me.change_address(THERE.ip.packed)
    assert (me.is_reached, me.other_reached_ip) == (False, None)


def test_only_messages_from_members_show_that_an_address_is_reachable():
    """An attacker without the key can send packets to any address of the host."""
    node = make_node_with("b")
    node.receive_datagram(b"no packet", STRANGER, START, HERE.ip)
    node.receive_stream(StreamAccepted(1, local_ip=HERE.ip), START)
    node.receive_stream(StreamData(1, b"no message"), START)
    assert not node.identity.is_reached
    node.receive_datagram(sealed(Ack(1)), STRANGER, START, HERE.ip)
    assert node.identity.is_reached

    node = make_node_with("b")
    node.receive_stream(StreamAccepted(1, local_ip=HERE.ip), START)
    node.receive_stream(StreamData(1, stream(Ping(1, "a"))), START)
    assert node.identity.is_reached


def get_acks(node: Node, ping: Ping, at: Endpoint) -> list[Message]:
    """Ping one address of the node's host, with a datagram and over a stream. Return the acks."""
    node.drain_actions()
    node.receive_datagram(sealed(ping), endpoint(2), START, at.ip)
    acks: list[Message] = [ack for _, ack in take_messages(node, Ack)]
    node.receive_stream(StreamAccepted(1, local_ip=at.ip), START)
    node.receive_stream(StreamData(1, stream(ping)), START)
    return acks + [message for _, message in take_stream_actions(node) if isinstance(message, Ack)]


def test_a_ping_for_the_node_at_its_former_address_gets_no_ack():
    """The host may still have that address. Members accept the new one only after a failed probe of the old one."""
    ack = Ack(7)
    assert get_acks(make_moved_node(), Ping(7, "a"), at=HERE) == []
    assert get_acks(make_moved_node(), Ping(7, "a"), at=THERE) == [ack, ack]
    assert get_acks(make_moved_node(), Ping(7, ""), at=HERE) == [ack, ack]
    assert get_acks(make_node_with("b"), Ping(7, "a"), at=HERE) == [ack, ack]
    node = make_moved_node()
    get_acks(node, Ping(7, "a"), at=HERE)
    assert node.counters["ping where nobody lives"] == 2


def test_a_node_whose_new_address_a_cloud_translates_leaves_its_local_one_for_twenty_seconds():
    """Members in the same network check whether the node has left that address. A ping from outside is for the new
    one."""
    node = make_node_with("b")
    node.change_address(THERE.ip.packed, START, local_ip=HERE.ip)

    def is_answered(source: str, seconds: float) -> bool:
        node.handle_timer(START + seconds)
        node.drain_actions()
        ping = sealed(Ping(7, "a", source_node="b"))
        node.receive_datagram(ping, Endpoint(ip_address(source), PORT), START + seconds, HERE.ip)
        return bool(take_messages(node, Ack))

    assert is_answered("84.57.1.10", 19.9)
    assert not is_answered("10.0.0.2", 19.9)
    assert is_answered("10.0.0.2", 20)
    assert node.get_timer() > START + 20


@pytest.mark.parametrize(
    ("state", "ping", "at", "is_former"),
    [
        ({"is_hidden": True, "local_ip": HERE.ip}, Ping(7, "a", source_node="b"), HERE.ip, True),
        ({"is_hidden": True, "local_ip": HERE.ip}, Ping(7, "a"), HERE.ip, False),  # it took a detour
        ({"is_hidden": True, "local_ip": HERE.ip}, Ping(7, "", source_node="b"), HERE.ip, False),
        ({"is_hidden": True, "local_ip": HERE.ip}, Ping(7, "a", source_node="b"), THERE.ip, False),
        ({"is_hidden": True}, Ping(7, "a", source_node="b"), None, False),
        ({"is_moving": True, "local_ip": HERE.ip}, Ping(7, "a", source_node="b"), HERE.ip, False),
        ({"alternate_ip": HERE.ip}, Ping(7, "a"), HERE.ip, False),
        ({"alternate_ip": ip_address("2001:db8::1")}, Ping(7, "a"), HERE.ip, True),
        ({"alternate_ip": HERE.ip}, Ping(7, "a"), None, False),
        ({"alternate_ip": HERE.ip}, Ping(7, "a", source_node="b"), HERE.ip, True),
    ],
)
def test_only_a_ping_for_the_advertised_address_can_be_for_a_former_one(state, ping, at, is_former):
    """A node still answers detours at its local address and at its address in the other IP version."""
    me = Identity("a", THERE.ip.packed, PORT, former_endpoints=[HERE], **state)
    assert me.is_for_former_address(ping, None, at) is is_former


def test_a_node_remembers_only_its_latest_addresses():
    me, visited = Identity("a", HERE.ip.packed, PORT), list(map(endpoint, range(2, MAX_FORMER_ENDPOINTS + 3)))
    for one in visited:
        me.change_address(one.ip.packed)
    assert me.former_endpoints == visited[:-1]


def test_a_node_whose_address_is_translated_is_reached_at_its_local_one():
    me = Identity("a", THERE.ip.packed, PORT, local_ip=HERE.ip)
    me.record_reached_at(HERE.ip)
    assert (me.own_ip, me.is_reached) == (HERE.ip, True)


def test_the_agent_learns_of_new_metadata_and_of_a_new_address():
    node = make_node_with("b")
    node.update_meta(b"new")
    assert node.drain_events() == [LocalNodeUpdated()]
    node.change_address(THERE.ip.packed, START)
    assert node.drain_events() == [LocalNodeUpdated(), AddressesChanged()]
    assert (node.identity.is_hidden, node.identity.is_moving) == (False, False)


def test_a_node_whose_last_member_is_forgotten_during_a_change_still_waits_for_its_leave_to_spread():
    node = make_moving_node()
    node.receive_datagram(sealed(Dead(1, "b", "b")), STRANGER, START)
    node.forget("b", START)
    node.change_address(endpoint(51).ip.packed, START)
    assert node.me.state is NodeState.LEFT


def test_a_node_without_other_members_announces_its_new_address_at_once():
    """Nobody knows the old one."""
    node = make_node_with()
    node.change_address(THERE.ip.packed, START)
    assert take_broadcasts(node) == [encode(alive("a", 50, 2))]


def test_a_change_of_address_begins_only_once():
    """Another change can begin when this one has ended."""
    change = AddressChange()
    assert not change.is_in_progress
    assert change.begin(START)
    assert not change.begin(START + 1)
    assert (change.is_in_progress, change.deadline) == (True, START + LEAVE_PROPAGATION_S)
    change.mark_sent({"b"}, START)
    assert change.deadline == START + RESEND_INTERVAL_S
    change.mark_sent((), START)
    assert change.deadline == START + LEAVE_PROPAGATION_S
    change.end()
    assert (change.is_in_progress, change.deadline) == (False, inf)
    assert change.begin(START + 5)


def take_announcements(node: Node) -> list[tuple[Endpoint, tuple[Message, ...]]]:
    """Return the leaves and announcements that the node sends, with their destinations."""
    found = [(to, tuple(m for m in messages if isinstance(m, Dead | Alive))) for to, messages in take_packets(node)]
    return [(to, messages) for to, messages in found if messages]


def test_direct_recipients_get_the_leave_and_the_new_address_in_one_packet():
    """These are live nodes of wesher, which handle the messages of a packet in order."""
    node = make_node_with("b", "c", "d", incarnation=TODAY, meta=b"mine")
    node.receive_datagram(sealed(Dead(1, "d", "d")), STRANGER, START)
    node.drain_actions()
    node.change_address(THERE.ip.packed, START, direct_recipients={"a", "b", "d"})
    leave, arrival = Dead(TODAY, "a", "a"), Alive(TODAY + 1, "a", THERE.ip.packed, PORT, b"mine")
    assert take_announcements(node) == [(endpoint(2), (leave, arrival))]

    other = make_node("z", endpoint(9))
    other.receive_datagram(sealed(alive("a", 1, TODAY), leave, arrival), HERE, START)
    assert [type(event) for event in other.drain_events()] == [MemberJoined, MemberGone]
    assert find_member(other, "a").state is NodeState.LEFT
    assert other.is_takeover_pending("a")
    assert not other.is_takeover_pending("z")
    pass_time(other, START + LAN.probe_interval)
    assert (find_member(other, "a").state, find_member(other, "a").endpoint) == (NodeState.ALIVE, THERE)
    assert not other.is_takeover_pending("a")


def test_direct_recipients_get_the_packet_again_until_the_change_is_over():
    """If the packet is lost, and only the gossiped leave arrives, a member removes the tunnel."""
    node = make_node_with("b", incarnation=TODAY, meta=b"mine")
    node.change_address(THERE.ip.packed, START, direct_recipients={"b"})
    messages = Dead(TODAY, "a", "a"), Alive(TODAY + 1, "a", THERE.ip.packed, PORT, b"mine")
    pair = [(endpoint(2), messages), (NEARBY, messages)]
    assert take_announcements(node) == pair
    discard_output(node)
    for attempt in range(1, 4):
        node.handle_timer(START + attempt * RESEND_INTERVAL_S - 0.001)
        assert take_announcements(node) == []
        node.handle_timer(START + attempt * RESEND_INTERVAL_S)
        assert take_announcements(node) == pair
    node.handle_timer(START + LEAVE_PROPAGATION_S)
    node.drain_actions()
    discard_output(node)
    node.handle_timer(START + LEAVE_PROPAGATION_S + 2 * RESEND_INTERVAL_S)
    assert take_announcements(node) == []


def test_a_repeated_packet_changes_nothing_for_a_member_that_knows_the_new_address():
    """Its leave has a lower incarnation than the new address."""
    node = make_node("z", endpoint(9))
    leave, arrival = Dead(TODAY, "a", "a"), Alive(TODAY + 1, "a", THERE.ip.packed, PORT, b"mine")
    node.receive_datagram(sealed(alive("a", 1, TODAY), leave, arrival), HERE, START)
    pass_time(node, START + LAN.probe_interval)
    known = find_member(node, "a")
    assert (known.state, known.endpoint) == (NodeState.ALIVE, THERE)
    node.drain_events()
    node.receive_datagram(sealed(leave, arrival), HERE, START + LAN.probe_interval)
    assert (find_member(node, "a"), node.drain_events()) == (known, [])


@pytest.mark.parametrize("where", [THERE, HERE], ids=["metadata", "address"])
def test_a_second_change_has_a_higher_incarnation_than_the_first_one(where):
    """The direct recipients know the first change already, and must accept the second one too."""
    node = make_node_with("b", incarnation=TODAY, meta=b"mine")
    node.change_address(THERE.ip.packed, START, direct_recipients={"b"})
    node.drain_actions()
    discard_output(node)
    if where == HERE:
        node.change_address(HERE.ip.packed, START + 1, direct_recipients={"b"})
    else:
        node.update_meta(b"newer")
        node.handle_timer(START + 1 + RESEND_INTERVAL_S)
    arrival = Alive(TODAY + 2, "a", where.ip.packed, PORT, b"mine" if where == HERE else b"newer")
    assert {messages for _, messages in take_announcements(node)} == {(Dead(TODAY + 1, "a", "a"), arrival)}
    discard_output(node)
    node.handle_timer(START + LEAVE_PROPAGATION_S)
    assert encode(arrival) in take_broadcasts(node)

    other = make_node("z", endpoint(9))
    first = Alive(TODAY + 1, "a", THERE.ip.packed, PORT, b"mine")
    other.receive_datagram(sealed(alive("a", 1, TODAY), Dead(TODAY, "a", "a"), first), HERE, START)
    pass_time(other, START + LAN.probe_interval)
    assert find_member(other, "a").endpoint == THERE
    other.receive_datagram(sealed(Dead(TODAY + 1, "a", "a"), arrival), HERE, START + LAN.probe_interval)
    pass_time(other, START + 3 * LAN.probe_interval)
    assert (find_member(other, "a").endpoint, find_member(other, "a").meta) == (where, arrival.meta)


@pytest.mark.parametrize("direct_recipients", [(), ("n2", "n3", "n5")])
@pytest.mark.parametrize("profile", PROFILES)
def test_all_members_follow_a_running_node_to_its_new_address(profile, direct_recipients):
    """They learn of it by gossip alone, and probe the old address. No name conflict is reported."""
    config = replace(SwimConfig.profile(profile), push_pull_interval=1000.0)
    network = VirtualNetwork(32, config=config)
    hosts = [network.start(f"n{number}", meta=b"m", incarnation=50) for number in range(1, 7)]
    for host in hosts[1:]:
        network.join(host, hosts[0])
    network.run(5)

    *other_hosts, moved = hosts
    network.move(moved, THERE, confidants=direct_recipients)

    def is_move_known() -> bool:
        return all(host.member("n6").endpoint == THERE for host in other_hosts)

    step = config.probe_interval * config.probe_overlap + config.gossip_interval + 1
    network.until(is_move_known, within=LEAVE_PROPAGATION_S + 3 * step)
    network.until(lambda: all_see_live(other_hosts, "n6"), within=step)
    assert moved.live() == {host.node.identity.name for host in hosts}
    assert all(host.events(NameConflictDetected) == [] for host in hosts)


def test_a_member_that_missed_the_leave_follows_when_the_old_address_has_failed():
    """Until then, the announcement of the new address waits."""
    node = make_node_with("b", "c")
    node.receive_datagram(sealed(alive("b", 50, 2)), STRANGER, START)
    assert find_member(node, "b").endpoint == endpoint(2)
    now = START
    while find_member(node, "b").endpoint != THERE:
        now = max(now + 0.001, node.get_timer())
        assert now < START + 60
        node.handle_timer(now)


@pytest.mark.parametrize(
    ("incarnation", "key", "has_moved"), [(3, b"b", True), (3, b"other", False), (2, b"b", False), (1, b"b", False)]
)
def test_only_a_newer_announcement_with_the_members_own_key_counts_as_a_missed_leave(incarnation, key, has_moved):
    """Any other one may be a recording, or come from a namesake."""
    node = make_node("a", HERE, is_same_node=eq)
    node.receive_datagram(sealed(alive("b", 2, 2, b"b")), STRANGER, START)
    discard_output(node)
    node.receive_datagram(sealed(alive("b", 50, incarnation, key)), STRANGER, START)
    assert [type(event) for event in node.drain_events()] == [MemberGone if has_moved else NameConflictDetected]
    assert find_member(node, "b").state is (NodeState.LEFT if has_moved else NodeState.ALIVE)
    assert node.is_takeover_pending("b") is has_moved


def test_an_announcement_with_a_nodes_own_key_at_another_address_is_a_name_conflict():
    """A node cannot have missed its own leave."""
    node = make_node("a", HERE, meta=b"a", is_same_node=eq)
    node.receive_datagram(sealed(alive("a", 50, 2, b"a")), STRANGER, START)
    assert [type(event) for event in node.drain_events()] == [NameConflictDetected]


# --- all members change their addresses at once


def test_a_node_announces_itself_to_all_hosts_on_its_link():
    """It does so if it knows no live member. During a change of address, it would announce the old one."""
    node = make_node_with("b", incarnation=TODAY, meta=b"mine")
    node.announce_on_link()
    assert take_announcements(node) == [(NEARBY, (Alive(TODAY, "a", HERE.ip.packed, PORT, b"mine"),))]
    node.change_address(THERE.ip.packed, START)
    discard_output(node)
    node.announce_on_link()
    assert take_announcements(node) == []


def measure_connect_times(node: Node, source: Endpoint, now: float, at: Endpoint = NEARBY) -> list[Endpoint]:
    """Return the endpoints to which the node connects after a packet that arrived at the address of `at`."""
    node.receive_datagram(sealed(alive("z", 9)), source, now, at.ip)
    return [action.to for action in node.drain_actions() if isinstance(action, Connect)]


def test_a_member_answers_a_node_that_looks_for_the_others_on_its_link():
    """It answers once in a second, because an attacker can send a recorded packet again and again. The kernel also
    delivers the node's own packets for the link."""
    node = make_node_with("b")
    assert measure_connect_times(node, endpoint(9), START, HERE) == []
    assert measure_connect_times(node, HERE, START) == []
    assert measure_connect_times(node, endpoint(9), START) == [endpoint(9)]
    assert measure_connect_times(node, endpoint(9), START + 0.9) == []
    assert measure_connect_times(node, endpoint(8), START + 1.1) == [endpoint(8)]
    assert node.identity.other_reached_ip is None


def test_in_a_large_mesh_only_a_few_members_answer():
    """Otherwise a thousand members would connect at the same time."""
    config = replace(LAN, gossip_nodes=3)
    nodes = [make_node(f"n{number}", endpoint(number + 100), config=config, rng=Random(number)) for number in range(60)]
    for node in nodes:
        for number in range(60):
            node.receive_datagram(sealed(alive(f"n{number}", number + 100)), STRANGER, START)
        node.drain_actions()
    assert 1 <= sum(bool(measure_connect_times(node, endpoint(9), START)) for node in nodes) <= 12
