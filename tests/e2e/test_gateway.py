"""`wesher gateway` on a member with an office network behind it, a container with a published port, and a guest.

The other member is hostile: its user sends packets through the tunnel that its wesher would not send.
"""

from __future__ import annotations

import re
import signal
import socket
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from ipaddress import IPv4Address, IPv4Network, ip_network
from typing import Final, NamedTuple

import pytest

from tests.lab import Daemon, Lab, Node, pages, until
from tests.lab.datagrams import stream_datagrams
from tests.lab.faults import assert_reports
from tests.lab.lab import wesher_command
from tests.lab.mesh import await_mesh, managed_names, public_key, start, start_mesh, status
from tests.lab.namespaces import inside
from wesher.common.config.options import GUESTS_FILE
from wesher.common.wording.faults import Fault
from wesher.gateway.guests import Guest, add_guest
from wesher.gateway.system import has_rule_for

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="the test makes its own networks")]

OFFICE: Final = "172.20.7.0/24"
ELSEWHERE: Final = "172.20.8.0/24"
GENERATION: Final = r"_[0-9a-f]{8}\b"
PHONE: Final = Guest(
    "phone",
    "",
    IPv4Address("172.31.87.2"),
    (IPv4Network("10.0.0.0/8"), IPv4Network("10.5.0.60/32"), IPv4Network("172.20.7.0/25")),
)

# The rules of Docker for a container with a published port, and those of Kubernetes for a service. The address of the
# container is 172.17.0.2.
CONTAINER_ENGINE: Final = """
table ip engine {
    chain out { type nat hook postrouting priority srcnat; ip saddr 172.17.0.0/16 oifname != "docker0" masquerade; }
    chain in {
        type nat hook prerouting priority dstnat
        fib daddr type local tcp dport 80 dnat to 172.17.0.2:8000
        ip daddr 10.43.0.10 dnat to 172.17.0.2
    }
}
"""


class Machines(NamedTuple):
    """The gateway, and the machines that send packets through it. `helper` is that of the member."""

    gateway: Node
    member: Node
    helper: Daemon
    desk: Node
    camera: Node
    container: Node
    phone: Node


def plug(gateway: Node, interface: str, machine: Node, address: str) -> None:
    """Connect a machine to a new interface of the gateway, and to nothing else. The gateway has the first address."""
    machine.inside.ip(
        "link set eth0 down",
        f"link add port type veth peer name {interface} netns {gateway.inside.pid}",
        f"address add {address}/24 dev port",
        "link set port up",
    )
    first = address.rpartition(".")[0] + ".1"
    gateway.inside.ip(f"address add {first}/24 dev {interface}", f"link set {interface} up")
    if interface == "wesher-guests":  # like WireGuard, it must do without ARP, which the interlock would refuse
        for node, end in ((machine, "port"), (gateway, interface)):
            node.inside.ip(f"link set {end} address 02:00:00:00:00:87 arp off")


def use_as_router(machine: Node, address: str) -> None:
    """Let a machine send all packets to the gateway, which has this address there."""
    machine.run("ip", "route", "replace", "default", "via", address.rpartition(".")[0] + ".1")


def configure(gateway: Node, **variables: str) -> str:
    """Write the settings of the service, and return the output of `wesher gateway`."""
    lines = [f"WESHER_{name.upper()}={value}\n" for name, value in variables.items()]
    gateway.write("/etc/default/wesher", "".join(lines).encode())
    return gateway.wesher("gateway").stdout


@contextmanager
def changed_tunnel(machines: Machines, *networks: str) -> Iterator[None]:
    """Let the member's WireGuard send packets for these networks to the gateway, as root there can do. Its helper would
    undo that, so it stands still until the end of the block."""
    gateway, member = machines.gateway, machines.member
    allowed = ",".join([managed_names(member)[gateway.name], *networks])
    machines.helper.signal(signal.SIGSTOP)
    member.run("wg", "set", "wgoverlay", "peer", public_key(gateway), "allowed-ips", allowed)
    for network in networks:
        member.run("ip", "route", "replace", network, "dev", "wgoverlay")
    try:
        yield
    finally:
        machines.helper.signal(signal.SIGCONT)


def connects(machine: Node, address: str, port: int = 80) -> bool:
    """Return whether the machine can open a TCP connection."""
    with inside(machine.inside), suppress(OSError), socket.create_connection((address, port), 2):
        return True
    return False


@pytest.fixture(scope="module")
def machines() -> Iterator[Machines]:
    """Return the machines when the gateway forwards packets."""
    with Lab(2) as lab:
        gateway, member = lab.nodes
        start(gateway, "--routes", OFFICE)
        helper = start(member, "--join", gateway.address)
        await_mesh([gateway, member])
        made = Machines(gateway, member, helper, *(lab.add_node() for _ in range(4)))
        plug(gateway, "office", made.desk, "172.20.7.50")
        made.desk.run("ip", "address", "add", "172.20.7.200/24", "dev", "port")
        plug(gateway, "cameras", made.camera, "172.20.8.50")
        gateway.run("mkdir", "-p", "/etc/wireguard")
        link = "[Interface]\nListenPort = 701\n"
        gateway.write(GUESTS_FILE, add_guest(link, PHONE._replace(public_key="key")).encode())
        configure(gateway, routes=OFFICE)
        plug(gateway, "wesher-guests", made.phone, str(PHONE.address))
        plug(gateway, "docker0", made.container, "172.17.0.2")
        gateway.inside.nft(CONTAINER_ENGINE)
        for machine, address in (
            (made.camera, "172.20.8.50"),
            (made.phone, "172.31.87.2"),
            (made.container, "172.17.0.2"),
        ):
            use_as_router(machine, address)
        with inside(made.container.inside):
            server = socket.create_server(("", 8000))
        with server:
            yield made


@pytest.mark.covers("T-67")
@pytest.mark.smoke
def test_a_member_reaches_the_network_behind_the_gateway_and_no_other(machines: Machines) -> None:
    """The host there has no route to the mesh. It sees the address of the gateway. A host in another network has such
    a route, but no packet of the member arrives there."""
    with changed_tunnel(machines, OFFICE, ELSEWHERE):
        assert machines.gateway.ping("172.20.8.50")
        assert not machines.member.ping("172.20.8.50")
        assert machines.member.ping("172.20.7.50")


def test_a_container_on_the_gateway_and_members_reach_each_other(machines: Machines) -> None:
    """A member reaches the published port, and not the address of the container."""
    gateway, member, container = machines.gateway, machines.member, machines.container
    assert container.ping(managed_names(gateway)[member.name])
    assert connects(member, managed_names(member)[gateway.name])
    with changed_tunnel(machines, OFFICE, "172.17.0.0/16"):
        assert not connects(member, "172.17.0.2", 8000)
        assert member.ping("172.20.7.50")


@pytest.mark.covers("T-68")
def test_a_guest_reaches_what_its_reach_has_and_nothing_else(machines: Machines) -> None:
    """The limit also counts for the gateway itself. The phone has other settings than those of the QR code."""
    phone, gateway, member = machines.phone, machines.gateway, machines.member
    own = managed_names(member)[gateway.name]
    allowed = {"member": managed_names(gateway)[member.name], "gateway": own, "desk": "172.20.7.50"}
    forbidden = {"printer": "172.20.7.200", "camera": "172.20.8.50", "the guests' own net": "172.31.87.1"}
    assert [name for name, address in allowed.items() if not phone.ping(address)] == []
    assert connects(phone, own)
    assert machines.gateway.ping("172.20.7.200")
    assert [name for name, address in forbidden.items() if phone.ping(address)] == []


def test_no_packet_is_lost_or_let_through_while_the_table_is_replaced(machines: Machines) -> None:
    """The kernel fills a new set of networks only after it has activated the rules that use it."""
    phone = machines.phone.inside.pid
    with (
        stream_datagrams(phone, machines.desk.inside.pid, "172.20.7.50", [7777], interval_s=0.0002) as permitted,
        stream_datagrams(phone, machines.camera.inside.pid, "172.20.8.50", [7777], interval_s=0.0002) as forbidden,
    ):
        for _ in range(20):
            machines.gateway.wesher("gateway")
    assert (permitted.arrived, forbidden.arrived) == ({7777: permitted.sent}, {})


def test_a_guest_reaches_members_and_no_other_machines_in_the_overlay_net(machines: Machines) -> None:
    """The gateway has a network of its own with such addresses, and a service of Kubernetes. The guest reaches the only
    one that its reach names."""
    gateway, phone, camera = machines.gateway, machines.phone, machines.camera
    gateway.run("ip", "address", "add", "10.5.0.1/24", "dev", "cameras")
    for address in ("10.5.0.50", "10.5.0.60"):
        camera.run("ip", "address", "add", f"{address}/24", "dev", "port")
        assert gateway.ping(address)
    assert phone.ping("10.5.0.60")
    assert not phone.ping("10.5.0.50")
    assert connects(machines.camera, "10.43.0.10", 8000)
    assert not connects(phone, "10.43.0.10", 8000)


@pytest.mark.covers("T-68")
def test_a_guest_answers_the_gateway_but_not_from_a_false_address(machines: Machines) -> None:
    """A guest that the file does not have reaches nothing."""
    phone = machines.phone
    assert machines.gateway.ping(str(PHONE.address))
    phone.run("ip", "address", "add", "172.31.87.3/24", "dev", "port")
    assert phone.run("ping", "-c1", "-W1", "-I", "172.31.87.2", "172.20.7.50").returncode == 0
    assert phone.run("ping", "-c1", "-W1", "-I", "172.31.87.3", "172.20.7.50", check=False).returncode == 1


def open_port(machine: Node, address: str, kind: int = socket.SOCK_DGRAM, port: int = 700) -> socket.socket:
    """Return a socket with the address and the port, which waits for at most 2 s."""
    with inside(machine.inside):
        found = socket.socket(socket.AF_INET, kind)
    found.bind((address, port))
    found.settimeout(2)
    return found


@pytest.mark.covers("T-76")
@pytest.mark.parametrize("attacker", ["guest", "member"])
def test_nobody_behind_the_gateway_takes_packets_for_its_own_ports(machines: Machines, attacker: str) -> None:
    """The attacker sends from the port of a service on the gateway. If the gateway kept this port, the answers to the
    service would go to the attacker."""
    gateway, member = machines.gateway, machines.member
    names = managed_names(gateway) | managed_names(member)
    (hostile, source), (other, target), own = {
        "guest": ((machines.phone, "172.31.87.2"), (member, names[member.name]), names[gateway.name]),
        "member": ((member, names[member.name]), (machines.desk, "172.20.7.50"), "172.20.7.1"),
    }[attacker]
    with (
        changed_tunnel(machines, OFFICE),
        open_port(hostile, source) as sender,
        open_port(other, target) as client,
        open_port(gateway, own) as service,
    ):
        sender.sendto(b"from the attacker", (target, 700))
        assert client.recvfrom(100)[1][0] == own
        client.sendto(b"for the service", (own, 700))
        assert service.recv(100) == b"for the service"


def test_a_later_masquerade_of_another_program_does_not_keep_the_source_port(machines: Machines) -> None:
    """Of two chains with the same priority, the kernel runs the newer one first."""
    machines.gateway.inside.nft("table ip later { chain out { type nat hook postrouting priority 100; masquerade; }; }")
    try:
        with open_port(machines.phone, "172.31.87.2") as sender, open_port(machines.desk, "172.20.7.50") as server:
            sender.sendto(b"x", ("172.20.7.50", 700))
            assert server.recvfrom(1)[1][1] >= 61000
    finally:
        machines.gateway.inside.nft("delete table ip later")


def test_a_guest_cannot_reach_wireguard_through_its_own_tunnel(machines: Machines) -> None:
    """Otherwise WireGuard would believe that the guest is at the end of this tunnel, and send in a loop. The guest
    reaches the next port."""
    gateway, phone = machines.gateway, machines.phone
    own = managed_names(machines.member)[gateway.name]
    with (
        open_port(phone, "172.31.87.2") as sender,
        open_port(gateway, own, port=701) as wireguard,
        open_port(gateway, own, port=702) as service,
    ):
        sender.sendto(b"a false way", (own, 701))
        sender.sendto(b"for the service", (own, 702))
        assert service.recv(100) == b"for the service"
        wireguard.setblocking(False)
        with pytest.raises(BlockingIOError):
            wireguard.recv(100)


@pytest.mark.parametrize(("port", "is_kept"), [(2049, True), (40000, False)])
def test_a_privileged_source_port_is_kept_only_for_nfs(machines: Machines, port: int, is_kept: bool) -> None:
    """A NAS accepts only connections from a low port. Towards a port that clients use, the sender would get their
    connections to that low port of the gateway."""
    own = managed_names(machines.gateway)[machines.member.name]
    with (
        changed_tunnel(machines, OFFICE),
        open_port(machines.desk, "172.20.7.50", socket.SOCK_STREAM, port) as nas,
        open_port(machines.member, own, socket.SOCK_STREAM, 873 + is_kept) as client,
    ):
        nas.listen()
        client.connect(("172.20.7.50", port))
        connection, source = nas.accept()
        connection.close()
        assert source[0] == "172.20.7.1"
        assert source[1] == 874 if is_kept else source[1] >= 61000


@pytest.mark.parametrize("victim", ["member", "guest"])
def test_nobody_in_the_office_can_use_the_address_of_a_member_or_guest(machines: Machines, victim: str) -> None:
    """The first datagram to arrive is the honest one, which is sent second."""
    gateway, desk = machines.gateway, machines.desk
    forged = managed_names(gateway)[machines.member.name] if victim == "member" else str(PHONE.address)
    gateway.run("sysctl", "-w", "net.ipv4.conf.all.rp_filter=0", "net.ipv4.conf.office.rp_filter=0")
    desk.run("ip", "address", "add", f"{forged}/32", "dev", "lo")
    with open_port(gateway, "172.20.7.1") as service:
        for source in (forged, "172.20.7.50"):
            with open_port(desk, source) as sender:
                sender.sendto(b"hello", ("172.20.7.1", 700))
        desk.run("ip", "address", "del", f"{forged}/32", "dev", "lo")
        assert service.recvfrom(100)[1][0] == "172.20.7.50"


def test_no_machine_around_can_use_the_gateway_as_its_router(machines: Machines) -> None:
    """Forwarding was off before. The desk reaches neither the other network of the gateway nor the members."""
    use_as_router(machines.desk, "172.20.7.50")
    assert machines.desk.ping("172.20.7.1")
    assert not machines.desk.ping("172.20.8.50")
    assert not machines.desk.ping(managed_names(machines.gateway)[machines.member.name])
    assert machines.desk.ping("172.20.7.1")
    assert connects(machines.desk, "172.20.7.1")  # the published port of the container


def test_a_packet_without_a_connection_does_not_pass_the_gateway(machines: Machines) -> None:
    """The kernel gives no direction to an answer that nobody has asked for. The first packet that the camera gets is
    that of the gateway, which comes later."""
    use_as_router(machines.desk, "172.20.7.50")
    with inside(machines.camera.inside):
        camera = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP)
    with inside(machines.desk.inside):
        desk = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP)
    with camera, desk:
        camera.settimeout(2)
        desk.sendto(b"\0\0\xff\xff\0\0\0\0", ("172.20.8.50", 0))  # an echo reply
        assert machines.gateway.ping("172.20.8.50")
        assert camera.recvfrom(100)[1][0] == "172.20.8.1"


class Router(NamedTuple):
    """A machine with two networks, and three machines that use it as their router."""

    gateway: Node
    desk: Node
    camera: Node
    member: Node


@pytest.fixture
def router(make_lab: Callable[[int], Lab]) -> Router:
    """Return the machines. The mesh is only an interface here, so that a test takes little time."""
    lab = make_lab(4)
    made = Router(*lab.nodes)
    for interface, machine, address in (
        ("office", made.desk, "172.20.7.50"),
        ("cameras", made.camera, "172.20.8.50"),
        ("wgoverlay", made.member, "10.1.2.3"),
    ):
        plug(made.gateway, interface, machine, address)
        use_as_router(machine, address)
    return made


def is_forwarding(gateway: Node) -> bool:
    """Return whether the kernel's switch is on."""
    return gateway.run("cat", "/proc/sys/net/ipv4/ip_forward").stdout == "1\n"


def list_rules(gateway: Node) -> str:
    """Return all rules of the machine, without the suffix that changes each time that the gateway loads its table."""
    return re.sub(GENERATION, "", gateway.run("nft", "list", "ruleset").stdout)


def test_everything_is_as_before_when_no_network_is_left(router: Router) -> None:
    """A second run changes nothing. If there is nothing to forward, the command does not even load nftables."""
    gateway, desk, _, member = router
    assert "nothing is forwarded" in configure(gateway)
    assert "nodes on wgoverlay may reach 172.20.7.0/24" in configure(gateway, routes=OFFICE)
    rules = sorted(list_rules(gateway).split())
    gateway.wesher("gateway")
    assert sorted(list_rules(gateway).split()) == rules
    assert member.ping("172.20.7.50")
    assert not desk.ping("172.20.8.50")

    configure(gateway)
    assert (is_forwarding(gateway), list_rules(gateway)) == (False, "")
    assert not member.ping("172.20.7.50")


def test_everything_is_as_before_once_the_gateway_has_left_its_mesh(make_lab: Callable[[int], Lab]) -> None:
    gateway, desk = make_lab(2).nodes
    plug(gateway, "office", desk, "172.20.7.50")
    start(gateway, "--routes", OFFICE)
    until(lambda: status(gateway), 10, "it is up")
    configure(gateway, routes=OFFICE)
    assert is_forwarding(gateway)

    gateway.wesher("leave")
    assert not is_forwarding(gateway)
    until(lambda: not list_rules(gateway), 5, "no table is left")


def test_an_uplink_that_appears_later_or_is_renamed_lets_no_stranger_in(router: Router) -> None:
    gateway, _, stranger, _ = router
    configure(gateway, routes=OFFICE)
    gateway.inside.ip("link set cameras down", "link set cameras name wan0", "link set wan0 up")
    gateway.inside.ip("route replace default via 172.20.8.50")
    gateway.wesher("gateway")
    assert stranger.ping("172.20.8.1")
    assert not stranger.ping("172.20.7.50")


def test_a_router_stays_a_router(router: Router) -> None:
    """Its user has switched forwarding on, so its networks reach each other before, during and after wesher."""
    gateway, desk, _, member = router
    gateway.run("sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward")
    assert desk.ping("172.20.8.50")
    configure(gateway, routes=OFFICE)
    assert desk.ping("172.20.8.50")
    assert member.ping("172.20.7.50")
    assert not member.ping("172.20.8.50")
    assert "nothing is forwarded" in gateway.wesher("gateway", "--remove").stdout
    assert desk.ping("172.20.8.50")
    assert list_rules(gateway) == ""


def test_a_container_engine_that_started_later_keeps_forwarding(router: Router) -> None:
    """The other machines still cannot use this host as a router."""
    gateway, desk, _, container = router
    configure(gateway, routes=OFFICE)
    gateway.inside.ip("link del wgoverlay")
    plug(gateway, "docker0", container, "172.17.0.2")
    use_as_router(container, "172.17.0.2")
    assert "until the next reboot" in configure(gateway)
    assert container.ping("172.20.8.50")
    assert not desk.ping("172.20.8.50")


def test_members_reach_nothing_more_if_forwarding_stays_on(router: Router) -> None:
    """The last network is removed, but a container engine needs forwarding."""
    gateway, _, _, member = router
    configure(gateway, routes=OFFICE)
    assert member.ping("172.20.7.50")
    gateway.inside.ip("link add docker0 type bridge", "link set docker0 up")
    assert "nothing is forwarded for other nodes or guests" in configure(gateway)
    assert is_forwarding(gateway)
    assert not any(map(member.ping, ("172.20.7.50", "172.20.8.50")))


@pytest.mark.covers("T-68")
def test_a_guest_reaches_nothing_when_the_rules_are_removed(make_lab: Callable[[int], Lab]) -> None:
    """Its link can still be there. The host forwards packets for others, before and after."""
    gateway, phone = make_lab(2).nodes
    gateway.run("sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward")
    gateway.run("mkdir", "-p", "/etc/wireguard")
    gateway.write(GUESTS_FILE, add_guest("[Interface]\n", PHONE._replace(public_key="key")).encode())
    gateway.wesher("gateway")
    plug(gateway, "wesher-guests", phone, str(PHONE.address))
    gateway.wesher("gateway", "--remove")
    assert not phone.ping("172.31.87.1")
    gateway.run("rm", GUESTS_FILE)
    gateway.inside.ip("link del wesher-guests")
    gateway.wesher("gateway")
    assert list_rules(gateway) == ""


DOCKER_FORWARD: Final = """
iptables -P FORWARD DROP
for chain in DOCKER DOCKER-ISOLATION-STAGE-1 DOCKER-USER; do iptables -N $chain; done
iptables -A FORWARD -j DOCKER-USER
iptables -A FORWARD -j DOCKER-ISOLATION-STAGE-1
iptables -A FORWARD -o docker0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
iptables -A FORWARD -o docker0 -j DOCKER
iptables -A FORWARD -i docker0 ! -o docker0 -j ACCEPT
iptables -A FORWARD -i docker0 -o docker0 -j ACCEPT
iptables -A DOCKER-ISOLATION-STAGE-1 -j RETURN
iptables -A DOCKER-USER -j RETURN
"""
"""The rules of Docker 20.10, if it has switched forwarding on itself."""


def make_chain(rules: str) -> str:
    """Return the command that adds a firewall table with these forwarding rules."""
    return f"nft 'table inet filter {{ chain forward {{ type filter hook forward priority filter; {rules}; }}; }}'"


REPLIES: Final = "iptables -A FORWARD -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT"
FIREWALLS: Final = {
    "docker": DOCKER_FORWARD,
    "policy": "iptables -P FORWARD DROP",
    "last rule rejects": "iptables -A FORWARD -j REJECT --reject-with icmp-host-prohibited",
    "accept after reject": "iptables -A FORWARD -j REJECT; iptables -A FORWARD -i wgoverlay -j ACCEPT",
    "tunnel dropped": "iptables -A FORWARD -i wg+ -m comment --comment 'no -j ACCEPT' -j DROP",
    "replies dropped": "iptables -P FORWARD DROP; iptables -A FORWARD -i wgoverlay -j ACCEPT",
    "reject in a chain": "iptables -N last; iptables -A last -j REJECT; iptables -A FORWARD -j last",
    "subnet accepted": f"{REPLIES}; iptables -A FORWARD -d 172.20.0.0/16 -j ACCEPT; iptables -A FORWARD -j REJECT",
    "others dropped": "iptables -A FORWARD ! -i office ! -o office -j DROP; iptables -A FORWARD -p udp -j DROP",
    "returns early": "iptables -N x; iptables -A x -j RETURN; iptables -A x -j DROP; iptables -A FORWARD -j x",
}
FIREWALLS_OF_ALL_KINDS: Final = {
    **FIREWALLS,
    **{f"legacy, {name}": rules.replace("iptables", "iptables-legacy") for name, rules in FIREWALLS.items()},
    "nft policy": make_chain("policy drop"),
    "nft map": make_chain("ct state vmap { established : accept, invalid : drop }; counter reject"),
    "nft set": make_chain('policy drop; ct state established accept; oifname { "lan", "office" } accept'),
    "nft for IPv6": make_chain("ip6 saddr != fd00::/8 drop"),
    "nft accepts IPv6": make_chain("policy drop; meta nfproto ipv6 accept"),
    "nft logs": make_chain('log prefix "fwd " level info flags all reject'),
    "nft counts": f"nft 'add table inet filter; add counter inet filter lost'; {make_chain('counter name lost drop')}",
    "nft with iptables' names": make_chain("policy drop").replace("chain forward", "chain FORWARD"),
    "nft with a named set": f"nft 'table inet filter {{ set s {{ type mark; }}; }}'; {make_chain('policy drop')}",
    "mangle": "iptables -t mangle -A FORWARD -j DROP",
    "legacy, mangle": "iptables-legacy -t mangle -A FORWARD -j DROP",
}


def test_a_firewall_is_reported_exactly_if_it_drops_the_packets_and_the_fix_lets_them_pass(router: Router) -> None:
    gateway, *_, member = router
    gateway.write("/etc/default/wesher", f"WESHER_ROUTES={OFFICE}\n".encode())
    for name, rules in FIREWALLS_OF_ALL_KINDS.items():
        gateway.run("sh", "-euc", rules)
        warning = gateway.wesher("gateway").stderr
        assert member.ping("172.20.7.50") is not ("drops forwarded packets" in warning), name
        if warning:
            gateway.run("sh", "-euc", warning.partition("; run: ")[2].replace("sudo ", ""))
            assert member.ping("172.20.7.50"), name
            assert gateway.wesher("gateway").stderr == "", name
        gateway.run("sh", "-euc", "nft flush ruleset; for x in -F -X '-P FORWARD ACCEPT'; do iptables-legacy $x; done")


@pytest.mark.parametrize("name", ["docker", "policy", "nft policy"])
def test_a_firewall_that_keeps_an_office_out_of_the_mesh_is_opened_for_nothing_else(router: Router, name: str) -> None:
    gateway, desk, *_ = router
    gateway.run("sh", "-euc", f"sysctl -q net.ipv4.ip_forward=1\n{FIREWALLS_OF_ALL_KINDS[name]}")
    warning = gateway.wesher("gateway", "--forward-from", OFFICE).stderr
    assert not desk.ping("10.1.2.3")

    gateway.run("sh", "-euc", warning.partition("; run: ")[2].replace("sudo ", ""))
    assert desk.ping("10.1.2.3")
    assert not desk.ping("172.20.8.50")
    assert gateway.wesher("gateway", "--forward-from", OFFICE).stderr == ""


@pytest.mark.parametrize("loss", ["link set office down", "address flush dev office"])
def test_packets_for_a_subnet_never_follow_the_default_route(router: Router, loss: str) -> None:
    """The provider has the desk's address, too. A subnet that really is behind it needs a route of its own."""
    gateway, _, provider, member = router
    provider.run("ip", "address", "add", "172.20.7.50/32", "dev", "lo")
    gateway.run("ip", "route", "add", "default", "via", "172.20.8.50")
    configure(gateway, routes=OFFICE)
    gateway.inside.ip(loss)
    assert gateway.ping("172.20.7.50")
    assert not member.ping("172.20.7.50")
    assert_reports(gateway.wesher("gateway").stderr, Fault.GATEWAY_NO_ROUTE)
    assert not member.ping("172.20.7.50")
    gateway.run("ip", "route", "add", OFFICE, "via", "172.20.8.50")
    assert gateway.wesher("gateway").stderr == ""
    assert member.ping("172.20.7.50")


def test_both_ends_of_a_connection_learn_the_segment_size_that_fits_the_tunnel(router: Router) -> None:
    gateway, desk, _, member = router
    gateway.inside.ip("link set wgoverlay mtu 1420")
    configure(gateway, routes=OFFICE)
    with (
        open_port(desk, "172.20.7.50", socket.SOCK_STREAM) as server,
        open_port(member, "10.1.2.3", socket.SOCK_STREAM) as client,
    ):
        server.listen()
        client.connect(("172.20.7.50", 700))
        with server.accept()[0] as accepted:
            assert max(end.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) for end in (client, accepted)) <= 1380


def test_the_watcher_restores_forwarding_for_members_and_guests_and_keeps_strangers_out(
    make_lab: Callable[[int], Lab],
) -> None:
    """It follows later runs of the command, and exits when nothing is left to forward."""
    gateway, desk, member, phone = make_lab(4).nodes
    for interface, machine, address in (
        ("office", desk, "172.20.7.50"),
        ("wgoverlay", member, "10.1.2.3"),
        ("wesher-guests", phone, str(PHONE.address)),
    ):
        plug(gateway, interface, machine, address)
        use_as_router(machine, address)
    gateway.run("mkdir", "-p", "/etc/wireguard")
    gateway.write(GUESTS_FILE, add_guest("[Interface]\n", PHONE._replace(public_key="key")).encode())
    watcher = gateway.start("gateway", "--watch")
    until(lambda: is_forwarding(gateway), 10, "the watcher has set up forwarding for the guest")
    gateway.wesher("gateway", "--routes", OFFICE)

    def read_table() -> list[str]:
        """The rest of the ruleset is the backstop, whose counters change."""
        listing = gateway.run("nft", "list", "table", "ip", "wesher", check=False).stdout
        return sorted(re.sub(GENERATION, "", listing).replace(",", "").split())

    rules = read_table()
    assert OFFICE in rules
    for event in (
        "nft flush ruleset",
        "nft flush chain ip wesher crossing",
        "nft 'chain ip wesher crossing { policy drop; }'",
        "nft 'table ip wesher { flags dormant; }'",
        "nft 'delete chain ip wesher crossing; chain ip wesher crossing { type filter hook input priority 5; }'",
        "nft 'table ip wesher { chain x { }; map m { type mark : verdict; elements = { 1 : jump x }; }; }'",
        "nft list table ip wesher >/run/saved; nft -f /run/saved",
        "sysctl -w net.ipv4.ip_forward=0",
    ):
        gateway.run("sh", "-ec", event)
        until(lambda: read_table() == rules, 10, f"rules after {event}")
        until(lambda: member.ping("172.20.7.50") and phone.ping("172.20.7.50"), 10, f"forwarding after {event}")
    assert not desk.ping("10.1.2.3")
    assert not phone.ping("172.31.87.1")
    gateway.inside.ip("link del wesher-guests")
    gateway.wesher("gateway", "--remove")
    assert watcher.wait(20) == 0
    assert (is_forwarding(gateway), list_rules(gateway)) == (False, "")


FIREWALLD: Final = """
table inet firewalld {
    chain members { ip saddr 10.0.0.0/8 accept; }
    chain filter_FORWARD_ZONES { }
    chain filter_FORWARD {
        type filter hook forward priority filter + 10
        ct state { established, related } accept; ct status dnat accept; jump filter_FORWARD_ZONES; reject
    }
}
"""


def test_firewalld_gets_one_policy_for_members_and_guests(router: Router) -> None:
    """A second policy with the same name would be an error, so the commands for a later guest do not make one. The
    commands themselves were tried by hand with firewalld 1.3."""
    gateway = router.gateway
    gateway.write("/etc/default/wesher", f"WESHER_ROUTES={OFFICE}\n".encode())
    gateway.inside.nft(FIREWALLD.replace("ip saddr 10.0.0.0/8 accept;", ""))
    first = gateway.wesher("gateway").stderr
    assert "--new-policy=wesher" in first
    assert "source address=10.0.0.0/8 accept" in first

    gateway.inside.nft("delete table inet firewalld")
    rules = FIREWALLD.replace("chain members", "chain filter_FWD_policy_wesher")
    gateway.inside.nft(rules.replace("_ZONES { }", "_ZONES { jump filter_FWD_policy_wesher; }"))
    assert gateway.wesher("gateway").stderr == ""
    gateway.run("mkdir", "-p", "/etc/wireguard")
    gateway.write(GUESTS_FILE, add_guest("[Interface]\n", PHONE._replace(public_key="key")).encode())
    later = gateway.wesher("gateway").stderr
    assert "source address=172.31.87.2/32 accept" in later
    assert "--new-policy" not in later


def test_an_ipv6_gateway_remains_an_ordinary_host_on_its_links(router: Router) -> None:
    """A router ignores advertisements, and takes the first address of each prefix, which some providers use."""
    gateway, desk, provider, member = router
    for interface, machine, net in (("office", desk, "fd00:7"), ("wgoverlay", member, "fd00:1")):
        gateway.inside.ip(f"address add {net}::1/64 dev {interface} nodad")
        machine.inside.ip(f"address add {net}::2/64 dev port nodad")
    member.run("ip", "route", "add", "default", "via", "fd00:1::1")
    gateway.inside.ip("address add fd00:8::5/64 dev cameras nodad")
    provider.inside.ip("address add fd00:8::/64 dev port nodad", "address add fe80::1/64 dev port nodad")

    def advertise(lifetime_s: int) -> None:
        with inside(provider.inside), socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6) as sender:
            link = socket.if_nametoindex("port")
            sender.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
            sender.bind(("fe80::1", 0, 0, link))
            sender.sendto(struct.pack("!BBHBBHII", 134, 0, 0, 64, 0, lifetime_s, 0, 0), ("ff02::1", 0, 0, link))

    def has_default_route() -> bool:
        return "fe80::1" in gateway.run("ip", "-6", "route", "show", "default").stdout

    advertise(1800)
    until(has_default_route, 5, "the host has learned its route")
    configure(gateway, routes="fd00:7::/64", overlay_net="fd00:1::/64")
    assert has_default_route()
    until(lambda: member.ping("fd00:7::2"), 5, "the member reaches the network")
    assert "dev cameras" in gateway.run("ip", "route", "get", "fd00:8::").stdout

    gateway.run("sysctl", "-q", "net.ipv6.conf.cameras.accept_ra=1")  # as ifupdown does each time
    advertise(0)
    until(lambda: not has_default_route(), 5, "it still follows the advertisements")
    configure(gateway)
    assert gateway.run("cat", "/proc/sys/net/ipv6/conf/all/forwarding").stdout == "0\n"


@pytest.mark.parametrize(("subnet", "overlay_net"), [(OFFICE, "10.0.0.0/8"), ("fd00:7::/64", "fd00:1::/64")])
def test_a_former_gateway_has_the_sysctls_that_it_had_before(router: Router, subnet: str, overlay_net: str) -> None:
    gateway = router.gateway
    gateway.run("sysctl", "-q", "net.ipv4.conf.all.accept_redirects=0")  # as hardening guides have it
    listing = "sysctl", "--all", "--pattern", r"^net\.ipv[46]\.conf\."
    before = gateway.run(*listing).stdout
    configure(gateway, routes=subnet, overlay_net=overlay_net)
    configure(gateway)
    assert gateway.run(*listing).stdout == before


def test_an_uplink_that_forwarded_by_its_own_setting_stays_open(router: Router) -> None:
    """IPv4 forwards what arrives on an interface if that interface's own switch is on."""
    gateway, desk, provider, _ = router
    gateway.inside.ip("route add default via 172.20.8.50")
    gateway.run("sysctl", "-q", "net.ipv4.conf.office.forwarding=1", "net.ipv4.conf.cameras.forwarding=1")
    assert provider.ping("172.20.7.50")
    for routes in (OFFICE, OFFICE, ""):
        configure(gateway, routes=routes)
        assert provider.ping("172.20.7.50")
        assert desk.ping("172.20.8.50")


@pytest.mark.parametrize(("net", "length"), [("172.20.{}.", 24), ("fd00:{}::", 64)])
def test_a_bridge_still_switches_but_does_not_become_a_router(router: Router, net: str, length: int) -> None:
    """The IP firewall sees both kinds of packet with the bridge as their input and their output."""
    gateway, desk, camera, _ = router
    first, second = net.format(17), net.format(18)
    gateway.inside.ip("link add vmbr0 up type bridge mcast_snooping 0")
    gateway.inside.ip("link set office master vmbr0", "link set cameras master vmbr0")
    gateway.run("sysctl", "-q", "net.bridge.bridge-nf-call-iptables=1", "net.bridge.bridge-nf-call-ip6tables=1")
    gateway.inside.ip(*(f"address add {prefix}1/{length} dev vmbr0 nodad" for prefix in (first, second)))
    desk.inside.ip(f"address add {first}2/{length} dev port nodad", f"route add {second}3 via {first}1")
    camera.inside.ip(*(f"address add {prefix}3/{length} dev port nodad" for prefix in (first, second)))
    until(lambda: desk.ping(f"{first}3"), 5, "the bridge works")

    configure(gateway, routes=f"{first}0/{length}", overlay_net=f"{net.format(19)}0/{length}")
    assert not desk.ping(f"{second}3")
    gateway.start("gateway", "--watch")
    until(lambda: "wesher-guard/gateway" in gateway.run("nft", "list", "tables").stdout, 10, "it is watching")
    assert desk.ping(f"{first}3")
    assert desk.ping(f"{first}1")


def test_guests_are_cut_off_without_the_table_even_if_the_local_rule_has_moved(router: Router) -> None:
    """The kernel takes the first rule for its own, and puts a new one behind that. Here the first is another VPN's."""
    gateway, _, phone, _ = router
    gateway.inside.ip("link del cameras", "rule add pref 32765 lookup local", "rule del pref 0")
    gateway.inside.ip("rule add pref 50 to 172.31.0.0/16 lookup main")
    gateway.run("mkdir", "-p", "/etc/wireguard")
    gateway.write(GUESTS_FILE, add_guest("[Interface]\n", PHONE._replace(public_key="key")).encode())
    plug(gateway, "wesher-guests", phone, str(PHONE.address))
    use_as_router(phone, str(PHONE.address))

    configure(gateway, routes=OFFICE)
    assert phone.ping("172.20.7.50")
    gateway.run("nft", "flush", "ruleset")
    assert not phone.ping("172.20.7.50")


def test_a_member_does_not_reach_another_one_through_the_gateway(lab: Lab) -> None:
    """The other member has an address in the network behind the gateway. It may have no tunnel to the
    first one, but to the gateway."""
    gateway, member, other = lab.nodes
    _, helper, _ = start_mesh(lab.nodes)
    address = managed_names(gateway)[other.name]
    configure(gateway, routes=f"{address}/32")
    with changed_tunnel(Machines(gateway, member, helper, *[other] * 4), address):
        assert gateway.ping(address)
        assert member.ping(managed_names(member)[gateway.name])
        assert not member.ping(address)


def test_a_member_does_not_reach_the_first_address_of_another_ipv6_network(router: Router) -> None:
    """For the kernel, this is an anycast address. Machines on the link can still have it."""
    gateway, _, camera, member = router
    gateway.inside.ip("address add fd00:1::1/64 dev wgoverlay nodad", "route add fd00:9::/64 dev cameras")
    gateway.inside.ip("address add fd00:8::1/64 dev cameras nodad")
    member.inside.ip("address add fd00:1::2/64 dev port nodad", "route add default via fd00:1::1")
    camera.inside.ip("address add fd00:8::2/64 dev port nodad", "address add fd00:9::/64 dev port nodad")
    camera.inside.ip("route add default via fd00:8::1")
    configure(gateway, routes="fd00:8::/64", overlay_net="fd00:1::/64")
    until(lambda: member.ping("fd00:8::2"), 5, "the member reaches the network")
    assert gateway.ping("fd00:9::")
    assert not member.ping("fd00:9::")


@pytest.mark.parametrize(
    ("variables", "reason"),
    [
        ({"routes": "172.20.7.1/24"}, "/etc/default/wesher are invalid: '172.20.7.1/24' is not a valid subnet"),
        (
            {"interface": "a b", "routes": OFFICE},
            "/etc/default/wesher are invalid: 'a b' is not a valid interface name",
        ),
    ],
)
def test_a_wrong_setting_is_refused_with_its_place(router: Router, variables: dict[str, str], reason: str) -> None:
    """Nothing changes then."""
    gateway = router.gateway
    configure(gateway, routes=OFFICE)
    rules = list_rules(gateway)
    with pytest.raises(AssertionError, match=reason):
        configure(gateway, **variables)
    assert sorted(list_rules(gateway).split()) == sorted(rules.split())


def test_the_check_finds_the_rule_of_each_network(router: Router) -> None:
    """nft shows neighbours as one network or as a range, and breaks long lines."""
    routes = (
        "10.42.0.0/16,10.43.0.0/16,10.44.0.0/16,172.20.0.0/24,172.20.2.0/24,192.168.1.20/32,fd00:7::/64,fd00:8::/64"
    )
    configure(router.gateway, routes=routes)
    with inside(router.gateway.inside):
        assert [one for one in routes.split(",") if not has_rule_for(ip_network(one))] == []
        assert not has_rule_for(ip_network("172.20.1.0/24"))
        assert not has_rule_for(ip_network("fd00:9::/64"))


def test_without_nft_the_command_names_the_package(router: Router) -> None:
    gateway = router.gateway
    gateway.run("mount", "-t", "tmpfs", "tmpfs", "/usr/sbin")
    with pytest.raises(AssertionError, match="install the nftables package"):
        configure(gateway, routes=OFFICE)
    assert not is_forwarding(gateway)


def test_nothing_is_forwarded_if_the_closed_interfaces_cannot_be_stored(router: Router) -> None:
    gateway, place = router.gateway, "/run/wesher.gateway"
    gateway.run("mkdir", place)
    gateway.run("mount", "-t", "tmpfs", "-o", "ro", "tmpfs", place)
    with pytest.raises(AssertionError, match=f"{place} cannot be written: Read-only file system; fix that"):
        configure(gateway, routes=OFFICE)
    assert not is_forwarding(gateway)
    gateway.run("umount", place)
    configure(gateway, routes=OFFICE)
    assert is_forwarding(gateway)


def test_the_check_of_a_gateway_names_what_is_missing(lab: Lab) -> None:
    """It has the command that forwards the packets, also if the settings of the service do not have the network."""
    gateway, desk, _ = lab.nodes
    plug(gateway, "office", desk, "172.20.7.50")
    start(gateway, "--routes", OFFICE)
    until(lambda: status(gateway), 10, "the gateway is up")

    def check() -> str:
        lines = gateway.wesher("check", "--routes", OFFICE, check=False).stdout.splitlines()
        return "".join(line for line in lines if " forwarding " in line)

    assert_reports(gateway.wesher("status", "--check", check=False).stdout, Fault.GATEWAY_NOT_SET_UP)
    assert "packets from the mesh to 172.20.7.0/24 are not forwarded" in check()
    gateway.run("sh", "-euc", check().partition("; run: sudo ")[2].replace("wesher", wesher_command(), 1))
    assert check() == ""
    until(lambda: not status(gateway)["problems"], 10, "the running agent reads the first verdict")
    configure(gateway)
    gateway.write("/etc/default/wesher", f"WESHER_ROUTES={OFFICE}\n".encode())
    assert check().endswith("; run: sudo wesher gateway")
    gateway.wesher("gateway")
    gateway.run("iptables", "-P", "FORWARD", "DROP")
    assert "table ip filter drops forwarded packets" in check()


def test_the_documented_settings_connect_two_offices(lab: Lab) -> None:
    """The desk in one office reaches the camera in the other one. Both use the gateway of their office as router. Root
    on the other gateway cannot reach the desk."""
    here, there, _ = lab.nodes
    desk, camera = lab.add_node(), lab.add_node()
    plug(here, "office", desk, "172.20.7.50")
    plug(there, "office", camera, "172.20.8.50")
    use_as_router(desk, "172.20.7.50")
    assert "accept-routes+=" in pages.FORWARDING.find("sudo wesher set forward-from=")
    configure(here, forward_from=OFFICE)
    configure(there, routes=ELSEWHERE)
    start(here, "--accept-routes", ELSEWHERE, "--forward-from", OFFICE)
    until(lambda: status(here), 10, "the first gateway is up")
    helper = start(there, "--join", here.address, "--routes", ELSEWHERE)
    until(lambda: desk.ping("172.20.8.50"), 20, "the desk reaches the other office")
    until(lambda: here.name in managed_names(there), 5, "the name has followed the handshake")
    with changed_tunnel(Machines(here, there, helper, desk, camera, desk, desk), OFFICE):
        assert there.ping(managed_names(there)[here.name])
        assert not there.ping("172.20.7.50")
