"""Members to which others cannot open a connection, because a router or a firewall is in the way.

They take part through their tunnels. Nobody gives an option for that.
"""

from __future__ import annotations

import signal
from collections.abc import Callable, Sequence

import pytest

from tests.lab import Cloud, Kind, Lab, Node, Router, close_firewall, make_public, until
from tests.lab.faults import expect_cause
from tests.lab.mesh import announced, await_mesh, managed_names, start, status
from tests.lab.owned_daemons import OWNED, Begin, approve, start_signed, with_and_without_owner
from tests.lab.split_layout import start_agent, start_split
from wesher.common.wording.faults import Fault

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks")]

MakeLab = Callable[[int], Lab]


def join(first: Node, others: Sequence[Node], begin: Begin = start) -> None:
    """Start the nodes, which join the first one. Return when all ping each other by name."""
    for node in others:
        begin(node, "--join", first.address, "--log-level", "debug")
    await_mesh([first, *others])


def start_around(first: Node, others: Sequence[Node], begin: Begin = start) -> None:
    """Start a mesh around a new public member."""
    make_public(first)
    begin(first, "--log-level", "debug")
    join(first, others, begin)


def way(node: Node, other: Node) -> str:
    """Return the address to which the node sends its packets for another one, or the name of the relay."""
    (peer,) = (peer for peer in status(node)["peers"] if peer["name"] == other.name)
    return str(peer["relay"] or peer["endpoint"])


def count(text: str, nodes: Sequence[Node]) -> int:
    """Return how often the logs of all programs on the nodes have the text."""
    return sum(daemon.stderr_text().count(text) for node in nodes for daemon in node.daemons)


@with_and_without_owner
def test_servers_in_clouds_and_machines_in_homes_and_offices_are_one_mesh(make_lab: MakeLab, begin: Begin) -> None:
    """Each finds out how others reach it. Two servers in one cloud use their private addresses."""
    lab = make_lab(6)
    first, neighbour, elsewhere, laptop, desk, closed = lab.nodes
    cloud = Cloud(lab, [first, neighbour])
    Cloud(lab, [elsewhere])
    Router(lab, [laptop])
    Router(lab, [desk], Kind.RANDOM)
    make_public(closed)
    close_firewall(closed)
    begin(first)
    join(first, lab.nodes[1:], begin)
    assert [announced(node) for node in lab.nodes] == [
        *(server.address for server in (first, neighbour, elsewhere)),
        *["hidden"] * 3,
    ]
    assert way(first, neighbour) == cloud.local_address(neighbour)
    assert way(neighbour, first) == cloud.local_address(first)


@pytest.mark.quick
@with_and_without_owner
def test_hidden_members_use_their_own_network_or_a_relay(make_lab: MakeLab, begin: Begin) -> None:
    """Two homes have the same private addresses. A packet of full size passes the relay."""
    lab = make_lab(4)
    public, laptop, nas, desk = lab.nodes
    Router(lab, [laptop, nas])
    Router(lab, [desk], Kind.RANDOM)  # so that no direct path replaces the relay
    assert laptop.address == desk.address
    start_around(public, lab.nodes[1:], begin)
    until(lambda: way(laptop, nas) == nas.address and way(nas, laptop) == laptop.address, 30, "neighbours meet")
    assert way(laptop, desk) == way(desk, laptop) == public.name
    assert way(nas, desk) == way(desk, nas) == public.name

    # The pings so far have started hole punching, which interrupts the tunnel for a moment before it fails. With -w,
    # ping keeps sending until it has a reply.
    laptop.run("ping", "-c1", "-w10", "-s", "1392", desk.name)


def test_a_member_is_reached_although_its_address_is_a_broadcast_address_here(make_lab: MakeLab) -> None:
    """It is so on both nodes, because their keys decide which of them tries the other's local address."""
    lab = make_lab(3)
    public, laptop, desk = lab.nodes
    for node, address, bridge in (laptop, "192.168.1.63", "192.168.2.1/26"), (desk, "192.168.2.63", "192.168.1.1/26"):
        Router(lab, (), Kind.RANDOM).plug_in(node, address, 24)
        node.inside.ip("link add name br0 up type bridge", f"address add {bridge} dev br0")
    start_around(public, [laptop, desk])
    assert way(laptop, desk) == way(desk, laptop) == public.name


def make_virtual(lab: Lab, machine: Node, host: Node) -> None:
    """Put a machine behind another one, which translates its address, as libvirt does for virtual machines."""
    lab.lan.ip(
        "link add name virtual type bridge mcast_snooping 0",
        "link set dev virtual up",
        f"link set dev {machine.port} master virtual",
        f"link add name host type veth peer name virbr0 netns {host.inside.pid}",
        "link set dev host master virtual up",
    )
    host.inside.ip("address add 192.168.122.1/24 dev virbr0", "link set dev virbr0 up")
    host.inside.nft(
        "table ip virtual { chain out { type nat hook postrouting priority srcnat; ip saddr 192.168.122.0/24 "
        "oifname eth0 masquerade; }; }"
    )
    host.run("sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward")
    machine.inside.ip(
        "address flush dev eth0 scope global",
        "address add 192.168.122.10/24 dev eth0",
        "route add default via 192.168.122.1",
    )


@pytest.mark.parametrize("is_first", [True, False])
def test_a_virtual_machine_is_hidden_although_its_host_reaches_it(make_lab: MakeLab, is_first: bool) -> None:
    """The host is a member, and joins the machine to the mesh before or after the others."""
    lab = make_lab(4)
    host, machine, *others = lab.nodes
    make_virtual(lab, machine, host)
    start(host)
    join(host, [machine, *others] if is_first else [*others, machine])
    until(lambda: announced(machine) == "hidden", 30, "the machine notices that others do not reach it")
    await_mesh(lab.nodes)
    assert "No step is broken" in others[0].wesher("why", machine.name).stdout


def test_no_member_fails_when_a_router_moves_or_drops_tunnels(lab: Lab) -> None:
    """The hidden member learns from the answers to its own gossip that others suspect it."""
    public, laptop, desk = lab.nodes
    home = Router(lab, [laptop])
    Router(lab, [desk], Kind.RANDOM)
    start_around(public, [laptop, desk])

    home.move()
    until(lambda: public.ping(laptop.name) and desk.ping(laptop.name), 30, "reached at the new address")

    before = count("does not answer", lab.nodes)
    home.block_tunnels()
    until(lambda: count("does not answer", lab.nodes) > before, 20, "suspected")
    until(lambda: public.ping(laptop.name) and desk.ping(laptop.name), 30, "reached over TCP")
    home.unblock_tunnels()
    until(lambda: public.ping(laptop.name) and desk.ping(laptop.name), 30, "reached again")
    assert count("failed", lab.nodes) == 0


def test_another_relay_takes_over_when_one_dies(make_lab: MakeLab) -> None:
    lab = make_lab(4)
    first, second, laptop, desk = lab.nodes
    make_public(second)
    for node in (laptop, desk):
        Router(lab, [node], Kind.RANDOM)
    start_around(first, [second, laptop, desk])
    relays = {relay.name: relay for relay in (first, second)}
    until(lambda: way(laptop, desk) == way(desk, laptop) in relays, 10, "both ends use the same relay")
    relays.pop(way(laptop, desk)).link_down()
    (left,) = relays
    until(lambda: way(laptop, desk) == way(desk, laptop) == left, 30, "the other relay is used")
    until(lambda: laptop.ping(desk.name), 5, "it works")


def test_a_hidden_member_is_the_same_node_after_a_restart_of_its_agent(lab: Lab) -> None:
    """Its tunnels stay up, so members ping it before it knows again that it is hidden."""
    public, hidden, other = lab.nodes
    make_public(public)
    Router(lab, [hidden])
    Router(lab, [other])
    start(public)
    split = start_split(hidden, "--join", public.address)
    start(other, "--join", public.address)
    await_mesh(lab.nodes)
    split.agent.signal(signal.SIGTERM)
    assert split.agent.wait(10) == 0

    start_agent(hidden)

    until(lambda: announced(hidden) == "hidden", 10, "the new agent knows that the node is hidden")
    await_mesh(lab.nodes)
    assert count("two nodes have the name", lab.nodes) == 0
    assert count(f"node '{hidden.name}' left", lab.nodes) == 0


def test_hidden_members_survive_each_restart_of_the_only_public_one(lab: Lab) -> None:
    """First only its agent restarts, and then everything is killed. After that, it has a new key."""
    public, laptop, desk = lab.nodes
    make_public(public)
    for node in (laptop, desk):
        Router(lab, [node], Kind.RANDOM)
    services = start_split(public)
    join(public, [laptop, desk])

    for stop in (signal.SIGKILL, signal.SIGTERM):
        services.agent.signal(stop)
        services.agent.wait(10)
        services.agent = start_agent(public)
        until(lambda: laptop.ping(desk.name), 30, "the relay works again")

    services.kill()
    start_split(public)
    await_mesh(lab.nodes)


def test_a_laptop_takes_part_in_each_network(lab: Lab) -> None:
    """At home, it is a neighbour of the NAS. In the office, it is hidden too. In the third network, others reach it."""
    public, nas, laptop = lab.nodes
    Router(lab, [nas, laptop])
    office = Router(lab, (), Kind.RANDOM)
    start_around(public, [nas, laptop])

    def reach_each_other() -> bool:
        return all(node.ping(laptop.name) and laptop.ping(node.name) for node in (public, nas))

    office.add(laptop)
    until(reach_each_other, 30, "it is in the office")
    lab.lan.ip(f"link set dev {laptop.port} master lan")
    make_public(laptop)
    until(lambda: announced(laptop) == laptop.address and reach_each_other(), 30, "others reach it")


def test_a_server_behind_its_own_firewall_is_hidden_after_each_start(make_lab: MakeLab) -> None:
    """The firewall still lets in answers to the packets of the last run. So a ping from a member proves nothing."""
    lab = make_lab(2)
    public, closed = lab.nodes
    make_public(closed)
    close_firewall(closed)
    start_around(public, [closed])
    closed.daemons[0].kill()
    start(closed)
    await_mesh(lab.nodes)
    assert announced(closed) == "hidden"


@pytest.mark.nightly  # a unit test shows that a node informs a member whose port is closed
def test_a_server_that_gets_a_firewall_while_it_runs_becomes_hidden(lab: Lab) -> None:
    """It still answers pings. So the others notice the firewall only at the next push/pull."""
    first, second, server = lab.nodes
    for node in (second, server):
        make_public(node)
    start_around(first, [second, server])
    close_firewall(server)
    until(lambda: announced(server) == "hidden", 120, "it is hidden")
    await_mesh(lab.nodes)


def test_a_hidden_node_waits_for_the_approval_of_an_owner(make_lab: MakeLab) -> None:
    lab = make_lab(2)
    public, laptop = lab.nodes
    make_public(public)
    Router(lab, [laptop])
    start_signed([public])
    start(laptop, "--join", public.address, *OWNED)
    until(lambda: expect_cause(Fault.NOT_SIGNED_HERE).is_in(str(status(laptop)["problems"])), 20, "it waits")
    assert laptop.name not in managed_names(public)
    approve(public, laptop)
    await_mesh(lab.nodes)


def test_a_mesh_at_home_gets_a_public_member_later(lab: Lab) -> None:
    """Until then, nobody can find out that its members are hidden. One of them joins the new member."""
    public, laptop, nas = lab.nodes
    make_public(public)
    Router(lab, [laptop, nas])
    running = start(laptop)
    join(laptop, [nas])
    assert announced(nas) == nas.address
    start(public)
    running.signal(signal.SIGTERM)
    running.wait(15)
    start(laptop, "--join", public.address)
    await_mesh(lab.nodes)
