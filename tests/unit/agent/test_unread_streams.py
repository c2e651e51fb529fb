"""Streams whose other end does not read. They use memory only for a few seconds."""

import asyncio
import os
import socket
from collections import Counter
from ipaddress import IPv4Address

import pytest

from tests.lab import bound
from tests.unit.ports import find_free_port
from wesher.agent import transport as gossip
from wesher.agent.swim.io import Action, CloseStream, SendStream, StreamAccepted, StreamInput
from wesher.agent.swim.member import Identity
from wesher.launcher.sockets import bind

SIZE = 16_000_000


class GenerousNode:
    """A node that answers each connection with more data than any buffer can store."""

    def __init__(self) -> None:
        self.identity = Identity("generous", bytes(4), 7946)
        self.counters: Counter[str] = Counter()
        self._actions: list[Action] = []

    def drain_actions(self) -> list[Action]:
        """Return the actions that are not done yet."""
        actions, self._actions = self._actions, []
        return actions

    def drain_events(self) -> list[object]:
        """Return no events."""
        return []

    def get_timer(self) -> float:
        """Return a time that never comes."""
        return 1e9

    def receive_stream(self, event: StreamInput, _now: float) -> None:
        """Answer a new connection, and close it."""
        if isinstance(event, StreamAccepted):
            self._actions += [SendStream(event.stream, bytes(SIZE)), CloseStream(event.stream)]


def test_a_closed_stream_that_the_other_end_does_not_read_is_aborted(monkeypatch):
    """The socket is closed, and most of the unsent data is removed from memory."""
    monkeypatch.setattr(gossip, "_LINGER_TIMEOUT_S", 0.1)

    async def run() -> int:
        udp, tcp = bind(IPv4Address("127.0.0.1"), find_free_port())
        transport = gossip.GossipTransport(GenerousNode(), udp, tcp, on_event=lambda _: None)  # type: ignore[arg-type]
        await transport.start()
        loop, read = asyncio.get_running_loop(), 0
        with socket.socket() as lazy:
            lazy.setblocking(False)
            alone = _open_descriptors()
            await loop.sock_connect(lazy, tcp.getsockname())
            for expected in (alone + 1, alone):  # our end is accepted, and then closed
                while _open_descriptors() != expected:
                    await asyncio.sleep(0)
            while data := await loop.sock_recv(lazy, 1 << 20):
                read += len(data)
        transport.stop()
        return read

    async def bounded() -> int:
        async with asyncio.timeout(bound(20)):
            return await run()

    assert asyncio.run(bounded()) < SIZE


@pytest.mark.full
def test_a_closed_stream_that_was_read_to_its_end_causes_no_error_later(monkeypatch):
    """asyncio reports an error in the log if a stream is aborted after its end."""
    monkeypatch.setattr(gossip, "_LINGER_TIMEOUT_S", bound(0.3))

    async def run() -> tuple[int, list[dict[str, object]]]:
        udp, tcp = bind(IPv4Address("127.0.0.1"), find_free_port())
        transport = gossip.GossipTransport(GenerousNode(), udp, tcp, on_event=lambda _: None)  # type: ignore[arg-type]
        await transport.start()
        errors: list[dict[str, object]] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
        reader, writer = await asyncio.open_connection(*tcp.getsockname(), limit=1 << 24)
        read = len(await reader.read())
        writer.close()
        await asyncio.sleep(bound(0.4))  # longer than the time after which it would be aborted
        transport.stop()
        return read, errors

    assert asyncio.run(run()) == (SIZE, [])


@pytest.mark.covers("T-56")
def test_closed_streams_that_are_not_read_can_store_only_a_limited_amount(monkeypatch):
    """The oldest stream is aborted. The clients that connected last still get all data."""
    monkeypatch.setattr(gossip, "_MAX_UNSENT_BYTES", 2 * SIZE)

    async def run() -> list[int]:
        udp, tcp = bind(IPv4Address("127.0.0.1"), find_free_port())
        transport = gossip.GossipTransport(GenerousNode(), udp, tcp, on_event=lambda _: None)  # type: ignore[arg-type]
        await transport.start()
        streams = [await asyncio.open_connection(*tcp.getsockname(), limit=1024) for _ in range(4)]
        for reader, _ in streams:
            await reader.readexactly(1)  # answered, and closed on the other side
        read = []
        for reader, writer in reversed(streams):
            try:
                read.append(1 + len(await reader.read()))
            except ConnectionResetError:
                read.append(0)
            writer.close()
        transport.stop()
        return read

    async def bounded() -> list[int]:
        async with asyncio.timeout(bound(20)):
            return await run()

    *latest, _, oldest = asyncio.run(bounded())
    assert latest == [SIZE, SIZE]
    assert oldest < SIZE


def _open_descriptors() -> int:
    return len(os.listdir("/proc/self/fd"))
