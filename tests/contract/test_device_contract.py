"""The contract of the WireGuard back ends, for the fake device and for wireguard-go. tests/vm tests it for the
kernel."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from ipaddress import ip_address, ip_network

import pytest

from privhelper.wireguard_go import UserspaceDevice
from tests.contract.device_contract import (
    CLAIMS,
    KEEPALIVE,
    PINNED,
    PORT,
    PRIVATE,
    A,
    Claim,
    Reading,
    Subject,
    Tampering,
    check_device,
    set_peers,
)
from tests.contract.fakes import FakeDevice, public_half
from tests.contract.machine import NamespaceMachine
from tests.contract.served_helper import make_bounds, make_commands, serve_device, serve_in_thread
from tests.lab.keys import public_key_of
from wesher.common.host.wireguard import Backend
from wesher.launcher.wireguard import link
from wesher.warden.helper_client import Device

IDS = [check.__name__ for check in CLAIMS]
INTERFACE = "wgcontract"


class FakeSubject:
    """The fake device of the unit tests. Its attributes are the second way to read and change it."""

    backend = Backend.USERSPACE

    def __init__(self) -> None:
        self.device = FakeDevice(keepalive=KEEPALIVE)
        self.device.reset(PRIVATE)

    def read(self) -> Reading:
        """Return the state that the attributes have."""
        fake = self.device
        endpoints = {key: (ip, fake.ports.get(key) or PORT) for key, ip in fake.peers.items() if ip is not None}
        allowed_ips = {}
        for key in fake.peers:
            allowed_ips[key] = frozenset(ip_network(ip) for ip, owner in fake.allowed.items() if owner == key)
        return Reading(fake.key, fake.port, endpoints, allowed_ips, fake.keepalives)

    def tamper(self, what: Tampering) -> None:
        """Change the attributes."""
        fake = self.device
        fake.key = fake.key if what.private_key is None else public_half(what.private_key)
        fake.port = fake.port if what.port is None else what.port
        for key in what.removed:
            fake.take_addresses(key)
            del fake.peers[key], fake.keepalives[key]
        for key, ips in what.allowed_ips.items():
            fake.peers.setdefault(key, ip_address("203.0.113.9"))
            fake.keepalives.setdefault(key, 0)
            fake.take_addresses(key)
            for network in (ip_network(text, strict=False) for text in ips):
                is_host = network.prefixlen == network.max_prefixlen
                fake.allowed[network.network_address if is_host else network] = key


class UserspaceSubject:
    """A real wireguard-go, with a second connection to read and change it."""

    backend = Backend.USERSPACE

    def __init__(self, device: Device) -> None:
        self.device = device

    def read(self) -> Reading:
        """Send get=1, and parse the answer here."""
        public_key, port = None, 0
        endpoints: dict[bytes, tuple[object, int]] = {}
        keepalives: dict[bytes, int] = {}
        allowed: dict[bytes, set[object]] = {}
        key = b""
        for name, _, value in (text.partition("=") for text in self._request("get=1")):
            if name == "private_key":
                public_key = public_key_of(bytes.fromhex(value)) if int(value, 16) else None
            elif name == "listen_port":
                port = int(value)
            elif name == "public_key":
                key = bytes.fromhex(value)
                allowed[key] = set()
            elif name == "endpoint":
                host, _, number = value.rpartition(":")
                endpoints[key] = ip_address(host.strip("[]")), int(number)
            elif name == "persistent_keepalive_interval":
                keepalives[key] = int(value)
            elif name == "allowed_ip":
                allowed[key].add(ip_network(value))
            elif name == "errno":
                assert value == "0"
        nets = {owner: frozenset(found) for owner, found in allowed.items()}
        return Reading(public_key, port, endpoints, nets, keepalives)  # type: ignore[arg-type]

    def tamper(self, what: Tampering) -> None:
        """Send set=1 with the changes."""
        lines = ["set=1"]
        if what.private_key is not None:
            lines.append(f"private_key={what.private_key.hex()}")
        if what.port is not None:
            lines.append(f"listen_port={what.port}")
        for key in what.removed:
            lines += [f"public_key={key.hex()}", "remove=true"]
        for key, ips in what.allowed_ips.items():
            lines += [f"public_key={key.hex()}", "replace_allowed_ips=true", *(f"allowed_ip={text}" for text in ips)]
        assert ["errno=0", ""] == self._request(*lines)

    @staticmethod
    def _request(*lines: str) -> list[str]:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(10)
            connection.connect(link.locate_uapi_socket(INTERFACE))
            connection.sendall("\n".join([*lines, "", ""]).encode())
            answer = b""
            while not answer.endswith(b"\n\n"):
                answer += connection.recv(1 << 20)
            return answer.decode().splitlines()


@contextmanager
def make_fake() -> Iterator[Subject]:
    """Yield a new fake device."""
    yield FakeSubject()


@pytest.fixture
def make_userspace(machine: NamespaceMachine) -> AbstractContextManager[Subject]:
    """Return a context manager that starts a wireguard-go for the test. It ends with the namespaces."""

    @contextmanager
    def make() -> Iterator[Subject]:
        machine.start_wireguard(INTERFACE)
        with (
            link.connect_uapi(INTERFACE) as uapi,
            serve_device(UserspaceDevice(uapi, PORT, KEEPALIVE), PINNED) as device,
        ):
            subject = UserspaceSubject(device)
            subject.tamper(Tampering(private_key=PRIVATE, port=PORT))
            assert subject.device.read().has_key  # the helper's first check
            yield subject

    return make()


@pytest.mark.parametrize("check", CLAIMS, ids=IDS)
def test_the_fake_device_satisfies_the_contract(check: Claim) -> None:
    """Otherwise the unit tests would test a device that does not exist."""
    check_device(make_fake, check)


@pytest.mark.root
@pytest.mark.parametrize("check", CLAIMS, ids=IDS)
def test_wireguard_go_satisfies_the_contract(check: Claim, make_userspace: AbstractContextManager[Subject]) -> None:
    """This is the real program, over its socket."""
    check_device(lambda: make_userspace, check)


@pytest.mark.root
def test_an_error_of_wireguard_go_raises_os_error_and_the_device_still_works(machine: NamespaceMachine) -> None:
    """Here another program uses the port. The error has a number."""
    machine.start_wireguard(INTERFACE)
    machine.ip(f"link set {INTERFACE} up")  # otherwise it does not listen yet
    with link.connect_uapi(INTERFACE) as uapi, serve_device(UserspaceDevice(uapi, PORT, KEEPALIVE), PINNED) as device:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as taken:
            taken.bind(("0.0.0.0", PORT))
            with pytest.raises(OSError, match=r"\w"):
                device.listen()
        device.listen()
        set_peers(device, A)
        assert A.public_key.hex().encode() in device.read().peers


@pytest.mark.root
def test_the_lifeline_is_readable_when_wireguard_go_ends(machine: NamespaceMachine) -> None:
    """The warden waits for this. wireguard-go ends when its link is deleted."""
    machine.start_wireguard(INTERFACE)
    lifeline, helpers_end = socket.socketpair()
    with lifeline, link.connect_uapi(INTERFACE) as uapi:
        commands = make_commands(make_bounds(PINNED), device=UserspaceDevice(uapi, PORT, KEEPALIVE))
        fds = {"wireguard": uapi.fileno(), "wireguard-go lifeline": helpers_end.detach()}
        with serve_in_thread(commands, fds=fds) as helper:
            device = Device(helper, PORT, lifeline)
            device.read()
            with pytest.raises(BlockingIOError):
                lifeline.recv(1, socket.MSG_DONTWAIT)

            machine.ip(f"link del {INTERFACE}")
            lifeline.settimeout(10)
            assert b"" == lifeline.recv(1)
            with pytest.raises(OSError, match="does not answer"):
                device.read()
