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

from privhelper.addressing import Address
from privhelper.protocol import LEARNED
from privhelper.rules import LOOPBACK
from wesher.agent.mesh.paths.mtu import NarrowPaths
from wesher.agent.mesh.paths.order import (
    LEARNED_PATH,
    Path,
    Reach,
    Relays,
    choose_first_path,
    list_carriers,
    list_paths,
)
from wesher.agent.mesh.paths.tunnel_silence import BRIEF_PATIENCE_S, PATIENCE_S, Silence, Verdict
from wesher.common.host.peer_status import PeerStatus
from wesher.common.wire.endpoint import is_private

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

    relays       those that may carry it
    overlay      the overlay addresses of all peers; an endpoint among them is a relay
    is_hidden    whether this node is
    may_punch    whether an address and a port are acceptable for a punched path
    """

    relays: Relays
    overlay: Collection[Address]
    is_hidden: bool
    may_punch: Callable[[Address, int], bool]


@dataclass(slots=True)
class Tunnel:
    """`endpoint` and `port` are what WireGuard uses, as far as is known. `failed` has the paths tried since the last
    packet arrived. `leaves_at` is when it gives up a path that can no longer be used. `session_relay` is the relay that
    a punched path can return to without a new session. `has_moved_in_test` means that a test was still unanswered when
    the peer last changed the endpoint. `is_urgent` marks a handshake that must start at once.
    `is_stale` means that the path and the session date from before a suspend or another network.
    `idle_status` is the last reading, if the same one again would change nothing."""

    path: Path
    silence: Silence
    reach: Reach
    endpoint: Address | None = None
    port: int = 0
    session_relay: Address | None = None
    left_path: Path | None = None  # while it tries a better one
    is_punch_over: bool = False
    has_needed_tcp: bool = False  # the last path that worked was a carrier
    has_tried_tcp: bool = False  # in vain, since a direct path last worked
    failed: set[Path] = field(default_factory=set)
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
        """Whether the peer answers gossip at an address that is preferable to the current path, or a carrier is."""
        if self.reach.prefers_tcp:
            return bool(self.path.relay_port)
        working, addresses = self.reach.working, list(self.reach.addresses)
        if working is None or (working in self.narrow.list_avoided(self.endpoint) and not self.path.is_tcp):
            return False
        is_local = working != self.reach.advertised and is_private(working)
        if self.is_proven and not (is_local or self.path.relay_port or self.path.is_tcp):
            return False  # a liar can have his own address pass gossip on, and nothing else
        is_ranked = self.path.is_direct and self.path.first_hop in addresses
        return not is_ranked or addresses.index(working) < addresses.index(self.path.endpoint)

    @property
    def is_in_doubt(self) -> bool:
        """Whether the tunnel is silent, or a path has failed since the last packet arrived."""
        return bool(self.failed) or self.silence.verdict is Verdict.SILENT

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
        self.failed.clear()
        self.rests_until, self.left_path, self.has_needed_tcp = -inf, None, self.path.is_tcp
        self.is_stale = False
        self.has_tried_tcp &= not self.path.is_direct
        if (self.reach.working is not None or self.path.is_tcp) and not self.has_better_path:
            self.retry_at, self.retry_delay_s = -inf, FIRST_RETRY_DELAY_S

    def forget_network(self) -> None:
        """Mark the tunnel as stale, and discard what has failed so far."""
        self.is_stale, self.has_tried_tcp, self.left_path = True, False, None
        self.retry_at, self.retry_delay_s, self.rests_until = -inf, FIRST_RETRY_DELAY_S, -inf
        self.silence.stop()

    def needs_next_path(self, now: float) -> bool:
        return self.silence.verdict is Verdict.SILENT and self.reach.is_live and now >= self.rests_until

    def needs_better_path(self, now: float) -> bool:
        is_due = now >= self.retry_at or (self.reach.prefers_tcp and not self.has_tried_tcp)
        return self.has_better_path and is_due and not self.failed

    def move(self, path: Path, *, is_reset: bool, patience_s: float = PATIENCE_S) -> None:
        """Switch to `path`. If that resets the session, a handshake is expected within `patience_s`."""
        self.path, self.leaves_at, self.narrow.leaves_at = path, inf, inf
        self.has_tried_tcp |= path.is_tcp
        if path != LEARNED_PATH:  # which leaves WireGuard's endpoint alone, while a reset would lose it
            self.endpoint, self.is_reset = path.first_hop, is_reset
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
        """Update the verdict and the endpoint from a reading. Return whether the peer must be sent a test packet."""
        self.narrow.expire(now)
        if self.endpoint != status.endpoint:
            self.has_moved_in_test, self.narrow.leaves_at = self.silence.is_testing, inf
        needs_test = self.silence.observe(status.rx_bytes, status.tx_bytes, status.last_handshake, now)
        if status.endpoint is None or (removed_relays and status.endpoint in removed_relays):
            self.silence.on_no_endpoint(now)
        if self.silence.verdict is Verdict.WORKS:
            self.on_working()
        self.endpoint, self.port = status.endpoint, status.port
        return needs_test


def create_tunnel(reach: Reach, around: Surroundings, silence: Silence, *, is_opener: bool) -> Tunnel:
    """The end that `is_opener` acts first."""
    path = choose_first_path(reach, around.relays, is_hidden=around.is_hidden, is_opener=is_opener)
    tunnel = Tunnel(path, silence, reach, path.endpoint)
    tunnel.silence.restart(PATIENCE_S + floor(FIRST_PACKET_SPREAD_PER_PEER_S * len(around.overlay)))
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
        or _find_actual_path(tunnel, around) != (tunnel.path, True)
    )


def update_tunnel(tunnel: Tunnel, reach: Reach, around: Surroundings, delay_s: float, now: float) -> None:
    """Follow any move by the peer, and then switch paths or reset the session if the tunnel is silent, fails a test, or
    has a better path or none."""
    has_news = reach.is_live and (reach.working, reach.is_live) != (tunnel.reach.working, tunnel.reach.is_live)
    is_back = reach.is_live and not tunnel.reach.is_live
    tunnel.reach = reach
    if has_news:
        tunnel.retry_at = now + delay_s if tunnel.path.relay_port else -inf
        tunnel.retry_delay_s, tunnel.rests_until = FIRST_RETRY_DELAY_S, -inf
    if tunnel.is_stale and list_paths(reach, around.relays):
        _start_over(tunnel, around)
        tunnel.is_stale = False
        tunnel.hurry()
        return
    _adopt_foreign_path(tunnel, around)
    if tunnel.path.nat_port and tunnel.endpoint not in around.overlay:
        _keep_or_leave_punched_path(tunnel, around.relays, now, is_hidden=around.is_hidden)
        return
    watched = tunnel.path  # the verdict is about this path, even if the peer has just moved the tunnel
    _follow_peer(tunnel, around, delay_s, now, has_news=has_news)

    if tunnel.is_in_doubt and (is_back or (has_news and reach.working is not None)):
        _start_over(tunnel, around)
    elif tunnel.needs_next_path(now):
        _try_next_path(tunnel, watched, around.relays, now)
    elif tunnel.needs_better_path(now):
        _move_to_better_path(tunnel, now)
    elif now >= tunnel.leaves_at:
        _leave_unusable_path(tunnel, around)
    elif tunnel.silence.verdict is Verdict.TEST_FAILED:
        _reset_after_failed_test(tunnel)
    elif tunnel.needs_another_handshake:
        tunnel.repeat_handshake()
    if is_back and tunnel.silence.verdict is Verdict.UNKNOWN and (reach.advertised or not delay_s):
        if around.is_hidden and around.relays and not tunnel.path.relay_port:
            reopen_if_waiting(tunnel, around)
        _hurry_if_sole_opener(tunnel, around)


def leave_narrow_path(tunnel: Tunnel, relays: Relays, now: float, *, is_hidden: bool) -> None:
    """Move to a path that may be wider, if there is one. Gossip only tries the addresses that rank above the working
    one, so those below it are worth a handshake. Of a public and a hidden node, only the latter has any to try."""
    reach, current, tunnel.narrow.leaves_at = tunnel.reach, tunnel.endpoint, inf
    if current is None or tunnel.is_in_doubt or (reach.advertised is None and not is_hidden):
        return
    addresses = [] if reach.working is None else reach.addresses[reach.addresses.index(reach.working) :]
    relayed = [path for path in list_paths(reach, relays) if path.relay_port]
    paths = {path.endpoint: path for path in (*map(Path, addresses), *relayed)}
    # While a tunnel between public nodes tries a relay, it fails all the nodes that are relayed through it.
    may_carry_others = not is_hidden and reach.advertised is not None
    if (best := tunnel.narrow.choose(current, paths, now, is_patient=may_carry_others)) != current:
        is_likely = paths[best].relay_port or best == reach.working
        tunnel.left_path = tunnel.path
        tunnel.move(paths[best], is_reset=True, patience_s=PATIENCE_S if is_likely else BRIEF_PATIENCE_S)


def reopen_if_waiting(tunnel: Tunnel, around: Surroundings) -> bool:
    """Call this once a carrier or a relay is up. A handshake with a hidden peer may have been lost without it, and
    WireGuard would take 5 s to repeat it, so start another. Return whether this was such a tunnel."""
    if not (tunnel.silence.is_awaiting_handshake and tunnel.reach.needs_traversal) or tunnel.path.nat_port:
        return False
    tunnel.move(choose_first_path(tunnel.reach, around.relays, is_hidden=True, is_opener=True), is_reset=True)
    return True


def _hurry_if_sole_opener(tunnel: Tunnel, around: Surroundings) -> None:
    """If this node is hidden, a public peer has nowhere to send a handshake of its own, and a hidden one leaves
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
    endpoint, reach = tunnel.endpoint, tunnel.reach
    if not around.is_hidden or endpoint is None or tunnel.is_reset:
        return False
    is_news = reach.needs_traversal and not tunnel.path.nat_port and endpoint not in reach.addresses
    return is_news and around.may_punch(endpoint, tunnel.port)


def _keep_or_leave_punched_path(tunnel: Tunnel, relays: Relays, now: float, *, is_hidden: bool) -> None:
    """Keep the path unless it is given up or no longer needed. Without a relay, one that has worked is still the best
    hope, but an endpoint that has never answered may be a stranger's."""
    is_over, tunnel.is_punch_over = tunnel.is_punch_over, False
    tunnel.failed.clear()
    tunnel.rests_until = -inf
    if tunnel.silence.verdict is not Verdict.WORKS:
        tunnel.silence.stop()
    former = relays.find_path(tunnel.session_relay)
    if tunnel.has_better_path:
        _move_to_better_path(tunnel, now)
    elif is_over and former is not None:
        tunnel.move(former, is_reset=tunnel.is_reset)
    elif (is_over and relays) or not (is_hidden and (tunnel.reach.needs_traversal or tunnel.is_proven)):
        tunnel.move(choose_first_path(tunnel.reach, relays, is_hidden=is_hidden, is_opener=True), is_reset=True)
    elif is_over and tunnel.session_relay is not None:
        tunnel.path, tunnel.endpoint, tunnel.is_reset = LEARNED_PATH, None, True


def _follow_peer(tunnel: Tunnel, around: Surroundings, delay_s: float, now: float, *, has_news: bool) -> None:
    """Record the path that WireGuard really uses, and when to leave it if it can't be kept."""
    was_direct, tunnel.is_punch_over = tunnel.path.is_direct, False
    tunnel.path, is_usable = _find_actual_path(tunnel, around)
    if is_usable:
        tunnel.leaves_at = inf
    else:  # both ends hear of a relay's death at the same moment
        tunnel.leaves_at = min(tunnel.leaves_at, now + delay_s if tunnel.endpoint in around.overlay else now)
    # A peer that moves to a relay has found the direct path dead, unless it has restarted and lost the endpoint of this
    # hidden node. The handshake that would have followed the test tells the two apart.
    is_untried = around.is_hidden and tunnel.has_moved_in_test
    if was_direct and tunnel.path.relay_port and not has_news and not is_untried:
        tunnel.postpone_retry(now)


def _find_actual_path(tunnel: Tunnel, around: Surroundings) -> tuple[Path, bool]:
    """Return the path to which the peer may have moved the tunnel, and whether it can still be used."""
    endpoint, path, reach = tunnel.endpoint, tunnel.path, tunnel.reach
    if endpoint in around.overlay or (path.relay_port and endpoint == path.endpoint):
        relayed = around.relays.find_path(endpoint)
        return relayed or LEARNED_PATH, relayed is not None
    if path.is_tcp and endpoint in (LOOPBACK, None):
        return path, tunnel.is_proven or path.endpoint in reach.tcp_addresses
    if path.is_tcp or not path.is_direct:
        is_known = endpoint in (reach.working, reach.advertised)
        path = Path(endpoint) if endpoint is not None and is_known else LEARNED_PATH
        return path, reach.advertised is None or tunnel.silence.verdict is Verdict.WORKS
    return path, tunnel.is_proven or path.endpoint in reach.addresses


def _start_over(tunnel: Tunnel, around: Surroundings) -> None:
    """Treat the tunnel as new, because it is stale, or gossip hears from the peer again."""
    tunnel.failed.clear()
    tunnel.silence.stop()
    path = choose_first_path(tunnel.reach, around.relays, is_hidden=around.is_hidden, is_opener=True)
    tunnel.move(next(iter(_list_favoured_carriers(tunnel)), path), is_reset=True)


def _try_next_path(tunnel: Tunnel, silent: Path, relays: Relays, now: float) -> None:
    """Move a tunnel off the `silent` path. When all have failed, wait on the first one before starting over."""
    # After a vain retry, a nearer relay that has already failed this peer would only prolong the interruption.
    paths = list_paths(tunnel.reach, relays, tunnel.left_path)
    if tunnel.reach.is_go_node and tunnel.endpoint != tunnel.path.endpoint:
        paths = []  # it is behind NAT, and the endpoint that WireGuard has learned is the only one there is
    if tunnel.path.is_direct and not tunnel.failed:
        tunnel.postpone_retry(now)
    tunnel.failed.add(silent)
    paths[:0] = _list_favoured_carriers(tunnel)
    if silent.is_tcp:  # in the same way, UDP has failed already
        paths.sort(key=lambda path: path != tunnel.left_path)
    untried = [path for path in paths if path not in tunnel.failed]
    if paths:
        tunnel.move((untried or paths)[0], is_reset=True)
        tunnel.failed.add(tunnel.path)  # already now, since a handshake from the peer may pull WireGuard off this path
    if not untried:
        tunnel.failed.clear()
        # Gossip would notice that UDP works again, but not that a new network lets out only TCP.
        may_need_tcp = tunnel.reach.tcp_addresses and tunnel.reach.working is None and not relays
        tunnel.rests_until = now + (PATIENCE_S if may_need_tcp else PATH_REST_S)
        tunnel.silence.give_up()


def _move_to_better_path(tunnel: Tunnel, now: float) -> None:
    """Move to the path of `has_better_path`, test it, and back off the next attempt. A working direct session is kept,
    but one through a relay or a carrier is reset, because a late packet would pull WireGuard back."""
    working, is_indirect = tunnel.reach.working, bool(tunnel.path.relay_port) or tunnel.path.is_tcp
    path = list_carriers(tunnel.reach)[0] if working is None else Path(working)
    works = tunnel.silence.verdict is Verdict.WORKS
    tunnel.postpone_retry(now)
    tunnel.left_path = tunnel.path
    if is_indirect:
        tunnel.failed.add(path)  # until it has proven otherwise
    tunnel.move(path, is_reset=is_indirect or not works, patience_s=BRIEF_PATIENCE_S if works else PATIENCE_S)
    tunnel.silence.doubt()


def _leave_unusable_path(tunnel: Tunnel, around: Surroundings) -> None:
    """Move to the first path, because the current one's relay or address is gone."""
    path = next(iter(list_paths(tunnel.reach, around.relays)), LEARNED_PATH)
    was_relayed = tunnel.endpoint in around.overlay
    # A public node lets a peer that has no address to try open the tunnel, unless they already needed a relay.
    if not (path.is_direct or around.is_hidden or was_relayed):
        path = LEARNED_PATH
    tunnel.move(path, is_reset=not path.is_direct or was_relayed)


def _reset_after_failed_test(tunnel: Tunnel) -> None:
    """Give the path one more chance with a new session, since the peer may only have lost the old one."""
    is_likely = tunnel.path.relay_port or tunnel.path.is_tcp or tunnel.path.endpoint == tunnel.reach.working
    tunnel.silence.stop()
    tunnel.move(tunnel.path, is_reset=True, patience_s=PATIENCE_S if is_likely else BRIEF_PATIENCE_S)


def _list_favoured_carriers(tunnel: Tunnel) -> list[Path]:
    """Return the paths over TCP if they are to come first, because nothing suggests that UDP works again."""
    is_udp_untried = tunnel.reach.working is not None and Path(tunnel.reach.working) not in tunnel.failed
    return list_carriers(tunnel.reach) if tunnel.has_needed_tcp and not is_udp_untried else []
