"""The helper and the warden's view of the host, as mere data. `FakeMachine` builds a real Mesh on them.

`Kernel` counts the steps that they take, and can refuse all steps after a given number. So a test can interrupt any
operation in the middle. The device passes the same contract as the real ones.
"""

from __future__ import annotations

import errno
import hashlib
from collections.abc import Callable, Collection, Container, Iterable, Mapping, Sequence, Set
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace
from ipaddress import ip_address, ip_network

from privhelper.bounds import Address, Network
from privhelper.protocol import Reading
from tests.lab.keys import public_key_of
from wesher.common.host.peer_status import PeerStatus
from wesher.common.host.wireguard import Backend
from wesher.launcher.helper.warden_start import encode_greeting
from wesher.launcher.wireguard.link import WireGuardLink
from wesher.warden.host_networks import OwnRoutes
from wesher.warden.lifetime import TunnelsLost
from wesher.warden.mesh import CONFIRM_BY, Mesh
from wesher.warden.names import Names
from wesher.warden.options import AccessRule, Pinned
from wesher.warden.protocol import Peer
from wesher.warden.record import Record, RevokedKeys
from wesher.warden.rules import PeerVerdict, Surroundings
from wesher.warden.schedule import CHECK_INTERVAL_S


class Kernel:
    """The steps that the fakes have taken. After `fail_in(n)`, n more steps work."""

    def __init__(self) -> None:
        self.done: list[tuple[str, object]] = []
        self.refusals = 0
        self._left: int | None = None

    def fail_in(self, steps: int) -> None:
        """Let `steps` more steps work, and refuse all steps after them."""
        self._left = steps

    def recover(self) -> None:
        """Let all steps work again."""
        self._left = None

    def step(self, verb: str, what: object) -> None:
        """Record one step, or refuse it."""
        if self._left is not None:
            if self._left == 0:
                self.refusals += 1
                raise OSError(errno.EIO, "the kernel says no")
            self._left -= 1
        self.done.append((verb, what))

    def forget(self) -> None:
        """Clear the record."""
        self.done.clear()


@dataclass
class FakeDevice:
    """A WireGuard device without packets."""

    kernel: Kernel = field(default_factory=Kernel)
    peers: dict[bytes, Address | None] = field(default_factory=dict)
    """The endpoint of each peer, by public key. None: not known yet."""
    ports: dict[bytes, int] = field(default_factory=dict)
    """The port of each peer's endpoint, by public key. 0: WireGuard's own."""
    allowed: dict[Address | Network, bytes] = field(default_factory=dict)
    """The public key of the peer that has each allowed address or network. As in WireGuard, it belongs to the last peer
    that got it."""
    keepalives: dict[bytes, int] = field(default_factory=dict)
    """The persistent keepalive interval of each peer in seconds, by public key."""
    key: bytes | None = None
    """The public key of the device."""
    port: int = 51820
    keepalive: int = 0
    handshakes: dict[bytes, int] = field(default_factory=dict)
    """The time of each peer's last handshake, by public key. There are no packets, so a test sets it."""
    received: dict[bytes, int] = field(default_factory=dict)
    """The bytes that each peer has sent, by public key. A test sets them, too."""
    interruptions: int = 0
    """How often a peer's allowed IPs were replaced, which leaves it without any for a moment."""
    _given: bytes | None = None

    def reset(self, private_key: bytes) -> None:
        """Set another key or none, and remove all peers, as the launcher does."""
        self.key = self._given = None if private_key == bytes(32) else public_half(private_key)
        self.port = 51820
        for known in (self.peers, self.handshakes, self.received, self.allowed, self.keepalives, self.ports):
            known.clear()

    def batch(self) -> AbstractContextManager[None]:
        return nullcontext()

    def clear(self) -> None:
        self.kernel.step("destroy", None)
        given = self._given
        self.reset(bytes(32))
        self._given = given

    def list_statuses(self) -> list[PeerStatus]:
        owned: dict[bytes, set[tuple[Address, int]]] = {key: set() for key in self.peers}
        for network, owner in ((ip_network(allowed), owner) for allowed, owner in self.allowed.items()):
            owned[owner].add((network.network_address, network.prefixlen))
        return [
            PeerStatus(
                public_key=key,
                endpoint=endpoint,
                last_handshake=self.handshakes.get(key, 0),
                rx_bytes=self.received.get(key, 0),
                tx_bytes=0,
                port=0 if endpoint is None else self.ports.get(key) or 51820,
                keepalive_s=self.keepalives.get(key, 0),
                allowed_ips=frozenset(owned[key]),
            )
            for key, endpoint in self.peers.items()
        ]

    def read(self) -> Reading:
        """Describe the peers as wireguard-go does."""
        self.kernel.step("read", None)
        peers = "".join(map(_describe, self.list_statuses())).encode("ascii")
        return Reading(self.key == self._given, self.port, peers)

    def set_peer(self, peer: Peer, allowed_ips: Sequence[Network], *, sets_endpoint: bool, replaces_ips: bool) -> None:
        self.kernel.step("set", peer)
        key = peer.public_key
        self.peers.setdefault(key, None)
        if sets_endpoint:
            self.peers[key] = peer.endpoint
            self.ports[key] = peer.port
        self.keepalives[key] = self.keepalive
        if replaces_ips:
            self.interruptions += key in self.allowed.values()
            self.take_addresses(key)
        host_network, *subnets = allowed_ips
        self.allowed |= dict.fromkeys((host_network.network_address, *subnets), key)

    def remove_peer(self, key: bytes) -> None:
        self.kernel.step("remove", key)
        for known in (self.peers, self.handshakes, self.received, self.keepalives, self.ports):
            known.pop(key, None)
        self.take_addresses(key)

    def listen(self) -> None:
        """Set the port again."""
        self.kernel.step("listen", None)
        self.port = 51820

    def take_addresses(self, key: bytes) -> None:
        """Remove the allowed IPs of a peer."""
        self.allowed = {address: owner for address, owner in self.allowed.items() if owner != key}


def _describe(status: PeerStatus) -> str:
    host = f"[{status.endpoint}]" if status.endpoint and status.endpoint.version == 6 else status.endpoint
    lines = [
        f"public_key={status.public_key.hex()}",
        *([f"endpoint={host}:{status.port}"] if status.endpoint else []),
        f"last_handshake_time_sec={status.last_handshake}",
        f"tx_bytes={status.tx_bytes}",
        f"rx_bytes={status.rx_bytes}",
        f"persistent_keepalive_interval={status.keepalive_s}",
        *sorted(f"allowed_ip={address}/{length}" for address, length in status.allowed_ips),
    ]
    return "".join(f"\n{line}" for line in lines)


def public_half(text: bytes) -> bytes:
    """Return the public key that `FakeDevice` derives from `text`, which is hashed first unless it is a private key."""
    return public_key_of(text if len(text) == 32 else hashlib.sha256(text).digest())


@dataclass
class FakeLink:
    """A link with an address and routes, which stands in for both `Routes` and `Host`. A test may change its fields
    between requests, as other programs would."""

    kernel: Kernel = field(default_factory=Kernel)
    address: Address | None = None
    routes: set[Address] = field(default_factory=set)
    """The addresses with a tunnel route."""
    blocked: set[Address] = field(default_factory=set)
    """The addresses with a blocking route. They stay when the link or the helper is gone."""
    around: Surroundings = field(default_factory=Surroundings)
    accepted: Sequence[Network] = ()
    """The subnets of --accept-routes, which count as configured networks."""
    refused: dict[Address, PeerVerdict] = field(default_factory=dict)
    """The endpoints to which no packet leaves this host, with their verdicts."""
    is_there: bool = True
    state: dict[str, bool] = field(default_factory=lambda: dict.fromkeys(("alias", "MTU", "link down"), True))
    """Whether the alias, the MTU and the state of the link are correct, by the labels of their repairs."""
    assigned: Address | None = None
    relayed: set[Address] = field(default_factory=set)
    """The addresses whose tunnel route was last given the smaller MTU."""
    has_lost_resolvers: bool = False
    _change_count: int = 0

    def lose(self) -> None:
        """Delete the link with its address and its routes."""
        self.is_there = False
        self.address = None
        self.routes.clear()

    # --- Routes

    def assign(self, address: Address) -> None:
        if address != self.assigned:
            self._step("assign", address)
            self.address = self.assigned = address

    def block(self, address: Address) -> None:
        self.kernel.step("block", address)
        self.blocked.add(address)

    def unblock(self, address: Address) -> None:
        self.kernel.step("unblock", address)
        self.blocked.discard(address)

    def add_tunnel(self, address: Address) -> None:
        self._step("route", address)
        self.routes.add(address)

    def route_peer(self, address: Address, *, is_relayed: bool) -> None:
        self.add_tunnel(address)
        (self.relayed.add if is_relayed else self.relayed.discard)(address)

    def remove_tunnel(self, address: Address) -> None:
        self.kernel.step("unroute", address)
        self.routes.discard(address)

    def delete_link(self, _blocked: Iterable[Address]) -> None:
        self.kernel.step("delete", None)
        self.lose()
        self.assigned = None

    def repair_link(self) -> list[str]:
        if not self.is_there:
            raise TunnelsLost("the interface was deleted")
        found = [label for label, is_right in self.state.items() if not is_right]
        for label in found:
            self._step(label, None)
            self.state[label] = True
        return found

    def repair(self, found: OwnRoutes, blocked: Collection[Address], tunnelled: Container[Address | None]) -> list[str]:
        repaired = set()
        if self.assigned not in (None, self.address):
            self._step("assign", self.assigned)
            self.address = self.assigned
            repaired.add("address")
        for address in blocked:
            if address not in found.blocked:
                self.block(address)
                repaired.add("routes")
            if address in tunnelled and address not in found.routed:
                self.add_tunnel(address)
                repaired.add("routes")
        return sorted(repaired)

    # --- Host

    def surroundings(self) -> Surroundings:
        return replace(self.around, networks=(*self.around.networks, *self.accepted)) if self.accepted else self.around

    def read_own_routes(self) -> OwnRoutes:
        return OwnRoutes({self.address} if self.address else set(), set(self.routes), set(self.blocked))

    def judge_route(self, endpoint: Address) -> PeerVerdict:
        return self.refused.get(endpoint, PeerVerdict.ACCEPTED)

    def count_changes(self) -> int:
        """We can't tell when a test changes a field, so something may always have changed."""
        self._change_count += 1
        return self._change_count

    def _step(self, verb: str, what: object) -> None:
        if not self.is_there:
            raise OSError(errno.ENODEV, "there is no such link")
        self.kernel.step(verb, what)


@dataclass
class FakeHosts:
    """The names that the operator uses, and the lines of the helper."""

    kernel: Kernel = field(default_factory=Kernel)
    taken: frozenset[str] = frozenset()
    lines: tuple[tuple[Address, str], ...] = ()
    further: dict[str, Address] = field(default_factory=dict)
    host_names: frozenset[str] = frozenset()
    unreadable: bool = False
    replaced: bool = False

    def is_replaced(self) -> bool:
        return self.replaced

    has_replacement = is_replaced

    def read_taken_names(self) -> frozenset[str]:
        if self.unreadable:
            raise OSError(errno.EIO, "the file cannot be read")
        return self.taken

    def write(
        self, names: Mapping[Address, str], further: Mapping[str, Address] = {}, *, at_exit: bool = False
    ) -> bool:
        if self.replaced:
            raise OSError(errno.ESTALE, "the hosts file was replaced")
        was_missing = not names.items() <= set(self.lines) or not further.items() <= self.further.items()
        if at_exit or set(self.lines) != names.items() or self.further != further:
            self.kernel.step("hosts", tuple(names.items()))
            self.lines = tuple(names.items())
            self.further = dict(further)
        return was_missing

    def find_lines(self, address: Address, *, except_for: Collection[str]) -> list[int]:
        lines = [*self.lines, *((at, name) for name, at in self.further.items())]
        return [number for number, (at, name) in enumerate(lines) if at == address and name not in except_for]

    def disable(self, address: Address, *, except_for: Collection[str] = ()) -> None:
        """Like the real one, this works on a full disk, so the kernel doesn't refuse it."""
        self.lines = tuple((at, name) for at, name in self.lines if at != address or name in except_for)
        self.further = {name: at for name, at in self.further.items() if at != address or name in except_for}


@dataclass
class FakeAccess:
    """The nftables sets by pattern, and the rules that use them. They outlive a helper, as the real ones do.

    `new_rules` stands for root's file. `prepare` adds each set in a transaction of its own.
    """

    kernel: Kernel
    sets: dict[str, set[Address]]
    rules: Sequence[AccessRule]
    new_rules: Sequence[AccessRule] = ()
    is_deleted: bool = False

    def grant(self, address: Address, patterns: Collection[str]) -> None:
        self.kernel.step("grant", address)
        for pattern in patterns:
            self.sets[pattern].add(address)

    def withdraw(self, address: Address, *, except_for: Collection[str] = ()) -> None:
        self.kernel.step("withdraw", address)
        for pattern in self.sets.keys() - except_for:
            self.sets[pattern].discard(address)

    def prepare(self, sets: Mapping[str, str], _checksum: int) -> None:
        for pattern in sets:
            if pattern not in self.sets:
                self.kernel.step("add sets", [pattern])
                self.sets[pattern] = set()

    def switch(self, sets: Mapping[str, str], _checksum: int) -> None:
        self.kernel.step("switch", self.new_rules)
        self.rules = self.new_rules
        self.sets = {pattern: self.sets[pattern] for pattern in sets}

    def list_open_ports(self, address: Address) -> set[int]:
        """Return the first port of each range that the rules in force open to the address."""
        return {first for rule in self.rules if address in self.sets[rule.pattern] for first, *_ in rule.ports}

    def delete_table(self) -> None:
        self.is_deleted = True


class FakeRecord(Record):
    """A record whose file is the set `disk`."""

    def __init__(self, disk: set[str]) -> None:
        self._disk = disk
        super().__init__(-1, 0)

    def read(self) -> set[str]:
        return set(self._disk)

    def _write(self, fd: int, lines: Set[str]) -> None:
        self._disk.clear()
        self._disk.update(lines)


class FakeRevokedKeys(RevokedKeys):
    """Revoked keys whose file is `disk`."""

    def __init__(self, disk: bytearray) -> None:
        self._disk = disk
        super().__init__([bytes.fromhex(key) for key in disk.decode().split()[::2]], None)

    def save(self) -> None:
        self._disk += self._unsaved
        self._unsaved = b""


@dataclass
class FakeMachine:
    """What a helper finds on its host. All of it outlives the helper, so `start_helper` can be called again."""

    kernel: Kernel = field(default_factory=Kernel)
    device: FakeDevice = None  # type: ignore[assignment]
    link: FakeLink = None  # type: ignore[assignment]
    hosts: FakeHosts = None  # type: ignore[assignment]
    access: FakeAccess | None = None
    blocked_record: set[str] = field(default_factory=set)
    names_record: set[str] = field(default_factory=set)
    revocations: bytearray = field(default_factory=bytearray)

    def __post_init__(self) -> None:
        self.device = self.device or FakeDevice(self.kernel)
        self.link = self.link or FakeLink(self.kernel)
        self.hosts = self.hosts or FakeHosts(self.kernel)

    def list_recorded_addresses(self) -> set[Address]:
        return {ip_address(line) for line in self.blocked_record if not line.startswith(CONFIRM_BY)}

    def start_helper(
        self,
        pinned: Pinned,
        clock: Callable[[], float],
        *,
        private_key: bytes = b"own",
        private_gossip_key: bytes = b"",
        linger_s: float = 0.0,
    ) -> Mesh:
        """Do what the launcher does, and return the new helper's state. A link that has `private_key` is inherited."""
        device = self.device
        link = self.link
        public_key = public_half(private_key)
        if device.key != public_key or not link.is_there:
            device.reset(private_key)
            link.lose()
            link.is_there = True

        device.keepalive = pinned.keepalive
        link.accepted = pinned.accepted_subnets
        link.assigned = link.address

        addresses = {key: at for at, key in device.allowed.items() if isinstance(at, Address)}
        inherited = dict.fromkeys(device.peers) | addresses
        inherited_ips = {
            status.public_key: tuple(map(ip_network, status.allowed_ips)) for status in device.list_statuses()
        }
        link.blocked |= link.routes | self.list_recorded_addresses()
        self.access = self._make_access(pinned, has_inherited_peers=bool(inherited))

        greeting = encode_greeting(
            pinned, WireGuardLink(Backend.USERSPACE, 1, public_key), private_gossip_key, has_hosts_file=pinned.etc_hosts
        )
        names_record = self.names_record if pinned.etc_hosts else set()  # which the launcher doesn't open then
        return Mesh(
            pinned=pinned,
            public_key=public_key,
            greeting=greeting,
            clock=clock,
            host=link,
            routes=link,
            device=device,
            access=self.access,
            names=Names(pinned, self.hosts if pinned.etc_hosts else None, FakeRecord(names_record)),
            revoked=FakeRevokedKeys(self.revocations),
            record=FakeRecord(self.blocked_record),
            blocked=dict.fromkeys(sorted(ip for ip in link.blocked if ip in pinned.overlay_net), clock()),
            unconfirmed=inherited,
            inherited_ips=inherited_ips,
            confirm_by=clock() + linger_s + CHECK_INTERVAL_S,
        )

    def _make_access(self, pinned: Pinned, *, has_inherited_peers: bool) -> FakeAccess | None:
        """Return a new helper's access sets, or None if it has no rules. Inherited peers stay in their sets."""
        old_sets = self.access.sets if self.access is not None and has_inherited_peers else {}
        sets = {rule.pattern: old_sets.get(rule.pattern, set()) for rule in pinned.allow}
        return FakeAccess(self.kernel, sets, pinned.allow) if sets else None
