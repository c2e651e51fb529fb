"""Commands believe a helper's settings file only while that helper lives, and only if nobody else can write it."""

from __future__ import annotations

import fcntl
import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from wesher.common.host import files
from wesher.common.service import running_helper
from wesher.common.service.running_helper import find_helper, list_hosts_files, parse_service, publish_settings

HELPER = """
import json, os, sys
from wesher.common.service import running_helper
running_helper.SETTINGS_DIRECTORY = sys.argv[1]
running_helper.publish_settings("wg0", json.loads(sys.argv[2]), sys.argv[3] or None)
os.execvp("sh", ["sh", "-c", "echo; exec cat"])
"""

Start = Callable[..., subprocess.Popen[bytes]]


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    path = tmp_path / "wesher-priv" / "settings"
    monkeypatch.setattr(running_helper, "SETTINGS_DIRECTORY", str(path))
    return path


@pytest.fixture
def start(directory: Path) -> Iterator[Start]:
    """Return a function that starts a process which publishes settings and then execs, as the launcher does."""
    with ExitStack() as stack:

        def start_helper(settings: dict[str, str], hosts_file: str = "") -> subprocess.Popen[bytes]:
            command = [sys.executable, "-c", HELPER, str(directory), json.dumps(settings), hosts_file]
            process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            assert process.stdout is not None
            assert process.stdout.readline() == b"\n"
            return process

        yield start_helper


def kill(process: subprocess.Popen[bytes]) -> None:
    process.kill()
    process.wait()


def test_the_settings_count_only_while_their_helper_lives(start: Start) -> None:
    process = start({"mtu": "1400"})
    helper = find_helper("wg0")
    assert helper is not None
    assert (helper.pid, helper.settings["mtu"]) == (process.pid, "1400")
    assert find_helper("wg1") is None
    kill(process)
    assert find_helper("wg0") is None


def test_a_readers_lock_neither_revives_a_stale_file_nor_blocks_the_next_helper(start: Start, directory: Path) -> None:
    kill(start({}))
    (path,) = directory.iterdir()
    with path.open("rb") as file:
        # Unlike a POSIX lock, this kind is visible to the process that holds it.
        fcntl.fcntl(file, fcntl.F_OFD_SETLK, files._FLOCK.pack(fcntl.F_RDLCK, os.SEEK_SET, 0, 0, 0))
        assert find_helper("wg0") is None
        start({})
        assert find_helper("wg0") is not None


@pytest.mark.parametrize("mode", [0o775, 0o757, 0o1777])
def test_a_directory_that_others_can_write_is_not_trusted(start: Start, directory: Path, mode: int) -> None:
    start({}, "/etc/hosts.mesh")
    directory.chmod(mode)
    assert (find_helper("wg0"), list_hosts_files("wg0")) == (None, ())


@pytest.mark.root
def test_on_a_shared_volume_another_users_directory_is_not_trusted(start: Start, directory: Path) -> None:
    start({})
    os.chown(directory, 61009, 61009)
    assert find_helper("wg0") is not None
    directory.parent.chmod(0o1777)
    assert find_helper("wg0") is None


def test_another_helper_cannot_speak_for_an_instance(start: Start, directory: Path) -> None:
    start({})
    directory.with_name("settings@wg0").mkdir()
    assert find_helper("wg0") is None


@pytest.mark.parametrize(
    "settings", [{"address": "$(reboot)"}, {"public-key": "a; reboot"}, {"key-file": "/a\nreboot"}, {"mtu": 1400}]
)
def test_not_even_a_helper_gets_shell_text_into_a_command(start: Start, settings: dict[str, str]) -> None:
    start(settings)
    assert find_helper("wg0") is None


def test_a_helper_cannot_name_a_path_as_its_interface(start: Start) -> None:
    """When the interface changes, root renames the files that are called after it."""
    start({"interface": "../../../etc/ssl/private/server"})
    assert find_helper("wg0") is None


def test_hosts_files_are_remembered_beyond_their_helpers(start: Start) -> None:
    for hosts_file in ("/etc/hosts.a", "/etc/hosts.b", ""):
        kill(start({}, hosts_file))
    assert list_hosts_files("wg0") == ("/etc/hosts.a", "/etc/hosts.b")


def test_the_files_of_other_network_namespaces_are_ignored_and_removed_once_stale(
    start: Start, directory: Path
) -> None:
    for name, is_killed in (("net1-wg0.json", False), ("net2-wg0.json", True)):
        process = start({})
        Path(running_helper._locate("wg0")).rename(directory / name)
        if is_killed:
            kill(process)
    assert find_helper("wg0") is None
    start({})
    assert [path.name for path in directory.glob("net?-*")] == ["net1-wg0.json"]


def test_a_helper_that_cannot_write_the_file_only_warns(directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
    directory.parent.write_text("")
    publish_settings("wg0", {}, None)
    assert f"cannot write to {directory}" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("cgroup", "service"),
    [
        ("0::/system.slice/wesher-privhelper.service\n", "wesher-privhelper"),
        ("0::/system.slice/system-wesher.slice/wesher-privhelper@lab.service\n", "wesher-privhelper@lab"),
        ("0::/user.slice/user-0.slice/session-3.scope\n", ""),
        ("0::/system.slice/ssh.service\n", ""),
    ],
)
def test_the_service_of_the_helper_is_found(cgroup: str, service: str) -> None:
    """Without a service, remedies name no command of systemd."""
    assert parse_service(cgroup) == service
