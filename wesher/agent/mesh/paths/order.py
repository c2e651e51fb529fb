"""The paths that a tunnel can take, and the order in which it tries them:

    direct     the address at which the peer answers gossip (swim/address_book.py), then the one that it advertises
    relayed    through a public node to which this one has a direct path, the nearest first
    over TCP   from a hidden node to a relay, through a carrier (agent/relay/carriers.py)

TCP is the last resort. Once a tunnel has needed it, though, it comes first until the peer answers gossip over UDP. And
while no public node does, it comes before the relays: they would need TCP too, and a relayed relay can't serve us.

A hidden peer has no address to try. It opens the tunnel itself, and WireGuard learns the endpoint (LEARNED). Two hidden
nodes start on a relay, and may then punch a direct path through their NATs. That path is found and watched elsewhere
(mesh/traversal/), and kept until it is given up, or WireGuard is back at a relay.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import chain, islice
from typing import Any, Final, NamedTuple

from privhelper.bounds import LOOPBACK, Address
from wesher.warden.protocol import LEARNED, Peer

MAX_RELAYS_TRIED: Final = 3


class Path(NamedTuple):
    """The endpoint of a peer. With a `relay_port`, it is the overlay address of a relay. With a `nat_port`, it is the
    public address of a hidden peer, and the path is *punched*. If it `is_tcp`, a carrier leads to that address."""

    endpoint: Address
    relay_port: int = 0
    nat_port: int = 0
    is_tcp: bool = False

    @classmethod
    def of(cls, peer: Peer) -> Path:
        return cls(peer.endpoint, peer.relay_port, peer.nat_port)

    @property
    def is_direct(self) -> bool:
        """Whether the path goes to one of the addresses that gossip knows."""
        return not self.relay_port and not self.nat_port and self.endpoint != LEARNED

    @property
    def first_hop(self) -> Address:
        """The address that WireGuard sends to."""
        return LOOPBACK if self.is_tcp else self.endpoint


LEARNED_PATH: Final = Path(LEARNED)


class Reach(NamedTuple):
    """What gossip knows about the paths to a peer.

    addresses       all addresses at which it may be reached, the best first
    advertised      the one that it advertises; None if it is hidden
    working         the one at which it answers pings; None if it doesn't, or only through its tunnel
    ip_versions     the IP versions that it is known to have
    is_go_node      it may not stay on a relay, because the Go wesher sets all endpoints again at every change
    tcp_addresses   those to which this node may open a carrier
    prefers_tcp     it has `tcp_addresses`, and no public node answers this node over UDP
    is_certified    an owner vouches for it, so a path that works counts for more than what other members say
    """

    addresses: Sequence[Address] = ()
    advertised: Address | None = None
    working: Address | None = None
    ip_versions: Collection[int] = ()
    is_live: bool = False
    is_go_node: bool = False
    tcp_addresses: Sequence[Address] = ()
    prefers_tcp: bool = False
    is_certified: bool = False

    @property
    def needs_traversal(self) -> bool:
        """Whether a hidden node would have to punch a hole to reach the peer directly."""
        return self.advertised is None and self.working is None and not self.is_go_node


class RelayPeer(NamedTuple):
    """A peer that relays packets at the endpoint `path`."""

    public_key: bytes
    path: Path
    ip_versions: Collection[int] = ()


@dataclass
class Relays:
    """Relays by overlay address. Few tunnels need them in order, so they are only ranked on demand."""

    by_address: Mapping[Address, RelayPeer] = field(default_factory=dict)
    rank: Callable[[RelayPeer], Any] = lambda _: 0

    def __bool__(self) -> bool:
        return bool(self.by_address)

    def find_path(self, address: Address | None) -> Path | None:
        """Return the path through the relay with this overlay address, or None if there is no such relay."""
        relay = None if address is None else self.by_address.get(address)
        return None if relay is None else relay.path

    def list_best(self, ip_versions: Collection[int], favourite: Path | None = None) -> list[Path]:
        """Return the paths that are worth a try. Relays that share an IP version with the peer come first, and among
        equals the `favourite`, and then the nearest."""
        versions = set(ip_versions)
        # These are lazy, because every public node may be a relay, and only the first few are needed.
        fitting = (relay for relay in self._yield_in_order(favourite) if not versions.isdisjoint(relay.ip_versions))
        unfitting = (relay for relay in self._yield_in_order(favourite) if versions.isdisjoint(relay.ip_versions))
        best_relays = islice(chain(fitting, unfitting), MAX_RELAYS_TRIED)
        return [relay.path for relay in best_relays]

    def _yield_in_order(self, favourite: Path | None) -> Iterator[RelayPeer]:
        """Yield the relay of the `favourite` path, if there is one, and then the others, nearest first."""
        favourite_relay = None
        if favourite is not None and self.find_path(favourite.endpoint) == favourite:
            favourite_relay = self.by_address[favourite.endpoint]
            yield favourite_relay
        for relay in self._ranked:
            if relay != favourite_relay:
                yield relay

    @cached_property
    def _ranked(self) -> list[RelayPeer]:
        return sorted(self.by_address.values(), key=self.rank)


def list_paths(reach: Reach, relays: Relays, favourite_relay: Path | None = None) -> list[Path]:
    """Return the paths to try, in order."""
    unique_addresses = dict.fromkeys((reach.working, _find_likely_address(reach)))
    direct = [Path(ip) for ip in unique_addresses if ip is not None]
    if reach.is_go_node:
        return direct

    relayed = relays.list_best(reach.ip_versions, favourite_relay)
    over_tcp = list_carriers(reach)
    if reach.prefers_tcp:
        return [*direct, *over_tcp, *relayed]
    return [*direct, *relayed, *over_tcp]


def _find_likely_address(reach: Reach) -> Address | None:
    """Return the address that a public peer advertises, or its best other one if that isn't among those at which it
    may be reached. Return None for a hidden peer, or one without any such address."""
    if reach.advertised in reach.addresses:
        return reach.advertised
    if reach.advertised is None or not reach.addresses:
        return None
    return reach.addresses[0]


def choose_best_path(reach: Reach, relays: Relays) -> Path:
    """Return the first of the paths to try. If there is none, WireGuard has to learn the endpoint."""
    paths = list_paths(reach, relays)
    return paths[0] if paths else LEARNED_PATH


def list_carriers(reach: Reach) -> list[Path]:
    return [Path(ip, is_tcp=True) for ip in reach.tcp_addresses]


def choose_first_path(reach: Reach, relays: Relays, *, is_hidden: bool, is_opener: bool) -> Path:
    """Return the path of a new tunnel. `is_hidden` and `is_opener` describe this node's end of it."""
    if reach.working is not None or reach.advertised is not None:
        return choose_best_path(reach, relays)

    # The peer is hidden, and answers at none of its addresses.
    if not is_hidden:
        return LEARNED_PATH
    if is_opener and relays:
        return choose_best_path(reach, relays)

    # Try its local address anyway. If the two are neighbours with a firewall each, both must send before either can
    # receive.
    return Path(reach.addresses[0]) if reach.addresses else LEARNED_PATH
