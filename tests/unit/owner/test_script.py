"""dist/wesher-owner against a hostile server, which a stand-in for ssh plays. tests/deploy has the real ssh."""

from __future__ import annotations

import base64
import os
import re
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass
from ipaddress import ip_address, ip_network
from pathlib import Path
from random import Random
from typing import Final

import pytest

from privhelper.owner import certificate_statement, is_signed, revocation_statement, token_statement
from tests.lab.terminal import SIGN, Session, run_on_terminal
from tests.unit.ssh_keys import make_ssh_key
from wesher.host.clock import format_date
from wesher.owner.fingerprint import drop_address, make_fingerprint
from wesher.owner.key import find_owner_key
from wesher.owner.mesh import encode_key
from wesher.owner.record import parse_record

SCRIPT: Final = Path(__file__).parents[3] / "dist/wesher-owner"
NET: Final = ip_network("10.0.0.0/8")
RANGE, OTHER_RANGE = ip_network("10.7.0.0/18"), ip_network("10.7.64.0/18")
KEYS: Final = [Random(seed).randbytes(32) for seed in range(4)]
DB1: Final = certificate_statement("db1", KEYS[0], KEYS[1], ip_address("10.0.0.1"))
INVITE: Final = "db1 invite --for web-*"

PASSWORDLESS_SUDO, SUDO_WITH_PASSWORD = "12", "13"  # exit statuses of the probe in `log_in`

SSH: Final = """#!/bin/sh
cd "${0%/*}"
case $* in
  -G* | *'-O exit'*) exit ;;
  *'id -u'*) exit "$(cat login)" ;;
esac
echo "$*" >>commands
case $* in *"'true'") exec cat >>heard ;; esac
cat says
cat says >&2
exec cat >>heard 3>&1
"""


@dataclass
class Server:
    directory: Path
    shell: str

    def run(self, says: str, answers: Mapping[str, str], words: str = "db1 approve") -> Session:
        (self.directory / "says").write_text(says, encoding="latin-1")
        (self.directory / "heard").write_text("")
        variables = f"PATH={self.directory}:{os.environ['PATH']}", f"WESHER_OWNER_KEY={self.directory}/key"
        command = ["env", "-u", "SSH_AUTH_SOCK", *variables, *self.shell.split(), str(SCRIPT), *words.split()]
        return run_on_terminal(command, answers)

    def read(self, name: str) -> str:
        return (self.directory / name).read_text()

    @property
    def signatures(self) -> list[bytes]:
        return [base64.b64decode(line)[-64:] for line in self.read("heard").partition("\n\n")[2].split()]


@pytest.fixture(params=["dash", "bash --posix"])
def server(tmp_path: Path, request: pytest.FixtureRequest) -> Server:
    make_ssh_key(tmp_path / "key")
    (tmp_path / "login").write_text(PASSWORDLESS_SUDO)
    (tmp_path / "ssh").write_text(SSH)
    (tmp_path / "ssh").chmod(0o755)
    return Server(tmp_path, request.param)


def ask(*statements: bytes) -> str:
    return " ".join(("sign", str(NET), *(one.hex() for one in statements))) + "\n"


def test_what_is_shown_is_what_is_signed_and_recorded(server: Server) -> None:
    name, address = "$(reboot)`%s\\n'\"", ip_address("fd00:1:2:3:4:5:6:ff07")
    statements = [
        DB1,
        certificate_statement(name, KEYS[2], KEYS[3], address),
        revocation_statement(KEYS[1]),
    ]
    session = server.run(ask(*statements), {SIGN: "y"})
    first, second, third, fourth = map(encode_key, KEYS)
    assert session.screen.splitlines()[:5] == [
        "db1 asks you to sign the following for the mesh 10.0.0.0/8:",
        f"  approve db1 at 10.0.0.1, key {first}{second}",
        f"  approve {name} at {address}, key {third}{fourth}",
        f"  revoke a key that is not in your record, key {second}",
        "Sign these 3 statements? [y/N] y",
    ]
    owner = find_owner_key(f"{server.directory}/key").public_key
    assert all(is_signed((owner,), NET, *pair) for pair in zip(statements, server.signatures, strict=True))
    session = server.run(ask(token_statement(KEYS[3], "web-", RANGE)), {SIGN: "y"}, INVITE)
    assert f"  allow anyone with this token to join as any web-* in {RANGE}, key {fourth}\nSign" in session.screen
    record = parse_record(server.read("key.signed"))
    assert (record.names, record.revoked) == ({first: "db1", third: name, fourth: "web-*"}, {second})
    assert record.keys == {ip_address("10.0.0.1"): first, address: third}
    assert record.ranges == {fourth: RANGE}


@pytest.mark.parametrize("expires_at", [1, 5_183_999, 5_184_000, 230_000_000, 2_529_705_600, 2**32 - 1])
def test_the_prompt_shows_when_a_token_expires(server: Server, expires_at: int) -> None:
    """The times lie around a leap day, and around the one that 2100 lacks."""
    screen = server.run(ask(token_statement(KEYS[3], "web-", RANGE, expires_at)), {SIGN: "y"}, INVITE).screen
    assert f"web-* in {RANGE} until {format_date(expires_at)}, key" in screen
    assert parse_record(server.read("key.signed")).ranges == {encode_key(KEYS[3]): RANGE}


def test_the_record_names_a_revoked_key_and_exposes_a_double(server: Server) -> None:
    server.run(ask(DB1), {SIGN: "y"})
    server.run(ask(token_statement(KEYS[3], "web-", RANGE)), {SIGN: "y"}, INVITE)
    for statement, line in {
        revocation_statement(KEYS[0]): "  revoke db1, key",
        revocation_statement(KEYS[3]): "  revoke one token for web-* and its nodes, key",
        certificate_statement("web1", KEYS[0], KEYS[1], ip_address("10.0.0.2")): "approved this key for db1\n",
        certificate_statement("db2", KEYS[0], KEYS[2], ip_address("10.0.0.1")): "the second half is correct\n",
        certificate_statement("DB1", KEYS[2], KEYS[1], ip_address("10.0.0.2")): "a different key for this name\n",
        certificate_statement("web1", KEYS[2], KEYS[1], ip_address("10.0.0.1")): "approved this address for db1\n",
        certificate_statement("Web-1", KEYS[2], KEYS[1], ip_address("10.0.0.2")): "token for web-* could impersonate",
    }.items():
        assert line in server.run(ask(statement), {SIGN: "n"}).screen
    for prefix, warnings in {
        "D": ["this token could impersonate db1"],
        "db1.": ["this token could impersonate db1"],
        "db2": [],
        "web-": [],
        "w": ["this token could impersonate web-*"],
        "web-eu-": ["anyone with the token for web-* could impersonate web-eu-*"],
    }.items():
        screen = server.run(
            ask(token_statement(KEYS[2], prefix, RANGE if prefix == "web-" else OTHER_RANGE)), {SIGN: "n"}, INVITE
        ).screen
        assert re.findall("WARNING: (.*)", screen) == warnings


def test_only_the_node_with_the_typed_fingerprint_can_be_approved(server: Server) -> None:
    """The owner is not even asked about anything else."""
    address = ip_address("10.0.0.3")
    fingerprint = make_fingerprint("web3", KEYS[2], KEYS[3], address)
    wanted = certificate_statement("web3", KEYS[2], KEYS[3], address)
    elsewhere = certificate_statement("web3", KEYS[2], KEYS[3], ip_address("fd00::4"))
    other_key = certificate_statement("web3", KEYS[2], KEYS[1], address)
    full_key = encode_key(KEYS[2]) + encode_key(KEYS[3])
    server.run(ask(DB1), {SIGN: "y"})
    for words, statements in (
        (f"web3 {fingerprint}", [other_key]),
        (f"web3 {fingerprint}", [certificate_statement("web3", KEYS[1], KEYS[3], address)]),
        (f"web3 {fingerprint}", [elsewhere]),
        (f"web3 {fingerprint}", [wanted, other_key]),
        (f"web3 {fingerprint}", [wanted, revocation_statement(KEYS[0])]),
        (f"web3 {fingerprint}", [revocation_statement(KEYS[1])]),
        (f"web4 {fingerprint}", [wanted]),
        (f"web3 {drop_address(fingerprint)} {address}", [elsewhere]),
        (f"web3 {fingerprint[:19]}", [wanted]),
        (f"--wait 5 --yes -- web3 {drop_address(fingerprint)}", [other_key]),
        (f"web3 {full_key}", [other_key]),
        ("web3", [wanted]),
    ):
        session = server.run(ask(*statements), {SIGN: "y"}, f"db1 approve {words}")
        assert (session.status, session.asked, server.signatures) == (1, [], []), (words, statements)
    for words, statements in (
        (f"web3 {fingerprint}", [wanted]),
        (f"--wait 5 web3 --yes {fingerprint.upper()}", [revocation_statement(KEYS[1]), wanted]),
        (f"web3 {drop_address(fingerprint)} fd00::4", [elsewhere]),
        (f"web3 {full_key}", [wanted]),
    ):
        server.run(ask(*statements), {SIGN: "y"}, f"db1 approve {words}")
        assert len(server.signatures) == len(statements), words


@pytest.mark.guards("F-171")
@pytest.mark.parametrize(
    ("net", "recorded", "asked", "warnings"),
    [
        ("10.0.0.0/8", "web-* 10.7.0.0/18", "10.7.64.0/18", []),
        ("10.0.0.0/8", "web-* 10.7.0.0/18", "10.7.0.0/18", ["take the traffic of web-*"]),
        ("10.0.0.0/8", "web-* 10.7.0.0/18", "10.7.63.255/32", ["take the traffic of web-*"]),
        ("10.0.0.0/8", "web-* 10.7.63.128/25", "10.7.0.0/18", ["take the traffic of web-*"]),
        ("10.0.0.0/8", "CI-* 10.7.0.0/18", "10.7.0.0/18", []),
        ("10.0.0.0/8", "ci-* 10.7.0.0/18", "10.7.64.0/18", ["different range: 10.7.0.0/18"]),
        ("10.0.0.0/8", "db1 10.7.1.2", "10.7.0.0/18", ["the address of db1"]),
        ("10.0.0.0/8", "web-*", "10.7.0.0/17", ["larger"]),
        ("10.0.0.0/24", "web-* 10.0.0.0/27", "10.0.0.128/25", ["larger"]),
        ("10.0.0.0/24", "web-* 10.0.0.0/27", "10.0.0.0/23", ["not inside", "take the traffic of web-*"]),
        ("fd00::/64", "web-* fd00::1:0:4000/114", "fd00::1:0:8000/114", []),
        ("fd00::/64", "web-* fd00::1:0:4000/114", "fd00::1:0:7f00/120", ["take the traffic of web-*"]),
        ("fd00::/64", "web-* fd00:0:0:0:0:1:0:4000/114", "fd00::1:0:4000/114", ["take the traffic of web-*"]),
        ("fd00::/64", "web-* fd00::/114", "fd00::/113", ["larger", "take the traffic of web-*"]),
    ],
)
def test_a_range_that_reaches_beyond_its_prefix_gets_a_warning(
    server: Server, net: str, recorded: str, asked: str, warnings: list[str]
) -> None:
    (server.directory / "key.signed").write_text(f"signed {recorded} {encode_key(KEYS[0])}\n")
    request = f"sign {net} {token_statement(KEYS[1], 'ci-', ip_network(asked)).hex()}\n"
    screen = server.run(request, {SIGN: "n"}, INVITE).screen
    assert [*map(ip_network, re.findall(r"ci-\* in (\S+),", screen))] == [ip_network(asked)]
    found = re.findall("WARNING: (.*)", screen)
    assert len(found) == len(warnings), found
    assert all(part in line for part, line in zip(warnings, found, strict=True)), found


def test_the_range_of_a_revoked_token_gets_a_warning_too(server: Server) -> None:
    """The server may have kept the revocation to itself."""
    key = encode_key(KEYS[0])
    (server.directory / "key.signed").write_text(f"signed web-* {RANGE} {key}\nrevoked {key}\n")
    for prefix, count in (("ci-", 1), ("web-", 0)):
        screen = server.run(ask(token_statement(KEYS[1], prefix, RANGE)), {SIGN: "n"}, INVITE).screen
        assert screen.count("WARNING") == count


def test_a_command_gets_only_the_kinds_of_statements_that_it_needs(server: Server) -> None:
    token, revocation = token_statement(KEYS[3], "web-", RANGE), revocation_statement(KEYS[0])
    for words, refused in {"db1 approve": [token], "db1 revoke web1": [DB1, token], INVITE: [DB1, revocation]}.items():
        for statement in refused:
            assert "invalid or suspicious signing request" in server.run(ask(statement), {SIGN: "y"}, words).screen


@pytest.mark.parametrize("answer", ["n", "", "\x04"])
def test_no_changes_nothing(server: Server, answer: str) -> None:
    session = server.run(ask(DB1), {SIGN: answer})
    assert (session.status, server.signatures, server.read("key.signed")) == (1, [], "")


def test_a_request_that_cannot_be_shown_in_full_is_refused(server: Server) -> None:
    for request in (
        ask(DB1, DB1 + b"x"),
        ask(DB1[:-1]),
        ask(DB1.replace(b"db1", b"d\x1b1")),
        ask(DB1.replace(b"db1", b"d 1")),
        ask(DB1.replace(b"db1", b"db*")),
        ask(certificate_statement(encode_key(KEYS[2]), KEYS[0], KEYS[1], ip_address("10.0.0.1"))),
        ask(b"\x01\x00" + DB1[5:]),
        ask(revocation_statement(KEYS[0]) + b"x"),
        ask(token_statement(KEYS[0], "", RANGE)),
        ask(token_statement(KEYS[0], "web\n", RANGE)),
        ask(token_statement(KEYS[0], "web-", RANGE)[:-1]),
        ask(token_statement(KEYS[0], "web-", RANGE)[:-5]),
        ask(token_statement(KEYS[0], "web-", RANGE)[:-5] + bytes([33, 10, 7, 0, 0])),
        ask(b"\x03" + KEYS[0]),
        ask(DB1).replace("\n", "0\n"),
        ask(DB1).replace(str(NET), "$(id)/8"),
        f"sign {NET}\n",
    ):
        session = server.run(request, {SIGN: "y"}, INVITE if request.startswith(f"sign {NET} 05") else "db1 approve")
        assert (session.status, session.asked, server.signatures) == (1, [], []), request
        assert "invalid or suspicious signing request" in session.screen


def test_the_server_can_neither_speak_before_the_question_nor_ask_twice(server: Server) -> None:
    """It would show a harmless question of its own, and let the answer fall on the real one."""
    noise = "\x1b[2J\x9b2J\r\x07\x08revoke web1\n"
    session = server.run(f"{noise}{ask(DB1)}{ask(revocation_statement(KEYS[0]))}{noise}", {SIGN: "y"})
    assert session.screen.startswith("db1 asks you to sign")
    assert (len(session.asked), len(server.signatures)) == (1, 1)
    assert re.fullmatch(r"[ -~\n]*", session.screen)


def test_a_command_that_needs_no_signature_gets_none(server: Server) -> None:
    session = server.run(f"\x1b[2J{ask(DB1)}", {SIGN: "y"}, "db1 why it's;$x")
    assert (session.status, session.asked, server.read("heard"), "\x1b" in session.screen) == (0, [], "", False)
    assert server.read("commands").startswith("-a ")
    assert server.read("commands").endswith(" -- db1 sudo -n 'wesher' 'why' 'it'\\''s;$x'\n")


def test_each_host_gets_only_the_password_that_was_typed_for_it(server: Server) -> None:
    (server.directory / "login").write_text(SUDO_WITH_PASSWORD)
    session = server.run("", {"on db1: ": "first", r"on web1 \(.*\): ": "second"}, "add db1 web1")
    assert server.read("heard").split() == ["first", "second", "first", "first"]
    assert not re.search("first|second", session.screen + server.read("commands"))


@pytest.mark.parametrize(("listed", "expected"), [("", "no"), ("db10,db2", "no"), ("db2,db1", "yes")])
def test_only_a_listed_host_may_write_its_own_login_prompts(
    server: Server, monkeypatch: pytest.MonkeyPatch, listed: str, expected: str
) -> None:
    monkeypatch.setenv("WESHER_OWNER_PROMPTS", listed)
    server.run("", {}, "db1 status")
    options = server.read("commands").partition(" -- ")[0].split()
    settings = subprocess.check_output(["ssh", "-GF", "/dev/null", *options, "db1"], text=True, timeout=60).splitlines()
    assert {f"kbdinteractiveauthentication {expected}", "passwordauthentication yes"} <= set(settings)


@pytest.mark.guards("F-120")
@pytest.mark.parametrize("words", ["db1 status", "db1 approve"])
def test_a_server_cannot_leave_a_prompt_on_the_screen(server: Server, words: str) -> None:
    screen = server.run(f"{ask(DB1)}Enter passphrase: ", {SIGN: "y"}, words).screen
    assert screen.count("Enter passphrase: \n") == screen.count("Enter passphrase: ") == 2


@pytest.mark.guards("F-120")
def test_what_was_typed_before_a_question_does_not_answer_it(server: Server) -> None:
    """The stand-in waits for a first line, so the second is pending by the time of the question."""
    trap = "'id -u'*) printf 'fake? ' >/dev/tty; read -r _ </dev/tty;"
    (server.directory / "ssh").write_text(SSH.replace("'id -u'*)", trap))
    session = server.run(ask(DB1), {r"fake\? ": "\ny", SIGN: "n"})
    assert (session.status, server.signatures) == (1, [])
    (server.directory / "login").write_text(SUDO_WITH_PASSWORD)
    server.run("", {r"fake\? ": "\npassphrase", "on db1: ": "password"}, "db1 status")
    assert server.read("heard").split() == ["password", "password"]


def test_two_names_for_one_address_share_no_connection(server: Server) -> None:
    (server.directory / "login").write_text(SUDO_WITH_PASSWORD)
    server.run("", {"sudo password .*: ": "secret"}, "add db1 web1")
    sockets = set(re.findall(r"ControlPath=(\S+) .* -- (\w+)", server.read("commands")))
    assert len(sockets) == len(dict(sockets)) == 2


@pytest.mark.guards("F-121")
def test_the_last_word_on_a_token_is_how_to_pin_its_owner(server: Server) -> None:
    screen = server.run(ask(token_statement(KEYS[3], "web-", RANGE)), {SIGN: "y"}, INVITE).screen
    assert screen.endswith(f"wesher join --owner {server.read('key.pub').split()[1]}\n")
