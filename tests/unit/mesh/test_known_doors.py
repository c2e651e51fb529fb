"""Known doors: which answers make one, and how soon each is visited."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_address

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from tests.lab.owned_nodes import OUTSIDE, OWNER, PORT, Keys, Machine, Network, make_keys
from tests.lab.owner import Owner
from wesher.mesh import metadata
from wesher.mesh.known_doors import MAX_DOORS, MAX_MISSED_VISITS, VISIT_INTERVAL_S, KnownDoor, KnownDoors, find_door
from wesher.swim.address_book import AddressBook
from wesher.swim.event import PushPullFinished
from wesher.swim.io import Connect, Endpoint
from wesher.swim.stream_table import MAX_STREAMS
from wesher.wire.codec import encode
from wesher.wire.messages import Dead, NodeState, PushNodeState

LAPTOP, SERVER, THIEF = map(make_keys, ("laptop", "server", "thief"))


def make_door(number: int, port: int = PORT) -> KnownDoor:
    return KnownDoor(number.to_bytes(32), Endpoint(ip_address(number), port))


def learn_door(network: Network, contact: Endpoint, keys: Keys = LAPTOP) -> KnownDoor | None:
    laptop = network.start(keys, unsigned=() if keys.chain else ("",))
    network.join(laptop, contact)
    (event,) = (one for one in laptop.events if isinstance(one, PushPullFinished))
    assert not event.failure
    return find_door(event)


def start_server(network: Network, reached_at: Endpoint, **advertised: object) -> Machine:
    server = network.machines[reached_at] = network.start(SERVER)
    server.node.update_meta(metadata.encode(replace(metadata.decode(SERVER.meta), **advertised)))
    return server


@pytest.mark.parametrize("field", ["local_addr", "alternate_addr"])
def test_a_door_is_the_address_of_the_member_at_which_it_has_answered(field):
    network, other = Network(), Endpoint(ip_address("2001:db8::1"), PORT)
    start_server(network, other, **{field: other.ip})
    assert learn_door(network, SERVER.at) == (SERVER.public_key, SERVER.at)
    assert learn_door(network, other) == (SERVER.public_key, other)


def test_forwarding_a_connection_to_a_member_does_not_move_its_door():
    """Anybody on the link can make a node join at his address once a second, even after his revocation."""
    network = Network()
    start_server(network, OUTSIDE)
    assert learn_door(network, OUTSIDE) == (SERVER.public_key, SERVER.at)


def test_a_hidden_member_has_no_door():
    network = Network()
    start_server(network, OUTSIDE).node.change_address(SERVER.address.packed, network.now, is_hidden=True)
    network.run(10)
    assert learn_door(network, OUTSIDE) is None


@pytest.mark.parametrize("change", [None, {"name": "thief"}, {"meta": b"junk"}, {"port": 0}], ids=str)
def test_an_answer_makes_a_door_only_with_a_usable_entry_about_its_sender(change):
    own = PushNodeState("server", SERVER.at.ip.packed, PORT, SERVER.meta, 1, NodeState.ALIVE)
    event = PushPullFinished(SERVER.at, join=False, chain=SERVER.chain, first_entry=own)
    assert find_door(event) == (SERVER.public_key, SERVER.at)
    assert find_door(replace(event, first_entry=change and replace(own, **change))) is None


def test_a_node_that_a_token_has_admitted_has_no_door():
    network = Network()
    assert learn_door(network, network.start(make_keys("web-1", Owner(b"t" * 32), "web-")).at) is None


def test_an_answer_without_an_envelope_makes_no_door():
    network = Network()
    assert learn_door(network, network.start(SERVER, unsigned=("",)).at, make_keys("laptop", None)) is None


@given(st.lists(st.none() | st.integers(1, 2 * MAX_DOORS), max_size=200))
def test_every_door_is_visited_within_two_minutes_whoever_answers_meanwhile(steps):
    """A number is a member's answer, and None a round of visits."""
    doors = KnownDoors(map(make_door, range(1, 1 + MAX_DOORS)))
    waited: dict[Endpoint, float] = {}
    for step in (*steps, *[None] * MAX_DOORS):
        if step is None:
            waited = {at: seconds + VISIT_INTERVAL_S for at, seconds in waited.items()}
            assert max(waited.values(), default=0) <= 120
            waited |= dict.fromkeys(doors.take_next(), 0.0)
        else:
            doors.record_answer(make_door(step))
        waited = {door.endpoint: waited.get(door.endpoint, 0.0) for door in doors.doors}
        assert len(waited) == MAX_DOORS


def test_one_key_has_one_slot_wherever_it_answers():
    doors = KnownDoors(map(make_door, range(MAX_DOORS)))
    for port in range(1, 100):
        assert doors.record_answer(make_door(0, port))
    assert not doors.record_answer(make_door(0, 99))
    assert doors.doors == (*map(make_door, range(1, MAX_DOORS)), make_door(0), make_door(0, 99))
    assert KnownDoors(doors.doors).doors == doors.doors


@pytest.mark.parametrize(("is_silent", "is_online"), [(True, True), (True, False), (False, True)])
def test_a_former_address_is_dropped_only_if_it_stays_silent_while_the_new_one_answers(is_silent, is_online):
    former, new = make_door(1), make_door(1, 99)
    doors = KnownDoors([former, new])
    for _ in range(MAX_MISSED_VISITS):
        assert doors.take_next() == [former.endpoint, new.endpoint]
        if not is_silent:
            doors.record_knock(former)
        if is_online:
            doors.record_answer(new)
    doors.record_answer(new)
    assert doors.doors == ((new,) if is_silent and is_online else (former, new))


@given(st.lists(st.sampled_from(["visit", "knock", "knock elsewhere", "answer", "answer elsewhere"]), max_size=40))
@example(["visit", "answer elsewhere", "answer elsewhere", "answer elsewhere"])
@example(["answer elsewhere", *["visit", "knock elsewhere", "answer elsewhere"] * 3])
@example([*["visit", "answer elsewhere"] * 2, "answer", "visit", "answer elsewhere"])
@example(["visit", "knock", "answer elsewhere", *["visit", "answer elsewhere"] * 3])
def test_an_address_is_given_up_after_three_visits_at_which_only_the_other_one_answers(steps):
    former, new = make_door(1), make_door(1, 99)
    doors, missed, is_waiting = KnownDoors([former]), 0, False
    doors.record_knock(make_door(2))  # not a known member
    for step in steps:
        door = new if step.endswith("elsewhere") else former
        if step == "visit":
            doors.take_next()
        else:
            (doors.record_knock if step.startswith("knock") else doors.record_answer)(door)
        if step in ("knock", "answer"):
            missed, is_waiting = 0, False
        elif step != "knock elsewhere":
            missed, is_waiting = missed + (is_waiting and step != "visit"), step == "visit"
        assert (former in doors.doors) is (missed < 3)
        if missed == 3:
            break


def test_sixteen_doors_are_kept_and_two_are_visited_every_fifteen_seconds():
    doors = KnownDoors(map(make_door, range(20)))
    assert (len(doors.doors), len(doors.take_next()), VISIT_INTERVAL_S) == (16, 2, 15)


def test_a_member_that_pushes_another_out_is_not_worth_saving_at_once():
    assert not KnownDoors(map(make_door, range(MAX_DOORS))).record_answer(make_door(99))


def test_the_member_that_has_not_answered_for_longest_makes_room():
    doors = KnownDoors(map(make_door, range(MAX_DOORS)))
    doors.record_answer(make_door(0))
    doors.record_answer(make_door(99))
    assert doors.doors == tuple(map(make_door, (*range(2, MAX_DOORS), 0, 99)))


def test_a_removed_door_is_not_visited():
    doors = KnownDoors(map(make_door, (1, 2)))
    doors.remove({make_door(1).public_key})
    assert doors.take_next() == doors.take_next() == [make_door(2).endpoint]


@pytest.mark.guards("T-69")
@pytest.mark.guards("F-111")
@pytest.mark.parametrize("lie", ["none", "it has left", "it has moved", "all streams are busy"])
def test_a_visit_brings_the_revocation_whatever_the_thief_has_said(lie):
    network = Network()
    laptop = network.start(LAPTOP)
    network.start(SERVER, OWNER.revoke(THIEF.public_key))
    told = [THIEF.alive(), SERVER.alive(9, OUTSIDE if lie == "it has moved" else None)]
    for message in (*told, *[Dead(9, "server", "server")] * (lie == "it has left")):
        network.send(laptop, THIEF.seal(encode(message), LAPTOP), THIEF.at)
    if lie == "all streams are busy":
        laptop.node.join([OUTSIDE] * MAX_STREAMS, network.now)
        laptop.node.drain_actions()
    assert "thief" in laptop.others

    laptop.node.visit(SERVER.at, network.now)
    network.settle()

    assert laptop.ownership.revoked == {THIEF.public_key}
    assert "thief" not in laptop.others


@pytest.mark.parametrize("is_member", [True, False])
def test_a_visit_exchanges_members_only_where_no_live_member_is(is_member):
    network = Network()
    laptop, server = network.start(LAPTOP), network.start(SERVER)
    if is_member:
        network.send(laptop, SERVER.seal(encode(SERVER.alive()), LAPTOP), SERVER.at)
    laptop.node.visit(SERVER.at, network.now)
    network.settle()
    assert server.others == (set() if is_member else {"laptop"})


def test_a_visit_is_a_join_at_the_very_address(monkeypatch):
    """The thief may have told this node to reach the member somewhere else."""
    monkeypatch.setattr(AddressBook, "locate", lambda *_: OUTSIDE)
    network = Network()
    laptop, _ = network.start(LAPTOP), network.start(SERVER)
    laptop.node.visit(SERVER.at, network.now)
    network.settle()
    assert [(one.join, one.failure) for one in laptop.events if isinstance(one, PushPullFinished)] == [(True, "")]
    laptop.node.visit(SERVER.at, network.now)  # now a live member, so only a knock
    assert [action.to for action in laptop.node.drain_actions() if isinstance(action, Connect)] == [SERVER.at]


def test_a_visit_that_joins_knocks_only_once():
    network = Network()
    laptop = network.start(LAPTOP)
    laptop.node.visit(OUTSIDE, network.now)
    assert len(laptop.node.drain_actions()) == 1


@pytest.mark.parametrize("unsigned", [(), ("",)])
def test_a_visit_to_a_live_member_is_a_knock_even_where_unsigned_nodes_are_accepted(unsigned):
    network = Network()
    laptop = network.start(LAPTOP, unsigned=unsigned)
    network.start(SERVER, OWNER.revoke(THIEF.public_key), unsigned=unsigned)
    network.send(laptop, SERVER.seal(encode(SERVER.alive()), LAPTOP), SERVER.at)
    laptop.node.visit(SERVER.at, network.now)
    network.settle()
    assert laptop.ownership.revoked == {THIEF.public_key}
