"""A mesh that was cut, lost its power, or lost its contact. It becomes one mesh again without any option.

The simulator tests long cuts, after which the members have forgotten each other. Its hours take only seconds.
"""

from __future__ import annotations

import json
import re
import signal
from collections.abc import Callable
from functools import partial

import pytest

from tests.lab import Lab, Node, until
from tests.lab.faults import expect
from tests.lab.layouts import Layout
from tests.lab.mesh import USERS, await_mesh, join_up, move, public_key, start, start_mesh, states, status
from tests.lab.split_layout import start_agent, start_split
from tests.lab.turns import on_ipv4
from wesher.common.wording.faults import Fault

pytestmark = pytest.mark.root

FILE = "/var/lib/wesher/wgoverlay.json"
TODAY = 217_000_000
"""Seconds from the beginning of 2020 to November 2026."""


def others_are(node: Node, others: list[Node], state: str) -> bool:
    """Return whether all `others` have this state in the view of `node`."""
    known = states(node)
    return all(known.get(other.name) == state for other in others)


def saved(node: Node) -> dict[str, str]:
    """Return the last state of each member, from the state file."""
    return {entry["Name"]: entry["Wesher"]["Last"] for entry in json.loads(node.read(FILE))["Nodes"]}


@pytest.mark.covers("T-39", "C-72")
def test_two_halves_that_consider_each_other_failed_are_one_mesh_again_in_half_a_minute(
    make_lab: Callable[[int], Lab],
) -> None:
    """No node is started again, and no node gets a contact. All nodes keep their keys."""
    lab = make_lab(4)
    left, right = lab.nodes[:2], lab.nodes[2:]
    start_mesh(lab.nodes)
    keys = [public_key(node) for node in lab.nodes]
    lab.partition(left, right)
    for node, others in ((left[0], right), (right[0], left)):
        until(lambda n=node, o=others: others_are(n, o, "failed"), 30, f"{node.name} considers the other half failed")
    lab.heal()
    for node in lab.nodes:
        others = [other for other in lab.nodes if other is not node]
        until(lambda n=node, o=others: others_are(n, o, "alive"), 30, f"{node.name} has everybody again")
    await_mesh(lab.nodes)
    assert keys == [public_key(node) for node in lab.nodes]


@pytest.mark.smoke
def test_a_mesh_that_lost_its_power_comes_back_without_an_option(make_lab: Callable[[int], Lab]) -> None:
    """All nodes failed at once. Each has a new WireGuard key, and remembers the members by its state file."""
    nodes = make_lab(3).nodes
    for daemon in start_mesh(nodes):
        daemon.kill()
    for node in nodes:
        node.start("--user", USERS)
    await_mesh(nodes)


def test_a_node_whose_contact_is_gone_finds_the_mesh_by_its_saved_members(make_lab: Callable[[int], Lab]) -> None:
    """All nodes have joined the same machine. It has left for good, but is still in the options."""
    contact, member, restarted = nodes = make_lab(3).nodes
    running = start_mesh(nodes)
    for daemon in (running[0], running[2]):
        daemon.signal(15)
        assert daemon.wait(20) == 0
    start(restarted, "--join", contact.address)
    await_mesh([member, restarted])
    assert states(member)[restarted.name] == "alive"


@pytest.mark.covers("C-72")
def test_a_node_finds_a_contact_that_starts_later(make_lab: Callable[[int], Lab]) -> None:
    """One of two contacts answers at once. The other starts later, and has no contact itself."""
    first, joiner, later = nodes = make_lab(3).nodes
    start(first)
    start(joiner, "--join", f"{first.address},{later.address}")
    await_mesh([first, joiner])
    start(later)
    until(lambda: status(later), 10, "it is up, and alone")
    until(lambda: others_are(later, [first, joiner], "alive"), 30, "it is found")
    await_mesh(nodes)


@on_ipv4
def test_a_node_ignores_its_own_addresses_among_the_contacts(make_lab: Callable[[int], Lab]) -> None:
    """All nodes can have the same list of contacts. This node is in it with several addresses."""
    (node,) = make_lab(1).nodes
    node.run("ip", "address", "add", "192.168.78.1/24", "dev", "eth0")
    running = start(node, "--join", f"{node.address},192.168.78.1,127.0.0.1", "--log-level", "info")
    until(lambda: status(node)["problems"] == [], 5, "it is not waiting for itself")
    assert "could not join" not in running.stderr_text()


def test_a_reload_tries_missing_contacts_at_once(layout: Layout, make_lab: Callable[[int], Lab]) -> None:
    """After each failure, the node waits longer. The reload ends the wait, and the next one is short. The contact is
    then found at another address."""
    node, other, wrong = make_lab(3).nodes
    node.write_hosts(node.hosts() + f"{wrong.address} contact\n".encode())
    running = layout.start(node, "--join", "contact")

    def waits() -> list[float]:
        return [float(wait) for wait in re.findall(r"retrying in ([0-9.]+)s", running.stderr_text())]

    until(lambda: waits()[-1] > 2, 60, "it waits for long, and will wait for at least 1 s next time")
    before = len(waits())
    running.signal(signal.SIGHUP)
    until(lambda: min(waits()[before:]) < 0.9, 10, "it has tried again, and will do so soon")
    start(other)
    node.write_hosts(node.hosts().replace(f"{wrong.address} contact".encode(), f"{other.address} contact".encode()))
    await_mesh([node, other])


RESOLVER = """
import socket, struct, sys
listener = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
listener.bind(("127.0.0.1", 53))
print("ready", flush=True)
while True:
    query, client = listener.recvfrom(512)
    name = query[13 : 13 + query[12]]
    end = query.index(0, 12) + 5
    (kind,) = struct.unpack(">H", query[end - 4 : end - 2])
    try:
        found = [line.split() for line in open("/run/zone") if line.split()[0].encode() == name]
    except OSError:
        found = []
    family = {1: socket.AF_INET, 28: socket.AF_INET6}.get(kind)
    data = [socket.inet_pton(family, to) for _, to in found if family and (":" in to) == (kind == 28)]
    records = b"".join(b"\\xc0\\x0c" + struct.pack(">HHIH", kind, 1, 0, len(d)) + d for d in data)
    head = struct.pack(">HHHHH", 0x8180 if found else 0x8183, 1, len(data), 0, 0)
    listener.sendto(query[:2] + head + query[12:end] + records, client)
"""
"""A DNS server. It answers with the addresses that are in /run/zone at that time."""


@on_ipv4
@pytest.mark.parametrize("right", ["192.168.77.2", "fd77::2"], ids=["A", "AAAA"])
def test_a_node_resolves_a_contact_again_and_tries_all_its_addresses(
    right: str, make_lab: Callable[[int], Lab]
) -> None:
    """This works by DNS, long after the agent has entered its sandbox. The right address is not the first one, or is an
    IPv6 address."""
    node, other = nodes = make_lab(2).nodes
    node.write("/run/zone", b"contact 192.168.77.98\ncontact fd77::98\n", mode=0o644)
    resolver = node.start_program("/usr/bin/python3", "-c", RESOLVER)
    until(lambda: "ready" in resolver.stdout_text(), 5, "names are resolved")
    node.write("/etc/resolv.conf", b"nameserver 127.0.0.1\noptions attempts:1 timeout:1\n", mode=0o644)
    options = ("--bind-addr", "::") if ":" in right else ()
    running = start(node, "--join", "contact.example", *options)
    start(other, *options)
    until(lambda: running.stderr_text().count("could not join cluster") >= 3, 30, "nobody is there")
    node.write("/run/zone", f"contact 192.168.77.98\ncontact fd77::98\ncontact {right}\n".encode(), mode=0o644)
    await_mesh(nodes)


@pytest.mark.covers("C-72", "C-89")
def test_a_member_is_remembered_for_the_time_that_forget_after_gives(make_lab: Callable[[int], Lab]) -> None:
    """One node forgets the failed member after some seconds. The other still has it, with its last state."""
    short, long = nodes = make_lab(2).nodes
    ghost = {"Name": "ghost", "Addr": "10.99.0.77", "Wesher": {"Seen": TODAY - 100_000, "Last": "failed"}}
    for node in nodes:
        node.run("mkdir", "-m", "700", "/var/lib/wesher")
        node.write(FILE, json.dumps({"ClusterKey": None, "Nodes": [ghost]}).encode())
    start(short, "--forget-after", "3")
    start(long, "--forget-after", "365d", "--join", short.address)
    await_mesh(nodes)
    until(lambda: saved(short) == {long.name: "alive"}, 30, "forgotten by one")
    until(lambda: saved(long) == {"ghost": "failed", short.name: "alive"}, 10, "remembered by the other")


@pytest.mark.covers("C-06")
@on_ipv4
@pytest.mark.parametrize("how", ["left", "crashed"])
def test_all_members_find_a_node_that_returns_at_another_address(how: str, make_lab: Callable[[int], Lab]) -> None:
    """The node left or crashed. It starts again at once, without an option."""
    nodes = make_lab(4).nodes
    running = start_mesh(nodes)
    moved, others = nodes[3], nodes[:3]
    if how == "left":
        running[3].signal(signal.SIGTERM)
        assert running[3].wait(10) == 0
    else:
        running[3].kill()
    move(moved, "192.168.77.44")
    moved.start("--user", USERS)
    until(lambda: status(moved), 10, "it is up")
    for node in others:
        until(lambda n=node: gossip_address(n, moved.name) == "192.168.77.44:7946", 10, f"{node.name} follows it")
    await_mesh(nodes)


def gossip_address(node: Node, name: str) -> str | None:
    """Return the gossip address of a live member in the view of `node`. If the member is not alive, return None."""
    (found,) = (peer for peer in status(node)["peers"] if peer["name"] == name)
    return found["gossip_addr"] if found["state"] == "alive" else None


@pytest.mark.covers("C-07")
@on_ipv4
def test_all_members_find_a_running_node_whose_address_changes(layout: Layout, make_lab: Callable[[int], Lab]) -> None:
    """No process is started again. All nodes keep their keys, and the tunnels stay all the time."""
    nodes = make_lab(4).nodes
    join_up(layout.start, nodes)
    moved = nodes[3]
    others = nodes[:3]
    keys = [public_key(node) for node in nodes]
    handshakes = [handshake(node, moved) for node in others]

    def has_followed(node: Node) -> bool:
        return gossip_address(node, moved.name) == "192.168.77.44:7946"

    move(moved, "192.168.77.44")
    until(lambda: moved.ping(others[0].name), 5, "it reaches others, who have said nothing to it yet")
    for node in others:
        until(partial(has_followed, node), 10, f"{node.name} follows it")

    assert handshakes == [handshake(node, moved) for node in others]
    await_mesh(nodes)
    assert keys == [public_key(node) for node in nodes]
    assert status(moved)["problems"] == []


def handshake(node: Node, other: Node) -> str:
    """Return the time of the last handshake, from the node's device. A peer that was removed and added again has
    none."""
    shown = node.run("wg", "show", "wgoverlay", "latest-handshakes").stdout.splitlines()
    (when,) = (line.split()[1] for line in shown if line.split()[0] == public_key(other))
    assert when != "0"
    return when


@pytest.mark.hosts("plain", because="the machine has no other address")
def test_a_node_that_gets_its_lost_address_back_is_a_member_again(make_lab: Callable[[int], Lab]) -> None:
    """The address was missing for so long that the members consider the node failed. The node did not leave, and
    announced no other address."""
    node, *others = nodes = make_lab(3).nodes
    running = start_mesh(nodes)
    node.run("ip", "address", "flush", "dev", "eth0", "scope", "global")
    for other in others:
        until(lambda o=other: others_are(o, [node], "failed"), 30, f"{other.name} considers it failed")
    until(lambda: expect(Fault.ADDRESS_LOST) in status(node)["problems"], 5, "it reports the reason")
    node.run("ip", "address", "add", f"{node.address}/24", "dev", "eth0")
    for other in others:
        until(lambda o=other: others_are(o, [node], "alive"), 30, f"{other.name} has it again")
    await_mesh(nodes)
    until(lambda: status(node)["problems"] == [], 5, "the problem is solved at the next check of the address")
    assert not re.search("this host (has lost|no longer has)", running[0].stderr_text())


@pytest.mark.hosts("plain", because="it has a default route of its own")
def test_a_node_with_bind_iface_waits_until_the_interface_has_its_address_again(make_lab: Callable[[int], Lab]) -> None:
    """The host has another route, but the node does not use it. When the address is back, gossip is still bound to
    it."""
    nodes = make_lab(2).nodes
    node, other = nodes
    node.inside.ip(
        "link add spare type veth peer name far",
        "link set spare up",
        "link set far up",
        "address add 172.16.9.1/24 dev spare",
        "route replace default via 172.16.9.2",
    )
    running = join_up(start, nodes, "--bind-iface", "eth0")
    node.run("ip", "address", "del", f"{node.address}/24", "dev", "eth0")
    until(lambda: others_are(other, [node], "failed"), 30, "it is considered failed")
    until(lambda: expect(Fault.ADDRESS_LOST) in status(node)["problems"], 5, "it reports the reason")
    node.run("ip", "address", "add", f"{node.address}/24", "dev", "eth0")
    until(lambda: others_are(other, [node], "alive"), 30, "it is back")
    assert running[0].alive()


@pytest.mark.hosts("plain", because="a public address takes the place of the only one")
def test_an_agent_with_bind_iface_ends_if_the_address_of_the_interface_changes(make_lab: Callable[[int], Lab]) -> None:
    """The agent leaves the mesh and ends. The tunnels stay, and the members find the next agent."""
    options = ("--bind-iface", "eth0")
    nodes = make_lab(3).nodes
    moved, others = nodes[2], nodes[:2]
    for number, node in enumerate(nodes, start=1):
        node.run("ip", "address", "del", f"{node.address}/24", "dev", "eth0")
        node.address = f"8.8.8.{number}"
        node.run("ip", "address", "add", f"{node.address}/24", "dev", "eth0")
    running = join_up(start_split, nodes, *options)
    key = public_key(moved)
    move(moved, "8.8.8.44")
    assert running[2].agent.wait(10) == 1
    gone = "this host has lost address 8.8.8.3 and now has 8.8.8.44; the agent is exiting"
    assert gone in running[2].agent.stderr_text()
    for other in others:
        until(lambda o=other: others_are(o, [moved], "left"), 5, f"{other.name} knows that it has left")
    start_agent(moved, *options)
    for other in others:
        until(lambda o=other: gossip_address(o, moved.name) == "8.8.8.44:7946", 10, f"{other.name} follows it")
    await_mesh(nodes)
    assert public_key(moved) == key
