"""Run a whole node on a tape of datagrams, streams and waits, from strangers and from insiders.

Random bytes rarely make a message that the node accepts. So some choices build a message about a few names, or an
answer to a request of the node.

Promises:

- The node raises nothing, and its next timer is always in the future.
- The table, the queues and the packets stay within their limits.
- The node keeps its identity, and its own incarnation never falls.
- Another node can read everything that this node sends.
"""

from __future__ import annotations

from collections import deque
from dataclasses import replace
from ipaddress import IPv4Address
from itertools import count
from random import Random
from typing import Final

from security.fuzz.tape import Tape
from security.fuzz.targets.packet import RING
from wesher.agent.swim.config import SwimConfig
from wesher.agent.swim.io import (
    Connect,
    SendDatagram,
    SendStream,
    StreamAccepted,
    StreamConnected,
    StreamData,
    StreamEnded,
)
from wesher.agent.swim.member import Identity
from wesher.agent.swim.node import Node
from wesher.common.config.timing import PROFILES
from wesher.common.wire.codec import encode
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.extensions import Handshake
from wesher.common.wire.limits import UDP_BUFFER_SIZE
from wesher.common.wire.messages import (
    Ack,
    Alive,
    Dead,
    IndirectPing,
    Message,
    Nack,
    NodeState,
    Ping,
    PushNodeState,
    PushPull,
    Suspect,
)
from wesher.common.wire.packet import decrypt_packet
from wesher.common.wire.stream import StreamReader
from wesher.common.wire.view_query import HANDSHAKE_REQUEST, make_handshake_reports

HERE: Final = Endpoint(IPv4Address("10.0.0.1"), 7946)
STRANGER: Final = Endpoint(IPv4Address("192.0.2.9"), 5555)
NAMES: Final = ("a", "b", "c", "d", "e")
"""The members' names. The node under test is `a`."""

_START: Final = 1000.0
_TODAY: Final = 200_000_000
_STEPS: Final = 200
_MEMBERS: Final = 4
_COUNTERS: Final = 64
_NONCE: Final = bytes(12)


def check(data: bytes) -> None:
    """Run one node until the tape ends."""
    tape = Tape(data)
    life = Life(tape.number())
    for _ in range(_STEPS):
        if not tape:
            break
        life.step(tape)
        life.look()
    life.wait(0.0)


class Life:
    """The node, its clock, and its open requests."""

    def __init__(self, seed: int) -> None:
        numbers = count()
        self.node = Node(
            replace(SwimConfig.profile(PROFILES[seed % 3]), max_members=_MEMBERS),
            RING,
            Identity("a", HERE.ip.packed, HERE.port),
            meta=b"meta",
            incarnation=1,
            now=_START,
            seconds_since_2020=_TODAY,
            rng=Random(seed),
            nonce=lambda: next(numbers).to_bytes(12, "big"),
        )
        self.now = _START
        self._incarnation = 1
        self._asked: deque[int] = deque([0], maxlen=16)
        self._dialled: deque[int] = deque([2], maxlen=16)

    def step(self, tape: Tape) -> None:
        """Carry out the next choice of the tape."""
        match tape.number() % 14:
            case 0:
                self.node.receive_datagram(tape.text(), STRANGER, self.now)
            case 1 | 2:
                self._insider(tape.text(), _place(tape))
            case 3 | 4 | 5:
                self._insider(encode(self._message(tape)), _place(tape))
            case 6:
                self.wait(tape.number() / 50)
            case 7:
                self.node.receive_stream(StreamAccepted(tape.number() | 1), self.now)
            case 8:
                self.node.receive_stream(StreamData(self._stream(tape), tape.text()), self.now)
            case 9:
                self._say(self._stream(tape), tape.text())
            case 10:
                self._say(self._stream(tape), encode(_exchange(tape)))
            case 11:
                self.node.receive_stream(StreamEnded(self._stream(tape), "broke"), self.now)
            case 12:
                self.node.receive_stream(StreamConnected(self._stream(tape)), self.now)
            case 13:
                self._command(tape)

    def wait(self, seconds: float) -> None:
        """Let time pass."""
        self.now += seconds
        self.node.handle_timer(self.now)
        assert self.node.get_timer() > self.now

    def look(self) -> None:
        """Check the node's state and the packets that it sends."""
        members = self.node.members()
        assert len({member.name for member in members}) == len(members) <= _MEMBERS
        assert self.node.me.endpoint == HERE
        assert self.node.me.state in {NodeState.ALIVE, NodeState.LEFT}
        assert self.node.me.incarnation >= self._incarnation, "its own incarnation fell"
        self._incarnation = self.node.me.incarnation
        assert 0 <= self.node.health_score < 8
        assert {*self.node.round_trips, *self.node.missed_pings} <= {member.name for member in members}
        assert len(self.node.counters) < _COUNTERS, "counters that strangers name"

        self.node.drain_events()
        for action in self.node.drain_actions():
            match action:
                case SendDatagram(_, data):
                    self._hear(data)
                case SendStream(_, data):
                    assert StreamReader(RING).feed(data) is not None
                case Connect(stream, _):
                    self._dialled.append(stream)

    def _hear(self, datagram: bytes) -> None:
        assert len(datagram) <= UDP_BUFFER_SIZE
        opened = decrypt_packet(datagram, RING)
        assert not opened.damage
        self._asked += [message.seq_no for message in opened.messages if isinstance(message, Ping | IndirectPing)]

    def _insider(self, plain: bytes, source: Endpoint) -> None:
        self.node.receive_datagram(RING.encrypt(plain, b"", _NONCE), source, self.now)

    def _say(self, stream: int, plain: bytes) -> None:
        header = b"\x0a" + (len(plain) + 29).to_bytes(4, "big")
        self.node.receive_stream(StreamData(stream, header + RING.encrypt(plain, header, _NONCE)), self.now)

    def _stream(self, tape: Tape) -> int:
        """Return a stream that a stranger may have opened, or a stream that the node has opened."""
        number = tape.number()
        return number if number % 2 else self._dialled[number // 2 % len(self._dialled)]

    def _message(self, tape: Tape) -> Message:
        kind = tape.number() % 8
        name = _name(tape)
        incarnation = tape.number()
        number = tape.number()
        match kind:
            case 0 | 1:
                return Alive(incarnation, name, _place(tape).ip.packed, HERE.port, bytes([number % 4]))
            case 2:
                return Suspect(incarnation, name, NAMES[number % 5])
            case 3:
                return Dead(incarnation, name, NAMES[number % 5])
            case 4:
                return Ping(number, name)
            case 5:
                return IndirectPing(number, _place(tape).ip.packed, HERE.port, name, number % 2 == 0)
            case 6:
                return Ack(self._asked[number % len(self._asked)])
            case _:
                return Nack(self._asked[number % len(self._asked)])

    def _command(self, tape: Tape) -> None:
        match tape.number() % 5:
            case 0:
                self.node.update_meta(tape.text()[:512])
            case 1:
                self.node.leave(self.now)
            case 2:
                self.node.set_wall_clock(_TODAY + tape.number(2) * 100, self.now)
            case 3:
                self.node.join([_place(tape)], self.now)
            case _ if tape.number() % 2:
                self.node.start_view_query(_place(tape), self.now)
            case _:
                report = make_handshake_reports([Handshake(_name(tape), tape.number())])
                self.node.send_report(HANDSHAKE_REQUEST, report)


def _name(tape: Tape) -> str:
    return NAMES[tape.number() % len(NAMES)]


def _place(tape: Tape) -> Endpoint:
    return Endpoint(IPv4Address((10 << 24) + 1 + tape.number() % 5), HERE.port)


def _exchange(tape: Tape) -> PushPull:
    nodes = [
        PushNodeState(
            _name(tape), _place(tape).ip.packed, HERE.port, tape.take(1), tape.number(), NodeState(tape.number() % 4)
        )
        for _ in range(tape.number() % 4)
    ]
    return PushPull(tape.number() % 2 == 0, tuple(nodes))
