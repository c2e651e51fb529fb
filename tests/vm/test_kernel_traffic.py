"""Packets through the kernel's WireGuard."""

from __future__ import annotations

import socket
import subprocess
from base64 import b64encode
from collections.abc import Iterator
from contextlib import ExitStack, closing

import pytest

from privhelper.wireguard_kernel import KernelDevice
from tests.contract.device_contract import KEEPALIVE, PINNED, PORT, Device
from tests.contract.machine import NamespaceMachine
from tests.contract.served_helper import serve_device
from tests.contract.traffic import FAMILIES, INTERFACE, check_traffic, wired
from tests.lab.keys import public_key_of
from wesher.common.host.wireguard import Backend
from wesher.launcher.wireguard import link

pytestmark = pytest.mark.vm


@pytest.fixture
def far(machine: NamespaceMachine) -> Iterator[NamespaceMachine]:
    """Return a machine that is connected to the machine of the test."""
    with wired(machine) as made:
        yield made


@pytest.mark.parametrize("families", FAMILIES)
def test_packets_pass_through_the_kernels_wireguard(
    families: str, machine: NamespaceMachine, far: NamespaceMachine
) -> None:
    """Overlay and underlay can be IPv4 or IPv6."""
    with ExitStack() as opened:

        def make(there: NamespaceMachine, private_key: bytes) -> Device:
            there.ip(f"link add {INTERFACE} type wireguard")
            generic = opened.enter_context(closing(link.open_generic_netlink()))
            family = link.find_wireguard_family()
            assert family is not None
            index = socket.if_nametoindex(INTERFACE)
            device = KernelDevice(generic, family, index, PORT, KEEPALIVE, public_key_of(private_key))
            command = ["wg", "set", INTERFACE, "private-key", "/dev/stdin"]
            subprocess.run(command, input=b64encode(private_key), check=True, timeout=60)
            device.listen()
            return opened.enter_context(serve_device(device, PINNED))

        check_traffic(families, machine, far, make, Backend.KERNEL)
