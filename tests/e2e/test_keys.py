"""Changes of the cluster key in a running mesh: by `wesher key rotate`, by hand, and for nodes that were away."""

from __future__ import annotations

import base64
import json
import os
import signal
from collections.abc import Callable, Sequence
from typing import Any

import pytest

from tests.lab import Daemon, Lab, Node, until
from tests.lab.faults import expect
from tests.lab.layouts import Layout
from tests.lab.mesh import (
    CLUSTER_KEY_TEXT,
    KEY_FILE,
    ask,
    await_mesh,
    join_up,
    pings_by_name,
    start,
    start_mesh,
    states,
    status,
)
from wesher.admin.control.command_answers import Keys
from wesher.common.wording.faults import Fault

pytestmark = pytest.mark.root

STATE = "/var/lib/wesher/wgoverlay.json"


def shown(node: Node) -> str:
    """Return the node's primary key, as `wesher key show` prints it."""
    return node.wesher("key", "show").stdout.strip()


def listed(node: Node) -> dict[str, Any]:
    """Return the answer of `wesher key list --json`."""
    return ask(node, Keys)


def keys_of(node: Node) -> set[str]:
    """Return every key in the node's state file."""
    file = json.loads(node.read(STATE))
    return {file["ClusterKey"], *(key["Key"] for key in file["Wesher"].get("Keys", []))}


def everybody_uses_it(node: Node) -> bool:
    """Return whether the node knows that all members have both keys of a rotation, and encrypt with the new one."""
    found = {key["state"]: key for key in listed(node)["keys"]}
    has_all = found.keys() == {"in_use", "replaced"} and not any(key["without"] for key in found.values())
    return has_all and not found["in_use"]["not_using"]


def read_seconds_in_state(node: Node) -> dict[str, int]:
    """Return for how long each peer has been in its current state, by name."""
    return {peer["name"]: peer["since_s"] for peer in status(node)["peers"]}


@pytest.mark.covers("T-45")
@pytest.mark.smoke
def test_all_members_use_a_new_key_and_none_is_lost(layout: Layout, make_lab: Callable[[int], Lab]) -> None:
    """All members keep both keys for the grace. No log has either key."""
    nodes = make_lab(3).nodes
    running = join_up(layout.start, nodes)
    before = {node.name: read_seconds_in_state(node) for node in nodes}

    done = nodes[1].wesher("key", "rotate")

    lines = done.stdout.splitlines()
    assert lines[0].startswith("new key ")
    assert "[3/3] have the new key" in lines
    assert "[3/3] use the new key" in lines
    assert lines[-1] == "done: the old key stays valid for 3d"

    (new,) = {shown(node) for node in nodes}
    assert new != CLUSTER_KEY_TEXT
    for node in nodes:
        assert keys_of(node) == {new, CLUSTER_KEY_TEXT}
        until(lambda n=node: everybody_uses_it(n), 5, f"{node.name} knows that all use it")
        since = read_seconds_in_state(node)
        assert all(since[name] >= before[node.name][name] for name in since), "somebody was thought dead"

    await_mesh(nodes)
    for daemon in running:
        log = daemon.stderr_text()
        assert new not in log
        assert CLUSTER_KEY_TEXT not in log


def test_the_list_of_keys_counts_the_members_that_have_each_key(make_lab: Callable[[int], Lab]) -> None:
    """The list is a table. A dry run changes nothing, and prints the next step."""
    first, second = nodes = make_lab(2).nodes
    start_mesh(nodes)
    dry = first.wesher("key", "rotate", "--dry-run")
    assert dry.stdout == "would generate a new key; the old key stays valid for 3d\n"
    table = second.wesher("key", "list").stdout.splitlines()
    assert len(table) == 2
    assert table[1].split()[1:] == ["in", "use", "the", "start", "[2/2]", "[2/2]", "-"]
    assert shown(first) == shown(second) == CLUSTER_KEY_TEXT


def test_a_node_that_was_away_gets_the_new_key_even_if_its_options_have_the_old_one(
    make_lab: Callable[[int], Lab],
) -> None:
    """One node had left, and one was killed. Both find the mesh with the old key. At its next start, a node uses the
    new one."""
    first, second, third = nodes = make_lab(3).nodes
    running = start_mesh(nodes)
    running[1].signal(signal.SIGTERM)
    assert running[1].wait(10) == 0
    running[2].kill()
    until(lambda: states(first)[third.name] == "failed", 30, "the third is known to have failed")

    done = first.wesher("key", "rotate")

    assert f"failed nodes: {third.name}; they will get the key if they return within 3d" in done.stdout
    new = shown(first)
    again = [start(second), start(third)]
    await_mesh(nodes)
    for node in (second, third):
        until(lambda n=node: shown(n) == new, 5, f"{node.name} has the new key")
    again[0].signal(signal.SIGTERM)
    assert again[0].wait(10) == 0
    again[0] = start(second)
    await_mesh(nodes)
    assert shown(second) == new
    assert "is being replaced by a rotation, so wesher uses the newer one" in again[0].stderr_text()


def test_another_node_can_continue_an_interrupted_key_rotation(make_lab: Callable[[int], Lab]) -> None:
    """One member hangs. The command ends and names it, and no node uses the new key yet. Then any node can continue."""
    first, second, third = nodes = make_lab(3).nodes
    running = start_mesh(nodes)
    os.kill(running[2].agent_pid, signal.SIGSTOP)
    try:
        broken = first.wesher("key", "rotate", "--wait", "1", check=False)
    finally:
        os.kill(running[2].agent_pid, signal.SIGCONT)
    assert broken.returncode == 1
    assert broken.stderr == (
        f"wesher: error: not all nodes have the new key after 1s: {third.name}; run the command again to continue, "
        "or skip a node with --without NAME\n"
    )
    assert shown(first) == CLUSTER_KEY_TEXT
    await_mesh(nodes)

    done = second.wesher("key", "rotate")

    assert done.stdout.startswith("continuing with key ")
    (new,) = {shown(node) for node in nodes}
    assert new != CLUSTER_KEY_TEXT
    assert all(len(listed(node)["keys"]) == 2 for node in nodes)


def read_rtts_ms(node: Node) -> dict[str, float | None]:
    """Return the round-trip time to each peer, by name."""
    return {peer["name"]: peer["rtt_ms"] for peer in status(node)["peers"]}


def check_old_key_is_erased(node: Node, new_key: str) -> None:
    """Wait until the state file has only the new key, and check that no file next to it has the old one."""
    until(lambda: keys_of(node) == {new_key}, 5, "the state file has it no more")
    grep = node.run("grep", "-rlF", "-e", CLUSTER_KEY_TEXT, "/var/lib/wesher", check=False)
    assert (grep.returncode, grep.stdout) == (1, ""), "nor has another file"


def await_tunnel(node: Node, other: Node) -> None:
    """Wait until `node` lists `other` as alive, and pings it by name."""
    until(lambda: states(node)[other.name] == "alive", 10, "they have each other")
    until(lambda: pings_by_name(node, other), 5, "and their tunnels")


def bring_back_with_new_key(node: Node, contact: Node, new_key: str) -> None:
    """Start a node that has missed a rotation. Once it reports that the mesh has another key, give it that key."""
    start(node, "--join", contact.address)
    problem = expect(Fault.OTHER_KEY, names=contact.address)
    until(lambda: status(node)["problems"][:1] == [problem], 15, "it reports the problem")

    node.write("/run/new.key", new_key.encode())
    node.wesher("key", "rotate", "--key-file", "/run/new.key")
    until(lambda: states(node).get(contact.name) == "alive", 30, "it is back")


def test_a_node_drops_the_old_key_when_its_grace_is_over(make_lab: Callable[[int], Lab]) -> None:
    """This is also true for a node that was killed meanwhile. The key of a missing node stays until an operator has
    forgotten the node. If it comes back then, it reports the problem and a solution, and the solution works."""
    first, second, away = nodes = make_lab(3).nodes
    running = start_mesh(nodes)
    # A node keeps the former key only for members that have answered its pings.
    until(lambda: read_rtts_ms(first)[away.name], 10, "it has answered")
    running[2].kill()
    until(lambda: states(first)[away.name] == "failed", 30, "the third is known to have failed")

    assert first.wesher("key", "rotate", "--grace", "59", check=False).returncode == 1
    first.wesher("key", "rotate", "--grace", "60")
    new = shown(first)
    running[1].kill()
    running[1] = start(second)
    until(lambda: listed(first)["keys"][1]["seconds_left"] is None, 75, "the former key stays for the missing one")
    first.wesher("forget", away.name)
    until(lambda: len(listed(first)["keys"]) == 1, 75, "the former key is dropped")
    until(lambda: len(listed(second)["keys"]) == 1, 75, "and by the one that was killed")

    for node in (first, second):
        check_old_key_is_erased(node, new)
    await_tunnel(first, second)
    await_tunnel(second, first)
    assert "was dropped" in running[1].stderr_text()

    bring_back_with_new_key(away, first, new)
    await_mesh(nodes)
    assert status(away)["problems"] == []


def test_an_operator_can_replace_a_leaked_key_on_each_node_without_a_grace(make_lab: Callable[[int], Lab]) -> None:
    """A node with the new key only understands other nodes with this key. Meanwhile, the tunnels keep working."""
    first, second = nodes = make_lab(2).nodes
    running = start_mesh(nodes)
    text = base64.b64encode(os.urandom(32)).decode()
    for node in nodes:
        node.write("/run/new.key", text.encode())

    told = first.wesher("key", "rotate", "--key-file", "/run/new.key")

    assert told.stdout.endswith("and cannot talk to nodes that lack it\n")
    assert keys_of(first) == {text}
    until(lambda: states(first)[second.name] == "failed", 30, "the first does not understand the second")
    until(lambda: first.ping(second.name), 5, "the tunnel works")
    second.wesher("key", "rotate", "--key-file", "/run/new.key")
    await_mesh(nodes)
    for node in nodes:
        until(lambda n=node, o=nodes: set(states(n).values()) == {"alive"}, 30, "they have found each other")
        assert keys_of(node) == {text}
    restarted(running[0], first, nodes)
    assert shown(first) == text  # the options still have the old one


def test_the_thief_of_a_replaced_key_loses_the_tunnels_when_forgotten(make_lab: Callable[[int], Lab]) -> None:
    """This is the procedure in security/hostile-nodes.md."""
    first, second, thief = nodes = make_lab(3).nodes
    start_mesh(nodes)
    text = base64.b64encode(os.urandom(32))
    for node in (first, second):
        node.write("/run/new.key", text)
        node.wesher("key", "rotate", "--key-file", "/run/new.key")

    for node in (first, second):
        until(lambda n=node: states(n)[thief.name] == "failed", 30, "the thief is no longer understood")
        until(lambda n=node: thief.ping(n.name), 5, "its tunnel still works")

    first.wesher("forget", thief.name)

    for node in (first, second):
        until(lambda n=node: not thief.ping(n.name) and thief.name not in states(n), 10, "its tunnel is gone")
    until(lambda: first.ping(second.name), 5, "the honest nodes still have theirs")


def restarted(daemon: Daemon, node: Node, nodes: Sequence[Node]) -> None:
    """Stop a node, and start it with the same options."""
    daemon.signal(signal.SIGTERM)
    assert daemon.wait(10) == 0
    start(node)
    await_mesh(nodes)


def test_an_invalid_key_file_is_refused(make_lab: Callable[[int], Lab]) -> None:
    """The node keeps its key."""
    (node,) = make_lab(1).nodes
    start(node)
    until(lambda: status(node), 10, "it is up")
    node.write("/run/bad.key", b"no key\n")
    for arguments in (
        ["--key-file", "/run/bad.key"],
        ["--key-file", "/run/none"],
        ["--key-file", KEY_FILE, "--dry-run"],
    ):
        refused = node.wesher("key", "rotate", *arguments, check=False)
        assert refused.returncode in (1, 2)
        assert len(refused.stderr.splitlines()) == 1 or refused.returncode == 2
    assert shown(node) == CLUSTER_KEY_TEXT
