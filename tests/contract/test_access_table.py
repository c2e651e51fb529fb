"""The table of --allow in the real kernel. A veth pair stands in for the tunnels, so any source can be tried."""

from __future__ import annotations

import re
import socket
import struct
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field, replace
from ipaddress import ip_address, ip_network
from itertools import count
from pathlib import Path

import pytest

from privhelper.access import commit
from privhelper.bounds import Network
from privhelper.netlink import Netlink, connect
from tests.contract.served_helper import make_access_sets
from tests.contract.test_loop_filter import checksum
from tests.lab import Lab, Node, until
from tests.lab.namespaces import inside
from wesher.admin.settings.clients import Client, is_outsider, list_tracked_clients
from wesher.common.config.guests import GUESTS_INTERFACE, GuestAddress, leave_out_guests
from wesher.common.config.options import MAX_ACCESS_RULES, parse_access_rules
from wesher.common.config.ports import MAX_PORT_RANGES
from wesher.common.host.nftables import NETLINK_NETFILTER, TableFlag, flush_set
from wesher.common.wire.limits import MAX_ACCEPTED_ROUTES
from wesher.launcher.firewall import access_table
from wesher.launcher.firewall.access_names import name_table
from wesher.launcher.firewall.guard import Guard
from wesher.launcher.firewall.tables import load_firewall
from wesher.warden.addressing import MAX_ATTEMPT, derive
from wesher.warden.helper_client import AccessSets
from wesher.warden.options import AcceptedSubnet, Pinned
from wesher.warden.rules import matches_name

pytestmark = pytest.mark.root

RULES = "web*:5432,admin*:22+8000-8099,backup1"
SAMPLE = Path(__file__).with_name("access_table.nft")
NUMBERS = {"db1": 1, "web1": 2, "admin1": 3, "backup1": 4, "other1": 5}
GOSSIP_PORT = 7000
DELETE_CONNECTIONS = 0x102  # <linux/netfilter/nfnetlink_conntrack.h>
MAC = "02:00:00:00:00:09"  # of both ends, so that they need no neighbor discovery, like a tunnel
SILENCE_S = 0.1  # veth delivers a packet before `send` returns


@dataclass
class Bench:
    """`host` is db1, with a `container` behind it. `others` has the addresses of all other nodes."""

    host: Node
    others: Node
    container: Node
    pinned: Pinned
    stack: ExitStack
    routes: Sequence[Network] = ()
    owner: socket.socket | None = None
    guests: tuple[GuestAddress, ...] = ()
    rules_fd: int | None = None  # root's file of new rules
    source_ports: Iterator[int] = field(default_factory=lambda: count(20000))

    def locate(self, name: str) -> str:
        """Anything but the name of a node is an address already."""
        return str(self.pinned.overlay_net[NUMBERS[name]]) if name in NUMBERS else name

    def start(self, rules: str, *, forward_from: Sequence[Network] = ()) -> AccessSets | None:
        """Do what the launcher does under systemd, which has kept the previous socket."""
        pinned = replace(self.pinned, allow=parse_access_rules(rules) if rules else ())
        with inside(self.host.inside):
            self.owner = self.owner or self.stack.enter_context(connect(NETLINK_NETFILTER))
            guard = Guard(pinned, self.routes, forward_from, self.guests)
            netfilter = load_firewall(guard, None, stored=self.owner, cluster_port=GOSSIP_PORT).access
        for_nodes = replace(pinned, allow=leave_out_guests(pinned.allow, self.guests))
        return netfilter and make_access_sets(Netlink(netfilter), for_nodes, self.rules_fd)

    def start_with(self, rules: str, *names: str) -> AccessSets:
        sets = self.start(rules)
        assert sets is not None
        for_nodes = leave_out_guests(parse_access_rules(rules), self.guests)
        for name in NUMBERS:
            address = ip_address(self.locate(name))
            patterns = [rule.pattern for rule in for_nodes if matches_name(rule.names, name)]
            granted = patterns if name in names else []
            sets.withdraw(address, except_for=granted)
            sets.grant(address, granted)
        return sets

    def open(self, node: Node, kind: int, address: str = "", port: int = 0) -> socket.socket:
        with inside(node.inside):
            opened = socket.socket(socket.AF_INET if self.pinned.overlay_net.version == 4 else socket.AF_INET6, kind)
        opened.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        opened.settimeout(SILENCE_S)
        opened.bind((address, port or next(self.source_ports)))
        return opened

    def arrives(self, name: str, port: int, data: bytes = b"x", listener: tuple[Node, int] | None = None) -> bool:
        """Return whether a datagram from the node `name` to db1's `port` arrives there, or at `listener`."""
        node, own_port = listener or (self.host, port)
        with (
            self.open(node, socket.SOCK_DGRAM, port=own_port) as receiver,
            self.open(self.others, socket.SOCK_DGRAM, self.locate(name)) as sender,
            suppress(TimeoutError),
        ):
            sender.sendto(data, (self.locate("db1"), port))
            return receiver.recv(1 << 16) == data
        return False

    def is_answered(self, name: str, port: int) -> bool:
        """Return whether db1 refuses a TCP connection, which shows that it has seen it."""
        with self.open(self.others, socket.SOCK_STREAM, self.locate(name)) as client:
            try:
                client.connect((self.locate("db1"), port))
            except ConnectionRefusedError:
                return True
            except TimeoutError:
                return False
        raise AssertionError(f"something listens on port {port}")

    def connect(self, client: socket.socket, server: socket.socket) -> socket.socket:
        """Connect two TCP sockets until the test ends, and return the server's end."""
        self.stack.enter_context(server).listen()
        self.stack.enter_context(client).connect(server.getsockname())
        accepted = self.stack.enter_context(server.accept()[0])
        accepted.settimeout(SILENCE_S)
        return accepted

    def attach_stranger(self, interface: str) -> str:
        """Rename the link to `container`, whose user now has no key and a route to db1. Return their address."""
        (old,) = re.findall(r"^\d+: (?!wg9)(\S+)@\S+ .*NOARP", self.host.run("ip", "link").stdout, re.MULTILINE)
        self.host.run("sysctl", "-q", "net.ipv6.conf.all.keep_addr_on_down=1")
        self.host.inside.ip(f"link set {old} down", f"link set {old} name {interface}", f"link set {interface} up")
        stranger = "172.17.0.2" if self.pinned.overlay_net.version == 4 else "fd17::2"
        until(lambda: self.host.ping(stranger), 10, "the link is up")
        return stranger

    def arrives_from_outside(self, address: str, source: str = "", listener: Node | None = None) -> bool:
        """Return whether a datagram from `container` to `address` arrives at db1, or at `listener`."""
        with (
            self.open(listener or self.host, socket.SOCK_DGRAM, port=5432) as receiver,
            self.open(self.container, socket.SOCK_DGRAM, source) as sender,
            suppress(TimeoutError),
        ):
            sender.sendto(b"x", (address, 5432))
            return receiver.recv(1) == b"x"
        return False

    def add_address(self, node: Node, address: object, interface: str) -> None:
        command = f"address add {address} dev {interface}"
        if self.pinned.overlay_net.version == 6:
            command += " nodad"
        node.inside.ip(command)

    def forget_connections(self) -> None:
        with inside(self.host.inside), closing(Netlink(connect(NETLINK_NETFILTER))) as netfilter:
            netfilter.change(DELETE_CONNECTIONS, bytes(4))

    def lowers_mtu(self, name: str, far_end: str, *, is_incoming: bool = False) -> bool:
        """Return whether the node `name` can lower db1's path MTU to `far_end`, with an error about a real flow."""
        own, version = self.locate("db1"), self.pinned.overlay_net.version
        with (
            self.open(self.host, socket.SOCK_DGRAM, own, GOSSIP_PORT) as near,
            self.open(self.others, socket.SOCK_DGRAM, far_end) as far,
        ):
            if is_incoming:
                far.sendto(b"x", near.getsockname())
            near.sendto(b"x", far.getsockname())
            quoted = ip_address(own).packed + ip_address(far_end).packed
            quoted += struct.pack("!4H", GOSSIP_PORT, far.getsockname()[1], 1480, 0)
            if version == 4:
                rest = struct.pack("!IBBHHHBBH", 1300, 0x45, 0, 1500, 0, 0x4000, 64, socket.IPPROTO_UDP, 0) + quoted
                error, protocol = b"\3\4" + checksum(b"\3\4" + rest) + rest, socket.IPPROTO_ICMP
            else:
                rest = struct.pack("!IIHBB", 1300, 6 << 28, 1480, socket.IPPROTO_UDP, 64) + quoted
                error, protocol = b"\2\0\0\0" + rest, socket.IPPROTO_ICMPV6
            with inside(self.others.inside), socket.socket(near.family, socket.SOCK_RAW, protocol) as raw:
                raw.bind((self.locate(name), 0))
                raw.sendto(error, (own, 0))
        return "mtu 1300" in self.host.run("ip", "route", "get", far_end).stdout

    def list_access_table(self) -> str:
        """Return the table of --allow and any saved copy of it, as nft lists them."""
        ruleset = self.nft("nft --stateless list ruleset")
        return "".join(re.findall(r"^table inet wesher-wg9 .*?^}\n", ruleset, re.MULTILINE | re.DOTALL))

    def nft(self, commands: str) -> str:
        return self.host.run("sh", "-ec", commands).stdout


@pytest.fixture(params=["10.9.0.0/24", "fd09::/64"])
def bench(request: pytest.FixtureRequest) -> Iterator[Bench]:
    net = ip_network(request.param)
    inner = ip_network("172.17.0.0/24" if net.version == 4 else "fd17::/64")
    nodad = " nodad" if net.version == 6 else ""
    with Lab(3) as lab, ExitStack() as stack:
        host, others, container = lab.nodes
        for name, other, network, numbers in (("wg9", others, net, range(2, 6)), ("docker9", container, inner, [2])):
            host.inside.ip(
                f"link add {name} address {MAC} type veth peer name cable address {MAC} netns {other.inside.pid}",
                f"address add {network[1]}/{network.prefixlen} dev {name}{nodad}",
                f"link set {name} arp off up",
            )
            addresses = (f"address add {network[number]}/{network.prefixlen} dev cable{nodad}" for number in numbers)
            other.inside.ip(*addresses, "link set cable arp off up")
        container.inside.ip(f"route add {net} via {inner[1]}")
        others.inside.ip(f"route add {inner} via {net[1]}")
        host.run("sysctl", "-q", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
        until(lambda: others.ping(str(inner[2])), 10, "the container is reachable")
        yield Bench(host, others, container, Pinned("db1", net, "wg9", 51820, 1420, 4000, 0, False), stack, [inner])


@pytest.mark.parametrize("bench", ["10.9.0.0/24"], indirect=True)
def test_the_table_is_the_one_in_the_sample(bench: Bench) -> None:
    """Each version of nft words rules differently, and merges twin chains as it loads them, so both go through it."""
    bench.pinned = replace(bench.pinned, accept_routes=(AcceptedSubnet(ip_network("192.168.7.0/24"), ()),))
    bench.host.inside.ip("address flush dev wg9 scope link")  # a real tunnel has no such address
    bench.start_with(RULES, "web1", "admin1")

    def load_and_list(table: str) -> list[str]:
        bench.others.inside.nft("flush ruleset\ntable inet copy {\n" + table[table.index("\tset ") :])
        return bench.others.run("nft", "--stateless", "list", "ruleset").stdout.splitlines()

    assert load_and_list(bench.list_access_table()) == load_and_list(SAMPLE.read_text())


@pytest.mark.covers("T-66")
def test_a_node_reaches_exactly_the_ports_that_its_rules_list(bench: Bench) -> None:
    bench.start_with(RULES, "web1", "admin1", "backup1", "other1")
    ports = {22, 5432, 7999, 8000, 8099, 8100}
    for name, allowed in {"web1": {5432}, "admin1": {22, 8000, 8099}, "backup1": ports, "other1": set()}.items():
        assert {port for port in ports if bench.arrives(name, port)} == allowed, name
        assert {port for port in ports if bench.is_answered(name, port)} == allowed, name
    fragmented = bytes(9000)
    assert [bench.arrives(name, 5432, fragmented) for name in ("web1", "other1")] == [True, False]


def test_ranges_of_ports_may_overlap_touch_and_reach_the_last_port(bench: Bench) -> None:
    bench.start_with("web*:65000-65535+100-200+150-300+301+1", "web1")
    ports = (1, 2, 99, 100, 201, 300, 301, 302, 64999, 65535)
    assert [port for port in ports if bench.arrives("web1", port)] == [1, 100, 201, 300, 301, 65535]


def test_a_group_of_250_names_is_one_set(bench: Bench) -> None:
    group = "+".join([*(f"{'person' * 9}{number}" for number in range(248)), "web1", "admin*"])
    bench.start_with(f"{group}:22,{group}:443", "web1", "admin1", "other1")
    assert [bench.arrives(name, 443) for name in ("web1", "admin1", "other1")] == [True, True, False]
    assert bench.host.run("nft", "list", "sets").stdout.count("set ipv") == 1


def test_a_rule_with_a_destination_opens_nothing_else(bench: Bench) -> None:
    inner, next_door = ("172.17.0.2", "172.17.0.3") if bench.pinned.overlay_net.version == 4 else ("fd17::2", "fd17::3")
    bench.start_with(f"web1:[{inner}]:22,admin1:[{next_door}]", "web1", "admin1")

    def arrives_behind(name: str, port: int) -> bool:
        with (
            bench.open(bench.container, socket.SOCK_DGRAM, port=port) as receiver,
            bench.open(bench.others, socket.SOCK_DGRAM, bench.locate(name)) as sender,
            suppress(TimeoutError),
        ):
            sender.sendto(b"x", (inner, port))
            return receiver.recv(1) == b"x"
        return False

    assert [arrives_behind(*one) for one in (("web1", 22), ("web1", 23), ("admin1", 22))] == [True, False, False]
    assert [bench.arrives(name, 22) for name in ("web1", "admin1")] == [False, False]


@pytest.mark.parametrize("rules", [RULES, "none"])
def test_a_node_without_a_rule_can_reply_and_keep_its_tunnel_working(bench: Bench, rules: str) -> None:
    bench.start_with(rules, "other1")
    assert not bench.is_answered("other1", 22)
    assert bench.others.ping(bench.locate("db1"))
    assert bench.container.ping(bench.locate("other1"))
    assert bench.is_answered("other1", GOSSIP_PORT)
    assert [bench.arrives("other1", port) for port in (GOSSIP_PORT, 51820, 9)] == [True, True, False]
    with bench.open(bench.others, socket.SOCK_DGRAM, bench.locate("other1")) as tester:
        tester.connect((bench.locate("db1"), 9))
        tester.send(b"")
        with pytest.raises(ConnectionRefusedError):  # the answer that tunnel_silence.py waits for
            tester.recv(1)


def carries(sender: socket.socket, receiver: socket.socket) -> bool:
    sender.send(b"x")
    with suppress(TimeoutError):
        return receiver.recv(1) == b"x"
    return False


@pytest.mark.parametrize("is_forgotten_in_advance", [False, True])
def test_a_client_that_loses_its_rights_gains_nothing_if_its_connection_is_forgotten(
    bench: Bench, is_forgotten_in_advance: bool
) -> None:
    """A client can bring that about with RST and SYN, or with RST and ten seconds of patience."""
    bench.start_with(RULES, "web1")
    client = bench.open(bench.others, socket.SOCK_STREAM, bench.locate("web1"))
    server = bench.connect(client, bench.open(bench.host, socket.SOCK_STREAM, bench.locate("db1"), 5432))
    if is_forgotten_in_advance:
        bench.forget_connections()
        assert carries(server, client)
        assert carries(client, server)
    bench.start_with(RULES)
    if not is_forgotten_in_advance:
        bench.forget_connections()
        assert carries(server, client)
    assert not carries(client, server)


def test_a_flow_from_a_tunnel_has_no_replies_from_a_tunnel_even_if_its_ends_swap_addresses(bench: Bench) -> None:
    """Any node may send from its port 22 to the gossip port. After a swap, the reverse of that flow leads to sshd."""
    bench.start_with(RULES)
    own, other = bench.locate("db1"), bench.locate("other1")
    with bench.open(bench.others, socket.SOCK_DGRAM, other, 22) as sender:
        sender.sendto(b"x", (own, GOSSIP_PORT))
    net = bench.pinned.overlay_net
    for node, link, old, new in ((bench.host, "wg9", own, other), (bench.others, "cable", other, own)):
        nodad = " nodad" if net.version == 6 else ""
        node.inside.ip(
            f"address delete {old}/{net.prefixlen} dev {link}", f"address add {new}/{net.prefixlen} dev {link}{nodad}"
        )
    with (
        bench.open(bench.host, socket.SOCK_DGRAM, port=22) as sshd,
        bench.open(bench.host, socket.SOCK_DGRAM, port=GOSSIP_PORT) as gossip,
        bench.open(bench.others, socket.SOCK_DGRAM, own, GOSSIP_PORT) as sender,
    ):
        sender.sendto(b"x", (other, GOSSIP_PORT))
        assert gossip.recv(1) == b"x"
        sender.sendto(b"x", (other, 22))
        with pytest.raises(TimeoutError):
            sshd.recv(1)


def test_outgoing_connections_survive_the_first_rule_and_a_restart(bench: Bench) -> None:
    def dial(port: int) -> tuple[socket.socket, socket.socket]:
        client = bench.open(bench.host, socket.SOCK_STREAM, port=port)
        return client, bench.connect(client, bench.open(bench.others, socket.SOCK_STREAM, bench.locate("other1")))

    untracked = dial(40000)
    bench.nft("nft 'table inet own { chain input { type filter hook input priority 0; ct state new accept; }; }'")
    tracked = dial(700)
    bench.start_with(RULES)
    later = dial(701)
    bench.start_with("web*:80")
    for client, server in (untracked, tracked, later):
        assert carries(client, server)
        assert carries(server, client)


def test_a_node_can_lower_the_path_mtu_only_to_itself_and_to_subnets(bench: Bench) -> None:
    is_ipv4 = bench.pinned.overlay_net.version == 4
    subnet, behind, elsewhere = (
        ("10.0.0.0/8", "10.1.0.1", "192.0.2.1") if is_ipv4 else ("fd00::/8", "fd01::1", "fc00::1")
    )
    for address in (behind, elsewhere):
        bench.others.inside.ip(f"address add {address} dev lo")
        bench.host.inside.ip(f"route add {address} dev wg9")
    bench.pinned = replace(bench.pinned, accept_routes=(AcceptedSubnet(ip_network(subnet), ()),))  # wider than ours
    bench.start_with(RULES, "web1")
    for is_incoming, name in ((False, "admin1"), (True, "backup1")):
        assert not bench.lowers_mtu("other1", bench.locate(name), is_incoming=is_incoming)
        assert bench.lowers_mtu(name, bench.locate(name), is_incoming=is_incoming)
    assert [bench.lowers_mtu("other1", address) for address in (behind, elsewhere)] == [True, False]
    bench.nft("nft list ruleset >/run/saved; nft -f /run/saved")


def test_a_published_port_counts_by_its_number_on_the_host_and_forwarding_is_filtered(bench: Bench) -> None:
    family, inner = ("ip", "172.17.0.2") if bench.pinned.overlay_net.version == 4 else ("ip6", "[fd17::2]")
    chain = "chain published { type nat hook prerouting priority dstnat; udp dport { 5432, 6000 } dnat to "
    bench.nft(f"nft 'table {family} docker {{ {chain}{inner}:22; }}; }}'")
    bench.start_with(RULES, "web1", "admin1")
    tries = [("web1", 5432), ("web1", 6000), ("admin1", 5432)]
    assert [bench.arrives(*one, listener=(bench.container, 22)) for one in tries] == [True, False, False]
    assert not bench.others.ping(inner.strip("[]"))


def test_only_guests_and_containers_reach_the_overlay_address_without_a_tunnel(bench: Bench) -> None:
    """The interfaces get their names after the rules are written, except for the one that looks like Docker's."""
    bench.attach_stranger("br-eth0")
    assert bench.arrives_from_outside(bench.locate("db1"))
    bench.start_with(RULES)
    outside = dict.fromkeys(("br-eth0", "eth1", "wlan0", "br-lan", "vmbr0", "tailscale0", "flannel.1"), False)
    own = dict.fromkeys((GUESTS_INTERFACE, "docker0", "br-3fa90c17be02", "podman1", "cni0", "cali12ab"), True)
    for interface, is_let_in in (outside | own).items():
        stranger = bench.attach_stranger(interface)
        assert bench.arrives_from_outside(bench.locate("db1")) == is_let_in, interface
        with inside(bench.host.inside):
            assert is_outsider(Client(ip_address(stranger), bench.pinned.overlay_net[1], 5432)) != is_let_in, interface
    assert bench.host.ping(bench.locate("db1"))

    bench.attach_stranger("eth1")
    bench.host.inside.ip("link set eth1 group 7946")
    assert bench.arrives_from_outside(bench.locate("db1"))


def test_every_address_that_the_node_can_move_to_is_closed_unless_it_is_used_otherwise(bench: Bench) -> None:
    bench.attach_stranger("eth1")
    bench.start_with(RULES)
    moved, of_lan, of_peer = (str(derive(bench.pinned.overlay_net, b"db1", MAX_ATTEMPT - back)) for back in range(3))
    bench.add_address(bench.host, moved, "wg9")
    bench.add_address(bench.host, of_lan, "eth1")
    bench.add_address(bench.others, of_peer, "cable")
    assert [bench.arrives_from_outside(address) for address in (moved, of_lan)] == [False, True]
    bench.attach_stranger("docker0")
    assert bench.arrives_from_outside(of_peer, listener=bench.others)


def test_a_port_that_is_published_on_the_overlay_address_is_closed_even_without_that_address(bench: Bench) -> None:
    net, own = bench.pinned.overlay_net, bench.locate("db1")
    family = "ip" if net.version == 4 else "ip6"
    bench.attach_stranger("eth1")
    chain = f"chain published {{ type nat hook prerouting priority dstnat; {family} daddr {own} redirect"
    bench.nft(f"nft 'table {family} docker {{ {chain}; }}; }}'")
    assert bench.arrives_from_outside(own)
    bench.start_with(RULES)
    assert not bench.arrives_from_outside(own)
    bench.host.inside.ip(f"address delete {own}/{net.prefixlen} dev wg9")
    assert not bench.arrives_from_outside(own)


@pytest.mark.parametrize("interface", ["eth1", "docker0"])
def test_nobody_outside_the_tunnels_can_use_the_address_of_a_peer(bench: Bench, interface: str) -> None:
    lan_address = str(ip_address(bench.attach_stranger(interface)) - 1)
    bench.host.run("sysctl", "-q", "net.ipv4.conf.all.rp_filter=0", f"net.ipv4.conf.{interface}.rp_filter=0")
    bench.add_address(bench.container, bench.locate("web1"), "lo")
    targets = (lan_address, bench.locate("db1"))
    assert all(bench.arrives_from_outside(target, bench.locate("web1")) for target in targets)
    bench.start_with(RULES, "web1")
    assert not any(bench.arrives_from_outside(target, bench.locate("web1")) for target in targets)
    assert bench.arrives_from_outside(lan_address)


def test_a_subnet_answers_the_nodes_and_the_overlay_address_of_its_gateway(bench: Bench) -> None:
    printer = bench.attach_stranger("eth1")
    bench.start_with(RULES, "backup1")
    for node, name in ((bench.others, "backup1"), (bench.host, "db1")):
        client = bench.open(node, socket.SOCK_STREAM, bench.locate(name))
        assert carries(bench.connect(client, bench.open(bench.container, socket.SOCK_STREAM, printer)), client)


def test_set_learns_only_forwarded_connections_from_connection_tracking(bench: Bench) -> None:
    inner = "172.17.0.2" if bench.pinned.overlay_net.version == 4 else "fd17::2"
    bench.start_with(RULES, "web1")
    with (
        bench.open(bench.container, socket.SOCK_STREAM, port=5432) as server,
        bench.open(bench.others, socket.SOCK_STREAM, bench.locate("web1")) as client,
        bench.open(bench.host, socket.SOCK_STREAM, port=5432) as own_server,
        bench.open(bench.others, socket.SOCK_STREAM, bench.locate("web1")) as own_client,
    ):
        own_server.listen()
        own_client.connect((bench.locate("db1"), 5432))
        server.listen()
        client.connect((inner, 5432))
        with inside(bench.host.inside):
            assert [tuple(map(str, one)) for one in list_tracked_clients()] == [(bench.locate("web1"), inner, "5432")]


def test_a_saved_ruleset_loads_and_neither_it_nor_a_flush_changes_the_rules(bench: Bench) -> None:
    sets = bench.start_with(RULES, "web1")
    bench.nft("nft add table inet own; (echo flush ruleset; nft list ruleset) >/run/saved")
    sets.withdraw(ip_address(bench.locate("web1")))
    sets.grant(ip_address(bench.locate("other1")), ["web*"])
    bench.nft("nft flush ruleset; nft -f /run/saved; nft list table inet own")
    assert [bench.arrives(name, 5432) for name in ("web1", "other1")] == [False, True]


def test_a_saved_copy_of_the_rules_enforces_nothing_while_it_exists(bench: Bench) -> None:
    """It would have outdated rules, and its sets of ports would seem empty for a moment."""
    sets = bench.start_with(RULES, "web1")
    bench.nft("nft list ruleset | sed '/flags owner/d' >/run/saved")  # so that it outlasts nft
    sets.withdraw(ip_address(bench.locate("web1")))
    sets.grant(ip_address(bench.locate("other1")), ["web*"])
    bench.nft("nft -f /run/saved")
    assert bench.nft("nft list tables").count("wesher-wg9") == 2
    assert [bench.arrives(name, 5432) for name in ("web1", "other1")] == [False, True]


def test_a_saved_copy_does_not_take_a_client_for_a_server_that_once_had_its_port(bench: Bench) -> None:
    """It would label the client's flow, whose replies the real table would then drop."""
    with bench.open(bench.host, socket.SOCK_DGRAM, port=40000):
        bench.start(RULES)
    bench.nft("nft list ruleset | sed '/flags owner/d' >/run/saved")
    with inside(bench.host.inside):
        commit(Netlink(bench.owner), [flush_set(name_table("wg9"), "udp_servers")])  # as five minutes would
    bench.nft("nft -f /run/saved")

    with (
        bench.open(bench.host, socket.SOCK_DGRAM, bench.locate("db1"), 40000) as client,
        bench.open(bench.others, socket.SOCK_DGRAM, bench.locate("other1"), 50001) as server,
    ):
        client.connect(server.getsockname())
        server.connect(client.getsockname())
        assert (carries(client, server), carries(server, client)) == (True, True)


def test_a_restart_keeps_the_nodes_of_a_pattern_only_while_it_is_in_use(bench: Bench) -> None:
    """Otherwise a pattern that comes back would bring addresses with it that other nodes have by now."""
    bench.start_with(RULES, "web1", "admin1")
    bench.start("web*:80")
    assert [bench.arrives(*one) for one in (("web1", 80), ("web1", 5432), ("admin1", 22))] == [True, False, False]
    bench.start(RULES)
    assert [bench.arrives(*one) for one in (("web1", 5432), ("admin1", 22))] == [True, False]
    assert bench.start("") is None
    assert bench.list_access_table() == ""


def test_a_start_removes_a_copy_that_a_saved_ruleset_has_left(bench: Bench) -> None:
    bench.nft("nft add table inet wesher-wg9")
    bench.start("")
    assert bench.list_access_table() == ""


def test_the_largest_rules_and_the_largest_mesh_fit(bench: Bench) -> None:
    ranges = "+".join(f"{100 * number + 1}-{100 * number + 9}" for number in range(MAX_PORT_RANGES))
    port_lists = [ranges, *(str(30000 + number) for number in range(1, MAX_ACCESS_RULES))]
    first = bench.pinned.overlay_net[NUMBERS["web1"]]
    rules = ",".join(f"{number:.>62}*:[{bench.locate('db1')}]:{ports}" for number, ports in enumerate(port_lists))
    subnets = (AcceptedSubnet(ip_network(f"fd01:{number}::/64"), ()) for number in range(MAX_ACCEPTED_ROUTES))
    bench.pinned = replace(bench.pinned, accept_routes=tuple(subnets))
    if bench.pinned.overlay_net.version == 4:  # with room for 4,000 nodes, and the same first address
        bench.pinned = replace(bench.pinned, overlay_net=bench.pinned.overlay_net.supernet(new_prefix=16))
    sets = bench.start_with(rules)
    patterns = [rule.pattern for rule in parse_access_rules(rules)]
    for number in reversed(range(4000)):
        sets.grant(first + number, patterns if number == 0 else patterns[:4])
    assert [bench.arrives("web1", port) for port in (709, 710, 30255, 30256)] == [True, False, True, False]


@pytest.mark.covers("T-99")
def test_the_tunnels_close_if_the_table_vanishes_with_its_socket(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    """As before Linux 6.9, when a hostile warden has made both systemd and the helper close theirs."""
    monkeypatch.setattr(access_table, "choose_table_flags", lambda **_: TableFlag.OWNER)
    bench.start_with(RULES, "web1")
    assert [bench.arrives("web1", 5432), bench.arrives("web1", 22)] == [True, False]

    assert bench.owner is not None
    bench.owner.close()
    bench.owner = None
    until(lambda: not bench.list_access_table(), 5, "the table is gone")
    assert [bench.arrives("web1", 5432), bench.arrives("web1", 22)] == [False, False]

    bench.start_with(RULES, "web1")
    assert [bench.arrives("web1", 5432), bench.arrives("web1", 22)] == [True, False]


def test_other_tables_do_not_see_the_mark_for_the_guard(bench: Bench) -> None:
    bench.start_with(RULES, "web1")
    bench.nft("nft 'table inet other { chain a { type filter hook prerouting priority mangle; mark != 0 drop; }; }'")
    assert bench.arrives("web1", 5432)
