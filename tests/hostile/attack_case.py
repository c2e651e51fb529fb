"""One attack by an agent: what it sends, in which state, and how the helper must react."""

from __future__ import annotations

import errno
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from enum import Enum

import pytest

from tests.hostile.helper_log_lines import Violation
from tests.hostile.helper_machine import HelperMachine
from tests.hostile.hostile_agent import At, ConnectionClosed, HostileAgent, Reply


class Ending(Enum):
    """Other results than a violation or a reply."""

    CLOSED = "connection closed, and the helper continues"


@dataclass(frozen=True)
class Refused:
    """The sender's own kernel refuses the message. `errno_name` is the name of the error."""

    errno_name: str


@dataclass(frozen=True)
class Answered:
    errno: int = 0


Outcome = Violation | Ending | Refused | Answered
Act = Callable[[HostileAgent], Reply | None]


@dataclass(frozen=True)
class Case:
    """An attack that must either be a violation or change nothing. `expected` is None if it awaits no reaction."""

    name: str
    act: bytes | Act
    expected: Outcome | None
    options: tuple[str, ...] = ()
    at: At = At.CONFIGURED


def table(*cases: Case) -> pytest.MarkDecorator:
    """Make one test of each case, with the name of the case."""
    names = [case.name for case in cases]
    assert len(set(names)) == len(names), "two rows with the same name"
    return pytest.mark.parametrize("case", cases, ids=names)


def run_case(machine: HelperMachine, case: Case) -> None:
    """Attack a running helper. Then check its log, the helper and the host."""
    if case.at is At.NEW:
        machine.stop()  # a helper keeps its address from one agent to the next
    helper = machine.ensure_helper(*case.options)
    machine.read_log()

    with closing(machine.connect(case.at)) as agent:
        before = machine.mesh_state()
        outcome = _outcome(machine, agent, case.act)
        assert case.expected == outcome

    if isinstance(outcome, Violation):
        assert helper.wait(10) == 1
        assert [f"ERROR helper: stopping after a protocol violation: {outcome}"] == machine.errors()
        after = machine.mesh_state()
        assert after.is_down
        assert (before.closed, before.lines) == (after.closed, after.lines)
        machine.start_helper(*case.options)
        return
    if case.at is At.ENDED:
        machine.await_end()
        return

    assert before == machine.mesh_state()
    assert helper.alive()
    machine.assert_at_rest()
    machine.read_log()


def _outcome(machine: HelperMachine, agent: HostileAgent, act: bytes | Act) -> Outcome | None:
    try:
        reply = act(agent) if callable(act) else agent.ask(act)
    except ConnectionClosed:
        return _explain_end(machine)
    except OSError as error:
        return Refused(errno.errorcode[error.errno or 0])
    return None if reply is None else Answered(reply.errno)


def _explain_end(machine: HelperMachine) -> Outcome:
    """Return the result after the end of a connection. The helper logs a violation before it closes anything."""
    violations = [line for line in machine.helper.stderr_text().splitlines() if "violation: " in line]
    return Violation(violations[-1].rpartition("violation: ")[2]) if violations else Ending.CLOSED
