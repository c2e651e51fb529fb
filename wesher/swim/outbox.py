"""This node's outgoing messages: encrypted packets, topped up with queued broadcasts (protocol 5.10, 5.11)."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from typing import Final

from wesher.swim.address_book import AddressBook
from wesher.swim.broadcast import BroadcastQueue
from wesher.swim.config import SwimConfig, retransmit_limit
from wesher.swim.io import Action, Connect, Endpoint, SendDatagram, SendStream
from wesher.swim.member import Identity
from wesher.swim.members import Members
from wesher.swim.push_pull import make_push_pull
from wesher.wire.codec import encode
from wesher.wire.extensions import ForgetMessage, KeyRecord, StatementList, encode_extensions
from wesher.wire.keyring import Keyring
from wesher.wire.limits import (
    COMPOUND_HEADER_BYTES,
    COMPOUND_PART_OVERHEAD_BYTES,
    ENCRYPTION_OVERHEAD_BYTES,
    UDP_BUFFER_SIZE,
)
from wesher.wire.messages import Message, Ping, StreamMessage, UserMessage
from wesher.wire.packet import encrypt_packet
from wesher.wire.stream import encrypt_stream

_MAX_PAYLOAD_BYTES: Final = UDP_BUFFER_SIZE - ENCRYPTION_OVERHEAD_BYTES - COMPOUND_HEADER_BYTES


class Outbox:
    """The pending network actions, and the broadcasts that are waiting for a packet."""

    def __init__(
        self,
        config: SwimConfig,
        keyring: Keyring,
        nonce: Callable[[], bytes],
        members: Members,
        address_book: AddressBook,
    ) -> None:
        self.broadcasts = BroadcastQueue()
        self._address_book = address_book
        self._config = config
        self._keyring = keyring
        self._nonce = nonce
        self._members = members
        self._actions: list[Action] = []
        self._cached_push_pull: tuple[object, bytes] = (None, b"")

    @property
    def primary_key(self) -> bytes:
        """The key that encrypts all packets."""
        return self._keyring.keys()[0]

    def drain(self) -> list[Action]:
        """Return and clear the pending actions, in order."""
        actions, self._actions = self._actions, []
        return actions

    def add_action(self, action: Action) -> None:
        """Queue an action that carries no message: Connect or CloseStream."""
        self._actions.append(action)

    def make_ping(self, seq_no: int, name: str, sender: Identity) -> Ping:
        """Return a ping for a member. Without source fields, an ack returns along the detour that the ping took. With
        them, a member that has moved recognizes a ping for its former address (`Identity.is_for_former_address`)."""
        member = self._members.get(name)
        is_detour = (
            member is not None and member.is_live and self._address_book.locate(member.endpoint) != member.endpoint
        )
        return Ping(seq_no, name, *(() if is_detour else sender.get_source_fields()))

    def connect(self, stream: int, to: Endpoint) -> None:
        """Open a stream to the member that advertises `to`, at the address where it currently answers."""
        self._actions.append(Connect(stream, self._address_book.locate(to)))

    def broadcast(self, name: str, message: Message) -> None:
        """Queue a message about the member `name`, replacing any earlier one about it."""
        self.broadcasts.queue(name, encode(message))

    def broadcast_extension(self, message: ForgetMessage | KeyRecord | StatementList) -> None:
        """Queue an extension message, without replacing an alive or dead message about the same member. Of two keys
        created in the same second, gossip carries only one record, while a push/pull carries both."""
        self.broadcasts.queue(_get_subject(message), encode(UserMessage(encode_extensions([message]))))

    def drop_extension(self, message: ForgetMessage | KeyRecord) -> None:
        """Remove an extension message from the broadcast queue."""
        self.broadcasts.drop(_get_subject(message))

    def gossip(self, to: Endpoint, *, is_counted: bool = True) -> bool:
        """Send a packet of queued messages, or return False if there are none. With `is_counted=False`, it doesn't
        count towards the retransmit limit."""
        parts = self.broadcasts.take(_MAX_PAYLOAD_BYTES, self._compute_retransmit_limit(), is_counted=is_counted)
        if parts:
            self._send_packet(to, parts)
        return bool(parts)

    def send(self, to: Endpoint, message: Message) -> None:
        """Send one message, and as many queued messages as fit into the packet."""
        data = encode(message)
        room = _MAX_PAYLOAD_BYTES - COMPOUND_PART_OVERHEAD_BYTES - len(data)
        self._send_packet(to, [data, *self.broadcasts.take(room, self._compute_retransmit_limit())])

    def send_only(self, to: Endpoint, *messages: Message) -> None:
        """Send these messages in one packet, without queued messages."""
        self._send_packet(to, [encode(message) for message in messages])

    def send_exactly(self, to: Endpoint, *messages: Message) -> None:
        """Like `send_only`, but to `to` itself, even if its member is otherwise reached at another address."""
        packet = encrypt_packet([encode(message) for message in messages], self._keyring, self._nonce())
        self._actions.append(SendDatagram(to, packet))

    def send_stream(self, stream: int, message: StreamMessage, key: bytes | None = None) -> int:
        """Send one message on an open stream, encrypted with `key` or the primary key. Return the bytes sent."""
        data = self._encrypt(message, key)
        self._actions.append(SendStream(stream, data))
        return len(data)

    def send_push_pull(self, stream: int, *, join: bool, user_state: bytes, key: bytes | None) -> int:
        """Send all known members and `user_state`, and return the number of bytes. The ciphertext is cached until
        something changes, because an attacker can replay requests."""
        key = key or self.primary_key
        inputs = (self._members.revision, join, user_state, key)
        if inputs != self._cached_push_pull[0]:
            message = make_push_pull(self._members, join=join, user_state=user_state)
            self._cached_push_pull = inputs, self._encrypt(message, key)
        data = self._cached_push_pull[1]
        self._actions.append(SendStream(stream, data))
        return len(data)

    def _encrypt(self, message: StreamMessage, key: bytes | None) -> bytes:
        return encrypt_stream(encode(message), self._keyring, self._nonce(), key=key)

    def _send_packet(self, to: Endpoint, parts: Sequence[bytes]) -> None:
        packet = encrypt_packet(parts, self._keyring, self._nonce())
        self._actions.append(SendDatagram(self._address_book.locate(to), packet))

    def _compute_retransmit_limit(self) -> int:
        return retransmit_limit(self._config.retransmit_mult, len(self._members))


def _get_subject(message: ForgetMessage | KeyRecord | StatementList) -> Hashable:
    """Return the message's key in the broadcast queue, where it replaces any message with the same key."""
    if isinstance(message, StatementList):
        return message
    return (ForgetMessage, message.node) if isinstance(message, ForgetMessage) else (KeyRecord, message.epoch)
