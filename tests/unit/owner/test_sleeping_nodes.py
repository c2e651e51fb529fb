"""A node that falls asleep doesn't stop a command, whereas one that a change cuts off does."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.unit.owner.desk import Desk, Run
from tests.unit.owner.fake_hosts import TIMED_OUT, FakeHost
from tests.unit.owner.test_membership import write_release
from wesher.common.rpc import protocol
from wesher.owner.process import Outcome
from wesher.owner.rollout.tunnels import MAX_RETRIES

NEW_RELEASE = "1.0.1-1"


@dataclass
class Command:
    """A command that changes every node with a login. `trial` is the step in which a node tries its change."""

    desk: Desk
    words: str
    trial: str
    rollback: Outcome
    is_changed: Callable[[FakeHost], bool]

    def run(self) -> Run:
        return self.desk.run(self.words)

    def during_trial(self, host: FakeHost, event: Callable[[], object], *, rolls_back: bool = False) -> None:
        """Have the `event` happen during the first trial on `host`."""

        def happen() -> Outcome | None:
            host.faults = {}
            event()
            return self.rollback if rolls_back else None

        host.faults = {self.trial: happen}

    def list_changed(self) -> set[str]:
        return {host.name for host in self.desk.network.hosts.values() if self.is_changed(host)}


@pytest.fixture(params=["apply", "guest add", "upgrade"])
def make_command(request: pytest.FixtureRequest, desk: Desk, tmp_path_factory: pytest.TempPathFactory):
    """Return a function that prepares one of the commands, once the mesh exists."""
    refusal = Outcome(0, protocol.encode(protocol.Refusal(text="the previous ones are back")), "")

    def make() -> Command:
        if request.param == "upgrade":
            failure = Outcome(0, b"upgrade failed\n", "")
            words = f"upgrade {write_release(desk)}"
            return Command(desk, words, "wesher upgrade wait", failure, lambda host: host.release == NEW_RELEASE)
        if request.param == "apply":
            desk.append('["*"]\nmtu = 1380\n["laptop*"]\nallow = ["db1:22"]')
            return Command(desk, "apply", "Apply", refusal, lambda host: "WESHER_MTU" in host.settings)

        desk.network.configurations["db1"] = "hostname 45.33.1.1\n"
        desk.append('["db*"]\nallow = ["anna*:22"]\n["home*"]\nallow = ["anna*:22"]\n["laptop*"]\nallow = ["db1:22"]')
        desk.succeed("apply")
        output = Path(tmp_path_factory.mktemp("home"), "phone.conf")
        words = f"guest add anna-phone --via db1 --output {output}"
        return Command(desk, words, "Apply", refusal, lambda host: bool(host.settings.get("WESHER_GUESTS")))

    return make


def make_mesh(desk: Desk, *, public: int, hidden: int = 1) -> FakeHost:
    """Make the public nodes db1 and so on, the hidden home1 and so on, and return a laptop without a login."""
    names = [f"db{number + 1}" for number in range(public)] + [f"home{number + 1}" for number in range(hidden)]
    for host in desk.own(*names)[public:]:
        host.is_hidden = True
    laptop = desk.add_member("laptop", "db1:22")
    laptop.is_hidden = True
    return laptop


@pytest.mark.parametrize("rolls_back", [False, True], ids=["the trial passes", "the trial misses it"])
def test_a_laptop_that_falls_asleep_does_not_keep_any_server_from_being_changed(
    desk: Desk, make_command, rolls_back: bool
) -> None:
    laptop = make_mesh(desk, public=2)
    command = make_command()
    command.during_trial(desk.network.hosts["db1"], laptop.fall_silent, rolls_back=rolls_back)

    done = command.run()

    assert (done.status, command.list_changed()) == (0, {"db1", "db2", "home1"}), done.screen
    assert "warning: laptop" in done.screen
    assert "previous" not in done.screen


@pytest.mark.parametrize("make_command", ["apply", "guest add"], indirect=True)
@pytest.mark.parametrize(("rolls_back", "status"), [(False, 1), (True, 0)])
def test_in_the_last_turn_only_a_node_that_has_rolled_back_can_show_that_the_change_is_innocent(
    desk: Desk, make_command, rolls_back: bool, status: int
) -> None:
    """A change may keep a laptop's tunnels up until the last server has it, for example by breaking only its gossip."""
    laptop = make_mesh(desk, public=2)
    command = make_command()
    command.during_trial(desk.network.hosts["db2"], laptop.fall_silent, rolls_back=rolls_back)

    done = command.run()

    assert (done.status, "may just be asleep" in done.screen) == (status, bool(status)), done.screen


def test_a_node_that_is_back_by_its_turn_is_changed_after_all(desk: Desk, make_command) -> None:
    make_mesh(desk, public=3)
    command = make_command()
    db2 = desk.network.hosts["db2"]
    db2.faults = {"wesher upgrade tunnels": lambda: TIMED_OUT}
    for host in desk.network.hosts.values():
        host.lost.add("db2")

    done = command.run()

    assert (done.status, command.list_changed()) == (0, {"db1", "db2", "db3", "home1"}), done.screen


@pytest.mark.parametrize("make_command", ["upgrade"], indirect=True)
@pytest.mark.parametrize("asleep_from", ["wesher upgrade wait", "wesher upgrade keep"])
def test_a_laptop_that_spoils_the_confirmation_of_a_release_does_not_stop_the_run(
    desk: Desk, make_command, asleep_from: str
) -> None:
    """The node tests its open connections once more before it keeps the release."""
    laptop = make_mesh(desk, public=2)
    command = make_command()
    db1 = desk.network.hosts["db1"]

    def go_back() -> Outcome:
        laptop.fall_silent()
        db1.faults = {}
        return command.rollback

    db1.faults = {asleep_from: laptop.fall_silent, "wesher upgrade keep": go_back}
    assert (command.run().status, command.list_changed()) == (0, {"db1", "db2", "home1"})


@pytest.mark.parametrize("make_command", ["upgrade"], indirect=True)
def test_a_laptop_that_returns_with_the_previous_release_is_not_called_asleep(desk: Desk, make_command) -> None:
    laptop = make_mesh(desk, public=1)
    command = make_command()
    db1, home1 = desk.network.hosts["db1"], desk.network.hosts["home1"]

    def go_back() -> None:
        db1.lost.clear()
        home1.lost.clear()

    db1.faults = {command.trial: laptop.fall_silent, "wesher upgrade undo": go_back}
    done = command.run()

    assert (done.status, "lost its tunnel to laptop" in done.screen, "asleep" in done.screen) == (1, True, False)


def test_a_node_that_falls_asleep_before_its_turn_is_left_out_and_named(desk: Desk, make_command) -> None:
    make_mesh(desk, public=3)
    command = make_command()
    hosts = desk.network.hosts
    command.during_trial(hosts["db1"], hosts["db2"].fall_silent)

    done = command.run()

    assert (done.status, command.list_changed()) == (1, {"db1", "db3", "home1"}), done.screen
    assert "db2" in done.screen.rpartition("error:")[2]


@pytest.mark.parametrize("rolls_back", [False, True])
def test_a_change_of_the_only_public_node_stops_the_run_and_the_laptop_may_be_asleep(
    desk: Desk, make_command, rolls_back: bool
) -> None:
    laptop = make_mesh(desk, public=1, hidden=2)
    command = make_command()
    command.during_trial(desk.network.hosts["db1"], laptop.fall_silent, rolls_back=rolls_back)

    done = command.run()

    assert done.status == 1
    assert command.list_changed() < {"db1", "home1", "home2"}
    assert "laptop, which may just be asleep" in done.screen


def test_a_node_that_another_still_reaches_is_not_asleep(desk: Desk, make_command) -> None:
    make_mesh(desk, public=3)
    command = make_command()
    hosts = desk.network.hosts

    def cut_off() -> None:
        for name in ("db1", "db2", "home1"):
            hosts[name].lost.add("laptop")

    command.during_trial(hosts["db1"], cut_off)
    done = command.run()

    assert (done.status, "db3" in command.list_changed(), "asleep" in done.screen) == (1, False, False)


def test_a_node_that_the_command_has_changed_is_not_excused(desk: Desk, make_command) -> None:
    """Its own change may have taken a while to cut it off."""
    make_mesh(desk, public=3)
    command = make_command()
    hosts = desk.network.hosts
    command.during_trial(hosts["db2"], hosts["db1"].fall_silent)

    done = command.run()

    assert (done.status, "db1, which may just be asleep" in done.screen) == (1, True), done.screen


def test_a_change_that_fails_for_another_reason_is_tried_only_once_more(desk: Desk, make_command) -> None:
    laptop = make_mesh(desk, public=2)
    command = make_command()
    db1 = desk.network.hosts["db1"]
    db1.faults = {command.trial: lambda: laptop.fall_silent() or command.rollback}

    assert (command.run().status, desk.network.list_hosts_that_ran(command.trial).count("db1")) == (1, 2)


def test_a_node_that_invents_sleepers_cannot_have_a_change_tried_forever(desk: Desk, make_command) -> None:
    make_mesh(desk, public=2)
    command = make_command()
    db1, db2 = desk.network.hosts["db1"], desk.network.hosts["db2"]
    db1.faults = {command.trial: lambda: command.rollback}

    def list_another_ghost() -> Outcome:
        ghost = f"ghost{min(10, desk.network.list_hosts_that_ran(command.trial).count('db1'))}"
        return Outcome(0, f"upgrade tunnel {ghost}\nupgrade independent {ghost}\n".encode(), "")

    db2.faults = {"wesher upgrade tunnels": list_another_ghost}

    assert (command.run().status, desk.network.list_hosts_that_ran(command.trial).count("db1")) == (1, 1 + MAX_RETRIES)
