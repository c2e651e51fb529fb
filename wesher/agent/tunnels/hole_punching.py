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

from privhelper.bounds import is_nat_endpoint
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
from wesher.warden.protocol import Peer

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
    """This node and one hidden peer. `gossip` is the peer's gossip endpoint, which is in the overlay."""

    name: str
    public_key: bytes
    gossip: Endpoint
    schedule: Schedule
    reason: RelayReason = RelayReason.IDLE  # why the tunnel is relayed, or would be if it left its direct path
    offer_at: float = -inf  # when a busy tunnel next starts a negotiation
    round_trip_s: float = 2 * _UNKNOWN_ROUND_TRIP_S  # through the relay
    task: asyncio.Task[None] | None = None
    attempt_ended: asyncio.Event | None = None  # None unless an attempt is running
    relay: Endpoint | None = None  # the one that the current attempt uses

    # What has arrived during the current task. Each arrival sets `changed`.
    located: Endpoint | None = None  # where the relay sees this node's WireGuard packets come from
    peer_offer: Offer | None = None
    signalled_at: float | None = None  # when the relay's Go arrived
    is_heard: bool = False  # a probe from the peer
    changed: asyncio.Event = field(default_factory=asyncio.Event)

    def end_attempt(self) -> None:
        if self.attempt_ended is not None:
            self.attempt_ended.set()
        self.attempt_ended = None
        self.relay = None
        self.located = None
        self.peer_offer = None
        self.signalled_at = None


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
                        self._start_if_needed(pair, monotonic())
        finally:
            self._update_pairs({})

    def on_message(self, message: TraversalMessage, source: Endpoint) -> None:
        """Handle a traversal message from a peer or a relay, and wake the task that may be waiting for it."""
        match message:
            case Probe():
                self._on_probe(message, source)
            case Offer():
                self._on_offer(message, source)
            case Located():
                self._on_located(message, source)
            case Go():
                self._on_go(message, source)

    async def try_now(self, name: str) -> None:
        """Make an attempt with the peer even without demand, unless it is too early for one, and await the result."""
        pairs = [pair for pair in self._pairs.values() if pair.name == name]
        for pair in pairs:
            self._start(pair)
            if pair.attempt_ended is not None:
                await pair.attempt_ended.wait()

    def explain(self) -> dict[str, tuple[RelayReason, float | None]]:
        """Return for each hidden peer why it would be relayed, and the seconds until the next attempt is allowed, or
        None if there is nothing to wait for."""
        now = monotonic()
        explanations: dict[str, tuple[RelayReason, float | None]] = {}
        for peer in self._path_monitor.hidden_peers.values():
            explanations[peer.name] = RelayReason.IDLE, None  # unless it has a pair already

        for pair in self._pairs.values():
            is_attempt_running = pair.attempt_ended is not None
            reason = RelayReason.TRYING if is_attempt_running else pair.reason
            wait_s = pair.schedule.retry_at - now
            if wait_s > 0 and reason is not RelayReason.DECLINED:  # waiting doesn't help if the peer has --no-direct
                explanations[pair.name] = reason, round(wait_s, 1)
            else:
                explanations[pair.name] = reason, None

        if not self._is_enabled:
            return dict.fromkeys(explanations, (RelayReason.DISABLED, None))
        return explanations

    # --- incoming messages

    def _on_probe(self, probe: Probe, source: Endpoint) -> None:
        if probe.wants_answer:
            self._send(source, Probe(wants_answer=False))
        pair = self._pairs.get(source)
        if pair is not None:
            pair.is_heard = True
            pair.changed.set()

    def _on_offer(self, offer: Offer, source: Endpoint) -> None:
        pair = self._pairs.get(source)
        if pair is None:
            return
        if offer.wants_answer:
            self._start(pair)
        pair.peer_offer = offer
        pair.changed.set()

    def _on_located(self, located: Located, relay: Endpoint) -> None:
        for pair in self._list_served_by(relay):
            if pair.located is None:
                pair.located = Endpoint(*located.endpoint)
            pair.changed.set()

    def _on_go(self, go: Go, relay: Endpoint) -> None:
        for pair in self._list_served_by(relay):
            if pair.gossip.ip == go.peer:
                if not pair.signalled_at:
                    pair.signalled_at = monotonic()
                pair.changed.set()

    # --- starting and ending tasks

    def _update_pairs(self, hidden_peers: Mapping[Endpoint, Peer]) -> None:
        """Keep a pair for each hidden peer, for as long as its key and its address stay the same. Cancel the tasks of
        all other pairs."""
        own_key = self._local_node.session.pinned.public_key
        former_pairs = self._pairs
        self._pairs = {}
        for gossip, peer in hidden_peers.items():
            pair = former_pairs.get(gossip)
            if pair is None or pair.public_key != peer.public_key:
                pair = _Pair(peer.name, peer.public_key, gossip, Schedule(is_lower_key=own_key < peer.public_key))
            self._pairs[gossip] = pair

        for gossip, pair in former_pairs.items():
            if pair.task is not None and self._pairs.get(gossip) is not pair:
                pair.task.cancel()
                pair.end_attempt()

    def _start_if_needed(self, pair: _Pair, now: float) -> None:
        """Start the pair's task if it has a direct path to watch, or if its tunnel is in use and an offer is due."""
        is_busy = pair.gossip.ip in self._path_monitor.usage.busy
        wants_attempt = self._is_enabled and is_busy and now >= pair.offer_at
        if self._is_punched(pair) or wants_attempt:
            self._start(pair)

    def _start(self, pair: _Pair) -> None:
        """Start a task that watches the pair's direct path, or else one that makes an attempt. Do nothing if a task is
        running, or if it is too early for another attempt."""
        if pair.task is not None:
            if not pair.task.done():
                return
            pair.task.result()  # raises its error, if any

        if self._is_punched(pair):
            pair.task = asyncio.create_task(self._watch(pair))
        elif monotonic() >= pair.schedule.attempted_at + MIN_INTERVAL_S:
            pair.attempt_ended = asyncio.Event()
            pair.peer_offer = None
            pair.task = asyncio.create_task(self._attempt(pair))

    # --- an attempt

    async def _attempt(self, pair: _Pair) -> None:
        """Negotiate an attempt and carry it out. If the tunnel is direct afterwards, watch it."""
        outcome = await self._negotiate(pair)
        if isinstance(outcome, Attempt):
            has_succeeded = await self._punch(pair, outcome)
            # `reason` explains why the tunnel is relayed, and isn't shown while it is direct. So after a success, set
            # it for when the tunnel is relayed again, which will mean that the direct path has been lost.
            pair.reason = RelayReason.LOST if has_succeeded else RelayReason.FAILED
        else:
            pair.reason = outcome

        # Negotiate again after OFFER_INTERVAL_S, or earlier if the wait for the next attempt ends before that.
        now = monotonic()
        pair.offer_at = now + OFFER_INTERVAL_S
        if pair.schedule.retry_at > now:
            pair.offer_at = min(pair.offer_at, pair.schedule.retry_at)
        pair.end_attempt()

        if self._is_punched(pair):
            await self._watch(pair)

    async def _negotiate(self, pair: _Pair) -> Attempt | RelayReason:
        """Agree on an attempt with the peer, and return it once the relay has signalled its start. Otherwise, return
        why the tunnel stays relayed."""
        if not self._is_enabled:
            self._send(pair.gossip, Offer(declines=True))
            return RelayReason.DISABLED

        relay = self._find_relay(await self._read_status(pair))
        pair.relay = relay
        if relay is None:
            return RelayReason.UNANSWERED
        if self._path_monitor.is_carried(relay.ip):  # this node reaches the relay over TCP
            self._send(pair.gossip, Offer(declines=True, is_over_tcp=True))
            return RelayReason.IDLE  # shown once UDP works again; until then, the status shows the TCP connection

        # Ask the relay which endpoint it sees this node's packets come from.
        if not await self._repeat(pair, [(relay, Locate())], is_answered=lambda: pair.located):
            return RelayReason.UNANSWERED
        return await self._exchange_offers(pair, relay)

    async def _exchange_offers(self, pair: _Pair, relay: Endpoint) -> Attempt | RelayReason:
        """Swap offers with the peer, plan the attempt from both, and wait for the relay's signal to start it.
        Return the attempt, or else why the tunnel stays relayed."""
        basic_offer = self._make_offer(pair)
        own_offer = pair.schedule.complete(basic_offer, monotonic())  # adds the failure count and the time left to wait
        request = replace(own_offer, wants_answer=True)
        await self._repeat(pair, [(pair.gossip, request)], is_answered=lambda: pair.peer_offer)
        if pair.peer_offer is None:
            return RelayReason.UNANSWERED

        relayed_round_trip_ms = own_offer.round_trip_ms + pair.peer_offer.round_trip_ms  # each end's, to the relay
        pair.round_trip_s = min(relayed_round_trip_ms / 1000, MAX_PAUSE_S)

        plan = self._plan_attempt(pair, own_offer, pair.peer_offer)
        if not isinstance(plan, Attempt):
            self._send(pair.gossip, own_offer)  # the peer may not have it yet
            return plan

        # Once both ends are ready, the relay stops forwarding between them for `pause_s`, and signals the start.
        pair.signalled_at = None
        ready = Ready(pair.gossip.ip, pause_ms=round(plan.pause_s * 1000))
        messages: list[tuple[Endpoint, TraversalMessage]] = [(pair.gossip, own_offer), (relay, ready)]
        if not await self._repeat(pair, messages, is_answered=lambda: pair.signalled_at):
            return RelayReason.UNANSWERED
        return plan

    def _plan_attempt(self, pair: _Pair, own_offer: Offer, peer_offer: Offer) -> Attempt | RelayReason:
        """Return the attempt that follows from the two offers, or else why the tunnel stays relayed."""
        plan = pair.schedule.plan(own_offer, peer_offer, monotonic())
        if plan is None:  # no attempt is due yet, because a direct path was lost or an earlier attempt has failed
            return RelayReason.LOST if pair.reason is RelayReason.LOST else RelayReason.FAILED
        if isinstance(plan, Attempt) and not self._is_acceptable(plan.endpoint):
            return RelayReason.NO_ADDRESS
        return plan

    async def _punch(self, pair: _Pair, attempt: Attempt) -> bool:
        """Move the tunnel to the direct path, and return whether that works. If not, move it back to the relay."""
        assert pair.signalled_at is not None  # noqa: S101 - see _exchange_offers
        pair.schedule.attempted_at = pair.signalled_at
        punch_at = pair.signalled_at + attempt.delay_s

        # To punch, the helper sets the peer's endpoint to the direct one. If that isn't done by `late_at`, a failure is
        # blamed on this host, and not on the path.
        usual_setup_s = self._path_monitor.setup_s  # read before the punch, because a slow punch could increase it
        allowed_setup_s = 2 * usual_setup_s
        margin_s = PROBING_S / 2
        late_at = punch_at + margin_s + allowed_setup_s

        await asyncio.sleep(punch_at - monotonic())
        await self._path_monitor.punch(pair.public_key, attempt.endpoint)
        pair.is_heard = False  # any probe so far may have come through the relay, and proves nothing about the endpoint
        is_late = monotonic() > late_at

        # The relay stops forwarding for `pause_s` after its signal, so during that time probes can only go directly.
        while monotonic() < pair.signalled_at + attempt.pause_s:
            self._send(pair.gossip, Probe(wants_answer=True))
            await asyncio.sleep(PUNCH_PROBE_INTERVAL_S)

        # The relay has resumed, and may have delivered the last probes. So check WireGuard's endpoint as well.
        if pair.is_heard and await self._is_still_direct(pair):
            self.results["direct"] += 1
            return True

        await self._path_monitor.end_punch(pair.public_key, keeps_session=True)
        # The peer's WireGuard may have moved to the direct path. Any packet through the relay moves it back.
        self._gossip.send(pair.gossip, b"")
        self.results["failed"] += 1
        pair.schedule.on_failed(monotonic(), is_own_fault=is_late)
        log.info("tunnel to %a: no direct path to %s, so it stays relayed", pair.name, attempt.endpoint)
        return False

    async def _is_still_direct(self, pair: _Pair) -> bool:
        """Read the tunnel's endpoint from WireGuard, and return whether it is still on its punched path."""
        status = await self._read_status(pair)
        return self._find_relay(status) is None and self._is_punched(pair)

    def _make_offer(self, pair: _Pair) -> Offer:
        """Return this end's offer: its public endpoints, and the delays that the attempt has to allow for."""
        assert pair.relay is not None  # noqa: S101 - see _negotiate
        endpoints = self._find_public_endpoints(pair)
        relay_name = self._path_monitor.get_name(pair.relay.ip) or ""
        round_trip_s = self._node.round_trips.get(relay_name, _UNKNOWN_ROUND_TRIP_S)
        return Offer(
            ipv4=endpoints.get(4),
            ipv6=endpoints.get(6),
            round_trip_ms=round(min(round_trip_s, MAX_PAUSE_S) * 1000),
            setup_ms=round(min(self._path_monitor.setup_s, MAX_PAUSE_S) * 1000),
            sends_first=self._node.identity.has_refusing_router,
        )

    def _find_public_endpoints(self, pair: _Pair) -> dict[int, Endpoint]:
        """Return the endpoints to offer, by IP version: this host's IPv6 address, which is hardly ever translated, and
        the endpoint that the relay sees. If both are IPv6, the relay's wins."""
        pinned = self._local_node.session.pinned
        endpoints: dict[int, Endpoint] = {}
        ipv6 = find_ipv6_sender()
        if ipv6 is not None and is_nat_endpoint(pinned.overlay_net, ipv6, pinned.wireguard_port):
            endpoints[ipv6.version] = Endpoint(ipv6, pinned.wireguard_port)
        if pair.located is not None and is_nat_endpoint(pinned.overlay_net, *pair.located):
            endpoints[pair.located.ip.version] = pair.located

        # Offer no IPv4 endpoint if the router forwards WireGuard's port to another node, N. This node's packets to the
        # peer would leave the router from that same port. When the peer then sent to N, the router would mistake those
        # packets for replies to this node, and N would never get them.
        if 4 in endpoints and self._path_monitor.is_behind_forwarding_router(endpoints[4].ip):
            del endpoints[4]

        # An IP version is also left out while its path is known to drop full-sized packets.
        for address in self._path_monitor.list_too_narrow(pair.public_key):
            endpoints.pop(address.version, None)
        return endpoints

    def _is_acceptable(self, endpoint: Endpoint) -> bool:
        """Return whether the helper's rules allow this endpoint for a punched path. The helper would answer a bad one
        by removing the peer, which ends the session."""
        session = self._local_node.session
        is_routed = find_source_address(endpoint.ip) != session.address  # not into a tunnel
        return is_nat_endpoint(session.pinned.overlay_net, *endpoint) and is_routed and not is_of_this_host(endpoint.ip)

    # --- a direct path

    async def _watch(self, pair: _Pair) -> None:
        """Watch the direct path until the tunnel has left it, and then schedule the next attempt."""
        began_at = monotonic()
        pair.reason = RelayReason.LOST
        log.info("tunnel to %a: direct", pair.name)

        await self._test_while_punched(pair)

        if not self._path_monitor.list_too_narrow(pair.public_key):
            log.info("tunnel to %a: the direct path was lost", pair.name)
        pair.schedule.on_lost(monotonic() - began_at, monotonic())
        pair.offer_at = monotonic() + liveness.TEST_S  # by then, the relay knows if that is due to a new address

    async def _test_while_punched(self, pair: _Pair) -> None:
        """Test the direct path whenever WireGuard's counters put it in doubt, and fall back to a relay if it fails."""
        path_liveness = None  # created from the first reading of the direct path
        while self._is_punched(pair):
            status = await self._read_status(pair, liveness.READING_INTERVAL_S)
            if status is None or not self._is_enabled:
                # The helper has refused the peer, or an earlier agent has left a path that --no-direct forbids.
                await self._fall_back(pair)
                continue
            if self._find_relay(status) is not None:
                continue  # paths/selection.py is about to follow the peer to that relay

            if path_liveness is None:
                path_liveness = liveness.Liveness(status.rx_bytes, status.tx_bytes)
            is_in_doubt = path_liveness.needs_test(status.rx_bytes, status.tx_bytes, monotonic())
            if is_in_doubt and await self._probe_for_silence(pair, status):
                await self._fall_back(pair)

    async def _probe_for_silence(self, pair: _Pair, before: PeerStatus) -> bool:
        """Probe the direct path, and return True if it is silent: no probe is answered, and no other packet has arrived
        since the reading `before`. Other packets count because the peer's agent may be down while its tunnel works."""
        pair.is_heard = False
        is_answered = await self._repeat(
            pair,
            [(pair.gossip, Probe(wants_answer=True))],
            is_answered=lambda: pair.is_heard,
            interval_s=liveness.TEST_PROBE_INTERVAL_S,
            repeats=round(liveness.TEST_S / liveness.TEST_PROBE_INTERVAL_S),
        )
        if is_answered:
            return False

        after = await self._read_status(pair)
        if after is None:
            return False  # WireGuard no longer has the peer, which the caller handles at its next reading
        return after.rx_bytes == before.rx_bytes

    async def _fall_back(self, pair: _Pair) -> None:
        """Leave the direct path, and start a new session through a relay. WireGuard would take 5 s to repeat a lost
        handshake, so this repeats it sooner."""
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
        """Send each message to its endpoint, up to `repeats` times, until `is_answered`. Return whether it is."""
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
        if status is None or status.endpoint is None:
            return None
        if self._path_monitor.get_name(status.endpoint) is None:  # a relay's endpoint is its overlay address
            return None
        return Endpoint(status.endpoint, status.port)

    def _list_served_by(self, relay: Endpoint) -> list[_Pair]:
        """Return the pairs whose current attempt uses `relay`. Only that relay has a say in a tunnel, and it could drop
        or copy the tunnel's packets anyway."""
        return [pair for pair in self._pairs.values() if pair.relay == relay]
