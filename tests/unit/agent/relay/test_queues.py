"""The relay inside the transport: what its flow cache forgets, and who gets through a flood."""

from __future__ import annotations

import asyncio
import socket
import struct
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from ipaddress import ip_address
from itertools import product
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import pytest

from tests.unit.agent.relay_packets import Fixture, make_data, make_initiation, new_index
from tests.unit.agent.swim.virtual_network import make_node
from wesher.agent import transport
from wesher.agent.relay.batches import send_batch
from wesher.agent.relay.forwarding import INDEX_LIFETIME_S
from wesher.agent.relay.queues import BACKLOG_BYTES, MAX_FLOWS
from wesher.common.host.addresses import IP_PKTINFO, UDP_GRO
from wesher.common.wire.endpoint import Endpoint

OWN = ip_address("10.0.0.100")
TUNNEL, ETHERNET = 7, 2

BUFFERED_PACKETS = 180  # what Linux keeps for a socket by default
READ_COST, SEND_COST = 1, 4


class Socket(socket.socket):
    """A gossip socket whose calls take virtual time, during which `on_tick` can deliver more packets."""

    def __init__(self) -> None:
        super().__init__(socket.AF_INET, socket.SOCK_DGRAM)
        self.waiting: deque[Any] = deque()
        self.sent: list[tuple[bytes, str, str]] = []  # with the source and the destination
        self.is_full = False
        self.largest_batch = 0
        self.on_tick: Callable[[], None] = lambda: None

    def deliver(self, data: bytes, source: Endpoint, interface: int = TUNNEL) -> None:
        arrival = socket.IPPROTO_IP, IP_PKTINFO, struct.pack("=i4s4s", interface, OWN.packed, OWN.packed)
        if len(self.waiting) < BUFFERED_PACKETS:
            self.waiting.append((data, [arrival], 0, (str(source.ip), source.port)))

    def deliver_batch(self, packets: list[bytes], source: Endpoint, interface: int = TUNNEL) -> None:
        self.deliver(b"".join(packets), source, interface)
        self.waiting[-1][1].insert(0, (socket.SOL_UDP, UDP_GRO, struct.pack("=i", len(packets[0]))))

    def recvmsg(self, *_: Any) -> Any:
        self._spend(READ_COST)
        if not self.waiting:
            raise BlockingIOError
        return self.waiting.popleft()

    def sendmsg(self, parts: Any, ancillary: Any, _flags: Any, to: Any) -> None:
        if self.is_full:
            raise BlockingIOError
        self._spend(SEND_COST * len(parts))
        self.largest_batch = max(self.largest_batch, len(parts))
        self.sent += [(part, socket.inet_ntoa(ancillary[0][2][4:8]), to[0]) for part in parts]

    def _spend(self, ticks: int) -> None:
        for _ in range(ticks):
            self.on_tick()


class Relay(Fixture):
    """A transport around the relay. `a` has sent `to_b`, so that flow is cached."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__()
        self.a, self.b, self.c, self.d = self.members
        self.loop, self.udp = loop, Socket()
        self.node = Mock(drain_actions=list, drain_events=list, get_timer=lambda: 1e9)
        self.gossip = loop.run_until_complete(self._make_transport())
        self.gossip.relay, self.gossip.tunnel_index = self.relay, TUNNEL
        self.gossip.set_tunnels(self.keys, OWN)
        self.to_b = make_data(self.initiate(self.b, self.a)[0], 1392)

    async def _make_transport(self) -> transport.GossipTransport:
        return transport.GossipTransport(self.node, self.udp, Mock(), print)

    def start(self) -> None:
        with patch.object(self.loop, "create_server", AsyncMock()):
            self.loop.run_until_complete(self.gossip.start())

    def turn(self) -> None:
        """Run one round of the event loop, in which the socket is readable."""
        self.loop.call_soon(self.gossip._on_readable, self.udp)
        self.loop.call_soon(self.loop.stop)
        self.loop.run_forever()

    def forward(self, data: bytes, source: Endpoint, interface: int = TUNNEL) -> list[tuple[str, str]]:
        """Return the source and the destination of whatever the relay sends after this packet."""
        self.udp.sent.clear()
        self.udp.deliver(data, source, interface)
        self.turn()
        return [sent[1:] for sent in self.udp.sent]

    def expire_indexes(self) -> None:
        self.now += INDEX_LIFETIME_S
        self.initiate(self.c, self.d)

    def replace_client(self, former: Endpoint, keys: dict[Any, bytes]) -> None:
        self.relay.set_clients({ip: key for ip, key in self.keys.items() if ip != former.ip} | keys)


@pytest.fixture
def mesh(monkeypatch: pytest.MonkeyPatch) -> Iterator[Relay]:
    with closing(asyncio.new_event_loop()) as loop:
        made = Relay(loop)
        monkeypatch.setattr(transport, "monotonic", lambda: made.now)
        with made.udp:
            assert made.forward(made.to_b, made.a) == [(str(OWN), str(made.b.ip))]
            yield made


def test_a_cached_flow_skips_the_rules_and_is_counted(mesh: Relay) -> None:
    mesh.relay.route = Mock(side_effect=AssertionError)
    assert mesh.forward(mesh.to_b[:32], mesh.a) == [(str(OWN), str(mesh.b.ip))]
    assert (mesh.relay.queues.packets, mesh.relay.queues.bytes) == (2, 1392 + 32)


@pytest.mark.covers("T-78")
def test_a_packet_that_only_resembles_a_cached_flow_is_not_forwarded(mesh: Relay) -> None:
    assert mesh.forward(mesh.to_b, mesh.a, ETHERNET) == []
    assert mesh.forward(mesh.to_b, mesh.a._replace(port=1234)) == []
    assert mesh.forward(mesh.to_b[:31], mesh.a) == []


def test_a_repeated_handshake_is_not_forwarded_from_the_cache(mesh: Relay) -> None:
    initiation = make_initiation(mesh.keys[mesh.d.ip], new_index())
    assert [len(mesh.forward(initiation, mesh.c)) for _ in range(2)] == [1, 0]


CLOSURES: dict[str, Callable[[Relay], None]] = {
    "a pause": lambda mesh: mesh.relay.pause(mesh.b.ip, mesh.a.ip, mesh.now, 1),
    "the sender is revoked": lambda mesh: mesh.replace_client(mesh.a, {}),
    "the receiver is revoked": lambda mesh: mesh.replace_client(mesh.b, {}),
    "another node has the receiver's address": lambda mesh: mesh.replace_client(mesh.b, {mesh.b.ip: bytes(32)}),
    "the sender has a new address": lambda mesh: mesh.replace_client(mesh.a, {OWN + 1: mesh.keys[mesh.a.ip]}),
}


@pytest.mark.parametrize("change", [*CLOSURES.values(), Relay.expire_indexes], ids=[*CLOSURES, "the index expires"])
def test_no_cached_flow_survives(mesh: Relay, change: Callable[[Relay], None]) -> None:
    change(mesh)
    assert mesh.forward(mesh.to_b, mesh.a) == []


@pytest.mark.parametrize("change", CLOSURES.values(), ids=CLOSURES)
def test_a_change_drops_the_waiting_packets_of_its_pair_only(mesh: Relay, change: Callable[[Relay], None]) -> None:
    """After a pause, a late packet would pull WireGuard back to the relay."""
    to_d = make_data(mesh.initiate(mesh.d, mesh.c)[0])
    mesh.udp.is_full = True
    assert mesh.forward(mesh.to_b, mesh.a) == mesh.forward(to_d, mesh.c) == []
    change(mesh)
    mesh.udp.is_full = False
    mesh.turn()
    assert [data for data, *_ in mesh.udp.sent] == [to_d]


def test_a_cached_flow_follows_the_receiver_to_a_new_address(mesh: Relay) -> None:
    moved = OWN + 1
    mesh.gossip.set_tunnels({*mesh.keys, moved}, OWN)
    mesh.replace_client(mesh.b, {moved: mesh.keys[mesh.b.ip]})
    assert mesh.forward(mesh.to_b, mesh.a) == [(str(OWN), str(moved))]


def test_a_cached_flow_follows_the_relay_to_a_new_address(mesh: Relay) -> None:
    mesh.gossip.set_tunnels(mesh.keys, OWN + 1)
    assert mesh.forward(mesh.to_b, mesh.a) == [(str(OWN + 1), str(mesh.b.ip))]


def test_neither_the_backlog_nor_the_cache_grows_without_bound(mesh: Relay) -> None:
    queues = mesh.relay.queues
    for flow in range(MAX_FLOWS + 1):
        queues.add(flow, mesh.to_b, mesh.a.ip, mesh.b.ip, ())
    assert not queues.add_if_known(0, mesh.to_b)
    before = queues.bytes
    queues.send(Mock(return_value=1), MAX_FLOWS, Mock())
    assert BACKLOG_BYTES <= queues.bytes - before < BACKLOG_BYTES + len(mesh.to_b)


def test_a_packet_that_the_kernel_refuses_does_not_hold_up_the_next(mesh: Relay) -> None:
    queues, on_error = mesh.relay.queues, Mock()
    for _ in range(2):
        queues.add("flow", mesh.to_b, mesh.a.ip, mesh.b.ip, ())
    queues.send(Mock(side_effect=[PermissionError, 1]), 2, on_error)
    assert (queues.is_empty, on_error.call_count, queues.packets) == (True, 1, 2)


def flood(mesh: Relay, others: Callable[[int], None]) -> Counter[str]:
    """Have `a` send to `b` two and a half times as fast as the relay can forward, and call `others` with the number of
    each packet. Return how many packets each address was sent."""
    mesh.start()
    ticks = iter(range(40_000))

    def on_tick() -> None:
        tick = next(ticks, None)
        if tick is not None and tick % 2:
            mesh.udp.deliver(mesh.to_b, mesh.a)
            others(tick // 2)

    mesh.udp.on_tick = on_tick
    mesh.udp.sent.clear()
    while ticks.__length_hint__() or mesh.udp.waiting or not mesh.relay.queues.is_empty:
        mesh.turn()
    return Counter(to for *_, to in mesh.udp.sent)


def test_a_flood_costs_gossip_and_quiet_pairs_nothing(mesh: Relay) -> None:
    """That includes the flooding node's own traffic with a third one, and the flooding pair's handshakes."""
    to_c, to_d = (make_data(mesh.initiate(one, mesh.a)[0]) for one in (mesh.c, mesh.d))

    def others(number: int) -> None:
        if number % 200 == 0:
            mesh.udp.deliver(b"a ping", mesh.c._replace(port=7946))
            mesh.udp.deliver(to_c, mesh.a)
            mesh.udp.deliver(to_d, mesh.c)
            mesh.udp.deliver(make_initiation(mesh.keys[mesh.b.ip], new_index()), mesh.a)

    mesh.now += 1  # or the initiations would cross that of `b`
    sent = flood(mesh, others)
    assert sent[str(mesh.b.ip)] < 10_000, "the relay was saturated"
    handshakes = sum(len(data) == 148 for data, *_ in mesh.udp.sent)
    assert [mesh.node.receive_datagram.call_count, sent[str(mesh.c.ip)], sent[str(mesh.d.ip)], handshakes] == [100] * 4


def test_a_busy_pair_gets_as_much_as_one_that_sends_five_times_as_fast(mesh: Relay) -> None:
    to_d = make_data(mesh.initiate(mesh.d, mesh.c)[0], 1392)
    sent = flood(mesh, lambda number: None if number % 5 else mesh.udp.deliver(to_d, mesh.c))
    assert sent[str(mesh.d.ip)] == pytest.approx(sent[str(mesh.b.ip)], rel=0.1)


@pytest.mark.parametrize("missing", [None, "getsockopt", "setsockopt"])
def test_batches_are_sent_only_if_the_kernel_has_both_options(mesh: Relay, missing: str | None) -> None:
    if missing:
        setattr(mesh.udp, missing, Mock(side_effect=OSError))
    mesh.start()
    mesh.udp.deliver(mesh.to_b, mesh.a)
    assert len(mesh.forward(mesh.to_b, mesh.a)) == 2
    assert mesh.udp.largest_batch == (1 if missing else 2)


@pytest.mark.parametrize("is_relay", [False, True])
def test_only_a_relay_asks_for_batches(mesh: Relay, is_relay: bool) -> None:
    mesh.gossip.relay = mesh.relay if is_relay else None
    mesh.start()
    assert mesh.udp.getsockopt(socket.SOL_UDP, UDP_GRO) == is_relay


def test_each_packet_of_a_batch_has_to_pass_the_rules(mesh: Relay) -> None:
    to_c, paused = (make_data(mesh.initiate(one, mesh.a)[0], 148) for one in (mesh.c, mesh.d))
    mesh.relay.pause(mesh.a.ip, mesh.d.ip, mesh.now, 1)
    to_b = mesh.to_b[:148]
    batch = [to_b, make_data(new_index(), 148), paused, bytes(148), to_c, to_b[:31]]
    mesh.udp.sent.clear()
    for interface in (TUNNEL, ETHERNET):
        mesh.udp.deliver_batch(batch, mesh.a, interface)
    mesh.turn()
    assert [(data, to) for data, _, to in mesh.udp.sent] == [(to_b, str(mesh.b.ip)), (to_c, str(mesh.c.ip))]


def test_gossip_that_the_kernel_has_merged_is_split(mesh: Relay) -> None:
    mesh.udp.deliver_batch([b"ping", b"ping", b"ack"], mesh.c._replace(port=7946), ETHERNET)
    mesh.turn()
    assert [call.args[0] for call in mesh.node.receive_datagram.call_args_list] == [b"ping", b"ping", b"ack"]


def test_a_batch_of_tiny_junk_costs_no_more_than_one_datagram(mesh: Relay) -> None:
    mesh.node.receive_datagram.side_effect = make_node("relay", mesh.d).receive_datagram
    for interface in (ETHERNET, TUNNEL) * 50:
        mesh.udp.deliver_batch([b"x"] * 128, mesh.a, interface)
    mesh.turn()
    assert (len(mesh.udp.waiting), mesh.node.receive_datagram.call_count) == (0, 50)


def test_a_flood_of_batches_yields_to_gossip_after_as_many_packets_as_any_other(mesh: Relay) -> None:
    for _ in range(100):
        mesh.udp.deliver_batch([mesh.to_b[:32]] * 128, mesh.a)
    mesh.turn()
    assert len(mesh.udp.waiting) == 98


@pytest.mark.parametrize("pairs", [3, 30])
def test_pairs_get_equally_many_packets_whatever_their_sizes(mesh: Relay, pairs: int) -> None:
    queues, udp = mesh.relay.queues, mesh.udp
    envelopes = [([(0, 0, bytes(8))], 0, (pair,)) for pair in range(pairs)]
    udp.sent.clear()
    for _ in range(6):
        for number, pair in product(range(40), range(pairs)):
            size = (1392, 32, 32 + 16 * number)[pair % 3]
            queues.add(pair, mesh.to_b[:size], mesh.a.ip, OWN + pair, envelopes[pair])
        queues.send(partial(send_batch, udp), 96 if pairs == 3 else 240, Mock())
    shares = Counter(to for *_, to in udp.sent)
    assert len({shares[pair] for pair in range(pairs)}) == 1
