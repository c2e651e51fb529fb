"""WireGuard in the kernel: the contract that all implementations must keep, and the special features of this one.

The tests read the state with wg(8). It runs in the same network namespace as this thread.
"""

from __future__ import annotations

import errno
import socket
import subprocess
from base64 import b64decode, b64encode
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from ipaddress import ip_address, ip_network

import pytest

from privhelper.wireguard_kernel import KernelDevice
from tests.contract.device_contract import (
    CLAIMS,
    KEEPALIVE,
    PINNED,
    PORT,
    PRIVATE,
    PUBLIC,
    A,
    B,
    Claim,
    Reading,
    Subject,
    Tampering,
    check_device,
    set_peers,
)
from tests.contract.machine import NamespaceMachine
from tests.contract.served_helper import serve_device
from wesher.common.host.wireguard import Backend
from wesher.launcher.wireguard import link
from wesher.launcher.wireguard.link import is_unconfigured
from wesher.warden.helper_client import Device

pytestmark = pytest.mark.vm

INTERFACE = "wgcontract"


def wg(*arguments: str, stdin: str = "") -> str:
    """Run wg(8), and return its output."""
    done = subprocess.run(["wg", *arguments], input=stdin, capture_output=True, text=True, check=False, timeout=60)
    assert done.returncode == 0, done.stderr
    return done.stdout


def encoded(key: bytes) -> str:
    """Return a key in the form of wg(8)."""
    return b64encode(key).decode()


class KernelSubject:
    """A link of the kernel's WireGuard. wg(8) reads and changes it."""

    backend = Backend.KERNEL

    def __init__(self, machine: NamespaceMachine) -> None:
        self._machine = machine
        self._opened = ExitStack()
        self._generic = self._opened.enter_context(closing(link.open_generic_netlink()))
        self.make_link()
        self.device = self.connect()
        self.tamper(Tampering(private_key=PRIVATE, port=PORT))

    def make_link(self) -> None:
        """Make the link, and set it up, so that it listens."""
        self._machine.ip(f"link add {INTERFACE} type wireguard", f"link set {INTERFACE} up")

    def connect(self) -> Device:
        """Return the warden's view of the device on the present link."""
        family = link.find_wireguard_family()
        assert family is not None
        self.helpers_device = KernelDevice(self._generic, family, self.index(), PORT, KEEPALIVE, PUBLIC)
        return self._opened.enter_context(serve_device(self.helpers_device, PINNED))

    def close(self) -> None:
        """End the helpers, and close the connection to the kernel."""
        self._opened.close()

    def delete_link(self) -> None:
        """Delete the link, as an administrator does."""
        self._machine.ip(f"link del {INTERFACE}")

    def index(self) -> int:
        """Return the present index of the link, or 0 without a link."""
        return dict(map(reversed, socket.if_nameindex())).get(INTERFACE, 0)

    def read(self) -> Reading:
        """Read `wg show dump`: one line for the device, and one for each peer."""
        own, *peers = (line.split("\t") for line in wg("show", INTERFACE, "dump").splitlines())
        endpoints, allowed, keepalives = {}, {}, {}
        for text, _, endpoint, ips, _, _, _, keepalive in peers:
            key = b64decode(text)
            if endpoint != "(none)":
                host, _, port = endpoint.rpartition(":")
                endpoints[key] = ip_address(host.strip("[]")), int(port)
            allowed[key] = frozenset(ip_network(net) for net in ips.split(",") if net != "(none)")
            keepalives[key] = 0 if keepalive == "off" else int(keepalive)
        return Reading(None if own[1] == "(none)" else b64decode(own[1]), int(own[2]), endpoints, allowed, keepalives)

    def tamper(self, what: Tampering) -> None:
        """Change the device with `wg set`."""
        if what.private_key is not None:
            wg("set", INTERFACE, "private-key", "/dev/stdin", stdin=encoded(what.private_key))
        if what.port is not None:
            wg("set", INTERFACE, "listen-port", str(what.port))
        for key in what.removed:
            wg("set", INTERFACE, "peer", encoded(key), "remove")
        for key, ips in what.allowed_ips.items():
            wg("set", INTERFACE, "peer", encoded(key), "allowed-ips", ",".join(ips))


@pytest.fixture
def subject(machine: NamespaceMachine) -> Iterator[KernelSubject]:
    """Return the device on a link in a separate network."""
    made = KernelSubject(machine)
    yield made
    made.close()


@pytest.mark.parametrize("check", CLAIMS, ids=[check.__name__ for check in CLAIMS])
def test_the_kernels_wireguard_keeps_the_contract(check: Claim, subject: KernelSubject) -> None:
    """The device uses the real kernel over generic netlink."""

    @contextmanager
    def make() -> Iterator[Subject]:
        yield subject

    check_device(make, check)


def test_the_device_changes_only_its_own_link(subject: KernelSubject, machine: NamespaceMachine) -> None:
    """Another WireGuard link exists, and later it even gets the name of the device's link."""
    machine.ip("link add other type wireguard")
    wg("set", "other", "private-key", "/dev/stdin", "listen-port", "9", stdin=encoded(b"\x42" * 32))
    before = wg("show", "other", "dump")
    device = subject.device
    machine.ip(f"link set {INTERFACE} down", f"link set {INTERFACE} name away", f"link set other name {INTERFACE}")
    set_peers(device, A, B)
    device.clear()
    assert before == wg("show", INTERFACE, "dump")


def test_a_link_without_key_and_peers_is_unconfigured(subject: KernelSubject) -> None:
    """Only such a link can be an unfinished one of an earlier start."""
    subject.device.clear()
    assert is_unconfigured(subject.index())
    subject.tamper(Tampering(private_key=b"\x42" * 32))
    assert not is_unconfigured(subject.index())
    subject.device.clear()
    assert is_unconfigured(subject.index())
    subject.tamper(Tampering(allowed_ips={A.public_key: []}))
    assert not is_unconfigured(subject.index())


def test_a_check_of_another_link_raises_os_error(subject: KernelSubject) -> None:
    """One link is of another type, and the other one does not exist."""
    for index, code in ((1, errno.EOPNOTSUPP), (4321, errno.ENODEV)):
        with pytest.raises(OSError, match=r"\w") as raised:
            is_unconfigured(index)
        assert code == raised.value.errno


CALLS = {
    "listen": lambda device: device.listen(),
    "read": lambda device: device.read(),
    "set": lambda device: set_peers(device, B),
    "remove": lambda device: device.remove_peer(A.public_key),
}


@pytest.mark.parametrize("name", CALLS)
def test_a_missing_link_raises_os_error_and_a_new_one_works(name: str, subject: KernelSubject) -> None:
    """The link is deleted, and then there is a new one."""
    subject.delete_link()
    with pytest.raises(OSError, match="No such device") as raised:
        CALLS[name](subject.device)
    assert errno.ENODEV == raised.value.errno
    subject.make_link()
    CALLS[name](subject.connect())


def test_a_missing_link_needs_no_clearing(subject: KernelSubject) -> None:
    subject.delete_link()
    subject.device.clear()


def test_a_port_in_use_raises_os_error(subject: KernelSubject) -> None:
    """The kernel refuses when the device begins to listen."""
    subject.tamper(Tampering(port=PORT + 1))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as taken:
        taken.bind(("0.0.0.0", PORT))
        with pytest.raises(OSError, match="in use") as raised:
            subject.device.listen()
    assert errno.EADDRINUSE == raised.value.errno


def test_the_helper_keeps_no_private_key(subject: KernelSubject) -> None:
    """The kernel's answer has the key. After each kind of request, no part of it is left in the device."""
    set_peers(subject.device, A)
    subject.device.read()
    forms = (PRIVATE, PRIVATE.hex().encode(), encoded(PRIVATE).encode())
    devices = (subject.device, subject.helpers_device)
    held = [repr(value).encode() for device in devices for value in (device, *vars(device).values())]
    assert [] == [text for text in held if any(form in text for form in forms) or repr(PRIVATE).encode() in text]
