"""The places to which interfaces lead, and the addresses of this host."""

from __future__ import annotations

import socket
import subprocess
import sys
from contextlib import closing
from ipaddress import IPv4Address

import pytest

from wesher.common.config.guests import GUESTS_INTERFACE
from wesher.common.host.addresses import (
    InterfaceAddress,
    InterfaceKind,
    InterfaceReader,
    find_guest_interfaces,
    is_host_only,
)


@pytest.mark.parametrize(
    ("kind", "ports", "expected"),
    [
        ("", [], False),
        ("dummy", [], True),
        ("veth", [], False),  # in a container
        ("tun", [], False),
        ("bridge", [], True),  # docker0 before the first container
        ("bridge", [("veth1a2b", "veth"), ("vnet0", "tun")], True),
        ("bridge", [("vnet0", "tun"), ("enp3s0", "")], False),  # on a hypervisor
        ("bridge", [("bond0", "bond")], False),
        ("bridge", [("eth0", "veth"), ("veth1a2b", "veth")], False),  # on a hypervisor in a container
    ],
)
def test_an_interface_for_guests_is_known_by_its_type_and_its_ports(kind, ports, expected):
    """A bridge leads to the same place as its ports."""
    assert is_host_only(kind, ports) is expected


def test_the_addresses_of_this_host_are_read():
    """Every host has a loopback interface. The interface of the overlay is left out."""
    name = socket.if_indextoname(1)
    loopback = InterfaceAddress(name, IPv4Address("127.0.0.1"), 8, InterfaceKind.UNUSABLE)
    with closing(InterfaceReader(find_guest_interfaces(), "")) as interfaces:
        assert loopback in interfaces.read()
    with closing(InterfaceReader({}, name)) as interfaces:
        assert loopback not in interfaces.read()


@pytest.mark.root
def test_no_node_is_reached_on_the_guests_interface():
    """At boot, it may be up before any other, and would pass for a VPN. The other nodes route it through the mesh."""
    setup = f"ip tuntap add {GUESTS_INTERFACE} mode tun; ip a add 10.63.0.1/22 dev {GUESTS_INTERFACE}"
    script = "from wesher.common.host.addresses import *; print(*{a.kind.name for a in InterfaceReader({}, '').read()})"
    command = ["unshare", "--net", "sh", "-ec", f'{setup}; ip link set {GUESTS_INTERFACE} up; exec "$0" -c "$1"']
    found = subprocess.run([*command, sys.executable, script], capture_output=True, text=True, check=True)
    assert found.stdout.split() == [InterfaceKind.UNUSABLE.name]
