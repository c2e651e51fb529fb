"""Packets through a WireGuard back end. Two machines are connected by a wire, and each has a device.

There is a test for each pair of address families, because the overlay and the underlay can have different ones.
"""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from ipaddress import ip_address

from privhelper.bounds import Address
from tests.contract.device_contract import Device, set_peers
from tests.contract.machine import SET_UP, NamespaceMachine
from tests.lab.keys import public_key_of
from tests.lab.namespaces import Namespaces, inside
from wesher.common.host.wireguard import Backend, parse_peers
from wesher.warden.protocol import LEARNED, Peer

INTERFACE = "wgcontract"
FAMILIES = {
    "IPv4 over IPv4": ("10.9.0.{}", "192.0.2.{}"),
    "IPv4 over IPv6": ("10.9.0.{}", "2001:db8::{}"),
    "IPv6 over IPv4": ("fd99::{}", "192.0.2.{}"),
    "IPv6 over IPv6": ("fd99::{}", "2001:db8::{}"),
}
"""The addresses in the overlay and in the underlay. The number stands for the machine."""

WITHIN = 20  # seconds for the handshake, one packet, and its answer


@contextmanager
def wired(near: NamespaceMachine) -> Iterator[NamespaceMachine]:
    """Yield a machine at the other end of a wire. This thread stays in its network."""
    namespaces = Namespaces(SET_UP)
    try:
        near.ip(f"link add lan type veth peer name lan netns {namespaces.pid}")
        yield NamespaceMachine(namespaces)
    finally:
        namespaces.close()


def check_traffic(
    families: str,
    near: NamespaceMachine,
    far: NamespaceMachine,
    make: Callable[[NamespaceMachine, bytes], Device],
    backend: Backend,
) -> None:
    """Check that a ping passes, and that both devices have counted it. The second one does not know the first one's
    endpoint, and learns it. No packet is lost while a peer is set again.

    `make` adds a link called INTERFACE to a machine, and sets its key and port."""
    overlay, underlay = FAMILIES[families]
    private = [os.urandom(32), os.urandom(32)]
    devices = [make(near, private[0])]
    with inside(far.namespaces):
        devices.append(make(far, private[1]))
    keys = [public_key_of(key) for key in private]
    overlay_ips = [_address(overlay, 1), _address(overlay, 2)]
    lan_ips = [_address(underlay, 1), _address(underlay, 2)]

    for here, there, machine in ((0, 1, near), (1, 0, far)):
        endpoint = lan_ips[there] if machine is near else LEARNED
        set_peers(devices[here], Peer(keys[there], endpoint, overlay_ips[there], "node"))
        prefix_length = 24 if lan_ips[here].version == 4 else 64
        machine.ip(
            _assign(lan_ips[here], "lan", prefix_length),
            "link set lan up",
            _assign(overlay_ips[here], INTERFACE, overlay_ips[here].max_prefixlen),
            f"link set {INTERFACE} up",
            f"route add {overlay_ips[there]} dev {INTERFACE}",
        )

    ping = subprocess.run(
        ["ping", "-n", "-c", "1", "-w", str(WITHIN), str(overlay_ips[1])], capture_output=True, text=True, check=False
    )
    assert ping.returncode == 0, ping.stdout
    for here, there in ((0, 1), (1, 0)):
        (status,) = parse_peers(devices[here].read().peers, backend).values()
        assert (keys[there], lan_ips[there]) == (status.public_key, status.endpoint)
        assert min(status.last_handshake, status.rx_bytes, status.tx_bytes) > 0

    assert not _list_losses_while_setting(devices[0], Peer(keys[1], lan_ips[1], overlay_ips[1], "node"))


def _list_losses_while_setting(device: Device, peer: Peer) -> set[int]:
    """Set `peer` over and over, and return the numbers of the pings to it that are lost meanwhile."""
    command = ["ping", "-n", "-i", "0.002", "-c", "200", "-w", str(WITHIN), str(peer.overlay_addr)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as ping:
        while ping.poll() is None:
            set_peers(device, peer, replaces_ips=False)
        answered = {int(number) for number in re.findall(r"icmp_seq=(\d+) ttl", ping.communicate()[0])}
    return set(range(1, max(answered))) - answered


def _address(pattern: str, number: int) -> Address:
    return ip_address(pattern.format(number))


def _assign(address: Address, link: str, length: int) -> str:
    return f"address add {address}/{length} dev {link}" + (" nodad" if address.version == 6 else "")
