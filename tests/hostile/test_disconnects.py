"""The ways in which a connection can end: with BYE, without BYE, or in the middle of a request.

Without BYE, the tunnels stay for the time that the administrator has set. After BYE, none is left.
"""

from __future__ import annotations

import os
import signal
import socket
from contextlib import closing

import pytest

from tests.hostile.attack_case import Answered, Case, Ending, run_case, table
from tests.hostile.helper_log_lines import Violation
from tests.hostile.helper_machine import HelperMachine
from tests.hostile.hostile_agent import READ_PEERS, At, ConnectionClosed, HostileAgent, Reply
from tests.hostile.invented_members import GAMMA
from tests.lab import bound, until
from tests.lab.mesh import HELPER_UID
from wesher.agent.helper.client import encode_request
from wesher.warden.protocol import VERSION, Event, Op

pytestmark = pytest.mark.root


def close(agent: HostileAgent) -> None:
    """Close the connection."""
    agent.close()


def stop_writing(agent: HostileAgent) -> Reply:
    """Close only the sending side, so that the helper reads EOF."""
    agent.socket.shutdown(socket.SHUT_WR)
    return agent.receive()


def stop_reading(agent: HostileAgent) -> Reply:
    """Close only the receiving side, so that the helper cannot answer."""
    agent.socket.shutdown(socket.SHUT_RD)
    return agent.ask(READ_PEERS)


def leave_answers_unread(agent: HostileAgent) -> None:
    """Close the connection with unread replies. Then the kernel reports a reset to the helper."""
    for _ in range(8):
        agent.send(READ_PEERS)
    agent.close()


def send_two_requests_at_once(agent: HostileAgent) -> Reply:
    """Send the second request before the reply to the first. Both must get a reply."""
    agent.send(READ_PEERS)
    agent.send(READ_PEERS)
    agent.receive()
    return agent.receive()


def send_violation_between_requests(agent: HostileAgent) -> Reply:
    """Send a violation between honest requests. The requests before it get replies, and those after it are never
    read."""
    agent.send(READ_PEERS)
    agent.send(bytes([VERSION]))
    agent.send(encode_request(Op.SET_PEER, GAMMA))
    agent.receive()
    return agent.receive()


@pytest.mark.covers("T-03")
@table(
    *(Case(f"close when {at.value}", close, None, at=at) for at in (At.NEW, At.CONFIGURED, At.ENDED)),
    *(Case(f"EOF when {at.value}", stop_writing, Ending.CLOSED, at=at) for at in (At.NEW, At.CONFIGURED, At.ENDED)),
    Case("answers cannot be delivered", stop_reading, Ending.CLOSED),
    Case("answers are left unread", leave_answers_unread, None),
    Case("two requests at once", send_two_requests_at_once, Answered()),
    Case("a violation between honest requests", send_violation_between_requests, Violation.OPERATION),
)
def test_each_end_of_a_connection_has_the_right_effect(machine: HelperMachine, case: Case) -> None:
    """If an agent disconnects without BYE, nothing is removed at once."""
    run_case(machine, case)


def test_the_helper_ends_if_no_agent_returns_in_time(machine: HelperMachine) -> None:
    """An attacker that disconnects cannot keep tunnels for longer than the administrator allows."""
    linger = int(bound(3))
    helper = machine.ensure_helper("--linger", str(linger))
    machine.connect(At.CONFIGURED).close()
    assert not machine.mesh_state().is_down
    assert helper.wait(linger + 10) == 0
    assert (
        f"WARNING helper: no agent connected within {linger} s; removing all tunnels and exiting" in machine.read_log()
    )
    found = machine.mesh_state()
    assert found.closed  # so no packet leaves unencrypted meanwhile
    assert not found.peers
    machine.ensure_helper()
    with closing(machine.connect(At.ENDED)):
        pass
    machine.await_end()


def test_the_helper_closes_a_connection_that_stays_open_after_bye(machine: HelperMachine) -> None:
    """Otherwise the next agent would wait forever for a new helper."""
    machine.ensure_helper()
    agent = machine.connect(At.ENDED)
    agent.socket.settimeout(30)
    with pytest.raises(ConnectionClosed):
        agent.receive()
    machine.await_end()


def test_everything_is_removed_if_the_agent_disconnects_during_a_stop(machine: HelperMachine) -> None:
    """During a stop, the helper does not wait for another agent."""
    helper = machine.ensure_helper()
    agent = machine.connect(At.CONFIGURED)
    helper.signal(signal.SIGTERM)
    agent.await_event(Event.TERMINATE)
    agent.close()
    assert helper.wait(5) == 1
    assert machine.mesh_state().is_down


def test_the_helper_ends_without_an_error_after_a_requested_bye(machine: HelperMachine) -> None:
    """The exit status is 0, and only the blocked addresses and their names are left."""
    helper = machine.ensure_helper()
    agent = machine.connect(At.CONFIGURED)
    helper.signal(signal.SIGTERM)
    agent.await_event(Event.TERMINATE)
    agent.request(Op.BYE)
    agent.close()
    assert helper.wait(5) == 0
    state = machine.mesh_state()
    assert state.is_down
    assert state.lines
    assert set(state.lines.values()) <= state.closed


@pytest.mark.covers("T-21")
@pytest.mark.parametrize("uid", [0, HELPER_UID, 61003], ids=["root", "helper", "other user"])
def test_the_helper_refuses_agents_with_another_uid(machine: HelperMachine, uid: int) -> None:
    """The mode of the socket refuses them. If all may open it, the helper asks the kernel for the uid."""
    machine.ensure_helper()
    path = machine.node.inside.root / "run/wesher-priv/wgoverlay.sock"
    assert (61001, 0o600) == (path.stat().st_uid, path.stat().st_mode & 0o777)
    if uid:
        with pytest.raises(PermissionError):
            machine.connect(uid=uid)
    os.chmod(path, 0o666)
    try:
        with closing(machine.connect(uid=uid)) as refused, pytest.raises(ConnectionClosed):
            refused.ask(READ_PEERS)
    finally:
        os.chmod(path, 0o600)
    until(
        lambda: (
            uid == 0
            or any(f"WARNING helper: refused a connection from uid {uid}" in line for line in machine.read_log())
        ),
        5,
        "the helper logs the refusal",
    )
    machine.assert_at_rest()
    assert machine.connect(At.CONFIGURED).active_peers()


def test_a_killed_helper_leaves_the_operators_settings_unchanged(machine: HelperMachine) -> None:
    """SIGKILL ends the helper in the middle of changes. Only settings of the mesh remain, and the next helper removes
    them."""
    helper = machine.ensure_helper()
    agent = machine.connect(At.CONFIGURED)
    agent.send_all([encode_request(Op.SET_PEER, GAMMA), encode_request(Op.DROP_PEER, GAMMA.public_key, True)] * 20)
    agent.receive()
    helper.kill()
    machine.disconnect_agents()
    machine.assert_operator_unharmed()
    machine.ensure_helper()
    with closing(machine.connect(At.ENDED)):
        pass
    machine.await_end()
