"""What the running recorder and watcher have loaded, and what they can open when root starts them by hand.

tests/deploy/test_service_sandboxes.py has them under systemd, next to a real node's keys."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Final

import pytest

from tests.lab import Lab, Node, until
from tests.lab.installation import patch_package, without_system_call
from tests.lab.lab import Daemon, wesher_command
from tests.lab.service_probe import NETLINK_NETFILTER, NETLINK_ROUTE, TRIGGER, Report, find_report, make_patch
from wesher.admin.connections import files
from wesher.common.service.instance import Instance

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks")]

KEY_DIR: Final = "/var/lib/wesher-priv"
NAMES: Final = f"{KEY_DIR}/wgoverlay.names"
SECRETS: Final = (
    f"{KEY_DIR}/wgoverlay.key",
    "/var/lib/wesher/wgoverlay.json",
    "/etc/default/wesher",
    "/run/cluster-key",
)
FORWARDING: Final = "/proc/sys/net/ipv4/conf/all/forwarding"

LIBRARIES: Final = {"prctl", "_prctl", "_distutils_hack"}  # the last is from a venv's setuptools
RECORDER_PACKAGES: Final = {"recorder", "common", "warden"}
RECORDER_MODULES: Final = {
    *("admin.connections.files", "admin.connections.identities", "admin.guests.tunnels"),
    *("gateway.kernel_routes", "gateway.roster"),
    *("launcher.firewall.access_matches", "launcher.names.recorded_names"),
}
WATCHER_PACKAGES: Final = {"gateway", "common", "warden"}
MOST_RECORDER_LINES: Final = 13_000
MOST_WATCHER_LINES: Final = 15_000
"""In wesher/ and privhelper/, with comments and blank lines."""


@pytest.fixture
def node(make_lab: Callable[[int], Lab]) -> Node:
    (node,) = make_lab(1).nodes
    for path in (*SECRETS, NAMES):
        node.run("install", "-D", "--mode=600", "/dev/null", path)
    node.write("/etc/default/wesher", b"WESHER_LOG_LEVEL=info\n")
    node.run("mkdir", files.locate_record(Instance()), os.path.dirname(files.locate_socket(Instance())))
    patch_package(node, "wesher", __init__=make_patch([*SECRETS, NAMES]))
    node.write(TRIGGER, b"")
    return node


def start_recorder(node: Node) -> Daemon:
    settings = {"WESHER_ALLOW": "web*:5432", "WESHER_CLUSTER_KEY": "secret"}
    return node.start("service", "record", "wesher", env=settings)


def start_watcher(node: Node) -> Daemon:
    node.inside.ip("route add 172.20.7.0/24 dev eth0")
    return node.start("gateway", "--watch", "--routes", "172.20.7.0/24", env={"WESHER_CLUSTER_KEY": "secret"})


def await_report(process: Daemon) -> Report:
    until(lambda: find_report(process.stderr_text()), 30, "the process has reported")
    report = find_report(process.stderr_text())
    assert report is not None
    return report


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("start", "packages", "others", "most_lines"),
    [
        pytest.param(start_recorder, RECORDER_PACKAGES, RECORDER_MODULES, MOST_RECORDER_LINES, id="recorder"),
        pytest.param(start_watcher, WATCHER_PACKAGES, set(), MOST_WATCHER_LINES, id="watcher"),
    ],
)
def test_it_has_loaded_only_its_own_modules_and_none_of_the_command_line(
    node: Node, start: Callable[[Node], Daemon], packages: set[str], others: set[str], most_lines: int
) -> None:
    modules = await_report(start(node)).modules
    libraries = {name for name, path in modules.items() if "packages/" in path and "." not in name}
    assert libraries - {"wesher", "privhelper", "__main__"} <= LIBRARIES

    own = {name: path for name, path in modules.items() if name.startswith(("wesher.", "privhelper.", "__main__"))}
    assert "wesher.common.host.nftables" in own  # the list is complete
    names = {name.removeprefix("wesher.") for name in own if name.startswith("wesher.")}
    sources = {name for name in names if not own[f"wesher.{name}"].endswith("__init__.py")}
    assert {name for name in sources if name.partition(".")[0] not in packages} == others

    lines = sum(len(Path(path).read_text().splitlines()) for path in own.values())
    print(f"{len(own)} modules with {lines} lines")
    assert lines <= most_lines


@pytest.mark.parametrize(("start", "readable"), [(start_recorder, [NAMES]), (start_watcher, [])])
def test_it_gets_no_key_and_only_two_netlink_families_even_as_root(
    node: Node, start: Callable[[Node], Daemon], readable: list[str]
) -> None:
    process = start(node)
    report = await_report(process)
    assert (report.files, report.netlink_families) == (readable, [NETLINK_ROUTE, NETLINK_NETFILTER])
    assert "WESHER_CLUSTER_KEY" not in report.variables
    assert "CapPrm:\t0000000000001002\n" in Path(f"/proc/{process.pid}/status").read_text()


def test_the_recorder_asks_for_a_restart_once_the_helper_has_created_its_record_of_names(node: Node) -> None:
    node.run("rm", NAMES)
    recorder = start_recorder(node)
    await_report(recorder)
    node.write(NAMES, b"")
    assert recorder.wait(30) == 75
    assert "warning: cannot" not in recorder.stderr_text()


def test_the_watcher_can_still_turn_forwarding_on_after_the_kernel_has_dropped_its_caches(node: Node) -> None:
    await_report(start_watcher(node))
    node.run("mount", "-o", "remount", "/proc")  # which drops those of this mount alone
    node.run("sh", "-c", f"echo 0 >{FORWARDING}")
    until(lambda: node.run("cat", FORWARDING).stdout == "1\n", 10, "forwarding is on again")


@pytest.mark.parametrize(("number", "status"), [(signal.SIGINT, 130), (signal.SIGTERM, -signal.SIGTERM)])
def test_a_signal_stops_the_watcher_without_a_traceback(node: Node, number: signal.Signals, status: int) -> None:
    watcher = start_watcher(node)
    await_report(watcher)
    watcher.signal(number)
    assert (watcher.wait(10), "Traceback" in watcher.stderr_text()) == (status, False)


_COMMANDS: Final = {
    "recorder": ("service", "record", "wesher"),
    "watcher": ("gateway", "--watch", "--routes", "172.20.7.0/24"),
}


def start_without(node: Node, call: str, service: str, mode: str | None) -> Daemon:
    """Start a service for which this system call fails."""
    node.inside.ip("route add 172.20.7.0/24 dev eth0")
    variables = ["WESHER_ALLOW=web*:5432", *([f"WESHER_SANDBOX={mode}"] if mode else [])]
    return node.start_program("env", *variables, *without_system_call(call), wesher_command(), *_COMMANDS[service])


@pytest.mark.parametrize("service", _COMMANDS)
@pytest.mark.parametrize(
    ("call", "mode"),
    [("landlock_restrict_self", None), ("landlock_add_rule", None), ("landlock_create_ruleset", "strict")],
)
def test_it_refuses_to_run_without_landlock(node: Node, service: str, call: str, mode: str | None) -> None:
    process = start_without(node, call, service, mode)

    assert process.wait(30) == 1
    assert process.stderr_text().rstrip().endswith("pass --sandbox available to run without it")
    assert "Traceback" not in process.stderr_text()


@pytest.mark.parametrize("service", _COMMANDS)
@pytest.mark.parametrize(("call", "mode"), [("landlock_restrict_self", "available"), ("landlock_create_ruleset", None)])
def test_it_runs_without_landlock_wherever_its_node_does(node: Node, service: str, call: str, mode: str | None) -> None:
    process = start_without(node, call, service, mode)

    await_report(process)
    assert "sandbox without landlock" in process.stderr_text()
