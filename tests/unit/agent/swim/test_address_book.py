"""The address at which a node reaches each member."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_address

import pytest

from tests.unit.agent.swim.single_node import (
    HERE,
    LAN,
    alive,
    entry,
    find_member,
    make_node_with,
    sealed,
    stream,
    take_messages,
    take_stream_actions,
    wait_for_ping,
)
from tests.unit.agent.swim.virtual_network import PORT, START, TODAY, endpoint
from tests.unit.steps import counting_steps
from wesher.agent.swim.event import AddressesChanged, PushPullFinished
from wesher.agent.swim.io import StreamConnected, StreamData, StreamEnded
from wesher.agent.swim.node import Node
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.extensions import AddressRequest
from wesher.common.wire.messages import Ack, Alive, Dead, Ping, PushPull, Suspect

LOCAL = ip_address("172.31.16.10")


def make_neighbour(node: Node, name: str) -> None:
    """Let the node ping the member at its local address, and answer the ping."""
    node.set_addresses({name: [LOCAL, find_member(node, name).endpoint.ip]})
    (to, ping), _ = take_messages(node, Ping)
    assert to == Endpoint(LOCAL, PORT)
    node.receive_datagram(sealed(Ack(ping.seq_no)), to, START)


def test_gossip_uses_the_local_address_of_a_neighbour() -> None:
    node = make_node_with("b")
    make_neighbour(node, "b")
    assert node.locate(find_member(node, "b")) == Endpoint(LOCAL, PORT)
    assert wait_for_ping(node)[1] == Endpoint(LOCAL, PORT)


def test_the_advertised_address_works_once_a_probe_is_answered_there() -> None:
    node = make_node_with("b")
    now, to, ping = wait_for_ping(node)
    node.receive_datagram(sealed(Ack(ping.seq_no)), to, now)
    assert node.working_addresses == {"b": endpoint(2).ip}


def test_a_new_working_address_is_reported_once() -> None:
    node = make_node_with("b")
    make_neighbour(node, "b")
    assert node.working_addresses == {"b": LOCAL}
    assert node.drain_events() == [AddressesChanged()]
    assert node.drain_events() == []


def test_a_ping_that_takes_a_detour_has_no_source_fields() -> None:
    """So its ack returns the same way."""
    node = make_node_with("b")
    make_neighbour(node, "b")
    _, _, ping = wait_for_ping(node)
    assert ping == Ping(ping.seq_no, "b")


def test_the_probe_for_a_neighbours_name_has_source_fields() -> None:
    """A member that has moved needs them to recognize a ping for its former address."""
    node = make_node_with("b")
    make_neighbour(node, "b")
    moved = Alive(2, "b", endpoint(9).ip.packed, PORT, b"")
    node.receive_datagram(sealed(Dead(1, "b", "b"), moved), endpoint(9), START)
    assert wait_for_ping(node)[2].source_node == "a"


def test_a_late_ack_from_a_neighbours_local_address_is_no_missed_ping() -> None:
    node = make_node_with("b")
    make_neighbour(node, "b")
    now, to, ping = wait_for_ping(node)
    node.handle_timer(now + LAN.probe_timeout)
    node.receive_datagram(sealed(Ack(ping.seq_no)), to, now + LAN.probe_timeout)
    assert node.missed_pings == {}


@pytest.mark.parametrize(
    ("source", "to"),
    [
        (endpoint(2), endpoint(2)),
        (Endpoint(LOCAL, 40000), Endpoint(LOCAL, 40000)),  # NAT has changed the port
        (endpoint(9), Endpoint(LOCAL, PORT)),
    ],
)
def test_an_ack_takes_the_detour_only_if_the_ping_came_from_an_unknown_address(source, to) -> None:
    node = make_node_with("b")
    make_neighbour(node, "b")
    node.receive_datagram(sealed(Ping(7, "a", endpoint(2).ip.packed, PORT, "b")), source, START)
    assert take_messages(node, Ack) == [(to, Ack(7))]


def test_a_view_query_takes_the_detour_but_an_address_request_does_not() -> None:
    """The answer to an address request depends on the path that it takes."""
    node = make_node_with("b")
    make_neighbour(node, "b")
    node.start_view_query(endpoint(2), START)
    node.start_view_query(endpoint(2), START, AddressRequest(HERE.ip, "a"))
    assert [to for _, to in take_stream_actions(node)] == [Endpoint(LOCAL, PORT), endpoint(2)]


def test_an_answer_over_a_detour_does_not_show_that_a_member_is_at_its_old_address() -> None:
    node = make_node_with("b")
    make_neighbour(node, "b")
    node.receive_datagram(sealed(Dead(1, "b", "b")), endpoint(2), START)
    node.join([endpoint(2)], START)
    ((number, _),) = take_stream_actions(node)
    node.receive_stream(StreamConnected(number), START)
    node.receive_stream(StreamData(number, stream(PushPull(True, (entry("b", 9, 2),)))), START)
    assert find_member(node, "b").endpoint == endpoint(2)


def test_a_missed_ping_tries_the_other_addresses_at_once() -> None:
    node = make_node_with("b")
    node.set_addresses({"b": [endpoint(2).ip, LOCAL]})
    node.drain_actions()
    now, _, _ = wait_for_ping(node)
    node._prober.advance(now + LAN.probe_interval)
    assert Endpoint(LOCAL, PORT) in [to for to, _ in take_messages(node, Ping)]


def test_a_forgotten_member_has_no_working_address() -> None:
    node = make_node_with("b")
    make_neighbour(node, "b")
    node.receive_datagram(sealed(Dead(1, "b", "b")), endpoint(2), START)
    node.forget("b", START)
    assert node.working_addresses == {}


def test_each_probe_also_tries_the_local_address_again() -> None:
    """The first ping there can get lost."""
    node = make_node_with("b")
    node.set_addresses({"b": [LOCAL, endpoint(2).ip]})
    node.drain_actions()
    assert wait_for_ping(node)[1] == Endpoint(LOCAL, PORT)


def test_a_neighbour_that_does_not_answer_is_reached_at_its_announced_address_again() -> None:
    """It answers only over TCP, at its announced address."""
    node = make_node_with("b")
    make_neighbour(node, "b")
    while (now := node.get_timer()) < START + 8:
        node.handle_timer(now)
        for number in [number for number, to in take_stream_actions(node) if isinstance(to, Endpoint)]:
            node.receive_stream(StreamConnected(number), now)
            for ping in [message for _, message in take_stream_actions(node) if isinstance(message, Ping)]:
                node.receive_stream(StreamData(number, stream(Ack(ping.seq_no))), now)
    assert node.locate(find_member(node, "b")) == endpoint(2)


def test_a_worse_address_is_tried_only_after_a_missed_ping_and_left_when_the_better_one_is_back() -> None:
    node, fallback = make_node_with("b"), Endpoint(LOCAL, PORT)
    node.set_addresses({"b": [endpoint(2).ip, LOCAL]})
    answering, pinged = endpoint(2), set()

    def run(until: float) -> None:
        while (now := node.get_timer()) < START + until:
            node.handle_timer(now)
            while pings := take_messages(node, Ping):
                pinged.update(to for to, _ in pings)
                for ping in (ping for to, ping in pings if to == answering):
                    node.receive_datagram(sealed(Ack(ping.seq_no)), answering, now)

    run(until=5)
    assert pinged == {endpoint(2)}
    answering = fallback
    run(until=8)
    assert node.locate(find_member(node, "b")) == fallback
    answering = endpoint(2)
    run(until=10)
    assert node.locate(find_member(node, "b")) == endpoint(2)


@pytest.mark.covers("T-74")
def test_a_neighbour_does_not_get_the_gossip_for_another_member() -> None:
    """It announces the public address of a member that has answered there before."""
    node = make_node_with("b")
    now, to, ping = wait_for_ping(node)
    node.receive_datagram(sealed(Ack(ping.seq_no)), to, now)
    node.receive_datagram(sealed(Alive(1, "liar", endpoint(2).ip.packed, PORT, b"")), endpoint(3), now)
    make_neighbour(node, "liar")
    assert node.locate(next(member for member in node.members() if member.name == "b")) == endpoint(2)


def test_pings_that_a_member_missed_before_it_left_do_not_count_after_its_return() -> None:
    node = make_node_with("b")
    member, node.missed_pings["b"] = find_member(node, "b"), 5
    back = replace(member.as_alive(), incarnation=member.incarnation + 1)
    node.receive_datagram(sealed(member.as_dead("b"), back), endpoint(2), START)
    assert node.missed_pings["b"] == 0


def test_members_that_are_gone_leave_no_data() -> None:
    """An attacker can invent new members for ever, and none of them answers."""
    names = [f"invented-{number}" for number in range(50)]
    node = make_node_with(*names)
    for name in names:
        node.set_addresses({name: [LOCAL]})
        node.set_addresses({name: []})
    assert len(take_messages(node, Ping)) == 50
    assert not any(value for value in vars(node._address_book).values() if isinstance(value, dict))


@pytest.mark.parametrize("is_acked", [False, True])
def test_the_port_that_a_silent_member_pings_from_counts_only_once_it_has_acked(is_acked: bool) -> None:
    """Anybody behind the member's router can replay its ping from another port."""
    node, lent = make_node_with("b"), Endpoint(endpoint(2).ip, 40000)
    now, _, _ = wait_for_ping(node)
    node._prober.advance(now + LAN.probe_interval)
    node.receive_datagram(sealed(Ping(7, "a", endpoint(2).ip.packed, PORT, "b")), lent, now)
    for to, ping in take_messages(node, Ping):
        if to == lent:
            node.receive_datagram(sealed(Ack(ping.seq_no if is_acked else 7)), lent, now)
    assert wait_for_ping(node)[1] == (lent if is_acked else endpoint(2))


def test_an_ack_from_another_address_takes_no_more_work_in_a_larger_mesh() -> None:
    def count_steps_for_one_ack(size: int) -> int:
        node = make_node_with(*(f"n{number}" for number in range(size)))
        node.set_addresses({one.name: [LOCAL + at] for at, one in enumerate(node.get_live_others())})
        *earlier, (source, last) = take_messages(node, Ping)
        for to, ping in earlier:
            node.receive_datagram(sealed(Ack(ping.seq_no)), to, START)
        with counting_steps() as steps:
            node.receive_datagram(sealed(Ack(last.seq_no)), source, START)
        assert len(node.working_addresses) == size
        return steps.count

    assert count_steps_for_one_ack(200) < 1.5 * count_steps_for_one_ack(10)


def test_a_watch_is_told_of_every_change_to_a_member_or_its_working_address() -> None:
    node = make_node_with("b", "c")
    changed = node.watch_members()
    assert changed == {"a", "b", "c"}

    changed.clear()
    make_neighbour(node, "b")
    assert changed == {"b"}

    changed.clear()
    node.set_addresses({"b": []})
    assert changed == {"b"}

    changed.clear()
    node.receive_datagram(sealed(Dead(1, "b", "b")), endpoint(2), START)
    assert changed == {"b"}

    changed.clear()
    node.forget("b", START)
    assert changed == {"b"}


@pytest.mark.parametrize(
    ("at", "is_join"), [(endpoint(3), False), (Endpoint(LOCAL, PORT), False), (endpoint(9), True)], ids=str
)
def test_a_visit_is_a_join_only_at_an_address_that_no_member_has(at: Endpoint, is_join: bool) -> None:
    node = make_node_with("b", "c")
    make_neighbour(node, "b")
    node.visit(at, START)
    ((number, _),) = take_stream_actions(node)
    node.receive_stream(StreamEnded(number, "Connection refused"), START)
    assert any(isinstance(event, PushPullFinished) for event in node.drain_events()) is is_join


@pytest.mark.parametrize("has_detour", [False, True])
def test_only_an_answer_at_the_advertised_address_earns_a_rest_from_probes(has_detour: bool) -> None:
    node = make_node_with("b")
    if has_detour:
        make_neighbour(node, "b")
    now, to, ping = wait_for_ping(node)
    node.receive_datagram(sealed(Ack(ping.seq_no)), to, now)
    assert ("b" in node._schedule._answered_at) != has_detour


@pytest.mark.parametrize("source", [endpoint(2), Endpoint(LOCAL, PORT)], ids=["advertised", "local"])
def test_a_neighbour_that_gossips_a_forgotten_member_is_recognized_at_either_address(source: Endpoint) -> None:
    node = make_node_with(*"bcdefg")
    make_neighbour(node, "b")
    for name in "xyz":
        node.forget(name, START)
        node.receive_datagram(sealed(alive(name, 20, TODAY)), source, START)
    assert [to.ip for to, _ in take_messages(node, Suspect)] == [LOCAL] * 3


@pytest.mark.parametrize("contact", [endpoint(2), Endpoint(LOCAL, PORT)], ids=["advertised", "local"])
def test_a_neighbour_is_not_warned_about_a_connection_that_went_to_its_local_address(contact: Endpoint) -> None:
    """That says nothing about the address at which the others reach it."""
    node = make_node_with("b")
    make_neighbour(node, "b")
    node.join([contact], START)
    assert [to for _, to in take_stream_actions(node)] == [Endpoint(LOCAL, PORT)]

    node.handle_timer(START + LAN.stream_timeout)
    assert take_messages(node, Suspect) == []
