"""An accepted subnet's routing rules and firewall chains together, in the real kernel."""

from __future__ import annotations

import errno
import re
import socket
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path

import pytest

from privhelper.bounds import Network
from privhelper.netlink import Netlink
from tests.contract.subnet_scene import TCP, UDP, Scene, scene
from tests.lab import until
from tests.lab.namespaces import Namespaces
from wesher.launcher.firewall.names import name_owned_table
from wesher.launcher.firewall.tables import restore_lasting_copy
from wesher.launcher.routing.blocking import block_at_boot
from wesher.warden.host_networks import find_own_routes, read_networks
from wesher.warden.routes import Routes

__all__ = ["scene"]

pytestmark = pytest.mark.root


def test_every_program_reaches_the_office_or_nobody_through_a_flush_and_a_stop(scene: Scene) -> None:
    scene.start()
    scene.start_container_engine()
    until(lambda: scene.is_answered(scene.container, scene.server, TCP, server=scene.office), 10, "the tunnel works")
    scene.assert_programs_reach("office")
    assert scene.is_answered(scene.host, scene.server, UDP, (4000, 40000), server=scene.office)
    assert scene.is_answered(scene.host, scene.server, TCP, (4001, 40000), server=scene.office)

    scene.run("nft flush ruleset")
    scene.assert_programs_reach("office")

    assert restore_lasting_copy("wg0", name_owned_table("wg0", Netlink(scene.owner).port))
    scene.stop()
    scene.assert_programs_reach()
    assert scene.is_answered(scene.neighbour, scene.lan_address, UDP, (0, 53), bound_to=scene.lan_address)

    # Without a firewall, only the ports and the source address tell a login. IPv6 picks the latter by itself.
    scene.run("nft flush ruleset")
    leaking = [program for program, receivers in scene.list_receivers_of_programs().items() if receivers]
    assert leaking == ([] if scene.version == 4 else ["TCP from a low port"])


@pytest.mark.parametrize("kind", [TCP, UDP], ids=["tcp", "udp"])
def test_a_socket_that_is_bound_to_the_lans_interface_reaches_nobody(scene: Scene, kind: int) -> None:
    scene.start()
    assert scene.find_receivers(scene.open(scene.host, kind, device="lan"), 5060) <= {"office"}


@pytest.mark.parametrize("scene", [4], indirect=True)
def test_systemd_resolved_reaches_the_server_of_the_lans_lease(scene: Scene) -> None:
    scene.start()
    assert scene.find_receivers(scene.open_as_resolved("lan"), 53) == {"neighbour"}


@pytest.mark.parametrize("prefix_change", [0, -8], ids=["same network", "wider network"])
@pytest.mark.parametrize("ports", [(0, 22), (5060, 5060), (800, 2049), (0, 60001)], ids=str)
def test_the_host_answers_on_each_of_its_networks(scene: Scene, ports: tuple[int, int], prefix_change: int) -> None:
    """From the LAN, and through a router. Reverse path filtering is strict."""
    length = scene.subnet.prefixlen + prefix_change
    scene.host.ip("address flush dev lan scope global", f"address add {scene.lan_address}/{length} dev lan")
    scene.start()
    scene.neighbour.ip("neighbour flush all")

    def assert_answers(caller: Namespaces, address: str, wildcard_port: int) -> None:
        assert scene.is_answered(caller, address, TCP, ports)
        assert scene.is_answered(caller, address, UDP, ports, bound_to=address)
        assert scene.is_answered(caller, address, UDP, (ports[0], wildcard_port))

    assert_answers(scene.neighbour, scene.lan_address, ports[1] + 1)
    scene.host.ip("link delete lan")
    assert_answers(scene.router, scene.uplink_address, ports[1] + 2)


@pytest.mark.parametrize("kind", [TCP, UDP], ids=["tcp", "udp"])
def test_a_container_answers_on_each_of_the_hosts_networks(scene: Scene, kind: int) -> None:
    scene.start()
    scene.start_container_engine()
    until(lambda: scene.is_answered(scene.neighbour, scene.lan_address, kind, server=scene.container), 10, "an answer")

    scene.run("sysctl -qw net.ipv4.conf.all.rp_filter=2")  # strict filtering only admits the usual ports, from the LAN
    for ports in (5060, 5060), (0, 51820):
        assert scene.is_answered(scene.neighbour, scene.lan_address, kind, ports, server=scene.container)
    scene.host.ip("link delete lan")
    assert scene.is_answered(scene.router, scene.uplink_address, kind, server=scene.container)


@pytest.mark.parametrize("kind", [TCP, UDP], ids=["tcp", "udp"])
def test_a_router_without_nat_passes_on_its_uplinks_answers_and_nothing_else(scene: Scene, kind: int) -> None:
    uplink = ip_address(scene.uplink_address) - 1
    scene.router.ip(f"address delete {scene.server} dev lo", f"route add default via {scene.uplink_address}")
    scene.neighbour.ip(f"route add default via {scene.lan_address}")
    scene.run("sysctl -qw net.ipv4.conf.all.rp_filter=2")
    until(lambda: scene.is_answered(scene.neighbour, str(uplink), kind, server=scene.router), 10, "the host routes")

    scene.start()
    assert scene.is_answered(scene.neighbour, str(uplink), kind, server=scene.router)
    assert scene.find_receivers(scene.open(scene.router, kind), 445) == set()


@pytest.mark.parametrize("scene", [4], indirect=True)
@pytest.mark.parametrize("group", ["239.255.255.250", "192.168.7.255"], ids=["multicast", "broadcast"])
def test_a_server_that_names_its_source_answers_a_call_to_a_group(scene: Scene, group: str) -> None:
    scene.run("sysctl -qw net.ipv4.conf.all.rp_filter=2")
    scene.start()
    with (
        scene.open(scene.host, UDP, port=1900) as listener,
        scene.open(scene.host, UDP, scene.lan_address, 1900) as server,
        scene.open(scene.neighbour, UDP, scene.server, 40000) as client,
    ):
        membership = socket.inet_aton("239.255.255.250") + socket.inet_aton(scene.lan_address)
        listener.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, membership)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
        client.sendto(b"call", (group, 1900))
        server.sendto(b"answer", listener.recvfrom(9)[1])
        assert client.recv(9) == b"answer"


def test_neither_a_scan_nor_closed_connections_leave_an_entry_each_for_days(scene: Scene) -> None:
    scene.run("sysctl -qw net.ipv4.conf.all.rp_filter=2")
    scene.start_container_engine()
    scene.start()
    for port in range(1000, 1040):
        assert scene.is_answered(scene.container, scene.server, TCP, (0, 443), server=scene.office)
        with scene.open(scene.neighbour, TCP, scene.server) as probe:
            assert probe.connect_ex((scene.lan_address, port)) == errno.ECONNREFUSED
    assert 0 < len(re.findall(r"expires \dd", scene.run("nft list ruleset"))) < 10


def test_a_host_answers_a_low_port_from_a_high_one(scene: Scene) -> None:
    scene.run("sysctl -qw net.ipv4.conf.all.rp_filter=2")
    scene.start()
    assert scene.is_answered(scene.neighbour, scene.lan_address, TCP, (800, 45000))


def test_a_subnet_is_back_in_the_tunnel_as_soon_as_inside_is_taken_away(scene: Scene) -> None:
    def restart(*inside: Network) -> str:
        pinned = replace(scene.pinned, inside=inside)
        routes = Routes(scene.routing, pinned, scene.link, ip_address(scene.overlay_address), agent_uid=999)
        routes.repair_link()
        host = read_networks(scene.routing, pinned.overlay_net, scene.link)
        routes.repair(find_own_routes(host, pinned, scene.link), blocked=(), tunnelled=())
        return re.findall(r" dev (\S+)", scene.run(f"ip route get {scene.server}"))[0]

    scene.start()
    assert [restart(), restart(scene.subnet), restart()] == ["wg0", "lan", "wg0"]


def test_a_wildcard_server_answers_on_a_host_that_tracks_connections(scene: Scene) -> None:
    scene.host.nft("""table inet own {
        chain out { type filter hook output priority 0; meta l4proto udp ct state new drop; }
    }""")
    scene.start()
    assert scene.is_answered(scene.neighbour, scene.lan_address, UDP, (123, 123))


@pytest.mark.parametrize("scene", [6], indirect=True)
def test_a_neighbour_passes_the_reverse_path_check_of_firewalld(scene: Scene) -> None:
    scene.host.nft("""table inet firewalld { chain filter_PREROUTING { type filter hook prerouting priority filter + 10;
        icmpv6 type { nd-router-advert, nd-neighbor-solicit, nd-neighbor-advert } accept
        meta nfproto ipv6 fib saddr . mark . iif oif missing drop
    }; }""")
    scene.start()
    assert scene.is_answered(scene.neighbour, scene.lan_address, TCP)
    assert scene.is_answered(scene.host, scene.server, TCP, server=scene.office)


def test_a_neighbour_takes_over_neither_a_running_flow_nor_a_later_one(scene: Scene) -> None:
    scene.start()
    with scene.open(scene.neighbour, UDP, port=53) as stranger:
        stranger.sendto(b"x", (scene.lan_address, 45000))
        assert scene.is_answered(scene.neighbour, scene.lan_address, TCP)  # so the host has had that packet
    assert scene.find_receivers(scene.open(scene.host, UDP, port=45000), 53) == {"office"}

    assert scene.is_answered(scene.host, scene.server, UDP, (4000, 40000), server=scene.office)
    phone = scene.open(scene.host, UDP, port=4000)
    with scene.open(scene.neighbour, UDP, port=40000) as stranger:
        stranger.sendto(b"x", (scene.lan_address, 4000))
        phone.recv(1)
    assert scene.find_receivers(phone, 40000) == {"office"}


@pytest.mark.parametrize("network", ["lan", "wider lan", "router"])
def test_a_login_survives_the_first_start_a_stop_and_a_flush(scene: Scene, network: str) -> None:
    """The server speaks first each time, as when it prints the result of the command that has made the change."""
    caller, address = scene.neighbour, scene.lan_address
    if network == "router":
        caller, address = scene.router, scene.uplink_address
        scene.host.ip("link delete lan")
    elif network == "wider lan":
        scene.host.ip(
            "address flush dev lan scope global", f"address add {address}/{scene.subnet.prefixlen - 8} dev lan"
        )

    with scene.open(scene.host, TCP, port=22) as listener, scene.open(caller, TCP, scene.server) as client:
        listener.listen()
        client.connect((address, 22))
        login = scene.stack.enter_context(listener.accept()[0])
        login.settimeout(3)
        for event in scene.start, scene.stop, lambda: scene.run("nft flush ruleset"):
            event()
            caller.ip("neighbour flush all")
            login.send(b"output")
            assert client.recv(9) == b"output"
            client.send(b"input")
            assert login.recv(9) == b"input"
    assert scene.is_answered(caller, address, TCP)


def test_from_the_boot_on_only_answers_and_dhcp_get_out_even_through_another_vpn(scene: Scene, tmp_path: Path) -> None:
    scene.host.ip("link delete wg0")
    block_at_boot(scene.pinned, str(tmp_path), is_net_known=True)
    scene.assert_programs_reach()
    assert scene.is_answered(scene.neighbour, scene.lan_address, TCP)
    if scene.version == 4:
        assert scene.find_receivers(scene.open(scene.host, UDP, port=68), 67) == {"neighbour"}

    scene.run(f"ip -{scene.version} rule add lookup main")  # as with wg-quick, it comes before ours
    assert scene.find_receivers(scene.open(scene.host, UDP), 514) == set()


def test_only_the_flows_of_accepted_subnets_are_tracked(scene: Scene) -> None:
    scene.start()
    assert scene.is_answered(scene.container, scene.uplink_address, UDP, bound_to=scene.uplink_address)
    assert scene.is_answered(scene.neighbour, scene.lan_address, UDP)
    assert scene.run("sysctl -ne net.netfilter.nf_conntrack_count").strip() in ("", "0")
    sets = scene.run("nft list ruleset")
    assert f"{scene.server} . {scene.lan_address}" in sets
    assert scene.container_address not in sets


def test_a_saved_ruleset_loads_and_enforces_nothing(scene: Scene, tmp_path: Path) -> None:
    scene.start()
    for _ in range(2):  # the second time, the ruleset has the first one's copy too
        assert scene.is_answered(scene.neighbour, scene.lan_address, UDP)
        scene.run(f"(echo flush ruleset; nft list ruleset) >{tmp_path}/saved; nft -f {tmp_path}/saved")
    scene.owner.close()
    scene.run(f"nft -f {tmp_path}/saved")
    assert scene.find_receivers(scene.open(scene.host, UDP, device="lan"), 5060) == {"neighbour"}
