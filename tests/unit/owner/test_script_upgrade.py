"""`wesher-owner upgrade` and `add --installer`, with a stand-in for ssh. tests/deploy has real nodes."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

import pytest

from tests.lab.terminal import Session
from tests.unit.owner.test_script_in_a_mesh import SSH, Mesh

RELEASE: Final = "2.0.0-7"
SUFFIXES: Final = ("amd64.run", "arm64.deb")

NODE: Final = """
[ $2 != roster ] || printf '%s\\n' "node $host" owners unsigned "$others"
case $3 in
  plan) [ ! -e $host.kept ] || plan="current ${plan#* }" && echo "Welcome!" && echo "upgrade $plan" ;;
  start) cat >$host.received ;;
  wait) echo "upgrade $verdict" ;;
  keep) touch $host.kept && echo upgrade done ;;
  undo) echo upgrade failed ;;
  tunnels) echo upgrade tunnel db1 && { [ -e $relay.received ] || echo upgrade tunnel laptop; } ;;
esac
exit 0
"""


class Fleet(Mesh):
    def add(self, host: str, plan: str = "amd64.run hidden", verdict: str = "ready", relay: str = "nobody") -> None:
        """The host loses a tunnel once `relay` has received the release."""
        self.write(f"{host}.quirk", f"plan='{plan}' verdict='{verdict}' relay={relay}\n{NODE}")
        with (self.directory / "key.hosts").open("a") as hosts:
            hosts.write(f"{host} {host}\n")

    def upgrade(self, *names: str) -> Session:
        self.write("commands", "")
        paths = [self.directory / name for name in names] or self.directory.glob("wesher-*")
        return self.run(f"upgrade {' '.join(map(str, paths))}")

    def add_quirk(self, host: str, line: str) -> None:
        self.write(f"{host}.quirk", f"{line}\n{self.read(f'{host}.quirk')}")

    def speed_up_time(self) -> None:
        self.write("date", '#!/bin/sh\necho >>"$0.calls"\necho $(($(wc -l <"$0.calls") * 20))')
        (self.directory / "date").chmod(0o755)

    def list_hosts(self, step: str) -> list[str]:
        return re.findall(rf"(?m)^(\S+) wesher upgrade {step}\b", self.read("commands"))


@pytest.fixture
def fleet(tmp_path: Path) -> Fleet:
    made = Fleet(tmp_path)
    made.write("ssh", SSH.replace("case $* in -G*", "case $* in *offline*) exit 255 ;; -G*"))
    (tmp_path / "ssh").chmod(0o755)
    for suffix in SUFFIXES:
        made.write(f"wesher-{RELEASE}-{suffix}", suffix)
    made.write(f"wesher-{RELEASE}-sources.tar", "")
    return made


def test_each_node_gets_its_own_file_with_the_relays_last_and_a_second_run_sends_nothing(fleet: Fleet) -> None:
    fleet.add("db1", "amd64.run public")
    fleet.add("pi", "arm64.deb hidden")
    assert (fleet.upgrade().status, fleet.list_hosts("keep")) == (0, ["pi", "db1"])
    assert (fleet.read("db1.received"), fleet.read("pi.received")) == SUFFIXES
    assert (fleet.upgrade().status, fleet.list_hosts("start")) == (0, [])


def test_the_first_failure_stops_the_run(fleet: Fleet) -> None:
    for host, verdict in {"web1": "ready", "web2": "failed", "web3": "ready"}.items():
        fleet.add(host, verdict=verdict)
    assert (fleet.upgrade().status, fleet.list_hosts("start")) == (1, ["web1", "web2"])
    assert fleet.list_hosts("keep") == ["web1"]


def test_a_relay_is_not_confirmed_if_a_node_behind_it_has_lost_a_tunnel(fleet: Fleet) -> None:
    fleet.add("db1", "amd64.run public")
    fleet.add("web1", "current hidden", relay="db1")
    fleet.speed_up_time()
    session = fleet.upgrade()
    assert (session.status, fleet.list_hosts("keep"), fleet.list_hosts("undo")[-1]) == (1, [], "db1")
    assert re.search("web1 .* laptop", session.screen)


@pytest.mark.parametrize("comes_back", [True, False])
def test_a_tunnel_that_stays_down_with_the_previous_release_is_not_blamed_on_the_new_one(
    fleet: Fleet, comes_back: bool
) -> None:
    fleet.add("db1", "amd64.run public")
    fleet.add("web1", "current hidden", relay="db1")
    fleet.add_quirk("db1", '[ "$3" != undo ] || rm -f db1.received' if comes_back else "")
    fleet.speed_up_time()
    screen = fleet.upgrade().screen
    assert ("has failed" in screen, "wesher-owner web1 status" in screen) == (False, not comes_back)


def test_a_node_that_stops_answering_is_not_said_to_have_lost_its_tunnels(fleet: Fleet) -> None:
    fleet.add("db1", "amd64.run public")
    fleet.add("web1", "current hidden")
    fleet.add_quirk("web1", "[ ! -e db1.received ] || exit 255")
    fleet.speed_up_time()
    session = fleet.upgrade()
    assert (session.status, fleet.list_hosts("keep"), "lost its tunnel" in session.screen) == (1, [], False)


def test_a_node_that_leaves_the_mesh_meanwhile_does_not_undo_the_upgrade_of_another(fleet: Fleet) -> None:
    fleet.add("db1", "amd64.run public")
    fleet.add("web1", "current hidden", relay="db1")
    fleet.add_quirk("web1", '[ "$3" != tunnels ] || [ ! -e db1.received ] || echo upgrade gone laptop')
    fleet.speed_up_time()
    assert (fleet.upgrade().status, fleet.list_hosts("keep")) == (0, ["db1"])


def test_no_upgrade_starts_while_a_node_still_tries_an_earlier_change(fleet: Fleet) -> None:
    fleet.add("db1", "amd64.run public")
    fleet.add("web1", "current hidden")
    fleet.add_quirk("web1", "[ $2 != identity ] || [ -e settled ] || echo state trying")
    fleet.speed_up_time()
    fleet.write("sleep", "#!/bin/sh\n")
    (fleet.directory / "sleep").chmod(0o755)
    assert (fleet.upgrade().status, fleet.list_hosts("start")) == (1, [])
    fleet.write("sleep", "#!/bin/sh\ntouch ${0%/*}/settled")
    assert (fleet.upgrade().status, fleet.list_hosts("start")) == (0, ["db1"])


def test_nodes_that_cannot_be_upgraded_are_named_and_do_not_hold_up_the_others(fleet: Fleet) -> None:
    fleet.add("offline1")
    fleet.add("fedora", "amd64.rpm hidden")
    fleet.add("web1")
    session = fleet.upgrade()
    assert (session.status, fleet.list_hosts("start")) == (1, ["web1"])
    assert f"wesher-{RELEASE}-amd64.rpm" in session.screen
    assert session.screen.split()[-2:] == ["offline1", "fedora"]


def test_a_container_is_named_but_is_not_an_error(fleet: Fleet) -> None:
    fleet.add("shop", "skip")
    session = fleet.upgrade()
    assert (session.status, fleet.list_hosts("start"), session.screen.split()[-1]) == (0, [], "shop")


def test_a_node_without_a_known_login_is_named(fleet: Fleet) -> None:
    fleet.add("web1")
    fleet.write("web1.quirk", f"others='member nas alive approved'\n{fleet.read('web1.quirk')}")
    assert " nas" in fleet.upgrade().screen


@pytest.mark.parametrize("plan", ["../key hidden", "amd64.run/../../key public", "* public", "$(touch pwned) public"])
def test_a_hostile_node_gets_no_other_file(fleet: Fleet, plan: str) -> None:
    fleet.add("evil", plan)
    fleet.add("web1")
    assert (fleet.upgrade().status, fleet.list_hosts("start")) == (1, ["web1"])


@pytest.mark.parametrize("other", ["wesher-2.0.0-8-arm64.run", "wesher.run", "missing/wesher-2.0.0-7-amd64.deb"])
def test_a_wrong_file_is_refused_before_any_login(fleet: Fleet, other: str) -> None:
    fleet.add("web1")
    fleet.write(Path(other).name, "")
    session = fleet.upgrade(f"wesher-{RELEASE}-amd64.run", other)
    assert (session.status, len(session.screen.splitlines()), fleet.read("commands")) == (1, 1, "")


@pytest.mark.parametrize(
    ("platform", "received"),
    [("x86_64 /usr/bin/dpkg", "amd64.run"), ("aarch64 /usr/bin/dpkg", "arm64.deb"), ("aarch64 /usr/bin/rpm", "")],
)
def test_with_a_local_installer_nothing_from_the_member_runs_on_the_new_host(
    fleet: Fleet, platform: str, received: str
) -> None:
    fleet.write("db1.owner", fleet.make_key("key"))
    fleet.write("received", "")
    quirk = f"case $* in *uname*) echo {platform} ;; *'-v wesher'*) exit 12 ;; sh*) cat >>received ;; esac"
    fleet.write("web1.quirk", quirk)
    options = " ".join(f"--installer {fleet.directory}/wesher-{RELEASE}-{suffix}" for suffix in SUFFIXES)
    assert (fleet.run(f"add {options} db1 web1").status == 0, fleet.read("received")) == (bool(received), received)
    assert "--installer" not in fleet.read("commands")
