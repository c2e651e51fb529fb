"""What a local user without root or the agent's group sees of a node, and what they can't do to it."""

import json
import signal
import time
from collections.abc import Callable
from subprocess import CompletedProcess

import pytest

from tests.lab import Lab, Node, until
from tests.lab.faults import expect
from tests.lab.lab import wesher_command
from tests.lab.layouts import Layout
from tests.lab.mesh import CLUSTER_KEY_TEXT, join_up, public_key, read_counter, start, start_mesh, status
from tests.lab.split_layout import as_user
from wesher.common.wording.faults import Fault

pytestmark = pytest.mark.root

USER, HOSTILE_USER = 61003, 61004
PUBLIC_FILE = "/run/wesher/wgoverlay.public"

FLOOD = """
import collections, contextlib, fcntl, os, sys, time
with contextlib.suppress(PermissionError):
    os.open(sys.argv[1], os.O_WRONLY)
    sys.exit("the file is writable")
locked = os.open(sys.argv[1], os.O_RDONLY)
fcntl.flock(locked, fcntl.LOCK_EX)
print("flooding", flush=True)
held = collections.deque(maxlen=500)
while True:
    held.append(open(sys.argv[1], "rb"))
    with contextlib.suppress(OSError):
        fcntl.lockf(held[-1], fcntl.LOCK_SH | fcntl.LOCK_NB)
"""


def run_as_user(node: Node, *arguments: str) -> CompletedProcess[str]:
    return node.run(*as_user(USER), wesher_command(), *arguments, check=False)


def test_any_user_sees_the_mesh_but_no_key_or_endpoint(make_lab: Callable[[int], Lab], layout: Layout) -> None:
    """That goes for the file as well as for the commands. Once the agent is dead, its last view isn't shown."""
    first, second = nodes = make_lab(2).nodes
    running = join_up(layout.start, nodes)
    own, other = (status(node)["node"]["overlay_addr"] for node in nodes)

    shown = {command: run_as_user(first, command).stdout for command in ("status", "members", "ip")}
    assert shown["status"].splitlines()[-1].split()[:4] == ["node2", "alive", other, "direct"]
    assert [row.split()[:3] for row in shown["members"].splitlines()[1:]] == [
        ["node1", "alive", own],
        ["node2", "alive", other],
    ]
    assert shown["ip"] == f"{own}\n"
    assert run_as_user(first, "ip", "node2").stdout == first.wesher("ip", "node2").stdout == f"{other}\n"
    assert run_as_user(first, "status", "--check").returncode == 1
    as_in_a_container = ("setpriv", "--inh-caps=-all", "--bounding-set=-all")  # uid 0, without capabilities
    assert first.run(*as_in_a_container, wesher_command(), "ip").stdout == f"{own}\n"

    readable = first.run(*as_user(USER), "grep", "--recursive", "--no-messages", "", "/run/wesher", check=False).stdout
    assert other in readable
    secrets = (CLUSTER_KEY_TEXT, first.address, second.address, public_key(first)[:8], public_key(second)[:8], "_bytes")
    assert [secret for secret in secrets if secret in readable + "".join(shown.values())] == []

    running[0].kill()
    until(lambda: run_as_user(first, "ip").returncode == 3, 10, "the command says that no daemon is running")


def test_ip_prints_no_address_that_bypasses_the_mesh(make_lab: Callable[[int], Lab]) -> None:
    """The address of a node that has stopped is blocked, and so it is safe to use until something else routes it."""
    first, second = nodes = make_lab(2).nodes
    daemons = start_mesh(nodes)
    address = status(second)["node"]["overlay_addr"]
    daemons[1].signal(signal.SIGTERM)
    until(lambda: status(first)["peers"][0]["endpoint"] is None, 10, "the tunnel is gone")
    assert run_as_user(first, "ip", "node2").stdout == f"{address}\n"

    first.run("ip", "route", "add", address, "dev", "eth0", "table", "77")
    first.run("ip", "rule", "add", "pref", "1", "table", "77")
    done = run_as_user(first, "ip", "node2")
    assert (done.returncode, done.stdout) == (1, "")


@pytest.mark.cures("WITHHELD")
def test_a_user_learns_that_there_is_a_problem_and_root_learns_which(make_lab: Callable[[int], Lab]) -> None:
    """This problem names a contact, which is a public endpoint."""
    node = make_lab(1).nodes[0]
    start(node, "--join", "192.0.2.99")
    until(lambda: status(node)["problems"], 30, "the node reports that it hasn't joined")
    assert json.loads(run_as_user(node, "status", "--json").stdout)["problems"] == [expect(Fault.WITHHELD)]
    assert b"192.0.2.99" not in (node.inside.root / PUBLIC_FILE[1:]).read_bytes()
    assert "192.0.2.99" in node.wesher("status").stdout


def test_a_user_who_floods_the_public_file_starves_nobody(make_lab: Callable[[int], Lab]) -> None:
    """A node joins during the flood, and both root and another user see that. The helper, which each view costs a
    request, gets ten of them per second, and its usual few."""
    first, second = make_lab(2).nodes
    start(first)
    until(lambda: status(first), 10, "node1 is up")
    began_at, requests = time.monotonic(), read_counter(first, "wesher_helper_requests_total")
    flood = first.start_program(*as_user(HOSTILE_USER), "/usr/bin/python3", "-c", FLOOD, PUBLIC_FILE)
    until(flood.stdout_text, 10, "the flood has begun")

    start(second, "--join", first.address)
    until(lambda: run_as_user(first, "ip", "node2").returncode == 0, 20, "another user sees node2")
    until(lambda: first.wesher("status", "--check", check=False).returncode == 0, 20, "root finds no problem")
    requests = read_counter(first, "wesher_helper_requests_total") - requests
    assert flood.alive()
    assert requests < 10 * (time.monotonic() - began_at) + 50


def test_a_compromised_agent_cannot_fill_run_through_the_public_file(make_lab: Callable[[int], Lab]) -> None:
    node = make_lab(1).nodes[0]
    daemon = start(node)
    until(lambda: status(node), 10, "the node is up")
    with open(f"/proc/{daemon.agent_pid}/limits", encoding="ascii") as limits:
        assert [line.split()[3:5] for line in limits if line.startswith("Max file size")] == [[str(16 << 20)] * 2]


def test_a_node_runs_without_its_public_file(make_lab: Callable[[int], Lab]) -> None:
    """An attacker who controlled the last agent may have left something in its place."""
    node = make_lab(1).nodes[0]
    node.run("mkdir", "-p", PUBLIC_FILE)
    daemon = start(node)
    until(lambda: status(node), 10, "the node is up")
    assert PUBLIC_FILE in daemon.stderr_text()
    assert run_as_user(node, "status").returncode == 1
