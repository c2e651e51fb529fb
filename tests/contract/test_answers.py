"""An accepted subnet's routing rules and firewall chains together, in the real kernel.

A veth pair stands in for the tunnel to the office. The host's LAN has the office's numbers, and a neighbour there has
the address of the office's server. The host also has a container, and an uplink with its default route.
"""

from __future__ import annotations

import select
import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Final

import pytest

from privhelper.host_networks import find_own_routes, read_networks
from privhelper.netlink import Netlink, connect
from privhelper.options import AcceptedSubnet, Pinned
from privhelper.routes import Routes
from privhelper.rules import own_address
from tests.lab import until
from tests.lab.namespaces import Namespaces, inside, run_to_end
from wesher.common.host.netfilter import NETLINK_NETFILTER
from wesher.common.host.users import Credentials
from wesher.launcher.firewall.guard import Guard
from wesher.launcher.firewall.names import name_owned_table
from wesher.launcher.firewall.tables import load_firewall, restore_lasting_copy
from wesher.launcher.wireguard.blocking import block_at_boot
from wesher.launcher.wireguard.link import open_rtnetlink

pytestmark = pytest.mark.root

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
        load_firewall(Guard(self.pinned), None, Credentials(0, 0), "off", stored=self.owner)
        self.routes.repair_link()
        self.routes.assign(ip_address(self.overlay_address))
        host = read_networks(self.routing, self.pinned.overlay_net, self.link)
        self.routes.repair(find_own_routes(host, self.pinned, self.link, resolvers=[]), blocked=(), tunnelled=())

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
