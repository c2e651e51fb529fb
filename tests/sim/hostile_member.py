"""A hostile member with the cluster key. It forges, floods and fuzzes, and answers for members that it has invented.

Like any insider, it knows the names, addresses, keys and incarnations of all members. It chooses each action from the
table at the end of this file. It sends the messages to one machine, to some or to all, as datagrams or in a full
exchange.

The invented members live at the attacker's addresses, and answer pings until the attacker is gone. So the mesh accepts
them. They claim overlay addresses, keys and names of other members, as far as nodes do not refuse that at once.

The attacker cannot read or delay packets between other members. Only the simulated network does that.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from ipaddress import IPv4Address
from itertools import count
from random import Random
from typing import Final

from privhelper.bounds import Address
from tests.sim.cluster import Cluster
from tests.sim.machine import OVERLAY_NET, SimulatedMachine
from tests.sim.network import KEY, PORT
from tests.sim.underlay import Pipe
from wesher.agent.swim.io import StreamAccepted, StreamConnected, StreamData, StreamEnded, StreamInput
from wesher.agent.swim.member import Member
from wesher.common.metadata.node import AddressClaim, MetaFormat, NodeMeta
from wesher.common.metadata.node import encode as encode_meta
from wesher.common.wire.codec import encode
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.errors import WireError
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.limits import VSN
from wesher.common.wire.messages import (
    Ack,
    Alive,
    Dead,
    IndirectPing,
    Message,
    MessageType,
    Nack,
    NodeState,
    Ping,
    PushNodeState,
    PushPull,
    Suspect,
    UserMessage,
)
from wesher.common.wire.packet import decrypt_packet, encrypt_packet
from wesher.common.wire.stream import StreamReader, encrypt_stream
from wesher.common.wire.timestamps import MIN_VALID_TIME_S, compute_max_valid_time
from wesher.warden.addressing import derive, is_derived

MAX_FAKES: Final = 20
"""Number of invented members at the same time. The time limit for recovery depends on it."""

_RING: Final = Keyring([KEY])
_FIRST_PLACE: Final = 200


class AttackerAddress:
    """An address of the attacker. Some invented members live there."""

    def __init__(self, attacker: Attacker, at: Endpoint) -> None:
        self.at = at
        self.streams: dict[int, Pipe | None] = {}
        self.last_accepted = -1
        self._attacker = attacker
        self._readers: dict[int, StreamReader] = {}
        self._to_send: dict[int, bytes] = {}
        self._last_dialled = 0

    def take_datagram(self, data: bytes, source: Endpoint) -> None:
        """Answer pings for invented members."""
        self._attacker.receive_datagram(self, data, source)

    def take_stream(self, event: StreamInput) -> None:
        """Answer full exchanges with false data."""
        match event:
            case StreamAccepted(number):
                self._readers[number] = StreamReader(_RING, limit=1 << 20)
            case StreamConnected(number):
                self._attacker.underlay.send_stream(self, number, self._to_send.pop(number))
            case StreamData(number, data) if number in self._readers:
                self._answer(number, data)
            case StreamEnded(number):
                self._readers.pop(number, None)
                self._to_send.pop(number, None)
            case _:
                pass

    def dial(self, to: Endpoint, data: bytes) -> None:
        """Send `data` over a new stream, and ignore the answer."""
        self._last_dialled += 2
        self._to_send[self._last_dialled] = data
        self._attacker.underlay.dial(self, self._last_dialled, to)

    def _answer(self, number: int, data: bytes) -> None:
        try:
            asked = self._readers[number].feed(data)
        except WireError:
            return
        if asked is not None:
            del self._readers[number]
            self._attacker.underlay.send_stream(self, number, self._attacker.answer(asked))
            self._attacker.underlay.close_stream(self, number)


class Attacker:
    """An attacker that attacks `victims` from `begin` until `expel`."""

    def __init__(self, cluster: Cluster, victims: Sequence[SimulatedMachine], *, addresses: int = 2) -> None:
        self.underlay = cluster.underlay
        self.victims = victims
        cluster.forged = True
        self._cluster = cluster
        self._rng = Random(f"attacker of {cluster.underlay.seed}")
        self._nonces = count(1 << 80)
        places = (Endpoint(IPv4Address((10 << 24) + _FIRST_PLACE + number), PORT) for number in range(addresses))
        self._addresses = [AttackerAddress(self, place) for place in places]
        self._fakes: dict[str, Alive] = {}
        self._is_active = False

    def begin(self, *, pace: tuple[float, float]) -> None:
        """Attack. `pace` has the shortest and the longest time between two actions, in seconds."""
        self._is_active = True
        for home in self._addresses:
            self.underlay.settle_at(home)
        self._next_act(pace)

    def expel(self) -> None:
        """Remove the attacker. Its invented members do not answer any more."""
        self._is_active = False
        for home in self._addresses:
            self.underlay.vacate(home)

    def _next_act(self, pace: tuple[float, float]) -> None:
        def act() -> None:
            if self._is_active:
                self._act()
                self._next_act(pace)

        self.underlay.after(self._rng.uniform(*pace), act)

    def _act(self) -> None:
        victims = [machine for machine in self.victims if machine.node is not None]
        if not victims:
            return
        kind = self._rng.choice(ACTS)
        name = kind.__name__.strip("_")
        listeners = (
            victims if self._rng.random() < 0.3 else self._rng.sample(victims, self._rng.randint(1, len(victims)))
        )
        self._cluster.report(f"attack: {name} on {', '.join(machine.name for machine in listeners)}")
        messages = list(kind(self, self._rng.choice(victims)))
        for machine in listeners:
            self._send(machine, messages)

    def _send(self, to: SimulatedMachine, messages: Sequence[Message | bytes]) -> None:
        home = self._rng.choice(self._addresses)
        entries = [entry for message in messages if (entry := _as_entry(message)) is not None]
        if entries and self._rng.random() < 0.3:
            home.dial(to.at, self._encrypt(PushPull(self._rng.random() < 0.5, tuple(entries))))
            return
        parts: list[bytes] = []
        for message in messages:
            part = message if isinstance(message, bytes) else encode(message)
            if parts and sum(map(len, parts)) + len(part) > 50_000:
                break
            parts.append(part)
        if parts:
            # Build the compound message here, because wesher's own function would not use so many parts.
            lengths = b"".join(len(part).to_bytes(2, "big") for part in parts)
            compound = bytes((MessageType.COMPOUND, len(parts))) + lengths + b"".join(parts)
            self.underlay.send_datagram(home.at, to.at, encrypt_packet([compound], _RING, self._nonce()))

    # --- answers for invented members

    def receive_datagram(self, home: AttackerAddress, data: bytes, source: Endpoint) -> None:
        """Answer each ping, and refute accusations against an invented member."""
        try:
            messages = decrypt_packet(data, _RING).messages
        except WireError:
            return
        for message in messages:
            answer: Message | None = None
            match message:
                case Ping(seq_no, name) if name in self._fakes:
                    answer = Ack(seq_no)
                case IndirectPing(seq_no):
                    answer = self._rng.choice((Ack(seq_no), Nack(seq_no), None))
                case Suspect(incarnation, name) | Dead(incarnation, name) if name in self._fakes:
                    answer = self._fakes[name] = _raised(self._fakes[name], incarnation + 1)
                case _:
                    pass
            if answer is not None:
                self.underlay.send_datagram(home.at, source, encrypt_packet([encode(answer)], _RING, self._nonce()))

    def answer(self, asked: object) -> bytes:
        """Return the answer to a request on a stream."""
        if isinstance(asked, Ping):
            return self._encrypt(Ack(asked.seq_no))
        entries = (_as_entry(fake) for fake in self._fakes.values())
        return self._encrypt(PushPull(False, tuple(entry for entry in entries if entry is not None)))

    # --- actions

    def _accuse(self, victim: SimulatedMachine) -> Iterator[Message]:
        me = _me(victim)
        accuser = self._rng.choice([machine.name for machine in self.victims])
        yield self._rng.choice((Suspect, Dead))(self._incarnation(me), me.name, accuser)

    def _forge_a_leave(self, victim: SimulatedMachine) -> Iterator[Message]:
        me = _me(victim)
        yield Dead(self._incarnation(me), me.name, me.name)
        if self._rng.random() < 0.5:
            yield self._alive(me.name, meta=self._meta(me.name))

    def _impersonate(self, victim: SimulatedMachine) -> Iterator[Message]:
        me = _me(victim)
        own_place = self._rng.random() < 0.5
        at = victim.at if own_place else self._place()
        meta = self._rng.choice((self._meta(me.name), b"", me.meta, self._rng.randbytes(40)))
        yield Alive(self._incarnation(me), me.name, at.ip.packed, PORT, meta)

    def _invent_members(self, victim: SimulatedMachine) -> Iterator[Message]:
        """Invent members that claim the victim's address, key or name."""
        if len(self._fakes) >= MAX_FAKES:
            return
        peer_key = victim.helper.public_key if victim.helper is not None else None
        address = derive(OVERLAY_NET, victim.name.encode(), 0)
        names = [
            victim.name.upper(),
            f"x{len(self._fakes)}",
            f"x{len(self._fakes)}.example.org",
            colliding_name(address),
        ]
        name = self._rng.choice(names)
        key = self._rng.choice((peer_key or bytes(32), self._rng.randbytes(31) + b"\0", bytes(32)))
        claimed = self._rng.choice((address, derive(OVERLAY_NET, name.encode(), self._rng.randint(0, 15))))
        form = self._rng.choice(tuple(MetaFormat))
        claim = self._rng.choice((None, AddressClaim(0, MIN_VALID_TIME_S), AddressClaim(255, 1)))
        yield self._remember(self._alive(name, meta=encode_meta(NodeMeta(claimed, key, form, claim))))

    def _invent_invalid_members(self, victim: SimulatedMachine) -> Iterator[Message]:
        """Invent members with invalid names or metadata."""
        if len(self._fakes) >= MAX_FAKES:
            return
        name = self._rng.choice(
            ("", "a b", "\n127.0.0.1 localhost", "x" * 300, "ünï", "localhost", "10.0.0.1", "-", "n1\0")
        )
        meta = self._rng.choice((b"", self._rng.randbytes(512), bytes(512), _me(victim).meta[:-3], b"\xff" * 200))
        yield self._remember(self._alive(name, meta=meta))

    def _withdraw_fake(self, victim: SimulatedMachine) -> Iterator[Message]:
        """Let an invented member leave, change or move."""
        if not self._fakes:
            return
        name, fake = self._rng.choice(list(self._fakes.items()))
        yield Dead(fake.incarnation, name, name)
        if self._rng.random() < 0.5:
            yield self._remember(self._alive(name, meta=fake.meta))
        else:
            del self._fakes[name]

    def _flood_packets(self, victim: SimulatedMachine) -> Iterator[Message]:
        """Send very many small messages in one packet."""
        me = _me(victim)
        for _ in range(250):
            yield self._rng.choice(
                (Ping(self._rng.getrandbits(32), me.name), Suspect(1, me.name, "x"), Ack(self._rng.getrandbits(32)))
            )

    def _misdirect_answers(self, victim: SimulatedMachine) -> Iterator[Message]:
        """Send pings whose answers go to others, unexpected answers, and requests to ping unknown members."""
        other = self._rng.choice(self.victims)
        where = self._rng.choice((other.at, self._place()))
        number = self._rng.getrandbits(32)
        yield Ping(number, self._rng.choice(("", victim.name)), where.ip.packed, where.port, other.name)
        yield IndirectPing(number, where.ip.packed, where.port, other.name, True, where.ip.packed, where.port, "x")
        yield self._rng.choice((Ack(number), Nack(number), UserMessage(b"x" * 100)))

    def _fuzz(self, victim: SimulatedMachine) -> Iterator[bytes]:
        """Send a real announcement with some wrong bytes."""
        data = bytearray(encode(self._alive(victim.name, meta=_me(victim).meta)))
        for _ in range(self._rng.randint(1, 8)):
            data[self._rng.randrange(len(data))] = self._rng.getrandbits(8)
        yield bytes(data[: self._rng.randint(1, len(data))])

    def _flood_streams(self, victim: SimulatedMachine) -> Iterator[Message]:
        """Open streams that send nothing, half a message, or a wrong one."""
        data = self._encrypt(PushPull(True, ()))
        for _ in range(self._rng.randint(1, 20)):
            piece = self._rng.choice((b"", data[: len(data) // 2], self._rng.randbytes(100), b"\x0a\xff\xff\xff\xff"))
            self._rng.choice(self._addresses).dial(victim.at, piece)
        yield from ()

    # --- internal

    def _incarnation(self, me: Member) -> int:
        """Return an incarnation near a limit."""
        edge = compute_max_valid_time(int(self.victims[0].calendar()))
        near = me.incarnation + self._rng.choice((-1, 0, 0, 0, 1, 1, 2, 100))
        far = self._rng.choice((0, edge - 1, edge, edge + 1, edge + 2, 0xFFFFFFFF, me.incarnation + 5000))
        return max(0, near if self._rng.random() < 0.8 else far)

    def _alive(self, name: str, *, meta: bytes) -> Alive:
        at = self._place()
        return Alive(int(self.victims[0].calendar()), name, at.ip.packed, PORT, meta, VSN)

    def _remember(self, fake: Alive) -> Alive:
        self._fakes[fake.node] = fake
        return fake

    def _meta(self, name: str) -> bytes:
        address = derive(OVERLAY_NET, name.encode(), 0)
        return encode_meta(NodeMeta(address, self._rng.randbytes(31) + b"\0", MetaFormat.V03, AddressClaim(0, 1)))

    def _place(self) -> Endpoint:
        return self._rng.choice(self._addresses).at

    def _nonce(self) -> bytes:
        return next(self._nonces).to_bytes(12, "big")

    def _encrypt(self, message: Message) -> bytes:
        return encrypt_stream(encode(message), _RING, self._nonce())


ACTS: Final[Sequence[Callable[[Attacker, SimulatedMachine], Iterator[Message | bytes]]]] = (
    Attacker._accuse,
    Attacker._accuse,
    Attacker._forge_a_leave,
    Attacker._impersonate,
    Attacker._invent_members,
    Attacker._invent_members,
    Attacker._invent_invalid_members,
    Attacker._withdraw_fake,
    Attacker._flood_packets,
    Attacker._misdirect_answers,
    Attacker._fuzz,
    Attacker._flood_streams,
)
"""The actions. An action that is listed twice happens twice as often."""


def _me(machine: SimulatedMachine) -> Member:
    assert machine.node is not None
    return machine.node.me


def _raised(fake: Alive, incarnation: int) -> Alive:
    return Alive(
        min(max(fake.incarnation, incarnation), 0xFFFFFFFF), fake.node, fake.addr, fake.port, fake.meta, fake.vsn
    )


def _as_entry(message: Message | bytes) -> PushNodeState | None:
    match message:
        case Alive(incarnation, name, addr, port, meta, vsn):
            return PushNodeState(name, addr, port, meta, incarnation, NodeState.ALIVE, vsn)
        case Suspect(incarnation, name) | Dead(incarnation, name):
            state = NodeState.SUSPECT if isinstance(message, Suspect) else NodeState.LEFT
            return PushNodeState(name, bytes((10, 0, 0, 1)), PORT, b"", incarnation, state, VSN)
        case _:
            return None


@lru_cache(maxsize=256)
def colliding_name(address: Address) -> str:
    """Return a node name that may claim this overlay address."""
    return next(name for number in count() if is_derived(OVERLAY_NET, (name := f"c{number}").encode(), address))
