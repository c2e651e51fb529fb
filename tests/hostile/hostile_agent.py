"""The agent's end of the connection to the helper. A test can send any message."""

from __future__ import annotations

import socket
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from enum import Enum

from privhelper.protocol import MAX_MESSAGE, MAX_PART, Event, Peer
from tests.hostile.forged_messages import Forged
from tests.hostile.invented_members import ALPHA, BETA, GAMMA
from tests.lab.helper_protocol import (
    ActivePeers,
    Bye,
    GetActivePeers,
    Hello,
    Reply,
    Request,
    SetAddr,
    SetPeers,
    Verdicts,
    WriteHosts,
    decode_reply,
    encode_request,
)
from tests.lab.owner import Owner
from tests.lab.until import bound

Message = bytes | Forged | Request

REPLY_TIMEOUT_S = 10.0
"""Seconds in which a running helper must answer."""


class At(Enum):
    """The state of an agent when its attack begins. In STAGING, it has sent only a part of a set."""

    NEW = "new"
    GREETED = "greeted"
    ADDRESSED = "addressed"
    STAGING = "staging"
    CONFIGURED = "configured"
    ENDED = "ended"


HONEST_REQUESTS: dict[At, Sequence[Request]] = {
    At.NEW: (),
    At.GREETED: (Hello("test"),),
    At.ADDRESSED: (Hello("test"), SetAddr(0)),
    At.CONFIGURED: (Hello("test"), SetAddr(0), SetPeers((ALPHA, BETA)), WriteHosts()),
    At.STAGING: (Hello("test"), SetAddr(0), SetPeers((ALPHA, BETA)), WriteHosts(), SetPeers((GAMMA,), more=True)),
    At.ENDED: (Hello("test"), SetAddr(0), SetPeers((ALPHA, BETA)), WriteHosts(), Bye()),
}
"""The requests of an honest agent until then."""


class ConnectionClosed(Exception):
    """The helper has closed the connection."""


def _sign_peers(request: Request, owner: Owner) -> Request:
    if not isinstance(request, SetPeers):
        return request
    return replace(request, peers=tuple(map(owner.certify, request.peers)))


class HostileAgent:
    """One connection. `due` is the sequence number that the helper expects next. If the mesh has an `owner`, the honest
    requests have signed peers."""

    def __init__(self, connection: socket.socket, owner: Owner | None = None) -> None:
        self._owner = owner
        self.socket = connection
        self.socket.settimeout(bound(REPLY_TIMEOUT_S))
        self.due = 1
        self.events: list[Event] = []

    def go_to(self, at: At) -> Reply | None:
        """Send the honest requests until the state `at`, and return the last reply."""
        reply = None
        for request in HONEST_REQUESTS[at]:
            reply = self.ask(request if self._owner is None else _sign_peers(request, self._owner))
        return reply

    def send(self, message: Message) -> None:
        """Send a message without waiting for a reply. Raise ConnectionClosed if the helper has closed the
        connection."""
        data = message if isinstance(message, bytes) else self._encode(message)
        self.due = (self.due + 1) & 0xFFFFFFFF
        try:
            self.socket.send(data)
        except (BrokenPipeError, ConnectionResetError):
            raise ConnectionClosed from None

    def ask(self, message: Message) -> Reply:
        """Send a message, and return its reply. Store events that arrive before it."""
        self.send(message)
        return self.receive()

    def receive(self) -> Reply:
        """Return the next reply."""
        while True:
            try:
                data = self.socket.recv(MAX_MESSAGE + 1)
            except ConnectionResetError:  # the helper has closed the connection with unread messages
                raise ConnectionClosed from None
            if not data:
                raise ConnectionClosed
            _, answer = decode_reply(data, has_owner=self._owner is not None)
            if not isinstance(answer, Event):
                return answer
            self.events.append(answer)

    def receive_event(self) -> Event:
        """Return the next event, and ignore replies."""
        while not self.events:
            _, answer = decode_reply(self.socket.recv(MAX_MESSAGE + 1))
            if isinstance(answer, Event):
                self.events.append(answer)
        return self.events.pop(0)

    def set(self, wanted: Sequence[Peer]) -> list[tuple[int, int]]:
        """Send a complete set in as few parts as possible, and return the verdicts."""
        starts = range(0, max(1, len(wanted)), MAX_PART)
        for start in starts:
            reply = self.ask(SetPeers(tuple(wanted[start : start + MAX_PART]), more=start != starts[-1]))
        assert isinstance(reply, Verdicts), reply
        return list(reply.verdicts)

    def write(self) -> Reply:
        """Ask the helper to write the hosts lines of the last set."""
        return self.ask(WriteHosts())

    def active_peers(self) -> list[Peer]:
        """Return the active peers, as the helper reports them."""
        found: list[Peer] = []
        for part in range(8):
            reply = self.ask(GetActivePeers(part))
            assert isinstance(reply, ActivePeers)
            found += reply.peers
            if not reply.more:
                break
        return found

    def send_all(self, messages: Iterable[Message]) -> None:
        """Send messages one after the other, and read no replies."""
        for message in messages:
            self.send(message)

    def close(self) -> None:
        """Close the connection."""
        with suppress(OSError):
            self.socket.close()

    def _encode(self, message: Forged | Request) -> bytes:
        return message.encode(self.due) if isinstance(message, Forged) else encode_request(self.due, message)
