"""A relay under test, and WireGuard packets to feed it."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from ipaddress import ip_address
from itertools import count

from wesher.agent.relay.forwarding import PacketRelay
from wesher.common.wire.endpoint import Endpoint

PORT = 51820

_numbers = count(1)


class Fixture:
    """A relay for `number` clients, at a virtual time."""

    def __init__(self, number: int = 4, prefix: str = "10.0.0.") -> None:
        self.relay = PacketRelay(PORT)
        self.members = [Endpoint(ip_address(f"{prefix}{last}"), PORT) for last in range(1, number + 1)]
        self.keys = {member.ip: member.ip.packed[-2:] * 16 for member in self.members}
        self.relay.set_clients(self.keys)
        self.now = 1000.0

    def send(self, data: bytes, source: Endpoint) -> Sequence[Endpoint] | None:
        """Return the receivers of a packet."""
        return self.relay.route(data, source, self.now)

    def initiate(self, source: Endpoint, to: Endpoint, index: bytes | None = None) -> tuple[bytes, bool]:
        """Begin a handshake. Return the index that `source` has chosen, and whether the packet arrives."""
        index = index or new_index()
        receivers = self.send(make_initiation(self.keys[to.ip], index), source)
        assert receivers in ([to], ())
        return index, bool(receivers)


def new_index() -> bytes:
    """Return an index that no member has chosen yet."""
    return next(_numbers).to_bytes(4, "big")


def make_initiation(key: bytes, index: bytes) -> bytes:
    """Return an initiation for the member with this public key."""
    signed = b"\x01\0\0\0" + index + bytes(108)
    mac1 = hashlib.blake2s(signed, digest_size=16, key=hashlib.blake2s(b"mac1----" + key).digest()).digest()
    return signed + mac1 + bytes(16)


def make_data(to: bytes, size: int = 32) -> bytes:
    """Return a data packet for the member that has chosen the index `to`."""
    return b"\x04\0\0\0" + to + bytes(size - 8)
