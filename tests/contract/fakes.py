"""A WireGuard device, a link and a hosts file that are only data.

`Kernel` counts the steps that the three take, and can refuse all steps after a given number. So a test can interrupt
any operation in the middle. The device passes the same contract as the real ones.
"""

from __future__ import annotations

import errno
import hashlib
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from ipaddress import ip_network

from privhelper.access import AccessSets, name_set
from privhelper.addressing import Address, Network
from privhelper.policy import AllowedIps, PeerVerdict, Pinned, Surroundings
from privhelper.protocol import LEARNED, Backend, HostsResult, Peer, PeerStatus
from tests.lab.keys import public_key_of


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
    backend: Backend = Backend.USERSPACE
    peers: dict[bytes, Address | None] = field(default_factory=dict)
    """The endpoint of each peer, by public key. None: not known yet."""
    ports: dict[bytes, int] = field(default_factory=dict)
    """The port of each peer's endpoint, by public key. 0: WireGuard's own."""
    allowed: dict[Address | Network, bytes] = field(default_factory=dict)
    """The public key of the peer that has each allowed address or network. As in WireGuard, it belongs to the last peer
    that got it."""
    accepted: Sequence[Network] = ()
    """The networks of --accept-routes."""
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
    _given: bytes | None = None

    def reset(self, private_key: bytes) -> None:
        """Set another key or none, and remove all peers."""
        is_none = private_key == bytes(32)
        if is_none:
            self.kernel.step("destroy", None)
        self.key = None if is_none else public_half(private_key)
        self.port = 51820
        self._given = self.key
        self.peers.clear()
        self.handshakes.clear()
        self.received.clear()
        self.allowed.clear()
        self.keepalives.clear()
        self.ports.clear()

    def read(self, only: Collection[bytes] = ()) -> dict[PeerStatus, AllowedIps] | None:
        """Return the peers with their allowed IPs. Return None if the key was changed."""
        self.kernel.step("read", set(only) or None)
        owned: dict[bytes, set[tuple[Address, int]]] = {key: set() for key in self.peers}
        for network, owner in ((ip_network(allowed), owner) for allowed, owner in self.allowed.items()):
            owned[owner].add((network.network_address, network.prefixlen))
        if self.key != self._given:
            return None
        return {
            PeerStatus(key, endpoint, self.handshakes.get(key, 0), self.received.get(key, 0), 0, self._get_port(key)): (
                frozenset(owned[key] if self.keepalives.get(key) == self.keepalive else ())
            )
            for key, endpoint in self.peers.items()
            if not only or key in only
        }

    def _get_port(self, key: bytes) -> int:
        return 0 if self.peers[key] is None else self.ports.get(key) or 51820

    def apply(self, removed: Sequence[bytes], changed: Sequence[Peer], keep_endpoint: Collection[bytes] = ()) -> None:
        """Remove and set peers step by step, so that a failure leaves half of the change."""
        for key in removed:
            self.kernel.step("remove", key)
            self.peers.pop(key, None)
            self.handshakes.pop(key, None)
            self.received.pop(key, None)
            self.keepalives.pop(key, None)
            self.ports.pop(key, None)
            self.take_addresses(key)
        for peer in changed:
            self.kernel.step("set", peer)
            if peer.public_key not in keep_endpoint:
                self.peers.setdefault(peer.public_key, None)
                if peer.endpoint != LEARNED:
                    self.peers[peer.public_key] = peer.endpoint
                    self.ports[peer.public_key] = peer.port
            elif peer.public_key not in self.peers:
                continue
            self.keepalives[peer.public_key] = self.keepalive
            self.take_addresses(peer.public_key)
            led = [network for bit, network in enumerate(self.accepted) if peer.subnets & 1 << bit]
            self.allowed |= dict.fromkeys((peer.overlay_addr, *led), peer.public_key)

    def listen(self) -> None:
        """Set the port again."""
        self.kernel.step("listen", None)
        self.port = 51820

    def take_addresses(self, key: bytes) -> None:
        """Remove the allowed IPs of a peer."""
        self.allowed = {address: owner for address, owner in self.allowed.items() if owner != key}


def public_half(text: bytes) -> bytes:
    """Return the public key that `FakeDevice` derives from `text`, which is hashed first unless it is a private key."""
    return public_key_of(text if len(text) == 32 else hashlib.sha256(text).digest())


@dataclass
class FakeLink:
    """A link with an address and routes. Like the real link, it remembers what it has set, and other programs can
    change what is there."""

    kernel: Kernel = field(default_factory=Kernel)
    address: Address | None = None
    routes: set[Address] = field(default_factory=set)
    around: Surroundings = field(default_factory=Surroundings)
    """The networks of this host. A test may change them between requests."""
    refused: dict[Address, PeerVerdict] = field(default_factory=dict)
    """The endpoints to which no packet leaves this host, with their verdicts."""
    blocked_in_kernel: dict[Address, None] = field(default_factory=dict)
    """The closed addresses. They stay when the link or the helper is gone."""
    is_there: bool = True
    state: dict[str, bool] = field(default_factory=lambda: dict.fromkeys(("alias", "MTU", "link down"), True))
    """Whether the alias, the MTU and the state of the link are correct, by the names that `check` uses."""
    _is_compared: bool = False
    _address: Address | None = None
    _routes: set[Address] = field(default_factory=set)
    _blocked: dict[Address, None] = field(default_factory=dict)

    @property
    def blocked(self) -> Collection[Address]:
        """The closed addresses, in the order in which they were closed."""
        return self._blocked.keys()

    def lose(self) -> None:
        """Delete the link with its address and its routes."""
        self.is_there = False
        self.address = None
        self.routes.clear()

    def assign(self, address: Address) -> None:
        """Set the only address of the link."""
        if address != self._address:
            self._step("assign", address)
            self.address = self._address = address

    def route(self, wanted: Collection[Address]) -> None:
        """Remove and add routes step by step, so that a failure leaves half of the change."""
        for address in sorted(self._routes - set(wanted)):
            self.kernel.step("unroute", address)
            self.routes.discard(address)
            self._routes.discard(address)
        for address in sorted(set(wanted) - self._routes):
            self._block(address)
            self._step("route", address)
            self.routes.add(address)
            self._routes.add(address)

    def _block(self, address: Address) -> None:
        if address not in self._blocked:
            self.kernel.step("close", address)
            self._blocked[address] = self.blocked_in_kernel[address] = None

    def unblock(self, addresses: Collection[Address]) -> None:
        """Open addresses step by step."""
        for address in [address for address in addresses if address in self._blocked]:
            self.kernel.step("open", address)
            self.blocked_in_kernel.pop(address, None)
            del self._blocked[address]

    def unblock_all(self) -> None:
        """Open all addresses."""
        self.unblock(list(self._blocked))

    def check(self) -> list[str] | None:
        """Return the names of what other programs have changed, or None if the link is gone. Settings and closed
        addresses are repaired. The missing address and routes are noted for the next call."""
        if not self.is_there:
            return None
        found = [word for word, is_ours in self.state.items() if not is_ours]
        for word in found:
            self._step(word, None)
            self.state[word] = True
        if not self._is_compared:  # what the last helper has left
            self._is_compared, self._address, self._routes = True, self.address, set(self.routes)
        if self._address != self.address:
            self._address = None
            found.append("address")
        before, self._blocked = self._blocked, dict(self.blocked_in_kernel)
        if not self.routes >= self._routes or not self._blocked.keys() >= before.keys():
            found.append("routes")
        self._routes &= self.routes
        try:
            for address in before:
                self._block(address)
        except OSError:
            self._blocked = before
            raise
        return found

    def surroundings(self) -> Surroundings:
        """Return the networks that the test has set."""
        return self.around

    def refused_endpoints(self, endpoints: Iterable[Address]) -> dict[Address, PeerVerdict]:
        """Return those of `endpoints` that the test refuses, with their verdicts."""
        return {endpoint: self.refused[endpoint] for endpoint in endpoints if endpoint in self.refused}

    def delete(self) -> None:
        """Delete the link with its address and its routes, and forget them."""
        self.kernel.step("delete", None)
        self.lose()
        self._address = None
        self._routes.clear()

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
    unreadable: bool = False
    replaced: bool = False

    def is_replaced(self) -> bool:
        """Return whether another file has replaced this one."""
        return self.replaced

    has_replacement = is_replaced

    def taken_names(self) -> frozenset[str]:
        """Return the names in the operator's lines."""
        if self.unreadable:
            raise OSError(errno.EIO, "the file cannot be read")
        return self.taken

    def keep_only(self, lines: Collection[tuple[Address, str]]) -> None:
        """Remove the helper's lines that are not in `lines`. Write only if there are any."""
        if not self.replaced and not set(lines).issuperset(self.lines):
            self.write([line for line in self.lines if line in set(lines)])

    def lacks(self, lines: Sequence[tuple[Address, str]]) -> bool:
        """Return whether another program has removed one of `lines`."""
        if self.unreadable:
            raise OSError(errno.EIO, "the file cannot be read")
        return not self.replaced and not set(self.lines).issuperset(lines)

    def write(self, lines: Sequence[tuple[Address, str]]) -> HostsResult:
        """Make `lines` the helper's only lines."""
        self.kernel.step("hosts", tuple(lines))
        if self.replaced:
            return HostsResult.REPLACED
        self.lines = tuple(lines)
        return HostsResult.WRITTEN

    def clear(self) -> None:
        """Remove all lines of the helper."""
        self.write(())


class FakeAccess(AccessSets):
    """The real choice of addresses, with `sets` in place of the kernel's. They outlive a helper, as those do."""

    def __init__(self, kernel: Kernel, pinned: Pinned, sets: dict[str, set[Address]] | None = None) -> None:
        self._kernel, self._pinned, self._written = kernel, pinned, {}
        self._patterns = {name_set(pinned, rule.pattern): rule.pattern for rule in pinned.allow}
        self.sets = sets or {rule.pattern: set() for rule in pinned.allow}
        self.is_deleted = False

    def delete_table(self) -> None:
        self.is_deleted = True

    def _replace_elements(self, name: str, addresses: Collection[Address]) -> None:
        self._kernel.step("admit", name)
        self.sets[self._patterns[name]] = set(addresses)
