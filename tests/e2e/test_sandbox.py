"""`--sandbox` on real nodes: the effect of each mode, the error if the kernel has no landlock, and an agent that still
does its work inside the sandbox."""

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.lab import Lab, Node, until
from tests.lab.installation import without_system_call
from tests.lab.lab import wesher_command
from tests.lab.layouts import Layout, Running
from tests.lab.mesh import KEY_FILE, USERS, managed_names, start, states, status
from tests.lab.processes import find_helper
from wesher.launcher.sandbox import landlock

pytestmark = pytest.mark.root


@pytest.fixture
def node(make_lab: Callable[[int], Lab]) -> Node:
    """Return one machine."""
    return make_lab(1).nodes[0]


def filters(pid: int) -> int:
    """Return the number of seccomp filters of a process's main thread."""
    (line,) = [text for text in Path(f"/proc/{pid}/status").read_text().splitlines() if text.startswith("Seccomp_f")]
    return int(line.split()[1])


def in_a_container(*arguments: str) -> tuple[str, ...]:
    """Return the command line of a launcher that has no access to landlock."""
    options = ("--user", USERS, "--cluster-key-file", KEY_FILE)
    return (*without_system_call("landlock_create_ruleset"), wesher_command(), *options, *arguments)


@pytest.mark.parametrize("layout", ["launched", "split"], indirect=True)
@pytest.mark.parametrize(("mode", "expected"), [("strict", 1), ("available", 1), ("off", 0)])
def test_agent_warden_and_helper_run_in_the_given_sandbox_mode(
    layout: Layout, node: Node, mode: str, expected: int
) -> None:
    """Each has one seccomp filter. If there is no sandbox, the log says so."""
    running: Running = layout.start(node, "--sandbox", mode)
    until(lambda: status(node), 10, "the node is up")
    assert [expected] * 3 == [filters(pid) for pid in (running.pid, find_helper(running.pid), running.agent_pid)]
    assert (expected == 0) == ("sandbox off" in running.stderr_text())


@pytest.mark.needs(landlock.get_abi_version() > 0, "landlock")
def test_a_start_without_access_to_landlock_is_refused_in_one_line(node: Node) -> None:
    """The launcher has not started any other process at that time."""
    node.write(KEY_FILE, b"AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=\n")
    refused = node.start_program(*in_a_container())
    assert refused.wait(15) == 1
    (line,) = refused.stderr_text().splitlines()
    assert line.startswith("wesher: error: this kernel has no landlock, or it is disabled here")
    assert line.endswith("pass --sandbox available to run without it")


@pytest.mark.needs(landlock.get_abi_version() > 0, "landlock")
def test_the_mode_available_runs_without_landlock_and_logs_it(node: Node) -> None:
    """The process still has its seccomp filter."""
    node.write(KEY_FILE, b"AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=\n")
    running = node.start_program(*in_a_container("--sandbox=available"))
    until(lambda: status(node), 10, "the node is up")
    for pid in (running.agent_pid, running.pid, find_helper(running.pid)):
        assert filters(pid) == 2  # one of the container, one of wesher
    until(lambda: "WARNING helper: sandbox without landlock" in running.stderr_text(), 5, "the log names landlock")
    assert running.stderr_text().count("WARNING helper: sandbox without") == 1


@pytest.mark.smoke
def test_an_agent_in_its_sandbox_can_read_a_hosts_file_that_was_replaced(make_lab: Callable[[int], Lab]) -> None:
    """An editor replaces the file by a new one. landlock's permissions are for one file, so the agent gets permission
    for the directory."""
    first, second = make_lab(2).nodes
    start(first)
    start(second, "--no-etc-hosts", "--join=later.example")
    until(lambda: status(second), 10, "the second is up")
    second.write("/etc/h", second.hosts() + f"{first.address} later.example\n".encode(), mode=0o644)
    second.run("mv", "/etc/h", "/etc/hosts")
    until(lambda: states(second) == {first.name: "alive"}, 30, "it has joined by a name that came later")
    until(lambda: second.name in managed_names(first), 10, "the first knows it")
