"""A running server and its service manager: the signals that the server gets, and the messages that it sends."""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator

import pytest

from tests.unit.warden.helper_with_fakes import A, B, Helper
from tests.unit.warden.server_in_thread import Manager, Reply, Start
from wesher.warden import lifetime, schedule, server
from wesher.warden.protocol import Event, Op, Topic


@pytest.fixture
def make_manager() -> Iterator[Callable[..., Manager]]:
    """Yield a function that makes a service manager. All of them are closed after the test."""
    made: list[Manager] = []

    def make(watchdog_usec: int | None = None) -> Manager:
        made.append(Manager(watchdog_usec))
        return made[-1]

    yield make
    for one in made:
        one.close()


# --- signals -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.parametrize("linger", [None, 300.0])
def test_the_agent_can_leave_after_a_signal_that_ends_the_helper(
    start: Start, linger: float | None, number: int
) -> None:
    """The agent leaves the mesh first, and needs its tunnels for this. The exit status is 0."""
    serving = start(linger)
    agent = serving.connect()
    agent.configure(A)
    serving.send_signal(number)
    assert Event.TERMINATE is agent.read()
    agent.configure(B)
    assert Reply(Op.BYE) == agent.ask(Op.BYE)
    agent.disconnect()
    assert 0 == serving.wait_for_end()


@pytest.mark.parametrize("linger", [None, 300.0])
def test_the_helper_ends_at_once_if_its_agent_disconnects_after_sigterm(start: Start, linger: float | None) -> None:
    """No other agent will come, so no tunnel is kept."""
    serving = start(linger)
    agent = serving.connect()
    agent.configure(A)
    serving.send_signal(signal.SIGTERM)
    assert Event.TERMINATE is agent.read()
    agent.disconnect()
    assert 1 == serving.wait_for_end()


@pytest.mark.parametrize("linger", [None, 300.0])
def test_an_agent_that_does_not_leave_after_sigterm_is_disconnected(
    start: Start, monkeypatch: pytest.MonkeyPatch, linger: float | None
) -> None:
    """The exit status is 1, because it has not left the mesh. A second signal gives it no more time."""
    monkeypatch.setattr(lifetime, "AGENT_TIMEOUT_S", 0.3)
    serving = start(linger)
    agent = serving.connect()
    agent.configure(A)
    serving.send_signal(signal.SIGTERM)
    assert Event.TERMINATE is agent.read()
    due = serving.server.lifetime.end_at
    serving.send_signal(signal.SIGTERM)
    assert Event.TERMINATE is agent.read()
    assert due == serving.server.lifetime.end_at
    assert 1 == serving.wait_for_end()
    assert "the agent did not stop" in serving.server.lifetime.reason


def test_sigterm_without_an_agent_gives_exit_status_0(start: Start) -> None:
    """The last agent has disconnected without a request."""
    serving = start(300.0)
    serving.connect().disconnect()
    serving.wait_until(serving.is_waiting, "the agent has gone")
    serving.send_signal(signal.SIGTERM)
    assert 0 == serving.wait_for_end()


def test_sigterm_while_tunnels_are_kept_for_the_next_agent_gives_exit_status_0(start: Start) -> None:
    """The caller takes the tunnels down."""
    serving = start(300.0)
    serving.connect().configure(A).disconnect()
    serving.wait_until(serving.is_waiting, "the agent has gone")
    serving.send_signal(signal.SIGTERM)
    assert 0 == serving.wait_for_end()


def test_a_restart_leaves_the_tunnels_to_the_next_helper(start: Start) -> None:
    """The agent gets no event, because it would leave the mesh."""
    serving = start(300.0, has_successor=True)
    agent = serving.connect().configure(A)
    serving.send_signal(signal.SIGUSR2)
    assert 0 == serving.wait_for_end()
    assert serving.server.lifetime.hands_over
    assert agent.has_no_message()


@pytest.mark.parametrize("has_successor", [False, True])
def test_another_hosts_file_is_left_to_the_next_helper(
    start: Start, monkeypatch: pytest.MonkeyPatch, has_successor: bool
) -> None:
    """Without a next helper, the agent gets an event, and then learns about the file when it asks for the names."""
    for module in (server, schedule):
        monkeypatch.setattr(module, "CHECK_INTERVAL_S", 0.3)
    serving = start(300.0, has_successor=has_successor)
    agent = serving.connect().configure(A)
    serving.helper.hosts.replaced = True
    if has_successor:
        assert 0 == serving.wait_for_end()
        assert serving.server.lifetime.hands_over
    else:
        assert Event.REPAIRED is agent.read()
        assert serving.is_running()


def test_an_agent_cannot_postpone_the_next_helper_by_being_away_during_checks(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "CHECK_INTERVAL_S", 0.0)
    helper = Helper()
    helper.hosts.replaced = True
    serving = start(300.0, has_successor=True, helper=helper)
    serving.connect().disconnect()
    assert 0 == serving.wait_for_end()
    assert serving.server.lifetime.hands_over


def test_tunnels_of_the_last_helper_end_if_no_agent_comes(start: Start) -> None:
    """Without such tunnels, a helper waits for its first agent as long as necessary."""
    serving = start(0.3, helper=Helper().configured(A).restarted())
    assert 0 == serving.wait_for_end()
    assert "no agent connected" in serving.server.lifetime.reason


def test_sighup_is_only_passed_on_to_the_agent(start: Start) -> None:
    """Each signal gives an event. Without an agent, the signal has no effect."""
    serving = start(300.0)
    serving.send_signal(signal.SIGHUP)
    agent = serving.connect().configure(A)
    for _ in range(2):
        serving.send_signal(signal.SIGHUP)
        assert Event.RELOAD is agent.read()
    assert serving.is_running()


# --- messages to the service manager ---------------------------------------------------------------------------------


def test_a_reload_is_reported_to_the_service_manager(start: Start, make_manager: Callable[..., Manager]) -> None:
    """systemd waits for this report. There is none before the first WRITE_HOSTS, and none after SIGTERM."""
    manager = make_manager()
    serving = start(manager=manager)
    agent = serving.agent
    agent.count_peers()
    serving.send_signal(signal.SIGHUP)
    assert Event.RELOAD is agent.read()
    agent.ask(Op.SET_ADDR, 0)
    agent.configure(A)
    serving.send_signal(signal.SIGHUP)
    assert Event.RELOAD is agent.read()
    serving.wait_until(lambda: len(manager.read_messages()) == 3, "the reload is reported")
    assert ["READY=1", "RELOADING=1", "READY=1"] == manager.read_messages()
    serving.send_signal(signal.SIGTERM)
    assert Event.TERMINATE is agent.read()
    serving.send_signal(signal.SIGHUP)
    assert Event.RELOAD is agent.read()
    agent.ask(Op.BYE)
    agent.disconnect()
    assert 0 == serving.wait_for_end()
    assert ["READY=1", "RELOADING=1", "READY=1", "STOPPING=1"] == manager.read_messages()


def test_a_launched_helper_is_ready_once_the_agent_has_written_the_names(
    start: Start, make_manager: Callable[..., Manager]
) -> None:
    """The helper reports this once."""
    manager = make_manager()
    serving = start(manager=manager)
    agent = serving.agent
    agent.count_peers()
    agent.ask(Op.SET_ADDR, 0)
    assert [] == manager.read_messages()
    for _ in range(3):
        agent.configure(A)
    agent.disconnect()
    assert 1 == serving.wait_for_end()
    assert ["READY=1"] == manager.read_messages()


def test_a_listening_helper_is_ready_when_it_listens(start: Start, make_manager: Callable[..., Manager]) -> None:
    """The agent's unit waits for this. Later messages only show people whether the helper serves an agent."""
    manager = make_manager()
    serving = start(300.0, manager=manager)
    for _ in range(2):
        serving.connect().configure(A).disconnect()
    serving.connect().count_peers()
    waiting, serves = (f"STATUS={text} the agent" for text in ("waiting for", "serving"))
    assert ["READY=1", serves, waiting, serves, waiting, serves] == manager.read_messages()


def test_a_launched_helper_feeds_the_watchdog_after_each_request(
    start: Start, make_manager: Callable[..., Manager]
) -> None:
    """So the watchdog also notices an agent that hangs."""
    manager = make_manager(30_000)
    serving = start(manager=manager)
    assert [] == manager.read_messages()
    serving.agent.configure(A)
    for _ in range(3):
        serving.agent.ask(Op.READ, Topic.COUNTERS, 0)
    serving.wait_until(lambda: manager.read_messages().count("WATCHDOG=1") == 6, "each request has fed the watchdog")
    assert serving.server._watchdog_at == lifetime.NEVER


def test_a_listening_helper_feeds_the_watchdog_without_an_agent(
    start: Start, make_manager: Callable[..., Manager]
) -> None:
    """A helper that waits for an agent works as it should."""
    manager = make_manager(30_000)
    serving = start(300.0, manager=manager)
    serving.wait_until(lambda: manager.read_messages().count("WATCHDOG=1") >= 5, "the watchdog is fed again and again")


def test_the_end_is_reported_once(start: Start, make_manager: Callable[..., Manager]) -> None:
    """The report comes after the first signal."""
    manager = make_manager()
    serving = start(manager=manager)
    serving.agent.configure(A)
    for _ in range(2):
        serving.send_signal(signal.SIGTERM)
        assert Event.TERMINATE is serving.agent.read()
    assert ["READY=1", "STOPPING=1"] == manager.read_messages()
