"""The path of each tunnel: the endpoint that WireGuard gets for a peer, and when it gets another one.

order.py says which paths there are, and tunnel_rules.py when a tunnel moves. This module keeps all the tunnels,
knows which of them can serve as relays, and decides which ones the rules have to look at.

Most tunnels are *settled*: the rules would leave them as they are until there is news or a timer runs out. Only the
others are looked at, so a change costs the same in a mesh of any size.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from math import inf
from typing import Any, Final, NamedTuple

from privhelper.addressing import Address
from privhelper.protocol import Peer
from privhelper.rules import LOOPBACK
from wesher.agent.mesh.paths.mtu import NarrowPaths
from wesher.agent.mesh.paths.order import Path, Reach, RelayPeer, Relays
from wesher.agent.mesh.paths.tunnel_rules import (
    MAX_HURRIED_TUNNELS,
    Surroundings,
    Tunnel,
    create_tunnel,
    is_settled,
    leave_narrow_path,
    reopen_if_waiting,
    update_tunnel,
)
from wesher.agent.mesh.paths.tunnel_silence import Silence, Verdict
from wesher.common.host.peer_status import PeerStatus

OPENING_DELAY_S: Final = 0.2
"""A hidden node waits this long before it opens the tunnel to another one, which usually knows it by then."""

HIGHER_KEY_PATH_DELAY_S: Final = 2.0
"""How much later the end with the higher public key acts."""


class _Wanted(NamedTuple):
    peer: Peer
    reach: Reach
    relay: RelayPeer | None


class Paths:
    """Chooses the path of each peer. `public_key` is this node's, and all times are on its monotonic clock.
    `may_punch` says whether an address and a port are acceptable for a punched path, and `rank_relay` returns the sort
    key of the relay with a given name, the lowest for the nearest. `get_lag` and `get_round_trip` take a name too (see
    `Silence`).

    The caller sends the result of `choose` to the helper, and then calls `on_applied`. Between such changes, it passes
    WireGuard's counters to `observe`: regularly, and at `check_at`."""

    def __init__(
        self,
        public_key: bytes,
        may_punch: Callable[[Address, int], bool] = lambda *_: False,
        rank_relay: Callable[[str], Any] = str,
        get_lag: Callable[[str], float] = lambda _: 0.0,
        get_round_trip: Callable[[str], float] = lambda _: 0.0,
    ) -> None:
        self._public_key = public_key
        self._may_punch = may_punch
        self._rank_relay = rank_relay
        self._get_lag = get_lag
        self._get_round_trip = get_round_trip
        self._wanted: dict[bytes, _Wanted] = {}
        self._tunnels: dict[bytes, Tunnel] = {}
        self._unsettled: set[bytes] = set()
        self._timed: set[bytes] = set()  # at least the tunnels that have a timer
        self._unapplied: set[bytes] = set()
        self._open_at: dict[bytes, float] = {}
        self._relays: dict[Address, RelayPeer] = {}  # those that can carry other tunnels, by overlay address
        self._overlay: set[Address] = set()
        self._former_overlay: set[Address] = set()  # of removed peers, through which WireGuard may still try to relay

    @property
    def check_at(self) -> float:
        """When `observe` must be called next, or infinity."""
        return min((self._tunnels[key].check_at for key in self._timed), default=inf)

    def get_next_opening(self, now: float) -> float:
        """Return the time at which `choose` will return a peer that it has left out, or infinity."""
        return min((at for at in self._open_at.values() if at > now), default=inf)

    def adopt(self, statuses: Iterable[PeerStatus]) -> None:
        """Continue with the endpoints that WireGuard has from an earlier agent or helper."""
        for status in statuses:
            if status.endpoint is not None:
                silence = self._make_silence(status.public_key)
                self._tunnels[status.public_key] = Tunnel(Path(status.endpoint), silence, Reach(), status.endpoint)

    def doubt(self, public_key: bytes) -> None:
        """Have `observe` test a tunnel, because gossip hints that it is broken. Go nodes are exempt, and so is a
        tunnel that couldn't be reset if it failed the test."""
        tunnel = self._tunnels.get(public_key)
        if tunnel is not None and tunnel.can_be_reset and not tunnel.reach.is_go_node:
            tunnel.silence.doubt()
            self._timed.add(public_key)

    def on_udp_blocked(self, public_key: bytes, now: float) -> None:
        """Have a tunnel that has had no handshake over UDP try its carrier, unless that has already failed too."""
        tunnel = self._tunnels.get(public_key)
        if tunnel is not None and tunnel.reach.prefers_tcp and not tunnel.has_tried_tcp:
            tunnel.silence.expire_handshake(now)

    def reset(self, public_key: bytes) -> None:
        """Make the next `choose` end a tunnel's session."""
        if (tunnel := self._tunnels.get(public_key)) is not None:
            tunnel.move(tunnel.path, is_reset=True)
            self._unsettled.add(public_key)

    def start_over(self, public_key: bytes) -> None:
        """Have `choose` open a tunnel anew as soon as there is a path for it, unless it works by then."""
        if (tunnel := self._tunnels.get(public_key)) is not None:
            tunnel.forget_network()
            self._unsettled.add(public_key)

    def list_reopenable(self, peers: Collection[Peer], *, is_hidden: bool) -> list[Peer]:
        """Return the peers for which `start_over` is worth considering: first the relays in use, and then those heard
        from most recently. Go nodes are left out, and so are the tunnels that only the peer can open."""
        reaches = ((peer, self.get_reach(peer.public_key)) for peer in peers)
        found = [peer for peer, reach in reaches if not reach.is_go_node and (is_hidden or reach.advertised)]
        in_use = {peer.endpoint for peer in peers if peer.relay_port}
        found.sort(key=lambda peer: (peer.overlay_addr in in_use, self.get_quiet_since(peer.public_key)), reverse=True)
        return found[:MAX_HURRIED_TUNNELS]

    def forget_timestamp(self, public_key: bytes) -> None:
        """Like `reset`, but even at the cost of an endpoint that WireGuard has learned (mesh/unanswered.py)."""
        if (tunnel := self._tunnels.get(public_key)) is not None:
            tunnel.endpoint, tunnel.is_reset = None, True
            self.reset(public_key)

    def get_quiet_since(self, public_key: bytes) -> float:
        return self._tunnels[public_key].silence.quiet_since if public_key in self._tunnels else inf

    def get_reach(self, public_key: bytes) -> Reach:
        return self._tunnels[public_key].reach if public_key in self._tunnels else Reach()

    def list_carried(self) -> dict[bytes, Address]:
        """Return where the tunnels over TCP lead, by public key. `choose` leaves their carriers' ports to the
        caller."""
        return {key: path.endpoint for key in self._unsettled if (path := self._tunnels[key].path).is_tcp}

    def is_testable(self, public_key: bytes) -> bool:
        """Return whether the peer may be able to answer a test of the path's width."""
        tunnel = self._tunnels.get(public_key)
        return tunnel is not None and tunnel.reach.is_live and not tunnel.reach.is_go_node

    def on_measured(self, public_key: bytes, endpoint: Address, width: float, now: float) -> None:
        """Record the width of the path to `endpoint`, unless the tunnel has just left it."""
        if (tunnel := self._tunnels.get(public_key)) is not None and tunnel.endpoint == endpoint:
            tunnel.narrow.on_measured(endpoint, width, now, self._get_key_order_delay(public_key))
            self._timed.add(public_key)

    def forget_widths(self) -> None:
        for tunnel in self._tunnels.values():
            tunnel.narrow = NarrowPaths()
        self._timed.update(self._tunnels)

    def list_too_narrow(self, public_key: bytes) -> list[Address]:
        """Return the peer's own addresses that its tunnel avoids, because they drop full-sized packets."""
        tunnel = self._tunnels.get(public_key)
        avoided = [] if tunnel is None else tunnel.narrow.list_avoided(tunnel.endpoint)
        return [endpoint for endpoint in avoided if endpoint not in self._overlay]

    def is_urgent(self, public_key: bytes) -> bool:
        """Return whether `on_applied` is about to ask for a packet to this peer."""
        return public_key in self._tunnels and self._tunnels[public_key].is_urgent

    def is_working(self, public_key: bytes) -> bool:
        return public_key in self._tunnels and self._tunnels[public_key].silence.verdict is Verdict.WORKS

    def is_punched(self, public_key: bytes) -> bool:
        return public_key in self._tunnels and bool(self._tunnels[public_key].path.nat_port)

    def punch(self, public_key: bytes, address: Address, port: int) -> None:
        """Make the next `choose` move a relayed tunnel to the peer's public endpoint, with its session."""
        if (tunnel := self._tunnels.get(public_key)) is not None:
            tunnel.session_relay = tunnel.endpoint
            tunnel.move(Path(address, nat_port=port), is_reset=tunnel.is_reset)
            self._unsettled.add(public_key)

    def end_punch(self, public_key: bytes, *, keeps_session: bool) -> None:
        """Make the next `choose` move a tunnel from its punched path to a relay, if there is one. The former relay can
        carry on with the session only if no handshake has passed it by."""
        if self.is_punched(public_key):
            tunnel = self._tunnels[public_key]
            tunnel.is_punch_over, tunnel.session_relay = True, tunnel.session_relay if keeps_session else None

    def observe(self, statuses: Iterable[PeerStatus], now: float) -> tuple[bool, list[bytes]]:
        """Update each tunnel's verdict and endpoint from WireGuard's `statuses`. Return whether `choose` has work to
        do, and the public keys of the peers that must be sent a test packet. An idle tunnel costs next to nothing if
        its status is the same object as last time."""
        found = {status.public_key: status for status in statuses}
        if self._former_overlay:
            self._former_overlay &= {status.endpoint for status in found.values()}
        is_due, tested, busy, self._timed = False, [], self._timed | self._unsettled, set()
        for key, tunnel in self._tunnels.items():
            status = found.get(key)
            if status is not None and status is tunnel.idle_status and key not in busy:
                continue
            before = tunnel.endpoint, tunnel.port, tunnel.silence.verdict, tunnel.is_in_doubt
            if status is None:  # the helper has refused the peer
                tunnel.silence.stop()
                tunnel.leaves_at = tunnel.narrow.leaves_at = inf
            else:
                has_moved, was_in_doubt = tunnel.endpoint != status.endpoint, tunnel.is_in_doubt
                if tunnel.observe(status, self._former_overlay, now):
                    tested.append(key)
                # A tunnel that comes into doubt, or out of it, may be that of a relay.
                is_due = is_due or has_moved or tunnel.is_in_doubt != was_in_doubt or tunnel.is_due(now)
            if before != (tunnel.endpoint, tunnel.port, tunnel.silence.verdict, tunnel.is_in_doubt):
                self._unsettled.add(key)
            if tunnel.has_timer:
                self._timed.add(key)
            tunnel.idle_status = status if tunnel.silence.verdict is Verdict.WORKS and tunnel.narrow.is_empty else None
        return is_due, tested

    def choose(
        self,
        peers: Sequence[Peer],
        reach: Mapping[str, Reach],
        relays: Iterable[RelayPeer],
        now: float,
        *,
        is_hidden: bool,
        gone: Iterable[bytes] = (),
    ) -> list[Peer]:
        """Update the paths, and return the peers whose tunnels have been looked at, with their endpoints. Those whose
        tunnel this node will open in a moment are left out.

        peers     those that are new or have changed in any way, or all of them if `is_hidden` has changed
        reach     theirs, by name
        relays    those of them that relay
        gone      the public keys that no longer have a peer, unless it is among `peers`
        """
        offered = {relay.public_key: relay for relay in relays}
        changed = {peer.public_key: _Wanted(peer, reach[peer.name], offered.get(peer.public_key)) for peer in peers}
        former_addresses, new_addresses = self._update_wanted(changed, gone)
        keys = {*changed, *self._open_at, *self._unsettled, *self._list_due(now)}
        keys.update(self._list_sending_to(former_addresses ^ new_addresses))
        waiting = [key for key in keys if is_hidden and key in self._wanted and self._must_wait(key)]
        self._open_at = {key: self._open_at.get(key, now + OPENING_DELAY_S) for key in waiting}
        keys = {key for key in keys if key in self._wanted and self._open_at.get(key, now) <= now}

        # Relays are decided first, and only those on a direct path carry others, so no tunnel runs through itself.
        addresses = former_addresses | {self._wanted[key].peer.overlay_addr for key in keys}
        before = {self._relays.pop(address).path for address in addresses if address in self._relays}
        relay_keys = {key for key in keys if self._can_relay(key)}
        after = self._update_relays(relay_keys, keys, now, is_hidden=is_hidden)
        keys.update(self._list_sending_to({path.endpoint for path in before - after}))
        if after - before:
            for tunnel in self._tunnels.values():
                tunnel.rests_until = -inf
            keys.update(self._list_due(now))
        around = Surroundings(Relays(self._relays, self._rank), self._overlay, is_hidden, self._may_punch)
        if any(self._tunnels[self._relays[path.endpoint].public_key].path.is_tcp for path in after - before):
            keys.update(key for key, tunnel in self._tunnels.items() if reopen_if_waiting(tunnel, around))
        for key in keys - relay_keys:
            self._update_tunnel(key, around, now)

        self._unsettled = {key for key in keys if not self._is_settled(key, around)}
        self._unapplied |= keys
        self._timed |= keys
        return sorted((self._with_current_path(self._wanted[key].peer) for key in keys), key=lambda peer: peer.name)

    def list_relay_clients(self, peers: Iterable[Peer]) -> list[Peer]:
        """Return those of `peers` to which this node may relay. A packet that went through two relays could tie the
        receiver's tunnels to both into a loop."""
        tunnels = ((peer, self._tunnels.get(peer.public_key)) for peer in peers)
        return [peer for peer, tunnel in tunnels if tunnel is None or not self._may_take_a_relay(tunnel)]

    def on_applied(self, now: float) -> set[bytes]:
        """Mark pending resets as done, and start the clock for the paths that the helper has just set. Return the
        public keys of the peers that must be sent a packet at once, to start a handshake."""
        tunnels, self._unapplied = {key: self._tunnels[key] for key in self._unapplied}, set()
        urgent = {key for key, tunnel in tunnels.items() if tunnel.is_urgent}
        for key, tunnel in tunnels.items():
            if tunnel.is_urgent:
                tunnel.silence.on_handshake_started(now)
            tunnel.is_reset = tunnel.is_urgent = False
            tunnel.idle_status = None
            tunnel.silence.start(now)
            if not tunnel.has_timer:
                self._timed.discard(key)
        return urgent

    def _update_wanted(
        self, changed: Mapping[bytes, _Wanted], gone: Iterable[bytes]
    ) -> tuple[set[Address], set[Address]]:
        """Return the overlay addresses that these peers had, and those that they have now."""
        before = {self._wanted.pop(key).peer.overlay_addr for key in {*gone, *changed} if key in self._wanted}
        after = {one.peer.overlay_addr for one in changed.values()}
        self._wanted.update(changed)
        self._overlay -= before
        self._overlay |= after
        self._former_overlay = (self._former_overlay | before) - self._overlay
        for key in self._tunnels.keys() - self._wanted.keys():  # which includes adopted ones that nobody wants
            del self._tunnels[key]
            for keys in (self._unsettled, self._timed, self._unapplied):
                keys.discard(key)
        return before, after

    def _update_relays(
        self, relay_keys: Collection[bytes], keys: Iterable[bytes], now: float, *, is_hidden: bool
    ) -> set[Path]:
        """Update the tunnels to these relays, and move those of `keys` off narrow paths. Record the relays that are
        still on a direct path after that, and return their paths."""
        relays = [relay for key in relay_keys if (relay := self._wanted[key].relay) is not None]
        without_relays = Surroundings(Relays(), self._overlay, is_hidden, self._may_punch)
        for relay in relays:
            self._update_tunnel(relay.public_key, without_relays, now)
            self._relays[relay.path.endpoint] = relay
        for key in sorted(key for key in keys if key in self._tunnels and now >= self._tunnels[key].narrow.leaves_at):
            leave_narrow_path(self._tunnels[key], self._find_wide_relays(key), now, is_hidden=is_hidden)
        for relay in relays:
            if not self._tunnels[relay.public_key].path.is_direct:
                del self._relays[relay.path.endpoint]
        return {relay.path for relay in relays if relay.path.endpoint in self._relays}

    def _list_due(self, now: float) -> list[bytes]:
        return [key for key in self._timed if self._tunnels[key].is_due(now)]

    def _list_sending_to(self, addresses: Collection[Address]) -> list[bytes]:
        return [key for key, tunnel in self._tunnels.items() if tunnel.endpoint in addresses] if addresses else []

    def _update_tunnel(self, key: bytes, around: Surroundings, now: float) -> None:
        reach, delay_s = self._wanted[key].reach, self._get_key_order_delay(key)
        if key in self._tunnels:
            update_tunnel(self._tunnels[key], reach, around, delay_s, now)
        else:
            self._tunnels[key] = create_tunnel(reach, around, self._make_silence(key), is_opener=not delay_s)

    def _make_silence(self, key: bytes) -> Silence:
        get_lag, get_round_trip = (partial(self._look_up, get, key) for get in (self._get_lag, self._get_round_trip))
        return Silence(self._get_key_order_delay(key), get_lag, get_round_trip)

    def _look_up(self, get_seconds: Callable[[str], float], key: bytes) -> float:
        return get_seconds(self._wanted[key].peer.name) if key in self._wanted else 0.0

    def _is_settled(self, key: bytes, around: Surroundings) -> bool:
        """A relay that has just become usable, or stopped being so, needs another look as well."""
        peer, _, relay = self._wanted[key]
        is_miscounted = relay is not None and self._can_relay(key) != (peer.overlay_addr in self._relays)
        return not is_miscounted and is_settled(self._tunnels[key], around)

    def _rank(self, relay: RelayPeer) -> Any:
        return self._rank_relay(self._wanted[relay.public_key].peer.name)

    def _must_wait(self, key: bytes) -> bool:
        """Return whether this is a hidden peer without a tunnel, which this node, having the lower key, must open."""
        is_peer_hidden = self._wanted[key].reach.advertised is None
        return is_peer_hidden and key not in self._tunnels and not self._get_key_order_delay(key)

    def _get_key_order_delay(self, public_key: bytes) -> float:
        """Return how long this node lets the peer act first: not at all if our public key is the lower one."""
        return 0.0 if self._public_key < public_key else HIGHER_KEY_PATH_DELAY_S

    def _can_relay(self, key: bytes) -> bool:
        """Return whether the peer is a relay whose tunnel is about to open, or is direct and not in doubt."""
        tunnel = self._tunnels.get(key)
        if self._wanted[key].relay is None:
            return False
        if tunnel is None or tunnel.is_stale:
            return True
        return tunnel.path.is_direct and tunnel.endpoint not in self._overlay and not tunnel.is_in_doubt

    def _may_take_a_relay(self, tunnel: Tunnel) -> bool:
        """Return whether a packet that enters the tunnel now may leave it through a relay. WireGuard can still have a
        relay's address for a peer whose path is LEARNED. It also holds packets while a tunnel is down, and the peer may
        reopen it through a relay. A hidden peer gets the benefit of that doubt, because it needs its relay as soon as
        it wakes up, seconds before the next reading."""
        return tunnel.endpoint in self._overlay or (tunnel.is_in_doubt and tunnel.reach.advertised is not None)

    def _find_wide_relays(self, key: bytes) -> Relays:
        """Return the relays that could widen a peer's tunnel. There are none while that tunnel carries others, which
        would lose their path."""
        own = self._relays.get(self._wanted[key].peer.overlay_addr)
        if own is not None and any(tunnel.path == own.path for tunnel in self._tunnels.values()):
            return Relays()
        legs = ((relay, self._tunnels[relay.public_key]) for relay in self._relays.values() if relay != own)
        wide = (relay for relay, leg in legs if leg.path.is_direct and not leg.narrow.is_narrow(leg.endpoint))
        return Relays({relay.path.endpoint: relay for relay in wide}, self._rank)

    def _with_current_path(self, peer: Peer) -> Peer:
        tunnel = self._tunnels[peer.public_key]
        endpoint, relay_port, nat_port, _ = path = Path(LOOPBACK) if tunnel.path.is_tcp else tunnel.path
        if (Path.of(peer), peer.is_reset) == (path, tunnel.is_reset):
            return peer
        return replace(peer, endpoint=endpoint, relay_port=relay_port, nat_port=nat_port, is_reset=tunnel.is_reset)
