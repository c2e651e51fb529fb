"""The timing of heartbeats and nudges. tests/sim/test_dozing.py has whole meshes."""

from __future__ import annotations

from math import inf

from tests.unit.agent.swim.virtual_network import endpoint
from wesher.agent.swim.probing.dozing import HEARTBEAT_DELAY_S, MAX_SILENCE_S, NUDGE_INTERVAL_S, Heartbeats, Nudges


def test_an_empty_datagram_is_not_answered_without_an_agreement() -> None:
    heartbeats = Heartbeats()
    heartbeats.on_heard("b", endpoint(2), 0)
    assert (heartbeats.deadline, list(heartbeats.names)) == (inf, [])


def test_any_number_of_heartbeats_get_one_answer_in_time_for_the_first() -> None:
    heartbeats = Heartbeats()
    heartbeats.agree("b", 0)
    assert heartbeats.deadline == inf
    for now in (1, 2, 3):
        heartbeats.on_heard("b", endpoint(2), now)
        heartbeats.agree("b", now)

    assert heartbeats.deadline == 1 + HEARTBEAT_DELAY_S
    assert heartbeats.take_due(HEARTBEAT_DELAY_S) == []
    assert heartbeats.take_due(heartbeats.deadline) == [endpoint(2)]
    assert heartbeats.take_due(100) == []


def test_an_exchange_ends_after_a_silence_and_a_late_heartbeat_does_not_revive_it() -> None:
    heartbeats = Heartbeats()
    heartbeats.agree("b", 0)
    heartbeats.agree("c", 0)
    heartbeats.on_heard("c", endpoint(3), 5)
    assert heartbeats.end_expired(MAX_SILENCE_S - 0.1) == []
    assert heartbeats.end_expired(MAX_SILENCE_S) == ["b"]

    heartbeats.on_heard("b", endpoint(2), MAX_SILENCE_S)
    assert list(heartbeats.names) == ["c"]


def test_news_right_after_a_nudge_gets_a_later_one() -> None:
    nudges = Nudges()
    assert not nudges.take_due(0)
    nudges.on_news()
    assert nudges.take_due(0)
    nudges.on_news()
    assert not nudges.take_due(NUDGE_INTERVAL_S - 1)
    assert nudges.take_due(NUDGE_INTERVAL_S)
    assert not nudges.take_due(3 * NUDGE_INTERVAL_S)
