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

from privhelper.addressing import Address
from privhelper.protocol import LEARNED, Peer
from privhelper.rules import LOOPBACK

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
    prefers_tcp     it has some, and no public node answers this one over UDP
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
        relay = None if address is None else self.by_address.get(address)
        return None if relay is None else relay.path

    def list_best(self, ip_versions: Collection[int], favourite: Path | None = None) -> list[Path]:
        """Return the paths that are worth a try. Relays that share an IP version with the peer come first, and among
        equals the `favourite`, and then the nearest."""
        found = None if favourite is None else self.by_address.get(favourite.endpoint)
        first, versions = [found] if found is not None and found.path == favourite else [], set(ip_versions)

        def select(*, is_fitting: bool) -> Iterator[Path]:
            relays = chain(first, (relay for relay in self._ranked if relay not in first))
            return (relay.path for relay in relays if versions.isdisjoint(relay.ip_versions) != is_fitting)

        return list(islice(chain(select(is_fitting=True), select(is_fitting=False)), MAX_RELAYS_TRIED))

    @cached_property
    def _ranked(self) -> list[RelayPeer]:
        return sorted(self.by_address.values(), key=self.rank)


def list_paths(reach: Reach, relays: Relays, favourite_relay: Path | None = None) -> list[Path]:
    """Return the paths to try, in order."""
    fallback = None if reach.advertised is None else next(iter(reach.addresses), None)
    likely = reach.advertised if reach.advertised in reach.addresses else fallback
    direct = [Path(ip) for ip in dict.fromkeys((reach.working, likely)) if ip is not None]
    if reach.is_go_node:
        return direct
    relayed, carried = relays.list_best(reach.ip_versions, favourite_relay), list_carriers(reach)
    return [*direct, *carried, *relayed] if reach.prefers_tcp else [*direct, *relayed, *carried]


def list_carriers(reach: Reach) -> list[Path]:
    return [Path(ip, is_tcp=True) for ip in reach.tcp_addresses]


def choose_first_path(reach: Reach, relays: Relays, *, is_hidden: bool, is_opener: bool) -> Path:
    """Return the path of a new tunnel. Of two hidden nodes, the one that doesn't open it sends to the other's local
    address on spec. If they are neighbours with a firewall each, both must send before either can receive."""
    if reach.working is None and reach.advertised is None:
        if not is_hidden:
            return LEARNED_PATH
        if not (is_opener and relays):
            return Path(next(iter(reach.addresses), LEARNED))
    return next(iter(list_paths(reach, relays)), LEARNED_PATH)
