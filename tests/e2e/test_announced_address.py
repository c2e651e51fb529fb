"""The address that a node announces if its machine has several, and the reasons to announce another one."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import pairwise

import pytest

from tests.lab import Lab, Node, Pinging, bound, until
from tests.lab.firewall_rules import dropping
from tests.lab.mesh import await_mesh, join_up, start, status
from tests.lab.owned_daemons import Begin, with_and_without_owner
from tests.lab.split_layout import start_agent, start_split

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="the tests make the machines that they are about")]


ODD_NAMES = r"""
latin1=$(printf '\351th9')
for name in "$latin1" 'wg⚡' "a'b\"c" 'eth0;rm'; do ip link add name "$name" up type bridge; done
ip address add 172.30.0.1/24 dev "$latin1"
"""


def gossip_ip(node: Node) -> str:
    """Return the address that the node announces."""
    return str(status(node)["node"]["gossip_addr"]).rpartition(":")[0].strip("[]")


def connect(lab: Lab, nodes: list[Node]) -> None:
    """Give the nodes a second network, on eth1."""
    lab.lan.ip("link add name second type bridge mcast_snooping 0", "link set dev second up")
    for number, node in enumerate(nodes, start=1):
        lab.lan.ip(
            f"link add name second{number} type veth peer name eth1 netns {node.inside.pid}",
            f"link set dev second{number} master second up",
        )
        node.inside.ip(f"address add 172.30.0.{number}/24 dev eth1", "link set dev eth1 up")


def test_the_first_member_corrects_a_wrong_guess_of_the_first_node(make_lab: Callable[[int], Lab]) -> None:
    """The default route of the first node leads to no member. Its next agent keeps the corrected address."""
    lab = make_lab(3)
    first, *others = nodes = lab.nodes
    connect(lab, nodes)
    first.run("ip", "route", "add", "default", "via", "192.168.77.254")
    first.link_down()
    running = start_split(first)
    until(lambda: gossip_ip(first) == "192.168.77.1", 10, "it announces the address of its default route")
    for node in others:
        start(node, "--join", "172.30.0.1")
    until(lambda: gossip_ip(first) == "172.30.0.1", 15, "it announces the address at which it was reached")
    await_mesh(nodes)

    said = running.agent.stderr_text()
    assert "no other node has reached this one at 192.168.77.1; now advertising 172.30.0.1" in said
    running.agent.signal(15)
    assert running.agent.wait(10) == 0
    again = start_agent(first)
    await_mesh(nodes)
    assert gossip_ip(first) == "172.30.0.1"
    assert "WARNING" not in again.stderr_text()


def test_a_node_announces_the_address_at_which_members_reach_it(
    make_lab: Callable[[int], Lab],
) -> None:
    """Its default route leads through a VPN, and suggests another address. As in many clouds, the host answers through
    eth0 only what arrives on eth0."""
    first, second = make_lab(2).nodes
    first.run(
        "sh",
        "-ec",
        "ip link add eth1 up type veth peer name nobody; ip link set nobody up; ip address add 8.8.4.1/24 dev eth1;"
        "ip link add vpn0 up type veth peer name server; ip link set vpn0 arp off; ip link set server up;"
        "ip address add 10.99.0.6/32 dev vpn0; ip route add default dev vpn0;"
        "ip rule add from 192.168.77.1 lookup 100; ip route add default dev eth0 table 100",
    )
    second.run("ip", "address", "flush", "dev", "eth0", "scope", "global")
    second.run("ip", "address", "add", "10.98.0.2/24", "dev", "eth0")
    second.run("ip", "route", "add", "192.168.77.0/24", "dev", "eth0")
    start(first)
    until(lambda: gossip_ip(first) == "8.8.4.1", 10, "it guesses a public address")
    start(second, "--join", first.address)
    until(lambda: gossip_ip(first) == first.address, 15, "it announces the address at which it was reached")


@pytest.mark.covers("C-66")
@pytest.mark.parametrize("is_late", [False, True], ids=["at once", "ipv4 late"])
def test_a_member_without_ipv6_joins_a_mesh_whose_nodes_joined_by_ipv6(lab: Lab, is_late: bool) -> None:
    """This is a home network with global IPv6 addresses. One machine has IPv6 switched off. After a boot, a machine may
    get its IPv4 address later than its IPv6 address."""
    first, second, third = nodes = lab.nodes
    for number, node in enumerate((first, second), start=1):
        node.run("ip", "address", "add", f"2a01:4f8:1:2::{number}/64", "dev", "eth0", "nodad")
    third.run("sh", "-c", "echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6")
    if is_late:
        second.run("ip", "address", "del", f"{second.address}/24", "dev", "eth0")
    start(first)
    start(second, "--join", "2a01:4f8:1:2::1")
    if is_late:
        until(lambda: gossip_ip(second) == "2a01:4f8:1:2::2", 10, "it has no other")
        until(lambda: status(second)["mesh"]["alive"] == 2, 10, "it has joined")
        second.run("ip", "address", "add", f"{second.address}/24", "dev", "eth0")
        # If members could not reach the first node by IPv4 for long enough, it announces IPv6 by now.
        until(lambda: ":" in gossip_ip(first) or gossip_ip(second) == second.address, 15, "both have one family")
    start(third, "--join", first.address)
    await_mesh(nodes)


def test_a_node_does_not_mistake_a_contact_for_itself_if_any_address_can_be_bound(lab: Lab) -> None:
    """Machines with keepalived or haproxy have this setting. One node joins by IPv4, the other by IPv6."""
    first, *others = nodes = lab.nodes
    for node in others:
        node.run("sh", "-c", "for file in /proc/sys/net/ipv[46]/ip_nonlocal_bind; do echo 1 > $file; done")
    start(first)
    for node, contact in zip(others, (first.address, first.address6), strict=True):
        start(node, "--join", contact)
    await_mesh(nodes)


def test_network_interfaces_can_have_any_name_that_the_kernel_allows(make_lab: Callable[[int], Lab]) -> None:
    """One of these names is not valid UTF-8."""
    nodes = make_lab(2).nodes
    for node in nodes:
        node.run("sh", "-ec", ODD_NAMES)
    join_up(start, nodes)


def have_moved(nodes: list[Node], prefix: str) -> bool:
    """Return whether all nodes are alive at addresses that begin with `prefix`, in the view of each node."""
    seen = [[peer["gossip_addr"] for peer in status(node)["peers"] if peer["state"] == "alive"] for node in nodes]
    everywhere = all(len(ips) == len(nodes) - 1 and all(prefix in str(ip) for ip in ips) for ips in seen)
    return everywhere and all(gossip_ip(node).startswith(prefix) for node in nodes)


def test_wireguard_replies_from_the_address_at_which_it_was_reached(make_lab: Callable[[int], Lab]) -> None:
    """A server advertises a floating address. Like a NAT, the client lets in only replies from where it has sent to."""
    server, client = make_lab(2).nodes
    floating = "192.168.77.100"
    server.run("ip", "address", "add", f"{floating}/24", "dev", "eth0")
    dropping(client, f"ip saddr != {floating} udp dport 51820")
    start(server, "--bind-addr", floating)
    start(client, "--join", floating)
    until(lambda: client.ping(server.name), 20, "the client pings the server")


@contextmanager
def on_one_cpu() -> Iterator[None]:
    """Confine the programs that start during the block to one CPU."""
    cpus = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(cpus)})
    try:
        yield
    finally:
        os.sched_setaffinity(0, cpus)


@pytest.mark.backend("userspace")
def test_a_node_with_peers_of_both_ip_versions_loses_no_packet(make_lab: Callable[[int], Lab]) -> None:
    """Newer versions of wireguard-go reuse a buffer for the destination, and after an IPv4 address copy only four bytes
    of an IPv6 address into it, so the packet goes to the previous IPv6 peer (WireGuard/wireguard-go#135). Go keeps such
    buffers per CPU, so the server gets a single one, and sends one packet at a time."""
    server, old, *new = make_lab(4).nodes
    for node in new:
        node.run("ip", "address", "flush", "dev", "eth0", "scope", "global")
    for number, node in enumerate((server, *new), start=1):
        node.run("ip", "address", "add", f"2a01:4f8:1:1::{number}/64", "dev", "eth0", "nodad")
    with on_one_cpu():
        start(server)
    start(old, "--join", server.address)
    for node in new:
        start(node, "--join", "2a01:4f8:1:1::1")
    for node in (old, *new):
        until(partial(server.ping, node.name), 30, f"the server pings {node.name}")
    for node in (old, new[0], old, new[1]) * 5:  # several times, in case a keepalive comes in between
        assert server.ping(node.name, timeout=bound(2)), f"a packet for {node.name} was lost"


def test_the_tunnels_go_on_when_a_network_gets_another_ipv6_prefix(make_lab: Callable[[int], Lab]) -> None:
    """Many providers give another prefix each day. For some time, the kernel has both, and calls the old one
    deprecated. Then the old one ends on all machines at once. wireguard-go can lose a few consecutive packets at
    that moment."""
    nodes = make_lab(3).nodes
    for number, node in enumerate(nodes, start=1):
        node.run("ip", "address", "flush", "dev", "eth0", "scope", "global")
        node.address = f"2a01:4f8:1:1::{number}"
        node.run("ip", "address", "add", f"{node.address}/64", "dev", "eth0", "nodad")
    join_up(start, nodes)
    pings = [Pinging(node.start_program, node.resolve(other.name)) for node, other in pairwise(nodes)]
    for number, node in enumerate(nodes, start=1):
        node.run("ip", "address", "add", f"2a01:4f8:1:2::{number + 16:x}/64", "dev", "eth0", "nodad")
        node.run("ip", "address", "change", f"{node.address}/64", "dev", "eth0", "preferred_lft", "0")
    until(lambda: have_moved(nodes, "2a01:4f8:1:2:"), 20, "all members follow each other")
    for node in nodes:  # a late packet makes WireGuard return to an old address, until the helper's next check
        until(lambda n=node: "2a01:4f8:1:1:" not in n.run("wg", "show", "wgoverlay", "endpoints").stdout, 40, "moved")
    answered_before = [max(ping.answered) for ping in pings]
    for node in nodes:
        node.run("ip", "address", "del", f"{node.address}/64", "dev", "eth0")
    for ping, last in zip(pings, answered_before, strict=True):
        ping.go_on()
        lost = ping.losses()
        assert all(number > last for number in lost), "the move itself loses nothing"
        assert len(lost) < 50, "the tunnels did not have to wait for a new handshake"


@with_and_without_owner
def test_two_machines_with_a_cable_are_a_mesh_before_and_after_they_get_real_addresses(
    make_lab: Callable[[int], Lab], begin: Begin
) -> None:
    """Without a DHCP server, they have link-local addresses. Then both lose these at once, so neither knows the other's
    address. They find each other on their link."""
    nodes = make_lab(2).nodes
    for number, node in enumerate(nodes, start=1):
        node.run("sh", "-c", "echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6; ip address flush dev eth0")
        node.address = f"169.254.77.{number}"
        node.run("ip", "address", "add", f"{node.address}/16", "dev", "eth0")
    join_up(begin, nodes)
    for number, node in enumerate(nodes, start=1):
        node.run("ip", "address", "flush", "dev", "eth0")
        node.run("ip", "address", "add", f"172.30.9.{number + 40}/24", "dev", "eth0")
    until(lambda: have_moved(nodes, "172.30.9."), 20, "they have found each other")
    await_mesh(nodes)
