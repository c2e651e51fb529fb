"""Changes by other programs, with a running server. The server repairs what it can. It ends if its link, its key or
wireguard-go is gone."""

from __future__ import annotations

from ipaddress import ip_network

import pytest

from privhelper import server
from privhelper.protocol import Event
from privhelper.rules import HostsVerdict, PeerVerdict, Surroundings
from tests.lab.helper_protocol import Bye, SetPeers, Status, Verdicts
from tests.unit.privhelper.helper_with_fakes import OK, A, B
from tests.unit.privhelper.server_in_thread import Serving, Start

# --- changes by other programs -----------------------------------------------------------------------------------


def test_a_foreign_change_is_repaired_and_the_agent_gets_an_event(
    start: Start, caplog: pytest.LogCaptureFixture
) -> None:
    """The agent then sends its set again. The log names the repair."""
    serving = start()
    agent = serving.agent.configure(A)
    serving.helper.link.routes.clear()
    serving.changes.report()
    assert Event.REPAIRED is agent.read()
    assert serving.helper.has((A,))
    assert "repaired: routes" in caplog.text


def test_a_foreign_change_is_repaired_without_an_agent(start: Start) -> None:
    """The tunnels must work until the next agent comes."""
    serving = start(300.0)
    serving.connect().configure(A).disconnect()
    serving.wait_until(serving.is_waiting, "the agent has gone")
    serving.helper.link.routes.clear()
    serving.changes.report()
    serving.wait_until(lambda: serving.helper.has((A,)), "the routes are repaired")


@pytest.mark.parametrize("linger", [None, 300.0])
def test_the_helper_ends_if_another_program_deletes_its_link(start: Start, linger: float | None) -> None:
    """The next start makes a new link with a new key."""
    serving = start(linger)
    agent = serving.connect() if linger is not None else serving.agent
    agent.configure(A)
    serving.helper.lose_link()
    serving.changes.report()
    assert "interface wgoverlay was deleted" == serving.wait_for_end()


def test_the_next_verdicts_show_that_a_new_local_network_covers_a_peer(start: Start) -> None:
    """The helper withdraws the peer at once. The agent gets the reason when it sends its set again."""
    serving = start()
    agent = serving.agent.configure(A, B)
    serving.helper.link.around = Surroundings((ip_network(A.overlay_addr),))
    serving.changes.report()
    assert Event.REPAIRED is agent.read()
    assert serving.helper.has((B,))
    expected = Verdicts(((PeerVerdict.LOCAL_NETWORK, HostsVerdict.NO_PEER), OK))
    assert expected == agent.ask(SetPeers((A, B)))


def test_changes_by_the_helper_itself_cause_no_check(start: Start) -> None:
    """Otherwise each set would cause a check of this host's whole state."""
    serving = start()
    agent = serving.agent.configure(A)
    serving.changes.is_foreign = False
    due = serving.get_due_time("_check")
    serving.changes.report()
    agent.ask(Status(0))
    agent.ask(Status(0))
    assert due == serving.get_due_time("_check")


def test_the_regular_check_finds_changes_that_the_kernel_does_not_report(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The kernel does not report changes of WireGuard's peers."""
    monkeypatch.setattr(server, "CHECK_INTERVAL_S", 0.1)
    serving = start()
    agent = serving.agent.configure(A)
    serving.helper.device.peers.clear()
    serving.helper.device.allowed.clear()
    assert Event.REPAIRED is agent.read()
    assert serving.helper.has((A,))


def test_an_agent_gets_no_event_before_its_hello(start: Start) -> None:
    """The agent's first message must be the reply to HELLO."""
    serving = start()
    serving.helper.link.state["alias"] = False
    serving.changes.report()
    serving.wait_until(serving.helper.is_link_intact, "the link is repaired")
    assert serving.agent.greet().active_peer_count == 0


def test_a_failed_repair_is_logged_and_tried_again(
    start: Start, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The agent gets an event, too, because its next set may solve the problem."""
    monkeypatch.setattr(server, "FIRST_PAUSE_S", 0.05)
    serving = start()
    agent = serving.agent.configure(A)
    serving.helper.link.routes.clear()
    serving.helper.kernel.fail_in(0)
    serving.changes.report()
    assert Event.REPAIRED is agent.read()
    assert "cannot repair the network settings: the kernel says no" in caplog.text
    serving.helper.kernel.recover()
    serving.wait_until(lambda: serving.helper.has((A,)), "the next check has worked")


def test_the_pause_between_repairs_grows_while_they_recur(start: Start) -> None:
    """Another program may undo each repair. After a long time without repairs, the pause is short again."""
    serving = Serving()
    try:
        pauses = []
        for _ in range(8):
            serving.helper.link.state["alias"] = False
            serving.server._repair_from = 0.0
            serving.server._check()
            pauses.append(serving.server._pause)
        assert [2, 4, 8, 16, 32, 60, 60, 60] == pauses
        assert serving.get_due_time("_check") == serving.server._repair_from  # does the repair last?
        serving.server._repair_from = 0.0
        serving.server._check()
        assert server.LONGEST_PAUSE_S == serving.server._pause  # clean once, but the other program may be slower
        serving.server._found_at -= 2 * server.LONGEST_PAUSE_S + 1
        serving.server._repair_from = 0.0
        serving.server._check()
        assert server.FIRST_PAUSE_S == serving.server._pause
        assert serving.get_due_time("_check") > serving.server._repair_from
    finally:
        serving.close()


def test_a_new_network_gets_its_addresses_even_in_a_long_pause(start: Start) -> None:
    """An attacker's agent can cause a repair at each check, and so make the pause long."""
    serving = start()
    agent = serving.agent.configure(A, B)
    serving.server._repair_from = float("inf")
    serving.helper.link.around = Surroundings((ip_network(A.overlay_addr),))
    serving.helper.link.state["alias"] = False
    serving.changes.report()
    assert Event.REPAIRED is agent.read()
    assert serving.helper.has((B,))
    assert not serving.helper.link.state["alias"]  # the repair waits for the end of the pause


def test_after_a_slow_check_the_next_one_comes_later(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    """A router's table may be long and change often. This holds even for checks that only judge the peers again."""
    serving = Serving()
    try:
        clock = [100.0]
        monkeypatch.setattr(server.time, "monotonic", lambda: clock[0])
        for look in ("check", "judge_again"):
            monkeypatch.setattr(serving.tunnels, look, lambda: clock.__setitem__(0, clock[0] + 2.0) or [])
            serving.server._repair_from = 0.0 if look == "check" else float("inf")
            serving.server._check()
            serving.changes.report()
            serving.server._on_change()
            assert serving.get_due_time("_check") - clock[0] == server.REST_FACTOR * 2.0
    finally:
        serving.close()


# --- wireguard-go ends -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("linger", [None, 300.0])
def test_the_helper_ends_if_wireguard_go_ends(start: Start, linger: float | None) -> None:
    """The tunnels were still in use."""
    serving = start(linger, with_device=True)
    agent = serving.connect() if linger is not None else serving.agent
    agent.configure(A)
    serving.wireguard.close()
    assert 1 == serving.wait_for_end()


def test_wireguard_go_may_end_after_its_link_was_deleted(start: Start) -> None:
    """The helper deletes the link, and wireguard-go ends because of this."""
    serving = start(with_device=True)
    agent = serving.agent.configure(A)
    agent.ask(Bye())
    serving.wireguard.close()
    agent.disconnect()
    assert 0 == serving.wait_for_end()
