"""A hidden node's part in NAT traversal. mesh/traversal/ describes the procedure and has its rules.

Each hidden peer has at most one task at a time, which either makes an attempt or watches the direct path. The tasks
don't decide whether such a path exists: paths/selection.py does, from the endpoint that WireGuard reports. The two ends
therefore converge whichever messages were lost, and a restarted agent picks up the paths that it finds.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import inf
from typing import Final

from privhelper.protocol import Peer
from privhelper.rules import is_nat_endpoint
from wesher.agent.local_node import LocalNode
from wesher.agent.mesh.traversal import liveness
from wesher.agent.mesh.traversal.attempts import MAX_PAUSE_S, MIN_INTERVAL_S, PROBING_S, Attempt, RelayReason, Schedule
from wesher.agent.mesh.traversal.datagrams import (
    Go,
    Locate,
    Located,
    Offer,
    Probe,
    Ready,
    TraversalMessage,
    encode_traversal,
)
from wesher.agent.swim.node import Node
from wesher.agent.transport import GossipTransport
from wesher.agent.tunnels.path_monitor import PathMonitor
from wesher.agent.waiting import wait_for_event
from wesher.common.host.addresses import find_ipv6_sender, find_source_address, is_of_this_host
from wesher.common.host.clock import monotonic
from wesher.common.host.peer_status import PeerStatus
from wesher.common.wire.endpoint import Endpoint

REPEAT_INTERVAL_S: Final = 0.5
MAX_REPEATS: Final = 8  # for each step of the negotiation; the longest takes three round trips to the relay

OFFER_INTERVAL_S: Final = 30.0
"""How often a busy tunnel's ends compare offers while no attempt is due. That is how they notice a new address."""

PUNCH_PROBE_INTERVAL_S: Final = 0.02

HANDSHAKE_RETRIES: Final = 2
HANDSHAKE_MARGIN_S: Final = 0.3

_UNKNOWN_ROUND_TRIP_S: Final = 0.1  # to a relay

log = logging.getLogger("agent")


@dataclass(eq=False)
class _Pair:
    """This node and one hidden peer, whose gossip endpoint is in the overlay."""

    name: str
    public_key: bytes
    gossip: Endpoint
    schedule: Schedule
    reason: RelayReason = RelayReason.IDLE
    offer_at: float = -inf
    round_trip_s: float = 2 * _UNKNOWN_ROUND_TRIP_S  # through the relay
    task: asyncio.Task[None] | None = None
    attempt_over: asyncio.Event | None = None  # present during an attempt
    # What has arrived during the current task. Each arrival sets `changed`.
    relay: Endpoint | None = None
    located: Endpoint | None = None
    theirs: Offer | None = None
    signalled_at: float | None = None
    is_heard: bool = False
    changed: asyncio.Event = field(default_factory=asyncio.Event)

    def end_attempt(self) -> None:
        if self.attempt_over is not None:
            self.attempt_over.set()
        self.attempt_over = self.relay = self.located = self.theirs = self.signalled_at = None


class HolePuncher:
    """Finds and watches direct paths to hidden peers, unless --no-direct has disabled that. `results` counts the
    attempts as "direct" or "failed"."""

    def __init__(
        self, node: Node, local_node: LocalNode, gossip: GossipTransport, path_monitor: PathMonitor, *, is_enabled: bool
    ) -> None:
        self.results: Counter[str] = Counter(direct=0, failed=0)
        self._node = node
        self._local_node = local_node
        self._gossip = gossip
        self._path_monitor = path_monitor
        self._is_enabled = is_enabled
        self._pairs: dict[Endpoint, _Pair] = {}

    async def run(self) -> None:
        """Start a task for each tunnel that needs one, until cancelled."""
        try:
            while True:
                statuses = await self._path_monitor.read_counters(within_s=inf)
                self._update_pairs(self._path_monitor.hidden_peers)
                for pair in self._pairs.values():
                    if pair.public_key in statuses:
                        self._consider(pair, monotonic())
        finally:
            self._update_pairs({})

    def on_message(self, message: TraversalMessage, source: Endpoint) -> None:
        if message == Probe(wants_answer=True):
            self._send(source, Probe(wants_answer=False))
        match message, self._pairs.get(source):
            case Probe(), _Pair() as pair:
                pair.is_heard = True
                pair.changed.set()
            case Offer() as offer, _Pair() as pair:
                if offer.wants_answer:
                    self._start(pair)
                pair.theirs = offer
                pair.changed.set()
            case Located(endpoint), _:
                for pair in self._list_served_by(source):
                    pair.located = pair.located or Endpoint(*endpoint)
                    pair.changed.set()
            case Go(peer), _:
                for pair in self._list_served_by(source):
                    if pair.gossip.ip == peer:
                        pair.signalled_at = pair.signalled_at or monotonic()
                        pair.changed.set()

    async def try_now(self, name: str) -> None:
        """Make an attempt with the peer even without demand, unless it is too early for one, and await the result."""
        for pair in [pair for pair in self._pairs.values() if pair.name == name]:
            self._start(pair)
            if pair.attempt_over is not None:
                await pair.attempt_over.wait()

    def explain(self) -> dict[str, tuple[RelayReason, float | None]]:
        """Return for each hidden peer why it would be relayed, and the seconds until the next attempt is allowed."""
        now = monotonic()
        found = {peer.name: (RelayReason.IDLE, 0.0) for peer in self._path_monitor.hidden_peers.values()}
        for pair in self._pairs.values():
            found[pair.name] = RelayReason.TRYING if pair.attempt_over else pair.reason, pair.schedule.retry_at - now
        if not self._is_enabled:
            return dict.fromkeys(found, (RelayReason.DISABLED, None))
        return {
            name: (reason, round(wait_s, 1) if wait_s > 0 and reason is not RelayReason.DECLINED else None)
            for name, (reason, wait_s) in found.items()
        }

    # --- starting and ending tasks

    def _update_pairs(self, hidden_peers: Mapping[Endpoint, Peer]) -> None:
        """Keep a pair for each hidden peer, for as long as its key and its address stay the same."""
        own_key, before, self._pairs = self._local_node.session.pinned.public_key, self._pairs, {}
        for gossip, peer in hidden_peers.items():
            key, pair = peer.public_key, before.get(gossip)
            if pair is None or pair.public_key != key:
                pair = _Pair(peer.name, key, gossip, Schedule(is_lower_key=own_key < key))
            self._pairs[gossip] = pair
        for gossip, pair in before.items():
            if pair.task is not None and self._pairs.get(gossip) is not pair:
                pair.task.cancel()
                pair.end_attempt()

    def _consider(self, pair: _Pair, now: float) -> None:
        is_busy = pair.gossip.ip in self._path_monitor.usage.busy
        if self._is_punched(pair) or (is_busy and now >= pair.offer_at and self._is_enabled):
            self._start(pair)

    def _start(self, pair: _Pair) -> None:
        if pair.task is not None:
            if not pair.task.done():
                return
            pair.task.result()  # raises its error, if any
        if self._is_punched(pair):
            pair.task = asyncio.create_task(self._watch(pair))
        elif monotonic() >= pair.schedule.attempted_at + MIN_INTERVAL_S:
            pair.attempt_over, pair.theirs = asyncio.Event(), None
            pair.task = asyncio.create_task(self._attempt(pair))

    # --- an attempt

    async def _attempt(self, pair: _Pair) -> None:
        outcome = await self._negotiate(pair)
        if isinstance(outcome, Attempt):
            pair.reason = await self._punch(pair, outcome)
        elif outcome is not None or pair.reason is not RelayReason.LOST:
            pair.reason = outcome or RelayReason.FAILED
        now, retry_at = monotonic(), pair.schedule.retry_at
        pair.offer_at = min(now + OFFER_INTERVAL_S, retry_at if retry_at > now else inf)
        pair.end_attempt()
        if self._is_punched(pair):
            await self._watch(pair)

    async def _negotiate(self, pair: _Pair) -> Attempt | RelayReason | None:
        """Agree on an attempt and wait for the relay's signal. Otherwise, return what `Schedule.plan` has said."""
        if not self._is_enabled:
            self._send(pair.gossip, Offer(declines=True))
            return RelayReason.DISABLED
        pair.relay = relay = self._find_relay(await self._read_status(pair))
        if relay is not None and self._path_monitor.is_carried(relay.ip):
            self._send(pair.gossip, Offer(declines=True, is_over_tcp=True))
            return RelayReason.IDLE  # for when UDP is back; until then, the status names the carrier
        if relay is None or not await self._repeat(pair, [(relay, Locate())], lambda: pair.located):
            return RelayReason.UNANSWERED
        own = pair.schedule.complete(self._make_offer(pair), monotonic())
        await self._repeat(pair, [(pair.gossip, replace(own, wants_answer=True))], lambda: pair.theirs)
        if pair.theirs is None:
            return RelayReason.UNANSWERED
        pair.round_trip_s = min((own.round_trip_ms + pair.theirs.round_trip_ms) / 1000, MAX_PAUSE_S)
        plan = pair.schedule.plan(own, pair.theirs, monotonic())
        if isinstance(plan, Attempt) and not self._is_acceptable(plan.endpoint):
            plan = RelayReason.NO_ADDRESS
        if not isinstance(plan, Attempt):
            self._send(pair.gossip, own)
            return plan
        pair.signalled_at = None
        ready = (pair.gossip, own), (relay, Ready(pair.gossip.ip, round(plan.pause_s * 1000)))
        return plan if await self._repeat(pair, ready, lambda: pair.signalled_at) else RelayReason.UNANSWERED

    async def _punch(self, pair: _Pair, attempt: Attempt) -> RelayReason:
        """Move the tunnel to the direct path, and back if that stays silent. Return why it would be relayed now."""
        assert pair.signalled_at is not None  # noqa: S101 - see _negotiate
        pair.schedule.attempted_at = pair.signalled_at
        # Decided in advance, because a stall raises `setup_s`, and would then excuse itself.
        late_at = pair.signalled_at + attempt.delay_s + PROBING_S / 2 + 2 * self._path_monitor.setup_s
        await asyncio.sleep(pair.signalled_at + attempt.delay_s - monotonic())
        await self._path_monitor.punch(pair.public_key, attempt.endpoint)
        pair.is_heard = False  # only now, or a probe through the relay would vouch for any endpoint
        is_late = monotonic() > late_at
        while monotonic() < pair.signalled_at + attempt.pause_s:
            self._send(pair.gossip, Probe(wants_answer=True))
            await asyncio.sleep(PUNCH_PROBE_INTERVAL_S)
        # The last probes may have come through the relay, which has resumed by now.
        if pair.is_heard and self._find_relay(await self._read_status(pair)) is None and self._is_punched(pair):
            self.results["direct"] += 1
            return RelayReason.LOST
        await self._path_monitor.end_punch(pair.public_key, keeps_session=True)
        self._gossip.send(pair.gossip, b"")  # in case the peer has heard us: its WireGuard follows this packet
        self.results["failed"] += 1
        pair.schedule.on_failed(monotonic(), is_own_fault=is_late)
        log.info("tunnel to %a: no direct path to %s, so it stays relayed", pair.name, attempt.endpoint)
        return RelayReason.FAILED

    def _make_offer(self, pair: _Pair) -> Offer:
        """Offer the endpoint that the relay sees, and this host's IPv6 address, which is hardly ever translated.

        A router that forwards WireGuard's port to a neighbour would lend it to our flow toward the peer, and from then
        on deliver to us what the peer sends to that neighbour. Behind such a router, only IPv6 is offered.

        An IP version is also left out while its path is known to drop full-sized packets."""
        assert pair.relay is not None  # noqa: S101 - see _negotiate
        pinned, ipv6 = self._local_node.session.pinned, find_ipv6_sender()
        found = (ipv6 and Endpoint(ipv6, pinned.wireguard_port), pair.located)
        public = {one.ip.version: one for one in found if one and is_nat_endpoint(pinned, *one)}
        if 4 in public and self._path_monitor.is_behind_forwarding_router(public[4].ip):
            del public[4]
        for narrow in self._path_monitor.list_too_narrow(pair.public_key):
            public.pop(narrow.version, None)
        round_trip_s = self._node.round_trips.get(
            self._path_monitor.get_name(pair.relay.ip) or "", _UNKNOWN_ROUND_TRIP_S
        )
        return Offer(
            ipv4=public.get(4),
            ipv6=public.get(6),
            round_trip_ms=round(min(round_trip_s, MAX_PAUSE_S) * 1000),
            setup_ms=round(min(self._path_monitor.setup_s, MAX_PAUSE_S) * 1000),
            sends_first=self._node.identity.has_refusing_router,
        )

    def _is_acceptable(self, endpoint: Endpoint) -> bool:
        """Apply the helper's rules. It would answer a bad endpoint by removing the peer, which ends the session."""
        session = self._local_node.session
        is_routed = find_source_address(endpoint.ip) != session.address  # not into a tunnel
        return is_nat_endpoint(session.pinned, *endpoint) and is_routed and not is_of_this_host(endpoint.ip)

    # --- a direct path

    async def _watch(self, pair: _Pair) -> None:
        """Test the direct path whenever it is in doubt, until the tunnel has left it."""
        began_at, watch, pair.reason = monotonic(), None, RelayReason.LOST
        log.info("tunnel to %a: direct", pair.name)
        while self._is_punched(pair):
            status = await self._read_status(pair, liveness.READING_INTERVAL_S)
            if status is None or not self._is_enabled:  # the helper has refused it, or an earlier agent has left it
                await self._fall_back(pair)
            elif self._find_relay(status) is None:  # otherwise, paths/selection.py is about to follow the peer there
                watch = watch or liveness.Liveness(status.rx_bytes, status.tx_bytes)
                is_in_doubt = watch.needs_test(status.rx_bytes, status.tx_bytes, monotonic())
                if is_in_doubt and not await self._test(pair, status):
                    await self._fall_back(pair)
        if not self._path_monitor.list_too_narrow(pair.public_key):
            log.info("tunnel to %a: the direct path was lost", pair.name)
        pair.schedule.on_lost(monotonic() - began_at, monotonic())
        pair.offer_at = monotonic() + liveness.TEST_S  # by then, the relay knows if that is due to a new address

    async def _test(self, pair: _Pair, before: PeerStatus) -> bool:
        """Return whether the path works. If the peer's agent is down and can't answer, any other packet will do."""
        pair.is_heard, repeats = False, round(liveness.TEST_S / liveness.TEST_PROBE_INTERVAL_S)
        probe = [(pair.gossip, Probe(wants_answer=True))]
        if await self._repeat(pair, probe, lambda: pair.is_heard, liveness.TEST_PROBE_INTERVAL_S, repeats):
            return True
        after = await self._read_status(pair)
        return after is None or after.rx_bytes != before.rx_bytes

    async def _fall_back(self, pair: _Pair) -> None:
        """Start a new session through a relay. WireGuard would take 5 s to repeat a lost handshake, so we do that."""
        await self._path_monitor.end_punch(pair.public_key, keeps_session=False)
        self._gossip.send(pair.gossip, b"")
        for _ in range(HANDSHAKE_RETRIES):
            await asyncio.sleep(pair.round_trip_s + HANDSHAKE_MARGIN_S)
            status = await self._read_status(pair)
            if status is None or status.last_handshake:
                break
            await self._path_monitor.reset_now(pair.public_key)
            self._gossip.send(pair.gossip, b"")

    # --- details

    async def _repeat(
        self,
        pair: _Pair,
        messages: Sequence[tuple[Endpoint, TraversalMessage]],
        is_answered: Callable[[], object],
        interval_s: float = REPEAT_INTERVAL_S,
        repeats: int = MAX_REPEATS,
    ) -> bool:
        """Send the messages again and again until they are answered, and return whether they were."""
        for _ in range(repeats):
            if is_answered():
                break
            for to, message in messages:
                self._send(to, message)
            again_at = monotonic() + interval_s
            while not is_answered() and monotonic() < again_at:
                pair.changed.clear()
                await wait_for_event(pair.changed, again_at - monotonic())
        return bool(is_answered())

    def _send(self, to: Endpoint, message: TraversalMessage) -> None:
        self._gossip.send(to, encode_traversal(message))

    def _is_punched(self, pair: _Pair) -> bool:
        return self._path_monitor.is_punched(pair.public_key)

    async def _read_status(self, pair: _Pair, within_s: float = 0.0) -> PeerStatus | None:
        return (await self._path_monitor.read_counters(within_s)).get(pair.public_key)

    def _find_relay(self, status: PeerStatus | None) -> Endpoint | None:
        """Return the relay that WireGuard sends through, if any."""
        if status is None or status.endpoint is None or self._path_monitor.get_name(status.endpoint) is None:
            return None
        return Endpoint(status.endpoint, status.port)

    def _list_served_by(self, relay: Endpoint) -> list[_Pair]:
        """Only the relay in use has a say in a tunnel. It could drop or copy the tunnel's packets anyway."""
        return [pair for pair in self._pairs.values() if pair.relay == relay]
