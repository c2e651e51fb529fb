"""Real `Node`s, `Door`s and `Ownership`s on a network without delay or loss, and the strangers who talk to them.

A `GossipNode` does the one job of the agent that gossip in an owned mesh depends on: it merges arriving statements.
All bytes that go in and out of this module are plaintexts of the cluster key, which every party has.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache
from hashlib import sha256
from ipaddress import IPv4Address, IPv6Address
from itertools import count
from random import Random
from typing import Final, NamedTuple

from privhelper.bounds import Address
from tests.lab.owner import NET, Owner
from wesher.agent.mesh.keys.ownership import Ownership
from wesher.agent.swim.config import SwimConfig
from wesher.agent.swim.door import Door
from wesher.agent.swim.event import Event, StatementsReceived
from wesher.agent.swim.io import (
    Action,
    CloseStream,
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
from wesher.common.admission.statements import read_chain
from wesher.common.metadata import node as metadata
from wesher.common.metadata.node import AddressClaim, MetaFormat, NodeMeta
from wesher.common.wire.codec import encode
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.envelope import NONCE_SIZE, Envelope, GossipKey
from wesher.common.wire.extensions import Chain, SignedStatement
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.limits import UDP_BUFFER_SIZE, VSN
from wesher.common.wire.messages import Alive
from wesher.common.wire.stream import StreamReader, encrypt_stream
from wesher.warden.addressing import derive
from wesher.warden.options import Pinned

OWNER: Final = Owner()
RING: Final = Keyring([bytes(range(32))])
PORT: Final = 7946
START: Final = 1000.0
TODAY: Final = 200_000_000
OUTSIDE: Final = Endpoint(IPv4Address("203.0.113.9"), PORT)


@dataclass(frozen=True)
class Keys:
    """What a node is known by. Its `chain` is empty if nobody has signed it."""

    name: str
    public_key: bytes
    gossip: GossipKey
    chain: Chain

    @property
    def at(self) -> Endpoint:
        return Endpoint(IPv4Address(b"\xc6\x12" + self.public_key[:2]), PORT)

    @property
    def address(self) -> Address:
        return derive(NET, self.name.encode(), 0)

    @property
    def meta(self) -> bytes:
        certificate = read_chain(self.chain)
        return self.encode_meta(self.gossip.public_key if certificate is None else certificate.proof)

    def encode_meta(self, proof: bytes | None) -> bytes:
        meta = NodeMeta(self.address, self.public_key, MetaFormat.V03, AddressClaim(0, TODAY), certificate=proof)
        return metadata.encode(meta)

    def alive(self, incarnation: int = 1, at: Endpoint | None = None) -> Alive:
        return Alive(incarnation, self.name, (at or self.at).ip.packed, PORT, self.meta, VSN)

    def seal(self, message: bytes, to: Keys, request_nonce: bytes = b"", nonce: bytes = bytes(NONCE_SIZE)) -> bytes:
        return bytes(self.gossip.seal(message, self.chain, to.gossip.public_key, nonce, request_nonce))

    def open(self, data: bytes, sender: Keys, request_nonce: bytes = b"") -> bytes:
        return self.gossip.open(Envelope.from_bytes(data), sender.gossip.public_key, request_nonce)


@cache
def make_keys(name: str, signer: Owner | None = OWNER, prefix: str = "") -> Keys:
    """Return the keys that follow from `name`. With a `prefix`, the `signer` is a token that OWNER has granted it."""
    public_key = sha256(b"wireguard " + name.encode()).digest()[:31] + b"\1"
    gossip = GossipKey(sha256(b"gossip " + name.encode()).digest())
    if signer is None:
        return Keys(name, public_key, gossip, ())
    certificate = signer.approve(name, public_key, gossip.public_key)
    return Keys(name, public_key, gossip, (certificate, OWNER.grant(signer, prefix, NET)) if prefix else (certificate,))


def make_ownership(
    keys: Keys, *saved: SignedStatement, owners: Sequence[Owner] = (OWNER,), unsigned: tuple[str, ...] = ()
) -> Ownership:
    public_keys = tuple(owner.public_key for owner in owners)
    pinned = Pinned(keys.name, NET, "wgoverlay", 51820, 1420, 4000, 0, True, owners=public_keys, unsigned=unsigned)
    gossip_key = keys.gossip.public_key if owners else b""
    return Ownership(pinned, keys.public_key, gossip_key, keys.address, (*keys.chain, *saved))


class GossipNode:
    """A node, and its `events` so far."""

    def __init__(self, keys: Keys, ownership: Ownership, now: float) -> None:
        rng = Random(keys.name)
        self.keys = keys
        self.at = keys.at
        self.ownership = ownership
        self.events: list[Event] = []

        def draw_nonce() -> bytes:
            return rng.randbytes(12)

        self.node = Node(
            SwimConfig.lan(),
            RING,
            Identity(keys.name, keys.at.ip.packed, PORT),
            meta=keys.encode_meta(ownership.certificate),
            incarnation=1,
            now=now,
            seconds_since_2020=TODAY,
            rng=rng,
            nonce=draw_nonce,
            is_admitted=ownership.is_admitted,
            is_hidden=metadata.is_hidden,
            is_same_node=metadata.is_same_node,
            is_transient=metadata.is_transient,
            door=Door(ownership, keys.gossip, draw_nonce) if ownership.has_owner else None,
        )

    @property
    def others(self) -> set[str]:
        return {member.name for member in self.node.get_live_others()}

    def merge(self, statements: Sequence[SignedStatement], now: float) -> None:
        before = self.ownership.certificate
        if self.ownership.merge([signed for signed in statements if not self.ownership.has_statement(signed)]):
            self.node.evict_refused(now)
        if self.ownership.certificate != before:
            self.node.update_meta(self.keys.encode_meta(self.ownership.certificate))


class Sent(NamedTuple):
    """A machine's datagram or stream message. `to` is None for the answer on a stream."""

    sender: GossipNode
    to: Endpoint | None
    plain: bytes
    is_datagram: bool = False


class Network:
    """The `machines` by address, and all that they have `sent`.

    `outsider` answers the requests for any other address, or hangs up by returning None."""

    def __init__(self) -> None:
        self.now = START
        self.machines: dict[Endpoint, GossipNode] = {}
        self.sent: list[Sent] = []
        self.outsider: Callable[[bytes], bytes | None] = lambda _: None
        self._dialled: dict[tuple[GossipNode, int], Endpoint] = {}
        self._far_ends: dict[tuple[GossipNode, int], tuple[GossipNode, int]] = {}
        self._answers: dict[int, bytes] = {}
        self._accepted = count(1, 2)

    def start(
        self, keys: Keys, *saved: SignedStatement, owners: Sequence[Owner] = (OWNER,), unsigned: tuple[str, ...] = ()
    ) -> GossipNode:
        self.machines[keys.at] = GossipNode(
            keys, make_ownership(keys, *saved, owners=owners, unsigned=unsigned), self.now
        )
        return self.machines[keys.at]

    def introduce(self, machine: GossipNode, *members: Keys) -> GossipNode:
        """Let `members` announce themselves to `machine` without running them, and return it with no events."""
        for keys in members:
            self.send(machine, keys.seal(encode(keys.alive()), machine.keys), keys.at)
        assert machine.others == {keys.name for keys in members}
        machine.events.clear()
        return machine

    def join(self, machine: GossipNode, contact: Endpoint) -> None:
        machine.node.join([contact], self.now)
        self.settle()

    def send(
        self,
        to: GossipNode,
        plain: bytes,
        source: Endpoint = OUTSIDE,
        local_ip: IPv4Address | IPv6Address | None = None,
    ) -> list[Sent]:
        """Deliver a datagram, and return all that the machines send because of it."""
        before = len(self.sent)
        to.node.receive_datagram(RING.encrypt(plain, b"", bytes(12)), source, self.now, local_ip or to.at.ip)
        self.settle()
        return self.sent[before:]

    def ask(self, to: GossipNode, plain: bytes) -> bytes | None:
        """Send a request from OUTSIDE, and return the answer if it comes at once."""
        stream = next(self._accepted)
        to.node.receive_stream(StreamAccepted(stream, OUTSIDE.ip, to.at.ip), self.now)
        to.node.receive_stream(StreamData(stream, encrypt_stream(plain, RING, bytes(12))), self.now)
        self.settle()
        return self._answers.pop(stream, None)

    def run(self, seconds: float) -> None:
        end = self.now + seconds
        while (first := min(self.machines.values(), key=lambda one: one.node.get_timer())).node.get_timer() <= end:
            self.now = max(self.now, first.node.get_timer())
            first.node.handle_timer(self.now)
            self.settle()
        self.now = end

    def settle(self) -> None:
        """Carry out what the machines want, until none wants anything."""
        while any([self._drain(machine) for machine in self.machines.values()]):  # noqa: C419 - each gets its turn
            pass

    def _drain(self, machine: GossipNode) -> bool:
        events = machine.node.drain_events()
        machine.events += events
        for event in events:
            if isinstance(event, StatementsReceived):
                machine.merge(event.statements, self.now)
        actions = machine.node.drain_actions()
        for action in actions:
            self._act(machine, action)
        return bool(events or actions)

    def _act(self, machine: GossipNode, action: Action) -> None:
        match action:
            case SendDatagram(to, data):
                assert len(data) <= UDP_BUFFER_SIZE
                self.sent.append(Sent(machine, to, RING.decrypt(data, b""), is_datagram=True))
                if to in self.machines:
                    self.machines[to].node.receive_datagram(data, machine.at, self.now, to.ip)

            case Connect(stream, to):
                self._dialled[machine, stream] = to
                if to in self.machines:
                    other = self.machines[to]
                    far_stream = next(self._accepted)
                    self._far_ends[machine, stream] = other, far_stream
                    self._far_ends[other, far_stream] = machine, stream
                    other.node.receive_stream(StreamAccepted(far_stream, machine.at.ip, other.at.ip), self.now)
                machine.node.receive_stream(StreamConnected(stream), self.now)

            case SendStream(stream, data):
                self._carry(machine, stream, data)

            case CloseStream(stream) if (machine, stream) in self._far_ends:
                other, far_stream = self._far_ends.pop((machine, stream))
                other.node.receive_stream(StreamEnded(far_stream, ""), self.now)

    def _carry(self, machine: GossipNode, stream: int, data: bytes) -> None:
        plain = StreamReader(RING).decrypt(data)
        to = self._dialled.get((machine, stream))
        assert plain is not None
        self.sent.append(Sent(machine, to, plain))
        if (machine, stream) in self._far_ends:
            other, far_stream = self._far_ends[machine, stream]
            other.node.receive_stream(StreamData(far_stream, data), self.now)
        elif to is None:
            self._answers[stream] = plain
        elif answer := self.outsider(plain):
            machine.node.receive_stream(StreamData(stream, encrypt_stream(answer, RING, bytes(12))), self.now)
        else:
            machine.node.receive_stream(StreamEnded(stream, "hung up"), self.now)
