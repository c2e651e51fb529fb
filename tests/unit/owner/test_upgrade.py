"""`upgrade` (defence 18)."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.unit.owner.desk import Desk
from tests.unit.owner.fake_hosts import TIMED_OUT, FakeHost
from tests.unit.owner.test_membership import write_release
from wesher.common.rpc import protocol
from wesher.owner.process import Outcome

NEW = "1.0.1-1"


def say(*lines: str) -> Callable[[], Outcome]:
    return lambda: Outcome(0, "".join(f"upgrade {line}\n" for line in lines).encode(), "")


@pytest.fixture
def nodes(desk: Desk) -> list[FakeHost]:
    """The first is the relay of the others."""
    relay, *hidden = desk.own("relay", "home1", "home2")
    for host in hidden:
        host.is_hidden = True
    return [relay, *hidden]


def test_each_node_gets_its_own_file_with_the_relays_last_and_a_second_run_sends_nothing(
    desk: Desk, nodes: list[FakeHost]
) -> None:
    nodes[1].need = "arm64.deb"
    files = [write_release(desk, name) for name in (f"wesher-{NEW}-amd64.run", f"wesher-{NEW}-arm64.deb", "SHA256SUMS")]
    for order in (["home1", "home2", "relay"], []):
        desk.succeed(f"upgrade {' '.join(map(str, files))}")
        assert desk.network.list_hosts_that_ran("wesher upgrade start") == order
    assert [files[1].read_bytes() in host.received for host in nodes] == [False, True, False]


def test_the_confirmation_comes_through_a_fresh_login(desk: Desk) -> None:
    desk.own("db1")
    desk.succeed(f"upgrade {write_release(desk)}")
    steps = [words[-1].rpartition(" sh ")[2] if "-Oexit" not in words else "logout" for words, _ in desk.network.calls]
    assert steps[steps.index("env wesher upgrade keep") - 1] == "logout"


def test_the_first_failure_stops_the_run(desk: Desk, nodes: list[FakeHost]) -> None:
    nodes[1].faults["wesher upgrade wait"] = say("failed")
    assert (
        desk.run(f"upgrade {write_release(desk)}").status,
        desk.network.list_hosts_that_ran("wesher upgrade start"),
    ) == (1, ["home1"])


@pytest.mark.parametrize("comes_back", [True, False])
def test_a_relay_is_not_confirmed_if_a_node_behind_it_has_lost_a_tunnel(
    desk: Desk, nodes: list[FakeHost], comes_back: bool
) -> None:
    relay, home1, _ = nodes
    relay.faults = {"wesher upgrade start": lambda: home1.lost.add("home2")}
    relay.faults["wesher upgrade undo"] = lambda: home1.lost.clear() if comes_back else None
    done = desk.run(f"upgrade {write_release(desk)}")
    assert (done.status, relay.release == NEW, "lost its tunnel to home2" in done.screen) == (1, False, True)
    assert ("tunnels are back" in done.screen) == comes_back


@pytest.mark.parametrize(("answer", "status"), [(say("tunnel relay", "gone home2"), 0), (lambda: TIMED_OUT, 1)])
def test_a_node_that_leaves_is_no_loss_but_one_that_falls_silent_is(
    desk: Desk, nodes: list[FakeHost], answer: Callable[[], Outcome], status: int
) -> None:
    relay, home1, _ = nodes
    relay.faults["wesher upgrade start"] = lambda: home1.faults.update({"wesher upgrade tunnels": answer})
    done = desk.run(f"upgrade {write_release(desk)}")
    assert (done.status, "lost its tunnel" in done.screen) == (status, False)


def test_no_upgrade_starts_while_a_node_still_tries_an_earlier_change(desk: Desk, nodes: list[FakeHost]) -> None:
    nodes[0].faults = {"GetIdentity": lambda: Outcome(0, protocol.encode(protocol.Trying()), "")}
    assert (
        desk.run(f"upgrade {write_release(desk)}").status,
        desk.network.list_hosts_that_ran("wesher upgrade start"),
    ) == (1, [])


@pytest.mark.parametrize(
    ("plan", "status"), [("skip", 0), ("arm64.run hidden", 1), ("../../.ssh/id hidden", 1), ("", 1)]
)
def test_a_node_that_cannot_be_upgraded_is_named_and_does_not_hold_up_the_others(
    desk: Desk, nodes: list[FakeHost], plan: str, status: int
) -> None:
    nodes[1].faults["wesher upgrade plan"] = say(plan)
    done = desk.run(f"upgrade {write_release(desk)}")
    assert (done.status, desk.network.list_hosts_that_ran("wesher upgrade start")) == (status, ["home2", "relay"])
    assert done.screen.rstrip().endswith("home1") or "error on home1" in done.screen


@pytest.mark.parametrize(
    "names", [["notes.txt"], ["SHA256SUMS"], [f"wesher-{NEW}-amd64.run", "wesher-1.0.2-1-arm64.run"]]
)
def test_a_wrong_file_is_refused_before_any_login(desk: Desk, names: list[str]) -> None:
    desk.own("db1")
    assert (
        desk.run(f"upgrade {' '.join(str(write_release(desk, name)) for name in names)}").status,
        desk.network.log,
    ) == (1, [])


@pytest.mark.parametrize(("words", "upgraded"), [("home1", ["home1"]), ("'home*'", ["home1", "home2"])])
def test_a_canary_upgrades_only_the_named_nodes_and_names_the_rest(
    desk: Desk, nodes: list[FakeHost], words: str, upgraded: list[str]
) -> None:
    nodes[0].need = "arm64.deb"  # which only matters once it is that node's turn
    done = desk.succeed(f"upgrade {words} {write_release(desk)}")
    assert desk.network.list_hosts_that_ran("wesher upgrade start") == upgraded
    assert "relay" in done.out.splitlines()[-1]


def test_a_canary_is_still_judged_by_the_nodes_behind_it(desk: Desk, nodes: list[FakeHost]) -> None:
    relay, home1, _ = nodes
    relay.faults = {"wesher upgrade start": lambda: home1.lost.add("home2")}
    assert (desk.run(f"upgrade relay {write_release(desk)}").status, relay.release == NEW) == (1, False)
    assert desk.network.list_hosts_that_ran("wesher upgrade start") == ["relay"]


def test_a_canary_does_not_fail_for_another_node_that_is_off(desk: Desk, nodes: list[FakeHost]) -> None:
    nodes[2].fall_silent()
    desk.succeed(f"upgrade home1 {write_release(desk)}")


def test_the_members_without_a_login_are_named(desk: Desk) -> None:
    desk.own("db1")
    desk.add_member("bob-laptop")
    desk.add_member("ci-7", token="ci-")
    assert "bob-laptop, ci-7" in desk.succeed(f"upgrade {write_release(desk)}").out


@pytest.mark.parametrize(("words", "hint"), [("db1", "wesher-*.run"), ("db2 {}", "did you mean db1")])
def test_a_node_is_not_taken_for_a_file(desk: Desk, words: str, hint: str) -> None:
    desk.own("db1")
    done = desk.run(f"upgrade {words.format(write_release(desk))}")
    assert (done.status, desk.network.log, hint in done.screen) == (1, [], True)


def test_an_rpm_is_installed_although_rpm_6_demands_a_signature(desk: Desk) -> None:
    def refuse_unless_waived() -> Outcome | None:
        if "--nosignature" in web1.log[-1].split():
            return None
        return Outcome(1, b"", "package wesher does not verify: no signature\n")

    desk.own("db1")
    web1 = desk.add_new_host("web1", is_installed=False)
    web1.faults = {"sh -c uname": lambda: Outcome(0, b"x86_64\n/usr/bin/rpm\n", ""), "sh -ec": refuse_unless_waived}
    desk.succeed(f"add web1 --release {write_release(desk, f'wesher-{NEW}-amd64.rpm')}")
