"""When a punched path needs a test."""

from __future__ import annotations

import pytest

from wesher.agent.mesh.traversal.liveness import MAX_IDLE_S, Liveness


@pytest.mark.parametrize(
    ("received", "sent", "after_s", "needs_test"),
    [
        (32, 10_000, 1, False),
        (0, 64, 1, True),
        (0, 32, 1, False),
        (0, 0, MAX_IDLE_S - 1, False),
        (0, 0, MAX_IDLE_S, True),
        (32, 0, MAX_IDLE_S, False),
    ],
)
def test_only_unanswered_data_and_long_silence_raise_doubt(received, sent, after_s, needs_test) -> None:
    path = Liveness(0, 0)
    assert not path.needs_test(100, 100, 0.0)
    assert path.needs_test(100 + received, 100 + sent, after_s) is needs_test


def test_a_path_that_an_earlier_agent_has_left_is_tested_at_once() -> None:
    assert Liveness(100, 100).needs_test(100, 100, 0.0)
