"""A suspicion: each independent accuser makes it shorter."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from wesher.agent.swim.config import SwimConfig
from wesher.agent.swim.probing.suspicion import Suspicion

WAN = SwimConfig.wan()


def wan_suspicion(members: int = 10) -> Suspicion:
    """Return a suspicion of 30 to 180 s, which expects four confirmations."""
    return Suspicion(WAN, members, "first", now=1000.0)


def test_each_independent_accuser_makes_a_suspicion_shorter():
    """The times are those of Go's table for four confirmations."""
    suspicion = wan_suspicion()
    ends = [suspicion.deadline]
    for accuser in ("a", "b", "c", "d"):
        assert suspicion.confirm(accuser)
        ends.append(suspicion.deadline)
    assert [round(end - 1000.0, 3) for end in ends] == [180.0, 115.398, 77.609, 50.797, 30.0]


def test_the_first_accuser_cannot_confirm_its_own_suspicion():
    """Otherwise one node with a bad connection could quickly have a live member declared dead."""
    suspicion = wan_suspicion()
    assert not suspicion.confirm("first")
    assert suspicion.deadline == 1180.0


def test_a_second_message_of_the_same_accuser_does_not_count():
    """So it is not passed on either."""
    suspicion = wan_suspicion()
    assert suspicion.confirm("a")
    once = suspicion.deadline
    assert not suspicion.confirm("a")
    assert suspicion.deadline == once


def test_more_accusers_than_expected_do_not_count():
    """The suspicion has its shortest time already. So their messages are not passed on."""
    suspicion = wan_suspicion()
    for accuser in ("a", "b", "c", "d"):
        suspicion.confirm(accuser)
    assert not suspicion.confirm("e")
    assert suspicion.deadline == 1030.0


def test_in_a_small_mesh_a_suspicion_has_its_shortest_time_at_once():
    """No confirmations are expected there."""
    suspicion = wan_suspicion(members=5)
    assert not suspicion.confirm("a")
    assert suspicion.deadline == 1030.0


@given(st.integers(0, 2000), st.lists(st.sampled_from("abcdefghij"), max_size=20))
def test_accusers_never_make_a_suspicion_longer_or_too_short(members, accusers):
    """This holds for any number of members and any accusers."""
    suspicion = wan_suspicion(members)
    shortest = 30.0 if members < 10 else 0.999 * 30.0
    previous = suspicion.deadline
    for accuser in accusers:
        is_new = suspicion.confirm(accuser)
        assert suspicion.deadline <= previous
        assert (suspicion.deadline < previous) is is_new
        assert suspicion.deadline - 1000.0 >= shortest
        previous = suspicion.deadline
