"""Run the helper against hostile agents. The tape holds requests, invalid bytes, and changes of the host.

Random bytes alone never get past HELLO. So most choices build a request, and some choices then damage it. The requests
use few names, keys and addresses, so that these collide. The kernel is a fake that fails when the tape says so, and the
hosts file is a real one.

The checks follow the threat model and do not use the policy's own predicates. Promises:

- The helper answers with a reply or ends with a violation, in fixed words. It logs nothing.
- The agent asked for every active tunnel, and no tunnel takes another host's traffic.
- The operator's bytes in the hosts file stay unchanged. After them, the file has only permitted lines.
- After a violation, nothing of wesher's remains.
"""

from __future__ import annotations

import logging
import struct
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, ip_address
from pathlib import Path
from typing import Any, Final

from nacl.bindings import crypto_scalarmult
from nacl.exceptions import RuntimeError as SodiumError
from privhelper.monitor import Monitor

from privhelper.addressing import Address
from privhelper.hosts import HostsFile
from privhelper.lifetime import TunnelsLost
from privhelper.mesh import Tunnels
from privhelper.options import AcceptedSubnet, Pinned
from privhelper.protocol import LEARNED, Event, HostsResult, Op, Peer, Violation, ViolationCode
from privhelper.rules import PeerVerdict, Surroundings
from security.fuzz.tape import Tape
from security.fuzz.targets.hosts import open_file
from tests.contract.fakes import FakeDevice, FakeLink, Kernel, public_half
from tests.lab.helper_protocol import (
    Bye,
    GetActivePeers,
    Hello,
    OperationFailure,
    Request,
    SetAddr,
    SetPeers,
    Status,
    Verdicts,
    WriteHosts,
    decode_reply,
    encode_request,
)
from tests.lab.helper_side import decode_request

NET: Final = IPv4Network("10.0.0.0/28")
"""The overlay has only sixteen addresses, and each name has several of them. So addresses collide."""
PORT: Final = 51820
MOST: Final = 3
OWN_NAME: Final = "Self.Example"
OPERATOR: Final = b"127.0.0.1 localhost\n192.0.2.50 Git git.corp # x\n10.9.9.9\tnode-z\t# ! managed automatically by me"
NAMES: Final = (
    *("node-a", "node-b", "node-c", "node-d", "NODE-A", "node-a.mesh", "self", "Self.Example", "git", "localhost"),
    *("ip6-x", "10", "0x7f.1", "a_b", "wpad", "x.localhost"),
)
KEYS: Final = (
    public_half(b"key 1"),
    public_half(b"key 2"),
    *(bytes([number]) * 31 + b"\x05" for number in range(1, 9)),
    bytes(32),
    b"\1" + bytes(31),
    bytes.fromhex("e0eb7a7c3b41b8ae1656e3faf19fc46ada098deb9c32b1fd866205165f49b800"),
    b"\x11" * 31 + b"\x85",
)
ENDPOINTS: Final = tuple(
    map(
        ip_address,
        (
            *("192.0.2.1", "192.0.2.2", "198.51.100.1", "10.0.0.3", "10.0.0.7", "10.0.0.12", "127.0.0.1", "0.0.0.9"),
            *("224.0.0.1", "255.255.255.255", "169.254.169.254", "192.0.2.255", "2001:db8::1", "::1", "ff02::1"),
            *("fe80::1", "::ffff:192.0.2.1", "::c000:201", "172.16.5.5", "fd00::5", "::"),
        ),
    )
)
AROUND: Final = (
    Surroundings(),
    Surroundings((IPv4Network("10.0.0.4/30"),)),
    Surroundings((IPv4Network("10.0.0.0/29"),), addresses=frozenset((IPv4Address("192.0.2.1"),))),
    Surroundings(taken=frozenset((IPv4Address("10.0.0.9"), IPv4Address("10.0.0.10")))),
    Surroundings((IPv4Network("10.0.0.0/28"),)),
    Surroundings(lans=(IPv4Network("10.0.0.4/31"),), doubtful=(IPv4Network("10.0.0.0/29"),)),
    Surroundings(needed=frozenset((IPv4Address("10.0.0.5"),))),
)
REFUSED: Final[Sequence[dict[Address, PeerVerdict]]] = (
    {},
    {IPv4Address("192.0.2.1"): PeerVerdict.ENDPOINT_LOCAL, IPv4Address("192.0.2.255"): PeerVerdict.ENDPOINT_LOCAL},
    {IPv4Address("198.51.100.1"): PeerVerdict.ENDPOINT_TUNNELLED},
)
"""Endpoints to which no packet leaves the host, each with its verdict."""
FOUND: Final = {
    *("alias", "MTU", "link down", "address", "routes", "peers", "names"),
    *("peers now refused", "names now refused", "peers accepted again"),
}
"""All findings that a repair may report."""

_HEADER: Final = struct.Struct("!BBHHI")
_STEPS: Final = 60


def check(data: bytes) -> None:
    """Run the helper until the tape ends or a violation ends the session."""
    tape = Tape(data)
    life = Life(tape.number())
    logging.getLogger().addHandler(life.log)
    try:
        for _ in range(_STEPS):
            if not tape or not life.step(tape):
                break
            life.look()
        life.end()
    finally:
        logging.getLogger().removeHandler(life.log)


class Hosts(HostsFile):
    """A real hosts file that cannot be read or written when the tape says so."""

    def __init__(self, kernel: Kernel, pinned: Pinned) -> None:
        self.kernel, self.unreadable, self.file = kernel, False, open_file(OPERATOR)
        super().__init__(self.file.fileno(), replace(pinned, hosts_file=self.file.name))

    @property
    def content(self) -> bytes:
        """The content of the file."""
        return Path(self.file.name).read_bytes()

    @content.setter
    def content(self, content: bytes) -> None:
        Path(self.file.name).write_bytes(content)

    def taken_names(self) -> frozenset[str]:
        """Return the names that no member can have, if the file can be read."""
        if self.unreadable:
            raise OSError(5, "unreadable")
        return super().taken_names()

    def write(self, lines: Collection[tuple[Address, str]], *, at_exit: bool = False) -> HostsResult:
        """Write the file, if the kernel does not fail."""
        self.kernel.step("hosts", tuple(lines))
        return super().write(lines, at_exit=at_exit)


@dataclass
class Lines(logging.Handler):
    """A log handler that keeps all records."""

    records: list[logging.LogRecord] = field(default_factory=list)

    def __post_init__(self) -> None:
        super().__init__()

    def emit(self, record: logging.LogRecord) -> None:
        """Keep the record."""
        self.records.append(record)

    __hash__ = object.__hash__


class Life:
    """A helper from its start to its end. `sound` is false from a failure or a disturbance until a repair succeeds."""

    def __init__(self, flags: int) -> None:
        self.log = Lines()
        self.kernel = Kernel()
        accepted = (IPv4Network("10.42.0.0/16"), IPv4Network("192.168.7.0/24")) if flags & 4 else ()
        self.device = FakeDevice(self.kernel, accepted=accepted)
        self.device.reset(b"key 1")
        self.link = FakeLink(self.kernel)
        self.suffix = "mesh" if flags & 1 else ""
        self.pinned = Pinned(
            node_name=OWN_NAME,
            overlay_net=NET,
            interface="wgoverlay",
            wireguard_port=PORT,
            mtu=1420,
            max_peers=MOST,
            keepalive=0,
            etc_hosts=not flags & 2,
            hosts_file="/etc/hosts",
            hosts_suffix=self.suffix,
            accept_routes=tuple(map(AcceptedSubnet, accepted)),
        )
        self.hosts = Hosts(self.kernel, self.pinned)
        doubles: tuple[Any, Any, Any] = self.device, self.link, self.hosts if self.pinned.etc_hosts else None
        self.tunnels = Tunnels(self.pinned, KEYS[0], *doubles, lambda: 0.0, append_revoked=len)
        self.sound = True
        self.broken = False
        self.judged: tuple[Surroundings, dict[Address, PeerVerdict]] | None = None
        self.asked: set[Peer] = set()
        self._come()

    def _come(self) -> None:
        self.monitor = Monitor(self.tunnels)
        self.sequence = 0

    # --- choices of the tape

    def step(self, tape: Tape) -> bool:
        """Carry out the next choice of the tape. Return whether the helper continues."""
        match tape.number() % 16:
            case 0:
                return self.say(tape.text())
            case 1:
                body = tape.text()
                head = _HEADER.pack(1, tape.number(), tape.number(), tape.number(), (self.sequence + 1) & 0xFFFFFFFF)
                return self.say(head + body)
            case 2:
                return self.ask(Hello("fuzz"))
            case 3:
                return self.ask(SetAddr(tape.number() % 16))
            case 4 | 5 | 6:
                return self.ask(SetPeers(_peers(tape), more=False))
            case 7:
                return self.ask(SetPeers(_peers(tape) or _peers(Tape(b"\1")), more=True))
            case 8:
                return self.ask(
                    (WriteHosts(), Status(tape.number()), GetActivePeers(tape.number()), WriteHosts())[
                        tape.number() % 4
                    ]
                )
            case 9:
                return self.ask(SetPeers(_peers(tape), more=False), spoil=(tape.number(2), tape.number()))
            case 10:
                self._come()
            case 11:
                self._break(tape.number())
            case 12:
                choice = tape.number()
                self.link.around = AROUND[choice % len(AROUND)]
                self.link.refused = REFUSED[choice // len(AROUND) % len(REFUSED)]
                self.hosts.unreadable = bool(tape.number() & 1)
                self.judged = None
            case 13:
                self._disturb(tape.number())
            case 14:
                return self.look_after()
            case 15:
                return self.ask(Bye())
        return True

    def _break(self, steps: int) -> None:
        self.broken = steps < 64
        if self.broken:
            self.kernel.fail_in(steps % 12)
        else:
            self.kernel.recover()

    def _disturb(self, what: int) -> None:
        """Change something of wesher's, as another program on the host could."""
        self.sound = False
        match what % 7:
            case 0:
                self.link.lose()
                self.device.key = None
                self.device.peers.clear()
                self.device.allowed.clear()
            case 1:
                self.link.routes.clear()
                self.link.blocked_in_kernel.clear()
            case 2:
                self.link.address = None
            case 3:
                self.device.peers[b"\x99" * 32] = IPv4Address("192.0.2.99")
                self.device.allowed[IPv4Network("192.168.0.0/16")] = b"\x99" * 32
            case 4:
                self.device.key = b"\x99" * 32
            case 5:
                for key in list(self.device.peers)[:1]:
                    del self.device.peers[key]
                    self.device.take_addresses(key)
            case 6:
                self.hosts.content = OPERATOR

    def ask(self, request: Request, spoil: tuple[int, int] | None = None) -> bool:
        """Send a request with the next sequence number. If `spoil` is given, change one byte of the request."""
        data = bytearray(encode_request((self.sequence + 1) & 0xFFFFFFFF, request))
        if spoil is not None:
            data[spoil[0] % len(data)] ^= spoil[1]
        return self.say(bytes(data))

    def say(self, data: bytes) -> bool:
        """Send bytes to the monitor. Return whether the helper continues."""
        self.asked.update(_asked(data))
        try:
            answer = self.monitor.receive(data)
        except Violation as violation:
            assert str(violation) in {code.value for code in ViolationCode}
            return False
        except TunnelsLost:  # another program has changed the device's key, and the helper ends
            assert not self.sound
            return False
        number, reply = decode_reply(answer)
        self.sequence = (self.sequence + 1) & 0xFFFFFFFF
        assert number == self.sequence
        assert not isinstance(reply, Event)
        match reply:
            case OperationFailure(op, _):
                assert self.broken or not self.sound or op is Op.SET_ADDR, "nothing was wrong, and the kernel said no"
                self.sound, self.judged = self.sound and op in (Op.SET_ADDR, Op.STATUS, Op.WRITE_HOSTS), None
            case Verdicts(verdicts):
                assert len(verdicts) <= 2 * MOST
                self.judged = self.link.around, self.link.refused
        if data[1] == Op.SET_ADDR:
            self.judged = None  # the node has another address now
        if isinstance(reply, OperationFailure) and reply.op is Op.SET_ADDR and self.broken:
            self.sound = False
        return data[1] != Op.BYE  # the helper ends after BYE

    def look_after(self) -> bool:
        """Check and repair the tunnels, as the server does. Return whether the helper continues."""
        try:
            found = self.tunnels.check()
        except TunnelsLost:
            assert not self.sound
            return False
        except OSError:
            assert self.broken
            self.sound, self.judged = False, None
            return True
        assert set(found) <= FOUND
        # Until the first set, a peer that it finds may be the previous helper's. The server limits how long that lasts.
        self.sound |= self.link.address is not None and not self.tunnels.has_inherited_peers
        self.judged = (self.link.around, self.link.refused) if self.link.address is not None else None
        return True

    # --- promises

    def look(self) -> None:
        """Check the promises on the host."""
        assert not self.log.records
        assert self.hosts.content.startswith(OPERATOR), "the operator's bytes"
        self._look_at_lines()
        if not self.sound:
            return
        networks = self.device.allowed.keys() & set(self.pinned.accepted_subnets)
        carried = {key: address for address, key in self.device.allowed.items() if address not in networks}
        assert len(carried) == len(self.device.allowed) - len(networks) == len(self.device.peers) <= MOST
        assert set(carried.values()) == self.link.routes, "a route without its tunnel"
        assert self.link.routes <= self.link.blocked_in_kernel.keys(), "an address that is open when its tunnel is lost"
        assert len(self.link.blocked_in_kernel) <= 2 * MOST, "more and more closed addresses"
        asked = {(peer.public_key, peer.overlay_addr, peer.name) for peer in self.asked}
        given = {(peer.public_key, peer.endpoint, peer.port) for peer in self.asked}
        for key, endpoint in self.device.peers.items():
            address = carried[key]
            assert isinstance(address, IPv4Address)
            assert int(NET.network_address) <= int(address) <= int(NET.broadcast_address)
            assert any(record[:2] == (key, address) and address in derived(record[2]) for record in asked)
            if endpoint is None:
                assert (key, LEARNED, 0) in given
            else:
                assert (key, endpoint, self.device.ports[key]) in given
                assert is_one_other_host(endpoint)
            assert key != self.device.key
            assert is_secret_with(key)
        if self.device.peers or self.link.routes:
            assert self.link.address in set(derived(OWN_NAME))
        if self.judged is not None:
            self._look_around(*self.judged)

    def _look_around(self, around: Surroundings, refused: Collection[Address]) -> None:
        """Check the tunnels against the surroundings that the helper last judged."""
        for peer in self.tunnels.active_peers:
            endpoint = self.device.peers[peer.public_key]
            if peer.endpoint == LEARNED:
                continue  # WireGuard may have learned any address
            assert endpoint != self.link.address
            assert endpoint not in refused
            if endpoint in self.link.routes:
                assert self.device.ports[peer.public_key]
                assert self.device.peers[self.device.allowed[endpoint]] not in {None, *self.link.routes}, "no relay"
        assert self.link.address not in self.link.routes
        for address in self.link.routes:
            assert address not in around.taken
            assert address not in around.needed
            assert not any(address in net for net in around.networks), "a neighbour's traffic"

    def _look_at_lines(self) -> None:
        if not self.pinned.etc_hosts:
            assert self.hosts.content == OPERATOR
        known = {(str(peer.overlay_addr), peer.name.lower()) for peer in self.asked}
        seen = set()
        for line in self.hosts.content[len(OPERATOR) :].split(b"\n"):
            if not line or line.startswith(b"# wesher"):  # it ends the operator's last line
                continue
            address, name, banner = line.decode("ascii").split("\t")
            assert banner == "# ! managed automatically by wesher interface wgoverlay"
            folded = name.lower()
            assert folded not in seen
            seen.add(folded)
            bare = folded.removesuffix(f".{self.suffix}") if self.suffix else folded
            assert {(address, folded), (address, bare)} & known, "a line that nobody asked for"
            assert not self.suffix or folded.endswith(f".{self.suffix}")
            assert all(letter in "abcdefghijklmnopqrstuvwxyz0123456789-_." for letter in folded)
            assert not folded.split(".")[-1].startswith(("0x", *"0123456789"))
            assert folded not in ("localhost", "wpad", "git", "git.corp", "self", "self.example", "node-z")
            assert not folded.startswith("ip6-")
            assert not folded.endswith(".localhost")

    def end(self) -> None:
        """Take everything down, as the server does after every session. If the kernel works, nothing may remain."""
        self.kernel.recover()
        self.tunnels.take_down(unblock=True)
        assert not self.link.blocked_in_kernel
        assert not self.tunnels.failures
        assert (self.device.peers, self.device.allowed, self.device.key) == ({}, {}, None)
        assert (self.link.is_there, self.link.routes, self.link.address) == (False, set(), None)
        assert self.hosts.content == OPERATOR
        self.hosts.file.close()


def _asked(data: bytes) -> Sequence[Peer]:
    try:
        _, request = decode_request(data)
    except Violation:
        return ()
    return request.peers if isinstance(request, SetPeers) else ()


def _peers(tape: Tape) -> tuple[Peer, ...]:
    """Return up to seven peers, one more than the monitor accepts."""
    return tuple(_peer(tape) for _ in range(tape.number() % 8))


def _peer(tape: Tape) -> Peer:
    name = NAMES[tape.number() % len(NAMES)]
    key = KEYS[tape.number() % len(KEYS)]
    way = tape.number()
    endpoint, port = ENDPOINTS[way % len(ENDPOINTS)], 0
    if way >= 128:  # a relay, if a peer has this address
        endpoint, port = NET.network_address + way % 16, 7946
    number = tape.number()
    place, networks = number % 20, number % 4 if number >= 200 else 0
    other = IPv4Address("192.168.1.1") if place == 16 else NET.network_address + place % 16
    return Peer(key, endpoint, derived(name)[place] if place < 16 else other, name, relay_port=port, subnets=networks)


@cache
def derived(name: str) -> Sequence[IPv4Address]:
    """Return the sixteen addresses of a name: the last four bits of 128-bit FNV-1a, computed from its definition."""
    found = []
    for attempt in range(16):
        state = 0x6C62272E07BB014262B821756295C58D
        for byte in name.encode() + (bytes([0, attempt]) if attempt else b""):
            state = (state ^ byte) * 309485009821345068724781371 % (1 << 128)
        found.append(IPv4Address(int(NET.network_address) + state % 16))
    return found


def is_one_other_host(endpoint: Address) -> bool:
    """Return whether the address can be one other host, by the registries of special addresses (RFC 6890). Two machines
    with only a cable have link-local IPv4 addresses."""
    number = int(endpoint)
    if isinstance(endpoint, IPv6Address):
        return (
            number >= 1 << 32
            and not 0xFE80 <= number >> 112 <= 0xFEBF
            and number >> 120 != 0xFF
            and (number >> 32 != 0xFFFF)
        )
    return number >> 24 not in (0, 127, *range(224, 256))


def is_secret_with(key: bytes) -> bool:
    """Return whether a key exchange with this key gives a secret, and the key has no second encoding."""
    try:
        crypto_scalarmult(b"\x42" * 32, key)
    except SodiumError:
        return False
    return key[31] < 0x80
