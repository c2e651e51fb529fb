"""Helper and agent as the launcher starts them. They always end together, after a violation or if the agent
disconnects.

The messages are those of the other tests. Here, a hijacked agent sends them from its real sandbox.
"""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace

import pytest

from tests.hostile.helper_log_lines import Violation
from tests.hostile.hijacked_machine import HijackedMachine
from tests.hostile.hostile_agent import At, ConnectionClosed, HostileAgent
from tests.hostile.invented_members import ALPHA, BETA, DELTA, GAMMA
from tests.lab import until
from tests.lab.mesh import INTERFACE
from wesher.agent.helper.client import encode_request
from wesher.warden.protocol import VERSION, Event, Op, Topic

pytestmark = pytest.mark.root

V = Violation


@dataclass(frozen=True)
class ForbiddenMessage:
    """A forbidden message, and the state of the agent that sends it."""

    name: str
    at: At
    message: bytes
    reason: Violation


SET_GAMMA = encode_request(Op.SET_PEER, GAMMA)
FORBIDDEN_MESSAGES = (
    ForbiddenMessage("one byte as the first message", At.NEW, bytes([VERSION]), V.OPERATION),
    ForbiddenMessage("a peer before the address", At.NEW, SET_GAMMA, V.NO_ADDRESS),
    ForbiddenMessage("half a peer", At.ADDRESSED, SET_GAMMA[:100], V.LENGTH),
    ForbiddenMessage("a line feed", At.CONFIGURED, encode_request(Op.SET_PEER, replace(GAMMA, name="a\nb")), V.NAME),
    ForbiddenMessage("a peer after BYE", At.ENDED, SET_GAMMA, V.AFTER_BYE),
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
    """Check that the helper has ended with this status, that the agent is gone, and that no tunnel is left."""
    assert machine.wesher.wait(10) == status
    until(lambda: not machine.agents(), 10, "the agent is gone")
    assert machine.mesh_state().is_down
    assert INTERFACE not in machine.node.links()


@pytest.mark.parametrize("forbidden", FORBIDDEN_MESSAGES, ids=[forbidden.name for forbidden in FORBIDDEN_MESSAGES])
def test_a_violation_ends_helper_and_agent(
    machine: HijackedMachine, agent: HostileAgent, forbidden: ForbiddenMessage
) -> None:
    """The exit status is 1, and the log ends with the reason."""
    agent.go_to(forbidden.at)
    with pytest.raises(ConnectionClosed):
        pytest.fail(f"answered: {agent.ask(forbidden.message)}")
    assert_all_has_ended(machine, 1)
    violations = [line for line in machine.wesher.stderr_text().splitlines() if "violation" in line]
    assert [f"ERROR helper: stopping after a protocol violation: {forbidden.reason}"] == [
        line.split(" ", 2)[2] for line in violations
    ]


def disconnect(agent: HostileAgent) -> None:
    """Close the connection."""
    agent.close()


def send_empty_packet(agent: HostileAgent) -> None:
    """Send the empty packet, which the helper reads as EOF."""
    agent.send(b"")


def use_another_version(agent: HostileAgent) -> None:
    agent.send(bytes([VERSION + 1, Op.BYE]))


@pytest.mark.parametrize("end_connection", [disconnect, send_empty_packet, use_another_version])
@pytest.mark.parametrize("at", [At.NEW, At.CONFIGURED])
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
    assert {ALPHA, BETA} == agent.active_peers()
    assert agent.read(Topic.COUNTERS)
    agent.set([DELTA])
    mesh_state = machine.mesh_state()
    assert {str(DELTA.overlay_addr)} == set(mesh_state.routes) == set(mesh_state.lines.values())
    agent.request(Op.BYE)
    assert machine.mesh_state().is_down
    agent.close()
    assert_all_has_ended(machine, 0)


def test_a_silent_agent_cannot_prevent_the_end(machine: HijackedMachine, agent: HostileAgent) -> None:
    """The agent sends no request, and ignores the request to leave. The helper waits only as long as for any agent."""
    machine.wesher.signal(signal.SIGTERM)
    agent.await_event(Event.TERMINATE)
    until(lambda: not machine.wesher.alive(), 15, "the helper has ended")
    assert_all_has_ended(machine, 1)
