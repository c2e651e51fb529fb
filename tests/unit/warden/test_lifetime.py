"""When the helper ends, with which exit status, and whether it opens the closed addresses.

The tests walk through the table in lifetime.py, and then through all short histories of a helper.
"""

from __future__ import annotations

from itertools import pairwise, product

import pytest

from wesher.warden.lifetime import AGENT_TIMEOUT_S, NEVER, SHORTEST_LIFE_S, Cause, Lifetime

CONNECT, BYE, DISCONNECT, STOP, RESTART = Cause.CONNECT, Cause.BYE, Cause.DISCONNECT, Cause.STOP, Cause.RESTART
RELOAD, WIREGUARD_GONE = Cause.RELOAD, Cause.WIREGUARD_GONE

START, LINGER = 1000.0, 300.0
LAUNCHED, LISTENING = None, LINGER

SLOW = f"the agent did not stop within {AGENT_TIMEOUT_S:.0f} s; disconnecting it"
NO_AGENT = f"no agent connected within {LINGER:.0f} s; removing all tunnels and exiting"
NO_WIREGUARD = "wireguard-go has exited; stopping the helper"


def live(linger: float | None, *causes: Cause) -> Lifetime:
    """Return the state of a helper after `causes`. The first one comes a second after the start, the next a second
    later, and so on."""
    lifetime = Lifetime(START, linger)
    for number, cause in enumerate(causes, start=1):
        lifetime = lifetime.after(cause, START + number)
    return lifetime


TABLE = {
    # the causes: seconds from the start to the end, exit status, text for the log
    LAUNCHED: {
        (CONNECT,): (NEVER, 0, ""),
        (CONNECT, DISCONNECT): (2, 1, ""),
        (CONNECT, BYE): (2 + AGENT_TIMEOUT_S, 0, ""),
        (CONNECT, BYE, DISCONNECT): (3, 0, ""),
        (CONNECT, STOP): (2 + AGENT_TIMEOUT_S, 1, SLOW),
        (CONNECT, STOP, DISCONNECT): (3, 1, ""),
        (CONNECT, STOP, BYE): (2 + AGENT_TIMEOUT_S, 0, ""),
        (CONNECT, STOP, BYE, DISCONNECT): (4, 0, ""),
        (CONNECT, BYE, STOP): (2 + AGENT_TIMEOUT_S, 0, ""),
        (CONNECT, BYE, WIREGUARD_GONE): (2 + AGENT_TIMEOUT_S, 0, ""),
        (CONNECT, WIREGUARD_GONE): (2, 1, NO_WIREGUARD),
        (CONNECT, DISCONNECT, STOP): (3, 1, ""),  # both come at the same time
    },
    LISTENING: {
        (): (NEVER, 0, ""),
        (STOP,): (1, 0, ""),
        (STOP, CONNECT): (1, 0, ""),  # both come at the same time
        (WIREGUARD_GONE,): (1, 1, NO_WIREGUARD),
        (CONNECT,): (NEVER, 0, ""),
        (CONNECT, DISCONNECT): (2 + LINGER, 0, NO_AGENT),
        (CONNECT, DISCONNECT, CONNECT): (NEVER, 0, ""),
        (CONNECT, DISCONNECT, STOP): (3, 0, ""),
        (CONNECT, BYE): (2 + AGENT_TIMEOUT_S, 0, ""),
        (CONNECT, BYE, DISCONNECT): (SHORTEST_LIFE_S, 0, ""),
        (CONNECT, BYE, DISCONNECT, STOP): (4, 0, ""),
        (CONNECT, STOP): (2 + AGENT_TIMEOUT_S, 1, SLOW),
        (CONNECT, STOP, DISCONNECT): (3, 1, ""),
        (CONNECT, STOP, BYE, DISCONNECT): (4, 0, ""),
    },
}


@pytest.mark.parametrize(
    ("linger", "causes"), [(linger, causes) for linger, rows in TABLE.items() for causes in rows], ids=str
)
@pytest.mark.parametrize("signal", [STOP, RESTART])
def test_each_row_of_the_table(linger: float | None, causes: tuple[Cause, ...], signal: Cause) -> None:
    """Both signals end the helper in the same way. SIGHUP changes nothing, and a second signal gives no more time."""
    after, status, reason = TABLE[linger][causes]
    lifetime = live(linger, *(signal if cause is STOP else cause for cause in causes))
    assert (lifetime.end_at, lifetime.status, lifetime.reason) == (START + after, status, reason)
    assert lifetime.after(RELOAD, START + 9) == lifetime
    if lifetime.has_agent and lifetime.is_stopping:
        assert lifetime.after(signal, START + 9) == lifetime


HISTORIES = [causes for length in range(6) for causes in product(Cause, repeat=length)]


@pytest.mark.full
def test_an_agent_can_neither_keep_a_stopped_helper_nor_end_a_listening_one_all_the_time() -> None:
    """After the first signal, the helper ends within ten seconds. Without one, it runs for two seconds at least."""
    for causes in HISTORIES:
        signals = [number for number, cause in enumerate(causes, start=1) if cause in (STOP, RESTART)]
        if signals:
            assert live(LISTENING, *causes).end_at <= START + signals[0] + AGENT_TIMEOUT_S
        elif WIREGUARD_GONE not in causes:
            assert live(LISTENING, *causes).end_at >= START + SHORTEST_LIFE_S


@pytest.mark.full
def test_a_restart_leaves_the_tunnels_only_to_a_next_helper_and_never_after_a_stop_or_bye() -> None:
    """The helper then ends at once. Nothing that comes later lets it continue, or changes the exit status."""
    for causes in HISTORIES:
        lifetime = Lifetime(START, LINGER, has_successor=True)
        assert not live(LISTENING, *causes).hands_over
        for number, cause in enumerate(causes, start=1):
            lifetime = lifetime.after(cause, START + number)
            ends = [cause for cause in causes[:number] if cause in (STOP, RESTART, BYE)]
            assert lifetime.hands_over is (ends[:1] == [RESTART])
            assert lifetime.is_stopping is bool({STOP, RESTART} & set(ends))
            if lifetime.hands_over:
                assert lifetime.end_at <= START + number
                assert lifetime.status == 0 or WIREGUARD_GONE in causes


def test_an_agent_that_has_sent_bye_gets_no_more_time() -> None:
    """It must disconnect within ten seconds after its first BYE or the first signal."""
    for first, second in pairwise((BYE, STOP, BYE)):
        assert live(LAUNCHED, CONNECT, first, second).end_at == START + 2 + AGENT_TIMEOUT_S
