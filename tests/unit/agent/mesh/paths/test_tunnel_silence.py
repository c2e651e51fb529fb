"""The verdict on a tunnel, from WireGuard's byte counters."""

from __future__ import annotations

from math import inf

import pytest

from wesher.agent.mesh.paths.tunnel_silence import (
    BRIEF_PATIENCE_S,
    CONFIRMATION_S,
    KEEPALIVE_PATIENCE_S,
    MIN_TEST_INTERVAL_S,
    PATIENCE_S,
    SECOND_CONFIRMATION_S,
    Silence,
    Verdict,
)

DELAY_S = 3.0
RECEIVED = 1000


def make_working() -> Silence:
    silence = Silence(DELAY_S)
    silence.observe(RECEIVED, 0, 1, 0.0)
    assert get_state(silence) == (Verdict.WORKS, inf)
    return silence


def get_state(silence: Silence) -> tuple[Verdict, float]:
    return silence.verdict, silence.check_at


def test_the_wait_for_a_handshake_begins_when_the_reset_is_applied() -> None:
    silence, deadline = make_working(), 10 + PATIENCE_S + DELAY_S
    silence.restart(PATIENCE_S)
    assert get_state(silence) == (Verdict.UNKNOWN, inf)
    silence.start(10.0)
    silence.start(11.0)
    silence.observe(0, 148, 0, deadline - 0.1)
    assert (*get_state(silence), silence.is_testing) == (Verdict.UNKNOWN, deadline, False)
    silence.observe(0, 148, 0, deadline)
    assert get_state(silence) == (Verdict.SILENT, inf)


@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize(
    ("received", "sent", "last_handshake", "state"),
    [
        pytest.param(0, 32, 0, (Verdict.UNKNOWN, inf), id="a keepalive is sent"),
        pytest.param(0, 33, 1, (Verdict.UNKNOWN, 1 + KEEPALIVE_PATIENCE_S), id="data is sent"),
        pytest.param(32, 1000, 0, (Verdict.WORKS, inf), id="a keepalive arrives"),
        pytest.param(148, 0, 0, (Verdict.UNKNOWN, inf), id="an initiation arrives"),
        pytest.param(3 * 148, 0, 0, (Verdict.UNKNOWN, inf), id="three initiations arrive"),
        pytest.param(3 * 148, 0, 1, (Verdict.WORKS, inf), id="as much arrives with a handshake"),
    ],
)
def test_the_first_reading_of_a_session(
    received: int, sent: int, last_handshake: int, state: tuple[Verdict, float], is_restarted: bool
) -> None:
    silence = Silence()
    if is_restarted:
        silence.observe(32, 1000, 7, 0.0)
        silence.restart(PATIENCE_S)
    assert silence.observe(received, sent, last_handshake, 1.0) is False
    assert get_state(silence) == state


@pytest.mark.parametrize("received", [0, RECEIVED, RECEIVED + 148], ids=["counter reset", "nothing", "an initiation"])
def test_data_needs_a_reply_however_much_more_is_sent(received: int) -> None:
    silence, deadline = make_working(), 1 + KEEPALIVE_PATIENCE_S + DELAY_S
    silence.observe(RECEIVED, 100, 1, 1.0)
    silence.observe(received, 200, 1, 2.0)
    assert get_state(silence) == (Verdict.WORKS, deadline)
    silence.observe(received, 300, 1, deadline)
    silence.observe(received, 400, 1, deadline + 1)
    assert get_state(silence) == (Verdict.SILENT, inf)


def test_a_session_that_the_helper_has_dropped_is_no_new_handshake() -> None:
    silence = make_working()
    silence.observe(RECEIVED + 148, 100, 0, 1.0)
    assert silence.check_at == 1 + KEEPALIVE_PATIENCE_S + DELAY_S


def test_a_tunnel_without_an_endpoint_gets_one_deadline() -> None:
    unproven = make_working()
    unproven.stop()
    for silence, patience_s in ((make_working(), BRIEF_PATIENCE_S), (unproven, PATIENCE_S)):
        silence.on_no_endpoint(1.0)
        silence.on_no_endpoint(1.5)
        assert silence.check_at == 1 + patience_s + DELAY_S
        silence.observe(0, 0, 0, silence.check_at)
        silence.on_no_endpoint(20.0)
        assert get_state(silence) == (Verdict.SILENT, inf)


def test_an_unanswered_test_fails_without_making_the_tunnel_silent() -> None:
    silence, deadline = make_working(), 1 + BRIEF_PATIENCE_S + DELAY_S
    silence.doubt()
    assert silence.observe(RECEIVED, 0, 1, 1.0)
    assert (silence.is_testing, silence.check_at) == (True, deadline)
    silence.on_no_endpoint(1.0)
    silence.observe(RECEIVED, 100, 1, deadline)
    assert (*get_state(silence), silence.is_testing) == (Verdict.TEST_FAILED, inf, False)


def test_a_doubt_soon_after_a_test_waits_for_its_turn() -> None:
    silence, due = make_working(), 1 + MIN_TEST_INTERVAL_S
    silence.doubt()
    assert silence.observe(RECEIVED, 0, 1, 1.0)
    silence.doubt()
    assert not silence.observe(2 * RECEIVED, 0, 1, due - 0.1)
    assert silence.check_at == due
    assert silence.observe(2 * RECEIVED, 0, 1, due)
    assert not silence.observe(3 * RECEIVED, 0, 1, 100.0)


@pytest.mark.parametrize(("early_s", "is_tested"), [(0.5, True), (0.0, False)])
def test_a_tunnel_is_only_tested_if_that_gives_a_verdict_sooner(early_s: float, is_tested: bool) -> None:
    silence = make_working()
    silence.observe(RECEIVED, 100, 1, 1.0)
    silence.doubt()
    assert silence.observe(RECEIVED, 100, 1, 1 + KEEPALIVE_PATIENCE_S - BRIEF_PATIENCE_S - early_s) is is_tested


def test_a_tunnel_that_has_not_worked_yet_is_not_tested() -> None:
    silence = Silence()
    silence.doubt()
    assert not silence.observe(0, 0, 0, 0.0)
    assert get_state(silence) == (Verdict.UNKNOWN, inf)


@pytest.mark.parametrize(("end", "verdict"), [(Silence.stop, Verdict.UNKNOWN), (Silence.give_up, Verdict.SILENT)])
def test_stopping_cancels_every_deadline_and_doubt(end, verdict: Verdict) -> None:
    silence = make_working()
    silence.restart(PATIENCE_S)
    silence.doubt()
    end(silence)
    silence.start(1.0)
    assert get_state(silence) == (verdict, inf)


@pytest.mark.parametrize(("delay_s", "crossed_at"), [(0.0, 1.5), (DELAY_S, 3.2)])
def test_a_peer_that_lags_gets_more_time_for_its_handshake(delay_s: float, crossed_at: float) -> None:
    silence, silent_at = Silence(delay_s, lambda: 1.0), PATIENCE_S + delay_s + 2
    silence.restart(PATIENCE_S)
    silence.start(0.0)
    for now in (0.0, crossed_at - 0.1, crossed_at, silent_at - 0.1, silent_at):
        silence.observe(148, 240, 0, now)
        assert silence.is_handshake_stuck is (crossed_at <= now < silent_at)
    assert silence.verdict is Verdict.SILENT


def test_a_slow_link_extends_a_deadline_by_two_round_trips() -> None:
    silence = Silence(DELAY_S, lambda: 0.75)
    silence.observe(0, 100, 1, 0.0)
    assert silence.check_at == KEEPALIVE_PATIENCE_S + DELAY_S + 1.5


@pytest.mark.parametrize(("delay_s", "wait_s"), [(0.0, CONFIRMATION_S + 0.75), (DELAY_S, SECOND_CONFIRMATION_S + 1.5)])
def test_a_slow_handshake_is_not_mistaken_for_a_crossed_one(delay_s: float, wait_s: float) -> None:
    silence = Silence(delay_s, lambda: 0.75)
    silence.restart(PATIENCE_S)
    silence.start(0.0)
    for now in (0.0, wait_s - 0.01, wait_s):
        silence.observe(148, 148 + 92, 0, now)
        assert silence.is_handshake_stuck is (now == wait_s)


def test_a_tunnel_that_has_never_had_a_reply_has_always_been_quiet() -> None:
    assert Silence().quiet_since == -inf


def test_a_restart_cancels_the_deadline_of_the_former_session() -> None:
    silence = make_working()
    silence.observe(RECEIVED, 100, 1, 1.0)
    assert silence.check_at < inf

    silence.restart(PATIENCE_S)
    assert silence.check_at == inf


def test_the_handshake_of_the_former_session_does_not_count_after_a_restart() -> None:
    silence = make_working()
    silence.restart(PATIENCE_S)
    silence.start(1.0)
    assert silence.is_awaiting_handshake


def test_a_crossed_handshake_is_no_longer_stuck_after_a_reset() -> None:
    silence = Silence()
    silence.restart(PATIENCE_S)
    silence.start(0.0)
    silence.observe(148, 240, 0, 0.0)
    silence.observe(148, 240, 0, CONFIRMATION_S)
    assert silence.is_handshake_stuck

    silence.on_reset()
    assert not silence.is_handshake_stuck
