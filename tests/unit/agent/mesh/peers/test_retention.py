"""Peers that are retained without a live member. Failed members keep their peers for a while, and peers of an earlier
run stay until gossip knows their members."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from ipaddress import IPv4Address

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.lab.policies import changed
from tests.unit.agent.mesh.members import NET, POLICY, RIVALS, TINY, key, member, metadata
from wesher.agent.mesh.peers.peer_selection import select_peers
from wesher.agent.mesh.peers.retention import (
    CONFIRMATION_TIMEOUT_S,
    LEFT_PEER_RETENTION_S,
    RetainedPeers,
    restore_saved_peers,
)
from wesher.agent.swim.member import Member
from wesher.agent.swim.name_takeovers import TAKEOVER_TIMEOUT_S
from wesher.common.state.saved_state import LastState, SavedNode
from wesher.common.wire.messages import NodeState
from wesher.warden.addressing import derive
from wesher.warden.protocol import Peer

ALIVE, SUSPECT, DEAD, LEFT = NodeState.ALIVE, NodeState.SUSPECT, NodeState.DEAD, NodeState.LEFT
KEEP = 300.0
ME = member("me")


def peer(name: str) -> Peer:
    """Return the peer of an honest member."""
    (only,) = select_peers([member(name)], POLICY, {}).peers
    return only


A, B = peer("a"), peer("b")
ACTIVE = {"a": A, "b": B}


def dead_member(name: str = "a", at: float = 0.0) -> Member:
    """Return a member that died at this time."""
    return member(name, state=DEAD, since=at)


def make_retained_peers(keep: float = KEEP) -> RetainedPeers:
    """Return the object under test for a mesh in which no member moves to another address."""
    return RetainedPeers(keep, lambda name: False)


def retained_after_death(keep: float = KEEP) -> RetainedPeers:
    """Return the object under test after the active member `a` died at time 0."""
    retained = make_retained_peers(keep)
    retained.update([ME, dead_member(), member("b")], ACTIVE, 0.0)
    return retained


def adopting(*peers: Peer) -> RetainedPeers:
    """Return the object under test at the start of a run, with peers of an earlier run."""
    retained = make_retained_peers()
    retained.adopt(peers)
    return retained


# --- members that leave, and perhaps move to another address


def after_leave(claimed: tuple[str, ...] = ()) -> tuple[RetainedPeers, Member]:
    """Return the object under test and the record of `a`, which left at 1.0. `claimed` are names that are announced at
    another address."""
    retained, left = RetainedPeers(KEEP, claimed.__contains__), member("a", state=LEFT, since=1.0)
    assert retained.update([ME, left, member("b")], ACTIVE, 1.0) == (A,)
    return retained, left


def test_a_member_that_has_left_keeps_its_peer_for_a_second():
    """The member may be moving to another address, and this announcement may arrive after the leave."""
    retained, left = after_leave()
    assert retained.next_change() == 1.0 + LEFT_PEER_RETENTION_S
    assert retained.update([ME, left], ACTIVE, 0.9 + LEFT_PEER_RETENTION_S) == (A,)
    assert retained.update([ME, left], ACTIVE, 1.0 + LEFT_PEER_RETENTION_S) == ()
    assert retained.next_change() is None


def test_a_member_that_moves_keeps_its_peer_until_the_new_address_is_accepted():
    """There is a limit of time. The announcement can come with the leave or after it."""
    retained, left = after_leave(claimed=("a",))
    assert retained.next_change() == 1.0 + TAKEOVER_TIMEOUT_S
    assert retained.update([ME, left], ACTIVE, 0.9 + TAKEOVER_TIMEOUT_S) == (A,)
    assert retained.update([ME, left], ACTIVE, 1.0 + TAKEOVER_TIMEOUT_S) == ()
    assert retained.next_change() is None

    claimed: list[str] = []
    late = RetainedPeers(KEEP, claimed.__contains__)
    assert late.update([ME, left], ACTIVE, 1.0) == (A,)
    claimed.append("a")
    assert late.update([ME, left], ACTIVE, 1.0 + LEFT_PEER_RETENTION_S) == (A,)
    claimed.clear()  # another node had the name, and the member that left does not answer
    assert late.update([ME, left], ACTIVE, 2.0 + LEFT_PEER_RETENTION_S) == ()


@pytest.mark.parametrize("known", [[member("a")], [], [member("a", state=SUSPECT)]])
def test_a_member_that_is_back_or_forgotten_keeps_no_peer_because_of_its_leave(known):
    """If it is back, its own record counts."""
    retained, _ = after_leave(claimed=("a",))
    assert retained.update([ME, *known], ACTIVE, 1.1) == ()


def test_after_a_leave_a_peer_ends_when_it_is_forgotten_or_no_longer_active():
    """The same holds for the peers of failed members."""
    retained, left = after_leave()
    assert retained.update([ME, left], {"b": B}, 1.1) == ()
    assert retained.update([ME, left], {"b": B}, 1.2) == ()
    retained, left = after_leave()
    retained.forget("a")
    assert retained.update([ME, left], ACTIVE, 1.1) == ()
    assert retained.update([ME, left], ACTIVE, 1.2) == ()


# --- members that have failed


def test_a_failed_member_keeps_its_peer_after_gossip_has_forgotten_it():
    """Gossip forgets dead members after a minute. The peer stays unchanged for its whole time."""
    retained = retained_after_death()
    assert retained.update([ME, dead_member(), member("b")], ACTIVE, 1.0) == (A,)
    for now in (61.0, KEEP - 1):
        assert retained.update([ME, member("b")], ACTIVE, now) == (A,)
    assert retained.next_change() == KEEP
    assert retained.update([ME, member("b")], ACTIVE, KEEP) == ()
    assert retained.next_change() is None


def test_the_time_of_a_failed_member_begins_with_its_death():
    """The time does not begin when the agent notices the death."""
    retained = make_retained_peers()
    assert retained.update([dead_member(at=100.0)], ACTIVE, 150.0) == (A,)
    assert retained.next_change() == 100.0 + KEEP


def test_a_slow_helper_does_not_extend_the_time_of_a_failed_member():
    """The peer may still be active when its time is over, and gossip may still know its member as dead."""
    retained = retained_after_death(keep=10.0)
    for now in (10.0, 11.0, 29.0):
        assert retained.update([dead_member()], ACTIVE, now) == ()


def test_with_retain_failed_0_no_failed_member_keeps_its_peer():
    """This is how an operator switches the function off."""
    assert make_retained_peers(0.0).update([dead_member()], ACTIVE, 0.0) == ()


def test_a_failed_member_that_was_never_active_has_no_peer_to_keep():
    """The member never had a tunnel."""
    assert make_retained_peers().update([dead_member("c")], ACTIVE, 0.0) == ()


@pytest.mark.parametrize("state", [ALIVE, SUSPECT])
def test_a_member_that_returns_is_not_retained(state):
    """The member may have a new key. If it dies again, its time begins again."""
    retained = retained_after_death()
    assert retained.update([member("a", state=state)], ACTIVE, 50.0) == ()
    renewed = {"a": replace(A, public_key=key("new"))}
    assert retained.update([dead_member(at=100.0)], renewed, 100.0) == (renewed["a"],)
    assert retained.next_change() == 100.0 + KEEP


@pytest.mark.parametrize("retained", [make_retained_peers(), retained_after_death()])
def test_a_member_that_leaves_is_not_retained_like_a_failed_one(retained):
    """The member has announced its leave itself."""
    assert retained.update([member("a", state=LEFT)], ACTIVE, 1.0) == ()
    assert retained.update([], ACTIVE, 2.0) == ()


def test_a_live_member_without_a_tunnel_does_not_count_as_failed():
    """The metadata of this member were refused."""
    assert make_retained_peers().update([member("a", meta=b"x")], ACTIVE, 0.0) == ()
    assert make_retained_peers().update([ME], ACTIVE, 0.0) == ()


def test_a_retained_peer_that_loses_its_key_does_not_come_back():
    """A live member took the key, and left again before the time of the failed one was over."""
    retained = retained_after_death()
    thief = replace(peer("thief"), public_key=A.public_key)
    assert retained.update([dead_member()], {"thief": thief}, 10.0) == ()
    assert retained.update([dead_member()], {}, 20.0) == ()


def test_a_forgotten_peer_ends_at_once_and_is_not_retained_again():
    """This holds while gossip still knows its member as dead, and after that."""
    retained = retained_after_death()
    retained.forget("a")
    assert retained.next_change() is None
    assert retained.update([dead_member()], ACTIVE, 1.0) == ()
    assert retained.update([dead_member()], ACTIVE, 2.0) == ()
    assert retained.update([], ACTIVE, 3.0) == ()


def test_a_forgotten_member_that_returns_is_like_any_other():
    """After its next death, the member keeps its peer."""
    retained = retained_after_death()
    retained.forget("a")
    retained.update([member("a")], ACTIVE, 10.0)
    assert retained.update([dead_member(at=20.0)], ACTIVE, 20.0) == (A,)


# --- peers of an earlier run


def test_peers_of_an_earlier_run_stay_while_no_member_can_be_reached():
    """A restart before the network works must not remove the tunnels of a working mesh."""
    retained = adopting(A, B)
    assert retained.update([ME], ACTIVE, 1e6) == (A, B)
    assert retained.next_change() is None


def test_an_unconfirmed_peer_ends_half_a_minute_after_the_first_push_pull():
    """Later exchanges do not extend this time."""
    retained = adopting(A)
    retained.on_push_pull(100.0)
    retained.on_push_pull(120.0)
    assert retained.next_change() == 100.0 + CONFIRMATION_TIMEOUT_S
    assert retained.update([ME], ACTIVE, 129.0) == (A,)
    assert retained.update([ME], ACTIVE, 130.0) == ()
    assert retained.next_change() is None


@pytest.mark.parametrize("active", [{}, ACTIVE])
@pytest.mark.parametrize("state", [ALIVE, SUSPECT, LEFT])
def test_a_peer_of_an_earlier_run_ends_when_gossip_knows_its_member(state, active):
    """The member's own record counts then, or the member has left. The peer does not come back."""
    retained = adopting(A)
    assert retained.update([member("a", state=state)], active, 1.0) == ()
    assert retained.update([ME], active, 2.0) == ()


def test_a_peer_of_an_earlier_run_counts_as_failed_if_its_member_is_dead():
    """The peer then stays for the time of a failed member, even if no member confirms it."""
    retained = adopting(A)
    retained.on_push_pull(1.0)
    assert retained.update([dead_member(at=5.0)], ACTIVE, 5.0) == (A,)
    assert retained.next_change() == 5.0 + KEEP
    assert retained.update([ME], ACTIVE, 100.0) == (A,)


def test_peers_from_the_helper_replace_those_from_the_state_file():
    """The agent adopts the helper's peers last."""
    older = replace(A, public_key=key("older"))
    retained = adopting(older)
    retained.adopt([A])
    assert retained.update([ME], {"a": A}, 0.0) == (A,)


@pytest.mark.parametrize(
    "rival",
    [
        replace(peer("rival"), public_key=A.public_key),
        replace(peer("rival"), overlay_addr=A.overlay_addr),
        replace(A, public_key=key("rival"), overlay_addr=derive(NET, b"A", 0), name="A"),
    ],
)
def test_a_peer_of_an_earlier_run_that_loses_its_place_does_not_come_back(rival):
    """This holds even after the other peer is gone."""
    retained = adopting(A)
    assert retained.update([ME], {rival.name: rival}, 1.0) == ()
    assert retained.update([ME], {}, 2.0) == ()


def test_a_forgotten_peer_of_an_earlier_run_is_not_retained():
    """An operator has asked for this."""
    retained = adopting(A, B)
    retained.forget("a")
    assert retained.update([ME], ACTIVE, 1.0) == (B,)


# --- peers from the state file


@pytest.mark.parametrize("addr", ["192.0.2.7", "::ffff:192.0.2.7"])
def test_a_saved_node_gives_the_peer_that_it_was(addr):
    """The metadata have the key and the overlay address. A mapped address becomes an IPv4 address."""
    (found,) = restore_saved_peers([SavedNode("a", addr, metadata("a"))], POLICY.pinned, alive_since=0)
    assert found == Peer(key("a"), IPv4Address("192.0.2.7"), derive(NET, b"a", 0), "a")


def test_saved_nodes_without_valid_data_give_no_peer():
    """Another version or an operator may have written them. The other nodes are still read."""
    nodes = [
        SavedNode("a", "192.0.2.1", metadata("a")),
        SavedNode("unknown", "192.0.2.2", None),
        SavedNode("empty", "192.0.2.3", b""),
        SavedNode("bad", "192.0.2.4", b"x" * 40),
        SavedNode("a b", "192.0.2.5", metadata("a b")),
        SavedNode("b\udcff", "192.0.2.6", metadata("a")),
        SavedNode("x" * 65, "192.0.2.7", metadata("a")),
        SavedNode("b", "2001:db8::1", metadata("b")),
    ]
    assert [p.name for p in restore_saved_peers(nodes, POLICY.pinned, alive_since=0)] == ["a", "b"]


def test_only_saved_nodes_that_were_alive_or_failed_recently_give_peers():
    """A node that had left gives none."""
    nodes = [
        SavedNode("a", "192.0.2.1", metadata("a"), 1000, LastState.ALIVE),
        SavedNode("b", "192.0.2.2", metadata("b"), 1000, LastState.LEFT),
        SavedNode("c", "192.0.2.3", metadata("c"), 1000, LastState.FAILED),
        SavedNode("d", "192.0.2.4", metadata("d"), 1001, LastState.FAILED),
    ]
    assert [p.name for p in restore_saved_peers(nodes, POLICY.pinned, alive_since=1000)] == ["a", "d"]


# --- random histories

TINY_POLICY = changed(POLICY, overlay_net=TINY, own_address=IPv4Address("10.9.8.100"), max_peers=4)


@st.composite
def a_rival_record(draw: st.DrawFn) -> Member:
    """Draw a member of the tiny net in any state. Many collide with others in their address or key."""
    name = draw(st.sampled_from(RIVALS))
    whose = draw(st.sampled_from([key("a"), key(name)]))
    return member(name, state=draw(st.sampled_from(NodeState)), net=TINY, public_key=whose)


a_step = st.tuples(
    st.floats(0.0, 100.0),
    st.lists(a_rival_record(), max_size=5, unique_by=lambda m: m.name),
    st.booleans(),
    st.none() | st.sampled_from(RIVALS),
)


def index_by_name(peers: Iterable[Peer]) -> dict[str, Peer]:
    return {p.name: p for p in peers}


def check_agreement_with_gossip(
    retained: RetainedPeers, kept_peers: Sequence[Peer], members: list[Member], allowed_names: set[str]
) -> None:
    """Check that each kept peer is listed once, has one of `allowed_names`, and belongs to no live member."""
    names = {p.name for p in kept_peers}
    assert len(names) == len(kept_peers)
    left = names - retained._failed.keys() - retained._adopted.keys()
    assert left <= {m.name for m in members if m.state is LEFT}
    assert names <= allowed_names
    assert not (names - left) & {m.name for m in members if m.state is not DEAD}


@pytest.mark.full
@given(st.lists(a_rival_record(), max_size=5, unique_by=lambda m: m.name), st.lists(a_step, max_size=15))
def test_retained_peers_never_contradict_gossip_and_end_in_time(before, steps):
    """In every history, no peer of a live member is retained, none stays longer than its time, and in the end there is
    none."""
    retained = make_retained_peers()
    alive_before = [replace(m, state=ALIVE) for m in before]
    active = index_by_name(select_peers(alive_before, TINY_POLICY, {}).peers)
    retained.adopt(active.values())

    now = 0.0
    members = []
    last_seen = dict.fromkeys(RIVALS, 0.0)
    for wait, known, exchanged, forgotten in steps:
        now += wait
        members = [replace(m, state_changed_at=now) for m in known]
        if exchanged:
            retained.on_push_pull(now)
        if forgotten is not None:
            retained.forget(forgotten)

        kept_peers = retained.update(members, active, now)
        check_agreement_with_gossip(retained, kept_peers, members, allowed_names=active.keys() - {forgotten})
        last_seen |= {m.name: now for m in members}
        assert all(now < last_seen[name] + KEEP for name in retained._failed)

        wanted = select_peers(members, TINY_POLICY, active, kept_peers).peers
        active = index_by_name(wanted[: TINY_POLICY.pinned.max_peers])

    retained.on_push_pull(now)
    retained.update(members, active, now)
    for _ in RIVALS:
        due = retained.next_change()
        if due is not None:
            assert due > now
            now = due
            retained.update(members, active, now)
    assert (retained.update(members, active, now), retained.next_change()) == ((), None)
