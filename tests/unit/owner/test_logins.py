"""Logins and passwords (defences 3 to 8). tests/deploy/test_owner_logins.py has the real ssh and sudo."""

from __future__ import annotations

import os
import subprocess
import threading
import time
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from tests.unit.owner.desk import Desk
from tests.unit.owner.fake_hosts import OK, TIMED_OUT, FakeHost
from wesher.common.admission.encoding import encode_key
from wesher.common.rpc.protocol import Facts
from wesher.common.wording.text import Name
from wesher.owner.local import this_node
from wesher.owner.process import Outcome, Unresponsive
from wesher.owner.remote.connection import Target, find_jump_host

REFUSED = Outcome(255, b"", "ssh: connect to host db1 port 22: Connection refused")
DROPPED = Outcome(255, b"", "kex_exchange_identification: read: Connection reset by peer")


def own_with_passwords(desk: Desk, **passwords: str) -> list[FakeHost]:
    hosts = desk.own(*passwords)
    for host in hosts:
        host.root, host.password = 13, passwords[host.name]
    return hosts


def list_passwords(host: FakeHost) -> set[bytes]:
    return {data.partition(b"\n")[0] for data in host.received if data.startswith(b"pw")}


def test_nothing_is_forwarded_and_only_a_listed_host_may_prompt(desk: Desk, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WESHER_OWNER_PROMPTS", "db2")
    desk.own("db1", "db2")
    logins = [(words, options) for words, options in desk.network.calls if not {"-G", "-Oexit"} & {*words}]
    for words, options in logins:
        assert {"-a", "-x", "-oClearAllForwardings=yes", "-oRemoteCommand=none"} <= {*words}
        assert f"-oKbdInteractiveAuthentication={'yes' if 'db2' in words else 'no'}" in words
        if options.get("may_ask"):
            assert words[-1] == "db2"
        else:
            assert ("-oBatchMode=yes" in words, options["variables"]["SSH_ASKPASS"]) == (True, "false")


def test_eight_logins_at_a_time_pass_a_proxy_each_with_a_socket_that_is_closed_after_an_interruption(
    desk: Desk,
) -> None:
    hosts, room, crowded = desk.own(*(f"db{number}" for number in range(12))), threading.Semaphore(8), []

    def log_in() -> None:
        crowded.append(not room.acquire(blocking=False))
        time.sleep(0.02)
        room.release()

    def interrupt() -> None:
        raise KeyboardInterrupt

    for host in hosts:
        host.faults["probe"] = log_in
        desk.network.configurations[host.name] = "proxycommand ssh bastion nc %h %p\n"
    desk.append('["*"]\nmtu = 1380')
    desk.network.calls.clear()
    desk.on_question = interrupt
    assert (desk.run("apply").status, crowded) == (130, [False] * 12)
    closed = {words[1] for words, _ in desk.network.calls if "-Oexit" in words}
    assert (len(closed), Path(closed.pop().partition("=")[2]).parent.exists()) == (12, False)


@pytest.mark.parametrize("route", ["", "proxyjump bastion\n"], ids=["direct", "through a jump host"])
def test_more_than_ten_logins_run_at_once_if_no_sshd_gets_more_than_one(desk: Desk, route: str) -> None:
    hosts = desk.own(*(f"db{number}" for number in range(12)))
    desk.add_host("bastion", is_joined=False)
    everybody = threading.Barrier(len(hosts), timeout=30)

    def log_in() -> None:
        everybody.wait()

    for host in hosts:
        host.faults["probe"] = log_in
        desk.network.configurations[host.name] = route
    desk.succeed("plan")


def test_every_word_arrives_as_it_was_typed(desk: Desk) -> None:
    (db1,) = desk.own("db1")
    desk.succeed("""run db1 why "a'; $(id)" --json""")
    assert db1.log[-1] == "wesher why a'; $(id) --json"


@pytest.mark.parametrize("word", ["-oProxyCommand=id", "db1=-v", "a@-v", "db1=$(id)", "db1=a b", "192.0.2.7", "*=db1"])
def test_a_host_that_could_be_an_option_or_a_command_is_refused(desk: Desk, word: str) -> None:
    assert (desk.run(f"init -- '{word}'").status, desk.network.calls, desk.file.exists()) == (1, [], False)


@pytest.mark.parametrize("probe", [OK, Outcome(1, b"", ""), Outcome(13, b"", "sudo: you must have a tty")])
def test_a_login_that_cannot_work_asks_for_no_password(desk: Desk, probe: Outcome) -> None:
    desk.own("db1")[0].faults["probe"] = lambda: probe
    done = desk.run("run db1 version")
    assert (done.status, done.asked) == (1, [])


def test_a_password_goes_only_to_the_hosts_that_are_confirmed_to_share_it(desk: Desk) -> None:
    db1, db2, web1 = own_with_passwords(desk, db1="pw1", db2="pw1", web1="pw2")
    desk.passwords = ["pw1", "", "pw2"]
    assert len(desk.succeed("plan").asked) == 3
    desk.passwords = ["pw1", "pw2"]
    assert "db1, db2" in desk.succeed("plan").asked[0]
    assert [*map(list_passwords, (db1, db2, web1))] == [{b"pw1"}, {b"pw1"}, {b"pw2"}]
    assert not any(b"pw1" in path.read_bytes() for path in desk.directory.glob("*.[st]*"))
    assert "pw1" not in repr(desk.network.calls)


def test_a_wrong_password_stops_everything_except_a_revocation(desk: Desk) -> None:
    db1, db2, web1 = own_with_passwords(desk, db1="pw1", db2="pw2", web1="pw3")
    desk.append('["*"]\nmtu = 1380')
    desk.passwords = ["pw1", "typo"]
    assert (desk.run("apply").status, desk.network.list_hosts_that_ran("Apply")) == (1, [])
    desk.passwords = ["typo", "pw2"]
    desk.succeed("revoke web1")
    assert (desk.is_revoked(web1.key, db1), desk.is_revoked(web1.key, db2), list_passwords(web1)) == (
        False,
        True,
        set(),
    )


def test_a_host_cannot_get_what_is_meant_for_another_name(desk: Desk) -> None:
    db1, web1 = desk.own("db1", "web1")
    web1.lie = lambda answer: replace(answer, name=Name("db1")) if isinstance(answer, Facts) else answer
    desk.append('["db*"]\nmtu = 1380')
    assert (desk.run("apply").status, desk.run("add web1").status) == (1, 1)
    assert (b"1380" in b"".join(web1.received), "WESHER_MTU" in db1.settings) == (False, False)


def test_a_revoked_node_loses_its_login_even_if_a_commit_brings_it_back(desk: Desk) -> None:
    desk.own("db1", "web1")
    before = desk.file.read_text()
    desk.succeed("revoke web1")
    assert "web1" not in desk.succeed("status").out
    desk.file.write_text(before)
    assert (desk.run("status").status, desk.network.log) == (1, [])


def test_local_is_only_this_computers_own_node(desk: Desk) -> None:
    desk.add_host("local", hostname="laptop")
    desk.own("db1", "local")
    desk.append('[bob]\nssh = "local"\nmtu = 1380')
    desk.succeed("trust")
    desk.succeed("apply")
    assert "WESHER_MTU" not in desk.network.hosts["local"].settings


@pytest.mark.parametrize(
    ("state", "fix"), [("alive", "why db1:22"), ("failed", "db1=ADDRESS"), ("revoked", "release-name db1")]
)
def test_a_silent_port_is_told_from_a_node_that_is_offline_or_rebuilt(
    desk: Desk, monkeypatch: pytest.MonkeyPatch, state: str, fix: str
) -> None:
    desk.own("db1")[0].faults["probe"] = lambda: Outcome(
        255, b"", "ssh: connect to host db1 port 22: Connection timed out"
    )
    (hosts := desk.directory / "hosts").write_text("10.70.0.5\tdb1\t# ! managed automatically by wesher\n")
    monkeypatch.setattr(this_node, "HOSTS_FILE", str(hosts))
    monkeypatch.setattr(
        this_node, "_list_members", lambda: [{"name": "db1", "state": state, "overlay_addr": "10.70.0.5"}]
    )
    assert fix in desk.run("add db1").screen


@pytest.mark.parametrize("is_listed", [False, True])
def test_a_proxy_command_gets_the_terminal_only_on_request(
    desk: Desk, monkeypatch: pytest.MonkeyPatch, is_listed: bool
) -> None:
    monkeypatch.setenv("WESHER_OWNER_PROMPTS", "db1" if is_listed else "")
    desk.own("db1")[0].faults["probe"] = lambda: Outcome(255, b"", "web1: Permission denied (keyboard-interactive).")
    desk.network.configurations["db1"] = "hostname db1\nproxycommand ssh web1 nc %h %p\n"
    desk.run("status")
    assert any(options.get("may_ask") for _, options in desk.network.calls) == is_listed


def test_a_node_that_is_revoked_by_its_key_gets_no_password(desk: Desk) -> None:
    db1, web1 = own_with_passwords(desk, db1="pw1", web1="pw1")
    desk.passwords = ["pw1", ""]
    desk.succeed(f"revoke {encode_key(web1.key)}")
    assert (desk.is_revoked(web1.key, db1), list_passwords(web1)) == (True, set())


def test_ssh_never_has_both_the_terminal_and_a_jump_host(desk: Desk) -> None:
    """A node reports an address for which the user's configuration has a jump host."""
    (db1,) = desk.own("db1")
    refusals = [Outcome(255, b"", "")]
    db1.faults["probe"] = lambda: refusals.pop() if refusals else None
    db1.ssh_connection = f"10.70.0.1 4000 {db1.address} 22"
    desk.succeed("rename db1 gate1")

    words = next(words for words, how in desk.network.calls if how.get("may_ask") and "-oHostName" in words[1])
    words = [word for word in words if not word.startswith("-E")]  # its directory is gone
    config = desk.directory / "config"
    config.write_text("ProxyJump db1\n")
    listed = subprocess.run(["ssh", "-GF", config, *words[1:]], capture_output=True, text=True, check=True).stdout
    assert "proxyjump" not in listed


@pytest.mark.parametrize("word", ["shop1", "'web-*'"])
def test_a_node_that_is_revoked_by_another_name_gets_no_password(desk: Desk, word: str) -> None:
    db1, web1 = own_with_passwords(desk, db1="pw1", web1="pw1")
    desk.passwords = ["pw1", ""]
    if word == "shop1":
        web1.faults["ChangeIdentity"] = lambda: TIMED_OUT
        assert desk.run("rename web1 shop1").status == 1
    else:
        desk.succeed("invite --for 'web-*'")
        desk.file.write_text(desk.file.read_text().replace("[web1]", "[web-1]"))
        desk.succeed("trust")
    desk.passwords, web1.received = ["pw1"], []
    done = desk.succeed(f"revoke {word}")
    assert (web1.received, "web1" in done.asked[0], "web1" in desk.file.read_text()) == ([], False, False)
    assert db1.verify(db1.owners).revoked


def test_revoking_a_name_that_may_stand_for_any_login_gets_a_warning(desk: Desk) -> None:
    desk.own("db1", "web1", "web2")
    desk.succeed("rename web1 shop1")
    desk.file.write_text(desk.file.read_text().replace("[shop1]", "[web1]"))
    desk.succeed("trust")
    os.unlink(f"{desk.key.path}.signed")  # as if a colleague had renamed it
    assert ["sudo password" in desk.succeed(f"revoke {name}").screen for name in ("shop1", "web2")] == [True, False]


@pytest.mark.parametrize(
    "refusal", ["sudo: I'm sorry bob. I'm afraid I can't do that", "sudo: account validation failure"]
)
def test_only_a_wrong_password_is_called_wrong(desk: Desk, refusal: str) -> None:
    own_with_passwords(desk, db1="pw1")[0].faults["true"] = lambda: Outcome(1, b"", refusal)
    desk.passwords = ["pw1"]
    done = desk.run("run db1 version")
    assert (done.status, refusal in done.screen, "password" in done.screen) == (1, True, False)


@pytest.mark.parametrize(
    ("line", "target"),
    [
        ("proxyjump %r@[2001:db8::1]:2222", Target("2001:db8::1", ("-lanna", "-p2222"))),
        ("proxyjump one,two,three", Target("three", ("-oProxyJump=one,two",))),
        ("proxyjump gate.%h", None),
        ("proxycommand ssh -qA -i ~/key -W '[%h]:%p' bob@gate", Target("bob@gate", ("-i", "~/key"))),
        ("proxycommand ssh gate -W %h:%p", Target("gate")),
        ("proxycommand ssh gate -W %h:2222", None),
        ("proxycommand ssh -W %h:%p $GATE", None),
    ],
)
def test_a_proxy_is_only_replaced_if_it_is_a_plain_jump(line: str, target: Target | None) -> None:
    key, _, value = line.partition(" ")
    assert find_jump_host({"user": "anna", key: value}) == target


@pytest.mark.parametrize("is_up", [True, False])
def test_a_jump_host_gets_one_login_for_all_its_nodes(desk: Desk, is_up: bool) -> None:
    for host in desk.own(*(f"db{number}" for number in range(10))):
        desk.network.configurations[host.name] = "proxyjump gate\n"
    if is_up:
        desk.add_new_host("gate")
    desk.has_terminal = False
    assert (desk.run("run '*' version").status == 0) == is_up
    expected = [False, True] if is_up else [False]
    assert ["-Oexit" in words for words, _ in desk.network.calls if words[-1] == "gate"] == expected


@pytest.mark.parametrize("refusal", [REFUSED, DROPPED])
def test_logins_that_are_turned_away_are_repeated_as_long_as_waiting_helps(desk: Desk, refusal: Outcome) -> None:
    for host, pauses in zip(desk.own("db1", "db2", "db3", "dead"), (0, 1, 2, 9), strict=True):
        host.faults["probe"] = partial(lambda needed: refusal if len(desk.pauses_s) < needed else None, pauses)
    assert desk.run("run '*' version").status == 1
    assert sorted(desk.network.list_hosts_that_ran("wesher version")) == ["db1", "db2", "db3"]


def test_a_revocation_does_not_wait_for_a_node_that_refuses_the_login(desk: Desk) -> None:
    db1, db2, web1 = desk.own("db1", "db2", "web1")
    db2.faults["probe"] = lambda: REFUSED
    desk.succeed("revoke web1")
    assert (desk.is_revoked(web1.key, db1), desk.pauses_s) == (True, [])


def test_polling_does_not_prolong_a_rate_limit(desk: Desk) -> None:
    (db1,) = desk.own("db1")
    db1.ssh_connection = f"10.70.0.1 4000 {db1.address} 22"
    db1.faults["GetIdentity"] = lambda: REFUSED if "ChangeIdentity" in db1.log else None
    desk.run("rename db1 gate1")
    assert db1.log[db1.log.index("ChangeIdentity") :].count("GetIdentity") == 1


def test_a_login_that_never_ends_gets_the_fix_for_one_that_waits_for_the_user(desk: Desk) -> None:
    def stall() -> None:
        raise Unresponsive("no answer within 120 s")

    desk.own("db1")[0].faults["probe"] = stall
    assert "WESHER_OWNER_PROMPTS=db1" in desk.run("run db1 version").screen
