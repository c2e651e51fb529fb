"""One attack of an agent: a message, the state in which the agent sends it, and the expected reaction of the helper."""

from __future__ import annotations

import errno
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass
from enum import Enum
from typing import Any

import pytest

from privhelper.protocol import ViolationCode
from tests.hostile.helper_machine import HelperMachine
from tests.hostile.hostile_agent import At, ConnectionClosed, HostileAgent, Message
from tests.lab.helper_protocol import OperationFailure, Reply


class Ending(Enum):
    """Other results than a violation or a reply."""

    CLOSED = "connection closed, and the helper continues"


@dataclass(frozen=True)
class Refused:
    """The sender's own kernel refuses the message. `errno_name` is the name of the error."""

    errno_name: str


Outcome = ViolationCode | Ending | Refused | type[Reply]
Act = Callable[[HostileAgent], Reply | None]


@dataclass(frozen=True)
class Case:
    """An attack. `act` is a message, a function, or several messages. Each of them except the last must get a reply."""

    name: str
    at: At
    act: Message | Sequence[Message] | Act
    expected: Outcome | None
    """None if nothing happens."""
    options: tuple[str, ...] = ()


def table(*cases: Case) -> pytest.MarkDecorator:
    """Make one test of each case, with the name of the case."""
    names = [case.name for case in cases]
    assert len(set(names)) == len(names), "two rows with the same name"
    return pytest.mark.parametrize("case", cases, ids=names)


def run_case(machine: HelperMachine, case: Case) -> None:
    """Attack a running helper. Then check its log, the helper and the host."""
    helper = machine.ensure_helper(*case.options)
    machine.read_log()
    with closing(machine.connect(case.at)) as agent:
        before = None if isinstance(case.expected, ViolationCode) else machine.mesh_state()
        found = _outcome(machine, agent, case.act)
        assert case.expected == found
    if isinstance(found, ViolationCode):
        assert helper.wait(10) == 1
        assert [f"ERROR helper: stopping after a protocol violation: {found.value}"] == machine.errors()
        assert machine.mesh_state().is_nothing
        machine.start_helper(*case.options)
        return
    if case.at is At.ENDED:
        machine.await_end()
        return
    after = machine.mesh_state()
    assert before == after
    assert helper.alive()
    machine.assert_at_rest()
    machine.read_log()


def _outcome(machine: HelperMachine, agent: HostileAgent, act: Any) -> Outcome | None:
    try:
        reply = act(agent) if callable(act) else _send_all(agent, act)
    except ConnectionClosed:
        return _explain_end(machine)
    except OSError as error:
        return Refused(errno.errorcode[error.errno or 0])
    return None if reply is None else type(reply)


def _send_all(agent: HostileAgent, act: Message | Sequence[Message]) -> Reply:
    messages = act if isinstance(act, list | tuple) else [act]
    for message in messages[:-1]:
        agent.ask(message)
    return agent.ask(messages[-1])


def _explain_end(machine: HelperMachine) -> Outcome:
    """Return the result after the end of a connection. The helper logs a violation before it closes anything."""
    violations = [line for line in machine.helper.stderr_text().splitlines() if "violation: " in line]
    return ViolationCode(violations[-1].rpartition("violation: ")[2]) if violations else Ending.CLOSED


def is_failure(reply: Reply | None, number: int) -> bool:
    """Return whether the reply has this error of the kernel."""
    return isinstance(reply, OperationFailure) and reply.errno == number
