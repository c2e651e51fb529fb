"""The task that tests whether tunnels carry full-sized packets.

A path that does is *wide*, and one that drops them is *narrow*. paths/mtu.py has the rules."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from math import inf
from random import Random
from typing import Final, NamedTuple

from privhelper.bounds import Address
from wesher.agent.mesh.paths.mtu import WIDE, Measurement, Watch
from wesher.agent.mesh.traversal.datagrams import SizeProbe, encode_traversal
from wesher.agent.transport import GossipTransport
from wesher.agent.tunnels.path_monitor import PathMonitor
from wesher.agent.waiting import wait_for_event
from wesher.common.config.options import MIN_MTU_IPV6
from wesher.common.host.clock import monotonic
from wesher.common.host.peer_status import PeerStatus
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wording.faults import Fault, encode_names
from wesher.warden.protocol import Peer

MAX_RUNNING_TESTS: Final = 16
"""Tests only start when WireGuard's counters are read, so this also limits what they cost in a large mesh."""

MIN_ROUND_S: Final = 0.1
MAX_ROUND_S: Final = 1.0

_UDP_HEADER_BYTES: Final = {4: 28, 6: 48}  # with the IP header, by IP version

log = logging.getLogger("agent")


@dataclass(eq=False)
class _Test:
    """One test of a tunnel. Only echoes with its random `token` count, so a peer can't prolong a test without
    receiving the packets."""

    measurement: Measurement
    token: int
    answered: asyncio.Event = field(default_factory=asyncio.Event)
    is_over: bool = False

    def on_echo(self, echo: SizeProbe, source: Endpoint) -> None:
        if echo.token != self.token or self.is_over:
            return
        self.measurement.on_echo(echo.length + _UDP_HEADER_BYTES[source.ip.version], echo.mtu)
        if self.measurement.is_round_answered:
            self.answered.set()


@dataclass(eq=False, slots=True)
class _Tunnel:
    peer: Peer
    watch: Watch = field(default_factory=Watch)
    test: _Test | None = None
    status: PeerStatus | None = None  # at the last reading


class _DueTest(NamedTuple):
    tunnel: _Tunnel
    endpoint: Address  # the one that WireGuard sends to


class SizeTester:
    """Tests the tunnels against `mtu`, passes the results to `path_monitor`, and answers the peers' tests. `port` is
    the gossip port."""

    def __init__(self, gossip: GossipTransport, path_monitor: PathMonitor, rng: Random, *, mtu: int, port: int) -> None:
        self._gossip = gossip
        self._path_monitor = path_monitor
        self._rng = rng
        self._mtu = mtu
        self._port = port
        self._tunnels: dict[str, _Tunnel] = {}  # by name
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def problem(self) -> str:
        """The encoded fault if some tunnels have no wide path, else "". Relayed tunnels are left out while there are
        others, because they are usually narrow for the same reason, and the same fix cures them."""
        narrow = [tunnel for tunnel in self._tunnels.values() if tunnel.watch.reported_width != WIDE]
        if not narrow:
            return ""
        unrelayed = [tunnel for tunnel in narrow if not tunnel.peer.relay_port]
        if unrelayed:
            narrow = unrelayed

        width = int(min(tunnel.watch.reported_width for tunnel in narrow))
        is_too_low = narrow[0].peer.overlay_addr.version == 6 and width < MIN_MTU_IPV6
        fault = Fault.NO_PATH_FOR_IPV6 if is_too_low else Fault.NO_WIDE_PATH
        names = sorted(tunnel.peer.name for tunnel in narrow)
        return fault.encode(encode_names(names), width)

    async def run(self) -> None:
        """Finish and start tests at each reading of WireGuard's counters, until cancelled. A test lies between two
        readings, which show whether the tunnel has stayed on one path."""
        try:
            while True:
                statuses = await self._path_monitor.read_counters(within_s=inf)
                self._update_tunnels()
                self._finish_tests(statuses, monotonic())
                self._start_tests(statuses, monotonic())
        finally:
            for task in self._tasks:
                task.cancel()

    def on_probe(self, probe: SizeProbe, source: Endpoint) -> None:
        """Handle a size probe. If it is the echo of one of ours, record it. If it is the peer's own, echo it, and
        consider testing the path from this end too."""
        name = self._path_monitor.get_name(source.ip)
        tunnel = None if name is None else self._tunnels.get(name)
        if probe.is_echo:
            if tunnel is not None and tunnel.test is not None:
                tunnel.test.on_echo(probe, source)
            return

        self._gossip.send(source, encode_traversal(replace(probe, mtu=self._mtu, is_echo=True)))

        # Unless our own test is still running, let the tunnel's watch decide whether to start one.
        if tunnel is None:
            return
        if tunnel.test is not None and not tunnel.test.is_over:
            return
        should_test = tunnel.watch.on_peer_testing(monotonic(), is_in_doubt=probe.is_in_doubt)
        if should_test:
            self._path_monitor.request_reading()  # tests start when the counters are read

    def _update_tunnels(self) -> None:
        """Keep a record for each testable peer, for as long as its key and its address stay the same."""
        former_tunnels = self._tunnels
        self._tunnels = {}
        for peer in self._path_monitor.list_testable_peers():
            tunnel = former_tunnels.get(peer.name)
            if tunnel is None or (tunnel.peer is not peer and _identify(tunnel.peer) != _identify(peer)):
                tunnel = _Tunnel(peer)
            tunnel.peer = peer
            self._tunnels[peer.name] = tunnel

    def _finish_tests(self, statuses: Mapping[bytes, PeerStatus], now: float) -> None:
        """Pass the result of each test that is over to the path monitor, and log the paths that have become narrow."""
        for tunnel in self._tunnels.values():
            if tunnel.test is None or not tunnel.test.is_over:
                continue
            measurement = tunnel.test.measurement
            tunnel.test = None

            status = statuses.get(tunnel.peer.public_key)
            if status is None or status.endpoint is None:
                continue
            is_conclusive = tunnel.watch.finish(measurement.width, status.endpoint, now)
            if not is_conclusive:
                continue

            width = tunnel.watch.width
            self._path_monitor.on_measured(tunnel.peer.public_key, status.endpoint, width)
            is_narrow = width != WIDE
            if is_narrow and width != measurement.last_width:
                log.info("tunnel to %a: this path drops packets larger than %d bytes", tunnel.peer.name, width)

    def _start_tests(self, statuses: Mapping[bytes, PeerStatus], now: float) -> None:
        """Start as many of the due tests as there is room for: first the urgent ones, then the longest untested."""
        due_tests = self._observe_tunnels(statuses, now)
        due_tests.sort(key=lambda due: (not due.tunnel.watch.is_urgent, due.tunnel.watch.tested_at))

        room = MAX_RUNNING_TESTS - len(self._tasks)
        for tunnel, endpoint in due_tests[:room]:
            measurement = tunnel.watch.begin(endpoint, self._mtu, now)
            tunnel.test = _Test(measurement, token=self._rng.getrandbits(32))
            task = asyncio.create_task(self._send_rounds(tunnel.test, Endpoint(tunnel.peer.overlay_addr, self._port)))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    def _observe_tunnels(self, statuses: Mapping[bytes, PeerStatus], now: float) -> list[_DueTest]:
        """Tell each tunnel's watch how much has been sent, and how much of that was gossip. Return the due tests."""
        gossip_bytes = self._gossip.tunnelled_bytes
        self._gossip.tunnelled_bytes = Counter()

        due_tests = []
        for tunnel in self._tunnels.values():
            status = statuses.get(tunnel.peer.public_key)
            if status is None or status.endpoint is None or not status.last_handshake:
                continue
            if status is not tunnel.status:  # an idle tunnel's status remains the same object
                tunnel.status = status
                tunnel.watch.observe(status.tx_bytes, gossip_bytes[tunnel.peer.overlay_addr], self._mtu)

            if tunnel.test is not None or _has_stale_route(tunnel.peer, status):
                continue
            if tunnel.watch.is_due(status.endpoint, now):
                due_tests.append(_DueTest(tunnel, status.endpoint))
        return due_tests

    async def _send_rounds(self, test: _Test, to: Endpoint) -> None:
        """Send rounds of probes, in the sizes that the test's measurement asks for, until it asks for no more."""
        measurement = test.measurement
        header_bytes = _UDP_HEADER_BYTES[to.ip.version]
        while sizes := measurement.begin_round():
            test.answered.clear()
            for size in sizes:
                probe = SizeProbe(size - header_bytes, test.token, self._mtu, is_in_doubt=measurement.is_in_doubt)
                self._gossip.send(to, encode_traversal(probe))
            await wait_for_event(test.answered, MAX_ROUND_S)
            await asyncio.sleep(MIN_ROUND_S)  # for the rest of the round's echoes

        test.is_over = True
        if measurement.width not in (None, WIDE):  # a narrow path shouldn't wait for the next regular reading
            self._path_monitor.request_reading()


def _identify(peer: Peer) -> tuple[bytes, Address]:
    return peer.public_key, peer.overlay_addr


def _has_stale_route(peer: Peer, status: PeerStatus) -> bool:
    """Return whether we have set `peer` up as relayed, but WireGuard has moved it to a direct endpoint by itself.

    The peer's route then still has the lower MTU for relaying, so a test couldn't show that the direct path drops large
    packets."""
    is_relayed = bool(peer.relay_port)
    return is_relayed and peer.endpoint != status.endpoint
