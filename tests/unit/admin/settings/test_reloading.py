"""Root's side of a change without a restart, against a process that publishes settings and answers like a helper."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from tests.lab.owner import Owner
from wesher.admin.settings import reloading
from wesher.admin.settings.file import SettingsFile
from wesher.common.output.messages import CommandError
from wesher.common.service import running_helper
from wesher.common.service.running_helper import ConfiguredSettings
from wesher.launcher.helper import reload
from wesher.launcher.helper.arguments import read_arguments
from wesher.launcher.helper.reload import Reload, open_for_helper, plan_reload

SERVICE = "wesher-privhelper"
OLD = {
    "WESHER_OWNER": Owner().option,
    "WESHER_NODE_NAME": "db1",
    "WESHER_ALLOW": "anna:22",
    "WESHER_GUESTS": "anna=172.27.0.2",
    "WESHER_ACCEPT_ROUTES": "172.27.0.0/24=hub1,172.28.0.0/24=hub2",
}
NEW = OLD | {"WESHER_ALLOW": "anna+bob:22", "WESHER_GUESTS": "anna=172.27.0.2,bob=172.27.0.3"}

HELPER = """
import json, os, signal, sys
from wesher.common.service import running_helper
directory, settings, reaction = sys.argv[1:]
running_helper.SETTINGS_DIRECTORY = directory
running_helper.find_own_service = lambda: "wesher-privhelper"
receipt = os.open(f"{directory}/wgoverlay.receipt", os.O_WRONLY | os.O_CREAT)
signal.signal(signal.SIGHUP, lambda *_: exec(reaction))
running_helper.publish_settings("wgoverlay", json.loads(settings), None)
print(flush=True)
sys.stdin.read()
"""
ACCEPTS = "os.pwrite(receipt, bytes([0]), 0)"
REFUSES = "os.pwrite(receipt, bytes([22]), 0)"
DIES = "os._exit(1)"
HANGS = "pass"

real_open_rules = reload._open_rules


@dataclass
class Host:
    file: SettingsFile
    rules: Path
    start_helper: Callable[[str], subprocess.Popen[bytes]]
    restarts: list[str] = field(default_factory=list)  # the saved settings at each

    def change(self) -> None:
        planned = plan_reload(SERVICE, [], NEW)
        assert planned is not None
        reloading.change_in_place("wesher", self.file, "new", planned)


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Host]:
    directory = tmp_path / "settings"
    directory.mkdir(mode=0o755)
    rules = tmp_path / f"{SERVICE}.rules"
    rules.touch()
    file = SettingsFile(str(tmp_path / "wesher"), str(tmp_path / "lock"))
    file.write("old")

    with ExitStack() as stack:

        def start_helper(reaction: str) -> subprocess.Popen[bytes]:
            arguments = read_arguments([], OLD)
            settings = {"interface": "wgoverlay", "node-name": "db1", "reload-id": os.urandom(8).hex()}
            settings |= {"digest": arguments.digest, "fixed-digest": arguments.fixed_digest}
            settings |= {"allow": OLD["WESHER_ALLOW"], "guests": OLD["WESHER_GUESTS"]}
            command = [sys.executable, "-c", HELPER, str(directory), json.dumps(settings), reaction]
            process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            assert process.stdout.readline() == b"\n"
            return process

        made = Host(file, rules, start_helper)
        monkeypatch.setattr(running_helper, "SETTINGS_DIRECTORY", str(directory))
        monkeypatch.setattr(reload, "RULES_DIRECTORY", str(tmp_path))
        monkeypatch.setattr(reload, "_open_rules", lambda _, flags: os.open(rules, flags))  # we may not be root
        monkeypatch.setattr(reload, "list_transactions", lambda *_: [[]])
        monkeypatch.setattr(reloading, "start_supervisor_if_abandoned", lambda *_: None)
        monkeypatch.setattr(reloading, "ignore_signals", lambda: None)
        monkeypatch.setattr(reloading, "restart", lambda _: made.restarts.append(file.read()))
        yield made


def recall(name: str) -> str | None:
    return ConfiguredSettings("wgoverlay").recall(name)


def test_the_new_rules_are_published_for_as_long_as_their_helper_is_the_last(host: Host) -> None:
    helper = host.start_helper(ACCEPTS)
    host.change()
    assert (host.file.read(), host.file.is_on_trial, host.rules.read_bytes(), host.restarts) == ("new", False, b"", [])
    assert recall("digest") == read_arguments([], NEW).digest, "or the agent's next start would restart the helper"

    helper.kill()
    helper.wait()
    assert (recall("allow"), recall("guests")) == (NEW["WESHER_ALLOW"], NEW["WESHER_GUESTS"])
    host.start_helper(ACCEPTS)
    assert recall("allow") == OLD["WESHER_ALLOW"]


@pytest.mark.parametrize(("reaction", "restarts"), [(REFUSES, []), (DIES, ["old"]), (HANGS, ["old"])])
def test_a_failure_brings_the_old_settings_back_with_a_restart_unless_the_helper_has_refused(
    host: Host, monkeypatch: pytest.MonkeyPatch, reaction: str, restarts: list[str]
) -> None:
    if reaction != REFUSES:
        monkeypatch.setattr(reload, "RECEIPT_TIMEOUT_S", 0.1)
    host.start_helper(reaction)
    with pytest.raises(CommandError, match="The previous settings are back"):
        host.change()
    assert (host.file.read(), host.file.is_on_trial, host.rules.read_bytes()) == ("old", False, b"")
    assert (host.restarts, recall("allow")) == (restarts, OLD["WESHER_ALLOW"])


def test_a_helper_whose_rules_are_in_doubt_is_neither_reloaded_nor_taken_for_current(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    host.start_helper(ACCEPTS)
    monkeypatch.setattr(Reload, "_signal_and_wait", lambda *_: sys.exit("killed"))
    with pytest.raises(SystemExit):
        host.change()
    assert (host.file.is_on_trial, recall("digest"), plan_reload(SERVICE, [], NEW)) == (True, "", None)


@pytest.mark.parametrize(
    "change",
    [
        {"WESHER_ALLOW": ""},
        {"WESHER_GUESTS": ""},  # the guard would still cover their network
        {"WESHER_GUESTS": "anna=172.27.0.2,bob=172.28.0.3"},
        {"WESHER_MTU": "1300"},  # edited by hand since the helper started
        {"WESHER_CLUSTER_PORT": "7000"},
        {"WESHER_ALLOW": "::"},
    ],
    ids=str,
)
def test_anything_else_takes_a_restart(host: Host, change: dict[str, str]) -> None:
    host.start_helper(ACCEPTS)
    assert plan_reload(SERVICE, [], NEW) is not None
    assert plan_reload(SERVICE, [], NEW | change) is None


def test_a_helper_gets_no_file_with_rules_for_an_earlier_one(host: Host) -> None:
    opened = open_for_helper(SERVICE, "wgoverlay")
    assert list(opened) == ["rules", "receipt"]
    for fd in opened.values():
        os.close(fd)
    host.rules.write_text("{}\n")
    assert open_for_helper(SERVICE, "wgoverlay") == {}


@pytest.mark.parametrize("mode", [0o664, 0o646, 0o644])
def test_neither_end_uses_a_file_that_others_can_write(host: Host, monkeypatch: pytest.MonkeyPatch, mode: int) -> None:
    host.start_helper(ACCEPTS)
    monkeypatch.setattr(reload, "_open_rules", real_open_rules)
    host.rules.chmod(mode)
    if mode == 0o644 and os.geteuid() == 0:
        os.chown(host.rules, 65534, -1)
    assert (open_for_helper(SERVICE, "wgoverlay"), plan_reload(SERVICE, [], NEW)) == ({}, None)
