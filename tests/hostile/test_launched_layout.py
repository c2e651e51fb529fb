"""Helper and agent as the launcher starts them. They always end together, after a violation or if the agent
disconnects.

The messages are those of the other tests. Here, a hijacked agent sends them from its real sandbox.
"""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator
from dataclasses import dataclass

import pytest

from privhelper.protocol import VERSION, Event, Op, ViolationCode
from tests.e2e.mesh import INTERFACE
from tests.hostile.forged_messages import Forged, hello, record, set_of
from tests.hostile.hijacked_machine import HijackedMachine
from tests.hostile.hostile_agent import At, ConnectionClosed, HostileAgent, Message
from tests.hostile.invented_members import ALPHA, BETA, DELTA, GAMMA
from tests.lab import until
from tests.lab.helper_protocol import (
    ActivePeers,
    Bye,
    ByeReply,
    GetActivePeers,
    SetPeers,
    Status,
    WriteHosts,
)

pytestmark = pytest.mark.root

V = ViolationCode


@dataclass(frozen=True)
class ForbiddenMessage:
    """A forbidden message, and the state of the agent that sends it."""

    name: str
    at: At
    message: Message
    code: ViolationCode


FORBIDDEN_MESSAGES = (
    ForbiddenMessage("one byte as the first message", At.NEW, b"\1", V.LENGTH),
    ForbiddenMessage(
        "HELLO with another version",
        At.NEW,
        Forged(Op.HELLO, hello(), 1, version=VERSION + 1),
        V.VERSION,
    ),
    ForbiddenMessage("STATUS before HELLO", At.NEW, Status(0), V.ORDER),
    ForbiddenMessage("another version", At.GREETED, Forged(Op.BYE, version=VERSION + 1), V.VERSION),
    ForbiddenMessage("an unknown operation", At.GREETED, Forged(9), V.OPERATION),
    ForbiddenMessage("an unknown flag", At.ADDRESSED, Forged(Op.STATUS, b"\0\0", 1, 8), V.FLAGS),
    ForbiddenMessage("a repeated number", At.CONFIGURED, Forged(Op.BYE, sequence=1), V.SEQUENCE),
    ForbiddenMessage("an attempt too high", At.CONFIGURED, Forged(Op.SET_ADDR, b"\x10", 1), V.ATTEMPT),
    ForbiddenMessage("a line feed in a name", At.CONFIGURED, set_of(record(GAMMA, name=b"a\nb")), V.TEXT),
    ForbiddenMessage("a key twice", At.CONFIGURED, SetPeers((ALPHA, BETA, ALPHA)), V.DUPLICATE_KEY),
    ForbiddenMessage("WRITE_HOSTS before the set is complete", At.STAGING, WriteHosts(), V.ORDER),
    ForbiddenMessage("a set after BYE", At.ENDED, SetPeers((DELTA,)), V.ORDER),
)


@pytest.fixture(scope="module")
def machine() -> Iterator[HijackedMachine]:
    """Return one machine for all tests."""
    with HijackedMachine() as made:
        yield made


@pytest.fixture
def agent(machine: HijackedMachine) -> HostileAgent:
    """Return the connection of a new hijacked agent."""
    machine.start()
    return machine.agent()


def assert_all_has_ended(machine: HijackedMachine, status: int) -> None:
    """Check that the helper has ended with this status, that the agent is gone, and that nothing of the mesh is
    left."""
    assert machine.wesher.wait(10) == status
    until(lambda: not machine.agents(), 10, "the agent is gone")
    assert machine.mesh_state().is_nothing
    assert INTERFACE not in machine.node.links()


@pytest.mark.parametrize("forbidden", FORBIDDEN_MESSAGES, ids=[forbidden.name for forbidden in FORBIDDEN_MESSAGES])
def test_a_violation_ends_helper_and_agent(
    machine: HijackedMachine, agent: HostileAgent, forbidden: ForbiddenMessage
) -> None:
    """The exit status is 1, and the log ends with the code of the violation."""
    agent.go_to(forbidden.at)
    with pytest.raises(ConnectionClosed):
        pytest.fail(f"answered: {agent.ask(forbidden.message)}")
    assert_all_has_ended(machine, 1)
    violations = [line for line in machine.wesher.stderr_text().splitlines() if "violation" in line]
    assert [f"ERROR helper: stopping after a protocol violation: {forbidden.code.value}"] == [
        line.split(" ", 2)[2] for line in violations
    ]


def disconnect(agent: HostileAgent) -> None:
    """Close the connection."""
    agent.close()


def send_empty_packet(agent: HostileAgent) -> None:
    """Send the empty packet, which the helper reads as EOF."""
    agent.send(b"")


@pytest.mark.parametrize("end_connection", [disconnect, send_empty_packet])
@pytest.mark.parametrize("at", [At.NEW, At.STAGING, At.CONFIGURED])
def test_everything_ends_if_the_agent_disconnects_without_bye(
    machine: HijackedMachine, agent: HostileAgent, at: At, end_connection: Callable[[HostileAgent], None]
) -> None:
    """In this layout, no agent could return, so the helper does not wait."""
    agent.go_to(at)
    end_connection(agent)
    assert_all_has_ended(machine, 1)


def test_everything_ends_without_an_error_after_bye(machine: HijackedMachine, agent: HostileAgent) -> None:
    """The requests that the other tests do not send here get replies. Then the agent sends BYE."""
    agent.go_to(At.CONFIGURED)
    assert [ALPHA, BETA] == agent.active_peers()
    assert isinstance(agent.ask(GetActivePeers(65535)), ActivePeers)
    agent.set([DELTA])
    agent.write()
    mesh_state = machine.mesh_state()
    assert {str(DELTA.overlay_addr)} == set(mesh_state.routes) == set(mesh_state.lines.values())
    assert isinstance(agent.ask(Bye()), ByeReply)
    assert machine.mesh_state().is_nothing
    agent.close()
    assert_all_has_ended(machine, 0)


def test_a_silent_agent_cannot_prevent_the_end(machine: HijackedMachine, agent: HostileAgent) -> None:
    """The agent sends no HELLO, and ignores the request to leave. The helper waits only as long as for any agent."""
    machine.wesher.signal(signal.SIGTERM)
    assert Event.TERMINATE == agent.receive_event()
    until(lambda: not machine.wesher.alive(), 15, "the helper has ended")
    assert_all_has_ended(machine, 1)
