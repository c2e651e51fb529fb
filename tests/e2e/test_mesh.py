"""Properties of a mesh that the original's scenarios (test_scenarios.py) do not show. Examples are a restart after a
kill, a stop without a trace, the operator's lines in the hosts file, and a node with another cluster key."""

import json
import signal
from collections.abc import Callable
from ipaddress import ip_network

import pytest

from tests.lab import Lab, until
from tests.lab.faults import expect_cause
from tests.lab.mesh import (
    CLUSTER_KEY_TEXT,
    INTERFACE,
    await_mesh,
    has_nothing_left,
    held_names,
    managed_names,
    overlay_routes,
    peer_keys,
    public_key,
    start,
    start_mesh,
    status,
)
from wesher.common.wording.faults import Fault
from wesher.warden.addressing import derive

pytestmark = pytest.mark.root


def test_a_mesh_can_use_ipv6_inside_and_outside_the_tunnels(make_lab: Callable[[int], Lab]) -> None:
    """Gossip, tunnels, routes and hosts lines have no IPv4 address."""
    lab = make_lab(2)
    first, second = lab.nodes
    net = ("--overlay-net", "fd00:1234::/64")
    start(first, *net, "--bind-addr", first.address6)
    start(second, *net, "--bind-addr", second.address6, "--join", first.address6)

    for node, other in ((first, second), (second, first)):
        until(lambda n=node, o=other: set(managed_names(n)) == {o.name}, 10, f"{node.name} has the name")
        address = managed_names(node)[other.name]
        assert address.startswith("fd00:1234::")
        until(lambda n=node, a=address: n.ping(a), 5, f"{node.name} pings {address}")
        assert node.run("getent", "ahostsv6", other.name).stdout.split()[0] == address
        assert status(node)["peers"][0]["endpoint"] == other.address6


@pytest.mark.covers("C-81")
def test_a_killed_node_that_returns_replaces_its_old_key(lab: Lab) -> None:
    """The other nodes have not noticed the failure, and still have the old key. The new announcement has a higher
    incarnation."""
    daemons = start_mesh(lab.nodes)
    first, second, third = lab.nodes
    old = public_key(second)
    daemons[1].signal(signal.SIGKILL)
    daemons[1].wait(5)
    until(lambda: INTERFACE not in second.links(), 1, "the killed node's link is gone")

    start(second)

    until(lambda: status(second), 10, "up again")
    until(lambda: {public_key(second)} <= peer_keys(first) & peer_keys(third), 2, "the new key is in use")
    until(lambda: old not in peer_keys(first) | peer_keys(third), 2, "the old key is gone")
    await_mesh(lab.nodes)


@pytest.mark.covers("C-61", "C-75")
@pytest.mark.quick
def test_a_node_leaves_the_mesh_after_sigterm_and_cleans_up(lab: Lab) -> None:
    """All others know it within 2 s. The hosts file of the node is the same as before its start."""
    before = [node.hosts() for node in lab.nodes]
    daemons = start_mesh(lab.nodes)
    first, second, third = lab.nodes
    gone = public_key(third)

    daemons[2].signal(signal.SIGTERM)

    until(lambda: gone not in peer_keys(first) | peer_keys(second), 2, "the others dropped the peer")
    until(lambda: held_names(first) == held_names(second) == {third.name}, 2, "and hold its name")
    assert 0 == daemons[2].wait(10)
    assert has_nothing_left(third, but_held={first.name, second.name})
    third.wesher("leave")
    assert before[2] == third.hosts()
    assert {"alive": 2, "left": 1} == {k: v for k, v in status(first)["mesh"].items() if k in ("alive", "left")}
    assert len(overlay_routes(first)) == 1


@pytest.mark.covers("C-61")
def test_a_node_leaves_the_mesh_after_ctrl_c(make_lab: Callable[[int], Lab]) -> None:
    """Ctrl-C sends SIGINT to the foreground process, which is the helper."""
    lab = make_lab(1)
    before = lab.nodes[0].hosts()
    daemon = start(lab.nodes[0])
    until(lambda: status(lab.nodes[0]), 5, "up")

    daemon.signal(signal.SIGINT)

    assert 0 == daemon.wait(10)
    assert has_nothing_left(lab.nodes[0])
    assert before == lab.nodes[0].hosts()


def test_a_hosts_file_without_a_final_line_end_gains_nothing_else(make_lab: Callable[[int], Lab]) -> None:
    """wesher has to add a line end before its own lines."""
    lab = make_lab(2)
    peculiar = b"127.0.0.1 localhost\r\n\n# tabs\tand spaces  \n192.0.2.1 last.example # no end"
    lab.nodes[1].write_hosts(peculiar)
    daemons = start_mesh(lab.nodes)
    assert peculiar == lab.nodes[1].hosts()[: len(peculiar)]

    daemons[1].signal(signal.SIGTERM)
    daemons[1].wait(10)
    lab.nodes[1].wesher("leave")

    assert peculiar + b"\n" == lab.nodes[1].hosts()


@pytest.mark.covers("C-58")
def test_a_first_node_generates_a_cluster_key_and_saves_it(make_lab: Callable[[int], Lab]) -> None:
    """`key show` prints the key. After a restart, the node uses the same key."""
    node = make_lab(1).nodes[0]
    daemon = node.start("--user", "61001:61002")
    until(lambda: status(node), 5, "up")
    key = node.wesher("key", "show").stdout.strip()
    daemon.signal(signal.SIGTERM)
    daemon.wait(10)
    saved = json.loads(node.read("/var/lib/wesher/wgoverlay.json"))
    assert key == saved["ClusterKey"]
    assert "new cluster key" not in daemon.stdout_text() + daemon.stderr_text()  # shown only on a terminal

    node.start("--user", "61001:61002")
    until(lambda: status(node), 5, "up again")

    assert key == node.wesher("key", "show").stdout.strip()


@pytest.mark.covers("C-34")
def test_init_makes_a_new_key_and_keeps_a_copy_of_the_old_state(make_lab: Callable[[int], Lab]) -> None:
    """So the operator can return to the old mesh."""
    node = make_lab(1).nodes[0]
    daemon = start(node)
    until(lambda: status(node), 5, "up")
    daemon.signal(signal.SIGTERM)
    daemon.wait(10)

    node.start("--user", "61001:61002", "--init")
    until(lambda: status(node), 5, "up again")

    assert node.wesher("key", "show").stdout.strip() != CLUSTER_KEY_TEXT
    aside = json.loads(node.read("/var/lib/wesher/wgoverlay.json.old-1"))
    assert aside["ClusterKey"] == CLUSTER_KEY_TEXT


def test_a_node_with_another_cluster_key_cannot_join(lab: Lab) -> None:
    """It logs that, and tries again. No member sees it."""
    first, second, stranger = lab.nodes
    start(first)
    start(second, "--join", first.address)
    await_mesh([first, second])
    daemon = stranger.start("--user", "61001:61002", "--join", first.address)

    until(lambda: "could not join cluster" in daemon.stderr_text(), 10, "the stranger says it cannot join")

    assert 1 == status(stranger)["mesh"]["size"]
    assert {second.name} == set(managed_names(first))


def test_a_lock_on_the_hosts_file_does_not_prevent_the_removal_of_our_lines(make_lab: Callable[[int], Lab]) -> None:
    """Any local user can lock the file. A name whose address is no longer blocked would send packets unencrypted."""
    lab = make_lab(2)
    node = lab.nodes[0]
    before = node.hosts()
    daemon = start_mesh(lab.nodes)[0]
    lock = "f = open('/etc/hosts'); fcntl.lockf(f, fcntl.LOCK_SH); print('ok', flush=True); signal.pause()"
    user = ("setpriv", "--reuid=61003", "--regid=61003", "--clear-groups")
    holder = node.start_program(*user, "/usr/bin/python3", "-c", f"import fcntl, signal; {lock}")
    until(lambda: "ok" in holder.stdout_text(), 5, "the lock is held")

    daemon.signal(signal.SIGTERM)

    assert daemon.wait(15) == 0
    node.wesher("leave")
    assert before == node.hosts()


def test_a_peer_is_refused_if_the_operator_has_a_route_to_its_address(make_lab: Callable[[int], Lab]) -> None:
    """The operator's route stays, and `status` names the peer with the reason."""
    first, second = make_lab(2).nodes
    address = str(derive(ip_network("10.0.0.0/8"), second.name.encode(), 0))
    start(first)
    until(lambda: status(first), 5, "up")
    first.run("ip", "route", "add", f"{address}/32", "dev", "eth0")
    before = first.run("ip", "route").stdout

    start(second, "--join", first.address)
    until(lambda: status(first)["refused"], 10, "the peer is refused")

    refused = {entry["name"]: entry["peer_reason"] for entry in status(first)["refused"]}
    assert refused == {second.name: expect_cause(Fault.PEER_LOCAL_NETWORK)}
    assert before == first.run("ip", "route").stdout
    assert not managed_names(first)


def test_a_replaced_hosts_file_is_not_changed(make_lab: Callable[[int], Lab]) -> None:
    """Some editors write a new file, and rename it over the old one. The new file has none of our lines, and the log
    reports it."""
    lab = make_lab(2)
    first, second = lab.nodes
    daemon = start(first)
    until(lambda: status(first), 5, "up")
    first.run("cp", "/etc/hosts", "/etc/hosts.new")
    first.run("mv", "/etc/hosts.new", "/etc/hosts")
    before = first.hosts()

    start(second, "--join", first.address)
    until(lambda: expect_cause(Fault.HOSTS_REPLACED).is_in(daemon.stderr_text()), 10, "the log reports it")

    until(lambda: len(peer_keys(first)) == 1, 10, "the tunnel does not depend on the file")
    assert before == first.hosts()
    daemon.signal(signal.SIGTERM)
    assert daemon.wait(10) == 0
    assert before == first.hosts()


def test_two_idle_nodes_have_a_handshake(make_lab: Callable[[int], Lab]) -> None:
    """No program sends a packet. So the tunnel already works for the first packet."""
    nodes = make_lab(2).nodes
    start(nodes[0])
    start(nodes[1], "--join", nodes[0].address)
    for node in nodes:
        until(lambda n=node: [p["last_handshake_s"] for p in status(n)["peers"]] not in ([], [None]), 15, "a handshake")
