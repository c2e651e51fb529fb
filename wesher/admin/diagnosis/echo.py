"""Send ICMP echo requests (RFC 792, RFC 4443), so that a diagnosis doesn't depend on which ping(8) the host has.

Many hosts only let root ping, so root does it on behalf of the reader, the unprivileged process that runs the rest of
the command (host/reader.py). Root can't lend the reader its socket instead, because a raw socket can send any packet,
from any address.
"""

from __future__ import annotations

import os
import select
import socket
import struct
import time
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address
from typing import Final, NamedTuple

from privhelper.bounds import Address
from wesher.common.host.reader import delegated
from wesher.common.host.root_calls import RootCall


class _Icmp(NamedTuple):
    family: int
    protocol: int
    request_type: int
    reply_type: int
    ip_header_bytes: int
    do_not_fragment: tuple[int, int, int]
    """MTU_DISCOVER = PMTUDISC_PROBE, which Python has no names for. It ignores the smaller MTU of a relayed route."""


_ICMP: Final = {
    4: _Icmp(socket.AF_INET, socket.IPPROTO_ICMP, 8, 0, 20, (socket.IPPROTO_IP, 10, 3)),
    6: _Icmp(socket.AF_INET6, socket.IPPROTO_ICMPV6, 128, 129, 40, (socket.IPPROTO_IPV6, 23, 3)),
}

_HEADER: Final = struct.Struct("!BxHHH")  # type, checksum, identifier, sequence number
_REQUEST: Final = struct.Struct("!?16sHH")  # is IPv6, address, packet size, timeout in milliseconds
_SMALL_PACKET_BYTES: Final = 84
_MAX_PACKET_BYTES: Final = 0xFFFF
_TIMEOUT_S: Final = 3.0  # an idle tunnel needs a handshake first, which a single lost packet delays
_INTERVAL_S: Final = 0.4


def measure_round_trip(
    address: Address, packet_bytes: int | None = None, timeout_s: float = _TIMEOUT_S
) -> float | None:
    """Ping `address` with unfragmented IP packets of `packet_bytes`, and return the round-trip time in milliseconds.
    Return None if there is no answer, or if this process may not send echo requests."""
    size = min(packet_bytes or _SMALL_PACKET_BYTES, _MAX_PACKET_BYTES)
    return _ping(_REQUEST.pack(address.version == 6, address.packed, size, round(timeout_s * 1000)))


@delegated(RootCall.PING)
def _ping(record: bytes) -> float | None:
    """Do the work of `measure_round_trip`, whose arguments are packed into `record` as a _REQUEST."""
    is_ipv6, packed, packet_bytes, timeout_ms = _REQUEST.unpack(record)
    address = IPv6Address(packed) if is_ipv6 else IPv4Address(packed[:4])
    icmp = _ICMP[address.version]
    payload_bytes = packet_bytes - icmp.ip_header_bytes - _HEADER.size

    times_ms = []
    with suppress(OSError), _open_socket(icmp) as sock:
        sock.setsockopt(*icmp.do_not_fragment)
        sock.connect((str(address), 0))
        times_ms = _Pinger(sock, icmp, payload_bytes).measure(timeout_ms / 1000)
    return times_ms[-1] if times_ms else None


class _Pinger:
    """Sends echo requests over a connected socket, and times the replies."""

    def __init__(self, sock: socket.socket, icmp: _Icmp, payload_bytes: int) -> None:
        self._socket = sock
        self._icmp = icmp
        self._payload_bytes = payload_bytes
        self._sent_at: dict[bytes, float] = {}  # by payload, which is random and so identifies the reply

    def measure(self, timeout_s: float) -> list[float]:
        """Send requests at intervals until two are answered or the time is up, and return the round-trip times in
        milliseconds. One answer isn't enough, because the first packet may have waited for WireGuard's handshake."""
        times_ms: list[float] = []
        now = time.monotonic()
        next_request_at = now
        deadline = now + timeout_s

        while now < deadline and len(times_ms) < 2:
            with suppress(OSError):  # an ICMP error or this host's firewall; the next packet may fare better
                if now >= next_request_at:
                    next_request_at = now + _INTERVAL_S
                    self._send_request()
                time_ms = self._await_reply(min(next_request_at, deadline) - now)
                if time_ms is not None:
                    times_ms.append(time_ms)
            now = time.monotonic()
        return times_ms

    def _send_request(self) -> None:
        payload = os.urandom(self._payload_bytes)
        request = _make_request(self._icmp, len(self._sent_at), payload)
        self._sent_at[payload] = time.monotonic()
        self._socket.send(request, socket.MSG_DONTWAIT)

    def _await_reply(self, timeout_s: float) -> float | None:
        """Wait for one packet, and return its round-trip time in milliseconds if it answers one of our requests."""
        readable, _, _ = select.select([self._socket], [], [], timeout_s)
        if not readable:
            return None

        packet = self._socket.recv(1 << 16, socket.MSG_DONTWAIT)
        # A raw IPv4 socket includes the IP header, so count from the end.
        reply_bytes = _HEADER.size + self._payload_bytes
        reply = packet[-reply_bytes:]
        payload = reply[_HEADER.size :]
        if payload not in self._sent_at or reply[0] != self._icmp.reply_type:
            return None
        return (time.monotonic() - self._sent_at[payload]) * 1000


def can_ping(address: Address) -> bool:
    """Return whether this process may send echo requests. If not, silence says nothing about `address`."""
    return address.version in _list_usable_versions()


@delegated(RootCall.LIST_PING_VERSIONS)
def _list_usable_versions() -> list[int]:
    usable = []
    for version, icmp in _ICMP.items():
        with suppress(OSError), _open_socket(icmp):
            usable.append(version)
    return usable


@delegated(RootCall.DESCRIBE_PING_BAN)
def describe_ping_ban() -> str:
    return f"group {os.getegid()} may not send pings here (see net.ipv4.ping_group_range)"


def _open_socket(icmp: _Icmp) -> socket.socket:
    """Open a ping socket if net.ipv4.ping_group_range allows it, or else a raw one, which takes CAP_NET_RAW."""
    try:
        return socket.socket(icmp.family, socket.SOCK_DGRAM, icmp.protocol)
    except OSError:
        return socket.socket(icmp.family, socket.SOCK_RAW, icmp.protocol)


def _make_request(icmp: _Icmp, sequence: int, payload: bytes) -> bytes:
    """Return an echo request. Its checksum (RFC 1071) only matters to a raw IPv4 socket, because for the others, the
    kernel computes its own."""
    identifier = os.getpid() & 0xFFFF
    padding = bytes(len(payload) % 2)
    words = _HEADER.pack(icmp.request_type, 0, identifier, sequence) + payload + padding
    checksum = -int.from_bytes(words) % 0xFFFF  # a number and the sum of its 16-bit words are equal modulo 0xFFFF
    return _HEADER.pack(icmp.request_type, checksum, identifier, sequence) + payload
