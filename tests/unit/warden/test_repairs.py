"""Changes by other programs. The helper repairs what it can, and exits if its link, its key or wireguard-go is gone."""

from __future__ import annotations

import errno
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from ipaddress import ip_address, ip_network
from unittest import mock

import pytest

from privhelper.bounds import Address
from tests.unit.warden.helper_with_fakes import OWN_ADDRESS, A, B, C, Helper
from tests.unit.warden.server_in_thread import Reply, Start
from wesher.warden import schedule
from wesher.warden.lifetime import TunnelsLost
from wesher.warden.protocol import Event, Op, Topic
from wesher.warden.rules import Surroundings

CHANGES: dict[str, tuple[Callable[[Helper], object], str]] = {
    "alias changed": (lambda helper: helper.link.state.update(alias=False), "alias"),
    "address removed": (lambda helper: setattr(helper.link, "address", None), "address"),
    "routes flushed": (lambda helper: helper.link.routes.clear(), "routes"),
    "blocking routes flushed": (lambda helper: helper.link.blocked.clear(), "routes"),
    "port changed": (lambda helper: setattr(helper.device, "port", 12345), "port"),
}
"""Each change, and the label of its repair."""


def is_intact(helper: Helper) -> bool:
    link = helper.link
    is_blocked = link.blocked == {OWN_ADDRESS, A.overlay_addr, B.overlay_addr}
    is_link_intact = all(link.state.values()) and link.address == OWN_ADDRESS
    return is_link_intact and is_blocked and helper.device.port == 51820 and helper.has(A)


@pytest.fixture(params=["own peers", "inherited peers"])
def helper(request: pytest.FixtureRequest) -> Helper:
    """Return a helper that has a tunnel to A, and had one to B."""
    made = Helper().configured(A, B)
    made.drop(B)
    if request.param == "inherited peers":
        made.restarted()
    made.kernel.forget()
    return made


def test_without_a_foreign_change_a_check_changes_nothing(helper: Helper) -> None:
    assert helper.check() == helper.pop_steps() == []


@pytest.mark.parametrize(("change", "label"), CHANGES.values(), ids=CHANGES)
def test_a_foreign_change_is_repaired_and_reported_once(
    helper: Helper, change: Callable[[Helper], object], label: str
) -> None:
    change(helper)
    assert helper.repairs.check(may_repair=False) == []
    assert not is_intact(helper)
    assert helper.check() == [label]
    assert is_intact(helper)
    assert helper.check() == []


@pytest.mark.parametrize("works", range(8))
def test_the_next_check_completes_a_repair_that_failed_halfway(helper: Helper, works: int) -> None:
    helper.link.count_changes = lambda: -1  # no further notification comes
    for change, _ in CHANGES.values():
        change(helper)
    helper.kernel.fail_in(works)
    with suppress(OSError):
        helper.check()
    helper.kernel.recover()
    helper.check()
    assert is_intact(helper)


def test_a_check_runs_every_step_and_reports_the_first_error(helper: Helper) -> None:
    helper.device.port = 12345
    helper.link.surroundings = mock.Mock(side_effect=OSError(errno.ENOBUFS, "first"))
    helper.link.repair_link = mock.Mock(side_effect=OSError(errno.EIO, "second"))
    with pytest.raises(OSError, match="first"):
        helper.check()
    assert helper.device.port == 51820


def test_the_routing_table_is_not_read_again_unless_something_has_changed(helper: Helper) -> None:
    helper.link.count_changes = lambda: 0
    helper.link.read_own_routes = mock.Mock(wraps=helper.link.read_own_routes)
    helper.check()
    helper.check()
    helper.link.read_own_routes.assert_called_once()


def test_a_relayed_peers_route_is_repaired_as_such() -> None:
    relayed = replace(B, endpoint=A.overlay_addr, relay_port=7946)
    helper = Helper().configured(A, relayed)
    assert helper.link.relayed == {B.overlay_addr}
    helper.link.routes.clear()
    helper.link.relayed.clear()
    assert helper.check() == ["routes"]
    assert helper.link.relayed == {B.overlay_addr}


def test_the_operators_route_through_the_interface_stays(helper: Helper) -> None:
    helper.link.routes.add(C.overlay_addr)
    helper.check()
    assert C.overlay_addr in helper.link.routes


@pytest.mark.parametrize("what", ["link", "key"])
def test_the_helper_cannot_go_on_without_its_link_or_its_key(helper: Helper, what: str) -> None:
    blocked = set(helper.link.blocked)
    if what == "link":
        helper.link.lose()
    else:
        helper.device.key = C.public_key
    with pytest.raises(TunnelsLost):
        helper.check()
    helper.mesh.take_down()
    assert helper.is_down()
    assert helper.link.blocked == blocked


def test_wireguard_does_not_keep_a_source_address_that_this_host_has_lost() -> None:
    """The helper clears it once for each lost address, and again if that failed. Overlay addresses don't count."""
    helper = Helper().configured(A)
    first, second = ip_address("192.0.2.50"), ip_address("192.0.2.51")

    def count_clearings(*addresses: Address) -> int:
        helper.link.around = Surroundings(addresses=frozenset(addresses))
        assert helper.check() == []
        return [verb for verb, _ in helper.pop_steps()].count("listen")

    assert [count_clearings(first, OWN_ADDRESS), count_clearings(first), count_clearings(first, second)] == [0, 0, 0]
    assert [count_clearings(second), count_clearings(second)] == [1, 0]
    helper.kernel.fail_in(0)
    with pytest.raises(OSError, match="the kernel says no"):
        count_clearings()
    helper.kernel.recover()
    assert [count_clearings(), count_clearings()] == [1, 0]


# --- with a running server -------------------------------------------------------------------------------------------


@pytest.fixture
def no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schedule.Schedule, "may_repair", lambda *_: True)


@pytest.mark.usefixtures("no_pauses")
def test_a_repair_is_logged_and_the_agent_gets_an_event(start: Start, capfd: pytest.CaptureFixture[str]) -> None:
    serving = start()
    agent = serving.agent.configure(A)
    serving.helper.link.routes.clear()
    serving.changes.report()
    assert agent.read() is Event.REPAIRED
    assert serving.helper.has(A)
    assert "repaired: routes" in capfd.readouterr().err


@pytest.mark.usefixtures("no_pauses")
def test_a_foreign_change_is_repaired_without_an_agent(start: Start) -> None:
    serving = start(300.0)
    serving.connect().configure(A).disconnect()
    serving.wait_until(serving.is_waiting, "the agent has gone")
    serving.helper.link.routes.clear()
    serving.changes.report()
    serving.wait_until(lambda: serving.helper.has(A), "the routes are repaired")


@pytest.mark.usefixtures("no_pauses")
@pytest.mark.parametrize("linger", [None, 300.0])
def test_the_helper_exits_if_another_program_deletes_its_link(start: Start, linger: float | None) -> None:
    serving = start(linger)
    serving.connect().configure(A)
    serving.helper.link.lose()
    serving.changes.report()
    assert "deleted" in serving.wait_for_end()


@pytest.mark.usefixtures("no_pauses")
def test_the_regular_check_finds_what_the_kernel_does_not_report(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schedule, "CHECK_INTERVAL_S", 0.1)
    serving = start()
    agent = serving.agent.configure(A)
    serving.helper.device.port = 12345
    assert agent.read() is Event.REPAIRED
    assert serving.helper.device.port == 51820


@pytest.mark.full
@pytest.mark.usefixtures("no_pauses")
def test_a_failed_repair_is_logged_and_tried_again(start: Start, capfd: pytest.CaptureFixture[str]) -> None:
    serving = start()
    agent = serving.agent.configure(A)
    serving.helper.link.routes.clear()
    serving.helper.kernel.fail_in(0)
    serving.changes.report()
    assert agent.read() is Event.REPAIRED
    assert "the kernel says no" in capfd.readouterr().err
    serving.helper.kernel.recover()
    serving.wait_until(lambda: serving.helper.has(A), "the next check has worked")


def test_a_new_network_gets_its_addresses_even_in_a_long_pause(start: Start) -> None:
    """Another program can make the pause long. The repairs wait for its end."""
    serving = start()
    agent = serving.agent.configure(A, B)
    serving.server._schedule._repair_from = time.monotonic() + 3600
    serving.helper.link.around = Surroundings((ip_network(A.overlay_addr),))
    serving.helper.link.state["alias"] = False
    serving.changes.report()
    assert agent.read() is Event.CHANGED
    assert serving.helper.has(B)
    assert not serving.helper.link.state["alias"]


def test_the_agent_is_told_when_its_request_has_displaced_a_peer(start: Start) -> None:
    agent = start().agent.configure(A)
    agent.ask(Op.SET_PEER, replace(A, public_key=B.public_key))
    assert agent.read() is Event.CHANGED


@pytest.mark.usefixtures("no_pauses")
def test_news_waits_for_the_agents_first_request_and_is_not_repeated_before_its_next(start: Start) -> None:
    """So it can't fill the socket of an agent that is slow."""
    serving = start(300.0)
    agent = serving.connect()
    serving.wait_until(lambda: serving.server.agent, "the agent is connected")
    for expected in ([], [Event.REPAIRED]):
        for _ in range(2):
            serving.helper.link.state["alias"] = False
            serving.changes.report()
            serving.wait_until(lambda: serving.helper.link.state["alias"], "the link is repaired")
        agent.send(Op.READ, Topic.PEERS, 0)
        assert list(iter(agent.read, Reply(Op.READ))) == expected


# --- wireguard-go ends -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("linger", [None, 300.0])
def test_the_helper_ends_if_wireguard_go_ends(start: Start, linger: float | None) -> None:
    """The tunnels were still in use."""
    serving = start(linger, with_device=True)
    agent = serving.connect()
    agent.configure(A)
    serving.wireguard.close()
    assert 1 == serving.wait_for_end()


def test_wireguard_go_may_end_after_its_link_was_deleted(start: Start) -> None:
    """The helper deletes the link, and wireguard-go ends because of this."""
    serving = start(with_device=True)
    agent = serving.agent.configure(A)
    agent.ask(Op.BYE)
    serving.wireguard.close()
    agent.disconnect()
    assert 0 == serving.wait_for_end()
