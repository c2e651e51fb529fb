"""The sockets of a process in virtual time: a UDP port, a TCP port, and the connection to the helper.

The code of `wesher/agent` gets them instead of the kernel's sockets. After the process has ended, they do nothing.
"""

from __future__ import annotations

import asyncio
import errno
import socket
from collections import deque
from collections.abc import Callable
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address
from types import SimpleNamespace
from typing import Any, ClassVar

from privhelper.bounds import Address
from tests.sim.loop import VirtualLoop
from tests.sim.network import SocketBuffer
from tests.sim.underlay import Pipe, Underlay
from wesher.agent.swim.io import StreamAccepted, StreamConnected, StreamData, StreamEnded, StreamInput
from wesher.common.host.addresses import IP_PKTINFO
from wesher.common.wire.endpoint import Endpoint


class Ports:
    """The ports of one process at the address `at`.

    `look_at` gets each datagram before it is sent.
    """

    def __init__(self, underlay: Underlay, loop: VirtualLoop, at: Endpoint, look_at: Callable[[bytes], None]) -> None:
        self.at = at
        self.streams: dict[int, Pipe | None] = {}
        self.last_accepted = -1
        self.udp = UdpSocket(self)
        self.underlay = underlay
        self.loop = loop
        self.look_at = look_at
        self._last_dialled = 0
        self._factory: Callable[[], asyncio.BaseProtocol] | None = None
        self._backlog: list[StreamInput] = []
        self._transports: dict[int, _Transport] = {}
        self._dials: dict[int, asyncio.Future[None]] = {}
        underlay.settle_at(self)

    def close(self, *, silently: bool) -> None:
        """Close both ports. The other ends of open streams notice this, unless the whole machine has crashed."""
        if not silently:
            for number in list(self.streams):
                self.underlay.close_stream(self, number, "reset")
        self.underlay.vacate(self)

    # --- interface to the simulated network

    def take_datagram(self, data: bytes, source: Endpoint) -> None:
        """Store the datagram in the socket's buffer, if there is room."""
        self.udp.buffer.put(data, source)
        self.loop.wake()

    def take_stream(self, event: StreamInput) -> None:
        """Pass the event to the process in its next iteration."""
        self.loop.call_soon(self._input, event)
        self.loop.wake()

    def _input(self, event: StreamInput) -> None:
        is_dialled = event.stream in self._dials or event.stream in self._transports
        if self._factory is None and not is_dialled:  # until they are served, the kernel keeps streams and their data
            self._backlog.append(event)
            return

        match event:
            case StreamAccepted(number, source, local_ip) if self._factory is not None:
                here = (str(local_ip), 0) if self.udp.notes_destinations else None
                self._open(number, self._factory, (str(source), 0), here)
            case StreamConnected(number):
                dial = self._dials.get(number)
                if dial is not None and not dial.done():
                    dial.set_result(None)
            case StreamData(number, data):
                transport = self._transports.get(number)
                if transport is not None:
                    transport.receive(data)
            case StreamEnded(number, reason):
                dial = self._dials.get(number)
                if dial is not None and not dial.done():
                    dial.set_exception(ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused"))
                elif number in self._transports:
                    transport = self._transports.pop(number)
                    transport.lose(ConnectionResetError(errno.ECONNRESET, reason) if reason else None)

    def _open(
        self,
        number: int,
        factory: Callable[[], asyncio.BaseProtocol],
        peer: tuple[str, int] | None = None,
        here: tuple[str, int] | None = None,
    ) -> _Transport:
        protocol = factory()
        assert isinstance(protocol, asyncio.Protocol)
        self._transports[number] = transport = _Transport(self, number, protocol, peer, here)
        protocol.connection_made(transport)
        return transport

    # --- interface to the process

    def serve(self, factory: Callable[[], asyncio.BaseProtocol]) -> None:
        """Accept streams from now on. `factory` makes their protocols."""
        self._factory = factory
        for event in self._backlog:
            self.loop.call_soon(self._input, event)
        self._backlog.clear()

    def find_source(self, to: Address) -> Address | None:
        """Return the source address of packets to `to`. The kernel no longer uses an old address of the machine."""
        return self.at.ip

    def list_addresses(self) -> list[Address]:
        """Return the source address of each default route."""
        return [self.at.ip]

    def has_address(self, ip: Address) -> bool:
        return ip == self.at.ip

    def send_into_tunnel(self, to: Address, own_addr: Address) -> bool:
        """Return False, because tunnels carry no packets on the flat network."""
        return False

    def connect_on_loopback(self, port: int) -> Any:
        """Refuse to connect, because there is no WireGuard to talk to on the flat network. Always raises OSError."""
        raise OSError(errno.ENETUNREACH, "Network is unreachable")

    async def connect(self, factory: Callable[[], asyncio.BaseProtocol], host: str, port: int) -> tuple[Any, Any]:
        """Open a stream, and return its transport and protocol. Raise OSError if that fails."""
        self._last_dialled += 2
        number = self._last_dialled
        dial = self._dials[number] = self.loop.create_future()
        self.underlay.dial(self, number, Endpoint(address(host), port))
        try:
            await dial
        finally:
            del self._dials[number]
            if dial.cancelled():
                self.hang_up(number)
        if self.loop.is_dead or number not in self.streams:
            raise ConnectionResetError(errno.ECONNRESET, "Connection reset by peer")
        transport = self._open(number, factory)  # its protocol may have closed it already
        return transport, transport.protocol

    def write(self, number: int, data: bytes) -> None:
        """Send data on a stream."""
        if not self.loop.is_dead:
            self.underlay.send_stream(self, number, data)

    def hang_up(self, number: int) -> None:
        """Close a stream."""
        if not self.loop.is_dead:
            self._transports.pop(number, None)
            if self.streams.get(number) is None:
                self.streams.pop(number, None)  # it was not connected yet
            else:
                self.underlay.close_stream(self, number)


class WithBatches:
    """A UDP socket that accepts batches. Each part given to `sendmsg` is a datagram, and they arrive singly."""

    def setsockopt(self, *_: int) -> None:
        pass

    getsockopt = setsockopt


class UdpSocket(WithBatches):
    """A bound UDP socket with the kernel's receive buffer."""

    family = socket.AF_INET
    notes_destinations = False
    DESTINATIONS: ClassVar[dict[bytes, bytes]] = {}
    """The IPv4 addresses to which datagrams were sent, if the sending socket notes them."""

    def __init__(self, ports: Ports) -> None:
        self.buffer = SocketBuffer()
        self._ports = ports

    @property
    def is_readable(self) -> bool:
        """Return whether a datagram is waiting."""
        return len(self.buffer) > 0

    def getsockname(self) -> tuple[str, int]:
        """Return the address to which the socket is bound."""
        return "0.0.0.0", 0

    def recvmsg(self, size: int, more: int) -> tuple[bytes, list[tuple[int, int, bytes]], int, tuple[str, int]]:
        """Return the first waiting datagram. The result has its destination address if the sender has noted it."""
        if not self.buffer:
            raise BlockingIOError
        data, source = self.buffer.take()
        self._ports.loop.lag += self._ports.loop.effort
        to = self.DESTINATIONS.get(data)
        ancillary = [] if to is None else [(socket.IPPROTO_IP, IP_PKTINFO, bytes(8) + to)]
        return data, ancillary, 0, (_text(source.ip), source.port)

    def sendmsg(self, parts: list[bytes], choice: list[Any], flags: int, to: tuple[str, int]) -> None:
        """Send a datagram to all hosts on the link."""
        for data in parts:
            self.sendto(data, to)

    def sendto(self, data: bytes, to: tuple[str, int]) -> None:
        """Send a datagram through the simulated network."""
        ports = self._ports
        if not ports.loop.is_dead:
            ports.look_at(data)
            if self.notes_destinations:
                self.DESTINATIONS[data] = address(to[0]).packed
            ports.underlay.send_datagram(ports.at, Endpoint(address(to[0]), to[1]), data, delay=ports.loop.lag)

    def close(self) -> None:
        """Do nothing, because the process is about to end."""


class _Transport(asyncio.Transport):
    """One stream of a process."""

    def __init__(
        self,
        ports: Ports,
        number: int,
        protocol: asyncio.Protocol,
        peer: tuple[str, int] | None,
        here: tuple[str, int] | None,
    ) -> None:
        super().__init__({"peername": peer, "sockname": here, "socket": SimpleNamespace(setsockopt=lambda *_: None)})
        self.protocol = protocol
        self._ports = ports
        self._number = number
        self._is_lost = False
        self._held: list[bytes] | None = None  # what has arrived while reading is paused

    def set_protocol(self, protocol: Any) -> None:
        self.protocol = protocol

    def receive(self, data: bytes) -> None:
        if self._held is not None:
            self._held.append(data)
        elif not self._is_lost:
            self.protocol.data_received(data)

    def pause_reading(self) -> None:
        self._held = self._held or []

    def resume_reading(self) -> None:
        held, self._held = self._held, None
        if held:
            self.receive(b"".join(held))

    def write(self, data: Any) -> None:
        """Send data."""
        self._ports.write(self._number, bytes(data))

    def close(self) -> None:
        """Send the remaining data, and close the stream."""
        if not self._is_lost:
            self._ports.hang_up(self._number)
            self.lose(None)

    def is_closing(self) -> bool:
        return self._is_lost

    def get_write_buffer_size(self) -> int:
        """Return 0, because data is sent at once."""
        return 0

    def abort(self) -> None:
        """Close the stream at once."""
        self.close()

    def lose(self, error: Exception | None) -> None:
        """End the stream. The protocol gets this information in the next iteration."""
        self._is_lost = True
        self._ports.loop.call_soon(self.protocol.connection_lost, error)


class LineEnd:
    """The agent's socket to its helper. It carries whole messages in order.

    `send_on` gets the agent's messages. `hung_up` is called when the agent closes the socket.
    """

    def __init__(self, loop: VirtualLoop, send_on: Callable[[bytes], None], hung_up: Callable[[], None]) -> None:
        self._loop = loop
        self._send_on = send_on
        self._hung_up = hung_up
        self._waiting: deque[bytes] = deque()
        self._is_open = True
        self._has_ended = False

    def setblocking(self, flag: bool) -> None:
        """Do nothing, because the socket never blocks."""

    @property
    def is_readable(self) -> bool:
        """Return whether a message, or the end of the connection, is waiting."""
        return bool(self._waiting) or self._has_ended

    def send(self, data: bytes) -> int:
        """Send a message to the helper."""
        if self._has_ended:
            raise BrokenPipeError(errno.EPIPE, "Broken pipe")
        if not self._loop.is_dead:
            self._send_on(data)
        return len(data)

    def recv(self, size: int) -> bytes:
        """Return the next message, or no bytes at the end."""
        if self._waiting:
            return self._waiting.popleft()
        if self._has_ended:
            return b""
        raise BlockingIOError

    def close(self) -> None:
        """Close the agent's end."""
        if self._is_open and not self._loop.is_dead:
            self._is_open = False
            self._hung_up()

    # --- interface to the helper

    def bring(self, data: bytes) -> None:
        """Receive a message from the helper."""
        self._waiting.append(data)
        self._loop.wake()

    def end(self) -> None:
        """Note that the helper has closed the connection."""
        self._has_ended = True
        self._loop.wake()


@lru_cache(maxsize=1024)
def address(text: str | bytes) -> IPv4Address | IPv6Address:
    """Return the address in `text`."""
    return ip_address(text)


@lru_cache(maxsize=1024)
def _text(ip: IPv4Address | IPv6Address) -> str:
    return str(ip)
