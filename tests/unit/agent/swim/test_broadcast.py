"""The queue of messages to gossip: which are sent, how often, and in what order."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from tests.unit.steps import counting_steps
from wesher.agent.swim.broadcast import BroadcastQueue

BUDGET = 1369
"""Bytes for gossiped messages in one packet of memberlist: 1400 without the compound header and the encryption."""

messages = st.tuples(st.sampled_from("abcdefgh"), st.binary(min_size=1, max_size=900))
queues = st.lists(messages, max_size=12)


def make_queue(*items: tuple[str, bytes]) -> BroadcastQueue:
    """Return a queue with these messages, in this order."""
    queue = BroadcastQueue()
    for about, data in items:
        queue.queue(about, data)
    return queue


def test_a_message_about_a_member_replaces_the_older_one():
    """Only the last message about a member counts, whatever its type is."""
    queue = make_queue(("a", b"alive"), ("b", b"other"), ("a", b"suspect"))
    assert len(queue) == 2
    assert set(queue.take(BUDGET, 4)) == {b"suspect", b"other"}


def test_a_replacement_is_sent_as_often_as_a_new_message():
    """The transmissions of the older message do not count."""
    queue = make_queue(("a", b"first"))
    queue.take(BUDGET, 2)
    queue.queue("a", b"second")
    assert [queue.take(BUDGET, 2) for _ in range(3)] == [[b"second"], [b"second"], []]


def test_a_message_is_sent_exactly_as_often_as_the_limit_says():
    """Each call of `take` makes one packet."""
    queue = make_queue(("a", b"news"))
    assert [queue.take(BUDGET, 4) for _ in range(5)] == [[b"news"]] * 4 + [[]]
    assert "a" not in queue


def test_a_message_is_sent_once_if_the_limit_is_zero():
    """memberlist computes this limit for an empty cluster."""
    queue = make_queue(("a", b"news"))
    assert [queue.take(BUDGET, 0) for _ in range(2)] == [[b"news"], []]


def test_the_message_that_was_sent_least_often_goes_first():
    """It comes before longer messages that were sent more often."""
    queue = make_queue(("a", b"long news"))
    queue.take(BUDGET, 9)
    queue.queue("b", b"short")
    assert queue.take(BUDGET, 9) == [b"short", b"long news"]


def test_of_messages_that_were_sent_equally_often_the_longest_goes_first():
    """Shorter messages fill the remaining space."""
    queue = make_queue(("a", b"x"), ("b", b"xxx"), ("c", b"xx"))
    assert queue.take(BUDGET, 4) == [b"xxx", b"xx", b"x"]


def test_of_equally_long_messages_the_newest_goes_first():
    """The fewest members know it."""
    queue = make_queue(("a", b"1"), ("b", b"2"), ("c", b"3"))
    assert queue.take(BUDGET, 4) == [b"3", b"2", b"1"]


def test_a_message_that_does_not_fit_waits_for_the_next_packet():
    """Shorter messages are sent before it."""
    queue = make_queue(("a", b"x" * 50), ("b", b"y" * 20))
    assert queue.take(30, 4) == [b"y" * 20]
    assert queue.take(52, 4) == [b"x" * 50]


def test_a_message_about_a_forgotten_member_can_be_dropped():
    """Without other members to send it to, it would stay for ever. To drop an unknown name does nothing."""
    queue = make_queue(("a", b"1"), ("b", b"2"))
    queue.drop("a")
    queue.drop("x")
    assert queue.take(BUDGET, 4) == [b"2"]


def test_the_length_field_of_a_message_counts_too():
    """It has two bytes for each part of a compound."""
    queue = make_queue(("a", b"x" * 10))
    assert queue.take(11, 4) == []
    assert queue.take(12, 4) == [b"x" * 10]


@given(queues, st.lists(st.tuples(st.integers(0, 1500), st.integers(0, 12)), max_size=30))
def test_a_packet_is_never_too_long_and_has_no_message_twice(items, takes):
    """This holds for any queue and any free space."""
    queue = make_queue(*items)
    queued = dict(items)
    for budget, limit in takes:
        taken = queue.take(budget, limit)
        assert sum(len(data) + 2 for data in taken) <= budget
        left = list(queued.values())
        for data in taken:
            left.remove(data)  # raises if the message is there twice, or was never queued


@given(queues, st.integers(1, 12))
def test_each_message_is_sent_up_to_its_limit_if_there_is_space(items, limit):
    """Then the queue is empty."""
    queue = make_queue(*items)
    sent: list[bytes] = []
    while taken := queue.take(BUDGET, limit):
        sent += taken
    assert sorted(sent) == sorted(data for data in dict(items).values() for _ in range(limit))
    assert len(queue) == 0


def test_filling_a_packet_takes_no_more_work_with_a_longer_queue():
    def count_steps_for_one_packet(length: int) -> int:
        queue = make_queue(*((str(number), b"x" * 200) for number in range(length)), ("short", b"x"))
        with counting_steps() as steps:
            assert queue.take(BUDGET, 4)[-1] == b"x"
        return steps.count

    assert count_steps_for_one_packet(2000) == count_steps_for_one_packet(20)
