"""A host that accepts a subnet, with its real routing rules and firewall.

A veth pair stands in for the tunnel to the office. The host's LAN has the office's numbers, and a neighbour there has
the address of the office's server. The host also has a container, and an uplink with its default route.
"""

from __future__ import annotations

import select
import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from ipaddress import ip_address, ip_network
from typing import Final

import pytest

from privhelper.netlink import connect
from tests.lab import until
from tests.lab.namespaces import Namespaces, inside, run_to_end
from wesher.common.host.netfilter import NETLINK_NETFILTER
from wesher.launcher.firewall.guard import Guard
from wesher.launcher.firewall.tables import load_firewall
from wesher.launcher.wireguard.link import open_rtnetlink
from wesher.warden.host_networks import find_own_routes, read_networks
from wesher.warden.options import AcceptedSubnet, Pinned
from wesher.warden.routes import Routes
from wesher.warden.rules import own_address

TCP, UDP = socket.SOCK_STREAM, socket.SOCK_DGRAM
NETWORKS: Final = {
    4: ("10.70.0.0/16", "192.168.7.0/24", "172.29.0.0/24", "198.51.100.0/24"),
    6: ("fd70::/64", "fd07::/64", "fd29::/64", "2001:db8::/64"),
}
SET_UP: Final = """ip link set lo up
sysctl -qw net.ipv6.conf.default.accept_dad=0 net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.default.rp_filter=0
sysctl -qw net.ipv4.conf.all.arp_announce=2 net.ipv4.conf.all.arp_ignore=1"""


class Scene:
    """The `host` and the machines around it."""

    def __init__(self, stack: ExitStack, version: int) -> None:
        self.stack = stack
        self.version = version
        overlay_net, self.subnet, pods, uplink = map(ip_network, NETWORKS[version])
        self.pinned = Pinned(
            "self", overlay_net, "wg0", 51820, 1380, 9, 0, etc_hosts=False, accept_routes=(AcceptedSubnet(self.subnet),)
        )
        self.overlay_address = str(own_address(self.pinned, 0))
        self.server, self.lan_address, self.uplink_address = str(self.subnet[20]), str(self.subnet[77]), str(uplink[2])
        self.container_address = str(pods[2])
        self.host, self.office, self.neighbour, self.container, self.router = (
            stack.enter_context(closing(Namespaces(SET_UP))) for _ in range(5)
        )

        for name, far_end in (
            ("wg0", self.office),
            ("lan", self.neighbour),
            ("veth0", self.container),
            ("wan", self.router),
        ):
            self.host.ip(f"link add {name} type veth peer name eth0 netns {far_end.pid}", f"link set {name} up")
            far_end.ip("link set eth0 up")
        self.host.ip("link set wg0 arp off address 02:00:00:00:00:01")
        self.office.ip("link set eth0 arp off address 02:00:00:00:00:01", f"route add {overlay_net} dev eth0")
        self.office.ip(f"address add {self.server} dev eth0")
        length = self.subnet.prefixlen
        self.neighbour.ip(f"address add {self.server}/{length} dev eth0")
        self.container.ip(f"address add {pods[2]}/{length} dev eth0", f"route add default via {pods[1]}")
        self.router.ip(f"address add {uplink[1]}/{length} dev eth0", f"address add {self.server} dev lo")
        self.host.ip(
            f"address add {self.lan_address}/{length} dev lan",
            f"address add {pods[1]}/{length} dev veth0",
            f"address add {uplink[2]}/{length} dev wan",
            f"route add default via {uplink[1]}",
        )
        self.run("sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1 net.ipv4.conf.all.rp_filter=1")

        stack.enter_context(inside(self.host))
        self.routing = stack.enter_context(closing(open_rtnetlink()))
        self.owner = stack.enter_context(connect(NETLINK_NETFILTER))
        self.link = socket.if_nametoindex("wg0")
        self.routes = Routes(self.routing, self.pinned, self.link)
        until(lambda: self.is_answered(self.neighbour, self.lan_address, TCP), 10, "the LAN is up")
        until(lambda: self.is_answered(self.container, self.uplink_address, TCP), 10, "the container is up")
        until(lambda: self.is_answered(self.host, str(uplink[1]), TCP, server=self.router), 10, "the uplink is up")

    def run(self, script: str) -> str:
        status, output, errors = run_to_end(self.host.enter("sh", "-ec", script), 30)
        assert status == 0, errors
        return output

    def start(self) -> None:
        """Do what the launcher and the helper do."""
        load_firewall(Guard(self.pinned), None, stored=self.owner)
        self.routes.repair_link()
        self.routes.assign(ip_address(self.overlay_address))
        host = read_networks(self.routing, self.pinned.overlay_net, self.link)
        self.routes.repair(find_own_routes(host, self.pinned, self.link), blocked=(), tunnelled=())

    def stop(self) -> None:
        self.routes.delete_link([])
        self.owner.close()

    def start_container_engine(self) -> None:
        """Masquerade the container, and publish its ports."""
        family = "ip" if self.version == 4 else "ip6"
        self.host.nft(f"""table {family} engine {{
            chain published {{ type nat hook prerouting priority dstnat;
                iifname {{ lan, wan }} fib daddr type local dnat to {self.container_address}; }}
            chain out {{ type nat hook postrouting priority srcnat; iifname veth0 masquerade; }}
        }}""")

    def open(self, machine: Namespaces, kind: int, address: str = "", port: int = 0, device: str = "") -> socket.socket:
        with inside(machine):
            opened = socket.socket(socket.AF_INET if self.version == 4 else socket.AF_INET6, kind)
        opened.settimeout(1.5)
        opened.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        opened.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, device.encode())
        if address or port:
            opened.bind((address, port))
        return opened

    def open_as_resolved(self, link: str) -> socket.socket:
        """Return a socket that is tied to `link` as systemd-resolved does it, with IP_UNICAST_IF or its twin."""
        opened = self.open(self.host, UDP)
        level, option = (socket.IPPROTO_IP, 50) if self.version == 4 else (socket.IPPROTO_IPV6, 76)
        opened.setsockopt(level, option, socket.if_nametoindex(link).to_bytes(4))
        return opened

    def is_answered(
        self,
        caller: Namespaces,
        address: str,
        kind: int,
        ports: tuple[int, int] = (0, 22),
        *,
        server: Namespaces | None = None,
        bound_to: str = "",
    ) -> bool:
        """Return whether a server on the host, or on another `server`, can answer a call from the subnet."""
        source = self.server if caller in (self.neighbour, self.router) else ""
        with (
            self.open(server or self.host, kind, bound_to, ports[1]) as listener,
            self.open(caller, kind, source, ports[0]) as client,
            suppress(OSError),
        ):
            if kind == TCP:
                listener.listen()
                client.connect((address, ports[1]))
                with listener.accept()[0] as connection:
                    connection.send(b"answer")
            else:
                client.connect((address, ports[1]))
                client.send(b"call")
                listener.sendto(b"answer", listener.recvfrom(9)[1])
            return client.recv(9) == b"answer"
        return False

    def find_receivers(self, sender: socket.socket, port: int) -> set[str]:
        """Send to the server's `port`, and return where the first packet appears. This closes the `sender`."""
        with ExitStack() as stack:
            stack.enter_context(sender)
            captures = {}
            for name, machine in ("office", self.office), ("neighbour", self.neighbour), ("router", self.router):
                with inside(machine):
                    ethertype = socket.htons(0x0800 if self.version == 4 else 0x86DD)
                    captures[stack.enter_context(socket.socket(socket.AF_PACKET, UDP, ethertype))] = name

            sender.setblocking(False)
            with suppress(OSError):
                if sender.type == TCP:
                    sender.connect((self.server, port))
                sender.sendto(b"secret", (self.server, port))

            # The destination address ends the IP header, and is followed by the two ports.
            header_bytes = 20 if self.version == 4 else 40
            receivers = set()
            while ready := select.select(list(captures), [], [], 0.05)[0]:
                for capture in ready:
                    packet = capture.recv(2000)
                    is_for_server = packet[:header_bytes].endswith(ip_address(self.server).packed)
                    if is_for_server and packet[header_bytes + 2 : header_bytes + 4] == port.to_bytes(2):
                        receivers.add(captures[capture])
            return receivers

    def list_receivers_of_programs(self) -> dict[str, set[str]]:
        """Return who gets the packets of all sorts of programs that call the office's server."""
        programs = {
            "plain UDP": (self.host, UDP, "", 0, 514),
            "plain TCP": (self.host, TCP, "", 0, 445),
            "DNS": (self.host, UDP, "", 0, 53),
            "DNS from the LAN's address": (self.host, UDP, self.lan_address, 0, 53),
            "SIP from the LAN's address": (self.host, UDP, self.lan_address, 5060, 5060),
            "SIP over TCP": (self.host, TCP, self.lan_address, 5060, 5060),
            "RTP": (self.host, UDP, "", 4000, 40000),
            "RTP from the LAN's address": (self.host, UDP, self.lan_address, 4002, 40000),
            "TCP from a low port": (self.host, TCP, "", 4000, 40000),
            "TCP from the uplink's address": (self.host, TCP, self.uplink_address, 0, 445),
            "RTP from a container": (self.container, UDP, "", 4004, 40000),
            "TCP from a container": (self.container, TCP, "", 0, 445),
        }
        return {
            name: self.find_receivers(self.open(machine, kind, source, source_port), port)
            for name, (machine, kind, source, source_port, port) in programs.items()
        }

    def assert_programs_reach(self, *receivers: str) -> None:
        found = self.list_receivers_of_programs()
        assert found == {program: set(receivers) for program in found}


@pytest.fixture(params=[4, 6], ids=["ipv4", "ipv6"])
def scene(request: pytest.FixtureRequest) -> Iterator[Scene]:
    with ExitStack() as stack:
        yield Scene(stack, request.param)
