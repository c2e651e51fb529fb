"""Each of our patches to wireguard-go does its job, and Debian 13's own build is either safe or named.

Most tunnels here are set up with wg(8), because an agent would route around some of these faults.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

from tests.deploy.machine import CHECKOUT, MachineFactory
from tests.deploy.releases import ARCHITECTURE, get_inputs
from tests.lab import Lab, Node, bound, until
from tests.lab.firewall_rules import dropping
from tests.lab.fixtures import make_lab
from tests.lab.installation import find_python, patch_package
from tests.lab.mesh import INTERFACE, USERS, start_mesh
from tests.lab.split_layout import helper_socket
from wesher.common.wording.faults import Fault

__all__ = ["make_lab"]

pytestmark = [pytest.mark.root, pytest.mark.backend("userspace"), pytest.mark.timeout(900)]

BUNDLED, DEBIAN = "bundled", "debian-13"
with_either_build = pytest.mark.parametrize("build", [BUNDLED, DEBIAN])

MakeNodes = Callable[[int], list[Node]]

SEND_BATCHES = """
import socket, sys, time
batches, packets, size, *addresses = sys.argv[1:]
sender = socket.socket(type=socket.SOCK_DGRAM)
sender.setsockopt(socket.IPPROTO_UDP, 103, int(size))  # UDP_SEGMENT
for address in addresses * int(batches):
    sender.sendto(bytes(int(packets) * int(size)), (address, 51820))
    time.sleep(0.001)
"""

SEND_BEHIND_EMPTY_DATAGRAMS = """
import socket, sys
sender = socket.socket(type=socket.SOCK_DGRAM)
sender.sendto(b"", (sys.argv[1], 51820))
sender.sendto(b"", (sys.argv[1], 51820))
sender.sendto(b"through the tunnel", ("10.9.0.1", 9))
"""

SEND_CORRUPT_SEGMENTS = """
import socket, struct
sender = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_TCP)
for sequence in range(0, 2000, 100):
    sender.sendto(struct.pack("!HHIIBBHHH100x", 9, 9, sequence, 1, 5 << 4, 0x10, 512, 0, 0), ("10.9.0.1", 0))
"""


@pytest.fixture(scope="module")
def programs(factory: MachineFactory, tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    def download(directory: Path) -> None:
        script = 'source dist/dev/debian.sh; make_debian trixie "$0/root" "$0/debs" wireguard-go --variant=extract'
        subprocess.run(["bash", "-euc", script, directory], cwd=CHECKOUT, check=True)

    output = tmp_path_factory.mktemp("wireguard-go")
    options = "--inputs", get_inputs(factory), "--output", output
    subprocess.run([CHECKOUT / "dist/build.sh", *options, ARCHITECTURE, "wireguard-go"], check=True)
    return {
        BUNDLED: output / f"wireguard-go-{ARCHITECTURE}",
        DEBIAN: factory.use_cache("wireguard-go", b"trixie", download) / "root/usr/bin/wireguard-go",
    }


@pytest.fixture
def build() -> str:
    return BUNDLED


@pytest.fixture
def make_nodes(make_lab: Callable[[int], Lab], programs: dict[str, Path], build: str) -> MakeNodes:
    def make(count: int) -> list[Node]:
        nodes = make_lab(count).nodes
        for node in nodes:
            install(node, programs[build])
        return nodes

    return make


def install(node: Node, program: Path) -> None:
    node.write(f"/run/{program.name}", program.read_bytes(), 0o755)
    node.run("mount", "--bind", f"/run/{program.name}", "/usr/bin/wireguard-go")


def start_wireguard(node: Node, number: int) -> str:
    """Start wireguard-go in its sandbox, as 10.9.0.NUMBER, and return its public key."""
    node.start("wireguard-go", "--user", USERS)
    until(lambda: node.run("wg", "show", INTERFACE, check=False).returncode == 0, 20, "wireguard-go answers")
    node.run("sh", "-c", f"wg genkey | wg set {INTERFACE} listen-port 51820 private-key /dev/stdin")
    node.inside.ip(f"address add 10.9.0.{number}/24 dev {INTERFACE}", f"link set dev {INTERFACE} mtu 1420 up")
    until(lambda: ":51820" in node.run("ss", "-uln").stdout, 10, "wireguard-go listens")
    return node.run("wg", "show", INTERFACE, "public-key").stdout.strip()


def connect(server: Node, clients: dict[Node, str]) -> None:
    """Give each client a tunnel to the server, at the address that it maps to."""
    server_key = start_wireguard(server, 1)
    for number, (client, address) in enumerate(clients.items(), start=2):
        server.run("wg", "set", INTERFACE, "peer", start_wireguard(client, number), "allowed-ips", f"10.9.0.{number}")
        client.run(
            "wg", "set", INTERFACE, "peer", server_key, "allowed-ips", "10.9.0.1", "endpoint", f"{address}:51820"
        )
        until(partial(client.ping, "10.9.0.1"), 10, "the client pings the server")


def send_batches(node: Node, *addresses: str, batches: int, packets: int, size: int) -> None:
    node.run(find_python(), "-c", SEND_BATCHES, str(batches), str(packets), str(size), *addresses)


def count(node: Node, counter: str) -> int:
    return int(node.run("nstat", "-asz", counter).stdout.split()[2])


def assert_batch_arrives(sender: Node, receiver: Node, address: str) -> None:
    """TCP's first flight is one batch. Its retransmissions are single packets, so this doesn't let them out."""
    listen = "import signal, socket; server = socket.create_server(('', 9)); signal.pause()"
    send = f"import signal, socket; (c := socket.create_connection(('{address}', 9))).send(bytes(5000)); signal.pause()"
    rule = "type filter hook output priority 0; tcp dport 9 meta length 100-1420 drop;"
    sender.run("nft", f"table ip batches {{ chain output {{ {rule} }}; }}")
    receiver.start_program(find_python(), "-c", listen)
    until(lambda: receiver.run("ss", "-Htln", "sport = 9").stdout, 10, "the receiver listens")
    sender.start_program(find_python(), "-c", send)
    until(lambda: "bytes_received:" in receiver.run("ss", "-tin", "sport = 9").stdout, 10, "the batch arrives")


@contextmanager
def pausing_wireguard(node: Node) -> Iterator[None]:
    """Let packets pile up, so that wireguard-go reads several at once."""
    node.daemons[0].signal(signal.SIGSTOP)
    try:
        yield
    finally:
        node.daemons[0].signal(signal.SIGCONT)


def test_a_lasting_error_is_logged_once_and_then_its_end(make_nodes: MakeNodes) -> None:
    server, client = make_nodes(2)
    connect(server, {client: server.address})
    client.inside.ip("link set eth0 down")  # wireguard-go sticks to its interface, so an unreachable route wouldn't do
    assert client.run("ping", "-c20", "-i0.05", "-W1", "10.9.0.1", check=False).returncode != 0
    client.inside.ip("link set eth0 up")

    def read_errors() -> list[str]:
        return [line for line in client.daemons[0].stdout_text().splitlines() if line.startswith("ERROR")]

    until(lambda: "has not occurred for a minute" in "".join(read_errors()), 70, "its end is logged")
    assert ["network is unreachable" in line for line in read_errors()] == [True, True]


def test_an_ipv6_packet_that_follows_an_ipv4_one_reaches_its_own_peer(make_nodes: MakeNodes) -> None:
    server, old, *new = make_nodes(4)
    connect(server, {old: server.address} | dict.fromkeys(new, f"[{server.address6}]"))
    for number in (2, 3, 2, 4) * 10:  # Go keeps a pool for each CPU, so not every packet would go astray
        assert server.ping(f"10.9.0.{number}", timeout=bound(2))


@with_either_build
def test_replies_come_from_the_address_that_the_peer_has_used(make_nodes: MakeNodes) -> None:
    server, client = make_nodes(2)
    server.inside.ip("address add 192.168.77.100/24 dev eth0")
    dropping(client, "ip saddr != 192.168.77.100 udp dport 51820")
    connect(server, {client: "192.168.77.100"})


@with_either_build
def test_a_local_user_cannot_stop_reception_with_oversized_batches(make_nodes: MakeNodes) -> None:
    server, client = make_nodes(2)
    connect(server, {client: server.address})
    largest = 128 if tuple(map(int, re.findall(r"\d+", os.uname().release)[:2])) >= (6, 9) else 64
    send_batches(server, "127.0.0.1", batches=100, packets=largest, size=32)
    until(partial(client.ping, "10.9.0.1"), 10, "the server still receives")


@with_either_build
def test_a_packet_that_follows_an_empty_datagram_arrives(make_nodes: MakeNodes) -> None:
    """wireguard-go reads datagrams in pairs. They wait in groups of three here, so wherever it starts, every second
    packet is paired with the empty datagram before it."""
    server, client = make_nodes(2)
    connect(server, {client: server.address})
    arrived = count(server, "UdpNoPorts")

    def send_group() -> None:
        sent = count(client, "UdpOutDatagrams")
        client.run(find_python(), "-c", SEND_BEHIND_EMPTY_DATAGRAMS, server.address)
        until(lambda: count(client, "UdpOutDatagrams") >= sent + 4, 10, "the packet has left in its encrypted form too")

    with pausing_wireguard(server):
        for _ in range(6):
            send_group()
    until(lambda: count(server, "UdpNoPorts") == arrived + 6, 10, "every packet has come out of the tunnel")


@with_either_build
@pytest.mark.parametrize("version", [4, 6])
def test_a_batch_crosses_a_link_that_is_narrower_than_its_packets(make_nodes: MakeNodes, version: int) -> None:
    server, client = make_nodes(2)
    client.inside.ip("link set dev eth0 mtu 1460")
    connect(server, {client: server.address if version == 4 else f"[{server.address6}]"})
    assert_batch_arrives(client, server, "10.9.0.1")


@with_either_build
def test_a_mesh_that_was_started_by_hand_works_on_a_narrow_link(make_nodes: MakeNodes) -> None:
    server, client = nodes = make_nodes(2)
    client.inside.ip("link set dev eth0 mtu 1460")
    start_mesh(nodes, "--mtu", "1420")
    assert_batch_arrives(client, server, client.resolve(server.name))


@with_either_build
def test_only_the_bundled_build_receives_batches_whole(make_nodes: MakeNodes, build: str) -> None:
    (node,) = make_nodes(1)
    start_wireguard(node, 1)
    with pausing_wireguard(node):
        send_batches(node, "127.0.0.1", batches=1, packets=10, size=32)
    until(lambda: node.run("ss", "-Huln4").stdout.split()[1] == "0", 10, "wireguard-go has read everything")
    assert count(node, "UdpInDatagrams") == (1 if build == BUNDLED else 10)


@pytest.mark.parametrize("version", [4, 6])
def test_the_first_packet_after_a_change_of_address_arrives(make_nodes: MakeNodes, version: int) -> None:
    server, client = make_nodes(2)
    connect(server, {client: server.address if version == 4 else f"[{server.address6}]"})
    new = "192.168.77.100/24" if version == 4 else "fd77::100/64 nodad"
    with pausing_wireguard(client):
        client.inside.ip("address flush dev eth0 scope global", f"address add {new} dev eth0")
    assert client.ping("10.9.0.1", timeout=bound(2))


def test_a_batch_arrives_if_the_kernel_cannot_report_udp_gro(make_nodes: MakeNodes) -> None:
    """The sandbox stands in for a Linux before 5.12."""
    server, client = make_nodes(2)
    profile = "BUNDLED_WIREGUARD_GO_PROFILE = WIREGUARD_GO_PROFILE + _make_rules('setsockopt', (1, '==', 17))"
    patch_package(server, "wesher.launcher.sandbox", profiles=profile)
    connect(server, {client: server.address})
    assert_batch_arrives(client, server, "10.9.0.1")


def test_segments_with_a_wrong_checksum_reach_the_kernel_as_they_are(make_nodes: MakeNodes) -> None:
    """With a stray virtio header, the kernel would refuse them, or even take their checksums on trust."""
    server, client = make_nodes(2)
    connect(server, {client: server.address})
    with pausing_wireguard(server):
        sent = count(client, "UdpOutDatagrams")
        client.run(find_python(), "-c", SEND_CORRUPT_SEGMENTS)
        until(lambda: count(client, "UdpOutDatagrams") >= sent + 20, 10, "the segments have left")
    until(lambda: count(server, "TcpInCsumErrors") == 20, 10, "TCP has rejected each of them")


@pytest.mark.parametrize("is_reachable", [True, False], ids=["slow link", "no session"])
def test_a_backlog_for_several_peers_takes_less_than_150_mb(make_nodes: MakeNodes, is_reachable: bool) -> None:
    server, *clients = make_nodes(5)
    connect(server, dict.fromkeys(clients, server.address))
    if is_reachable:
        server.run("tc", "qdisc", "add", "dev", "eth0", "root", "tbf", "rate", "20mbit", "burst", "99k", "limit", "99m")
    else:
        server.run("sh", "-c", f"wg genkey | wg set {INTERFACE} private-key /dev/stdin")
    send_batches(server, *(f"10.9.0.{number}" for number in range(2, 6)), batches=500, packets=64, size=1000)
    status = Path(f"/proc/{server.daemons[0].pid}/status").read_text()
    assert int(re.findall(r"VmHWM:\s*(\d+) kB", status)[0]) * 1024 < 150e6


@pytest.mark.cures("FAULTY_WIREGUARD_GO")
@pytest.mark.parametrize("build", [DEBIAN])
@pytest.mark.parametrize(
    "layout", [(), ("--helper-socket", helper_socket(), "--listen", helper_socket())], ids=["launched", "split"]
)
def test_check_names_a_faulty_build_until_it_is_replaced_and_restarted(
    make_nodes: MakeNodes, programs: dict[str, Path], layout: tuple[str, ...]
) -> None:
    def is_named() -> bool:
        said = node.wesher("check", "--user", USERS, *layout, check=False).stdout
        return str(Fault.FAULTY_WIREGUARD_GO()) in " ".join(said.split())

    (node,) = make_nodes(1)
    assert layout or is_named()
    start_wireguard(node, 1)
    assert is_named()
    install(node, programs[BUNDLED])
    assert is_named()
    node.daemons[0].kill()
    until(lambda: INTERFACE not in node.links(), 10, "the interface is gone")
    start_wireguard(node, 1)
    assert not is_named()
