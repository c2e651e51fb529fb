"""The WireGuard link that a crashed Go wesher has left. It differs from the link of a running one, and from those of
other programs."""

from __future__ import annotations

from ipaddress import ip_address
from pathlib import Path

import pytest

from tests.unit.real_helper import PINNED
from wesher.launcher.wireguard.link import is_stale_go_link
from wesher.warden.addressing import derive
from wesher.warden.dumps import HostAddress, HostLink
from wesher.warden.host_networks import HostNetworks

OWN = str(derive(PINNED.overlay_net, PINNED.node_name.encode(), 0))


def host(*addresses: tuple[str, int], alias: str = "") -> HostNetworks:
    """Return a host with one WireGuard link, number 7, that has these addresses."""
    link = HostLink(7, PINNED.interface, "wireguard", alias, 1420, is_up=True)
    found = [
        HostAddress(7, ip_address(text), ip_address(text), length, is_permanent=True) for text, length in addresses
    ]
    own = ip_address("127.0.0.1")
    return HostNetworks((link,), (HostAddress(1, own, own, 8, is_permanent=True), *found))


@pytest.fixture
def processes(tmp_path: Path) -> Path:
    """Make a /proc with process 1 and a process of this wesher, which Python runs."""
    for pid, program in (("1", "/usr/lib/systemd/systemd"), ("20", "/usr/bin/python3.11")):
        (tmp_path / pid).mkdir()
        (tmp_path / pid / "exe").symlink_to(program)
    return tmp_path


def is_stale(host_networks: HostNetworks, processes: Path, index: int = 7) -> bool:
    return is_stale_go_link(host_networks, PINNED, index, proc_directory=str(processes))


def test_a_link_with_the_address_of_this_hosts_name_is_from_a_go_wesher(processes: Path) -> None:
    """Its key and its peers do not matter. No other program would choose this address."""
    assert is_stale(host((OWN, 32)), processes)


@pytest.mark.parametrize(
    "host_networks",
    [
        host(),
        host(("10.8.0.1", 24)),
        host((OWN, 8)),
        host((OWN, 32), ("10.8.0.1", 24)),
        host((OWN, 32), alias="office"),
    ],
    ids=["no address", "another address", "whole network", "second address", "alias"],
)
def test_any_other_link_belongs_to_another_program(host_networks: HostNetworks, processes: Path) -> None:
    """The start is refused, and the link stays."""
    assert not is_stale(host_networks, processes)


@pytest.mark.parametrize("program", ["/usr/local/bin/wesher", "/srv/wesher-amd64", "/opt/wesher (deleted)"])
def test_the_link_of_a_running_go_wesher_is_not_stale(processes: Path, program: str) -> None:
    """The port of its gossip does not matter."""
    (processes / "300").mkdir()
    (processes / "300" / "exe").symlink_to(program)
    assert not is_stale(host((OWN, 32)), processes)


def test_a_link_is_not_stale_if_the_processes_of_others_are_hidden(processes: Path) -> None:
    """A service manager can hide them. A Go wesher may be one of them."""
    (processes / "1" / "exe").unlink()
    (processes / "1").rmdir()
    assert not is_stale(host((OWN, 32)), processes)


def test_a_link_with_another_number_is_not_stale(processes: Path) -> None:
    """It has replaced the link that the launcher found."""
    assert not is_stale(host((OWN, 32)), processes, index=8)
