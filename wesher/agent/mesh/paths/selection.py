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

from privhelper.bounds import LOOPBACK, Address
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
from wesher.warden.protocol import Peer

OPENING_DELAY_S: Final = 0.2
"""A hidden node waits this long before it opens the tunnel to another one, which usually knows it by then."""

HIGHER_KEY_PATH_DELAY_S: Final = 2.0
"""How much later the end with the higher public key acts."""


class _Wanted(NamedTuple):
    """What `choose` was last told about a peer. `relay` is None unless the peer relays."""

    peer: Peer
    reach: Reach
    relay: RelayPeer | None


class Paths:
    """Chooses the path of each peer. `public_key` is this node's, and all times are on its monotonic clock.

    may_punch                  says whether an address and a port are acceptable for a punched path
    rank_relay                 returns the sort key of the relay with a given name, the lowest for the nearest
    get_lag, get_round_trip    return seconds for the peer with a given name (see `Silence`)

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

        # These dicts and sets are all keyed by a peer's public key.
        self._wanted: dict[bytes, _Wanted] = {}  # what `choose` was last told about each peer
        self._tunnels: dict[bytes, Tunnel] = {}
        self._unsettled: set[bytes] = set()  # the tunnels that the next `choose` must look at, even without news
        self._timed: set[bytes] = set()  # every tunnel that `has_timer`, and possibly some others
        self._unapplied: set[bytes] = set()  # chosen since the last `on_applied`
        self._open_at: dict[bytes, float] = {}  # when to open each tunnel that waits for OPENING_DELAY_S

        self._relays: dict[Address, RelayPeer] = {}  # those that can carry other tunnels, by overlay address
        self._overlay: set[Address] = set()  # the overlay addresses of all peers
        self._former_overlay: set[Address] = set()  # removed peers' addresses, which WireGuard may still use as relays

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
                tunnel = Tunnel(Path(status.endpoint), silence, Reach(), endpoint=status.endpoint)
                self._tunnels[status.public_key] = tunnel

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
        tunnel = self._tunnels.get(public_key)
        if tunnel is not None:
            tunnel.move(tunnel.path, is_reset=True)
            self._unsettled.add(public_key)

    def start_over(self, public_key: bytes) -> None:
        """Have `choose` open a tunnel anew as soon as there is a path for it, unless it works by then."""
        tunnel = self._tunnels.get(public_key)
        if tunnel is not None:
            tunnel.forget_network()
            self._unsettled.add(public_key)

    def list_reopenable(self, peers: Collection[Peer], *, is_hidden: bool) -> list[Peer]:
        """Return up to MAX_HURRIED_TUNNELS of `peers` whose tunnels this node could open anew with `start_over`.

        A public node can only open tunnels to public peers, because it has to wait for hidden ones to call. A node that
        `is_hidden` can open tunnels to both kinds. Go nodes are always left out.

        The relays in use come first, and then the peers that were heard from most recently.
        """
        reopenable = []
        for peer in peers:
            reach = self.get_reach(peer.public_key)
            public_address = reach.advertised  # None if the peer is hidden
            can_open = is_hidden or public_address
            if can_open and not reach.is_go_node:
                reopenable.append(peer)

        # A relayed peer has a `relay_port`, and its endpoint is the overlay address of its relay.
        used_relay_addresses = {peer.endpoint for peer in peers if peer.relay_port}

        def get_priority(peer: Peer) -> tuple[bool, float]:
            is_relay_in_use = peer.overlay_addr in used_relay_addresses
            last_heard_at = self.get_quiet_since(peer.public_key)
            return is_relay_in_use, last_heard_at

        reopenable.sort(key=get_priority, reverse=True)
        return reopenable[:MAX_HURRIED_TUNNELS]

    def forget_timestamp(self, public_key: bytes) -> None:
        """Like `reset`, but even at the cost of an endpoint that WireGuard has learned (mesh/paths/unanswered.py)."""
        tunnel = self._tunnels.get(public_key)
        if tunnel is not None:
            tunnel.endpoint = None
            tunnel.is_reset = True
            self.reset(public_key)

    def get_quiet_since(self, public_key: bytes) -> float:
        return self._tunnels[public_key].silence.quiet_since if public_key in self._tunnels else inf

    def get_reach(self, public_key: bytes) -> Reach:
        return self._tunnels[public_key].reach if public_key in self._tunnels else Reach()

    def list_carried(self) -> dict[bytes, Address]:
        """Return where the tunnels over TCP lead, by public key. `choose` leaves their carriers' ports to the
        caller."""
        endpoints = {}
        for key in self._unsettled:  # a tunnel over TCP is never settled
            path = self._tunnels[key].path
            if path.is_tcp:
                endpoints[key] = path.endpoint
        return endpoints

    def is_testable(self, public_key: bytes) -> bool:
        """Return whether the peer may be able to answer a test of the path's width."""
        tunnel = self._tunnels.get(public_key)
        return tunnel is not None and tunnel.reach.is_live and not tunnel.reach.is_go_node

    def on_measured(self, public_key: bytes, endpoint: Address, width: float, now: float) -> None:
        """Record the width of the path to `endpoint`, unless the tunnel has just left it."""
        tunnel = self._tunnels.get(public_key)
        if tunnel is not None and tunnel.endpoint == endpoint:
            tunnel.narrow.on_measured(endpoint, width, now, self._get_key_order_delay(public_key))
            self._timed.add(public_key)

    def forget_widths(self) -> None:
        for tunnel in self._tunnels.values():
            tunnel.narrow = NarrowPaths()
        self._timed.update(self._tunnels)

    def list_too_narrow(self, public_key: bytes) -> list[Address]:
        """Return the peer's own addresses that its tunnel avoids, because they drop full-sized packets."""
        tunnel = self._tunnels.get(public_key)
        if tunnel is None:
            return []
        avoided = tunnel.narrow.list_avoided(tunnel.endpoint)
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
        tunnel = self._tunnels.get(public_key)
        if tunnel is not None:
            tunnel.session_relay = tunnel.endpoint
            tunnel.move(Path(address, nat_port=port), is_reset=tunnel.is_reset)
            self._unsettled.add(public_key)

    def end_punch(self, public_key: bytes, *, keeps_session: bool) -> None:
        """Make the next `choose` move a tunnel from its punched path to a relay, if there is one. The former relay can
        carry on with the session only if no handshake has passed it by."""
        if self.is_punched(public_key):
            tunnel = self._tunnels[public_key]
            tunnel.is_punch_over = True
            if not keeps_session:
                tunnel.session_relay = None

    def observe(self, statuses: Iterable[PeerStatus], now: float) -> tuple[bool, list[bytes]]:
        """Update each tunnel's endpoint, and the verdict on whether it works, from WireGuard's `statuses`.

        Return whether `choose` has work to do, and the public keys of the peers that must be sent a test packet.
        """
        status_by_key = {status.public_key: status for status in statuses}
        if self._former_overlay:  # forget the removed peers' addresses that WireGuard no longer sends to
            self._former_overlay &= {status.endpoint for status in status_by_key.values()}

        timed_or_unsettled = self._timed | self._unsettled  # these tunnels may change even if their status doesn't
        self._timed = set()  # refilled below
        has_work = False
        keys_to_test = []
        for key, tunnel in self._tunnels.items():
            # This loop is hot, so skip the idle tunnels: those for which reading the same status again would change
            # nothing. The end of the loop stores that status in `idle_status`.
            status = status_by_key.get(key)
            if status is not None and status is tunnel.idle_status and key not in timed_or_unsettled:
                continue

            was_in_doubt = tunnel.is_in_doubt
            state_before = tunnel.endpoint, tunnel.port, tunnel.silence.verdict, was_in_doubt
            if status is None:  # the helper has refused the peer, so cancel the tunnel's deadlines
                tunnel.silence.stop()
                tunnel.leaves_at = tunnel.narrow.leaves_at = inf
            else:
                has_moved = tunnel.endpoint != status.endpoint
                needs_test = tunnel.observe(status, self._former_overlay, now)
                if needs_test:
                    keys_to_test.append(key)

                # `choose` has work in three cases:
                # - the peer has moved the tunnel to another endpoint
                # - the tunnel has failed or recovered (`is_in_doubt`), which decides whether the peer can be a relay
                # - the tunnel is due for another path or session
                has_work = has_work or has_moved or tunnel.is_in_doubt != was_in_doubt or tunnel.is_due(now)

            # The next `choose` must look at a tunnel that has changed, and the next `observe` at one that has a timer.
            state_after = tunnel.endpoint, tunnel.port, tunnel.silence.verdict, tunnel.is_in_doubt
            if state_before != state_after:
                self._unsettled.add(key)
            if tunnel.has_timer:
                self._timed.add(key)

            # A tunnel is idle if it works, and has no record of a narrow path (one that drops full-sized packets).
            is_idle = tunnel.silence.verdict is Verdict.WORKS and tunnel.narrow.is_empty
            tunnel.idle_status = status if is_idle else None
        return has_work, keys_to_test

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
        """Apply the path rules to each tunnel that may need it, and return those tunnels' peers with their endpoints.
        A new peer is left out while its tunnel waits for OPENING_DELAY_S.

        peers     the peers that are new or have changed in any way, or all of them if `is_hidden` has changed
        reach     what gossip knows about the paths to each of `peers`, by name
        relays    those of `peers` that relay
        gone      the public keys of the peers to remove; a key that is also in `peers` stays
        """
        relay_by_key = {relay.public_key: relay for relay in relays}
        changed = {}
        for peer in peers:
            changed[peer.public_key] = _Wanted(peer, reach[peer.name], relay_by_key.get(peer.public_key))
        former_addresses, new_addresses = self._update_wanted(changed, gone)

        # Collect the public keys of the tunnels that the rules may change.
        candidate_keys = {
            *changed,
            *self._open_at,  # waiting to be opened
            *self._unsettled,  # marked for another look
            *self._list_due(now),  # a timer has run out
        }
        # A tunnel is affected too if it is relayed through an overlay address that has come or gone.
        added_or_removed_addresses = former_addresses ^ new_addresses
        candidate_keys.update(self._list_sending_to(added_or_removed_addresses))
        keys_to_update = self._delay_openings(candidate_keys, now, is_hidden=is_hidden)

        # Update the relays' tunnels first. A relay is only used if its own path is direct, so that no tunnel can run
        # through itself.
        withdrawn_paths = self._withdraw_relays(keys_to_update, former_addresses)
        relay_keys = {key for key in keys_to_update if self._can_relay(key)}
        added_paths = self._update_relays(relay_keys, keys_to_update, now, is_hidden=is_hidden)

        # Then update the other tunnels, including any that are affected by a relay that has come or gone.
        usable_relays = Relays(self._relays, self._rank)
        around = Surroundings(usable_relays, self._overlay, is_hidden=is_hidden, may_punch=self._may_punch)
        affected_keys = self._wake_for_relay_changes(withdrawn_paths, added_paths, around, now)
        keys_to_update.update(affected_keys)
        for key in keys_to_update - relay_keys:
            self._update_tunnel(key, around, now)

        # Note which of these tunnels the next `choose`, `on_applied` and `observe` must look at.
        self._unsettled = {key for key in keys_to_update if not self._is_settled(key, around)}
        self._unapplied |= keys_to_update
        self._timed |= keys_to_update  # `on_applied` removes those that have no timer

        updated_peers = [self._with_current_path(self._wanted[key].peer) for key in keys_to_update]
        return sorted(updated_peers, key=lambda peer: peer.name)

    def list_relay_clients(self, peers: Iterable[Peer]) -> list[Peer]:
        """Return those of `peers` to which this node may relay. A packet that went through two relays could tie the
        receiver's tunnels to both into a loop."""
        clients = []
        for peer in peers:
            tunnel = self._tunnels.get(peer.public_key)
            if tunnel is None or not self._may_take_a_relay(tunnel):
                clients.append(peer)
        return clients

    def on_applied(self, now: float) -> set[bytes]:
        """Mark pending resets as done, and start the clock for the paths that the helper has just set. Return the
        public keys of the peers that must be sent a packet at once, to start a handshake."""
        urgent_keys = set()
        for key in self._unapplied:
            tunnel = self._tunnels[key]
            if tunnel.is_urgent:
                urgent_keys.add(key)
                tunnel.silence.on_handshake_started(now)

            tunnel.is_reset = tunnel.is_urgent = False
            tunnel.idle_status = None  # so that the next `observe` doesn't skip this tunnel
            tunnel.silence.start(now)
            if not tunnel.has_timer:
                self._timed.discard(key)

        self._unapplied = set()
        return urgent_keys

    def _update_wanted(
        self, changed: Mapping[bytes, _Wanted], gone: Iterable[bytes]
    ) -> tuple[set[Address], set[Address]]:
        """Record the `changed` peers, and forget those that are `gone`, along with their tunnels.

        Return two sets of overlay addresses: those that the `changed` and `gone` peers had before, and those that the
        `changed` peers have now.
        """
        former_addresses = set()
        for key in {*gone, *changed}:
            if key in self._wanted:
                former_addresses.add(self._wanted.pop(key).peer.overlay_addr)
        self._wanted.update(changed)

        new_addresses = {wanted.peer.overlay_addr for wanted in changed.values()}
        self._overlay -= former_addresses
        self._overlay |= new_addresses
        # WireGuard may still try to relay through an address that no peer has any more, so remember those.
        self._former_overlay = (self._former_overlay | former_addresses) - self._overlay

        unwanted_keys = self._tunnels.keys() - self._wanted.keys()  # includes tunnels left by an earlier agent
        for key in unwanted_keys:
            del self._tunnels[key]
            for key_set in (self._unsettled, self._timed, self._unapplied):
                key_set.discard(key)
        return former_addresses, new_addresses

    def _delay_openings(self, keys: Collection[bytes], now: float, *, is_hidden: bool) -> set[bytes]:
        """Hold back the new tunnels that must wait for OPENING_DELAY_S. Return those of `keys` that have a peer, and
        needn't wait any longer."""
        open_at = {}
        for key in keys:
            if is_hidden and key in self._wanted and self._must_wait(key):
                open_at[key] = self._open_at.get(key, now + OPENING_DELAY_S)
        self._open_at = open_at
        return {key for key in keys if key in self._wanted and open_at.get(key, now) <= now}

    def _withdraw_relays(self, keys: Iterable[bytes], former_addresses: set[Address]) -> set[Path]:
        """Stop counting the peers with these `keys` or `former_addresses` as relays, until `_update_relays` has judged
        them again. Return the paths through the relays that there were among them."""
        addresses = former_addresses | {self._wanted[key].peer.overlay_addr for key in keys}
        paths = set()
        for address in addresses:
            if address in self._relays:
                paths.add(self._relays.pop(address).path)
        return paths

    def _update_relays(
        self, relay_keys: Collection[bytes], keys_to_update: Iterable[bytes], now: float, *, is_hidden: bool
    ) -> set[Path]:
        """Add the usable relays among `relay_keys` to `_relays`, and return the paths that lead through them.

        A relay is usable if this node's tunnel to it is direct. To learn that, this method updates the tunnels to
        the relays, and also moves the tunnels in `keys_to_update` off narrow paths, which drop full-sized packets.
        """
        # Update the tunnel to each relay, which must not use a relay itself. Add all the relays provisionally.
        without_relays = Surroundings(Relays(), self._overlay, is_hidden=is_hidden, may_punch=self._may_punch)
        added_relays = []
        for key in relay_keys:
            relay = self._wanted[key].relay
            if relay is not None:
                self._update_tunnel(relay.public_key, without_relays, now)
                self._relays[relay.path.endpoint] = relay
                added_relays.append(relay)

        # A tunnel on a narrow path may now move to any of `_relays`, including those just added.
        self._leave_narrow_paths(keys_to_update, now, is_hidden=is_hidden)

        # The tunnel to a relay may have been among those that moved. Remove each relay whose tunnel isn't direct now.
        for relay in added_relays:
            if not self._tunnels[relay.public_key].path.is_direct:
                del self._relays[relay.path.endpoint]
        return {relay.path for relay in added_relays if relay.path.endpoint in self._relays}

    def _leave_narrow_paths(self, keys: Iterable[bytes], now: float, *, is_hidden: bool) -> None:
        """Look for a wider path for each of these tunnels that is due to leave a narrow one."""
        due_keys = [key for key in keys if key in self._tunnels and now >= self._tunnels[key].narrow.leaves_at]
        for key in sorted(due_keys):
            leave_narrow_path(self._tunnels[key], self._find_wide_relays(key), now, is_hidden=is_hidden)

    def _wake_for_relay_changes(
        self, withdrawn_paths: set[Path], added_paths: set[Path], around: Surroundings, now: float
    ) -> list[bytes]:
        """Let waiting tunnels try any new relays. Return the keys of the tunnels that lost or new relays affect.

        withdrawn_paths    the paths through the relays that `choose` has taken out of `_relays`, to judge them again
        added_paths        the paths through the relays that it has then put in; an unchanged relay is in both sets
        """
        # Tunnels that run through a lost relay need another path.
        lost_paths = withdrawn_paths - added_paths
        lost_addresses = {path.endpoint for path in lost_paths}
        affected_keys = self._list_sending_to(lost_addresses)

        # A tunnel pauses after all its paths have failed. A new relay is a new path, so it ends that pause.
        new_paths = added_paths - withdrawn_paths
        new_relays = [self._relays[path.endpoint] for path in new_paths]
        if new_relays:
            for tunnel in self._tunnels.values():
                tunnel.rests_until = -inf
            affected_keys += self._list_due(now)

        # If a new relay is reached over TCP, handshakes may have been lost before that connection was up. Repeat them.
        if any(self._tunnels[relay.public_key].path.is_tcp for relay in new_relays):
            for key, tunnel in self._tunnels.items():
                is_reopened = reopen_if_waiting(tunnel, around)
                if is_reopened:
                    affected_keys.append(key)
        return affected_keys

    def _list_due(self, now: float) -> list[bytes]:
        return [key for key in self._timed if self._tunnels[key].is_due(now)]

    def _list_sending_to(self, addresses: Collection[Address]) -> list[bytes]:
        if not addresses:
            return []
        return [key for key, tunnel in self._tunnels.items() if tunnel.endpoint in addresses]

    def _update_tunnel(self, key: bytes, around: Surroundings, now: float) -> None:
        """Apply the rules to a peer's tunnel, or create it if there is none."""
        reach = self._wanted[key].reach
        delay_s = self._get_key_order_delay(key)
        if key in self._tunnels:
            update_tunnel(self._tunnels[key], reach, around, delay_s, now)
        else:
            self._tunnels[key] = create_tunnel(reach, around, self._make_silence(key), is_opener=not delay_s)

    def _make_silence(self, key: bytes) -> Silence:
        get_lag = partial(self._look_up, self._get_lag, key)
        get_round_trip = partial(self._look_up, self._get_round_trip, key)
        return Silence(self._get_key_order_delay(key), get_lag, get_round_trip)

    def _look_up(self, get_seconds: Callable[[str], float], key: bytes) -> float:
        return get_seconds(self._wanted[key].peer.name) if key in self._wanted else 0.0

    def _is_settled(self, key: bytes, around: Surroundings) -> bool:
        """Return whether a tunnel is settled. A relay's isn't if the relay has just become usable or unusable."""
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
        peer_as_relay = self._relays.get(self._wanted[key].peer.overlay_addr)
        if peer_as_relay is not None and any(tunnel.path == peer_as_relay.path for tunnel in self._tunnels.values()):
            return Relays()

        wide_relays = {}
        for relay in self._relays.values():
            if relay == peer_as_relay:
                continue
            relay_tunnel = self._tunnels[relay.public_key]
            if relay_tunnel.path.is_direct and not relay_tunnel.narrow.is_narrow(relay_tunnel.endpoint):
                wide_relays[relay.path.endpoint] = relay
        return Relays(wide_relays, self._rank)

    def _with_current_path(self, peer: Peer) -> Peer:
        """Return `peer` with its tunnel's endpoint and pending reset. It is the same object if it has both already."""
        tunnel = self._tunnels[peer.public_key]
        path = Path(LOOPBACK) if tunnel.path.is_tcp else tunnel.path
        if Path.of(peer) == path and peer.is_reset == tunnel.is_reset:
            return peer
        return replace(
            peer, endpoint=path.endpoint, relay_port=path.relay_port, nat_port=path.nat_port, is_reset=tunnel.is_reset
        )
