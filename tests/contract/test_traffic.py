"""Packets through wireguard-go. tests/vm has the same test for the kernel."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import ExitStack
from ipaddress import IPv4Address

import pytest

from privhelper.protocol import PeerChange
from privhelper.wireguard_go import UserspaceDevice
from tests.contract.device_contract import KEEPALIVE, PINNED, PORT, Device
from tests.contract.machine import NamespaceMachine
from tests.contract.served_helper import serve_device
from tests.contract.traffic import FAMILIES, INTERFACE, check_traffic, wired
from tests.lab.keys import public_key_of
from wesher.common.host.wireguard import Backend
from wesher.launcher.wireguard import link

pytestmark = pytest.mark.root


@pytest.fixture
def far(machine: NamespaceMachine) -> Iterator[NamespaceMachine]:
    """Yield a machine that is connected to the one of the test by a wire."""
    with wired(machine) as made:
        yield made


def restart(device: UserspaceDevice, private_key: bytes) -> None:
    """Remove the peers, and set the key and the port, as the launcher does."""
    device.exchange("set=1", "replace_peers=true", f"private_key={bytes(32).hex()}")
    device.exchange("set=1", f"private_key={private_key.hex()}")
    device.listen()


@pytest.mark.smoke
@pytest.mark.parametrize("families", FAMILIES)
def test_packets_pass_through_wireguard_go(
    families: str, machine: NamespaceMachine, far: NamespaceMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The overlay and the underlay can each have IPv4 or IPv6."""
    with ExitStack() as opened:

        def make(there: NamespaceMachine, private_key: bytes) -> Device:
            monkeypatch.setattr(link, "UAPI_DIRECTORY", str(there.wireguard_directory))
            there.start_wireguard(INTERFACE)
            uapi = opened.enter_context(link.connect_uapi(INTERFACE))
            device = UserspaceDevice(uapi, PORT, KEEPALIVE)
            restart(device, private_key)
            return opened.enter_context(serve_device(device, PINNED))

        check_traffic(families, machine, far, make, Backend.USERSPACE)


def test_wireguard_go_can_be_reset_in_the_middle_of_a_handshake(machine: NamespaceMachine) -> None:
    """It deadlocks if its key changes while it handles a response, which made a stop hang for 20 s and then fail. The
    other peers widen that window, and the reset comes a little later each time."""
    loopback, overlay, far_key = IPv4Address("127.0.0.1"), IPv4Address("10.9.0.1"), os.urandom(32)
    far_port = PINNED.wireguard_port + 1
    for interface in ("near", "far"):
        machine.start_wireguard(interface)
    machine.ip("link set lo up", "link set near up", "link set far up")
    with link.connect_uapi("near") as near_uapi, link.connect_uapi("far") as far_uapi:
        far = UserspaceDevice(far_uapi, far_port, KEEPALIVE)
        others = [PeerChange(os.urandom(32), overlay + number) for number in range(1, 9)]
        for attempt in range(300):
            near = UserspaceDevice(near_uapi, PORT, KEEPALIVE)  # one that was cleared takes no more peers
            key = os.urandom(32)
            restart(far, far_key)
            far.change_peers([PeerChange(public_key_of(key), overlay)])
            restart(near, key)
            near.change_peers(others)
            near.change_peers([PeerChange(public_key_of(far_key), overlay, loopback, far_port)])
            time.sleep(attempt % 20 * 50e-6)
            near.clear()
