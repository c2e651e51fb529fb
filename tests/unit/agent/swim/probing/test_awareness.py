"""The health score of a node: its limits, and how it gives other members more time."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from wesher.agent.swim.probing.awareness import Awareness


def make_awareness(*deltas: int) -> Awareness:
    """Return a score after these changes, with memberlist's limit."""
    awareness = Awareness(8)
    for delta in deltas:
        awareness.apply(delta)
    return awareness


@pytest.mark.parametrize(
    ("deltas", "score"), [((), 0), ((-1,), 0), ((1,), 1), ((3, -1), 2), ((7,), 7), ((8,), 7), ((99, -1), 6)]
)
def test_the_score_stays_between_zero_and_seven(deltas, score):
    """With zero, the node is healthy."""
    assert make_awareness(*deltas).score == score


@pytest.mark.parametrize(("score", "seconds"), [(0, 5.0), (1, 10.0), (7, 40.0)])
def test_a_node_with_a_bad_score_gives_other_members_more_time(score, seconds):
    """Each point adds one interval."""
    assert make_awareness(score).scale(5.0) == seconds


@given(st.lists(st.integers(-10, 10)))
def test_no_sequence_of_changes_leaves_the_limits(deltas):
    """Each change is limited by itself. So many successes do not make up for later failures."""
    awareness, expected = Awareness(8), 0
    for delta in deltas:
        awareness.apply(delta)
        expected = sorted((0, expected + delta, 7))[1]
        assert awareness.score == expected
