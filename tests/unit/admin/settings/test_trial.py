"""When `wesher set` keeps a change, how long it waits, and how it goes back. tests/deploy has the real services."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterable
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path

import pytest

from tests.unit.cli.shown import read
from tests.unit.cli.status_answers import peer, status
from tests.unit.clock import use_virtual_time
from wesher.admin.control.answers import ListedPeer, NodeStatus
from wesher.admin.control.daemon import Daemon
from wesher.admin.diagnosis.proof import Proof
from wesher.admin.settings import baseline, trial, verdict
from wesher.admin.settings.clients import Client, list_clients, select_clients
from wesher.admin.settings.file import SettingsFile
from wesher.admin.settings.verdict import Observation, find_regression
from wesher.common.host.socket_table import parse_sockets
from wesher.common.output.messages import CommandError
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wording.faults import Fault
from wesher.common.wording.text import Name

OVERLAY, PUBLIC = ip_address("10.0.0.1"), ip_address("192.0.2.1")
INSIDE, OUTSIDE = Client(ip_address("10.0.0.2"), OVERLAY, 22), Client(ip_address("198.51.100.2"), PUBLIC, 22)

ALONE = Observation(gossip_addr=Endpoint(PUBLIC, 7946), routes={OUTSIDE: PUBLIC})
GOOD = replace(
    ALONE,
    routes={INSIDE: OVERLAY, OUTSIDE: PUBLIC},
    has_tunnel=True,
    has_gossip=True,
    problems={Fault.CLOCK_AHEAD: "old"},
)
NAMESAKE = replace(GOOD, problems={Fault.NAME_TAKEN: "namesake"})
SILENT = replace(GOOD, has_gossip=False)


@pytest.mark.parametrize(
    ("before", "after", "regression"),
    [
        (GOOD, GOOD, ""),
        (GOOD, Observation(), "the agent does not answer"),
        (GOOD, SILENT, "no other node answers"),
        (GOOD, NAMESAKE, "there is a new problem: namesake"),
        (GOOD, replace(GOOD, problems={Fault.GATEWAY_BLOCKED: "Docker"}), ""),
        (GOOD, replace(GOOD, stranded={INSIDE}), f"{INSIDE} is cut off"),
        (GOOD, replace(GOOD, routes={OUTSIDE: PUBLIC}), f"{INSIDE} is cut off"),
        (replace(GOOD, advertised={INSIDE}), GOOD, f"{INSIDE} is cut off"),
        (Observation(routes=GOOD.routes), replace(GOOD, stranded={INSIDE}), f"{INSIDE} is cut off"),
        (replace(GOOD, stranded={INSIDE}), replace(GOOD, stranded={INSIDE}), ""),
        (ALONE, replace(ALONE, routes={OUTSIDE: OVERLAY}), f"{OUTSIDE} is cut off"),
        (ALONE, replace(ALONE, problems={Fault.NO_ANSWER: "not yet"}), ""),
        (Observation(), ALONE, ""),
    ],
)
def test_what_worked_before_must_work_afterwards(before: Observation, after: Observation, regression: str) -> None:
    assert find_regression(before, after) == regression


@pytest.mark.parametrize("has_route_before", [False, True])
def test_the_stale_connection_of_a_sleeping_laptop_is_no_loss_whether_its_route_comes_or_goes(has_route_before) -> None:
    """A restart sets up the laptop's tunnel again, and the agent gives that up a little later."""
    stranded, blocked = replace(GOOD, stranded={INSIDE}), replace(GOOD, routes={OUTSIDE: PUBLIC})
    before, after = (stranded, blocked) if has_route_before else (blocked, stranded)
    assert find_regression(before, after) == ""


def test_a_failed_node_with_the_same_address_does_not_make_a_login_count_as_lost(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A login that counts as lost before a change is not protected from it."""
    address = str(INSIDE.address)
    answer = read(NodeStatus, status(peer(name="a", overlay_addr=address, state="failed"), peer(overlay_addr=address)))
    proofs = {other.name: Proof(1.0 if other.state == "alive" else None) for other in answer.peers}

    def prove_tunnels(peers: Iterable[ListedPeer], _: Daemon) -> dict[Name, Proof]:
        return {other.name: proofs[other.name] for other in peers}

    monkeypatch.setattr(verdict, "find_route", lambda _: answer.node.overlay_addr)
    monkeypatch.setattr(verdict, "prove_tunnels", prove_tunnels)
    monkeypatch.setattr(Daemon, "get", lambda *_: answer)
    assert verdict.observe(Daemon("/none", "none"), [INSIDE]).stranded == []


@pytest.fixture
def file(tmp_path: Path) -> SettingsFile:
    (tmp_path / "wesher").write_text("old")
    (tmp_path / "wesher").chmod(0o600)
    return SettingsFile(str(tmp_path / "wesher"), str(tmp_path / "lock"))


@pytest.fixture
def try_change(file: SettingsFile, monkeypatch: pytest.MonkeyPatch) -> Callable[..., str]:
    """Return a function that runs a trial in virtual time, and returns its error. It takes what the node is like at
    each second with the new settings, and for how long one of its two tunnels stays silent."""
    clock = use_virtual_time(monkeypatch)

    def run(
        new: Callable[[float], Observation], old: Observation = GOOD, failure: str = "", silent_s: float = 0
    ) -> str:
        def restart(*_: object) -> str:
            if file.read() == "new":
                return failure
            return ""

        def observe(*_: object) -> Observation:
            if file.read() == "new":
                return new(clock.now_s)
            return old

        def prove_tunnels(*_: object) -> dict[Name, Proof]:
            is_silent = file.read() == "new" and clock.now_s < silent_s
            return {Name("web"): Proof(1.0), Name("hotel"): Proof(None if is_silent else 1.0)}

        monkeypatch.setattr(trial, "start_supervisor", lambda _: None)
        monkeypatch.setattr(trial, "ignore_signals", lambda: None)
        monkeypatch.setattr(trial, "restart", restart)
        monkeypatch.setattr(baseline, "observe", observe)
        monkeypatch.setattr(Daemon, "get", lambda *_: read(NodeStatus, status(peer(name="web"), peer(name="hotel"))))
        monkeypatch.setattr(verdict, "prove_tunnels", prove_tunnels)

        error = ""
        try:
            daemon = Daemon("/run/wesher", "wgoverlay")
            before = baseline.Baseline(daemon, [INSIDE, OUTSIDE], GOOD, verdict.find_witnesses(daemon))
            trial.try_settings("wesher", file, "new", before)
        except CommandError as failed:
            error = str(failed)
        assert (file.read(), file.is_on_trial) == ("old" if error else "new", False)
        assert Path(file.path).stat().st_mode & 0o777 == 0o600
        return error

    return run


@pytest.mark.parametrize(
    ("state", "seconds", "is_kept"),
    [(SILENT, 19, True), (SILENT, 22, False), (NAMESAKE, 74, True), (NAMESAKE, 77, False)],
)
def test_a_node_has_20_s_to_recover_and_75_s_while_it_is_its_own_namesake(
    try_change: Callable[..., str], state: Observation, seconds: int, is_kept: bool
) -> None:
    assert (try_change(lambda now: state if now < seconds else GOOD) == "") == is_kept


@pytest.mark.parametrize(("seconds", "is_kept"), [(44, True), (47, False)])
def test_one_tunnel_that_works_does_not_make_up_for_another(try_change: Callable[..., str], seconds, is_kept) -> None:
    error = try_change(lambda _: GOOD, silent_s=seconds)
    assert (error == "") if is_kept else ("tunnel to hotel" in error)


def test_a_problem_that_shows_after_the_first_success_counts(try_change: Callable[..., str]) -> None:
    assert try_change(lambda now: GOOD if now < 1.9 else SILENT).startswith("with these settings, no other node")


def test_a_login_is_not_given_up_just_because_the_node_is_still_starting(monkeypatch: pytest.MonkeyPatch) -> None:
    states = iter((Observation(), replace(GOOD, stranded={INSIDE}), GOOD))
    use_virtual_time(monkeypatch)
    monkeypatch.setattr(baseline, "find_witnesses", lambda _: set())
    monkeypatch.setattr(baseline, "observe", lambda *_: next(states))
    assert baseline.take_baseline(Daemon("/run/wesher", "wgoverlay"), [INSIDE]).observation == GOOD


def test_a_failed_start_goes_back(try_change: Callable[..., str]) -> None:
    assert "with these settings, it fails. The previous ones are back, and work." in try_change(
        lambda _: GOOD, failure="it fails"
    )


def test_the_error_admits_it_if_going_back_has_not_helped(try_change: Callable[..., str]) -> None:
    assert "The previous ones are back, but no other node answers." in try_change(lambda _: SILENT, old=SILENT)


def test_an_open_trial_can_be_undone_any_number_of_times_even_if_there_was_no_file(file: SettingsFile) -> None:
    Path(file.path).unlink()
    file.begin_trial("new")
    for _ in range(2):
        file.restore()
        assert (file.read(), file.is_on_trial) == ("", True)
    file.end_trial()
    assert [path.name for path in Path(file.path).parent.iterdir()] == ["wesher"]


def test_the_lock_has_one_holder_and_other_users_cannot_take_it(file: SettingsFile) -> None:
    with file.locked(None), pytest.raises(BlockingIOError), file.locked(None):
        pass
    with file.locked(None):
        assert Path(file.lock_path).stat().st_mode & 0o077 == 0


def test_only_inbound_connections_from_other_hosts_are_clients() -> None:
    """The table is that of a little-endian host. sshd listens on both IP versions with one socket."""
    table = """\
      sl  local_address rem_address   st
       0: 0100000A:C000 0300000A:0016 01
       1: 010200C0:0016 026433C6:C001 01
       2: 010200C0:0016 036433C6:C001 06
      sl  local_address                         remote_address                        st
       0: 00000000000000000000000000000000:0016 00000000000000000000000000000000:0000 0A
       1: 0000000000000000FFFF00000100000A:0016 0000000000000000FFFF00000200000A:C002 01
       2: 000000FD000000000000000001000000:0016 000000FD000000000000000002000000:C003 01"""
    clients = select_clients(parse_sockets("tcp", table))
    assert clients == [OUTSIDE, INSIDE, Client(ip_address("fd00::2"), ip_address("fd00::1"), 22)]
    with socket.create_server(("127.0.0.2", 0)) as server, socket.create_connection(server.getsockname()):
        assert not any(client.local.is_loopback for client in list_clients())
