"""Flows into an accepted subnet stay in the tunnel when NAT, another mesh or another program's mark is involved."""

from __future__ import annotations

import socket
from contextlib import suppress
from dataclasses import replace
from ipaddress import ip_network

import pytest

from privhelper.netlink import connect
from tests.contract.subnet_scene import TCP, UDP, Scene, scene
from tests.lab.namespaces import inside
from wesher.common.host.netfilter import NETLINK_NETFILTER
from wesher.launcher.firewall.guard import Guard
from wesher.launcher.firewall.tables import load_firewall
from wesher.warden.options import AcceptedSubnet
from wesher.warden.routes import Routes
from wesher.warden.subnet_rules import ANSWER_MARK

__all__ = ["scene"]

pytestmark = pytest.mark.root


def add_service(scene: Scene) -> str:
    """Do what kube-proxy does for a service whose endpoint is the office's server, and return its address."""
    family, service = ("ip", "10.96.0.5") if scene.version == 4 else ("ip6", "fd96::5")
    scene.host.ip("link delete lan")
    scene.host.nft(f"""table {family} proxy {{
        chain out {{ type nat hook output priority -100; {family} daddr {service} dnat to {scene.server}; }}
        chain post {{ type nat hook postrouting priority 100; oifname wg0 masquerade; }}
    }}""")
    return service


@pytest.mark.parametrize(
    ("rp_filter", "ports", "restarts"),
    [(1, (0, 5432), False), (1, (0, 5432), True), (2, (800, 2049), False), (2, (0, 60001), False)],
    ids=["usual ports", "restart", "low client port", "high server port"],
)
def test_the_hosts_own_tcp_stays_in_the_tunnel_if_nat_sends_it_there(
    scene: Scene, rp_filter: int, ports: tuple[int, int], restarts: bool
) -> None:
    service = add_service(scene)
    scene.run(f"sysctl -qw net.ipv4.conf.all.rp_filter={rp_filter}")
    scene.start()
    with inside(scene.router):
        capture = socket.socket(socket.AF_PACKET, UDP, socket.htons(0x0800 if scene.version == 4 else 0x86DD))
    listener = scene.open(scene.office, TCP, port=ports[1])
    with capture, listener, scene.open(scene.host, TCP, port=ports[0]) as client:
        listener.listen()
        client.connect((service, ports[1]))
        with listener.accept()[0] as connection:
            if restarts:
                scene.start()
            client.send(b"secret")
            connection.settimeout(1.5)
            assert connection.recv(9) == b"secret"

        with suppress(BlockingIOError):
            while True:
                assert b"secret" not in capture.recv(2000, socket.MSG_DONTWAIT)


@pytest.mark.parametrize("kind", [TCP, UDP], ids=["tcp", "udp"])
def test_another_programs_mark_doesnt_make_a_packet_an_answer(scene: Scene, kind: int) -> None:
    """Cilium's proxy puts an identity into the upper half of its sockets' marks."""
    scene.start()
    sender = scene.open(scene.host, kind)
    sender.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, ANSWER_MARK | 0xB00)
    assert scene.find_receivers(sender, 443) == {"office"}


def test_a_containers_flow_stays_in_the_tunnel_when_one_of_two_meshes_restarts(scene: Scene) -> None:
    scene.host.ip("link delete lan", "link add wg1 up type veth peer name far", "link set far up")
    scene.start_container_engine()
    scene.start()
    net = ip_network("10.71.0.0/16" if scene.version == 4 else "fd71::/64")
    wider_subnet = AcceptedSubnet(scene.subnet.supernet(8))
    other = replace(scene.pinned, interface="wg1", overlay_net=net, wireguard_port=51821, accept_routes=(wider_subnet,))
    with connect(NETLINK_NETFILTER) as owner:
        load_firewall(Guard(other), None, stored=owner)
        routes = Routes(scene.routing, other, socket.if_nametoindex("wg1"))
        routes.repair_link()
        routes.assign(net[5])
        assert scene.is_answered(scene.container, scene.server, UDP, (45000, 514), server=scene.office)

        scene.start()
        assert scene.find_receivers(scene.open(scene.container, UDP, port=45000), 514) == {"office"}
