"""The guard in the real kernel, on a node without access rules. A veth pair stands in for the tunnels."""

from __future__ import annotations

import json
import socket
from contextlib import suppress
from dataclasses import replace
from enum import IntEnum
from ipaddress import ip_address, ip_network

import pytest

from privhelper.access import commit
from privhelper.keeper import Keeper
from privhelper.netlink import Netlink, connect
from tests.contract.served_helper import make_bounds, make_commands, serve_in_thread
from tests.contract.test_access_table import Bench, bench
from tests.lab import Node, until
from tests.lab.namespaces import inside
from wesher.common.config.options import parse_access_rules
from wesher.common.host import nftables
from wesher.common.host.netfilter import NETLINK_NETFILTER, NFTABLES_GROUP
from wesher.common.host.nftables import TableFlag
from wesher.launcher.firewall.guard import Guard
from wesher.launcher.firewall.names import name_owned_table
from wesher.launcher.firewall.removal import remove_firewall
from wesher.launcher.firewall.tables import load_firewall, restore_lasting_copy
from wesher.warden.options import AcceptedSubnet

__all__ = ["bench"]

pytestmark = pytest.mark.root


def arrives(bench: Bench, sender: Node, receiver: Node, address: str, source: str = "") -> bool:
    with (
        bench.open(receiver, socket.SOCK_DGRAM, port=5432) as listening,
        bench.open(sender, socket.SOCK_DGRAM, source) as sending,
        suppress(TimeoutError),
    ):
        sending.sendto(b"x", (address, 5432))
        return listening.recv(1) == b"x"
    return False


def enters(bench: Bench) -> list[bool]:
    """Return whether `container` reaches the overlay address, and another node."""
    own = bench.arrives_from_outside(bench.locate("db1"))
    return [own, bench.arrives_from_outside(bench.locate("web1"), listener=bench.others)]


def put_on_bridge(bench: Bench, bridge: str, port: str, *, is_filtered: bool) -> str:
    """Make the link to `container` a port of a new bridge, and return the container's address. `is_filtered` shows
    bridged packets to the IP firewall, as on a host with Docker."""
    stranger = bench.attach_stranger(port)
    (subnet,) = bench.routes
    bench.host.inside.ip(
        f"address flush dev {port} scope global",
        f"link add name {bridge} type bridge mcast_snooping 0",
        f"link set {port} master {bridge} arp on",
        f"link set {bridge} up",
    )
    bench.add_address(bench.host, f"{subnet[1]}/{subnet.prefixlen}", bridge)
    bench.container.inside.ip("link set cable arp on address 02:00:00:00:00:0a")
    for program in ("iptables", "ip6tables"):
        bench.host.run("sysctl", "-qe", f"net.bridge.bridge-nf-call-{program}={is_filtered:d}")
    until(lambda: bench.container.ping(str(subnet[1])), 10, "the bridge works")
    return stranger


def test_a_neighbour_enters_neither_the_node_nor_the_mesh(bench: Bench) -> None:
    """Containers do, and the neighbour still reaches the host."""
    lan_address = str(ip_address(bench.attach_stranger("eth1")) - 1)
    assert enters(bench) == [True, True]
    bench.start("")
    assert enters(bench) == [False, False]
    assert bench.arrives_from_outside(lan_address)
    assert bench.arrives("web1", 22)

    for interface, is_let_in in {"tailscale0": False, "flannel.1": False, "cali12ab": True, "docker0": True}.items():
        bench.attach_stranger(interface)
        assert enters(bench) == [is_let_in, is_let_in], interface


@pytest.mark.parametrize("is_filtered", [False, True])
@pytest.mark.parametrize(
    ("bridge", "port", "is_let_in"),
    [("mailcow", "p1", True), ("vmbr0", "eth1", False), ("docker0", "enp3s0", False)],
)
def test_a_bridge_is_judged_by_its_port_even_if_it_appears_later(
    bench: Bench, bridge: str, port: str, is_let_in: bool, is_filtered: bool
) -> None:
    bench.start("")
    put_on_bridge(bench, bridge, port, is_filtered=is_filtered)
    assert enters(bench) == [is_let_in, is_let_in]


def test_no_mark_of_the_guard_reaches_other_firewalls(bench: Bench) -> None:
    put_on_bridge(bench, "vmbr0", "eth1", is_filtered=False)
    (subnet,) = bench.routes
    bench.pinned = replace(bench.pinned, accept_routes=(AcceptedSubnet(subnet),))
    bench.start("")
    bench.nft("nft 'table inet own { chain in { type filter hook prerouting priority mangle; mark != 0 drop; }; }'")
    assert bench.arrives_from_outside(str(subnet[1]))


def test_machines_on_a_bridge_reach_each_other_in_a_subnet_that_the_host_routes_into_the_mesh(bench: Bench) -> None:
    put_on_bridge(bench, "vmbr0", "eth1", is_filtered=True)
    (subnet,) = bench.routes
    machine = subnet[9]
    bench.host.inside.ip(
        f"link add vm type veth peer name vm netns {bench.others.inside.pid}",
        "link set vm master vmbr0 up",
        f"route add {machine} dev wg9",
    )
    bench.others.inside.ip("link set vm up")
    bench.add_address(bench.others, machine, "vm")
    bench.others.inside.ip(f"route add {subnet[2]} dev vm")
    until(lambda: bench.container.ping(str(machine)), 10, "the machine is up")

    bench.pinned = replace(bench.pinned, accept_routes=(AcceptedSubnet(subnet),))
    bench.start("")
    assert arrives(bench, bench.container, bench.others, str(machine))


def test_a_node_reaches_a_network_behind_the_host_only_if_that_is_advertised_or_published(bench: Bench) -> None:
    (subnet,) = bench.routes
    bench.start("")
    assert arrives(bench, bench.others, bench.container, str(subnet[2]))

    bench.routes = ()
    bench.start("")
    assert not arrives(bench, bench.others, bench.container, str(subnet[2]))

    family = "ip" if subnet.version == 4 else "ip6"
    chain = f"chain published {{ type nat hook prerouting priority dstnat; fib daddr type local dnat to {subnet[2]}; }}"
    bench.nft(f"nft 'table {family} docker {{ {chain}; }}'")
    client = bench.open(bench.others, socket.SOCK_STREAM)
    with client, bench.open(bench.container, socket.SOCK_STREAM, port=8080) as server:
        server.listen()
        client.connect((bench.locate("db1"), 8080))


def test_a_network_in_forward_from_enters_only_from_its_own_link(bench: Bench) -> None:
    bench.attach_stranger("eth1")
    (subnet,) = bench.routes
    elsewhere = ip_network("192.168.77.0/24" if subnet.version == 4 else "fd77::/64")  # on eth0
    bench.host.run("sysctl", "-q", "net.ipv4.conf.all.rp_filter=0", "net.ipv4.conf.eth1.rp_filter=0")
    bench.add_address(bench.container, elsewhere[99], "lo")

    bench.start("", forward_from=[subnet, elsewhere])
    assert enters(bench) == [True, True]
    assert not bench.arrives_from_outside(bench.locate("db1"), str(elsewhere[99]))


@pytest.mark.parametrize("has_tunnel", [True, False])
def test_nobody_sends_under_the_address_of_a_node(bench: Bench, has_tunnel: bool) -> None:
    lan_address = str(ip_address(bench.attach_stranger("eth1")) - 1)
    bench.host.run("sysctl", "-q", "net.ipv4.conf.all.rp_filter=0", "net.ipv4.conf.eth1.rp_filter=0")
    bench.add_address(bench.container, bench.locate("web1"), "lo")
    if not has_tunnel:
        bench.host.inside.ip(f"route add unreachable {bench.locate('web1')}")
    assert bench.arrives_from_outside(lan_address, bench.locate("web1"))
    bench.start("")
    assert not bench.arrives_from_outside(lan_address, bench.locate("web1"))


def test_a_lan_inside_the_overlay_net_is_left_alone(bench: Bench) -> None:
    bench.attach_stranger("eth1")
    net = bench.pinned.overlay_net
    for node, interface, number in ((bench.host, "eth1", 249), (bench.container, "cable", 250)):
        bench.add_address(node, f"{net[number]}/{net.max_prefixlen - 2}", interface)
    bench.start("")
    assert bench.arrives_from_outside(str(net[249]), str(net[250]))


def test_the_guard_tracks_no_connections(bench: Bench) -> None:
    bench.start("")
    assert bench.arrives("web1", 22)
    assert bench.host.run("sysctl", "-ne", "net.netfilter.nf_conntrack_count").stdout.strip() in ("", "0")


def test_a_flush_and_the_end_of_all_processes_each_leave_one_copy(bench: Bench) -> None:
    bench.attach_stranger("eth1")
    bench.start("")
    bench.nft("nft flush ruleset")
    assert enters(bench) == [False, False]

    bench.start("")
    assert bench.owner is not None
    bench.owner.close()
    assert enters(bench) == [False, False]

    with inside(bench.host.inside):
        remove_firewall("wg9")
    assert (enters(bench), bench.nft("nft list tables")) == ([True, True], "")


@pytest.mark.parametrize("rules", ["", "web*:5432"])
def test_a_copy_that_a_flush_has_removed_is_restored_from_the_other(bench: Bench, rules: str) -> None:
    put_on_bridge(bench, "vmbr0", "eth1", is_filtered=False)
    bench.start(rules)
    assert bench.owner is not None
    owned_table = name_owned_table("wg9", Netlink(bench.owner).port)
    before = sorted(bench.nft("nft --stateless list ruleset").splitlines())
    bench.nft("nft flush ruleset")

    with inside(bench.host.inside):
        assert [restore_lasting_copy("wg9", owned_table) for _ in range(2)] == [True, False]
    assert sorted(bench.nft("nft --stateless list ruleset").splitlines()) == before
    bench.owner.close()
    assert enters(bench) == [False, False]


def test_a_saved_ruleset_keeps_loading_and_enforces_nothing(bench: Bench) -> None:
    bench.attach_stranger("eth1")
    for _ in range(2):  # the second time, the ruleset has the first one's copy too
        bench.start("", forward_from=[ip_network("192.168.7.0/24")])
        bench.nft("(echo flush ruleset; nft list ruleset) >/run/saved; nft -f /run/saved")
        assert enters(bench) == [False, False]

    assert bench.owner is not None
    bench.owner.close()
    bench.nft("nft -f /run/saved")
    assert enters(bench) == [True, True]


def test_a_saved_copy_of_the_access_rules_is_deleted_as_soon_as_nft_lets_go_of_it(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    """nft 1.1 saves the flag `persist`. A ruleset that was saved again with that copy in it would fail to load."""
    monkeypatch.setattr(nftables, "_read_program_version", lambda: (1, 1, 3))
    guard = Guard(replace(bench.pinned, allow=parse_access_rules("web*:5432")))
    with inside(bench.host.inside):
        owner = bench.stack.enter_context(connect(NETLINK_NETFILTER))
        job = load_firewall(guard, None, stored=owner).keeper
        assert job is not None
        requests = Netlink(bench.stack.enter_context(connect(NETLINK_NETFILTER)))
        notifications = bench.stack.enter_context(connect(NETLINK_NETFILTER, NFTABLES_GROUP))
        keeper = Keeper(requests, notifications, job.table, job.restoration, job.stale_table)
        bench.stack.enter_context(serve_in_thread(make_commands(make_bounds(guard.pinned)), keeper))

        for _ in range(2):  # the second time, the keeper is sure to be waiting
            with nftables.open_netfilter() as loader:
                commit(loader, [nftables.add_table("wesher-wg9", TableFlag.OWNER | TableFlag.PERSIST)])
                assert "wesher-wg9" in bench.nft("sleep 0.3; nft list tables")
            until(lambda: not nftables.has_table("wesher-wg9"), 10, "the copy is gone")


def test_a_kernel_without_the_bridge_family_trusts_bridges_by_name(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    families = {family.name: family.value for family in nftables.Family} | {"BRIDGE": 99}  # which no kernel has
    monkeypatch.setattr(nftables, "Family", IntEnum("Family", families))
    put_on_bridge(bench, "vmbr0", "eth1", is_filtered=False)
    bench.start("")
    assert enters(bench) == [False, False]

    bench.host.inside.ip("link set vmbr0 down", "link set vmbr0 name docker0", "link set docker0 up")
    until(lambda: enters(bench) == [True, True], 10, "the bridge is up again")


@pytest.mark.parametrize("rules", ["", "web*:5432"])
def test_other_programs_can_still_list_the_ruleset_as_json(bench: Bench, rules: str) -> None:
    """Before 1.1, nft reads an owned table's flag from freed memory. If a flush has left that table first in the list,
    the outcome depends on the layout of nft's heap, so only the chains are listed then."""
    bench.start(rules)
    for commands in ("", "nft add table ip own"):
        bench.nft(commands)
        for what in ("ruleset", "chains"):
            assert json.loads(bench.nft(f"nft --json list {what}"))["nftables"]
    assert json.loads(bench.nft("nft flush ruleset; nft --json list chains"))["nftables"]
