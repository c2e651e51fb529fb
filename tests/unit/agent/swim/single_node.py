"""One node without a network: helpers that send it messages, and return what it sends."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from ipaddress import ip_address
from itertools import count
from typing import Final

from tests.unit.agent.swim.virtual_network import KEY, PORT, START, endpoint, make_node
from wesher.agent.swim.config import SwimConfig
from wesher.agent.swim.event import (
    Event,
)
from wesher.agent.swim.io import CloseStream, Connect, SendDatagram, SendStream
from wesher.agent.swim.member import Member
from wesher.agent.swim.node import Node
from wesher.common.wire.codec import encode
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.limits import VSN
from wesher.common.wire.messages import (
    Alive,
    IndirectPing,
    Message,
    NodeState,
    Ping,
    PushNodeState,
)
from wesher.common.wire.packet import decrypt_packet, encrypt_packet
from wesher.common.wire.stream import StreamReader, encrypt_stream

LAN: Final = SwimConfig.lan()
RING: Final = Keyring([KEY])
HERE: Final = endpoint(1)
STRANGER: Final = Endpoint(ip_address("192.0.2.99"), 5555)

_nonces = count(1 << 64)


def sealed(*messages: Message) -> bytes:
    """Return an encrypted datagram from a node with the cluster key."""
    return encrypt_packet([encode(message) for message in messages], RING, next(_nonces).to_bytes(12, "big"))


def stream(message: Message | bytes, key: bytes = KEY) -> bytes:
    """Return a whole stream from a node with `key`. If `message` is bytes, it is an encoded message."""
    data = message if isinstance(message, bytes) else encode(message)
    return encrypt_stream(data, Keyring([key]), next(_nonces).to_bytes(12, "big"))


def alive(name: str, number: int, incarnation: int = 1, meta: bytes = b"", vsn: bytes = VSN) -> Alive:
    """Return the announcement of the member at `endpoint(number)`."""
    return Alive(incarnation, name, endpoint(number).ip.packed, PORT, meta, vsn)


def make_node_with(
    *names: str,
    config: SwimConfig = LAN,
    incarnation: int = 1,
    meta: bytes = b"",
    seniority: Callable[[], Mapping[str, int]] = dict,
    is_admitted: Callable[[str, bytes], bool] = lambda *_: True,
    has_go_members: bool = True,
) -> Node:
    """Return the node `a` at `endpoint(1)`, with members at `endpoint(2)` and on. Nothing waits to be sent."""
    node = make_node(
        "a",
        HERE,
        config=config,
        incarnation=incarnation,
        meta=meta,
        seniority=seniority,
        is_admitted=is_admitted,
        has_go_members=has_go_members,
    )
    for number, other in enumerate(names, 2):
        node.receive_datagram(sealed(alive(other, number)), endpoint(number), START)
    discard_output(node)
    return node


def discard_output(node: Node) -> None:
    """Discard all broadcasts, actions and events of the node."""
    node._outbox.broadcasts.take(1 << 20, 0)
    node.drain_actions()
    node.drain_events()


def take_broadcasts(node: Node) -> list[bytes]:
    """Remove and return the messages that wait to be gossiped."""
    return node._outbox.broadcasts.take(1 << 20, 0)


def find_member(node: Node, name: str) -> Member | None:
    """Return the member `name` from the node's table, or None."""
    return next((member for member in node.members() if member.name == name), None)


def take_packets(node: Node) -> Iterator[tuple[Endpoint, tuple[Message, ...]]]:
    """Yield the datagrams that the node sends, decrypted and with their destinations. Discard its other actions."""
    for action in node.drain_actions():
        if isinstance(action, SendDatagram):
            yield action.to, decrypt_packet(action.data, RING).messages


def take_messages(node: Node, *kinds: type[Message]) -> list[tuple[Endpoint, Message]]:
    """Return the messages of these kinds that the node sends in datagrams, with their destinations."""
    return [(to, message) for to, messages in take_packets(node) for message in messages if isinstance(message, kinds)]


def take_stream_actions(node: Node) -> list[tuple[int, object]]:
    """Return the actions of the node by stream: a sent message, "close", or the endpoint that it dials."""
    found: list[tuple[int, object]] = []
    for action in node.drain_actions():
        match action:
            case SendStream(number, data):
                found.append((number, StreamReader(RING).feed(data)))
            case CloseStream(number):
                found.append((number, "close"))
            case Connect(number, to):
                found.append((number, to))
    return found


def make_indirect_ping(nack: bool = True, **changes: object) -> IndirectPing:
    """Return the request of member c to ping member b."""
    return replace(IndirectPing(77, endpoint(2).ip.packed, PORT, "b", nack), **changes)


def wait_for_ping(node: Node, now: float = START) -> tuple[float, Endpoint, Ping]:
    """Let time pass until the node sends a ping. Return the time, the destination and the ping.

    The node may have sent the ping already, when the last probe ended."""
    while True:
        for to, message in take_messages(node, Ping):
            return max(now, node._probe_at - node.config.probe_interval), to, message
        now = max(now, node.get_timer())
        node.handle_timer(now)


def pass_time(node: Node, until: float) -> list[Event]:
    """Let time pass. Return the events."""
    while node.get_timer() <= until:
        node.handle_timer(node.get_timer())
    return node.drain_events()


def entry(name: str, number: int, incarnation: int = 1, state: NodeState = NodeState.ALIVE) -> PushNodeState:
    """Return a push/pull entry for the member at `endpoint(number)`."""
    return PushNodeState(name, endpoint(number).ip.packed, PORT, b"", incarnation, state)
