"""The agent's end of the connection to the helper. Unlike the real client, it sends whatever a test asks for."""

from __future__ import annotations

import socket
from collections.abc import Iterable, Sequence
from contextlib import suppress
from enum import Enum
from ipaddress import ip_address
from typing import NamedTuple

from privhelper.bounds import Address
from tests.hostile.invented_members import ALPHA, BETA
from tests.lab.owner import Owner
from tests.lab.until import bound
from wesher.agent.helper.client import encode_request
from wesher.warden.protocol import (
    CHUNK_BYTES,
    LAYOUTS,
    MAX_PEER_RECORDS,
    NAME,
    REPLY,
    VERSION,
    Event,
    Op,
    Peer,
    Topic,
    decode_peer,
)
from wesher.warden.rules import HostsVerdict, PeerVerdict

REPLY_TIMEOUT_S = 10.0

READ_PEERS = encode_request(Op.READ, Topic.PEERS, 0)
"""A request that changes nothing."""


class At(Enum):
    """How far an agent behaves honestly before its attack begins."""

    NEW = "new"
    ADDRESSED = "addressed"
    CONFIGURED = "configured"  # ALPHA and BETA are the only peers
    ENDED = "ended"  # it has then sent BYE


class Reply(NamedTuple):
    errno: int
    result: bytes


class ConnectionClosed(Exception):
    """The helper has closed the connection."""


class HostileAgent:
    """One connection. If the mesh has an `owner`, `go_to` uses signed peers. Methods raise ConnectionClosed."""

    def __init__(self, connection: socket.socket, owner: Owner | None = None) -> None:
        self._owner = owner
        self.socket = connection
        self.socket.settimeout(bound(REPLY_TIMEOUT_S))
        self.events: list[Event] = []

    def go_to(self, at: At) -> None:
        if at is not At.NEW:
            self.set_address(0)
        if at in (At.CONFIGURED, At.ENDED):
            self.set([peer if self._owner is None else self._owner.certify(peer) for peer in (ALPHA, BETA)])
        if at is At.ENDED:
            self.request(Op.BYE)

    def close(self) -> None:
        with suppress(OSError):
            self.socket.close()

    # --- packets

    def send(self, packet: bytes) -> None:
        try:
            self.socket.send(packet)
        except (BrokenPipeError, ConnectionResetError):
            raise ConnectionClosed from None

    def send_all(self, packets: Iterable[bytes]) -> None:
        """Send `packets` without reading any reply."""
        for packet in packets:
            self.send(packet)

    def receive(self) -> Reply:
        """Return the next reply. Events that arrive before it are added to `events`."""
        while (reply := self._receive_packet()) is None:
            pass
        return reply

    def await_event(self, *expected: Event) -> None:
        """Wait until one of the `expected` events has arrived, and ignore everything else."""
        while not any(event in self.events for event in expected):
            self._receive_packet()

    def ask(self, packet: bytes) -> Reply:
        self.send(packet)
        return self.receive()

    def _receive_packet(self) -> Reply | None:
        try:
            packet = self.socket.recv(REPLY.size + CHUNK_BYTES + 1)
        except ConnectionResetError:  # the helper has closed the connection with unread requests
            raise ConnectionClosed from None
        if not packet:
            raise ConnectionClosed
        version, subject, errno = REPLY.unpack_from(packet)
        assert version == VERSION
        if subject in LAYOUTS:
            return Reply(errno, packet[REPLY.size :])
        self.events.append(Event(subject))
        return None

    # --- requests that must succeed

    def request(self, op: Op, *fields: object) -> bytes:
        errno, result = self.ask(encode_request(op, *fields))
        assert errno == 0, op
        return result

    def set_address(self, attempt: int) -> Address:
        return ip_address(self.request(Op.SET_ADDR, attempt))

    def set_peer(self, peer: Peer) -> PeerVerdict:
        return PeerVerdict(*self.request(Op.SET_PEER, peer))

    def drop_peer(self, peer: Peer, *, is_forgotten: bool = False) -> None:
        self.request(Op.DROP_PEER, peer.public_key, is_forgotten)

    def write(self) -> None:
        self.request(Op.WRITE_HOSTS)

    def set(self, wanted: Sequence[Peer]) -> list[PeerVerdict]:
        """Forget all other nodes, ask for each of `wanted` in turn, write the names, and return the verdicts."""
        self.write()  # so that the helper reports every held name
        known = {peer.public_key for peer in self.active_peers()}
        known.update(key for key, _, _ in NAME.iter_unpack(self.read(Topic.NAMES)))
        for key in known - {peer.public_key for peer in wanted}:
            self.request(Op.DROP_PEER, key, True)
        verdicts: list[PeerVerdict] = []
        for start in range(0, len(wanted), MAX_PEER_RECORDS):
            verdicts += map(PeerVerdict, self.request(Op.SET_PEER, *wanted[start : start + MAX_PEER_RECORDS]))
        self.write()
        return verdicts

    def read(self, topic: Topic) -> bytes:
        data = b""
        while len(chunk := self.request(Op.READ, topic, len(data))) == CHUNK_BYTES:
            data += chunk
        return data + chunk

    def active_peers(self) -> frozenset[Peer]:
        records = LAYOUTS[Op.SET_PEER].iter_unpack(self.read(Topic.PEERS))
        return frozenset(decode_peer(fields, has_owner=self._owner is not None) for fields in records)

    def read_name_verdict(self, peer: Peer) -> HostsVerdict:
        """Return the verdict on the peer's name as of the last write. The helper doesn't list accepted names."""
        verdicts = {name.decode(): verdict for _, name, verdict in NAME.iter_unpack(self.read(Topic.NAMES))}
        return HostsVerdict(verdicts.get(peer.name, HostsVerdict.ACCEPTED))
