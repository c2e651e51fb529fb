"""On a bridge, the guard lets in only what it has seen arrive on the port of a container or virtual machine."""

from __future__ import annotations

import socket
import struct
from contextlib import suppress
from ipaddress import ip_address

import pytest

from tests.contract.test_access_table import Bench, bench
from tests.contract.test_guard import enters, put_on_bridge
from tests.contract.test_loop_filter import checksum
from tests.lab import Node, until
from tests.lab.namespaces import inside

__all__ = ["bench"]

pytestmark = pytest.mark.root

HOST_MAC = "02:00:00:00:00:0b"
PORT = 5432


def make_datagram(source: str, destination: str) -> bytes:
    """Return an ethertype, and a UDP packet."""
    addresses = ip_address(source).packed + ip_address(destination).packed
    udp = struct.pack("!3H", 40000, PORT, 10)
    udp += checksum(addresses + struct.pack("!2H", socket.IPPROTO_UDP, 10) + udp + b"xx") + b"xx"
    if ip_address(source).version == 6:
        return struct.pack("!HIHBB", 0x86DD, 6 << 28, len(udp), socket.IPPROTO_UDP, 64) + addresses + udp
    header = struct.pack("!BBHIBB", 0x45, 0, 20 + len(udp), 0, 64, socket.IPPROTO_UDP)
    return b"\x08\x00" + header + checksum(header + addresses) + addresses + udp


def list_arriving_depths(bench: Bench, source: str, name: str, listener: Node, tag: bytes) -> list[int]:
    """Return the numbers of VLAN tags with which a frame from the neighbour reaches the node `name`."""
    with inside(bench.container.inside):
        cable = bench.stack.enter_context(socket.socket(socket.AF_PACKET, socket.SOCK_RAW))
    cable.bind(("cable", 0))
    macs = bytes.fromhex(HOST_MAC.replace(":", "") + "02000000000a")

    depths = []
    with bench.open(listener, socket.SOCK_DGRAM, port=PORT) as receiver:
        for depth in range(7):
            cable.send(macs + tag * depth + make_datagram(source, bench.locate(name)))
            with suppress(TimeoutError):
                receiver.recv(2)
                depths.append(depth)
    return depths


@pytest.mark.parametrize("tag", [b"\x81\x00\0\0", b"\x88\xa8\0\0"], ids=["802.1Q", "802.1ad"])
@pytest.mark.parametrize("has_second_bridge", [False, True])
def test_no_stack_of_vlan_tags_takes_a_neighbour_into_the_mesh(
    bench: Bench, tag: bytes, has_second_bridge: bool
) -> None:
    """Linux strips tags with the id 0. A veth between two bridges is a trusted port, and strips some too."""
    stranger = put_on_bridge(bench, "vmbr0", "eth1", is_filtered=False)
    bench.host.inside.ip(f"link set vmbr0 address {HOST_MAC}")
    if has_second_bridge:
        bench.host.inside.ip(
            "link add name outer up type bridge",
            "link add name patch0 type veth peer name patch1",
            "link set eth1 master outer",
            "link set patch0 master outer up",
            "link set patch1 master vmbr0 up",
        )
    targets = {"db1": bench.host, "web1": bench.others}
    for name, listener in targets.items():
        until(lambda: 3 in list_arriving_depths(bench, stranger, name, listener, tag), 10, "tagged frames arrive")  # noqa: B023

    bench.start("")
    for name, listener in targets.items():
        assert list_arriving_depths(bench, stranger, name, listener, tag) == [], name


@pytest.mark.parametrize("bridge", ["vmbr0", "docker0"])
def test_a_packet_that_appears_on_a_bridge_without_having_passed_a_port_is_a_strangers(
    bench: Bench, bridge: str
) -> None:
    """That is also how the content of an IPsec packet arrives."""
    put_on_bridge(bench, bridge, "eth1", is_filtered=False)
    bench.host.run("tc", "qdisc", "add", "dev", "eth1", "ingress")
    redirect = f"u32 match u32 0 0 action mirred ingress redirect dev {bridge}"
    bench.host.run("tc", "filter", "add", "dev", "eth1", "ingress", *redirect.split())
    assert enters(bench) == [True, True]

    bench.start("")
    assert enters(bench) == [False, False]
