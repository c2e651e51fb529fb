"""The way of each tunnel: the endpoint that WireGuard gets for a peer.

    this node   the peer    ways, in the order in which they are tried
    any         public      its local address if it is a neighbour, then its gossip address
    public      hidden      its local address if it is a neighbour, else LEARNED: the peer opens the tunnel
    hidden      hidden      its local address if it is a neighbour, then each relay, the nearest first

If a tunnel has no session, and gets none within PATIENCE_S, it takes the next way. A relay that works stays, also if
another one is nearer by now.

Two ends must not begin a handshake at the same time. Each would answer the other's, and drop its own. WireGuard tries
again only after 5 s, and then the same can happen again. So of two hidden nodes, the one with the lower public key
opens the tunnel. It first waits for a moment, because the other one must know it by then. The other one begins with
the local address of the peer, before that one has answered there. If the two are neighbours, and each has a firewall of
its own, both must send, because a firewall lets in only answers. If the peer is elsewhere, WireGuard learns its way.
One way is enough, because WireGuard answers on the way on which a packet came.

Once a tunnel runs through a relay, both ends keep that relay, whoever chose it, and both replace it when it fails.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import inf
from typing import Final, NamedTuple

from privhelper.addressing import Address
from privhelper.protocol import LEARNED, Peer
from wesher.mesh.address_claims import MAX_HANDSHAKE_AGE_S

PATIENCE_S: Final = 6.0  # seconds for each way, because WireGuard repeats a handshake after 5 s

CHECK_INTERVAL_S: Final = 60.0  # seconds between two looks at a tunnel that has a session

OPENING_DELAY_S: Final = 0.9  # seconds until a hidden node opens the tunnel to another one


class Way(NamedTuple):
    """The endpoint of a peer. With a `relay_port`, it is the overlay address of a relay."""

    endpoint: Address
    relay_port: int = 0


@dataclass(frozen=True, slots=True)
class Reach:
    """The ways that this node can use.

    neighbours    the local addresses of its neighbours, by name
    candidates    the local addresses of members that may be neighbours, by name
    is_hidden     whether this node is hidden
    relays        the relays, the nearest first
    in_use        the relay, working or not, to which WireGuard sends each relayed peer's packets, by public key
    """

    neighbours: Mapping[str, Address] = field(default_factory=dict)
    candidates: Mapping[str, Address] = field(default_factory=dict)
    is_hidden: bool = False
    relays: Sequence[Way] = ()
    in_use: Mapping[bytes, Address] = field(default_factory=dict)


@dataclass(slots=True)
class _Choice:
    """The way of a peer that has several, when to look whether it works, and the ways that have failed."""

    way: Way
    check_at: float
    failed: set[Way] = field(default_factory=set)


class Ways:
    """Chooses the way of each peer. `public_key` is that of this node. All times are on its monotonic clock."""

    def __init__(self, public_key: bytes) -> None:
        self._public_key = public_key
        self._choices: dict[bytes, _Choice] = {}
        self._open_at: dict[bytes, float] = {}  # when this node opens the tunnel to another hidden one

    @property
    def check_at(self) -> float:
        """The time at which `check` must be called next, or infinity."""
        return min((choice.check_at for choice in self._choices.values()), default=inf)

    def get_next_opening(self, now: float) -> float:
        """Return the time at which `choose` will return a peer that it has left out, or infinity."""
        return min((at for at in self._open_at.values() if at > now), default=inf)

    def choose(self, peers: Sequence[Peer], active_keys: Collection[bytes], reach: Reach, now: float) -> list[Peer]:
        """Return `peers` with their endpoints. Leave out hidden peers to which this node will open the tunnel in a
        moment, but none with one of the `active_keys`."""
        ways = {peer.public_key: self._list_ways(peer, reach) for peer in peers}
        self._choices = {key: choice for key, choice in self._choices.items() if len(ways.get(key, ())) > 1}
        opened = [peer.public_key for peer in peers if reach.is_hidden and _is_hidden(peer) and self._opens(peer)]
        self._open_at = {key: self._open_at.get(key, now + OPENING_DELAY_S) for key in opened if key not in active_keys}
        return [
            replace(peer, **self._choose_way(peer, ways[peer.public_key], reach, now)._asdict())
            for peer in peers
            if self._open_at.get(peer.public_key, now) <= now
        ]

    def check(self, handshake_ages: Mapping[bytes, float], now: float) -> bool:
        """Look at the tunnels that are due. `handshake_ages` has the seconds since the last handshake, by public key.
        Return whether a peer needs another way, so that `choose` must be called."""
        due = [(key, choice) for key, choice in self._choices.items() if choice.check_at <= now]
        for key, choice in due:
            choice.check_at = now + CHECK_INTERVAL_S
            if handshake_ages.get(key, inf) > MAX_HANDSHAKE_AGE_S:
                choice.failed.add(choice.way)
        return any(choice.way in choice.failed for _, choice in due)

    def _opens(self, peer: Peer) -> bool:
        return self._public_key < peer.public_key

    def _list_ways(self, peer: Peer, reach: Reach) -> list[Way]:
        near = [Way(reach.neighbours[peer.name])] if peer.name in reach.neighbours else []
        if not _is_hidden(peer):
            return [*near, Way(peer.endpoint)]
        if not reach.is_hidden:
            return near or [Way(LEARNED)]
        in_use = reach.in_use.get(peer.public_key)
        if not near and not self._opens(peer) and in_use is None:
            near = [Way(reach.candidates.get(peer.name, LEARNED))]
        return [*near, *sorted(reach.relays, key=lambda relay: relay.endpoint != in_use)] or [Way(LEARNED)]

    def _choose_way(self, peer: Peer, ways: Sequence[Way], reach: Reach, now: float) -> Way:
        if len(ways) == 1:
            return ways[0]
        choice = self._choices.setdefault(peer.public_key, _Choice(ways[0], now + PATIENCE_S))
        if choice.failed.issuperset(ways):
            choice.failed.clear()
        untried = [way for way in ways if way not in choice.failed]
        is_near = untried[0].endpoint == reach.neighbours.get(peer.name)
        if choice.way not in untried or (is_near and choice.way != untried[0]):
            choice.way, choice.check_at = untried[0], now + PATIENCE_S
        return choice.way


def _is_hidden(peer: Peer) -> bool:
    """Return whether a peer is hidden. A retained one can still have the way of its last tunnel."""
    return peer.endpoint == LEARNED or bool(peer.relay_port)
