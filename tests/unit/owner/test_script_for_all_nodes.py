"""`wesher-owner apply` and `access`, and what the script remembers, with stand-ins for ssh, sudo and wesher."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass
from ipaddress import ip_address, ip_network
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

import pytest

from tests.lab.terminal import Session, run_on_terminal
from tests.unit.owner.test_script import SCRIPT
from wesher.gateway.guests import Guest
from wesher.options import parse_access_rules
from wesher.settings.audit import list_access
from wesher.text import Name

YES: Final = {r"\[y/N\] ": "y"}

PROGRAMS: Final = {
    "ssh": """
        [ "$1" != -G ] || exit 0
        while [ "$1" != -- ]; do shift; done
        [ ! -e "$2.offline" ] || { echo "ssh: connect to host $2 port 22: Connection timed out" >&2; exit 255; }
        [ ! -e "$2.unknown" ] || { echo "ssh: Could not resolve hostname $2" >&2; exit 255; }
        HOST=$2 exec sh -c "$3"
    """,
    "id": "[ -e $HOST.password ] && echo 1000 || echo 0",
    "sudo": """
        [ "$1" = -kS ] || exit 1
        read -r typed; echo "$typed" >>$HOST.heard
        [ "$typed" = "$(cat $HOST.password)" ] && shift 2 && exec "$@"
    """,
    "podman": 'HOST=$3 && shift 3 && exec "$@"',
    "wesher": """
        [ ! -e $HOST.quirk ] || . ./$HOST.quirk
        case $* in
          roster*) printf '%s\\n' "node $HOST" owners unsigned; cat $HOST.roster 2>/dev/null || true ;;
          *--check*) cmp -s - $HOST.settings || { echo 'mtu: 1420 -> 1380'; exit 4; } ;;
          set*) echo $HOST >>changed; cat >$HOST.settings ;;
        esac
    """,
}


@dataclass
class Computer:
    directory: Path

    def run(self, *words: str, answers: Mapping[str, str] = YES) -> Session:
        variables = f"PATH={self.directory}:{os.environ['PATH']}", "WESHER_OWNER_KEY=key", "HOST=laptop"
        return run_on_terminal(["env", "-C", str(self.directory), *variables, str(SCRIPT), *words], answers)

    def write(self, name: str, text: str = "") -> None:
        (self.directory / name).write_text(text)

    def pop(self, name: str) -> list[str]:
        """Return the words in a file, and empty it."""
        path = self.directory / name
        words = path.read_text().split() if path.exists() else []
        path.write_text("")
        return words


@pytest.fixture
def computer(tmp_path: Path) -> Computer:
    for name, script in PROGRAMS.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    (tmp_path / "mesh.toml").write_text("mtu")
    (tmp_path / "key.hosts").write_text("db1 db1\nweb1 web1\nweb2 web2\n")
    return Computer(tmp_path)


def test_apply_asks_once_and_a_second_run_changes_nothing(computer: Computer) -> None:
    """This computer comes last, and hosts from the command line are remembered."""
    more = "--host", "local", "--host", "shop=web1 podman exec -i shop"
    assert computer.run(*more, "apply", "--check", "mesh.toml").status == 4
    assert (computer.run("apply", "mesh.toml", answers={r"\[y/N\] ": "n"}).status, computer.pop("changed")) == (1, [])
    session = computer.run("apply", "mesh.toml")
    first, *others, last = computer.pop("changed")
    assert (session.status, len(session.asked), session.screen.count("mtu: ")) == (0, 1, 1)
    assert (first, sorted(others), last) == ("db1", ["shop", "web1", "web2"], "laptop")
    session = computer.run("apply", "mesh.toml")
    assert (session.status, session.asked, computer.pop("changed")) == (0, [], [])


@pytest.mark.parametrize("quirk", ["[ $1 != set ] || exit 1", "case $* in set*-) exit 1 ;; esac", "exit 255"])
def test_an_error_or_a_rollback_on_the_first_node_leaves_the_others_alone(computer: Computer, quirk: str) -> None:
    computer.write("db1.quirk", quirk)
    assert (computer.run("apply", "mesh.toml").status, computer.pop("changed")) == (1, [])


def test_apply_stops_and_names_a_tunnel_that_another_node_has_lost(computer: Computer) -> None:
    computer.write("web2.quirk", "[ $1 != upgrade ] || [ -s changed ] || echo upgrade tunnel web1")
    computer.write("date", "#!/bin/sh\necho >>ticks; echo $(($(wc -l <ticks) * 60))")  # a minute per call
    (computer.directory / "date").chmod(0o755)
    session = computer.run("apply", "mesh.toml")
    assert (session.status, computer.pop("changed")) == (1, ["db1"])
    assert "web2 has lost its tunnel to web1" in session.screen


def test_apply_cannot_be_forced(computer: Computer) -> None:
    """Without the rollback, one wrong rule would lock the owner out of every node."""
    assert (computer.run("apply", "--force", "mesh.toml").status, computer.pop("changed")) == (1, [])


def test_apply_changes_the_nodes_that_it_can_and_names_the_others(computer: Computer) -> None:
    computer.write("db1.offline")
    computer.write("web1.quirk", "[ $1 != set ] || { echo WESHER_MTU=1380 >&2; exit 5; }")
    computer.write("web2.roster", "member db1 failed approved -\nmember nas alive approved -\n")
    session = computer.run("apply", "mesh.toml")
    assert (session.status, computer.pop("changed")) == (1, ["web2"])
    assert re.search(r"WESHER_MTU=1380(?s:.*)left out db1;(?s:.*)known for nas\.", session.screen)
    assert computer.run("apply", "--check", "mesh.toml").status == 1


def test_a_hostile_node_can_neither_speak_for_another_nor_get_its_logins(computer: Computer) -> None:
    computer.write("evil.quirk", r"printf 'node nas\nnas:\n\033[2Jsudo password on nas: '; exit 0")
    screen = computer.run("--host", "evil", "apply", "mesh.toml").screen
    assert re.fullmatch(r"[ -~\n]*", screen)
    assert all(line.startswith("    ") for line in screen.splitlines() if "nas" in line)
    assert "nas" not in computer.pop("key.hosts")


def test_a_password_goes_only_to_the_hosts_that_are_confirmed_to_share_it(computer: Computer) -> None:
    for host, password in {"db1": "shared", "web1": "shared", "web2": "own"}.items():
        computer.write(f"{host}.password", password)
    answers = {"on db1: |on db1, web1: ": "shared", r"on web1 \(.*\): ": "", r"on web2 \(.*\): ": "own"}
    assert [len(computer.run("access", answers=answers).asked) for _ in range(2)] == [3, 2]
    assert (set(computer.pop("web1.heard")), set(computer.pop("web2.heard"))) == ({"shared"}, {"own"})

    computer.write("web1.password", "new")
    answers[r"on web1 \(.*\): "] = "new"
    computer.run("access", answers=answers)
    computer.pop("web1.heard")
    assert (computer.run("access", answers=answers).status, set(computer.pop("web1.heard"))) == (0, {"new"})


def test_a_wrong_password_stops_the_run_before_any_node_is_changed(computer: Computer) -> None:
    computer.write("web1.password", "secret")
    session = computer.run("apply", "mesh.toml", answers={**YES, "on web1: ": "typo"})
    assert (session.status, computer.pop("changed")) == (1, [])


def test_a_node_that_will_be_left_out_is_named_before_the_question(computer: Computer) -> None:
    computer.write("web1.offline")
    assert "web1" in computer.run("apply", "mesh.toml").screen.partition("[y/N]")[0]


def test_a_check_fails_for_a_node_without_a_login_unless_that_is_intended(computer: Computer) -> None:
    computer.write("db1.roster", "member nas alive approved -\nmember ci-1 alive token -\n")
    assert computer.run("apply", "mesh.toml").status == 0
    assert computer.run("apply", "--check", "mesh.toml").status == 1
    computer.write("key.hosts", "db1 db1\n#nas nas\n")
    assert computer.run("apply", "--check", "mesh.toml").status == 0


@pytest.mark.parametrize("destination", ["nas.mesh", "10.0.0.7"])
@pytest.mark.parametrize(("state", "fix"), [("alive", "why nas:22"), ("failed, kept", "why nas")])
def test_a_silent_port_is_told_from_a_node_that_is_offline(
    computer: Computer, destination: str, state: str, fix: str
) -> None:
    computer.write("hosts", "10.0.0.7\tnas.mesh\t# ! managed automatically by wesher\n")
    computer.write("grep", '#!/bin/sh\n[ "$2" != /etc/hosts ] || set -- "$1" hosts\nexec /bin/grep "$@"')
    (computer.directory / "grep").chmod(0o755)
    computer.write("laptop.quirk", f"[ $1 != members ] || printf '%s 10.0.0.7\\n' 'old revoked' 'nas {state}'")
    computer.write(f"{destination}.offline")
    screen = computer.run("--host", destination, "apply", "mesh.toml").screen
    assert re.findall("sudo wesher (.*)", screen) == [fix]
    assert ("offline" in screen, "later" in screen) == (state != "alive", False)


@pytest.mark.parametrize("failure", ["unknown", "offline"])
def test_this_computer_under_its_node_name_is_pointed_to_local(computer: Computer, failure: str) -> None:
    computer.write("laptop.quirk", "[ $1 != ip ] || echo 10.0.0.9")
    computer.write(f"laptop.{failure}")
    assert "write local" in computer.run("init", "db1", "laptop").screen


@pytest.mark.parametrize("words", ["--host web1 status", "--host web1 db1 leave", "--host web1", "status"])
def test_a_misplaced_or_missing_host_gets_one_error(computer: Computer, words: str) -> None:
    session = computer.run(*words.split())
    assert (session.status, len(session.screen.splitlines())) == (1, 1)


def test_a_node_that_is_gone_for_good_is_no_longer_asked(computer: Computer) -> None:
    computer.run("db1", "forget", "web1")
    computer.run("web2", "leave")
    assert computer.pop("key.hosts") == ["db1", "db1"]


def test_access_combines_each_nodes_rules_with_the_others_guests(computer: Computer) -> None:
    members: list[Any] = [
        SimpleNamespace(name=Name(name), state="alive", overlay_addr=ip_address(f"10.0.0.{number}"), token=None)
        for number, name in enumerate(("db1", "web1", "web2"), start=1)
    ]
    for member in members:
        member.approved = member.name.raw != "web2"

    def guest(name: str, reach: str) -> Guest:
        return Guest(name, "", ip_address("172.31.87.2"), (ip_network(reach),))

    for name, rules, guests in (
        ("db1", "web*:5432,backup,tablet:22+80", [guest("tablet", "10.0.0.1"), guest("tv", "10.0.0.1")]),
        ("web1", "", [guest("phone", "10.0.0.0/8"), guest("watch", "10.0.0.3")]),
        ("web2", "", []),
    ):
        lines = list_access(name, parse_access_rules(rules) if rules else (), members, guests)
        computer.write(f"{name}.roster", "\n".join(lines))
    session = computer.run("access")
    assert [" ".join(line.split()) for line in session.screen.splitlines()] == [
        "db1:",
        "5432 web*: web1, phone (guest of web1), web2 (not approved)",
        "all ports backup: nobody yet",
        "22+80 tablet: tablet (its own guest)",
        "web1:",
        "all ports no access rules: every node, phone (its own guest)",
        "web2:",
        "all ports no access rules: every node, phone (guest of web1), watch (guest of web1)",
    ]
    computer.write("web1.offline")
    session = computer.run("access", "db1")
    assert (session.status, "web2:" in session.screen, "guests of web1" in session.screen) == (1, False, True)


def test_a_node_cannot_hide_other_nodes_or_their_guests(computer: Computer) -> None:
    computer.write("db1.roster", "node nas\n")
    computer.write("web1.quirk", "HOST=web2")
    computer.write("web2.roster", "open\nmember nas alive approved -\n" + "guest junk web2\n" * 200)
    computer.write("web3.roster", "guest contractor web2\n")
    screen = computer.run("--host", "web3", "access").screen
    assert ("known for nas" in screen, "contractor" in screen) == (True, True)


def test_a_full_disk_makes_it_forget_no_node(computer: Computer) -> None:
    computer.write("web1.quirk", "ln -s /dev/full $(ls -td /tmp/wesher-owner.*/remembered | xargs grep -l ^unique).new")
    computer.write("key.hosts", "unique db1\nweb1 web1\n")
    assert computer.run("web1", "leave").status == 1
    assert computer.pop("key.hosts") == ["unique", "db1", "web1", "web1"]
