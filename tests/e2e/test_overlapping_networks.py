"""An accepted subnet stays in the tunnel when the host's own network has the same addresses, at home or in a hotel."""

from __future__ import annotations

import json
import signal
import socket
from collections.abc import Callable
from dataclasses import dataclass
from ipaddress import ip_network

import pytest

from tests.lab import Lab, Node, until
from tests.lab.faults import assert_reports, expect_cause
from tests.lab.lab import Daemon
from tests.lab.mesh import start, status
from tests.lab.namespaces import inside
from wesher.common.wording.faults import Fault

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks")]

SERVER = """
import select, socket, sys
name, family = sys.argv[1], socket.AF_INET6 if sys.argv[2] == "6" else socket.AF_INET
sockets = [socket.create_server(("", port), family=family) for port in (53, 445, 8080, 40000)]
for port in 53, 67, 445, 8080:
    sockets.append(socket.socket(family, socket.SOCK_DGRAM))
    sockets[-1].bind(("", port))
print("ready", flush=True)
while True:
    for ready in select.select(sockets, [], [])[0]:
        if ready.type == socket.SOCK_DGRAM:
            client = ready.recvfrom(99)[1]
            ready.sendto(f"{name} {client[0]}".encode(), client)
        else:
            connection, client = ready.accept()
            connection.sendall(f"{name} {client[0]}".encode())
            connection.close()
        print("called", flush=True)
"""
"""Tells each client its name and the client's address. It listens on the wildcard address, as simple servers do."""

TCP, UDP = socket.SOCK_STREAM, socket.SOCK_DGRAM


@dataclass(frozen=True)
class Numbers:
    """The addresses of a home's LAN. `wide` is the prefix length of a hotel's network that contains it."""

    overlay: str
    lan: str
    wide: int
    containers: str
    default_route: str

    @property
    def version(self) -> int:
        return ip_network(self.lan).version

    @property
    def length(self) -> int:
        return ip_network(self.lan).prefixlen

    @property
    def gateway(self) -> str:
        return str(ip_network(self.lan)[1])

    @property
    def nas(self) -> str:
        return str(ip_network(self.lan)[20])

    @property
    def laptop(self) -> str:
        return str(ip_network(self.lan)[77])


IPV4 = Numbers("10.70.0.0/16", "172.20.173.0/24", 16, "172.29.0.0/24", "0.0.0.0/0")
IPV6 = Numbers("fd70::/64", "fd20:0:0:173::/64", 48, "fd29::/64", "::/0")
BOTH_VERSIONS = pytest.mark.parametrize("numbers", [IPV4, IPV6], ids=["ipv4", "ipv6"])


def call(node: Node, address: str, port: int = 445, kind: int = TCP, source_port: int = 0, source: str = "") -> str:
    """Return what SERVER answers, or "" if it doesn't."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with inside(node.inside), socket.socket(family, kind) as client:
        client.settimeout(1.5)
        try:
            if source_port or source:
                client.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                client.bind((source, source_port))
            client.connect((address, port))
            if kind == UDP:
                client.send(b"hello")
            return client.recv(99).decode()
        except OSError:
            return ""


def serve(node: Node, name: str, numbers: Numbers) -> Daemon:
    server = node.start_program("python3", "-c", SERVER, name, str(numbers.version))
    until(server.stdout_text, 10, f"{name} listens")
    return server


class Home:
    """A NAS behind a gateway, and a laptop that accepts it, or with `is_whole_lan` its network. The laptop has strict
    reverse path filtering, and a link `wifi` that is either at home or in a hotel, where a stranger has the NAS's
    address."""

    def __init__(self, lab: Lab, numbers: Numbers, *options: str, is_whole_lan: bool, is_in_hotel: bool) -> None:
        self.numbers = numbers
        self.subnet = numbers.lan if is_whole_lan else str(ip_network(numbers.nas))
        self.gateway, self.laptop, self.nas, self.stranger = lab.nodes
        self.through_gateway = f"NAS {numbers.gateway}"

        for node in lab.nodes:
            node.run("sysctl", "-w", "net.ipv6.conf.default.accept_dad=0")
        for node, length in (self.nas, numbers.length), (self.stranger, numbers.wide):
            node.inside.ip("link set eth0 down", "link add lan type bridge mcast_snooping 0", "link set lan up")
            node.inside.ip(f"address add {numbers.nas}/{length} dev lan")
        plug(self.gateway, "home", self.nas)
        self.gateway.inside.ip(f"address add {numbers.gateway}/{numbers.length} dev home")
        plug(self.laptop, "wifi", self.stranger if is_in_hotel else self.nas)
        self.laptop.run("sysctl", "-w", "net.ipv4.conf.all.rp_filter=1", "net.ipv4.conf.wifi.rp_filter=1")
        self.laptop.write("/etc/resolv.conf", b"", 0o644)

        serve(self.nas, "NAS", numbers)
        self._strangers_server = serve(self.stranger, "stranger", numbers)
        start(self.gateway, "--overlay-net", numbers.overlay, "--routes", self.subnet)
        self.gateway.start("gateway", "--watch", "--routes", self.subnet)
        self.daemon = self.start_laptop(*options)
        self.await_answer(self.through_gateway)

    def start_laptop(self, *options: str) -> Daemon:
        mesh = ("--overlay-net", self.numbers.overlay, "--join", self.gateway.address)
        return start(self.laptop, *mesh, "--accept-routes", self.subnet, *options)

    def lease(self, length: int) -> None:
        self.laptop.inside.ip(f"address add {self.numbers.laptop}/{length} dev wifi valid_lft 3600 preferred_lft 3600")

    def await_helper(self) -> None:
        """Wait until the helper has noticed the lease."""
        until(lambda: "uidrange" in self.list_rules(), 20, "the helper has added its exemptions")

    def list_rules(self) -> str:
        return self.laptop.run("ip", f"-{self.numbers.version}", "rule").stdout

    def await_answer(self, answer: str, port: int = 445, kind: int = TCP) -> None:
        until(lambda: call(self.laptop, self.numbers.nas, port, kind) == answer, 30, f"{answer} answers on {port}")

    def count_strangers_calls(self) -> int:
        return self._strangers_server.stdout_text().count("called")

    def assert_nas_is_called(self, answer: str) -> None:
        """Assert that the laptop's clients get this `answer`, including one that binds to a port first, as NFS does."""
        for port, kind, source_port in (
            (445, TCP, 0),
            (445, UDP, 0),
            (40000, TCP, 0),
            (40000, TCP, 700),
            (445, UDP, 123),
            (40000, TCP, 2001),
        ):
            assert call(self.laptop, self.numbers.nas, port, kind, source_port) == answer, (port, kind, source_port)

    def crash(self) -> None:
        self.daemon.kill()
        until(lambda: not self.daemon.alive(), 10, "all processes are gone")
        self.laptop.run("ip", "link", "delete", "wgoverlay", check=False)  # the kernel's WireGuard would stay


def plug(node: Node, link: str, switch: Node) -> None:
    """Connect a new link of `node` to the bridge `lan` of `switch`."""
    switch.inside.ip(
        f"link add {node.name} type veth peer name {link} netns {node.inside.pid}",
        f"link set {node.name} master lan up",
    )
    node.inside.ip(f"link set {link} up")


def add_container(lab: Lab, host: Node, network: str) -> Node:
    """Return a container behind a bridge of `host`, which masquerades it and publishes its port 8080 as 9090."""
    container = lab.add_node()
    net = ip_network(network)
    family, target = ("ip", str(net[2])) if net.version == 4 else ("ip6", f"[{net[2]}]")
    container.run("sysctl", "-w", "net.ipv6.conf.default.accept_dad=0")
    host.run("sysctl", "-w", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
    host.inside.ip("link add lan type bridge", "link set lan up", f"address add {net[1]}/{net.prefixlen} dev lan")
    plug(container, "pod", host)
    container.inside.ip(
        "link set eth0 down", f"address add {net[2]}/{net.prefixlen} dev pod", f"route add default via {net[1]}"
    )
    host.inside.nft(
        f"""table {family} engine {{
            chain published {{ type nat hook prerouting priority dstnat; th dport 9090 meta l4proto {{ tcp, udp }} \
                dnat to {target}:8080; }}
            chain out {{ type nat hook postrouting priority srcnat; {family} saddr {net} oifname != lan masquerade; }}
        }}"""
    )
    return container


@BOTH_VERSIONS
@pytest.mark.parametrize("is_whole_lan", [True, False], ids=["subnet", "single address"])
def test_a_hotel_gets_nothing_for_an_accepted_subnet(
    make_lab: Callable[[int], Lab], numbers: Numbers, *, is_whole_lan: bool
) -> None:
    """Whether it has the same range or a wider one, or hands out a route, and whether or not wesher is running."""
    home = Home(make_lab(4), numbers, is_whole_lan=is_whole_lan, is_in_hotel=True)
    laptop = home.laptop

    home.lease(numbers.wide)
    home.assert_nas_is_called(home.through_gateway)  # even before the helper has noticed
    home.await_helper()
    home.assert_nas_is_called(home.through_gateway)
    assert "wifi" not in laptop.run("ip", f"-{numbers.version}", "route", "show", home.subnet).stdout

    laptop.inside.ip("address flush dev wifi scope global")
    home.lease(numbers.length)
    home.assert_nas_is_called(home.through_gateway)
    laptop.inside.ip(f"route add {numbers.nas} dev wifi proto dhcp metric 1")
    home.assert_nas_is_called(home.through_gateway)

    assert_reports(laptop.wesher("status").stdout, Fault.NETWORK_IS_LOCAL, address=home.subnet)
    until(lambda: laptop.wesher("status", "--check", check=False).returncode == 0, 20, "that is no problem")
    assert "is routed through wgoverlay" in laptop.wesher("why", numbers.nas).stdout

    home.crash()
    home.assert_nas_is_called("")
    assert home.count_strangers_calls() == 0


@BOTH_VERSIONS
@pytest.mark.parametrize("is_whole_lan", [True, False], ids=["subnet", "single address"])
def test_a_lease_that_names_the_nas_as_router_and_resolver_gets_only_those_jobs(
    make_lab: Callable[[int], Lab], numbers: Numbers, *, is_whole_lan: bool
) -> None:
    home = Home(make_lab(4), numbers, is_whole_lan=is_whole_lan, is_in_hotel=True)
    laptop = home.laptop
    directly = f"stranger {numbers.laptop}"
    internet = "198.51.100.7" if numbers.version == 4 else "2001:db8::7"
    home.stranger.inside.ip(f"address add {internet} dev lo")

    home.lease(numbers.wide)
    laptop.inside.ip(f"route add {internet} via {numbers.nas}" + ("" if numbers.version == 4 else " dev wifi"))
    home.await_helper()
    until(lambda: call(laptop, internet) == directly, 10, "the router forwards")
    assert call(laptop, numbers.nas, 53, UDP) == home.through_gateway  # it is no resolver yet

    laptop.write("/etc/resolv.conf", f"nameserver {numbers.nas}\n".encode())
    home.await_answer(directly, 53, UDP)
    assert call(laptop, numbers.nas, 53, TCP) == directly
    if numbers.version == 4:
        assert call(laptop, numbers.nas, 67, UDP, source_port=68) == directly
    home.assert_nas_is_called(home.through_gateway)

    laptop.write("/etc/resolv.conf", f"nameserver {internet}\n".encode())
    home.await_answer(home.through_gateway, 53, UDP)

    rules = home.list_rules()
    laptop.write("/etc/resolv.conf", b"nameserver 127.0.0.1\n")  # a local cache, whose servers are unknown
    laptop.inside.ip("address flush dev wifi scope global")
    home.lease(numbers.length)
    until(lambda: home.list_rules() != rules and "uidrange" in home.list_rules(), 20, "the helper has followed")
    assert call(laptop, numbers.nas, 53, UDP) == home.through_gateway


@BOTH_VERSIONS
def test_a_hotel_gets_no_connection_that_is_bound_like_a_servers_answer(
    make_lab: Callable[[int], Lab], numbers: Numbers
) -> None:
    home = Home(make_lab(4), numbers, is_whole_lan=True, is_in_hotel=True)
    home.lease(numbers.length)
    home.await_helper()
    for source, source_port in (numbers.laptop, 0), (numbers.laptop, 2000), ("", 2001):
        assert "stranger" not in call(home.laptop, numbers.nas, 40000, TCP, source_port, source), (source, source_port)
    assert home.count_strangers_calls() == 0


@BOTH_VERSIONS
def test_another_vpn_gets_nothing_for_an_accepted_subnet(make_lab: Callable[[int], Lab], numbers: Numbers) -> None:
    """Its rule has no priority, so the kernel puts it first, as with wg-quick. If it stays first, `status` says so."""
    home = Home(make_lab(4), numbers, is_whole_lan=True, is_in_hotel=True)
    laptop = home.laptop
    rule = ("ip", f"-{numbers.version}", "rule", "add", "to", str(ip_network(numbers.lan).supernet()), "lookup", "52")
    laptop.inside.ip(f"route add {numbers.default_route} dev wifi table 52")

    laptop.run(*rule, "priority", "5270")
    home.assert_nas_is_called(home.through_gateway)
    laptop.run(*rule)
    home.await_answer(home.through_gateway)
    until(lambda: laptop.wesher("status", "--check", check=False).returncode == 0, 20, "all is well")

    laptop.run(*rule, "priority", "5")
    checked = laptop.wesher("status", "--check", check=False)
    assert checked.returncode != 0
    assert_reports(checked.stdout, Fault.OTHER_ROUTE)
    assert expect_cause(Fault.OTHER_ROUTE).is_in(laptop.wesher("why", numbers.nas, check=False).stdout)


@BOTH_VERSIONS
@pytest.mark.parametrize("case", ["subnet", "single address", "wider network"])
def test_at_home_the_lan_is_answered_directly_and_called_through_the_gateway(
    make_lab: Callable[[int], Lab], numbers: Numbers, case: str
) -> None:
    """That goes for the host's containers too, and its answers don't depend on wesher."""
    lab = make_lab(4)
    home = Home(lab, numbers, is_whole_lan=case != "single address", is_in_hotel=False)
    container = add_container(lab, home.laptop, numbers.containers)
    serve(home.laptop, "host", numbers)
    serve(container, "container", numbers)

    def assert_nas_is_answered(*kinds_on_host: int) -> None:
        home.nas.inside.ip("neighbour flush all")
        home.laptop.inside.ip("neighbour flush all")
        until(lambda: home.nas.ping(numbers.laptop), 10, "the host answers a ping")
        for kind in kinds_on_host:
            assert call(home.nas, numbers.laptop, 8080, kind) == f"host {numbers.nas}"
        for kind in TCP, UDP:
            assert call(home.nas, numbers.laptop, 9090, kind) == f"container {numbers.nas}"
        assert call(home.nas, numbers.laptop, 445, source_port=800) == f"host {numbers.nas}"

    home.lease(numbers.wide if case == "wider network" else numbers.length)
    home.await_helper()
    home.assert_nas_is_called(home.through_gateway)
    until(lambda: call(container, numbers.nas) == home.through_gateway, 10, "the container uses the tunnel")
    assert_nas_is_answered(TCP, UDP)

    home.crash()
    home.assert_nas_is_called("")
    assert call(container, numbers.nas) == ""
    assert_nas_is_answered(TCP)  # a UDP server on the wildcard address needs a route before it sends


def test_at_home_the_tunnel_to_the_gateway_runs_over_the_accepted_subnet(make_lab: Callable[[int], Lab]) -> None:
    home = Home(make_lab(4), IPV4, is_whole_lan=True, is_in_hotel=False)
    home.lease(IPV4.length)
    home.crash()
    home.laptop.inside.ip("address flush dev eth0", f"route replace default via {IPV4.gateway} dev wifi")
    home.gateway.inside.ip("address flush dev eth0", f"route replace default via {IPV4.nas} dev home")

    home.start_laptop("--join", IPV4.gateway)
    home.await_answer(home.through_gateway)
    until(lambda: status(home.laptop)["peers"][0]["endpoint"] == IPV4.gateway, 30, "the tunnel uses the LAN")
    until(lambda: home.laptop.wesher("status", "--check", check=False).returncode == 0, 30, "gossip works too")


@BOTH_VERSIONS
@pytest.mark.parametrize("is_whole_lan", [True, False], ids=["subnet", "single address"])
@pytest.mark.cures("NETWORK_IS_LOCAL")
def test_a_node_that_is_inside_reaches_the_subnet_directly_while_it_is_attached(
    make_lab: Callable[[int], Lab], numbers: Numbers, *, is_whole_lan: bool
) -> None:
    home = Home(make_lab(4), numbers, "--inside", numbers.lan, is_whole_lan=is_whole_lan, is_in_hotel=False)
    laptop = home.laptop

    home.lease(numbers.length)
    home.await_answer(f"NAS {numbers.laptop}")
    assert not expect_cause(Fault.NETWORK_IS_LOCAL).is_in(laptop.wesher("status").stdout)
    home.gateway.link_down()
    assert "through wifi, without a tunnel" in laptop.wesher("why", numbers.nas).stdout
    home.gateway.link_up()

    home.daemon.signal(signal.SIGTERM)
    home.daemon.wait(20)
    home.start_laptop()
    home.await_answer(home.through_gateway)
    laptop.wesher("leave")
    assert "proto kernel" not in home.list_rules()
    assert "table 578" not in laptop.run("ip", "route", "show", "table", "all").stdout


@BOTH_VERSIONS
@pytest.mark.cures("NETWORK_IS_LOCAL")
def test_the_commands_lead_to_a_login_page_that_the_subnet_hides(
    make_lab: Callable[[int], Lab], numbers: Numbers
) -> None:
    home = Home(make_lab(4), numbers, is_whole_lan=True, is_in_hotel=True)
    laptop = home.laptop
    directly = f"stranger {numbers.laptop}"
    internet = "198.51.100.0/24" if numbers.version == 4 else "2001:db8::/64"
    home.lease(numbers.length)
    laptop.inside.ip(f"route add {internet} via {numbers.nas} dev wifi proto dhcp")
    page = f"{numbers.nas}:445" if numbers.version == 4 else f"[{numbers.nas}]:445"
    command = f"wesher use-local {numbers.nas}`"

    assert command in laptop.wesher("status", "--check").stderr
    assert command in laptop.wesher("why", page).stdout

    home.gateway.link_down()  # as it seems behind a login page
    assert command in json.loads(laptop.wesher("why", "--json", page, check=False).stdout)["fix"]
    assert command in json.loads(laptop.wesher("status", "--check", "--json", check=False).stdout)["degraded"][0]

    laptop.wesher("use-local", numbers.nas)
    assert call(laptop, numbers.nas) == directly
    shown = laptop.wesher("status")
    assert ("because of `wesher use-local`" in shown.stdout, command in shown.stdout + shown.stderr) == (True, False)
    answer = laptop.wesher("why", page).stdout
    assert ("through wifi, without a tunnel" in answer, "forward-from" in answer) == (True, False)
    laptop.wesher("use-local", "--off")
    assert call(laptop, numbers.nas) == ""

    home.daemon.signal(signal.SIGTERM)
    home.daemon.wait(20)
    assert command in laptop.wesher("why", page, check=False).stderr
    laptop.wesher("use-local", numbers.lan)
    assert call(laptop, numbers.nas) == directly
    assert numbers.lan in laptop.wesher("use-local").stdout
    laptop.inside.ip("address flush dev wifi scope global", "link set wifi down")
    until(lambda: numbers.lan not in laptop.wesher("use-local").stdout, 10, "it has ended with the network")

    for mistake in ("wiki", f"{numbers.nas}/8", numbers.lan, "203.0.113.7"):
        refused = laptop.wesher("use-local", mistake, check=False)
        assert refused.returncode != 0
        assert len(refused.stderr.splitlines()) == 1


def test_a_gateway_is_inside_its_own_routes(make_lab: Callable[[int], Lab]) -> None:
    """All nodes may share one list of accepted subnets."""
    home = Home(make_lab(4), IPV4, is_whole_lan=False, is_in_hotel=False)
    home.crash()
    home.lease(IPV4.length)
    home.start_laptop("--routes", IPV4.lan)
    home.await_answer(f"NAS {IPV4.laptop}")


def test_the_hosts_own_containers_keep_their_part_of_an_accepted_subnet(make_lab: Callable[[int], Lab]) -> None:
    lab = make_lab(4)
    home = Home(lab, IPV4, is_whole_lan=True, is_in_hotel=True)
    part = ip_network("172.20.173.128/25")
    serve(add_container(lab, home.laptop, str(part)), "container", IPV4)

    until(lambda: call(home.laptop, str(part[2])) == f"container {part[1]}", 20, "the host reaches its container")
    home.assert_nas_is_called(home.through_gateway)
    assert not expect_cause(Fault.NETWORK_IS_LOCAL).is_in(home.laptop.wesher("status").stdout)
    until(lambda: home.laptop.wesher("status", "--check", check=False).returncode == 0, 20, "all is well")
