"""The public view, from the agent's allowlist to the commands of a user who may not use the control socket."""

from __future__ import annotations

import fcntl
import itertools
import json
import os
import re
import struct
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.unit.cli.status_answers import member, peer, refusal, status
from tests.unit.cli.test_hostile_answers import TRAPS, make_value
from tests.unit.command_line import Run
from wesher.admin.control import client
from wesher.admin.control.answers import NodeStatus
from wesher.admin.control.command_answers import MemberList
from wesher.admin.control.public_answers import PublicView
from wesher.agent.api.public import build_public_view
from wesher.common.host import reader
from wesher.common.ipc.public_file import STARTING, encode_view
from wesher.common.parsing.bounded_json import parse_json, to_json
from wesher.common.wording.faults import Fault

COMMANDS = (["status"], ["members"], ["ip"], ["ip", "node-b"], ["status", "--json"], ["members", "--json"])

WRITE_LOCK = struct.pack("@hhqqi4x", fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)


@pytest.fixture
def path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return where the public file belongs, and treat even root as a user who may not use the control socket."""

    def deny(_path: str) -> None:
        raise PermissionError

    monkeypatch.setattr(client, "connect_control_socket", deny)
    monkeypatch.setattr(reader, "_is_root", lambda: False)
    return tmp_path / "wgoverlay.public"


@contextmanager
def writing(path: Path, make_line: Callable[[int], bytes]) -> Iterator[None]:
    """Lock the file as the agent does, and keep writing the line for the next serial number into it."""
    is_over = threading.Event()

    def write() -> None:
        for serial in itertools.count(1):
            if is_over.wait(0.005):
                return
            os.pwrite(file.fileno(), make_line(serial), 0)

    path.write_bytes(make_line(0))
    with path.open("r+b") as file:
        fcntl.fcntl(file, fcntl.F_OFD_SETLK, WRITE_LOCK)  # this kind of lock is also visible within the process
        thread = threading.Thread(target=write)
        thread.start()
        try:
            yield
        finally:
            is_over.set()
            thread.join()


def encode(view: object) -> Callable[[int], bytes]:
    return lambda serial: encode_view(serial, json.dumps(view).encode())


def list_fields(value: Any, path: str = "") -> set[str]:
    fields = set()
    if isinstance(value, dict):
        for name, inner in value.items():
            fields |= list_fields(inner, f"{path}.{name}")
    elif isinstance(value, list):
        for item in value:
            fields |= list_fields(item, path)
    else:
        fields.add(path)
    return fields


def add_field(value: Any) -> Any:
    """Return `value` with another field in each of its objects, as a later version might have."""
    if isinstance(value, dict):
        return {name: add_field(one) for name, one in value.items()} | {"new_secret": 1}
    return [*map(add_field, value)] if isinstance(value, list) else value


def test_the_agent_publishes_exactly_the_fields_that_the_commands_declare() -> None:
    full, members = (add_field(make_value(kind, "")) for kind in (NodeStatus, MemberList))
    view = build_public_view(full, members["members"])
    assert list_fields(view) == list_fields(to_json(parse_json(json.dumps(view).encode(), PublicView)))
    private = r"key|certificate|fingerprint|endpoint|gossip_addr|local_addr|bytes"
    assert [field for field in list_fields(view) if re.search(private, field)] == []


@pytest.mark.parametrize(
    ("sent", "published"),
    [
        ("NOT_REACHED 192.0.2.1:7946", "WITHHELD"),
        ("KEY_UNUSED a1b2c3d4", "WITHHELD"),
        ("NO_ANSWER hub.example.org", "WITHHELD"),
        ("UNDECLARED 192.0.2.1", "UNKNOWN"),
        ("HOSTS_REPLACED", "HOSTS_REPLACED"),
    ],
)
def test_no_value_of_a_fault_is_published(sent: str, published: str) -> None:
    view = build_public_view(status(problems=(sent,), refused=(refusal("c", sent, sent),)), [])["status"]
    assert (view["problems"], view["refused"]) == ([published], [refusal("c", published, published)])


@pytest.mark.parametrize("text", TRAPS)
def test_no_command_prints_a_command_of_the_attacker(ask_daemon: Run, path: Path, text: str) -> None:
    """A user's command has no reader to filter its output, so it depends on the types alone."""
    with writing(path, encode(make_value(PublicView, text))):
        for command in COMMANDS:
            code, out, err = ask_daemon(*command)
            assert code == 0 or command[0] == "ip", err
            assert all(line.isascii() and line.isprintable() for line in (out + err).splitlines())
            assert re.findall(r"curl(?!\\x)", err if "--json" in command else out + err) == []


@pytest.mark.parametrize(
    "make_line",
    [
        pytest.param(lambda _: encode(build_public_view(status(), []))(0), id="a view from before the request"),
        pytest.param(lambda n: encode(build_public_view(status(), []))(n).replace(b"10.9", b"10.8"), id="half a view"),
        pytest.param(lambda _: STARTING, id="the agent is starting"),
        pytest.param(lambda n: encode_view(n, b"[" * 1000), id="deep nesting"),
        pytest.param(encode(build_public_view(status(*[peer()] * 100), [])), id="too long"),
    ],
)
def test_only_a_fresh_and_whole_view_is_shown(
    ask_daemon: Run, path: Path, monkeypatch: pytest.MonkeyPatch, make_line: Callable[[int], bytes]
) -> None:
    monkeypatch.setattr(client, "_REQUEST_TIMEOUT_S", 0.2)
    monkeypatch.setattr(client, "_MAX_ANSWER_BYTES", 10_000)
    with writing(path, make_line):
        code, out, err = ask_daemon("status")
    assert (code, out, len(err.splitlines())) == (1, "", 1)


def test_neither_a_link_nor_a_fifo_is_read(ask_daemon: Run, path: Path) -> None:
    with writing(path.with_name("the user's own"), encode(build_public_view(status(), []))):
        path.symlink_to("the user's own")
        assert ask_daemon("status")[:2] == (1, "")
    path.unlink()
    os.mkfifo(path)
    assert ask_daemon("status")[:2] == (1, "")


@pytest.mark.usefixtures("path")
def test_a_daemon_without_a_public_file_does_not_count_as_stopped(ask_daemon: Run) -> None:
    """It may be an older version, which is still running after an upgrade."""
    code, _, err = ask_daemon("status")
    assert (code, "permission denied" in err) == (1, True)


@pytest.mark.parametrize(
    ("name", "is_printed"),
    [("alive", True), ("left", True), ("refused", False), ("revoked", False), ("silent", False), ("unknown", False)],
)
def test_ip_prints_the_address_of_a_node_that_may_have_it(
    ask_daemon: Run, path: Path, name: str, is_printed: bool
) -> None:
    """Here, loopback stands in for the mesh's interface."""
    members = [
        *(member(name=state, state=state, overlay_addr="127.0.0.2") for state in ("alive", "left", "revoked")),
        member(name="refused", overlay_addr="127.0.0.2"),
        member(name="silent", overlay_addr=None),
    ]
    refused = (refusal("refused", Fault.ADDRESS_CONFLICT.encode("alive")), refusal("alive", "", "HOSTS_RESERVED"))
    with writing(path.with_name("lo.public"), encode(build_public_view(status(refused=refused), members))):
        code, out, _ = ask_daemon("ip", "--interface", "lo", name)
    assert (code, out) == ((0, "127.0.0.2\n") if is_printed else (1, ""))
