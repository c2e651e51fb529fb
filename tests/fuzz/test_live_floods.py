"""Attacks over real sockets: a node still answers pings during a flood of streams and datagrams."""

from __future__ import annotations

import asyncio
import os
import socket
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from ipaddress import IPv4Address
from itertools import count
from random import Random

import pytest

from tests.lab import bound
from tests.unit.common.wire.worst_inputs import PACKETS, STREAMS
from wesher.agent.swim.config import SwimConfig
from wesher.agent.swim.member import Identity
from wesher.agent.swim.node import Node
from wesher.agent.swim.streams.table import BASE_STREAM_BYTES, MAX_BUFFERED_BYTES, MAX_STREAMS, STREAM_BYTES_PER_MEMBER
from wesher.agent.transport import GossipTransport
from wesher.common.host.clock import monotonic
from wesher.common.wire.codec import encode
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.limits import ENCRYPTION_OVERHEAD_BYTES, MAX_PUSH_PULL_NODES
from wesher.common.wire.messages import Ack, Ping
from wesher.common.wire.packet import decrypt_packet, encrypt_packet
from wesher.launcher.sockets import bind

LOOPBACK = IPv4Address("127.0.0.1")
RING = Keyring([bytes(32)])
CONFIG = replace(SwimConfig.lan(), stream_timeout=4.0)
LONGEST = BASE_STREAM_BYTES + STREAM_BYTES_PER_MEMBER * CONFIG.max_members
CONNECTIONS = 200
"""Connections at the same time: more than the node accepts, and fewer than this process may have open."""

UDP_ROOM = 65507 - ENCRYPTION_OVERHEAD_BYTES
"""Bytes of plaintext that fit into a datagram of IPv4."""

_nonces = count(1)


def nonce() -> bytes:
    """Return a new nonce each time."""
    return next(_nonces).to_bytes(12, "big")


class Victim:
    """A node on a free port of the loopback."""

    def __init__(self) -> None:
        udp, tcp = bind(LOOPBACK, 0)
        udp.close()  # the kernel has chosen two different ports
        self.at = Endpoint(LOOPBACK, tcp.getsockname()[1])
        udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        udp.bind((str(LOOPBACK), self.at.port))
        self.node = Node(
            CONFIG,
            RING,
            Identity("a", LOOPBACK.packed, self.at.port),
            meta=b"",
            incarnation=1,
            now=monotonic(),
            seconds_since_2020=200_000_000,
            rng=Random(0),
            nonce=nonce,
        )
        self.gossip = GossipTransport(self.node, udp, tcp, lambda event: None)

    @property
    def buffered_bytes(self) -> int:
        """The bytes that wait in streams."""
        return sum(exchange.reader.buffered_bytes for exchange in self.node._stream_table._by_stream.values())


class Attacker:
    """An attacker with the cluster key, which sends pings and other datagrams from one socket.

    `slowest` is the longest time until an ack, in seconds.
    """

    def __init__(self, victim: Victim) -> None:
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self._socket.connect((str(victim.at.ip), victim.at.port))
        self.acked = 0
        self.slowest = 0.0

    def send(self, plain: bytes) -> None:
        """Send a datagram with any plaintext."""
        self._socket.send(RING.encrypt(plain, b"", nonce()))

    async def ping(self, number: int) -> None:
        """Send a ping until it is acked. Some packets are lost, because a socket buffer can be full."""
        loop, begun = asyncio.get_running_loop(), time.monotonic()
        while True:
            self._socket.send(encrypt_packet([encode(Ping(number, "a"))], RING, nonce()))
            try:
                async with asyncio.timeout(2):
                    while Ack(number) not in decrypt_packet(await loop.sock_recv(self._socket, 65536), RING).messages:
                        pass
            except TimeoutError:
                continue
            self.acked += 1
            self.slowest = max(self.slowest, time.monotonic() - begun)
            return

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()


async def open_connection(victim: Victim, data: bytes) -> socket.socket:
    """Connect to the node, and send `data`. The node may close the connection earlier."""
    loop = asyncio.get_running_loop()
    connection = socket.socket(socket.AF_INET, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    await loop.sock_connect(connection, (str(victim.at.ip), victim.at.port))
    with suppress(OSError):  # the node may close it
        await loop.sock_sendall(connection, data)
    return connection


async def until(reached: Callable[[], bool]) -> None:
    """Poll until `reached` returns True. The time limit of the test ends the wait."""
    while not reached():
        await asyncio.sleep(0.01)


def run_attack(attack: Callable[[Victim, Attacker], Awaitable[None]]) -> None:
    """Run `attack` with a node and an attacker. Fail if there is an exception in the event loop."""

    async def run() -> None:
        faults: list[dict[str, object]] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: faults.append(context))
        victim = Victim()
        attacker = Attacker(victim)
        await victim.gossip.start()
        try:
            async with asyncio.timeout(bound(60)):
                await attack(victim, attacker)
        finally:
            victim.gossip.stop()
            attacker.close()
        assert faults == []

    asyncio.run(run())


def test_a_node_answers_pings_during_many_incomplete_streams():
    """Each connection announces the longest stream, and sends half of it.

    The memory for them is limited, and is free again after the timeout.
    """

    async def attack(victim: Victim, attacker: Attacker) -> None:
        half = b"\x0a" + LONGEST.to_bytes(4, "big") + b"\x01" + bytes(LONGEST // 2)
        descriptors = len(os.listdir("/proc/self/fd"))
        tasks = [asyncio.create_task(open_connection(victim, half)) for _ in range(CONNECTIONS)]
        most = 0
        for number in range(100):
            await attacker.ping(number)
            most = max(most, victim.buffered_bytes)
            assert len(victim.node._stream_table) <= MAX_STREAMS
        connections = await asyncio.gather(*tasks)
        print(f"{most / 2**20:.0f} MiB held at most; slowest of {attacker.acked} acks {attacker.slowest * 1000:.0f} ms")
        assert most <= MAX_BUFFERED_BYTES + 256 * 1024  # one read can exceed the limit
        await until(lambda: len(victim.node._stream_table) == 0)
        assert victim.buffered_bytes == 0
        for connection in connections:
            connection.close()
        await until(lambda: len(os.listdir("/proc/self/fd")) <= descriptors + 1)
        reasons = ("too many streams", "too much buffered", "asked too often")
        closed = sum(victim.node.counters[reason] for reason in reasons)
        assert closed >= CONNECTIONS - MAX_STREAMS

    run_attack(attack)


@pytest.mark.covers("T-52")
def test_a_node_answers_pings_between_the_most_expensive_streams_and_datagrams():
    """They come from an attacker with the cluster key, and are as long as they may be."""

    async def attack(victim: Victim, attacker: Attacker) -> None:
        tasks = []
        for name in ("codes of nine bits", "codes that save nothing", "valid entries", "a bomb of valid messages"):
            plain = STREAMS[name](LONGEST)
            header = b"\x0a" + (len(plain) + 29).to_bytes(4, "big")
            tasks.append(asyncio.create_task(open_connection(victim, header + RING.encrypt(plain, header, nonce()))))
        for number, plain in enumerate(plain for plain in PACKETS.values() if len(plain) <= UDP_ROOM):
            attacker.send(plain)
            await attacker.ping(number)
        connections = await asyncio.gather(*tasks)
        await until(lambda: len(victim.node._stream_table) == 0)
        await attacker.ping(1000)
        for connection in connections:
            connection.close()
        print(f"slowest of {attacker.acked} acks {attacker.slowest * 1000:.0f} ms; {dict(victim.node.counters)}")
        assert len(victim.node.members()) <= CONFIG.max_members
        # both push/pulls of valid entries were read to their end
        assert victim.node.counters["too many members"] >= 2 * (MAX_PUSH_PULL_NODES - CONFIG.max_members)

    run_attack(attack)
