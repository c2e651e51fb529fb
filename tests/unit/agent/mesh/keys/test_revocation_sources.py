"""Revocation sources: which answers make one, and how soon each is visited."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_address

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from tests.lab.owned_nodes import OUTSIDE, OWNER, PORT, GossipNode, Keys, Network, make_keys
from tests.lab.owner import Owner
from wesher.agent.mesh.keys.revocation_sources import (
    MAX_MISSED_VISITS,
    MAX_SOURCES,
    VISIT_INTERVAL_S,
    RevocationSources,
    find_revocation_source,
)
from wesher.agent.swim.address_book import AddressBook
from wesher.agent.swim.event import PushPullFinished
from wesher.agent.swim.io import Connect
from wesher.agent.swim.streams.table import MAX_STREAMS
from wesher.common.metadata import node as metadata
from wesher.common.state.saved_state import RevocationSource
from wesher.common.wire.codec import encode
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.messages import Dead, NodeState, PushNodeState

LAPTOP, SERVER, THIEF = map(make_keys, ("laptop", "server", "thief"))


def make_source(number: int, port: int = PORT) -> RevocationSource:
    return RevocationSource(number.to_bytes(32), Endpoint(ip_address(number), port))


def learn_source(network: Network, contact: Endpoint, keys: Keys = LAPTOP) -> RevocationSource | None:
    laptop = network.start(keys, unsigned=() if keys.chain else ("",))
    network.join(laptop, contact)
    (event,) = (one for one in laptop.events if isinstance(one, PushPullFinished))
    assert not event.failure
    return find_revocation_source(event)


def start_server(network: Network, reached_at: Endpoint, **advertised: object) -> GossipNode:
    server = network.machines[reached_at] = network.start(SERVER)
    server.node.update_meta(metadata.encode(replace(metadata.decode(SERVER.meta), **advertised)))
    return server


@pytest.mark.parametrize("field", ["local_addr", "alternate_addr"])
def test_a_source_is_the_address_of_the_member_at_which_it_has_answered(field):
    network, other = Network(), Endpoint(ip_address("2001:db8::1"), PORT)
    start_server(network, other, **{field: other.ip})
    assert learn_source(network, SERVER.at) == (SERVER.public_key, SERVER.at)
    assert learn_source(network, other) == (SERVER.public_key, other)


def test_forwarding_a_connection_to_a_member_does_not_move_its_source():
    """Anybody on the link can make a node join at his address once a second, even after his revocation."""
    network = Network()
    start_server(network, OUTSIDE)
    assert learn_source(network, OUTSIDE) == (SERVER.public_key, SERVER.at)


def test_a_hidden_member_has_no_source():
    network = Network()
    start_server(network, OUTSIDE).node.change_address(SERVER.address.packed, network.now, is_hidden=True)
    network.run(10)
    assert learn_source(network, OUTSIDE) is None


@pytest.mark.parametrize("change", [None, {"name": "thief"}, {"meta": b"junk"}, {"port": 0}], ids=str)
def test_an_answer_makes_a_source_only_with_a_usable_entry_about_its_sender(change):
    own = PushNodeState("server", SERVER.at.ip.packed, PORT, SERVER.meta, 1, NodeState.ALIVE)
    event = PushPullFinished(SERVER.at, join=False, chain=SERVER.chain, first_entry=own)
    assert find_revocation_source(event) == (SERVER.public_key, SERVER.at)
    assert find_revocation_source(replace(event, first_entry=change and replace(own, **change))) is None


def test_a_node_that_a_token_has_admitted_has_no_source():
    network = Network()
    assert learn_source(network, network.start(make_keys("web-1", Owner(b"t" * 32), "web-")).at) is None


def test_an_answer_without_an_envelope_makes_no_source():
    network = Network()
    assert learn_source(network, network.start(SERVER, unsigned=("",)).at, make_keys("laptop", None)) is None


@given(st.lists(st.none() | st.integers(1, 2 * MAX_SOURCES), max_size=200))
def test_every_source_is_visited_within_two_minutes_whoever_answers_meanwhile(steps):
    """A number is a member's answer, and None a round of visits."""
    sources = RevocationSources(map(make_source, range(1, 1 + MAX_SOURCES)))
    waited: dict[Endpoint, float] = {}
    for step in (*steps, *[None] * MAX_SOURCES):
        if step is None:
            waited = {at: seconds + VISIT_INTERVAL_S for at, seconds in waited.items()}
            assert max(waited.values(), default=0) <= 120
            waited |= dict.fromkeys(sources.take_next(), 0.0)
        else:
            sources.record_answer(make_source(step))
        waited = {source.endpoint: waited.get(source.endpoint, 0.0) for source in sources.sources}
        assert len(waited) == MAX_SOURCES


def test_one_key_has_one_slot_wherever_it_answers():
    sources = RevocationSources(map(make_source, range(MAX_SOURCES)))
    for port in range(1, 100):
        assert sources.record_answer(make_source(0, port))
    assert not sources.record_answer(make_source(0, 99))
    assert sources.sources == (*map(make_source, range(1, MAX_SOURCES)), make_source(0), make_source(0, 99))
    assert RevocationSources(sources.sources).sources == sources.sources


@pytest.mark.parametrize(("is_silent", "is_online"), [(True, True), (True, False), (False, True)])
def test_a_former_address_is_dropped_only_if_it_stays_silent_while_the_new_one_answers(is_silent, is_online):
    former, new = make_source(1), make_source(1, 99)
    sources = RevocationSources([former, new])
    for _ in range(MAX_MISSED_VISITS):
        assert sources.take_next() == [former.endpoint, new.endpoint]
        if not is_silent:
            sources.record_knock(former)
        if is_online:
            sources.record_answer(new)
    sources.record_answer(new)
    assert sources.sources == ((new,) if is_silent and is_online else (former, new))


@given(st.lists(st.sampled_from(["visit", "knock", "knock elsewhere", "answer", "answer elsewhere"]), max_size=40))
@example(["visit", "answer elsewhere", "answer elsewhere", "answer elsewhere"])
@example(["answer elsewhere", *["visit", "knock elsewhere", "answer elsewhere"] * 3])
@example([*["visit", "answer elsewhere"] * 2, "answer", "visit", "answer elsewhere"])
@example(["visit", "knock", "answer elsewhere", *["visit", "answer elsewhere"] * 3])
def test_an_address_is_given_up_after_three_visits_at_which_only_the_other_one_answers(steps):
    former, new = make_source(1), make_source(1, 99)
    sources, missed, is_waiting = RevocationSources([former]), 0, False
    sources.record_knock(make_source(2))  # not a known member
    for step in steps:
        source = new if step.endswith("elsewhere") else former
        if step == "visit":
            sources.take_next()
        else:
            (sources.record_knock if step.startswith("knock") else sources.record_answer)(source)
        if step in ("knock", "answer"):
            missed, is_waiting = 0, False
        elif step != "knock elsewhere":
            missed, is_waiting = missed + (is_waiting and step != "visit"), step == "visit"
        assert (former in sources.sources) is (missed < 3)
        if missed == 3:
            break


def test_an_answered_knock_makes_up_for_the_visits_that_a_former_address_has_missed():
    former = make_source(1)
    new = make_source(1, 99)
    sources = RevocationSources([former, new])
    for _ in range(MAX_MISSED_VISITS - 1):
        sources.take_next()
        sources.record_answer(new)

    sources.record_knock(former)
    sources.take_next()
    sources.record_answer(new)
    assert sources.sources == (former, new)


def test_sixteen_sources_are_kept_and_two_are_visited_every_fifteen_seconds():
    sources = RevocationSources(map(make_source, range(20)))
    assert (len(sources.sources), len(sources.take_next()), VISIT_INTERVAL_S) == (16, 2, 15)


def test_a_member_that_pushes_another_out_is_not_worth_saving_at_once():
    assert not RevocationSources(map(make_source, range(MAX_SOURCES))).record_answer(make_source(99))


def test_the_member_that_has_not_answered_for_longest_makes_room():
    sources = RevocationSources(map(make_source, range(MAX_SOURCES)))
    sources.record_answer(make_source(0))
    sources.record_answer(make_source(99))
    assert sources.sources == tuple(map(make_source, (*range(2, MAX_SOURCES), 0, 99)))


def test_a_removed_source_is_not_visited():
    sources = RevocationSources(map(make_source, (1, 2)))
    sources.remove({make_source(1).public_key})
    assert sources.take_next() == sources.take_next() == [make_source(2).endpoint]


@pytest.mark.covers("T-69")
@pytest.mark.parametrize("lie", ["none", "it has left", "it has moved", "all streams are busy"])
def test_a_visit_brings_the_revocation_whatever_the_thief_has_said(lie):
    network = Network()
    laptop = network.start(LAPTOP)
    network.start(SERVER, OWNER.revoke(THIEF.public_key))
    told = [THIEF.alive(), SERVER.alive(9, OUTSIDE if lie == "it has moved" else None)]
    if lie == "it has left":
        told.append(Dead(9, "server", "server"))
    for message in told:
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
