"""The node key of a mesh with an owner: it stays over restarts, in both layouts, and whatever happens to its file."""

from __future__ import annotations

import base64
import json
import signal
import time
from collections.abc import Callable

import pytest

from tests.e2e.checks import check
from tests.e2e.refusals import HELPER, outcome, refusal
from tests.e2e.refusals import LAUNCHED as ONE_COMMAND
from tests.lab import Lab, Node, Pinging, until
from tests.lab.faults import assert_reports
from tests.lab.firewall_rules import dropping, rules
from tests.lab.lab import wesher_command
from tests.lab.layouts import LAUNCHED, SPLIT, Layout
from tests.lab.mesh import (
    AGENT_UID,
    HELPER_UID,
    INTERFACE,
    await_mesh,
    join_up,
    latest_handshake,
    managed_names,
    public_key,
    start,
    status,
)
from tests.lab.owned_daemons import OWNED, approve
from tests.lab.split_layout import PREPARE, as_user, start_agent, start_helper, start_split, start_wireguard
from wesher.common.wording.faults import Fault

pytestmark = pytest.mark.root

OPEN = (*OWNED, "--unsigned", "all")
"""Options of a mesh with an owner in which no node needs a certificate."""

DIRECTORY = "/var/lib/wesher-priv"
KEY = f"{DIRECTORY}/{INTERFACE}.key"
PRIVATE = base64.b64encode(bytes([0x40, *range(0x41, 0x60)])).decode()


@pytest.fixture
def node(make_lab: Callable[[int], Lab]) -> Node:
    """Return one machine."""
    return make_lab(1).nodes[0]


def test_a_node_keeps_its_key_if_it_changes_to_the_other_layout_and_back(node: Node) -> None:
    """The file belongs to the helper's user. The agent's user cannot read it."""
    keys = set()
    for layout in (LAUNCHED, SPLIT, LAUNCHED):
        running = layout.start(node, *OWNED)
        until(lambda: status(node), 10, f"{layout.name} is up")
        keys.add(public_key(node))
        running.signal(signal.SIGTERM)
        assert running.wait(10) == 0
        for daemon in node.daemons:
            if daemon.alive():
                daemon.kill()  # the administrator's wireguard-go
    assert len(keys) == 1
    shown = node.run("stat", "--format=%n %u:%g %a", DIRECTORY, KEY).stdout.split("\n")
    assert shown[:2] == [f"{DIRECTORY} {HELPER_UID}:{HELPER_UID} 700", f"{KEY} {HELPER_UID}:{HELPER_UID} 600"]
    assert node.run(*as_user(AGENT_UID), "cat", KEY, check=False).returncode != 0


def test_a_restarted_node_is_still_signed(make_lab: Callable[[int], Lab], layout: Layout) -> None:
    """Helper and agent check the signatures in their sandboxes."""
    nodes = first, second = make_lab(2).nodes
    layout.start(first, *OWNED)
    running = layout.start(second, "--join", first.address, *OWNED)
    approve(first, *nodes)
    await_mesh(nodes)
    running.signal(signal.SIGTERM)
    assert running.wait(10) == 0
    layout.start(second, *OWNED)
    await_mesh(nodes)


@pytest.mark.parametrize("end", [signal.SIGKILL, signal.SIGTERM])
def test_a_restarted_node_answers_the_first_ping_of_another_one(
    make_lab: Callable[[int], Lab], layout: Layout, end: int
) -> None:
    """The other member still has the session of the last run, and WireGuard would notice only after 15 s that it has
    ended. So the restarted node begins a new one. No other packet is sent before the ping."""
    nodes = make_lab(2).nodes
    first, second = nodes
    running = join_up(layout.start, nodes, *OPEN)[1]
    key, address = public_key(second), managed_names(first)[second.name]
    if end == signal.SIGKILL:
        running.kill()
    else:
        running.signal(end)
        running.wait(10)
    ended = int(time.time())
    until(lambda: time.time() > ended + 1, 2, "a handshake has another time")

    layout.start(second, *OPEN)

    seconds = until(lambda: latest_handshake(first, key) > ended, 3, "a new session")
    assert seconds < 10, "WireGuard has noticed it"  # also on a busy machine, because that time does not grow
    assert first.ping(address)
    assert public_key(second) == key


def test_no_ping_is_lost_when_a_working_node_gets_its_first_owner(make_lab: Callable[[int], Lab]) -> None:
    """The key of its link becomes the node key."""
    first, second = make_lab(2).nodes
    split, _ = join_up(start_split, [first, second])
    key, pinging = public_key(first), Pinging(first.start_program, managed_names(first)[second.name])

    split.helper.signal(signal.SIGKILL)
    assert split.agent.wait(5) == 1
    start_helper(first, *OPEN)
    start_agent(first, *OWNED)

    until(lambda: status(first)["mesh"]["alive"] == 2, 10, "the new agent is in the mesh")
    assert set() == pinging.losses()
    assert public_key(first) == key
    assert node_key(first) == key


def node_key(node: Node) -> str:
    """Return the public half of the key in the file."""
    return node.run("sh", "-c", f"wg pubkey <{KEY}").stdout.strip()


def test_a_node_with_an_owner_reports_a_clock_behind_its_last_run_until_its_tunnels_work(
    make_lab: Callable[[int], Lab],
) -> None:
    """All machines of the lab have one clock. So the state file gets a later time."""
    nodes = make_lab(2).nodes
    second = join_up(start, nodes, *OPEN)[1]
    assert status(nodes[1])["problems"] == []
    second.signal(signal.SIGTERM)
    second.wait(10)
    path = f"{nodes[1].state_dir}/{INTERFACE}.json"
    saved = json.loads(nodes[1].read(path))
    saved["Nodes"][0]["Wesher"]["Seen"] += 3 * 3600
    nodes[1].write(path, json.dumps(saved).encode())

    dropping(nodes[0], "udp dport 51820")
    dropping(nodes[1], "udp dport 51820")
    start(nodes[1], *OPEN)
    until(lambda: (found := status(nodes[1])) and found["problems"], 30, "its handshakes go unanswered")
    assert_reports(nodes[1].wesher("status").stdout, Fault.CLOCK_BEHIND)
    for node in nodes:
        rules(node, "")
    await_mesh(nodes)
    until(lambda: status(nodes[1])["problems"] == [], 10, "the clock no longer matters")


@pytest.mark.parametrize(
    ("at_helper", "here", "places"),
    [(OWNED, (), "set for the helper but not for the agent"), ((), OWNED, "set for the agent but not for the helper")],
)
def test_agent_and_helper_need_the_same_owner(
    node: Node, at_helper: tuple[str, ...], here: tuple[str, ...], places: str
) -> None:
    """Otherwise the agent ends, and says where the option is missing."""
    start_wireguard(node)
    start_helper(node, *at_helper)
    agent = start_agent(node, *here)
    assert agent.wait(10) == 2
    assert f"--owner is {places}; set the same value for both, then restart them" in agent.stderr_text()


# --- the file ---------------------------------------------------------------------------------------------------------

BROKEN = {
    "it is not a private key in base64": f"printf AAAA >{KEY}; chown {HELPER_UID} {KEY}",
    "it is a symbolic link": f"ln -s /etc/passwd {KEY}",
    "it belongs to uid 0, not 61002": f"wg genkey >{KEY}; chmod 600 {KEY}",
    "Is a directory": f"install -d -o {HELPER_UID} {KEY}",
}


@pytest.mark.parametrize("program", [ONE_COMMAND, HELPER], ids=["launched", "helper"])
@pytest.mark.parametrize("reason", BROKEN)
def test_a_file_that_cannot_be_read_is_never_replaced(node: Node, reason: str, program: tuple[str, ...]) -> None:
    """The start ends with one line, which says what to do. `wesher check` finds the same."""
    node.run("install", "-d", "-o", str(HELPER_UID), "-g", str(HELPER_UID), "-m", "700", DIRECTORY)
    node.run("sh", "-c", BROKEN[reason])
    node.run("sh", "-c", PREPARE)
    if program is HELPER:
        start_wireguard(node)
    fix = "restore it, or move it away and have a new key approved" if "base64" in reason else "fix that"
    expected = f"node key {KEY} cannot be read: {reason}; {fix}"

    assert refusal(node, *program, *OWNED) == (1, expected)
    assert check(node, *program[1:], *OWNED).of("error")["node key"] == expected


def test_a_full_disk_leaves_no_half_key(node: Node) -> None:
    """The next start with free space makes the key. A file of a killed start does no harm."""
    node.run("mkdir", DIRECTORY)
    node.run("mount", "-t", "tmpfs", "-o", "size=4k,mode=0700", "tmpfs", DIRECTORY)
    node.run("sh", "-c", f"head -c 4096 /dev/zero >{KEY}.new")
    node.run("sh", "-c", f"head -c 4096 /dev/zero >{DIRECTORY}/other.key", check=False)
    node.run("chown", "-R", f"{HELPER_UID}:{HELPER_UID}", DIRECTORY)
    node.run("sh", "-c", f"mv {KEY}.new {DIRECTORY}/other.key; touch {KEY}.new")
    expected = f"node key {KEY} cannot be written: No space left on device; fix that, or choose another --key-dir"
    assert outcome(node, *ONE_COMMAND, *OWNED) == (1, expected)
    assert node.run("ls", DIRECTORY).stdout.split() == ["other.key"]

    node.run("rm", f"{DIRECTORY}/other.key")
    daemon = start(node, *OWNED)
    until(lambda: status(node), 10, "up")
    assert node_key(node) == public_key(node)
    assert f"created the node key {KEY}; an owner must approve it" in daemon.stderr_text()


def test_a_start_that_is_killed_leaves_a_whole_key_or_none(node: Node) -> None:
    """strace kills it at each step of writing the file. The next start uses the key that is there."""
    for step, is_left in (("fsync:when=1", False), ("link,linkat:when=1", False), ("fsync:when=2", True)):
        call, when = step.split(":")
        inject = f"inject={call}:signal=KILL:{when}"
        killed = node.start_program(
            "strace", "-f", "-o/dev/null", "-e", inject, wesher_command(), *ONE_COMMAND[1:], *OWNED
        )
        assert killed.wait(20) != 0
        left = node.run("sh", "-c", f"cat {KEY}", check=False).stdout
        assert len(left) == (45 if is_left else 0)

        daemon = start(node, *OWNED)
        until(lambda: status(node), 10, f"up after a kill at {step}")
        assert left in ("", node.read(KEY).decode())
        assert node_key(node) == public_key(node)
        daemon.signal(signal.SIGTERM)
        daemon.wait(10)
        node.run("rm", "-r", DIRECTORY)


def test_a_key_that_was_made_before_the_first_start_is_used(node: Node, layout: Layout) -> None:
    """So an owner can approve a machine before it exists."""
    node.run("install", "-d", "-o", str(HELPER_UID), "-g", str(HELPER_UID), "-m", "700", DIRECTORY)
    node.write(KEY, f"{PRIVATE}\n".encode())
    node.run("chown", str(HELPER_UID), KEY)
    running = layout.start(node, *OWNED)
    until(lambda: status(node), 10, "up")
    assert public_key(node) == node_key(node)
    assert node.read(KEY) == f"{PRIVATE}\n".encode()
    assert "node key" not in running.stderr_text()


def test_a_mesh_without_an_owner_writes_no_key(node: Node, layout: Layout) -> None:
    """Each start has a new one, as before."""
    layout.start(node)
    until(lambda: status(node), 10, "up")
    assert node.run("ls", DIRECTORY).stdout.split() == ["wgoverlay.blocked", "wgoverlay.names"]
