"""A `Host` and a real `wesher rpc --lasting`, behind scripts in place of ssh and sudo. Only the answers are made up."""

from __future__ import annotations

import os
import resource
import signal
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import pytest

import wesher
from tests.lab import until
from wesher.common.mesh_file.inventory import Inventory, Login
from wesher.common.rpc.framing import encode_header, find_frame
from wesher.common.rpc.protocol import MAX_BYTES, Done, GetHealth, Join, encode
from wesher.owner.remote import lasting
from wesher.owner.remote.connection import Connection, Target
from wesher.owner.remote.session import open_session
from wesher.owner.remote.ssh import Host, HostError, Root, TooOld, Unreachable

WESHER: Final = r"""
import os, signal, sys, time
from pathlib import Path
from wesher.admin.rpc import forking
from wesher.cli import main
from wesher.cli.internal import rpc
from wesher.common.rpc import framing, protocol

directory = Path(__file__).parent
with open(directory / "starts", "a") as starts:
    print(os.getpid(), *sys.argv[1:], file=starts)

def answer(unit, request):
    token = getattr(request, "token", "")
    with open(directory / "requests", "a") as requests:
        print(token, file=requests)
    if token == "forge":
        forged = protocol.encode(protocol.Done(warnings=("forged",)))
        os.write(2, framing.READY + framing.encode_header(0, len(forged), 0) + forged)
    elif token == "flood":
        while True:
            os.write(1, bytes(1 << 16))
    elif token == "long":
        print("x" * (1 << 20))
    elif token == "hang":
        while not (directory / "go").exists():
            time.sleep(0.05)
    elif token == "crash":
        os.kill(os.getpid(), signal.SIGKILL)
    elif token == "cut":
        os.kill(os.getppid(), signal.SIGKILL)
    return protocol.Done(warnings=(unit, token))

rpc.answer = answer
forking.ROOT = str(directory)
forking.IDLE_TIMEOUT_S = int(os.environ.get("IDLE_TIMEOUT_S", 60))
main.main()
"""

SSH: Final = """#!/bin/sh
case $* in -G* | *-Oexit*) exit ;; esac
for command; do :; done
printf 'Welcome!'
printf 'hello' >&2
exec sh -c "$command"
"""

SUDO: Final = """#!/bin/sh
shift 2
while read -r password; do
  [ "$password" = secret ] && exec "$@"
  echo 'Sorry, try again.' >&2
done
exit 1
"""


@dataclass
class Node:
    directory: Path
    host: Host

    def ask(self, token: str, timeout_s: float = 60) -> str:
        return self.host.ask(make_request(token), Done, timeout_s).warnings[1]

    def read_lines(self, name: str) -> list[str]:
        return (self.directory / name).read_text().splitlines()

    @property
    def pids(self) -> list[int]:
        return [int(line.split()[0]) for line in self.read_lines("starts")]

    def is_running(self) -> bool:
        try:
            return "zombie" not in Path(f"/proc/{self.pids[-1]}/status").read_text()
        except (FileNotFoundError, ProcessLookupError):
            return False


def make_request(token: str) -> Join:
    return Join(token=token)


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    for name, text in {"wesher": f"#!{sys.executable}\n{WESHER}", "ssh": SSH, "sudo": SUDO}.items():
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("PYTHONPATH", str(Path(wesher.__file__).parents[1]))
    host = Host("db1", Login("db1"), Connection(Target("db1"), str(tmp_path), {}))
    yield Node(tmp_path, host)
    host.connection.close()


@pytest.mark.parametrize("login", [Login("db1", instance="lab"), Login("local", wrapper=("env",))], ids=str)
def test_one_process_answers_all_requests_and_only_sudo_gets_the_password(node: Node, login: Login) -> None:
    node.host.login = login
    node.host.root = Root.PASSWORD
    node.host.password = "secret"
    for token in ("first", "long", "forge", "last"):
        assert node.host.ask(make_request(token), Done).warnings == (login.unit, token)
    assert len(node.pids) == 1


def test_a_worker_that_fails_spoils_only_its_own_request(node: Node) -> None:
    with pytest.raises(TooOld):
        node.host.ask(Done(), Done)
    with pytest.raises(HostError, match="invalid"):
        node.ask("crash")
    assert node.ask("next") == "next"
    assert len(node.pids) == 1


def test_it_has_exited_before_any_other_command_runs(node: Node) -> None:
    node.ask("first")
    assert node.host.run(["test", "-e", f"/proc/{node.pids[0]}"]).status == 1


def test_a_request_is_sent_once_whenever_the_process_goes_away(node: Node) -> None:
    node.ask("first")
    os.kill(node.pids[-1], signal.SIGKILL)
    assert node.ask("killed") == "killed"

    (node.directory / "current").symlink_to("another-release")
    assert node.ask("upgraded") == "upgraded"

    with pytest.raises(HostError):
        node.ask("cut")
    assert node.ask("last") == "last"
    assert node.read_lines("requests") == ["first", "killed", "upgraded", "cut", "last"]
    assert len(node.pids) == 4


def test_a_late_answer_is_not_taken_for_the_next_one(node: Node) -> None:
    node.ask("first")
    with pytest.raises(Unreachable, match="no answer within"):
        node.ask("hang", timeout_s=0.3)
    (node.directory / "go").touch()
    until(lambda: not node.is_running(), 5, "the process exits once its worker has")
    assert node.ask("next") == "next"


def test_endless_output_is_cut_off(node: Node) -> None:
    with pytest.raises(Unreachable, match="sends too much"):
        node.ask("flood")
    until(lambda: not node.is_running(), 5, "the process exits")


def test_a_password_that_has_stopped_working_is_named_as_the_cause(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lasting, "_READY_TIMEOUT_S", 0.1)
    node.host.root = Root.PASSWORD
    node.host.password = "former"
    with pytest.raises(HostError, match="Sorry"):
        node.ask("first")


def test_a_host_that_is_slow_to_start_still_answers(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lasting, "_READY_TIMEOUT_S", 0)
    assert [node.ask("first"), node.ask("second")] == ["first", "second"]


@pytest.mark.parametrize("sent", [b"wesher-rpc/1 Get", encode(GetHealth()), encode(make_request("long"))], ids=len)
def test_it_exits_if_the_owner_neither_sends_nor_reads(node: Node, sent: bytes) -> None:
    environment = os.environ | {"IDLE_TIMEOUT_S": "1"}
    pipe = subprocess.PIPE
    with subprocess.Popen(["wesher", "rpc", "--lasting"], 0, stdin=pipe, stdout=pipe, env=environment) as process:
        assert process.stdin
        process.stdin.write(sent)
        until(lambda: process.poll() is not None, 10, "the process exits")


def test_an_endless_request_is_refused(node: Node) -> None:
    done = subprocess.run(["wesher", "rpc", "--lasting"], input=b"x" * 2 * MAX_BYTES, capture_output=True, check=True)
    frame = find_frame(done.stdout)
    assert frame
    assert (frame.status, frame.output) == (2, b"")


def test_it_ends_with_the_session_even_on_the_users_own_master(node: Node) -> None:
    with open_session(str(node.directory / "passwords"), Inventory()) as session:
        session.hosts["db1"] = node.host
        node.ask("first")
        node.host.connection.is_shared_with_user = True
    until(lambda: not node.is_running(), 5, "the process exits")


def test_a_frame_is_only_found_once_it_is_complete() -> None:
    received = b"Welcome!" + encode_header(5, 3, 2) + b"abcde"
    assert not any(find_frame(received[:length]) for length in range(len(received)))
    assert find_frame(received) == (5, b"abc", b"de")


@pytest.mark.parametrize(("hard_limit", "hosts"), [(256, 0), (1024, 256), (4096, 500)])
def test_only_as_many_hosts_keep_their_process_as_there_are_file_descriptors(hard_limit: int, hosts: int) -> None:
    program = (
        "from wesher.owner.remote.lasting import *; print(make_room(), len([open('/dev/null') for _ in range(%d)]))"
    )
    printed = subprocess.check_output(
        [sys.executable, "-c", program % (3 * hosts)],
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_NOFILE, (256, hard_limit)),
    )
    assert int(printed.split()[0]) == hosts
