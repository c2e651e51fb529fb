"""Everything that a hijacked agent can do on this host, except messages to the helper.

Only what security/compromised-processes.md lists may be possible. The launcher, the processes and sandboxes are real.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import pytest

from tests.hostile.attempted_actions import ATTEMPTS, KILLED, TCP_NOT_GRANTED, Attempt
from tests.hostile.hijacked_machine import AgentKilled, HijackedMachine
from tests.lab import until
from wesher.launcher.sandbox.landlock import get_abi_version

pytestmark = [pytest.mark.root, pytest.mark.needs(get_abi_version() > 0, "landlock")]

FATAL = [attempt for attempt in ATTEMPTS.values() if attempt.expected == KILLED]
NOT_FATAL = [attempt for attempt in ATTEMPTS.values() if attempt.expected != KILLED]
SAMPLE = NOT_FATAL[::8]
"""For dist/test.sh, because inspecting the host after every action is slow."""


needs_tcp_rules = pytest.mark.needs(get_abi_version() >= 4, "landlock for TCP (Linux 6.7)")


def parametrize_attempts(attempts: list[Attempt], *marks: pytest.MarkDecorator) -> pytest.MarkDecorator:
    """Make one test of each action, with its name. Those that Debian 12's own kernel can stop get `marks`."""

    def choose_marks(attempt: Attempt) -> Sequence[pytest.MarkDecorator]:
        if attempt.name.startswith("TCP") and attempt.expected == "EACCES":
            return [needs_tcp_rules]
        return [pytest.mark.quick] if attempt in SAMPLE else marks

    rows = [pytest.param(attempt, id=attempt.name, marks=choose_marks(attempt)) for attempt in attempts]
    return pytest.mark.parametrize("attempt", rows)


@pytest.fixture(scope="module")
def machine() -> Iterator[HijackedMachine]:
    """Return one machine for all tests."""
    with HijackedMachine() as made:
        yield made


@pytest.fixture
def hijacked(machine: HijackedMachine) -> HijackedMachine:
    """Return the machine with a running hijacked agent. Start a new one only if the last one was killed."""
    if not machine.agents():
        machine.start()
    machine.restore_files()
    return machine


@pytest.mark.covers("T-27", "T-28", "T-30")
@parametrize_attempts(NOT_FATAL, pytest.mark.smoke)
def test_an_action_has_its_documented_result(hijacked: HijackedMachine, attempt: Attempt) -> None:
    """Both threads get the same result, and neither the helper nor the host changes."""
    assert attempt.expected == hijacked.attempt(attempt.name)
    hijacked.restore_files()
    assert attempt.expected == hijacked.attempt(attempt.name, worker=True)
    hijacked.assert_at_rest()


def assert_is_fatal(hijacked: HijackedMachine, attempt: Attempt, *, worker: bool = False) -> None:
    """Check that an action ends the agent by SIGSYS. Then the helper must remove everything and end."""
    with pytest.raises(AgentKilled):
        pytest.fail(f"it was answered: {hijacked.attempt(attempt.name, worker=worker)}")
    assert hijacked.wesher.wait(10) == 1
    until(lambda: "was killed by signal 31" in hijacked.wesher.stderr_text(), 5, "the filter has ended it")
    assert hijacked.mesh_state().is_down


@pytest.mark.covers("T-25", "T-30")
@parametrize_attempts(FATAL)
def test_a_fatal_action_ends_agent_and_helper(hijacked: HijackedMachine, attempt: Attempt) -> None:
    """The helper ends with the agent, so this node has no tunnel any more."""
    assert_is_fatal(hijacked, attempt)


@parametrize_attempts([ATTEMPTS["run a shell"], ATTEMPTS["a raw socket"]])
def test_a_fatal_action_in_the_worker_thread_ends_both_too(hijacked: HijackedMachine, attempt: Attempt) -> None:
    """The filter ends the whole process, not only the thread."""
    assert_is_fatal(hijacked, attempt, worker=True)


@needs_tcp_rules
def test_no_forbidden_tcp_connection_was_made(hijacked: HijackedMachine) -> None:
    """A listener has run all the time, and has seen no connection."""
    assert hijacked.listener.alive()
    assert hijacked.listener.stdout_text() == ""
    connect = f"import socket; socket.create_connection(('127.0.0.1', {TCP_NOT_GRANTED}))"
    hijacked.node.run("python3", "-I", "-c", connect)
    until(lambda: hijacked.listener.stdout_text() != "", 5, "the listener sees a connection")
