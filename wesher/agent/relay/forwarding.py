"""The relay, which forwards WireGuard packets between nodes that have no direct path. It cannot decrypt them.

A client sends these packets through its own tunnel to the relay's gossip port, so WireGuard has authenticated their
source address. Each packet goes to one other client or is dropped:

    1 initiation    148 bytes    to the client whose public key matches mac1
    2 response       92 bytes    to the client that chose the index in bytes 8 to 11
    3 cookie         64 bytes    to the client that chose the index in bytes 4 to 7
    4 data          32 or more   likewise

The sender of an initiation or a response chooses a new index and puts it in bytes 4 to 7. A relay can therefore only
carry sessions whose handshake it has seen. Two things ensure that it has: a peer that moves to a relay starts a new
session (paths/tunnel_rules.py), and the indexes outlive the relay's agent (index_file.py).
"""

from __future__ import annotations

import hashlib
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Final, NamedTuple

from privhelper.bounds import Address
from wesher.agent.relay.queues import DATA, MIN_DATA_BYTES, RelayQueues
from wesher.common.wire.endpoint import Endpoint

_INITIATION: Final = b"\x01\0\0\0"
_RESPONSE: Final = b"\x02\0\0\0"
_COOKIE: Final = b"\x03\0\0\0"

_BYTES: Final = {_INITIATION: 148, _RESPONSE: 92, _COOKIE: 64}

_MAX_NEW_INDEXES_PER_SECOND: Final = 200  # each one takes memory
_INDEX_BURST: Final = 20_000  # half of it is enough to take over all pairs of 100 clients from another relay

_MAX_HASHES_PER_SECOND: Final = 200_000  # an initiation costs up to one hash per client

INDEX_LIFETIME_S: Final = 190.0
"""WireGuard waits for a response for 5 s, and then uses the new keys for 180 s."""

_CROSSING_S: Final = 0.25
"""For how long an unanswered initiation is assumed to be still on its way to the receiver."""


class Index(NamedTuple):
    """A session index, the public key of the client that chose it, and the monotonic time at which it expires."""

    value: bytes
    public_key: bytes
    expires_at: float


class PacketRelay:
    """Chooses the receiver of each packet. It starts with the indexes in `known`, oldest first, and reports every
    further one to `on_new_index`. Whenever a choice may no longer hold, it has its `queues` forget their flows."""

    def __init__(
        self, wireguard_port: int, known: Iterable[Index] = (), on_new_index: Callable[[Index], None] = lambda _: None
    ) -> None:
        self._port = wireguard_port
        self._on_new_index = on_new_index
        self._by_address: dict[Address, _Client] = {}
        self._by_key: dict[bytes, _Client] = {}
        self._indexes = OrderedDict((index.value, index) for index in known)
        self._index_limit = _SharedLimit(_MAX_NEW_INDEXES_PER_SECOND, _INDEX_BURST)
        self._hash_limit = _SharedLimit(_MAX_HASHES_PER_SECOND, _MAX_HASHES_PER_SECOND)
        self.queues = RelayQueues()

    def set_clients(self, keys: Mapping[Address, bytes], instead_of: Iterable[Address] | None = None) -> None:
        """Make the nodes in `keys`, which maps overlay addresses to public keys, clients of this relay. They replace
        the clients at the addresses `instead_of`, or all clients if that is None."""
        replaced = self._by_address if instead_of is None else instead_of
        affected = {*keys, *replaced}

        # A client is gone if `keys` has no key for its address, or a different one.
        gone = set()
        for address in affected:
            former_key = self.get_client_key(address)
            if former_key is not None and former_key != keys.get(address):
                gone.add(address)
        for address in gone:
            client = self._by_address.pop(address)
            self._by_key.pop(client.key, None)

        for address, key in keys.items():
            if address not in self._by_address:
                client = _Client(Endpoint(address, self._port), key)
                self._by_address[address] = client
                self._by_key[key] = client
        self.queues.forget(lambda lane: lane.sender in gone or lane.receiver in gone)

    def get_client_key(self, address: Address) -> bytes | None:
        client = self._by_address.get(address)
        return None if client is None else client.key

    def pause(self, first: Address, second: Address, now: float, seconds: float) -> None:
        """Drop the packets between two clients for a moment, while they try a direct path (rendezvous.py)."""
        first_client = self._by_address[first]
        second_client = self._by_address[second]
        first_client.pause(second_client, now, seconds)
        second_client.pause(first_client, now, seconds)
        self.queues.forget(lambda lane: {lane.sender, lane.receiver} == {first, second})

    def is_paused(self, first: Address, second: Address, now: float) -> bool:
        return self._by_address[first].is_paused(self._by_address[second], now)

    def route(self, data: bytes, source: Endpoint, now: float) -> Sequence[Endpoint] | None:
        """Return a datagram's one receiver, an empty sequence if it must be dropped, or None if it isn't meant for the
        relay. A handshake also has its session index recorded, and counts against the rate limits."""
        if source.port != self._port:
            return None
        sender = self._by_address.get(source.ip)
        if sender is None:
            return None

        kind = data[:4]
        if kind == DATA:
            has_valid_size = len(data) >= MIN_DATA_BYTES
        else:
            fixed_size = _BYTES.get(kind)  # None for an unknown kind, which is therefore dropped at any size
            has_valid_size = len(data) == fixed_size
        if not has_valid_size:
            return ()

        if kind == _INITIATION:
            receiver = self._find_by_mac1(data, sender, now)
        elif kind == _RESPONSE:
            receiver = self._find_by_index(data[8:12])  # the receiver's session index comes after the sender's
        else:
            receiver = self._find_by_index(data[4:8])

        if receiver is None or receiver is sender or sender.is_paused(receiver, now):
            return ()
        if kind in (_INITIATION, _RESPONSE) and not self._admit_handshake(data, sender, receiver, now):
            return ()
        return [receiver.endpoint]

    def _admit_handshake(self, data: bytes, sender: _Client, receiver: _Client, now: float) -> bool:
        """Record an initiation or a response, and return whether to forward it.

        If two initiations cross, each end answers the other's and abandons its own, and WireGuard only retries after
        5 s. That is likely when both ends move to this relay at once, so the second one is dropped."""
        is_initiation = data[:4] == _INITIATION
        # An initiation crosses another if `sender` has just got one from `receiver`, and hasn't answered it.
        is_crossing = is_initiation and now < sender.got_initiation_at.get(receiver.key, -inf) + _CROSSING_S
        if is_crossing:
            return False
        if not self._add_index(data[4:8], sender, now):  # the session index that the sender has chosen
            return False

        # Remember an initiation until it is answered, or too old to cross another.
        if is_initiation:
            receiver.got_initiation_at = {
                key: at for key, at in receiver.got_initiation_at.items() if now < at + _CROSSING_S
            }
            receiver.got_initiation_at[sender.key] = now
        else:
            sender.got_initiation_at.pop(receiver.key, None)
        return True

    def _add_index(self, value: bytes, sender: _Client, now: float) -> bool:
        """Record and report a new session index, or return False if it is taken or `sender` is over its limit."""
        self._expire_indexes(now)
        if value in self._indexes or not self._index_limit.take(sender, 1, now):
            return False
        index = Index(value, sender.key, now + INDEX_LIFETIME_S)
        self._indexes[value] = index
        self._on_new_index(index)
        return True

    def _expire_indexes(self, now: float) -> None:
        while self._indexes:
            oldest = next(iter(self._indexes.values()))
            if oldest.expires_at > now:
                return
            self._indexes.popitem(last=False)
            self.queues.forget()

    def _find_by_mac1(self, data: bytes, sender: _Client, now: float) -> _Client | None:
        """Return an initiation's receiver, charging `sender` for the hashes. None if unknown or over the limit."""
        if not self._hash_limit.take(sender, len(self._by_key), now):
            return None
        signed = data[:116]
        mac1 = data[116:132]
        for client in self._by_key.values():
            mac = client.mac1.copy()
            mac.update(signed)
            if mac.digest() == mac1:
                return client
        return None

    def _find_by_index(self, value: bytes) -> _Client | None:
        index = self._indexes.get(value)
        return None if index is None else self._by_key.get(index.public_key)


@dataclass(eq=False, slots=True)
class _Client:
    """A node that may send and receive packets through this relay."""

    endpoint: Endpoint  # of WireGuard, in the overlay
    key: bytes  # its public key
    mac1: hashlib.blake2s = field(init=False)  # the keyed hash that authenticates an initiation to it
    got_initiation_at: dict[bytes, float] = field(default_factory=dict)  # only unanswered ones, by the sender's key
    paused_until: dict[bytes, float] = field(default_factory=dict)  # by the other client's key

    def __post_init__(self) -> None:
        self.mac1 = hashlib.blake2s(digest_size=16, key=hashlib.blake2s(b"mac1----" + self.key).digest())

    def pause(self, other: _Client, now: float, seconds: float) -> None:
        """Pause this client's packets to `other`, and discard the pauses that are over."""
        self.paused_until = {key: until for key, until in self.paused_until.items() if now < until}
        self.paused_until[other.key] = now + seconds

    def is_paused(self, other: _Client, now: float) -> bool:
        return now < self.paused_until.get(other.key, -inf)


class _SharedLimit:
    """A token bucket shared by all clients. A client that uses more than a third of the rate can't touch the last half
    of the burst, so a flood from one client doesn't starve the others."""

    def __init__(self, per_second: int, burst: int) -> None:
        self._per_second = per_second
        self._burst = burst
        self._left = float(burst)
        self._updated_at = 0.0
        self._used: Counter[_Client] = Counter()  # in this second
        self._used_before: Counter[_Client] = Counter()  # in the second before

    def take(self, client: _Client, number: int, now: float) -> bool:
        """Take `number` tokens for `client` if it may have them now, and return whether it got them."""
        if int(now) != int(self._updated_at):  # a new second has begun
            self._used_before = self._used
            self._used = Counter()
        refill = (now - self._updated_at) * self._per_second
        self._left = min(self._burst, self._left + refill)
        self._updated_at = now

        # A client that has used over a third of the rate, in this second or the last, must leave half of the burst.
        used = self._used[client]
        is_greedy = max(used, self._used_before[client]) > self._per_second / 3
        required_tokens = (number + self._burst / 2) if is_greedy else number
        if self._left < required_tokens:
            return False

        self._left -= number
        self._used[client] = used + number
        return True
