"""`wesher leave` and `wesher forget`: their effect on the node, and on the other members."""

from __future__ import annotations

import signal
from collections.abc import Callable, Sequence
from typing import Any

import pytest

from privhelper.routing import ALIAS
from tests.lab import Daemon, Lab, Node, until
from tests.lab.faults import expect
from tests.lab.installation import find_python
from tests.lab.layouts import Layout
from tests.lab.mesh import (
    INTERFACE,
    USERS,
    ask,
    await_mesh,
    closed_addresses,
    has_nothing_left,
    held_names,
    join_up,
    managed_names,
    overlay_routes,
    peer_keys,
    public_key,
    start,
    start_mesh,
    states,
    status,
)
from tests.lab.split_layout import as_user, start_agent, start_helper, start_split
from wesher.admin.control.command_answers import MemberList
from wesher.common.wording.faults import Fault

pytestmark = pytest.mark.root


@pytest.mark.covers("C-61")
@pytest.mark.smoke
def test_the_leave_command_takes_a_node_out_of_the_mesh_and_ends_its_daemon(
    layout: Layout, make_lab: Callable[[int], Lab]
) -> None:
    """When the command returns, nothing of wesher is left on the node. The other node forgets it."""
    first, second = nodes = make_lab(2).nodes
    running, _ = join_up(layout.start, nodes)

    done = first.wesher("leave")

    assert done.stdout.startswith("this node has left the mesh")
    assert layout.leaves_no_trace(first)
    until(lambda: not states(second), 2, "the other node has forgotten it")
    until(lambda: not peer_keys(second), 2, "the other node has dropped its peer")
    until(lambda: not managed_names(second), 2, "and released its name")
    if layout.name == "launched":
        assert running.wait(5) == 0
    again = first.wesher("leave", check=False)
    assert (again.returncode, again.stdout) == (3, "")


def members(node: Node) -> dict[str, dict[str, Any]]:
    """Return the entry of each member by name, as `wesher members` shows it."""
    return {entry["name"]: entry for entry in ask(node, MemberList)["members"]}


def test_a_restarted_node_remembers_which_member_left_and_which_failed(make_lab: Callable[[int], Lab]) -> None:
    """Gossip does not report these members to the new agent. The state file has their last state."""
    first, second, third = nodes = make_lab(3).nodes
    running = start_mesh(nodes)
    running[0].signal(signal.SIGTERM)
    assert running[0].wait(10) == 0
    running[1].kill()
    for name, state in ((first.name, "left"), (second.name, "failed")):
        until(lambda n=name, s=state: members(third)[n]["state"] == s, 30, f"{name} has {state}")
    running[2].signal(signal.SIGTERM)
    assert running[2].wait(10) == 0
    start(third)
    until(lambda: status(third), 10, "it is up again, and alone")
    found = members(third)
    assert {first.name: "left", second.name: "failed", third.name: "alive"} == {
        name: entry["state"] for name, entry in found.items()
    }
    assert {third.name} == {name for name, entry in found.items() if entry["in_gossip"]}
    assert all(found[node.name]["last_seen_s"] is not None for node in nodes)
    assert {first.name: "left", second.name: "failed"} == states(third)  # it expects both back


def test_the_forget_command_removes_a_failed_member_from_every_node(make_lab: Callable[[int], Lab]) -> None:
    """Its retained tunnels, routes and names disappear at once. A node that was away forgets the member when it
    returns.

    A live member cannot be forgotten. A forgotten member can join again.
    """
    first, second, away, lost = nodes = make_lab(4).nodes
    running = start_mesh(nodes)
    here = [first, second]
    key = public_key(lost)
    running[2].signal(signal.SIGTERM)
    assert running[2].wait(10) == 0
    refused = first.wesher("forget", lost.name, check=False)
    assert (refused.returncode, refused.stdout) == (1, "")
    assert refused.stderr == "wesher: error: " + expect(Fault.IS_ALIVE, name=lost.name) + "\n"
    assert first.wesher("forget", "nobody", check=False).returncode == 1
    running[3].kill()
    for node in here:
        until(lambda n=node: states(n)[lost.name] == "failed", 30, f"{node.name} knows that it has failed")
        assert key in peer_keys(node)

    first.wesher("forget", lost.name)

    for node in here:
        until(lambda n=node: lost.name not in members(n), 5, f"{node.name} has forgotten it")
        until(lambda n=node: lost.name not in managed_names(n), 5, "no name of it is left")
        assert held_names(node) == {away.name}
        until(lambda n=node: key not in peer_keys(n) and len(overlay_routes(n)) == 1, 5, "nor a peer")
    assert first.wesher("forget", lost.name, check=False).returncode == 1  # no node remembers the member
    start(away)  # its state file has the lost member as alive
    await_mesh([first, second, away])
    until(lambda: lost.name not in members(away), 5, "the node that was away forgets it too")
    lost.start("--user", USERS)
    await_mesh(nodes)


def test_a_node_that_has_left_is_a_member_again_after_its_next_start(make_lab: Callable[[int], Lab]) -> None:
    """In the split layout, the leave ends helper and agent, and a service manager starts both again. The next agent
    finds the mesh by its state file."""
    first, second = nodes = make_lab(2).nodes
    split, _ = join_up(start_split, nodes)

    first.wesher("leave")

    assert split.agent.wait(5) == 0
    assert split.helper.wait(5) == 0
    start_helper(first)
    start_agent(first)
    await_mesh(nodes)
    assert states(second) == {first.name: "alive"}


def test_the_leave_command_fails_if_the_helper_ends_too_early(make_lab: Callable[[int], Lab]) -> None:
    """The helper is killed during the leave. So the command does not know whether everything is removed."""
    nodes = make_lab(2).nodes
    running, _ = start_mesh(nodes)
    running.signal(signal.SIGSTOP)
    leaving = nodes[0].start("leave")
    until(lambda: not states(nodes[1]), 10, "it has left")
    running.signal(signal.SIGKILL)
    assert leaving.wait(10) == 1


DECOYS: dict[str, Sequence[str]] = {
    "a user's process": as_user(65534),
    "a user's process that has all capabilities in its own namespace": (
        *as_user(65534),
        "unshare",
        "--user",
        "--map-root-user",
    ),
    "the helper of another network": ("unshare", "--net"),
}
"""The beginnings of command lines that start a process like the helper."""


def has_helper(decoy: Daemon) -> bool:
    """Return whether the process runs that looks like the helper."""
    return any("wesher.warden" in argv for argv in decoy.children().values())


def test_leave_as_root_ends_only_the_helper_of_the_interface(make_lab: Callable[[int], Lab]) -> None:
    """Any user can start a process that looks like the helper. Another instance runs on the same machine."""
    first, second = nodes = make_lab(2).nodes
    start_mesh(nodes)
    other = start(first, "--interface", "wgother", "--cluster-port=7947", "--wireguard-port=51821", "--no-etc-hosts")
    # Without an end of its configuration on descriptor 3, the helper waits.
    wait = f"sleep 1000 | exec {find_python()} -I -m wesher.warden {INTERFACE} 3<&0"
    decoys = {what: first.start_program(*command, "sh", "-c", wait) for what, command in DECOYS.items()}
    for what, decoy in decoys.items():
        until(lambda d=decoy: has_helper(d), 10, what)
    until(lambda: "inet " in first.run("ip", "address", "show", "wgother").stdout, 20, "the other has its address")

    first.wesher("leave")

    assert has_nothing_left(first)
    assert closed_addresses(first) == 1  # the other instance's own
    assert [] == [what for what, decoy in decoys.items() if not has_helper(decoy)]
    assert other.alive()
    until(lambda: not states(second), 2, "the other node has forgotten it")


@pytest.mark.covers("T-70")
def test_leave_as_root_needs_no_agent(make_lab: Callable[[int], Lab]) -> None:
    """The helper keeps the tunnels when its agent has ended. The command also works if an attacker controls the
    agent."""
    nodes = make_lab(2).nodes
    split, _ = join_up(start_split, nodes)
    split.agent.kill()
    assert overlay_routes(nodes[0])

    done = nodes[0].wesher("leave")

    assert done.stdout.startswith("the daemon was not running; the tunnels are removed")
    assert split.helper.wait(5) == 0
    assert closed_addresses(nodes[0]) == 0


def test_leave_succeeds_only_once_a_custom_hosts_file_is_clean(make_lab: Callable[[int], Lab]) -> None:
    """The helper was killed, and the command's own environment doesn't name the file."""
    node, other = make_lab(2).nodes
    path, own_line = "/etc/hosts.mesh", b"192.0.2.9 printer\n"
    node.write(path, own_line, mode=0o644)
    start(other)
    running = start(node, "--hosts-file", path, "--join", other.address)
    until(lambda: other.name.encode() in node.read(path), 10, "the name is written")
    running.kill()
    until(lambda: INTERFACE not in node.links(), 10, "wireguard-go has exited")

    node.run("mount", "--bind", "--read-only", path, path)
    refused = node.wesher("leave", check=False)
    assert refused.returncode == 1
    assert f"cannot remove the nodes' names from {path}" in refused.stderr
    assert closed_addresses(node) == 2  # the other node's and its own

    node.run("umount", path)
    node.wesher("leave")
    assert (node.read(path), closed_addresses(node)) == (own_line, 0)


def test_leave_names_the_interface_of_a_killed_helper(make_lab: Callable[[int], Lab]) -> None:
    """The interface still has its tunnels, and the helper could also run in a container. The remedy works."""
    node, _ = nodes = make_lab(2).nodes
    running, _ = start_mesh(nodes)
    running.kill()
    # wireguard-go ends with the helper. The kernel's interface stays.
    node.run("ip", "link", "add", INTERFACE, "type", "veth", "peer", "name", "other-end")
    node.run("ip", "link", "set", INTERFACE, "alias", ALIAS)

    refused = node.wesher("leave", check=False)

    assert refused.returncode == 1
    remedy = refused.stderr.strip().partition("otherwise run: sudo ")[2]
    node.run(*remedy.split())
    assert managed_names(node)
    assert "addresses are unblocked" in node.wesher("leave").stdout
    assert has_nothing_left(node)
    assert closed_addresses(node) == 0
