"""WireGuard without its cryptography: the handshake, the timers and the roaming of the whitepaper's sections 5 and 6.

The messages have their real sizes, indexes and mac1, because relays read those.
An initiation carries the time on its sender's clock, and is dropped unless that is later than the peer's last one.
"""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from ipaddress import IPv4Network, IPv6Network
from math import inf
from typing import Final

from privhelper.bounds import Address, Network
from tests.contract.fakes import FakeDevice, Kernel
from tests.sim.world.host import TUNNEL_INDEX, Host
from tests.sim.world.internet import Packet
from wesher.common.host.clock import EPOCH_2020
from wesher.common.host.peer_status import PeerStatus
from wesher.common.wire.endpoint import Endpoint
from wesher.warden.protocol import Peer

REKEY_AFTER_TIME_S: Final = 120.0
REJECT_AFTER_TIME_S: Final = 180.0
REKEY_ATTEMPT_TIME_S: Final = 90.0
REKEY_TIMEOUT_S: Final = 5.0
KEEPALIVE_TIMEOUT_S: Final = 10.0
MAX_JITTER_S: Final = 0.334
MAX_STAGED_PACKETS: Final = 128
TIMESTAMP_RESOLUTION_S: Final = 2**24 / 1e9

MAX_NESTING: Final = 8
"""A packet that enters the tunnels of one host more often is in a loop."""

PORT: Final = 51820

_INITIATION, _RESPONSE, _DATA = (kind.to_bytes(4, "little") for kind in (1, 2, 4))


@dataclass(frozen=True, slots=True)
class _Session:
    own_index: bytes
    their_index: bytes
    born_at: float
    is_initiator: bool


@dataclass(eq=False)
class _Tunnel:
    key: bytes
    endpoint: Endpoint | None = None
    previous: _Session | None = None
    current: _Session | None = None
    unconfirmed: _Session | None = None  # the responder may not send before it has received
    initiated_index: bytes | None = None
    handshake_sent_at: float = -inf
    gives_up_at: float = -inf
    latest_initiation: int = 0
    staged: deque[Packet] = field(default_factory=lambda: deque(maxlen=MAX_STAGED_PACKETS))
    timers: dict[str, float] = field(default_factory=dict)
    sent_bytes: int = 0


class WireGuard(FakeDevice):
    """The device of `host`. `calendar` returns the seconds since 2020, and `on_loop` reports a routing loop."""

    def __init__(self, kernel: Kernel, host: Host, calendar: Callable[[], float], on_loop: Callable[[], None]) -> None:
        super().__init__(kernel)
        self._calendar = calendar
        self._host = host
        self._clock = host.internet.clock
        self._on_loop = on_loop
        self._tunnels: dict[bytes, _Tunnel] = {}
        self._nesting = 0

    # --- the helper's side

    def reset(self, private_key: bytes) -> None:
        super().reset(private_key)
        self._tunnels.clear()

    def set_peer(self, peer: Peer, allowed_ips: Sequence[Network], *, sets_endpoint: bool, replaces_ips: bool) -> None:
        super().set_peer(peer, allowed_ips, sets_endpoint=sets_endpoint, replaces_ips=replaces_ips)
        tunnel = self._tunnels.setdefault(peer.public_key, _Tunnel(peer.public_key))
        if sets_endpoint:
            tunnel.endpoint = Endpoint(peer.endpoint, peer.port or PORT)
        self._flush(tunnel)

    def remove_peer(self, key: bytes) -> None:
        super().remove_peer(key)
        self._tunnels.pop(key, None)

    def list_statuses(self) -> list[PeerStatus]:
        return list(map(self._complete, super().list_statuses()))

    def _complete(self, status: PeerStatus) -> PeerStatus:
        tunnel = self._tunnels[status.public_key]
        return replace(status, tx_bytes=tunnel.sent_bytes, port=0 if tunnel.endpoint is None else tunnel.endpoint.port)

    def get_endpoint(self, key: bytes) -> Endpoint | None:
        return self._tunnels[key].endpoint if key in self._tunnels else None

    def get_latest_initiation_s(self, key: bytes) -> float:
        """Return the time in the peer's last initiation, in seconds since 2020."""
        stamp = self._tunnels[key].latest_initiation if key in self._tunnels else 0
        return stamp * TIMESTAMP_RESOLUTION_S - EPOCH_2020

    def suspend(self, seconds: float, *, is_in_kernel: bool) -> None:
        """The kernel erases its sessions before a suspend. wireguard-go keeps them, and its clock stands still, so it
        goes on using a session that the peer has long dropped."""
        for tunnel in self._tunnels.values():
            session = None if is_in_kernel else tunnel.current
            tunnel.current = session and replace(session, born_at=session.born_at + seconds)
            tunnel.previous = tunnel.unconfirmed = tunnel.initiated_index = None
            tunnel.timers.clear()

    # --- sending

    def send(self, packet: Packet) -> None:
        """Send a packet to the peer whose allowed IPs have its destination."""
        tunnel = self._find_tunnel(packet.to.ip)
        if tunnel is not None and tunnel.endpoint is not None:
            tunnel.staged.append(packet)
            self._flush(tunnel)

    def _find_tunnel(self, ip: Address) -> _Tunnel | None:
        subnets = (key for net, key in self.allowed.items() if isinstance(net, IPv4Network | IPv6Network) and ip in net)
        return self._tunnels.get(self.allowed.get(ip) or next(subnets, b""))

    def _flush(self, tunnel: _Tunnel) -> None:
        while tunnel.staged and self._send_data(tunnel, tunnel.staged[0]):
            pass

    def _send_data(self, tunnel: _Tunnel, packet: Packet | None) -> bool:
        """Send the first staged packet, or a keepalive for None. Return False if a handshake has to come first."""
        session = tunnel.current
        now = self._clock.now
        if session is None or now >= session.born_at + REJECT_AFTER_TIME_S:
            self._begin_handshake(tunnel)
            return False
        if packet is not None:
            tunnel.staged.popleft()
            self._start_timer(tunnel, "no reply", KEEPALIVE_TIMEOUT_S + REKEY_TIMEOUT_S, self._begin_handshake)
        counter = self._host.internet.take_number()
        self._host.internet.sealed[counter] = packet
        # Padding stops at the MTU. A larger packet stands for its fragments, of which only the first matters.
        size = 16 + (0 if packet is None else min(packet.size + -packet.size % 16, self._host.tunnel_mtu))
        self._transmit(tunnel, _DATA + session.their_index + counter.to_bytes(8, "little") + bytes(size))
        if session.is_initiator and now >= session.born_at + REKEY_AFTER_TIME_S:
            self._begin_handshake(tunnel)
        return True

    def _begin_handshake(self, tunnel: _Tunnel) -> None:
        tunnel.gives_up_at = self._clock.now + REKEY_ATTEMPT_TIME_S
        self._initiate(tunnel)

    def _initiate(self, tunnel: _Tunnel) -> None:
        now = self._clock.now
        if now >= tunnel.gives_up_at:
            tunnel.staged.clear()
        elif now >= tunnel.handshake_sent_at + REKEY_TIMEOUT_S and self.key is not None:
            tunnel.initiated_index = self._make_index()
            tunnel.handshake_sent_at = now
            stamp = int((EPOCH_2020 + self._calendar()) / TIMESTAMP_RESOLUTION_S).to_bytes(8, "big")
            self._start_timer(tunnel, "retry", REKEY_TIMEOUT_S, self._initiate, restarts=True)
            self._transmit(tunnel, _sign((_INITIATION + tunnel.initiated_index + self.key + stamp), 116, tunnel.key))

    def _transmit(self, tunnel: _Tunnel, message: bytes) -> None:
        tunnel.timers.pop("keepalive", None)
        if self._nesting >= MAX_NESTING:
            self._on_loop()
        elif tunnel.endpoint is not None:
            self._nesting += 1
            if self._host.send("udp", self.port, tunnel.endpoint, message):
                tunnel.sent_bytes += len(message)
            self._nesting -= 1

    def _make_index(self) -> bytes:
        return self._host.internet.rng.randbytes(4)

    # --- receiving

    def receive(self, message: bytes, source: Endpoint) -> None:
        handlers = {_INITIATION: self._on_initiation, _RESPONSE: self._on_response, _DATA: self._on_data}
        if self.key is not None and message[:4] in handlers:
            handlers[message[:4]](message, source)

    def _on_initiation(self, message: bytes, source: Endpoint) -> None:
        tunnel = self._tunnels.get(message[8:40])
        stamp = int.from_bytes(message[40:48], "big")
        if tunnel is None or stamp <= tunnel.latest_initiation or message != _sign(message[:48], 116, self.key or b""):
            return
        now = self._clock.now
        self._note_arrival(tunnel, message, source)
        # If both ends initiate at once, each forgets its own attempt here, and both have to wait for a retry.
        tunnel.latest_initiation = stamp
        tunnel.initiated_index = None
        tunnel.handshake_sent_at = now
        tunnel.previous = None
        tunnel.unconfirmed = _Session(self._make_index(), message[4:8], now, is_initiator=False)
        self._transmit(tunnel, _sign(_RESPONSE + tunnel.unconfirmed.own_index + message[4:8], 60, tunnel.key))

    def _on_response(self, message: bytes, source: Endpoint) -> None:
        tunnel = next((known for known in self._tunnels.values() if known.initiated_index == message[8:12]), None)
        if tunnel is not None:
            self._note_arrival(tunnel, message, source)
            tunnel.initiated_index = None
            self._establish(tunnel, _Session(message[8:12], message[4:8], self._clock.now, is_initiator=True))
            if not tunnel.staged:
                self._send_data(tunnel, None)
            self._flush(tunnel)

    def _on_data(self, message: bytes, source: Endpoint) -> None:
        sealed = self._host.internet.sealed
        counter = int.from_bytes(message[8:16], "little")
        found = self._find_session(message[4:8])
        if found is None or counter not in sealed:
            return

        tunnel, session = found
        packet = sealed.pop(counter)
        self._note_arrival(tunnel, message, source)
        if session is tunnel.unconfirmed:
            self._establish(tunnel, session)
            self._flush(tunnel)
        if packet is not None:
            self._start_timer(tunnel, "keepalive", KEEPALIVE_TIMEOUT_S, partial(self._send_data, packet=None))
            if self._find_tunnel(packet.source.ip) is tunnel:
                self._host.receive(packet, TUNNEL_INDEX)

    def _find_session(self, index: bytes) -> tuple[_Tunnel, _Session] | None:
        oldest = self._clock.now - REJECT_AFTER_TIME_S
        for tunnel in self._tunnels.values():
            for session in (tunnel.current, tunnel.unconfirmed, tunnel.previous):
                if session is not None and session.own_index == index and session.born_at > oldest:
                    return tunnel, session
        return None

    def _establish(self, tunnel: _Tunnel, session: _Session) -> None:
        tunnel.previous = tunnel.current
        tunnel.current = session
        tunnel.unconfirmed = None
        tunnel.timers.pop("retry", None)
        self.handshakes[tunnel.key] = EPOCH_2020 + int(self._calendar())

    def _note_arrival(self, tunnel: _Tunnel, message: bytes, source: Endpoint) -> None:
        """Roam to the source of an authentic message."""
        tunnel.endpoint = source
        self.peers[tunnel.key] = source.ip
        tunnel.timers.pop("no reply", None)
        self.received[tunnel.key] = self.received.get(tunnel.key, 0) + len(message)

    # --- timers

    def _start_timer(
        self, tunnel: _Tunnel, name: str, seconds: float, action: Callable[[_Tunnel], object], *, restarts: bool = False
    ) -> None:
        if restarts or name not in tunnel.timers:
            jitter = 0.0 if name == "keepalive" else self._host.internet.rng.uniform(0.001, MAX_JITTER_S)
            due = tunnel.timers[name] = self._clock.now + seconds + jitter
            self._clock.at(due, partial(self._fire, tunnel, name, due, action))

    def _fire(self, tunnel: _Tunnel, name: str, due: float, action: Callable[[_Tunnel], object]) -> None:
        tunnels = self._host.get_tunnels()
        is_current = tunnels is not None and tunnels[0] is self and self._tunnels.get(tunnel.key) is tunnel
        if is_current and tunnel.timers.get(name) == due:
            del tunnel.timers[name]
            action(tunnel)


def _sign(fields: bytes, size: int, receiver_key: bytes) -> bytes:
    """Return a handshake message: `fields` padded to `size`, mac1 for the receiver, and an empty mac2."""
    signed = fields.ljust(size, b"\0")
    key = hashlib.blake2s(b"mac1----" + receiver_key).digest()
    return signed + hashlib.blake2s(signed, digest_size=16, key=key).digest() + bytes(16)
