"""Run the helper against hostile agents. The tape holds requests, invalid bytes, and changes of the host.

Random bytes rarely have the size of a request. So most choices build one, and some choices then damage it. The requests
use few names, keys and addresses, so that these collide. The kernel is a fake that fails when the tape says so, and the
hosts file is a real one.

The checks follow the threat model and do not use the rules' own predicates. Promises:

- The helper answers with a reply, or ends with a violation in fixed words.
- The agent asked for every tunnel, and no tunnel takes another host's traffic.
- Every address with a tunnel is blocked, even after a failure, and no request unblocks one. So is every address with a
  name, as long as the hosts file can be changed.
- The operator's bytes in the hosts file stay unchanged. After them, the file has only permitted lines.
- The helper's bounds allow every name that the warden wants.
- No name points to another node's tunnel.
- After a stop by hand, nothing of wesher's remains.
"""

from __future__ import annotations

import errno
import os
import re
from collections.abc import Collection, Mapping, Sequence
from functools import cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, ip_address
from pathlib import Path
from typing import Final

from nacl.bindings import crypto_scalarmult
from nacl.exceptions import RuntimeError as SodiumError

from privhelper.bounds import Address
from privhelper.hosts import HostsFile, make_banner
from security.fuzz.tape import Tape
from security.fuzz.targets.hosts import open_file
from tests.contract.fakes import FakeMachine, Kernel, public_half
from tests.contract.served_helper import InlineHelper, make_bounds, make_commands
from wesher.agent.helper.client import encode_request
from wesher.warden.helper_client import RemoteHostsFile
from wesher.warden.hosts import ManagedHosts, identify
from wesher.warden.lifetime import TunnelsLost
from wesher.warden.options import AcceptedSubnet, Pinned
from wesher.warden.protocol import CHUNK_BYTES, VERSION, Op, Peer, Violation, decode_request
from wesher.warden.repairs import Repairs
from wesher.warden.rules import PeerVerdict, Surroundings

NET: Final = IPv4Network("10.0.0.0/28")
"""The overlay has only sixteen addresses, and each name has several of them. So addresses collide."""
PORT: Final = 51820
MOST: Final = 3
OWN_NAME: Final = "Self.Example"
OPERATOR: Final = b"127.0.0.1 localhost\n192.0.2.50 Git git.corp # x\n10.9.9.9\tnode-z\t# ! managed by me\n"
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
    Surroundings(used_by_other_instances=frozenset((IPv4Address("10.0.0.9"), IPv4Address("10.0.0.10")))),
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
REPAIRS: Final = {"alias", "MTU", "link down", "address", "routes", "port"}
VIOLATIONS: Final = {
    *("unknown operation", "wrong length", "unknown attempt", "unknown topic", "revocation without an owner"),
    *(
        "invalid name",
        "invalid address",
        "two ports",
        "peer before address",
        "subnet not accepted",
        "request after BYE",
    ),
}

_STEPS: Final = 60


def check(data: bytes) -> None:
    """Run the helper until the tape ends or a violation ends the session."""
    tape = Tape(data)
    life = Life(tape.number())
    for _ in range(_STEPS):
        if not tape or not life.step(tape):
            break
        life.look()
    life.end()


class Hosts(ManagedHosts):
    """A real hosts file behind the helper's commands, which cannot be read or written when the tape says so."""

    def __init__(self, kernel: Kernel, pinned: Pinned) -> None:
        self.kernel = kernel
        self.unreadable = False
        self.file = open_file(OPERATOR)
        banner = make_banner(pinned.interface)
        helper = InlineHelper(make_commands(make_bounds(pinned), hosts=HostsFile(self.file.fileno(), banner)))
        super().__init__(RemoteHostsFile(helper), self.file.name, identify(os.fstat(self.file.fileno())), banner)

    @property
    def content(self) -> bytes:
        return Path(self.file.name).read_bytes()

    @content.setter
    def content(self, content: bytes) -> None:
        Path(self.file.name).write_bytes(content)

    def read_taken_names(self) -> frozenset[str]:
        if self.unreadable:
            raise OSError(5, "unreadable")
        return super().read_taken_names()

    def write(
        self, names: Mapping[Address, str], further: Mapping[str, Address] = {}, *, at_exit: bool = False
    ) -> bool:
        self.kernel.step("hosts", tuple(names.items()))
        was_missing = super().write(names, further, at_exit=at_exit)
        enabled = [line for line in self.content.decode().splitlines() if not line.startswith("#")]
        written = {line.split("\t")[1] for line in enabled if line.endswith("wgoverlay")}
        assert written == {*names.values(), *further}, "the helper has left out a name that the warden wants"
        return was_missing


class Life:
    """A host from its first helper to its last. `sound` is false from a failure or another program's change until a
    check succeeds, and `judged` holds the surroundings while nothing has happened since such a check."""

    def __init__(self, flags: int) -> None:
        accepted = (IPv4Network("10.42.0.0/16"), IPv4Network("192.168.7.0/24")) if flags & 4 else ()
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
            hosts_suffix=self.suffix,
            accept_routes=tuple(map(AcceptedSubnet, accepted)),
        )

        self.kernel = Kernel()
        self.hosts = Hosts(self.kernel, self.pinned)
        self.machine = FakeMachine(self.kernel, hosts=self.hosts)  # type: ignore[arg-type]
        self.device = self.machine.device
        self.link = self.machine.link

        self.now = 0.0
        self.sound = True
        self.broken = False
        self.has_lost_routes = False
        self.judged: tuple[Surroundings, dict[Address, PeerVerdict]] | None = None
        self.asked: set[Peer] = set()
        self.opened_blindly: set[Address] = set()  # given to a new network while the hosts file was unwritable
        self._start_helper()

    def _start_helper(self) -> None:
        self.mesh = self.machine.start_helper(self.pinned, lambda: self.now, private_key=b"key 1")
        self.repairs = Repairs(self.mesh)

    # --- choices of the tape

    def step(self, tape: Tape) -> bool:
        """Carry out the next choice of the tape. Return whether the helper continues."""
        self.judged = None
        match tape.number() % 16:
            case 2:
                self.now += 4.0 ** (tape.number() % 11)
            case 10:
                if self.sound and not self.has_lost_routes:
                    self._start_helper()
            case 11:
                self._break(tape.number())
            case 12:
                choice = tape.number()
                self.link.around = AROUND[choice % len(AROUND)]
                self.link.refused = REFUSED[choice // len(AROUND) % len(REFUSED)]
                self.hosts.unreadable = bool(tape.number() & 1)
            case 13:
                self._disturb(tape.number())
            case 14:
                return self.look_after()
            case kind:
                return self.say(_make_request(kind, tape))
        return True

    def _break(self, steps: int) -> None:
        self.broken = steps < 64
        if self.broken:
            self.kernel.fail_in(steps % 12)
        else:
            self.kernel.recover()

    def _disturb(self, what: int) -> None:
        """Change something that the helper looks after, as another program on the host could."""
        if self.mesh.is_down and not self.link.is_there:  # nobody can configure a link that has been deleted
            return
        self.sound = False
        match what % 6:
            case 0:
                self.link.lose()
                self.device.reset(bytes(32))
            case 1:
                self.link.routes.clear()
                self.link.blocked.clear()
                self.has_lost_routes = True
            case 2:
                self.link.address = None
            case 3:
                self.device.port = 1
            case 4:
                self.device.key = b"\x99" * 32
            case 5:
                self.hosts.content = OPERATOR

    def say(self, request: bytes) -> bool:
        """Send bytes to the helper. Return whether it continues."""
        blocked = set(self.link.blocked)
        try:
            op, arguments = decode_request(request, has_owner=False)
            self.asked.update(arguments if op is Op.SET_PEER else ())
            assert len(self.mesh.handle(op, arguments)) <= CHUNK_BYTES
        except Violation as violation:
            assert str(violation) in VIOLATIONS
            return False
        except OSError as error:
            if error.errno != errno.EADDRNOTAVAIL:
                assert self.broken or self.hosts.unreadable or not self.sound, "nothing was wrong, but a request failed"
                self.sound = False
        assert blocked <= self.link.blocked, "a request has unblocked an address"
        return True

    def look_after(self) -> bool:
        """Check and repair the host, as the server does. Return whether the helper continues."""
        blocked = set(self.link.blocked)
        try:
            repaired = self.repairs.check()
        except TunnelsLost:
            assert not self.sound
            return False
        except OSError:
            assert self.broken or not self.link.is_there
            self.sound = False
            return True
        finally:
            if self.broken or self.hosts.unreadable:
                networks = self.link.around.networks
                self.opened_blindly |= {ip for ip in blocked - self.link.blocked if any(ip in n for n in networks)}

        assert set(repaired) <= REPAIRS
        if not self.mesh.is_down:
            self.has_lost_routes = False
            self.sound |= not self.mesh.unconfirmed
            self.judged = self.link.around, self.link.refused
        return True

    # --- promises

    def look(self) -> None:
        """Check the promises on the host."""
        assert self.hosts.content.startswith(OPERATOR), "the operator's bytes"
        self._look_at_lines()

        carried = {key: address for address, key in self.device.allowed.items() if isinstance(address, Address)}
        assert self.device.allowed.keys() <= {*carried.values(), *self.pinned.accepted_subnets}
        if not self.has_lost_routes:
            assert {*carried.values(), *self.link.routes, self.mesh.address} <= {*self.link.blocked, None}, "open"
        assert self.link.address in {None, *derived(OWN_NAME)}

        given = {(peer.public_key, peer.endpoint, peer.port) for peer in self.asked}
        for key, endpoint in self.device.peers.items():
            assert key != KEYS[0]
            assert is_secret_with(key)
            if endpoint is not None:
                assert (key, endpoint, self.device.ports[key]) in given
                assert is_one_other_host(endpoint)
        asked = {(peer.public_key, peer.overlay_addr) for peer in self.asked if peer.overlay_addr in derived(peer.name)}
        assert carried.items() <= asked
        assert len(self.mesh.peers.by_key) <= MOST

        if not self.sound or self.mesh.unconfirmed or self.mesh.is_down:
            return
        assert carried.keys() == self.device.peers.keys() == self.mesh.peers.by_key.keys()
        assert set(carried.values()) == self.link.routes, "a route without its tunnel"
        assert self.link.address not in self.link.routes
        if self.judged is not None:
            self._look_around(*self.judged)

    def _look_around(self, around: Surroundings, refused: Collection[Address]) -> None:
        """Check the tunnels against the surroundings that the helper has just judged."""
        for peer in self.mesh.peers.by_key.values():
            assert peer.endpoint != self.link.address
            assert peer.endpoint not in refused
            assert (peer.endpoint in self.link.routes) == bool(peer.relay_port)
            if peer.relay_port:
                assert self.mesh.peers.by_address[peer.endpoint].endpoint not in self.link.routes, "no relay"
        for address in self.link.routes:
            assert address not in around.used_by_other_instances
            assert address not in around.needed
            assert not any(address in net for net in around.networks), "a neighbour's traffic"

    def _look_at_lines(self) -> None:
        if not self.pinned.etc_hosts:
            assert self.hosts.content == OPERATOR

        known = {(str(peer.overlay_addr), peer.name.lower()) for peer in self.asked}
        seen = set()
        for line in self.hosts.content[len(OPERATOR) :].splitlines():
            if line.startswith(b"#"):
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
            assert not re.fullmatch(r"[0-9.]+|0x7f\.1", folded)
            assert folded not in ("localhost", "wpad", "git", "git.corp", "self", "self.example", "node-z")
            assert not folded.startswith("ip6-")
            assert not folded.endswith(".localhost")

            if not self.has_lost_routes:
                assert ip_address(address) in self.link.blocked | self.opened_blindly, "a name for an open address"
            holder = self.mesh.peers.by_address.get(ip_address(address))
            assert holder is None or holder.name.lower() in (folded, bare), "a name for another node"

    def end(self) -> None:
        """Take everything down, as after a stop by hand. If the kernel works, only blocks and bare names may remain."""
        self.kernel.recover()
        self.hosts.unreadable = False
        self.mesh.take_down()
        self.mesh.close_hosts_file(is_blocked_at_boot=False)
        assert (self.device.peers, self.device.allowed, self.device.key) == ({}, {}, None)
        assert (self.link.is_there, self.link.address) == (False, None)
        assert self.link.routes == set()
        assert self.hosts.content == OPERATOR or not self.suffix
        self.hosts.file.close()


def _make_request(kind: int, tape: Tape) -> bytes:
    """Return the bytes to send to the helper, for those choices of `Life.step` that stand for a request."""
    match kind:
        case 0:
            return bytes([VERSION]) + tape.text()
        case 1:
            return encode_request(Op.READ, tape.number() % 6, tape.number())
        case 3:
            return encode_request(Op.SET_ADDR, tape.number() % 17)
        case 4 | 5 | 6:
            return encode_request(Op.SET_PEER, _peer(tape))
        case 7:
            return encode_request(Op.DROP_PEER, KEYS[tape.number() % len(KEYS)], tape.number() & 1)
        case 8:
            return encode_request(Op.WRITE_HOSTS)
        case 9:
            request = bytearray(encode_request(Op.SET_PEER, _peer(tape)))
            request[1 + tape.number(2) % (len(request) - 1)] ^= tape.number()
            return bytes(request)
        case _:  # 15
            return encode_request(Op.BYE)


def _peer(tape: Tape) -> Peer:
    name = NAMES[tape.number() % len(NAMES)]
    key = KEYS[tape.number() % len(KEYS)]

    way = tape.number()
    endpoint = ENDPOINTS[way % len(ENDPOINTS)]
    port = 0
    if way >= 128:  # a relay, if a peer has this address
        endpoint = NET.network_address + way % 16
        port = 7946

    place = tape.number() % 20
    flags = tape.number()
    other = IPv4Address("192.168.1.1") if place == 16 else NET.network_address + place % 16
    return Peer(
        key,
        endpoint,
        derived(name)[place] if place < 16 else other,
        name,
        relay_port=port,
        subnets=flags % 4 if flags >= 200 else 0,
        is_name_deferred=bool(flags & 4),
        is_reset=bool(flags & 8),
        keeps_endpoint=bool(flags & 16),
    )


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
