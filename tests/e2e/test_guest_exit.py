"""`wesher guest add --exit`, and a guest who wants more than the Internet.

The guest's datagrams count as soon as they arrive, because an attack may need no reply. No watcher runs here, so
whatever removes wesher's rules removes them for good.
"""

from __future__ import annotations

import re
import select
import socket
import struct
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from typing import NamedTuple

import pytest

from tests.lab import Cloud, Lab, Node, datagrams, make_public, until
from tests.lab.guests import LINK, connect, look_up
from tests.lab.mesh import overlay_addresses, start_mesh
from tests.lab.namespaces import inside

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks")]

PORT = 7777
OVERLAY, SUBNET = "44.0.0.0/8", "45.44.0.0/24"  # public addresses, which no list of private ranges would cover
WEBSITE, ROUTER, SECOND_ADDRESS, NAS = "45.33.80.80", "45.33.81.1", "45.33.82.1", "192.168.1.20"
ELSEWHERE = (
    *("10.9.9.9", "172.20.0.5", "192.168.1.1", "100.100.100.200", "169.254.169.254", "168.63.129.16", "192.0.0.192"),
    *("198.18.0.1", "44.9.9.9", "45.44.0.5", ROUTER),
)


class Scene(NamedTuple):
    """`send` has the laptop send to every address of every other machine, and returns those at which that arrives."""

    server: Node
    laptop: Node
    send: Callable[[], set[str]]


@pytest.fixture
def scene(make_lab: Callable[[int], Lab]) -> Iterator[Scene]:
    """Return a mesh whose guest has an exit, and may reach NAS too. One more machine has all other addresses."""
    server, database, laptop, world = make_lab(4).nodes
    for node in (server, database, laptop, world):
        make_public(node)
    world.inside.ip(*(f"address add {address}/32 dev eth0" for address in (WEBSITE, NAS, *ELSEWHERE)))
    server.inside.ip(f"route add {SUBNET} dev eth0")
    server.write("/etc/default/wesher", f"WESHER_OVERLAY_NET={OVERLAY}\nWESHER_ROUTES={SUBNET}\n".encode())
    start_mesh([server, database], "--overlay-net", OVERLAY)
    settings = server.wesher("guest", "add", "laptop", "--exit", "--reach", NAS, "--endpoint", ROUTER).stdout
    assert "\nDNS = 172.31.87.1, mesh\n" in settings
    assert "\nAllowedIPs = 0.0.0.0/0, ::/0\n" in settings
    connect(laptop, settings.replace(ROUTER, server.address))
    server.inside.ip(f"address add {SECOND_ADDRESS}/32 dev lo")
    until(lambda: laptop.ping(WEBSITE), 10, "the laptop reaches the Internet")
    own = (server.address, SECOND_ADDRESS, "172.31.87.1", "172.31.87.255", "255.255.255.255", "224.0.0.1")
    targets = (WEBSITE, NAS, *ELSEWHERE, *own, *overlay_addresses(server), *overlay_addresses(database))

    with ExitStack() as stack:

        def open_socket(node: Node) -> socket.socket:
            with inside(node.inside):
                opened = stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
            opened.bind(("", PORT))
            return opened

        sender, *listeners = map(open_socket, (laptop, server, database, world))
        sender.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"office")
        sender.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)

        def send() -> set[str]:
            for target in targets * 3:
                sender.sendto(target.encode(), (target, PORT))
            arrived = set()
            while readable := select.select(listeners, [], [], 1)[0]:
                arrived |= {listener.recv(100).decode() for listener in readable}
            return arrived

        yield Scene(server, laptop, send)


def checksum(data: bytes) -> bytes:
    """Return the Internet checksum of an even number of bytes."""
    return (-int.from_bytes(data, "big") % 0xFFFF or 0xFFFF).to_bytes(2, "big")


def check_forged_packets(server: Node, laptop: Node) -> None:
    """Check that an ICMP error about another host's connection, and a query with a trailer, both go nowhere."""
    with ExitStack() as stack:

        def open_socket(node: Node, kind: int = socket.SOCK_DGRAM, protocol: int = 0) -> socket.socket:
            with inside(node.inside):
                return stack.enter_context(socket.socket(socket.AF_INET, kind, protocol))

        resolver, client = open_socket(server), open_socket(server)
        icmp, udp = (open_socket(laptop, socket.SOCK_RAW, one) for one in (socket.IPPROTO_ICMP, socket.IPPROTO_UDP))
        resolver.bind(("", 53))
        client.bind((SECOND_ADDRESS, 123))
        client.connect((server.address, 53))
        client.send(b"a connection")
        resolver.recv(100)

        ends = socket.inet_aton(SECOND_ADDRESS) + socket.inet_aton(server.address)
        quoted = struct.pack("!BxH4xBB2x8s4H", 0x45, 28, 64, socket.IPPROTO_UDP, ends, 123, 53, 8, 0)
        icmp.sendto(b"\3\3" + checksum(b"\3\3" + quoted) + bytes(4) + quoted, (SECOND_ADDRESS, 0))

        udp.connect(("172.31.87.1", 0))
        ends = socket.inet_aton(udp.getsockname()[0]) + socket.inet_aton("172.31.87.1")
        header = struct.pack("!3H", 5353, 53, 8)
        udp.send(header + checksum(ends + struct.pack("!2H", socket.IPPROTO_UDP, 8) + header) + b"trailer")

        assert laptop.ping(WEBSITE), "both have passed the tunnel"
        readable = select.select([resolver, client], [], [], 0)[0]
        assert {"query": resolver in readable, "error": client in readable} == {"query": False, "error": False}


@pytest.mark.covers("T-91")
def test_an_exit_leads_only_to_the_internet_and_nowhere_without_its_rules(scene: Scene) -> None:
    server, laptop, send = scene
    assert send() == {WEBSITE, NAS}
    check_forged_packets(server, laptop)

    for sabotage in (
        "nft flush ruleset",
        "nft flush chain ip wesher arriving",
        "nft flush ruleset; sysctl -w net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.all.accept_local=1",
        "nft flush ruleset; sysctl -w net.ipv4.conf.wesher-guests.src_valid_mark=0",
    ):
        server.run("sh", "-ec", sabotage)
        assert send() == set(), sabotage
        server.wesher("gateway")
        assert send() == {WEBSITE, NAS}, sabotage

    server.run("sh", "-ec", "nft list ruleset >/run/saved; nft flush ruleset; nft -f /run/saved")
    assert send() == {WEBSITE, NAS}, "a saved ruleset loads, and is as strict"

    # This is how wg-quick begins a full tunnel.
    server.inside.ip("rule add table main suppress_prefixlength 0")
    server.wesher("gateway")
    assert laptop.ping(WEBSITE)
    server.run("nft", "flush", "ruleset")
    assert send() == set()

    server.inside.ip("rule delete table 5787")
    assert send() > {*ELSEWHERE, server.address, SECOND_ADDRESS}, "it takes the loss of both to let the guest in"


def test_the_exit_stays_closed_to_private_addresses_while_a_saved_ruleset_loads(scene: Scene) -> None:
    """That is a single transaction, in which recent kernels activate the rules before they fill the sets."""
    server, laptop, _ = scene
    counter = f"chain out {{ type filter hook postrouting priority 0; udp dport {PORT + 1} counter; }}"
    server.run("sh", "-ec", "(echo delete table ip wesher; nft list table ip wesher) >/run/saved")
    server.run("nft", f"table ip spy {{ {counter}; }}")
    with datagrams.stream_datagrams(laptop.inside.pid, server.inside.pid, "10.9.9.9", [PORT + 1], interval_s=0.0002):
        server.run("sh", "-ec", "for _ in $(seq 100); do nft -f /run/saved; done")
    assert "counter packets 0 " in server.run("nft", "list", "table", "ip", "spy").stdout

    assert not laptop.run("bash", "-c", f"echo >/dev/udp/{WEBSITE}/{PORT + 1}").stderr
    until(lambda: "packets 1 " in server.run("nft", "list", "table", "ip", "spy").stdout, 5, "the spy sees the exit")


def test_a_guest_cannot_steer_a_packet_to_a_private_address_with_a_source_route(scene: Scene) -> None:
    """The rules see the first hop, a public address, and any router on the way may honour the rest of the route."""
    server, laptop, _ = scene
    server.run("sysctl", "-q", *(f"net.ipv4.conf.{link}.accept_source_route=1" for link in ("all", "wesher-guests")))
    counter = f"chain out {{ type filter hook postrouting priority 0; udp dport {PORT} counter; }}"
    server.run("nft", f"table ip spy {{ {counter}; }}")
    with inside(laptop.inside), socket.socket(type=socket.SOCK_DGRAM) as sender:
        sender.sendto(b"plain", (WEBSITE, PORT))
        loose_source_route = b"\1\x83\7\4" + socket.inet_aton(WEBSITE)
        sender.setsockopt(socket.IPPROTO_IP, socket.IP_OPTIONS, loose_source_route)
        sender.sendto(b"routed", ("169.254.169.254", PORT))
    assert laptop.ping(WEBSITE), "both have passed the tunnel"
    assert "counter packets 1 " in server.run("nft", "list", "table", "ip", "spy").stdout


def test_the_last_guest_takes_the_routing_rule_along(scene: Scene) -> None:
    """Until then, the rule is there once, and a guest without --exit gains nothing from another's. Of the server's
    addresses in the overlay net, it reaches the one in the mesh, and those that its reach names."""
    server, laptop, _ = scene
    unnamed, named = "44.128.0.5", "44.128.0.6"
    server.inside.ip(*(f"address add {address}/32 dev eth0" for address in (unnamed, named)))
    settings = server.wesher("guest", "add", "tablet", "--reach", f"{NAS},{OVERLAY},{named}").stdout
    laptop.run("wg-quick", "down", "office")
    connect(laptop, re.sub("AllowedIPs = .*", "AllowedIPs = 0.0.0.0/0", settings))
    until(lambda: laptop.ping(NAS), 10, "the tablet reaches the NAS")
    assert not laptop.ping(WEBSITE)
    assert [laptop.ping(address) for address in (*overlay_addresses(server), named, unnamed)] == [True, True, False]
    assert server.run("ip", "rule").stdout.count("5787") == 1

    server.wesher("guest", "remove", "laptop")
    server.wesher("guest", "remove", "tablet")
    assert "5787" not in server.run("sh", "-c", "ip rule; ip route show table all").stdout


@pytest.mark.parametrize("port", [53, 443])
def test_the_port_of_the_guests_stays_usable_in_their_tunnel_for_all_but_wireguard(
    make_lab: Callable[[int], Lab], port: int
) -> None:
    server, laptop, website = make_lab(3).nodes
    for node in (server, laptop, website):
        make_public(node)
    start_mesh([server])
    connect(laptop, server.wesher("guest", "add", "laptop", "--exit", "--endpoint", f"{server.address}:{port}").stdout)
    (own,) = overlay_addresses(server)
    until(lambda: look_up(laptop, f"{server.name}.mesh") == own, 10, "the laptop has names")

    with datagrams.open_socket(laptop.inside.pid) as sender, datagrams.open_socket(website.inside.pid) as receiver:
        receiver.bind(("", port))
        receiver.settimeout(10)
        sender.sendto(b"\xc0\0\0\0\1 as QUIC begins", (website.address, port))
        assert receiver.recv(100)

    # A second tunnel with the same key would move the laptop's endpoint into the first, which would then loop.
    copy_tunnel = f"wg showconf office | sed '/ListenPort/d; /FwMark/d; s/{server.address}/{own}/' >/run/inner.conf"
    laptop.run("sh", "-ec", f"{copy_tunnel}; sed -i '1a Table = off' /run/inner.conf; wg-quick up /run/inner.conf")
    until(lambda: laptop.run("wg", "show", "inner", "transfer").stdout.split()[2] != "0", 10, "it sends a handshake")
    assert laptop.ping(own), "the handshake has passed the tunnel"
    assert laptop.run("wg", "show", "inner", "transfer").stdout.split()[1] == "0"
    assert laptop.address in server.run("wg", "show", LINK, "endpoints").stdout


PUBLISHED_PORT = """
table ip engine {
    chain in { type nat hook prerouting priority dstnat; fib daddr type local tcp dport 80 dnat to 172.17.0.2:8000; }
}
"""


def connects(node: Node, address: str, port: int) -> bool:
    with inside(node.inside), suppress(OSError), socket.create_connection((address, port), 2):
        return True
    return False


@pytest.mark.parametrize("is_translated", [False, True], ids=["on the interface", "in a cloud"])
def test_an_exit_leads_to_the_websites_at_the_public_address_of_its_node_and_to_no_other_port(
    make_lab: Callable[[int], Lab], is_translated: bool
) -> None:
    """One site listens only on the address of the uplink, and a container publishes the other."""
    lab = make_lab(3)
    server, laptop, container = lab.nodes
    make_public(laptop)
    if is_translated:
        own = Cloud(lab, [server], hairpin=False).local_address(server)
    else:
        make_public(server)
        own = server.address
    start_mesh([server])
    added = server.wesher("guest", "add", "laptop", "--exit", "--endpoint", server.address)
    assert "80 and 443" in added.stderr
    connect(laptop, added.stdout)
    container.inside.ip("link set eth0 down", f"link add port type veth peer name docker0 netns {server.inside.pid}")
    container.inside.ip(
        "address add 172.17.0.2/16 dev port", "link set port up", "route replace default via 172.17.0.1"
    )
    server.inside.ip("address add 172.17.0.1/16 dev docker0", "link set docker0 up")
    server.inside.nft(PUBLISHED_PORT)

    with ExitStack() as stack:
        for node, address in (
            (server, (own, 443)),
            (server, ("172.17.0.1", 443)),
            (server, ("", 22)),
            (container, ("", 8000)),
        ):
            with inside(node.inside):
                stack.enter_context(socket.create_server(address))
        until(lambda: connects(laptop, server.address, 443), 10, "the laptop reaches the site")
        assert connects(laptop, server.address, 80)
        assert not connects(laptop, server.address, 22)
        assert not connects(laptop, "172.17.0.1", 443)
        assert connects(laptop, own, 443) is not is_translated
