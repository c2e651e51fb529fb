"""A mesh with a Go node gets an owner, step by step, while all its tunnels are in use."""

from __future__ import annotations

import signal
from collections.abc import Callable
from functools import partial
from itertools import permutations
from pathlib import Path

import pytest

from tests.interop.go import GoPeers
from tests.interop.mixed_cluster import MISSED_AGENT, give_tunnels, overlay
from tests.lab import Daemon, Lab, Node, until
from tests.lab.lab import wesher_command
from tests.lab.mesh import AGENT_UID, CLUSTER_KEY_TEXT, HELPER_UID, KEY_FILE, ask, public_key, states, status
from tests.lab.owners_computer import OWNER_KEY, approve_by_keys, settle_owner_on
from tests.lab.pinging import Pinging
from tests.lab.split_layout import as_user, helper_socket, start_wireguard
from wesher.admin.control.command_answers import MemberList

pytestmark = [pytest.mark.root, pytest.mark.go]

SERVICE = Path(__file__).parent / "restarting_service.py"
SETTINGS = "/etc/default/wesher"


def start_services(node: Node, join: Node | None) -> Daemon:
    """Start helper and agent as services that restart. Return the one with the helper."""
    start_wireguard(node)
    node.write(SETTINGS, b"")
    node.write(KEY_FILE, CLUSTER_KEY_TEXT.encode() + b"\n")
    node.run("chown", str(AGENT_UID), KEY_FILE)
    wesher, users = wesher_command(), f"--user={AGENT_UID}:{HELPER_UID}"
    node.write("/run/service.py", SERVICE.read_bytes(), mode=0o644)
    service = "/usr/bin/python3", "/run/service.py"
    helper = node.start_program(*service, helper_socket(), str(Path(wesher).with_name("wesher-privhelper")), users)
    contact = ("--join", join.address) if join else ()
    agent = (*as_user(AGENT_UID), wesher, "--helper-socket", helper_socket(), "--cluster-key-file", KEY_FILE)
    node.start_program(*service, "", *agent, *contact)
    until(lambda: status(node), 10, f"{node.name} is up")
    return helper


def restart(node: Node, helper: Daemon) -> None:
    """Restart the helper as `systemctl restart wesher-privhelper` does. Return when the next agent knows all
    members."""
    members = states(node).keys()
    before = status(node)["node"]["uptime_s"]
    helper.signal(signal.SIGUSR2)
    until(lambda: status(node)["node"]["uptime_s"] < before, 15, f"the next agent of {node.name} runs")
    until(lambda: states(node) == dict.fromkeys(members, "alive"), 15, f"{node.name} knows all members")


def check(node: Node) -> str:
    """Return the problems that the node's monitoring reports."""
    return node.wesher("status", "--check", check=False).stdout


def list_approved(node: Node) -> set[str]:
    return {member["name"] for member in ask(node, MemberList)["members"] if member["approved"]}


def start_mesh(nodes: list[Node]) -> dict[str, Daemon]:
    """Start the services on each node, and have the others join the first. Return their helpers by node name."""
    first, *joiners = nodes
    helpers = {first.name: start_services(first, None)}
    for node in joiners:
        helpers[node.name] = start_services(node, first)
    return helpers


def read_keys(nodes: list[Node]) -> dict[str, str]:
    return {node.name: public_key(node) for node in nodes}


def await_certificates(nodes: list[Node], names: set[str]) -> None:
    until(lambda: all(list_approved(node) == names for node in nodes), 15, "all nodes have each other's certificates")


def await_no_problem(node: Node) -> None:
    until(lambda: not check(node), 10, f"{node.name} has no problem")


def retire(go: Node, ours: list[Node]) -> None:
    """Disconnect the Go node, and have our nodes forget it when it has failed."""
    go.link_down()
    until(lambda: all(states(node)[go.name] == "failed" for node in ours), 30, "the Go node is gone")
    ours[0].wesher("forget", go.name)
    for node in ours:
        until(lambda n=node: go.name not in states(n), 10, f"{node.name} has forgotten it")


def test_a_mesh_with_a_go_node_gets_an_owner_and_loses_no_packet(
    make_lab: Callable[[int], Lab], peers: GoPeers
) -> None:
    """The key of each node's tunnels becomes its node key, so they outlast every restart. In the end the Go node is
    retired, and nobody is admitted without a certificate."""
    *ours, go = make_lab(4).nodes
    first = ours[0]
    helpers = start_mesh(ours)
    peers.start(go.name, go.address, node=go, meta=give_tunnels(go, *ours), join=[first.address])
    pairs = [*permutations(ours, 2), *((node, go) for node in ours)]
    for node, other in pairs:
        until(partial(node.ping, overlay(other.name)), 10, f"{node.name} reaches {other.name}")
    keys = read_keys(ours)
    streams = {(node.name, other.name): Pinging(node.start_program, overlay(other.name), 0.1) for node, other in pairs}

    peers.allow(MISSED_AGENT)
    first.run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", OWNER_KEY)
    owner = first.read(f"{OWNER_KEY}.pub").decode().split()[1]
    for node in ours:
        node.write(SETTINGS, f"WESHER_OWNER={owner}\nWESHER_UNSIGNED=all\n".encode())
        restart(node, helpers[node.name])
    settle_owner_on(first)
    approve_by_keys(first, *ours)
    # `wesher-owner init` waits for this too. A node that stops accepting unsigned nodes before gossip has brought it a
    # peer's certificate must drop that peer until it has.
    await_certificates(ours, set(keys))
    for node in ours:
        node.write(SETTINGS, f"WESHER_OWNER={owner}\nWESHER_UNSIGNED={go.name}\n".encode())
        restart(node, helpers[node.name])
        await_no_problem(node)
    assert [streams.pop((node.name, go.name)).losses() for node in ours] == [set()] * 3

    peers.allow(r"Push/Pull with \w+ failed: .*(timeout|no route to host)")
    retire(go, ours)
    for node in ours:
        node.write(SETTINGS, f"WESHER_OWNER={owner}\n".encode())
        restart(node, helpers[node.name])
    for node in ours:
        await_no_problem(node)

    assert keys == read_keys(ours)
    losses = {pair: stream.losses() for pair, stream in streams.items()}
    assert {pair: set() for pair in streams} == losses
