"""The helper has no log, so whatever goes wrong in it has to reach the warden's, and only once."""

import os
import signal
from collections.abc import Callable

import pytest

from tests.lab import Lab, Node, until
from tests.lab.installation import patch_package
from tests.lab.layouts import Layout, Running
from tests.lab.mesh import start, status
from tests.lab.processes import find_helper, proc_status
from wesher.launcher.sandbox import landlock

pytestmark = pytest.mark.root
needs_landlock = pytest.mark.needs(landlock.get_abi_version() > 0, "landlock")

MALFORMED_COMMAND = """
def send_nonsense(routing, *_):
    routing._helper.socket.sendall(HEADER.pack(99, 1, 0))
    routing._helper.ping()
RemoteRouting.change_address = send_nonsense
"""
LANDLOCK_FAILS_IN = """
import sys
if set(sys.orig_argv) & {modules}:
    _SYS_LANDLOCK_RESTRICT_SELF = 9999
"""
NO_FILTER_FOR_THE_HELPER = """
from wesher.launcher.sandbox.profiles import HELPER_PROFILE
def make_filter(profile, make_filter=make_filter):
    if profile is HELPER_PROFILE:
        raise OSError(12, "Cannot allocate memory")
    return make_filter(profile)
"""

in_either_process_or_both = pytest.mark.parametrize(
    "modules", [{"privhelper"}, {"wesher.warden"}, {"privhelper", "wesher.warden"}], ids=["helper", "warden", "both"]
)


@pytest.fixture
def node(make_lab: Callable[[int], Lab]) -> Node:
    return make_lab(1).nodes[0]


def list_lines(running: Running, level: str) -> list[str]:
    """Return the messages that the warden has logged at this level."""
    lines = running.stderr_text().splitlines()
    return [line.partition(f" {level} helper: ")[2] for line in lines if f" {level} helper: " in line]


def await_failure(node: Node, running: Running) -> str:
    """Wait until all processes have exited, and return the only error that the warden has logged."""
    assert running.wait(20) == 1
    until(lambda: not any("privhelper" in argv for argv in node.inside.processes().values()), 5, "no helper is left")
    (error,) = list_lines(running, "ERROR")
    assert "wireguard-go has exited" not in running.stderr_text()
    return error


def test_a_malformed_command_ends_both_processes(layout: Layout, node: Node) -> None:
    patch_package(node, "wesher.warden", helper_client=MALFORMED_COMMAND)
    error = await_failure(node, layout.start(node))
    assert error.startswith("stopping, because the privileged process has failed: ")
    assert error.count("99 is not a valid Command") == 1


def test_a_traceback_of_the_helper_reaches_the_log(layout: Layout, node: Node) -> None:
    patch_package(node, "privhelper", routing="Routing.change_address = lambda *_: 1 / 0")
    running = layout.start(node)
    error = await_failure(node, running)
    assert error.startswith("stopping, because the privileged process has failed: Traceback")
    assert "in set_addr" in error
    assert running.stderr_text().count("ZeroDivisionError") == 1


def test_the_reason_for_stopping_is_logged_even_if_the_helper_fails_next(node: Node) -> None:
    patch_package(node, "wesher.warden", helper_client="RemoteRouting.change_address = lambda *_: [].first_fault")
    patch_package(node, "privhelper", routing="Routing.delete_link = lambda *_: [].second_fault")
    running = start(node)

    assert running.wait(20) == 1
    assert "first_fault" in running.stderr_text()
    assert "second_fault" in running.stderr_text()


def test_a_helper_that_cannot_be_imported_says_why(node: Node) -> None:
    patch_package(node, "privhelper", commands="import missing_module")
    assert "No module named 'missing_module'" in await_failure(node, start(node))


def test_a_forbidden_system_call_of_the_helper_reaches_the_log(node: Node) -> None:
    patch_package(node, "privhelper", routing="import os\nRouting.change_address = lambda *_: os.getppid()")
    error = await_failure(node, start(node))
    assert error == f"stopping, because the privileged process was killed by signal {signal.SIGSYS}"


@needs_landlock
@in_either_process_or_both
def test_a_sandbox_that_fails_is_one_error_with_its_fix(node: Node, modules: set[str]) -> None:
    patch_package(node, "privhelper", sandbox=LANDLOCK_FAILS_IN.format(modules=modules))
    error = await_failure(node, start(node))
    assert error.endswith(
        "landlock cannot be set up: Function not implemented; pass --sandbox available to run without it"
    )


@needs_landlock
@in_either_process_or_both
def test_a_layer_that_the_kernel_refuses_is_one_warning(node: Node, modules: set[str]) -> None:
    patch_package(node, "privhelper", sandbox=LANDLOCK_FAILS_IN.format(modules=modules))
    daemon = start(node, "--sandbox", "available")
    until(lambda: status(node), 10, "the node is up")
    daemon.signal(signal.SIGTERM)

    assert daemon.wait(15) == 0
    assert list_lines(daemon, "WARNING").count("sandbox without landlock (Function not implemented)") == 1


def test_a_layer_that_the_launcher_cannot_build_for_the_helper_is_one_warning(node: Node) -> None:
    patch_package(node, "wesher.launcher.sandbox", seccomp=NO_FILTER_FOR_THE_HELPER)
    daemon = start(node, "--sandbox", "available")
    until(lambda: status(node), 10, "the node is up")
    assert proc_status(find_helper(daemon.pid))["Seccomp_filters"] == proc_status(os.getpid())["Seccomp_filters"]
    daemon.signal(signal.SIGTERM)

    assert daemon.wait(15) == 0
    assert sum("seccomp (Cannot allocate memory)" in line for line in list_lines(daemon, "WARNING")) == 1


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR2])
def test_the_helper_ignores_the_signals_that_are_meant_for_the_warden(layout: Layout, node: Node, number: int) -> None:
    """A service manager may send them to all processes, and the warden needs the helper to take the node down."""
    running = layout.start(node)
    until(lambda: status(node), 10, "the node is up")

    os.kill(find_helper(running.pid), number)
    running.signal(signal.SIGTERM)

    assert running.wait(15) == 0
    assert list_lines(running, "ERROR") == []
    assert layout.leaves_no_trace(node)
