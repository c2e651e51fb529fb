"""How the launcher makes a link of the kernel's WireGuard, and what it does with an existing link of the same name."""

from __future__ import annotations

import socket
import subprocess
from base64 import b64decode
from collections.abc import Iterator
from contextlib import closing
from ipaddress import ip_network

import pytest

from privhelper.netlink import Netlink
from privhelper.routing import ALIAS
from tests.contract.device_contract import PORT
from tests.contract.machine import NamespaceMachine
from wesher.launcher.wireguard import link as links
from wesher.launcher.wireguard.link import WIREGUARD, is_unconfigured
from wesher.launcher.wireguard.link_setup import create_kernel_link
from wesher.warden.dumps import HostLink
from wesher.warden.options import Pinned

pytestmark = pytest.mark.vm

NAME = "wgcontract"
PINNED = Pinned("self", ip_network("10.9.0.0/16"), NAME, PORT, 1380, 1000, 0, True, "/etc/hosts", "")
KEY = "eE6IZ9yI4p2VHqUq0rFOdO0V3Qd3S0c8nqk8lX4mT1Q="


@pytest.fixture
def routing(machine: NamespaceMachine) -> Iterator[Netlink]:
    """Return the netlink connection of the machine's network."""
    with closing(links.open_rtnetlink()) as opened:
        yield opened


def shown(*what: str) -> str:
    """Return the output of `ip` for the link."""
    done = subprocess.run(["ip", *what, "show", "dev", NAME], capture_output=True, text=True, check=True, timeout=30)
    return done.stdout


def test_a_new_link_is_a_wireguard_link_with_our_alias(routing: Netlink) -> None:
    """The link is up, and has the pinned MTU and port, and a key."""
    made = create_kernel_link(PINNED)
    assert HostLink(made.index, NAME, WIREGUARD, ALIAS, 1380, True) == links.find_link(routing, NAME)
    assert "addrgenmode none" in shown("-details", "link")
    dump = subprocess.run(["wg", "show", NAME, "dump"], capture_output=True, text=True, check=True, timeout=30).stdout
    private, public, port, _ = dump.split()
    assert (str(PORT), 44) == (port, len(private))
    assert made.public_key == b64decode(public)


STALE = {
    "with our alias": [f"link set {NAME} alias {ALIAS}"],
    "with our alias, a key and a peer": [f"link set {NAME} alias {ALIAS}", f"peer {KEY}"],
    "without alias, key and peer": [],
}


@pytest.mark.parametrize("kind", STALE)
def test_a_link_of_an_earlier_run_is_replaced(kind: str, routing: Netlink, machine: NamespaceMachine) -> None:
    """The earlier run can have been killed at any time."""
    _make_link(machine, STALE[kind])
    before = links.find_link(routing, NAME)
    links.delete_stale_link(routing, NAME, is_unconfigured)
    made = create_kernel_link(PINNED)
    assert before is not None
    assert before.index != made.index
    links.delete_link(routing, made.index)
    assert links.find_link(routing, NAME) is None


FOREIGN = {
    "without our alias, with a peer": [f"peer {KEY}"],
    "with another alias and a peer": [f"link set {NAME} alias other", f"peer {KEY}"],
}


@pytest.mark.parametrize("kind", FOREIGN)
def test_a_foreign_wireguard_link_is_not_changed(kind: str, routing: Netlink, machine: NamespaceMachine) -> None:
    """The error message explains what the user can do."""
    _make_link(machine, FOREIGN[kind])
    before = shown("-details", "link")
    for act in (lambda: links.delete_stale_link(routing, NAME, is_unconfigured), lambda: create_kernel_link(PINNED)):
        with pytest.raises(FileExistsError, match=f"ip link del dev {NAME}"):
            act()
    assert before == shown("-details", "link")


def test_a_link_of_another_type_is_not_changed_even_with_our_alias(routing: Netlink, machine: NamespaceMachine) -> None:
    """An alias proves nothing, because any privileged program can set it."""
    machine.ip(f"link add {NAME} type bridge", f"link set {NAME} alias {ALIAS}")
    before = shown("-details", "link")
    for act in (lambda: links.delete_stale_link(routing, NAME, is_unconfigured), lambda: create_kernel_link(PINNED)):
        with pytest.raises(FileExistsError, match=f"ip link del dev {NAME}"):
            act()
    assert before == shown("-details", "link")


def test_a_failed_start_leaves_no_link(routing: Netlink) -> None:
    """For example, another program has taken the port since the check."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as taken:
        taken.bind(("0.0.0.0", PORT))
        with pytest.raises(OSError, match="in use"):
            create_kernel_link(PINNED)
    assert links.find_link(routing, NAME) is None


def _make_link(machine: NamespaceMachine, then: list[str]) -> None:
    machine.ip(f"link add {NAME} type wireguard")
    for command in then:
        if command.startswith("peer"):
            subprocess.run(["wg", "set", NAME, *command.split()], check=True, timeout=30)
        else:
            machine.ip(command)
