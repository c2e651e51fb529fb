"""The rules for one tunnel: when it keeps its path, and when it moves to another one (order.py).

Only the tunnel shows whether a path works, because a firewall can treat WireGuard and gossip differently. So a path is
kept until its tunnel falls silent (tunnel_silence.py), and a relay is left only for an address at which the peer
answers gossip. One end is enough to move a tunnel, because WireGuard replies along the path that a packet took. The
other end follows.

A path that drops full-sized packets is left as well, but only for one that may be wider (mtu.py).

A new path starts with a reset, which makes WireGuard drop its session. The handshake that follows proves the path at
once, whatever the peer's firewall does inside the tunnel, and a relay can only carry sessions whose handshake it saw.

If both ends start a handshake at the same time, each answers the other's and drops its own, and WireGuard only retries
after 5 s. So the end with the lower public key always acts first, also to recover if that has happened anyway.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from math import floor, inf
from typing import Final, NamedTuple

from privhelper.bounds import LOOPBACK, Address
from wesher.agent.mesh.paths.mtu import NarrowPaths
from wesher.agent.mesh.paths.order import (
    LEARNED_PATH,
    Path,
    Reach,
    Relays,
    choose_best_path,
    choose_first_path,
    list_carriers,
    list_paths,
)
from wesher.agent.mesh.paths.tunnel_silence import BRIEF_PATIENCE_S, PATIENCE_S, Silence, Verdict
from wesher.common.host.peer_status import PeerStatus
from wesher.common.wire.endpoint import is_private
from wesher.warden.protocol import LEARNED

FIRST_PACKET_SPREAD_PER_PEER_S: Final = 0.005
"""What each peer adds to the longest random delay of a first packet, which spreads a thousand handshakes over 5 s. A
new tunnel gets that much longer for its handshake."""

MAX_HURRIED_TUNNELS: Final = 100
"""The most tunnels that are opened all at once, and whose handshakes are repeated early. More would only queue up at
the helper and the relays."""

FIRST_RETRY_DELAY_S: Final = 15.0
MAX_RETRY_DELAY_S: Final = 900.0
"""A better path that has failed is tried again after a delay that doubles, because a failed attempt interrupts the
tunnel. The delay starts over when gossip notices a change."""

PATH_REST_S: Final = 60.0
"""When all paths have failed, a tunnel waits this long on the first one, unless gossip notices a change."""


class Surroundings(NamedTuple):
    """What the rules need to know besides the tunnel itself.

    relays       the relays that may carry the tunnel
    overlay      the overlay addresses of all peers; an endpoint among them is a relay
    is_hidden    whether this node is hidden
    may_punch    whether an address and a port are acceptable for a punched path
    """

    relays: Relays
    overlay: Collection[Address]
    is_hidden: bool
    may_punch: Callable[[Address, int], bool]


@dataclass(slots=True)
class Tunnel:
    """The state of one tunnel.

    endpoint, port       what WireGuard uses, as far as is known
    session_relay        the relay that a punched path can return to without a new session
    is_punch_over        its punched path has been given up, and is to be left
    tried_paths          the paths tried since the last packet arrived
    retry_at             when it may try a better path again
    rests_until          when it may try its paths again, after all of them have failed
    leaves_at            when it gives up a path that can no longer be used
    is_reset             the helper has yet to reset its session
    has_moved_in_test    a test was still unanswered when the peer last changed the endpoint
    is_urgent            its handshake must start at once
    is_stale             its path and session date from before a suspend, or from another network
    idle_status          the last reading, if the same one again would change nothing
    """

    path: Path
    silence: Silence
    reach: Reach
    endpoint: Address | None = None
    port: int = 0
    session_relay: Address | None = None
    left_path: Path | None = None  # the path that it has left to try a better one
    is_punch_over: bool = False
    has_needed_tcp: bool = False  # the last path that worked was a carrier
    has_tried_tcp: bool = False  # in vain, since a direct path last worked
    tried_paths: set[Path] = field(default_factory=set)
    narrow: NarrowPaths = field(default_factory=NarrowPaths)
    retry_at: float = -inf
    retry_delay_s: float = FIRST_RETRY_DELAY_S
    rests_until: float = -inf
    leaves_at: float = inf
    is_reset: bool = False
    has_moved_in_test: bool = False
    is_urgent: bool = False
    is_stale: bool = False
    idle_status: PeerStatus | None = None

    @property
    def is_proven(self) -> bool:
        """Whether its path counts for more than what members say about the peer, which no owner has signed."""
        return self.reach.is_certified and self.silence.verdict is Verdict.WORKS

    @property
    def has_better_path(self) -> bool:
        """Whether the tunnel has a better path to move to. That is usually the address at which the peer answers
        gossip. While UDP seems blocked (`prefers_tcp`), it is a direct TCP connection instead."""
        if self.reach.prefers_tcp:
            return bool(self.path.relay_port)  # TCP is better only than a relay

        working = self.reach.working  # the address at which the peer answers gossip
        if working is None:
            return False

        # An address that drops full-sized packets is avoided. Only a tunnel over TCP would still be better off there.
        if working in self.narrow.list_avoided(self.endpoint) and not self.path.is_tcp:
            return False

        # A malicious member could name an address of its own as the peer's, forward gossip from there, and drop the
        # tunnel's packets. So a tunnel that works over plain UDP to a certified peer (`is_proven`) stays on its path,
        # unless `working` is a local address of the peer.
        is_local_address = working != self.reach.advertised and is_private(working)
        is_proven_over_plain_udp = self.is_proven and not self.path.relay_port and not self.path.is_tcp
        if is_proven_over_plain_udp and not is_local_address:
            return False

        # Between two of the peer's UDP addresses, the earlier one in `addresses` is better.
        addresses = self.reach.addresses
        is_udp_to_known_address = self.path.is_direct and self.path.first_hop in addresses
        if not is_udp_to_known_address:
            return True  # `working` beats a relay, TCP, and a punched, learned or outdated endpoint
        return addresses.index(working) < addresses.index(self.path.endpoint)

    @property
    def is_in_doubt(self) -> bool:
        """Whether the tunnel is silent, or a path has failed since the last packet arrived."""
        return bool(self.tried_paths) or self.silence.verdict is Verdict.SILENT

    @property
    def can_be_reset(self) -> bool:
        """Whether WireGuard uses the chosen endpoint. A reset would lose one that it has learned."""
        return self.endpoint == self.path.first_hop != LEARNED

    @property
    def needs_another_handshake(self) -> bool:
        return self.silence.is_handshake_stuck and self.can_be_reset

    @property
    def check_at(self) -> float:
        return min(self.silence.check_at, self.leaves_at, self.narrow.leaves_at)

    @property
    def has_timer(self) -> bool:
        """Whether time alone can make the tunnel due, or call for a reading."""
        has_failed = self.silence.verdict in (Verdict.SILENT, Verdict.TEST_FAILED)
        return has_failed or self.check_at < inf or self.has_better_path

    @property
    def has_inherited_carrier(self) -> bool:
        """Whether WireGuard still sends to a carrier that an earlier agent has opened."""
        return bool(self.reach.tcp_addresses) and self.endpoint == LOOPBACK and not self.path.is_tcp

    def is_due(self, now: float) -> bool:
        """Return whether it is time for another path or session."""
        return (
            self.silence.verdict is Verdict.TEST_FAILED
            or self.needs_another_handshake
            or now >= min(self.leaves_at, self.narrow.leaves_at)
            or self.needs_next_path(now)
            or self.needs_better_path(now)
        )

    def on_working(self) -> None:
        """Forget the failed paths, and reset the retry backoff if this is the best path."""
        self.tried_paths.clear()
        self.rests_until = -inf
        self.left_path = None
        self.is_stale = False

        self.has_needed_tcp = self.path.is_tcp
        if self.path.is_direct:
            self.has_tried_tcp = False

        if (self.reach.working is not None or self.path.is_tcp) and not self.has_better_path:
            self.retry_at = -inf
            self.retry_delay_s = FIRST_RETRY_DELAY_S

    def forget_network(self) -> None:
        """Mark the tunnel as stale, and discard what has failed so far."""
        self.is_stale = True
        self.has_tried_tcp = False
        self.left_path = None
        self.retry_at = -inf
        self.retry_delay_s = FIRST_RETRY_DELAY_S
        self.rests_until = -inf
        self.silence.stop()

    def needs_next_path(self, now: float) -> bool:
        return self.silence.verdict is Verdict.SILENT and self.reach.is_live and now >= self.rests_until

    def needs_better_path(self, now: float) -> bool:
        is_due = now >= self.retry_at or (self.reach.prefers_tcp and not self.has_tried_tcp)
        return self.has_better_path and is_due and not self.tried_paths

    def move(self, path: Path, *, is_reset: bool, patience_s: float = PATIENCE_S) -> None:
        """Switch to `path`. If that resets the session, a handshake is expected within `patience_s`."""
        self.path = path
        self.leaves_at = self.narrow.leaves_at = inf
        if path.is_tcp:
            self.has_tried_tcp = True

        if path != LEARNED_PATH:  # that one leaves WireGuard's endpoint alone, and a reset would lose it
            self.endpoint = path.first_hop
            self.is_reset = is_reset
        if self.is_reset:
            self.silence.restart(patience_s)

    def repeat_handshake(self) -> None:
        """Reset the session, without giving the path more time."""
        self.is_reset = self.is_urgent = True
        self.silence.on_reset()

    def hurry(self) -> None:
        """Start the first handshake without the usual pause, and repeat it soon if it goes unanswered."""
        self.is_urgent = True
        self.silence.allow_repeats()

    def postpone_retry(self, now: float) -> None:
        self.retry_at = now + self.retry_delay_s
        self.retry_delay_s = min(2 * self.retry_delay_s, MAX_RETRY_DELAY_S)

    def observe(self, status: PeerStatus, removed_relays: Collection[Address], now: float) -> bool:
        """Update the verdict and the endpoint from WireGuard's `status`. Return whether the peer must be sent a test
        packet. `removed_relays` are the overlay addresses of former peers, which lead nowhere as an endpoint."""
        self.narrow.expire(now)
        if self.endpoint != status.endpoint:  # the peer has moved the tunnel
            self.has_moved_in_test = self.silence.is_testing  # whether a test packet was unanswered at that moment
            self.narrow.leaves_at = inf  # cancel the move off the former endpoint, if that dropped full-sized packets

        needs_test = self.silence.observe(status.rx_bytes, status.tx_bytes, status.last_handshake, now)
        # Does WireGuard have nowhere to send? Testing `removed_relays` for emptiness only saves hashing the address.
        if status.endpoint is None or (removed_relays and status.endpoint in removed_relays):
            self.silence.on_no_endpoint(now)
        if self.silence.verdict is Verdict.WORKS:
            self.on_working()

        self.endpoint = status.endpoint
        self.port = status.port
        return needs_test


def create_tunnel(reach: Reach, around: Surroundings, silence: Silence, *, is_opener: bool) -> Tunnel:
    """Return a new tunnel on its first path, waiting for a handshake. The end that `is_opener` acts first."""
    path = choose_first_path(reach, around.relays, is_hidden=around.is_hidden, is_opener=is_opener)
    tunnel = Tunnel(path, silence, reach, endpoint=path.endpoint)

    first_packet_spread_s = floor(FIRST_PACKET_SPREAD_PER_PEER_S * len(around.overlay))
    tunnel.silence.restart(PATIENCE_S + first_packet_spread_s)
    if reach.is_live:
        _hurry_if_sole_opener(tunnel, around)
    return tunnel


def is_settled(tunnel: Tunnel, around: Surroundings) -> bool:
    """Return whether `update_tunnel` would do nothing, as long as the tunnel isn't due and gossip has no news. **A new
    rule there needs a line here, or in `Tunnel.is_due`.** A tunnel that is punched or runs over TCP never counts as
    settled, because it also depends on what happens elsewhere."""
    return not (
        tunnel.is_reset
        or tunnel.is_stale
        or tunnel.path.nat_port
        or tunnel.path.is_tcp
        or tunnel.leaves_at < inf
        or tunnel.has_inherited_carrier
        or _has_peer_punched(tunnel, around)
        or _find_actual_path(tunnel, around) != (tunnel.path, True)  # it has moved, or its path is unusable
    )


def update_tunnel(tunnel: Tunnel, reach: Reach, around: Surroundings, delay_s: float, now: float) -> None:
    """Apply all the rules to a tunnel. A stale tunnel and one on a punched path are special cases. Any other first
    follows the peer, if the peer has moved it, and then gets another path or session if one is due.

    `reach` is what gossip knows now, and `delay_s` how long this end waits for the peer to act first, so that their
    handshakes don't cross."""
    # Compare `reach` with the former one. Gossip has news if the peer has become live, or if the address at which the
    # live peer answers (`working`) has changed or is gone.
    is_peer_back = reach.is_live and not tunnel.reach.is_live
    has_news = is_peer_back or (reach.is_live and reach.working != tunnel.reach.working)
    tunnel.reach = reach
    if has_news:
        _restart_retries(tunnel, delay_s, now)

    # A tunnel is stale after a suspend or a change of network. Open it anew as soon as there is a path for it.
    if tunnel.is_stale and list_paths(reach, around.relays):
        _start_over(tunnel, around)
        tunnel.is_stale = False
        tunnel.hurry()
        return

    _adopt_foreign_path(tunnel, around)  # one that an earlier agent or the peer has set up

    # A path that was punched through the NATs has rules of its own, until WireGuard sends to a relay again. Only a
    # punched path has a `nat_port`, and only a relay is reached at an overlay address.
    is_on_punched_path = tunnel.path.nat_port and tunnel.endpoint not in around.overlay
    if is_on_punched_path:
        _keep_or_leave_punched_path(tunnel, around.relays, now, is_hidden=around.is_hidden)
        return

    # `_follow_peer` may change `tunnel.path`, but the verdict (working or silent) is still about the former path.
    watched_path = tunnel.path
    _follow_peer(tunnel, around, delay_s, now, has_news=has_news)

    # A tunnel that has been failing starts over if gossip has good news about the peer.
    is_back_or_at_new_address = is_peer_back or (has_news and reach.working is not None)
    if tunnel.is_in_doubt and is_back_or_at_new_address:
        _start_over(tunnel, around)
    else:
        _change_path_or_session_if_due(tunnel, watched_path, around, now)

    if is_peer_back and tunnel.silence.verdict is Verdict.UNKNOWN:  # the tunnel has yet to get a reply
        _reopen_to_returned_peer(tunnel, around, delay_s)


def _restart_retries(tunnel: Tunnel, delay_s: float, now: float) -> None:
    """Let the tunnel try its paths again, because gossip has news. A relayed one still gives the peer `delay_s`."""
    tunnel.retry_at = now + delay_s if tunnel.path.relay_port else -inf
    tunnel.retry_delay_s = FIRST_RETRY_DELAY_S
    tunnel.rests_until = -inf


def _change_path_or_session_if_due(tunnel: Tunnel, watched_path: Path, around: Surroundings, now: float) -> None:
    """Take the first step that is due, if any. `watched_path` is the path that the tunnel's verdict is about."""
    if tunnel.needs_next_path(now):
        _try_next_path(tunnel, watched_path, around.relays, now)
    elif tunnel.needs_better_path(now):
        _move_to_better_path(tunnel, now)
    elif now >= tunnel.leaves_at:
        _leave_unusable_path(tunnel, around)
    elif tunnel.silence.verdict is Verdict.TEST_FAILED:
        _reset_after_failed_test(tunnel)
    elif tunnel.needs_another_handshake:
        tunnel.repeat_handshake()


def _reopen_to_returned_peer(tunnel: Tunnel, around: Surroundings, delay_s: float) -> None:
    """Speed up the handshake with a peer that has just become live, unless it is hidden and gets to act first."""
    if not tunnel.reach.advertised and delay_s:
        return
    if around.is_hidden and around.relays and not tunnel.path.relay_port:
        reopen_if_waiting(tunnel, around)
    _hurry_if_sole_opener(tunnel, around)


def leave_narrow_path(tunnel: Tunnel, relays: Relays, now: float, *, is_hidden: bool) -> None:
    """Move a tunnel whose path drops full-sized packets to one that may be wider, if there is one. Between a public and
    a hidden node, that is left to the hidden one, because only it has addresses to try. `is_hidden` is about this node,
    and the peer is hidden if it advertises no address."""
    tunnel.narrow.leaves_at = inf  # stop the timer that has led to this call
    reach = tunnel.reach
    current = tunnel.endpoint
    if current is None or tunnel.is_in_doubt:
        return
    if reach.advertised is None and not is_hidden:  # the peer is hidden and this node is public
        return

    # Other nodes' relayed tunnels may run through a tunnel between two public nodes. They are cut off whenever that
    # tunnel itself tries a relay. To make this rare, `is_patient` has it search for a wider path less often.
    may_carry_others = not is_hidden and reach.advertised is not None
    path_by_endpoint = _find_alternative_paths(reach, relays)
    best_endpoint = tunnel.narrow.choose(current, path_by_endpoint, now, is_patient=may_carry_others)
    if best_endpoint == current:
        return

    path = path_by_endpoint[best_endpoint]
    is_likely_to_work = path.relay_port or best_endpoint == reach.working
    tunnel.left_path = tunnel.path
    tunnel.move(path, is_reset=True, patience_s=PATIENCE_S if is_likely_to_work else BRIEF_PATIENCE_S)


def _find_alternative_paths(reach: Reach, relays: Relays) -> dict[Address, Path]:
    """Return the paths that a narrow tunnel may try, by endpoint: first the direct ones, and then the relayed ones."""
    paths = {}
    if reach.working is not None:
        # Gossip only tries the addresses that rank above the working one, so those below it are worth a handshake.
        working_rank = reach.addresses.index(reach.working)
        for address in reach.addresses[working_rank:]:
            paths[address] = Path(address)

    for path in list_paths(reach, relays):
        if path.relay_port:
            paths[path.endpoint] = path
    return paths


def reopen_if_waiting(tunnel: Tunnel, around: Surroundings) -> bool:
    """Start another handshake if the tunnel is still waiting for one with a hidden peer, and return whether it was.

    Call this once a carrier or a relay is up. The first handshake may have been lost without it, and WireGuard would
    take 5 s to repeat it."""
    is_waiting = tunnel.silence.is_awaiting_handshake and tunnel.reach.needs_traversal
    if not is_waiting or tunnel.path.nat_port:
        return False
    path = choose_first_path(tunnel.reach, around.relays, is_hidden=True, is_opener=True)
    tunnel.move(path, is_reset=True)
    return True


def _hurry_if_sole_opener(tunnel: Tunnel, around: Surroundings) -> None:
    """Start the handshake at once if the peer won't start one that could cross it.

    That is so if this node is hidden: a public peer has nowhere to send a handshake of its own, and a hidden one leaves
    the relay to this end. Call this once the peer is live, since it may not know this node before that."""
    is_sole_opener = around.is_hidden and (tunnel.path.relay_port or tunnel.reach.advertised)
    if is_sole_opener and not tunnel.reach.is_go_node and len(around.overlay) <= MAX_HURRIED_TUNNELS:
        tunnel.hurry()


def _adopt_foreign_path(tunnel: Tunnel, around: Surroundings) -> None:
    """Take over a carrier or a punched path that WireGuard uses although this agent hasn't chosen it."""
    if tunnel.has_inherited_carrier:
        tunnel.move(Path(tunnel.reach.tcp_addresses[0], is_tcp=True), is_reset=False)
        tunnel.has_needed_tcp = True
        tunnel.silence.doubt()

    if tunnel.endpoint is not None and _has_peer_punched(tunnel, around):
        tunnel.session_relay = None
        tunnel.move(Path(tunnel.endpoint, nat_port=tunnel.port), is_reset=False)


def _has_peer_punched(tunnel: Tunnel, around: Surroundings) -> bool:
    """Return whether this hidden node's WireGuard has a hidden peer at a public endpoint that is new to us: from an
    earlier agent, or because the peer's probes got through after this end had given up."""
    endpoint = tunnel.endpoint
    reach = tunnel.reach
    if not around.is_hidden or endpoint is None or tunnel.is_reset:
        return False
    is_news = reach.needs_traversal and not tunnel.path.nat_port and endpoint not in reach.addresses
    return is_news and around.may_punch(endpoint, tunnel.port)


def _keep_or_leave_punched_path(tunnel: Tunnel, relays: Relays, now: float, *, is_hidden: bool) -> None:
    """Keep a path that was punched through the NATs, or leave it for one of three reasons: there is a better path,
    `Paths.end_punch` has given the punched path up, or this node no longer needs it."""
    is_given_up = tunnel.is_punch_over
    tunnel.is_punch_over = False

    # A punched path is watched elsewhere (traversal/liveness.py), so silence doesn't count against it here.
    tunnel.tried_paths.clear()
    tunnel.rests_until = -inf
    if tunnel.silence.verdict is not Verdict.WORKS:
        tunnel.silence.stop()

    # The relay that has carried the current session, if it is still there, can take the tunnel back without a reset.
    former_relay_path = relays.find_path(tunnel.session_relay)

    # Only a hidden node needs a punched path, in two cases. Either gossip offers no direct path (`needs_traversal`), or
    # the punched path works to a certified peer (`is_proven`), whereas the direct path in gossip may be forged.
    is_needed = is_hidden and (tunnel.reach.needs_traversal or tunnel.is_proven)

    if tunnel.has_better_path:
        _move_to_better_path(tunnel, now)
    elif is_given_up and former_relay_path is not None:
        tunnel.move(former_relay_path, is_reset=tunnel.is_reset)  # no new reset, but a pending one stands
    elif (is_given_up and relays) or not is_needed:
        # Another relay can take over, or the punched path isn't needed. Choose a path as for a new tunnel.
        path = choose_first_path(tunnel.reach, relays, is_hidden=is_hidden, is_opener=True)
        tunnel.move(path, is_reset=True)
    elif is_given_up and tunnel.session_relay is not None:
        # There is no relay left to move to. The session is still the one that went through a relay, so the punched
        # endpoint has never answered, and may be a stranger's. Drop it, and wait to learn an endpoint from the peer.
        tunnel.path = LEARNED_PATH
        tunnel.endpoint = None
        tunnel.is_reset = True
    # Otherwise the tunnel stays, even on a path that was given up: that path has worked, and no relay is left.


def _follow_peer(tunnel: Tunnel, around: Surroundings, delay_s: float, now: float, *, has_news: bool) -> None:
    """Record the path that WireGuard really uses, and when to leave that path if it is unusable. If the peer has moved
    the tunnel from a direct path to a relay, also postpone the next try of the direct path."""
    was_direct = tunnel.path.is_direct
    tunnel.is_punch_over = False  # the tunnel is on no punched path, so there is none to leave
    tunnel.path, is_usable = _find_actual_path(tunnel, around)

    if is_usable:
        tunnel.leaves_at = inf
    else:
        # An unusable path to an overlay address means that the relay is gone. Both ends hear of that at the same
        # moment, so one of them waits for `delay_s` to let the other act first.
        is_relay_gone = tunnel.endpoint in around.overlay
        leaves_at = now + delay_s if is_relay_gone else now
        tunnel.leaves_at = min(tunnel.leaves_at, leaves_at)

    # A peer that moves to a relay has usually found the direct path dead, so this node waits before trying that path.
    # There are two exceptions. One is that gossip has news about the peer. The other is that this node is hidden, and
    # the peer has moved while this node's test packet was unanswered. The peer may then only have restarted and lost
    # this node's endpoint, and no handshake has tried the direct path since.
    is_direct_path_untried = around.is_hidden and tunnel.has_moved_in_test
    has_moved_to_relay = was_direct and tunnel.path.relay_port
    if has_moved_to_relay and not has_news and not is_direct_path_untried:
        tunnel.postpone_retry(now)


def _find_actual_path(tunnel: Tunnel, around: Surroundings) -> tuple[Path, bool]:
    """Return the path that WireGuard really uses, and whether the tunnel may stay on it. That path differs from
    `tunnel.path`, the one on record, if the peer has moved the tunnel."""
    endpoint = tunnel.endpoint  # where WireGuard sends
    recorded_path = tunnel.path
    reach = tunnel.reach

    # Case 1: WireGuard sends to a relay. That is either a peer's overlay address, or the relay on record, which may
    # have ceased to be a peer.
    sends_to_relay = endpoint in around.overlay or (recorded_path.relay_port and endpoint == recorded_path.endpoint)
    if sends_to_relay:
        relayed_path = around.relays.find_path(endpoint)
        if relayed_path is None:  # that relay can't carry the tunnel
            return LEARNED_PATH, False
        return relayed_path, True

    # Case 2: the tunnel is still on its carrier, the TCP connection that WireGuard reaches on loopback. It may stay if
    # it works to a certified peer (`is_proven`), or if gossip still lists the address.
    if recorded_path.is_tcp and endpoint in (LOOPBACK, None):
        is_usable = tunnel.is_proven or recorded_path.endpoint in reach.tcp_addresses
        return recorded_path, is_usable

    # Case 3: WireGuard sends straight to the peer (if anywhere), although no direct UDP path is on record. So WireGuard
    # has learned its endpoint from the peer's packets.
    is_endpoint_learned = recorded_path.is_tcp or not recorded_path.is_direct
    if is_endpoint_learned:
        # Keep the endpoint if the peer is hidden and so advertises no address to try instead, or if the tunnel works.
        is_usable = reach.advertised is None or tunnel.silence.verdict is Verdict.WORKS
        if endpoint is not None and endpoint in (reach.working, reach.advertised):
            return Path(endpoint), is_usable  # gossip knows this address too, so it counts as a direct path
        return LEARNED_PATH, is_usable

    # Case 4: the tunnel is on the direct UDP path on record.
    is_usable = tunnel.is_proven or recorded_path.endpoint in reach.addresses
    return recorded_path, is_usable


def _start_over(tunnel: Tunnel, around: Surroundings) -> None:
    """Treat the tunnel as new, because it is stale, or gossip hears from the peer again."""
    tunnel.tried_paths.clear()
    tunnel.silence.stop()
    path = choose_first_path(tunnel.reach, around.relays, is_hidden=around.is_hidden, is_opener=True)
    carriers = _list_favoured_carriers(tunnel)
    if carriers:
        path = carriers[0]
    tunnel.move(path, is_reset=True)


def _try_next_path(tunnel: Tunnel, silent_path: Path, relays: Relays, now: float) -> None:
    """Move a tunnel from `silent_path` to the next untried path. If all have failed, wait on the first one.

    `silent_path` is the same as `tunnel.path`, unless the peer has just moved the tunnel."""
    # If a direct path is the first to fail, don't return to it soon.
    is_first_failure = not tunnel.tried_paths
    if tunnel.path.is_direct and is_first_failure:
        tunnel.postpone_retry(now)
    tunnel.tried_paths.add(silent_path)

    paths = _list_fallback_paths(tunnel, silent_path, relays)
    untried_paths = [path for path in paths if path not in tunnel.tried_paths]
    if untried_paths:
        tunnel.move(untried_paths[0], is_reset=True)
        # Mark the new path as tried now, and not only when it falls silent. A handshake from the peer may move
        # WireGuard to another path before then, and the new path would never be marked.
        tunnel.tried_paths.add(tunnel.path)
        return

    _wait_on_first_path(tunnel, paths, relays, now)


def _wait_on_first_path(tunnel: Tunnel, paths: list[Path], relays: Relays, now: float) -> None:
    """Return to the first of the `paths`, all of which have failed, and wait there before trying them all again."""
    if paths:
        tunnel.move(paths[0], is_reset=True)
    tunnel.tried_paths.clear()

    # Gossip ends the wait early if UDP works again. It can't notice a new network that lets out only TCP, though, so
    # the wait is short if TCP may be the only option.
    may_need_tcp = tunnel.reach.tcp_addresses and tunnel.reach.working is None and not relays
    rest_s = PATIENCE_S if may_need_tcp else PATH_REST_S
    tunnel.rests_until = now + rest_s
    tunnel.silence.give_up()


def _list_fallback_paths(tunnel: Tunnel, silent_path: Path, relays: Relays) -> list[Path]:
    """Return all the paths of a tunnel that has fallen silent on `silent_path`, in the order in which to try them."""
    # If the tunnel has left a relay to try a better path, that relay is preferred. A nearer one that has already failed
    # this peer would only prolong the interruption.
    paths = list_paths(tunnel.reach, relays, favourite_relay=tunnel.left_path)
    if tunnel.reach.is_go_node and tunnel.endpoint != tunnel.path.endpoint:
        paths = []  # the peer is behind NAT, and the endpoint that WireGuard has learned is the only one there is
    paths = [*_list_favoured_carriers(tunnel), *paths]

    # If TCP has fallen silent, direct UDP has failed before it. So go back to the path that the tunnel left, if any.
    if silent_path.is_tcp:
        paths.sort(key=lambda path: path != tunnel.left_path)
    return paths


def _move_to_better_path(tunnel: Tunnel, now: float) -> None:
    """Move to the better path that `has_better_path` has found, and have it tested. In case it fails, also postpone the
    next such move."""
    working_address = tunnel.reach.working
    # Without a working address, the peer doesn't answer over UDP, so the better path is a TCP connection.
    better_path = list_carriers(tunnel.reach)[0] if working_address is None else Path(working_address)

    was_indirect = bool(tunnel.path.relay_port) or tunnel.path.is_tcp
    was_working = tunnel.silence.verdict is Verdict.WORKS

    tunnel.postpone_retry(now)
    tunnel.left_path = tunnel.path  # to fall back on if the better path fails
    if was_indirect:
        tunnel.tried_paths.add(better_path)  # keeps the tunnel in doubt until a reply arrives

    # A working direct session is kept. One through a relay or a carrier is reset, because a late packet from there
    # would pull WireGuard back.
    is_reset = was_indirect or not was_working
    patience_s = BRIEF_PATIENCE_S if was_working else PATIENCE_S
    tunnel.move(better_path, is_reset=is_reset, patience_s=patience_s)
    tunnel.silence.doubt()


def _leave_unusable_path(tunnel: Tunnel, around: Surroundings) -> None:
    """Move to the first path, because the current one's relay or address is gone."""
    path = choose_best_path(tunnel.reach, around.relays)
    was_relayed = tunnel.endpoint in around.overlay

    # A public node lets a peer that has no address to try open the tunnel, unless they already needed a relay.
    if not (path.is_direct or around.is_hidden or was_relayed):
        path = LEARNED_PATH
    tunnel.move(path, is_reset=not path.is_direct or was_relayed)


def _reset_after_failed_test(tunnel: Tunnel) -> None:
    """Give the path one more chance with a new session, since the peer may only have lost the old one."""
    is_likely_to_work = tunnel.path.relay_port or tunnel.path.is_tcp or tunnel.path.endpoint == tunnel.reach.working
    tunnel.silence.stop()
    tunnel.move(tunnel.path, is_reset=True, patience_s=PATIENCE_S if is_likely_to_work else BRIEF_PATIENCE_S)


def _list_favoured_carriers(tunnel: Tunnel) -> list[Path]:
    """Return the paths over TCP if they are to come first, because nothing suggests that UDP works again."""
    is_udp_untried = tunnel.reach.working is not None and Path(tunnel.reach.working) not in tunnel.tried_paths
    if tunnel.has_needed_tcp and not is_udp_untried:
        return list_carriers(tunnel.reach)
    return []
