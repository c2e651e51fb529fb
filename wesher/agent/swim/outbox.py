"""This node's outgoing messages: encrypted packets, topped up with queued broadcasts (protocol 5.10, 5.11).

In a mesh with an owner, a packet is sealed for its recipient (door.py). The key comes from the certificate of the
member that the packet is meant for, and never from the address, because a member can advertise another's address.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import TYPE_CHECKING, Final

from wesher.agent.swim.address_book import AddressBook
from wesher.agent.swim.broadcast import BroadcastQueue
from wesher.agent.swim.config import SwimConfig, retransmit_limit
from wesher.agent.swim.io import Action, Correspondent, SendDatagram, SendStream
from wesher.agent.swim.member import Identity, Member
from wesher.agent.swim.members import Members
from wesher.agent.swim.streams.push_pull import hash_members, make_push_pull
from wesher.common.wire.codec import encode
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.extensions import ForgetMessage, KeyRecord, StatementList, encode_extensions
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.limits import (
    COMPOUND_HEADER_BYTES,
    COMPOUND_PART_OVERHEAD_BYTES,
    ENCRYPTION_OVERHEAD_BYTES,
    UDP_BUFFER_SIZE,
)
from wesher.common.wire.messages import Message, Ping, UserMessage
from wesher.common.wire.packet import encrypt_packet, join_parts
from wesher.common.wire.stream import encrypt_stream

if TYPE_CHECKING:
    from wesher.agent.swim.door import Door

Recipient = Member | Correspondent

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
        door: Door | None = None,
    ) -> None:
        self._config = config
        self._keyring = keyring
        self._nonce = nonce
        self._members = members
        self._address_book = address_book
        self._door = door

        self.broadcasts = BroadcastQueue()
        self._actions: list[Action] = []
        self._join_extras: dict[Endpoint, Member] = {}  # see `add_to_next_join`

        # These are cached, because an attacker can replay requests.
        self._push_pull = b""  # the last encoded push/pull with all members
        self._push_pull_inputs: object = None  # what that was made from
        self._ciphertext: tuple[bytes, bytes] | None = None  # a cluster key, and that push/pull encrypted with it
        self._digest = b""
        self._digest_revision: object = None  # that of the member table when the digest was computed

    @property
    def primary_key(self) -> bytes:
        """The key that encrypts all packets."""
        return self._keyring.keys()[0]

    def drain(self) -> list[Action]:
        """Return and clear the pending actions, in order."""
        actions, self._actions = self._actions, []
        return actions

    def add_action(self, action: Action) -> None:
        """Queue an action that carries no message: Connect, CloseStream, or an empty datagram."""
        self._actions.append(action)

    def make_ping(self, seq_no: int, name: str, sender: Identity) -> Ping:
        """Return a ping for a member. It has source fields, by which a member that has moved recognizes a ping for its
        former address (`Identity.is_for_former_address`). A ping that takes a detour (address_book.py) has none, so
        that its ack returns along the same path."""
        member = self._members.get(name)
        is_detour = (
            member is not None and member.is_live and self._address_book.locate(member.endpoint) != member.endpoint
        )
        if is_detour:
            return Ping(seq_no, name)
        return Ping(seq_no, name, *sender.get_source_fields())

    def locate(self, to: Endpoint) -> Endpoint:
        """Return the address at which the member that advertises `to` currently answers."""
        return self._address_book.locate(to)

    def address(self, to: Recipient) -> Correspondent:
        """Return the endpoint and the gossip key of a recipient."""
        if isinstance(to, Correspondent):
            return to
        if self._door is None:
            return Correspondent(to.endpoint)
        return Correspondent(to.endpoint, self._door.find_gossip_key(to.name, to.meta))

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

    def gossip(self, to: Recipient, *, is_counted: bool = True) -> bool:
        """Send a packet of queued messages, or return False if there are none. With `is_counted=False`, it doesn't
        count towards the retransmit limit."""
        parts = self.broadcasts.take(self._room, self._compute_retransmit_limit(), is_counted=is_counted)
        if parts:
            self._send_packet(to, parts)
        return bool(parts)

    def send(self, to: Recipient, message: Message) -> None:
        """Send one message, and as many queued messages as fit into the packet."""
        data = encode(message)
        room = self._room - COMPOUND_PART_OVERHEAD_BYTES - len(data)
        queued = self.broadcasts.take(room, self._compute_retransmit_limit())
        self._send_packet(to, [data, *queued])

    def send_only(self, to: Recipient, *messages: Message) -> None:
        """Send these messages in one packet, without queued messages."""
        self._send_packet(to, [encode(message) for message in messages])

    def send_exactly(self, to: Correspondent, *messages: Message) -> None:
        """Like `send_only`, but to this very endpoint, even if its member is otherwise reached at another address."""
        self._send_packet(to, [encode(message) for message in messages], at=to.endpoint)

    def send_on_link(self, link: Endpoint, *messages: Message) -> None:
        """Send messages to all nodes on the link. No envelope can address them all, so where envelopes are required
        they get a knock instead, which makes them start a push/pull just the same."""
        if self._door is None or self._door.authority.admits_unsigned:
            self.send_only(Correspondent(link), *messages)
        else:
            self.send_unsealed(link, self._door.knock())

    def send_unsealed(self, to: Endpoint, plain: bytes) -> None:
        """Send a datagram that anybody with the cluster key can read."""
        self._actions.append(SendDatagram(to, encrypt_packet([plain], self._keyring, self._nonce())))

    def encode_push_pull(self, *, join: bool, user_state: bytes, gone: Member | None = None) -> bytes:
        """Return a push/pull with all known members and `user_state`. It also lists the forgotten member `gone`, unless
        that is back in the table. A message without one is cached until something changes."""
        if gone is not None and self._members.get(gone.name) is None:
            return encode(make_push_pull([*self._members, gone], join=join, user_state=user_state))

        inputs = (self._members.revision, join, user_state)
        if inputs != self._push_pull_inputs:
            self._push_pull = encode(make_push_pull(self._members, join=join, user_state=user_state))
            self._push_pull_inputs = inputs
            self._ciphertext = None
        return self._push_pull

    def add_to_next_join(self, to: Endpoint, gone: Member) -> None:
        """List a member that is no longer in the table in the next request to join the node at `to`."""
        if len(self._join_extras) >= self._config.max_members:  # mostly stale by now
            self._join_extras.clear()
        self._join_extras[to] = gone

    def encode_join(self, to: Endpoint, *, user_state: bytes) -> bytes:
        """Return the request to join the node at `to`, with any member from `add_to_next_join` that is still gone."""
        return self.encode_push_pull(join=True, user_state=user_state, gone=self._join_extras.pop(to, None))

    @property
    def member_digest(self) -> bytes:
        """The digest of all known members, which is cached until the table changes."""
        if self._digest_revision is not self._members.revision:
            self._digest = hash_members(self._members)
            self._digest_revision = self._members.revision
        return self._digest

    def encode_brief_push_pull(self, names: Iterable[str], *, user_state: bytes) -> bytes:
        """Return a push/pull with only the members that have these `names`."""
        return encode(make_push_pull(self._members.list_named(names), join=False, user_state=user_state))

    def send_stream(self, stream: int, plain: bytes, key: bytes | None = None) -> int:
        """Send `plain` on an open stream, encrypted with `key` or the primary key, and return the bytes sent."""
        key = key or self.primary_key
        if plain is self._push_pull:
            data = self._encrypt_cached_push_pull(key)
        else:
            data = encrypt_stream(plain, self._keyring, self._nonce(), key=key)
        self._actions.append(SendStream(stream, data))
        return len(data)

    def _encrypt_cached_push_pull(self, key: bytes) -> bytes:
        """Return the cached push/pull encrypted with `key`, reusing the last result if that had the same key."""
        if self._ciphertext is not None:
            last_key, data = self._ciphertext
            if last_key == key:
                return data
        data = encrypt_stream(self._push_pull, self._keyring, self._nonce(), key=key)
        self._ciphertext = (key, data)
        return data

    @property
    def _room(self) -> int:
        """The bytes that a packet has for its messages."""
        if self._door is None:
            return _MAX_PAYLOAD_BYTES
        return _MAX_PAYLOAD_BYTES - self._door.overhead

    def _send_packet(self, to: Recipient, parts: Sequence[bytes], at: Endpoint | None = None) -> None:
        """Send the encoded messages `parts` in one datagram, to the endpoint `at` or else to wherever the address book
        reaches the recipient.

        In a mesh with an owner, the messages are sealed in an envelope for the recipient's gossip key. Without such a
        key, they are sent as they are if `--unsigned` is set, and dropped otherwise."""
        endpoint, gossip_key = self.address(to)
        plain = join_parts(parts)
        if self._door is not None:
            if gossip_key is not None:
                plain = bytes(self._door.seal(plain, gossip_key))
            elif not self._door.authority.admits_unsigned:
                return  # one of the two nodes has no valid certificate

        if at is not None:
            destination = at
        elif isinstance(to, Member):
            destination = self._address_book.locate_for_datagrams(to)
        else:
            destination = self.locate(endpoint)
        self.send_unsealed(destination, plain)  # adds only the cluster key's encryption; any envelope is in `plain`

    def _compute_retransmit_limit(self) -> int:
        return retransmit_limit(self._config.retransmit_mult, len(self._members))


def _get_subject(message: ForgetMessage | KeyRecord | StatementList) -> Hashable:
    """Return the message's key in the broadcast queue, where it replaces any message with the same key."""
    if isinstance(message, StatementList):
        return message
    if isinstance(message, ForgetMessage):
        return (ForgetMessage, message.node)
    return (KeyRecord, message.epoch)
