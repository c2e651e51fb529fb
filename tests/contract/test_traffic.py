"""Packets through wireguard-go. tests/vm has the same test for the kernel."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from privhelper.wireguard_userspace import UserspaceDevice
from tests.contract.device_contract import PINNED, Device
from tests.contract.machine import Machine
from tests.contract.traffic import FAMILIES, INTERFACE, check_traffic, wired
from wesher.launcher.wireguard import link

pytestmark = pytest.mark.root


@pytest.fixture
def far(machine: Machine) -> Iterator[Machine]:
    """Yield a machine that is connected to the one of the test by a wire."""
    with wired(machine) as made:
        yield made


@pytest.mark.parametrize("families", FAMILIES)
def test_packets_pass_through_wireguard_go(
    families: str, machine: Machine, far: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The overlay and the underlay can each have IPv4 or IPv6."""
    with ExitStack() as opened:

        def make(there: Machine, private_key: bytes) -> Device:
            monkeypatch.setattr(link, "UAPI_DIRECTORY", str(there.wireguard_directory))
            there.start_wireguard(INTERFACE)
            uapi = opened.enter_context(link.connect_uapi(INTERFACE))
            device = UserspaceDevice(uapi, PINNED)
            device.reset(private_key)
            return device

        check_traffic(families, machine, far, make)
