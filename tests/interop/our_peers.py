"""The other side of the tests with Go peers: wesher's nodes and scripted peers, on real sockets in 127.0.0.0/8.

`OurNode` is a node as the daemon runs it. All nodes share one event loop in its own thread, and the tests poll from
outside. A `Cable` around the UDP socket can lose, block and record datagrams, because the loopback interface cannot do
that.

`RawPeer` sends exactly the messages that a test gives it, and records the answers. So a test can ask a Go peer and a
node of wesher the same question.
"""

from __future__ import annotations

import asyncio
import os
import socket
import threading
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Iterator
from dataclasses import dataclass, replace
from ipaddress import IPv4Address, IPv6Address, ip_address
from random import Random
from typing import Any, Final, TypeVar

from tests.lab.until import until
from wesher.agent.swim.config import SwimConfig
from wesher.agent.swim.event import (
    Event,
    LeaveFinished,
    MemberGone,
    MemberJoined,
    MemberUpdated,
    NameConflictDetected,
    PushPullFinished,
)
from wesher.agent.swim.io import StreamEnded
from wesher.agent.swim.member import Identity, Member
from wesher.agent.swim.node import Node
from wesher.agent.transport import GossipTransport
from wesher.common.host.clock import monotonic, seconds_since_2020
from wesher.common.wire.codec import encode
from wesher.common.wire.endpoint import Endpoint, make_endpoint
from wesher.common.wire.errors import WireError
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.limits import VSN
from wesher.common.wire.messages import (
    Ack,
    Alive,
    Message,
    NodeState,
    PacketMessage,
    Ping,
    PushNodeState,
    PushPull,
    StreamMessage,
)
from wesher.common.wire.packet import decrypt_packet, encrypt_packet
from wesher.common.wire.stream import StreamReader, encrypt_stream
from wesher.launcher.sockets import bind

KEY: Final = bytes(range(32))
OTHER_KEY: Final = bytes(range(32, 64))

QUICK: Final = replace(
    SwimConfig.lan(),
    probe_interval=0.5,
    probe_timeout=0.2,
    suspicion_mult=4,
    gossip_interval=0.1,
    push_pull_interval=5.0,
    gossip_to_the_dead=30.0,
    stream_timeout=5.0,
)
"""Short timers for both sides. A death is known after about 3 s."""

_T = TypeVar("_T")


# --- the event loop


class Loop:
    """An event loop in a thread. It keeps exceptions that no code handles, for the end of the test."""

    def __init__(self) -> None:
        self._faults: list[dict[str, Any]] = []
        self._loop = asyncio.new_event_loop()
        self._loop.set_exception_handler(lambda _, context: self._faults.append(context))
        threading.Thread(target=self._loop.run_forever, name="our nodes", daemon=True).start()

    def take_faults(self) -> list[dict[str, Any]]:
        """Return the unhandled exceptions since the last call."""
        faults = self.do(lambda: list(self._faults))
        self._faults.clear()
        return faults

    def do(self, action: Callable[[], _T]) -> _T:
        """Run `action` in the thread of the loop, and return its result."""

        async def run() -> _T:
            return action()

        return self.run(run())

    def run(self, work: Coroutine[Any, Any, _T]) -> _T:
        """Run a coroutine in the thread of the loop, and return its result."""
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(timeout=60)


_loops: list[Loop] = []


def get_loop() -> Loop:
    """Return the only event loop, and start it at the first call."""
    if not _loops:
        _loops.append(Loop())
    return _loops[0]


# --- datagrams


@dataclass(frozen=True, slots=True)
class Datagram:
    """A datagram that the node has sent or received, with the endpoint of the other side."""

    sent: bool
    other: Endpoint
    data: bytes


class Cable:
    """A UDP socket with faults. It loses datagrams by chance, or blocks some addresses. It does not record lost
    datagrams."""

    def __init__(self, udp: socket.socket, seed: str) -> None:
        self.family = udp.family
        self.loss = 0.0
        self.cut: set[IPv4Address | IPv6Address] = set()
        """Addresses to and from which no datagram passes."""
        self.no_streams: set[IPv4Address | IPv6Address] = set()
        """Addresses to which the node cannot open a stream."""
        self.refuses_streams = False
        """Whether the node closes every stream that others open. On loopback, their addresses are not known."""
        self.datagrams: deque[Datagram] = deque(maxlen=20_000)
        self.lost = 0
        self._udp = udp
        self._rng = Random(seed)

    def fileno(self) -> int:
        return self._udp.fileno()

    def close(self) -> None:
        self._udp.close()

    def sendmsg(self, parts: list[bytes], ancillary: list[Any], flags: int, address: tuple[Any, ...]) -> None:
        if self._passes(True, b"".join(parts), address):
            self._udp.sendmsg(parts, ancillary, flags, address)

    def recvmsg(self, size: int, more: int) -> tuple[bytes, list[tuple[int, int, bytes]], int, tuple[Any, ...]]:
        while True:
            data, ancillary, flags, address = self._udp.recvmsg(size, more)
            if self._passes(False, data, address):
                return data, ancillary, flags, address

    def _passes(self, sent: bool, data: bytes, address: tuple[Any, ...]) -> bool:
        other = make_endpoint(ip_address(address[0]).packed, address[1])
        if other.ip in self.cut or self._rng.random() < self.loss:
            self.lost += 1
            return False
        self.datagrams.append(Datagram(sent, other, data))
        return True


class _Driver(GossipTransport):
    """The daemon's transport, except that a cut can also block streams."""

    def __init__(self, node: Node, cable: Cable, tcp: socket.socket, on_event: Callable[[Event], None]) -> None:
        super().__init__(node, cable, tcp, on_event)  # type: ignore[arg-type]  # what it uses of a socket, Cable has
        self._cable = cable

    async def stop_without_leaks(self) -> None:
        """asyncio leaks a connection that it has only just accepted when its server closes. The daemon exits anyway,
        but here the ResourceWarning would fail a later test."""
        self._loop.remove_reader(self._tcp)
        await asyncio.sleep(0)  # asyncio creates the connection's transport
        await asyncio.sleep(0)  # and calls connection_made
        self.stop()

    def _create_accepted_stream(self) -> asyncio.Protocol:
        return _HangUp() if self._cable.refuses_streams else super()._create_accepted_stream()

    async def _dial(self, stream: int, to: Endpoint) -> None:
        if to.ip in self._cable.no_streams:
            self.on_stream_input(StreamEnded(stream, "cut"))
        else:
            await super()._dial(stream, to)


class _HangUp(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        transport.abort()


# --- a node of wesher


class OurNode:
    """A node of wesher at the endpoint `at`. `announced` has the bytes of the address that it announces, by default
    4."""

    def __init__(
        self,
        name: str,
        at: Endpoint,
        *,
        meta: bytes = b"",
        key: bytes = KEY,
        config: SwimConfig = QUICK,
        incarnation: int | None = None,
        vsn: bytes = VSN,
        announced: bytes | None = None,
        bind_to: IPv4Address | IPv6Address | None = None,
    ) -> None:
        self.name = name
        self.at = at
        self.history: list[tuple[float, Event]] = []
        """The events that the node has reported, with their times."""
        self._ring = Keyring([key])
        self._loop = get_loop()
        udp, tcp = bind(bind_to or self.at.ip, self.at.port)
        self.cable = Cable(udp, name)
        self.node = Node(
            config,
            self._ring,
            Identity(name, announced or self.at.ip.packed, self.at.port, vsn),
            meta=meta,
            incarnation=seconds_since_2020() if incarnation is None else incarnation,
            now=monotonic(),
            seconds_since_2020=seconds_since_2020(),
            rng=Random(name),
            nonce=lambda: os.urandom(12),
        )
        self._gossip = self._loop.do(lambda: _Driver(self.node, self.cable, tcp, self._on_event))
        self._loop.run(self._gossip.start())
        self._runs = True

    # --- its commands

    def begin_join(self, *contacts: Endpoint) -> None:
        """Join the cluster without waiting for the result."""
        self._do(lambda: self.node.join(contacts, monotonic()))

    def join(self, contact: Endpoint, within: float = 10) -> str:
        """Join the cluster through one contact. Return the error, or "" if there is none."""
        before = len(self.exchanges)
        self.begin_join(contact)
        until(lambda: len(self.exchanges) > before, within, f"{self.name} has an answer from {contact}")
        return self.exchanges[before].failure

    def update_meta(self, meta: bytes) -> None:
        """Announce other metadata."""
        self._do(lambda: self.node.update_meta(meta))

    def forget(self, name: str) -> None:
        """Let every node of wesher forget `name`."""
        self._do(lambda: self.node.forget(name, monotonic()))

    def leave(self, within: float = 10) -> None:
        """Leave the cluster, and then stop."""
        self._do(lambda: self.node.leave(monotonic()))
        until(lambda: any(isinstance(event, LeaveFinished) for event in self.events), within, f"{self.name} has left")
        self.kill()

    def kill(self) -> None:
        """Stop without a message to the others, and close the sockets."""
        if self._runs:
            self._runs = False
            self._loop.run(self._gossip.stop_without_leaks())

    def isolate(self, others: Iterable[IPv4Address | IPv6Address]) -> None:
        """Block datagrams and streams to and from these addresses. An empty list ends the cut."""
        cut = set(others)

        def act() -> None:
            self.cable.cut = cut
            self.cable.no_streams = cut
            self.cable.refuses_streams = bool(cut)

        self._loop.do(act)

    def _do(self, command: Callable[[], None]) -> None:
        def act() -> None:
            command()
            self._gossip.process_output()

        self._loop.do(act)

    def _on_event(self, event: Event) -> None:
        self.history.append((monotonic(), event))

    # --- its view

    @property
    def events(self) -> list[Event]:
        """The events that the node has reported."""
        return [event for _, event in list(self.history)]

    @property
    def exchanges(self) -> list[PushPullFinished]:
        """The finished push/pulls with which the node wanted to join."""
        return [event for event in self.events if isinstance(event, PushPullFinished) and event.join]

    def members(self) -> dict[str, Member]:
        """Return all members that it knows, by name."""
        return {member.name: member for member in self._loop.do(self.node.members)}

    def live(self) -> set[str]:
        """Return the names of all live members, and its own name."""
        return {member.name for member in self.members().values() if member.is_live}

    def state_of(self, name: str) -> NodeState | None:
        """Return the state of a member, or None if the node does not know it."""
        member = self.members().get(name)
        return None if member is None else member.state

    def events_about(self, name: str) -> list[str]:
        """Return the events about a member, with the names that the Go peers use."""
        words = {MemberJoined: "join", MemberUpdated: "update", MemberGone: "leave", NameConflictDetected: "conflict"}
        known = [(words.get(type(event)), getattr(event, "member", None)) for event in self.events]
        return [word for word, member in known if word is not None and member is not None and member.name == name]

    def sent_messages(self, kind: type[_T], to: Endpoint | None = None) -> list[_T]:
        """Return the messages of this kind that the node has sent in datagrams, to all or to one endpoint."""
        return list(self._messages(kind, to, sent=True))

    def received_messages(self, kind: type[_T], source: Endpoint | None = None) -> list[_T]:
        """Return the messages of this kind that the node has received in datagrams, from all or from one endpoint."""
        return list(self._messages(kind, source, sent=False))

    def get_counter(self, what: str) -> int:
        """Return one of the node's counters. Most of them count dropped messages, by their reason."""
        return self.node.counters[what]

    def _messages(self, kind: type[_T], other: Endpoint | None, *, sent: bool) -> Iterator[_T]:
        for datagram in self._loop.do(lambda: list(self.cable.datagrams)):
            if datagram.sent is not sent or other not in (None, datagram.other):
                continue
            try:
                yield from (m for m in decrypt_packet(datagram.data, self._ring).messages if isinstance(m, kind))
            except WireError:
                continue


# --- a scripted peer


class RawPeer:
    """A peer that does nothing by itself. It sends the messages that a test gives it, and records what it receives.

    It encrypts with `key`, and can also decrypt with `also`. If `acks` is true, it answers pings for its own name or
    for no name. So the others consider it alive.

    `answer` is the reply to a push/pull that another node begins. If it is None, the peer closes the stream without a
    reply.
    """

    def __init__(self, name: str, at: Endpoint, *, key: bytes = KEY, also: bytes = KEY, acks: bool = True) -> None:
        self.name = name
        self.at = at
        self.ring = Keyring([key, also])
        self.acks = acks
        self.answer: PushPull | None = PushPull(False, ())
        self.received: list[tuple[Endpoint, PacketMessage]] = []
        self.layers: set[str] = set()
        """The layers around the messages that it has received, such as encryption and compression."""
        self.exchanges: list[StreamMessage] = []
        """The messages that arrived over streams of other nodes."""

        self._udp, self._tcp = bind(self.at.ip, self.at.port)
        self._udp.settimeout(0.02)
        self._tcp.settimeout(0.02)
        self._closed = threading.Event()
        self._threads = [threading.Thread(target=run, daemon=True) for run in (self._listen, self._serve)]
        for thread in self._threads:
            thread.start()

    def close(self) -> None:
        """Close its sockets."""
        self._closed.set()
        for thread in self._threads:
            thread.join()
        self._udp.close()
        self._tcp.close()

    # --- over UDP

    def alive(self, incarnation: int = 1, meta: bytes = b"", **other: Any) -> Alive:
        """Return its own announcement. `other` has further fields."""
        return replace(Alive(incarnation, self.name, self.at.ip.packed, self.at.port, meta), **other)

    def send_messages(self, to: Endpoint, *messages: Message) -> None:
        """Send messages in one packet."""
        self.send(to, encrypt_packet([encode(message) for message in messages], self.ring, os.urandom(12)))

    def send_encrypted(self, to: Endpoint, plain: bytes) -> None:
        """Encrypt exactly these bytes, and send them in one packet."""
        self.send(to, self.ring.encrypt(plain, b"", os.urandom(12)) if plain else b"")

    def send(self, to: Endpoint, data: bytes) -> None:
        """Send a datagram with exactly these bytes."""
        self._udp.sendto(data, (str(to.ip), to.port))

    def received_messages(self, kind: type[_T], source: Endpoint | None = None) -> list[_T]:
        """Return the messages of this kind that have arrived in datagrams."""
        return [m for at, m in list(self.received) if isinstance(m, kind) and source in (None, at)]

    # --- over TCP

    def send_over_stream(self, to: Endpoint, plain: bytes) -> None:
        """Open a stream and send this encoded message. Do not wait for an answer."""
        with socket.create_connection((str(to.ip), to.port), timeout=20) as stream:
            stream.sendall(encrypt_stream(plain, self.ring, os.urandom(12)))

    def ask(self, to: Endpoint, message: StreamMessage | bytes) -> StreamMessage | None:
        """Open a stream, send a message, and return the answer. If the other side only closes the stream, return None.

        Bytes are a message that is already encoded.
        """
        plain = message if isinstance(message, bytes) else encode(message)
        return self.ask_raw(to, encrypt_stream(plain, self.ring, os.urandom(12)))

    def ask_raw(self, to: Endpoint, data: bytes) -> StreamMessage | None:
        """Open a stream, send exactly these bytes, and return the answer or None."""
        reader = StreamReader(self.ring)
        with socket.create_connection((str(to.ip), to.port), timeout=20) as stream:
            stream.sendall(data)
            while True:
                try:
                    received = stream.recv(1 << 16)
                except ConnectionResetError:
                    return None
                if not received:
                    return None
                answer = reader.feed(received)
                if answer is not None:
                    return answer

    def exchange(
        self, to: Endpoint, *entries: PushNodeState, join: bool = False, **more: Any
    ) -> dict[str, PushNodeState]:
        """Do one push/pull, and return the entries of the other side by name."""
        answer = self.ask(to, PushPull(join, entries, **more))
        assert isinstance(answer, PushPull), f"{to} answered a push/pull with {answer!r}"
        return {entry.name: entry for entry in answer.nodes}

    def view(self, of: Endpoint) -> dict[str, PushNodeState]:
        """Return the entries of a peer by name, without sending it any."""
        return self.exchange(of)

    def entry(
        self, incarnation: int = 1, state: NodeState = NodeState.ALIVE, meta: bytes = b"", **other: Any
    ) -> PushNodeState:
        """Return its own entry for a push/pull. `other` has further fields."""
        made = PushNodeState(self.name, self.at.ip.packed, self.at.port, meta, incarnation, state)
        return replace(made, **other)

    # --- its threads

    def _listen(self) -> None:
        while not self._closed.is_set():
            try:
                data, (host, port) = self._udp.recvfrom(65536)[:2]
                opened = decrypt_packet(data, self.ring)
            except (TimeoutError, ConnectionRefusedError, WireError):
                continue
            source = Endpoint(ip_address(host), port)
            self.layers.update(opened.layers)
            for message in opened.messages:
                self.received.append((source, message))
                if isinstance(message, Ping) and self.acks and message.node in ("", self.name):
                    self.send_messages(source, Ack(message.seq_no))

    def _serve(self) -> None:
        while not self._closed.is_set():
            try:
                stream, _ = self._tcp.accept()
            except TimeoutError:
                continue
            with stream:
                stream.settimeout(5)
                try:
                    self._serve_one(stream)
                except (OSError, WireError):
                    continue

    def _serve_one(self, stream: socket.socket) -> None:
        reader = StreamReader(self.ring)
        message: StreamMessage | None = None
        while message is None:
            received = stream.recv(1 << 16)
            if not received:
                return
            message = reader.feed(received)
        self.exchanges.append(message)
        if isinstance(message, PushPull) and self.answer is not None:
            stream.sendall(encrypt_stream(encode(self.answer), self.ring, os.urandom(12)))
