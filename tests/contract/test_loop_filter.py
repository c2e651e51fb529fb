"""The loop filter, on a TUN device that the test writes to as wireguard-go would."""

from __future__ import annotations

import fcntl
import os
import socket
import struct
import subprocess
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from ipaddress import ip_network

import pytest

from privhelper.bounds import Address
from tests.contract.device_contract import PINNED
from tests.contract.machine import NamespaceMachine
from tests.lab import bound, until
from wesher.launcher.wireguard.link import open_rtnetlink
from wesher.launcher.wireguard.loop_filter import attach_loop_filter
from wesher.warden.addressing import MAX_ATTEMPT
from wesher.warden.rules import own_address

pytestmark = pytest.mark.root

NAME = "wgloop"
WIREGUARD_PORT, CLUSTER_PORT = 51000, 7946
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000


@pytest.fixture
def tun(machine: NamespaceMachine) -> Iterator[int]:
    """Yield the descriptor of a TUN device that is up."""
    with open("/dev/net/tun", "r+b", buffering=0) as device:
        fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", NAME.encode(), IFF_TUN | IFF_NO_PI))
        machine.ip(f"link set {NAME} up")
        yield device.fileno()


def is_local(address: Address) -> bool:
    return subprocess.check_output(f"ip -{address.version} route show table local {address}".split()) != b""


def checksum(data: bytes) -> bytes:
    """Return the Internet checksum of an even number of bytes."""
    return (0xFFFF - int.from_bytes(data) % 0xFFFF).to_bytes(2)


def make_packet(source: Address, source_port: int, destination: Address) -> bytes:
    """Return an empty UDP datagram for WireGuard's port."""
    addresses, udp = source.packed + destination.packed, struct.pack("!3H", source_port, WIREGUARD_PORT, 8)
    udp += checksum(addresses + struct.pack("!2H", socket.IPPROTO_UDP, 8) + udp)
    if source.version == 6:
        return struct.pack("!IHBB", 6 << 28, len(udp), socket.IPPROTO_UDP, 64) + addresses + udp
    header = struct.pack("!BxH4xBB", 0x45, 20 + len(udp), 64, socket.IPPROTO_UDP)
    return header + checksum(header + addresses) + addresses + udp


@pytest.mark.parametrize("overlay", ["10.0.0.0/8", "fd00::/8"])
def test_only_wireguard_to_wireguard_at_an_own_address_is_dropped(
    machine: NamespaceMachine, tun: int, overlay: str
) -> None:
    """`other` stands for a host behind a gateway. It was this node's own address before a restart, so the new filter
    must have replaced the old one."""
    net = ip_network(overlay)
    pinned = replace(PINNED, overlay_net=net, wireguard_port=WIREGUARD_PORT)
    peer, other, first, last = net[1], net[2], own_address(pinned, 0), own_address(pinned, MAX_ATTEMPT)
    machine.ip(f"route add {peer} dev {NAME}", *(f"address add {ip} dev {NAME}" for ip in (other, first, last)))
    # The kernel finishes adding an IPv6 address in the background, and drops packets for it until then.
    until(lambda: all(map(is_local, (other, first, last))), 5, "the addresses are ready")
    with closing(open_rtnetlink()) as routing:
        for settings in (replace(pinned, address=other), pinned):
            attach_loop_filter(routing, settings, socket.if_nametoindex(NAME))

    with socket.socket(socket.AF_INET6 if net.version == 6 else socket.AF_INET, socket.SOCK_DGRAM) as wireguard:
        wireguard.bind(("", WIREGUARD_PORT))
        wireguard.settimeout(bound(5))
        for own in (first, last):
            os.write(tun, make_packet(peer, WIREGUARD_PORT, own))
            os.write(tun, make_packet(peer, CLUSTER_PORT, own))
            assert wireguard.recvfrom(1)[1][1] == CLUSTER_PORT
        os.write(tun, make_packet(peer, WIREGUARD_PORT, other))
        assert wireguard.recvfrom(1)[1][1] == WIREGUARD_PORT
