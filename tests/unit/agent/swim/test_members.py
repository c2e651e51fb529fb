"""The table of members, and the order in which they are probed."""

from __future__ import annotations

from collections import Counter
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from wesher.agent.swim.member import Member
from wesher.agent.swim.members import Members, Subset
from wesher.common.wire.endpoint import Endpoint, make_endpoint
from wesher.common.wire.messages import Alive, NodeState

LIVE = (NodeState.ALIVE, NodeState.SUSPECT)


def member(name: str, state: NodeState = NodeState.ALIVE, since: float = 0.0) -> Member:
    """Return a member. Its address does not matter here."""
    return Member(name, b"\x0a\0\0\x01", 7946, b"", 1, state, since)


def make_table(seed: int, *members: Member) -> Members:
    """Return a table with this node, called `self`, and other members."""
    print(f"seed {seed}")
    made = Members(Random(seed))
    made.put(member("self"))
    for other in members:
        made.put(other)
    return made


def probe_rounds(members: Members, count: int) -> list[list[str]]:
    """Return the names of the probed members in each of `count` whole rounds."""
    found: list[list[str]] = []
    while len(found) <= count:
        probed, wrapped = members.next_probe("self")
        if wrapped:
            found.append([])
        if found and probed is not None:
            found[-1].append(probed.name)
    return found[:count]


@pytest.mark.parametrize("seed", range(10))
def test_every_live_member_is_probed_once_a_round(seed):
    """This node itself, dead members and members that have left are not probed."""
    names = [f"n{number}" for number in range(20)]
    states = [state for state in NodeState for _ in range(5)]
    members = make_table(seed, *map(member, names, states))
    living = sorted(name for name, state in zip(names, states, strict=True) if state in LIVE)
    for probed in probe_rounds(members, 5):
        assert sorted(probed) == living


@pytest.mark.parametrize("seed", range(5))
def test_each_round_has_its_own_order(seed):
    """Otherwise the nodes would probe each other in the same pattern for ever."""
    members = make_table(seed, *(member(f"n{number}") for number in range(12)))
    assert len({tuple(probed) for probed in probe_rounds(members, 6)}) == 6


def test_without_other_members_the_rounds_still_end():
    """Dead members are forgotten at the end of a round."""
    members = make_table(0)
    assert [members.next_probe("self") for _ in range(2)] == [(None, True), (None, True)]


def test_a_round_without_live_members_ends_in_one_call():
    """One call looks at each member, and at only one of them twice."""
    members = make_table(0, *(member(f"n{number}", NodeState.DEAD) for number in range(5)))
    assert members.next_probe("self") == (None, True)


def test_a_call_that_finds_no_live_member_looks_at_only_one_member_of_the_next_round():
    """So a member that comes back is mostly still probed in that round."""
    wrapped = set()
    for seed in range(20):
        members = make_table(seed, member("b", NodeState.DEAD))
        assert members.next_probe("self") == (None, True)
        members.put(member("b"))
        wrapped.add(members.next_probe("self")[1])
    assert wrapped == {False, True}


def test_a_new_member_gets_a_random_place_in_the_order():
    """Otherwise all nodes would probe it at the same time."""
    firsts = Counter()
    for seed in range(400):
        members = Members(Random(seed))
        for name in ("self", "a", "b", "c", "new"):
            members.put(member(name))
        firsts[members.next_probe("self")[0].name] += 1
    assert set(firsts) == {"a", "b", "c", "new"}
    # At the end of the order, it would never be first, and at the front always. Expected are 80 of 400, and the bounds
    # are six standard deviations away.
    assert 32 <= firsts["new"] <= 128


def test_a_changed_member_keeps_its_place_in_the_order():
    """It is in the order only once."""
    members = make_table(3, *(member(f"n{number}") for number in range(5)))
    for number in range(5):
        members.put(member(f"n{number}", NodeState.SUSPECT))
    assert sorted(probe_rounds(members, 1)[0]) == [f"n{number}" for number in range(5)]
    assert len(members) == 6


def test_reaping_removes_members_that_have_been_dead_or_left_for_too_long():
    """As in memberlist, a member that is exactly as old as the limit stays. So does this node, which is leaving."""
    members = make_table(
        0,
        *(member(f"old {state.name}", state, since=9.9) for state in NodeState),
        *(member(f"new {state.name}", state, since=10.0) for state in NodeState),
    )
    members.put(member("self", NodeState.LEFT))
    assert sorted(m.name for m in members.reap("self", before=10.0)) == ["old DEAD", "old LEFT"]
    assert members.get("old DEAD") is None
    assert members.get("new DEAD") is not None
    assert len(members) == 7


@given(st.integers(0, 2**32), st.lists(st.sampled_from(NodeState), max_size=12), st.integers(0, 15))
def test_reaping_does_not_change_which_members_are_still_probed_in_a_round(seed, states, probes):
    """Each live member is still probed exactly once."""
    members = make_table(seed, *(member(f"n{number}", state) for number, state in enumerate(states)))
    living = {f"n{number}" for number, state in enumerate(states) if state in LIVE}
    done: list[str] = []
    for _ in range(probes):
        probed, wrapped = members.next_probe("self")
        done = [] if wrapped else done
        if probed is not None:
            done.append(probed.name)
    members.reap("self", before=1.0)
    while True:
        probed, wrapped = members.next_probe("self")
        if wrapped:
            break
        done.append(probed.name)
    assert sorted(done) == sorted(living)


@given(st.integers(0, 2**32), st.integers(0, 10), st.integers(0, 10) | st.integers(80, 100))
def test_a_sample_has_different_eligible_members(seed, count, size):
    """It has as many as were requested, or all if there are fewer."""
    members = make_table(seed, *(member(f"n{number}") for number in range(size)))
    sample = members.sample(count, lambda m: m.name != "self")
    assert len(sample) == min(count, size)
    assert len({m.name for m in sample}) == len(sample)
    assert "self" not in {m.name for m in sample}


@pytest.mark.parametrize("size", [6, 20])
def test_every_eligible_member_can_be_sampled(size):
    """memberlist before 0.6 misses some members in small clusters. In a large table, not all members are looked at."""
    members = make_table(5, *(member(f"n{number}") for number in range(size)))
    times_sampled = Counter()
    for _ in range(100 * size):
        sample = members.sample(2, lambda m: m.name != "n1")
        times_sampled.update(m.name for m in sample)
    assert len(times_sampled) == size  # with "self", and without "n1"
    assert min(times_sampled.values()) > 140  # expected are 200 each, with a standard deviation of 14


def test_a_sample_of_a_large_mesh_looks_at_few_members():
    """To look at all of them takes long, and gossip needs a sample several times a second."""
    members = make_table(5, *(member(f"n{number}") for number in range(1000)))
    seen = []
    assert len(members.sample(3, lambda m: seen.append(m) or True)) == 3
    assert len(seen) < 30


def test_the_table_lists_its_members_in_the_order_in_which_they_joined():
    """So the entries of a push/pull have a stable order."""
    assert [m.name for m in make_table(0, member("b"), member("a"))] == ["self", "b", "a"]


@pytest.mark.parametrize(
    ("addr", "shown"),
    [
        (b"\x0a\x01\x02\x03", "10.1.2.3:7946"),
        (bytes(10) + b"\xff\xff\x0a\x01\x02\x03", "10.1.2.3:7946"),
        (bytes.fromhex("20010db8000000000000000000000001"), "[2001:db8::1]:7946"),
    ],
)
def test_an_announced_address_is_converted_for_sockets(addr, shown):
    """An IPv4 address in 16 bytes becomes a normal IPv4 address. The table keeps the announced bytes."""
    assert str(make_endpoint(addr, 7946)) == shown
    record = Member.from_alive(Alive(1, "name", addr, 7946, b""), 0.0)
    assert record.addr == addr
    assert record.as_alive().addr == record.as_push_pull_entry().addr == addr
    assert isinstance(record.endpoint, Endpoint)


def test_a_members_announcement_is_passed_on_unchanged():
    """Metadata and versions stay the same, byte for byte."""
    announcement = Alive(7, "name", b"\x0a\0\0\x09", 1, b"\0meta\xff", bytes([1, 5, 2, 0, 0, 0]))
    record = Member.from_alive(announcement, state_changed_at=3.0)
    assert record.as_alive() == announcement
    assert (record.state, record.state_changed_at) == (NodeState.ALIVE, 3.0)
    assert record.as_push_pull_entry().state is NodeState.ALIVE


@given(st.lists(st.tuples(st.sampled_from("abc"), st.none() | st.sampled_from(NodeState), st.booleans())))
def test_a_subset_always_has_the_members_that_a_scan_would_find(
    changes: list[tuple[str, NodeState | None, bool]],
) -> None:
    table = make_table(0, member("a"))
    live = Subset(table, lambda one: one.is_live)
    for name, state, looks in changes:
        if state is not None:
            table.put(member(name, state))
        elif table.get(name) is not None:
            table.remove(name)
        if looks:
            assert live.get() == {one.name: one for one in table if one.is_live}


def test_a_subset_judges_each_change_only_once() -> None:
    judged: list[Member] = []
    subset = Subset(make_table(0), judged.append)
    for _ in range(2):
        subset.get()
    assert judged == [member("self")]
