"""Probe the path to a node outside the tunnel: over TCP, over UDP in both directions, and with full-size packets.

A probe is a memberlist ping without a node name. Every node with the cluster key answers it, Go nodes included, and it
reveals nothing about the sender, so a host can probe before it has joined (docs/internals/memberlist-protocol.md,
1.10). There are four kinds, and an answer to each shows something else:

    over TCP                      The TCP port is open there, and the cluster key is right.
    from any UDP port             The UDP port is open there. A firewall here lets the answer in as a reply.
    with our gossip port as       The UDP port is open here too, because a stateful firewall doesn't see this answer as
    the reply address             a reply. We have to listen on the port, so it must be free.
    padded, never fragmented      The path carries packets of this size. Nodes skip the unknown field.

The third kind is inconclusive if the node replies to the source port anyway, as it does if it has memberlist before 0.2
or sees this host at another address. Broadcasts that ride on an answer are dropped, since nodes send each several
times.

If this node would ask others for its address (mesh/address/nat.py), the probe asks too. The other node then connects
back and pings this one by name, and while no daemon is running, `OwnPort` answers in its place. Go nodes ignore the
question.
"""

from __future__ import annotations

import errno
import secrets
import select
import socket
import threading
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from ipaddress import IPv4Address, IPv6Address, ip_address
from types import TracebackType
from typing import Final, Self

from wesher.admin.control.command_answers import ErrorNumber
from wesher.common.parsing.fields import Address, GossipAddress
from wesher.common.wire.codec import encode
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.errors import Reason, WireError
from wesher.common.wire.extensions import AddressRequest
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.knock import DoorAnswer, is_door_answer
from wesher.common.wire.limits import MAX_DATAGRAM_BYTES, NONCE_SIZE
from wesher.common.wire.messages import (
    RATE_LIMIT_ERROR_TEXT,
    Ack,
    ErrorReply,
    MessageType,
    Ping,
    PushPull,
    StreamMessage,
)
from wesher.common.wire.packet import decrypt_packet, encrypt_packet
from wesher.common.wire.stream import StreamReader, encrypt_stream
from wesher.common.wire.structs import write_struct
from wesher.common.wire.view_query import CALLBACK_TIMEOUT_S, make_view_query, read_address_report
from wesher.launcher.sockets import bind

_REQUEST_TIMEOUT_S: Final = 1.0  # for receiving a whole ping at our own port

TCP_TIMEOUT_S: Final = 2.0  # for connecting to any address of one name, and again for the answer

MAX_UDP_ATTEMPTS: Final = 3  # per kind of probe

UDP_RETRY_INTERVAL_S: Final = 0.4

PORT_UNREACHABLE_TIMEOUT_S: Final = 0.2  # for the ICMP error that a closed port returns

_COMMON_PACKET_SIZES: Final = (
    *(1500, 1492, 1480, 1460, 1440, 1420, 1400, 1380, 1360, 1320, 1280, 1200, 1100, 1000, 800, 656),
)
"""The sizes to try, in bytes, if the path MTU is too small and no router reports it: those of Ethernet, PPPoE and
various tunnels, the IPv6 minimum of 1280, and some smaller ones."""

_SAMPLE_PADDING_BYTES: Final = 256  # for a trial ping, from whose length we learn the size of everything else in it

# The bytes that WireGuard adds to a packet (header, counter, tag), and those of the UDP and IP headers.
_WIREGUARD_OVERHEAD_BYTES: Final = 32
_IP_UDP_HEADER_BYTES: Final = {4: 28, 6: 48}

# From ip(7) and ipv6(7). The first refuses datagrams larger than the known path MTU. The second reads that MTU.
_DO_NOT_FRAGMENT: Final = {4: (socket.IPPROTO_IP, 10, 2), 6: (socket.IPPROTO_IPV6, 23, 2)}
_PATH_MTU_OPTION: Final = {4: (socket.IPPROTO_IP, 14), 6: (socket.IPPROTO_IPV6, 24)}


class OtherClusterKey(Exception):
    """The answer is a well-formed encrypted message that none of our keys decrypts. A node sends one when it can't read
    a request, and nothing else counts as evidence that the keys differ."""


def compute_packet_size(overlay_mtu: int, version: int) -> int:
    """Return the size of the largest packet, in bytes, that a tunnel with `overlay_mtu` sends over IPv4 or IPv6."""
    return overlay_mtu + _WIREGUARD_OVERHEAD_BYTES + _IP_UDP_HEADER_BYTES[version]


def compute_overlay_mtu(packet_bytes: int, version: int) -> int:
    """Return the MTU of a tunnel whose largest packets have `packet_bytes` on the wire."""
    return packet_bytes - _WIREGUARD_OVERHEAD_BYTES - _IP_UDP_HEADER_BYTES[version]


@dataclass(frozen=True, slots=True)
class EndpointResult:
    """What the probes of one endpoint have shown. A field is None if it was untested or inconclusive."""

    endpoint: GossipAddress
    tcp_errno: ErrorNumber  # why TCP failed, or 0
    has_cluster_key: bool | None = None  # False if a node answers over TCP, but with another key
    is_udp_answered: bool | None = None
    is_own_port_reached: bool | None = None  # the node's datagrams reach our gossip port
    max_packet_bytes: int | None = None  # the path MTU, up to the size that the tunnels need
    is_wireguard_port_closed: bool = False  # the other host reports this by ICMP
    own_ip: Address | None = None  # this host's address as the node sees it
    is_own_ip_reached: bool | None = None  # the node can connect back to that address
    is_foreign: bool = False  # something accepts the connection, but doesn't answer as a node would

    @property
    def has_tcp_failed(self) -> bool:
        """Whether the TCP connection could not be made."""
        return self.tcp_errno != 0

    @property
    def is_node(self) -> bool:
        """Whether a node of this mesh answers over TCP. Without a key, whatever accepts the connection counts."""
        return not self.tcp_errno and not self.is_foreign and self.has_cluster_key is not False


@dataclass(frozen=True, slots=True)
class ProbeSettings:
    """The settings of the running node, or of one that would start with the options being checked."""

    keys: tuple[bytes, ...]  # the primary key first; without a key no ping is sent
    bind_addr: IPv4Address | IPv6Address
    advertised_addr: IPv4Address | IPv6Address | None  # None if it depends on the hosts in --join
    gossip_port: int
    wireguard_port: int
    overlay_mtu: int
    node_name: str = ""  # empty if this node does not ask others for its address
    interface: str = ""  # the mesh's, whose lines in the hosts file don't say where a contact is


class OwnPort:
    """Holds this host's gossip port for the duration of a `with` block, and answers TCP pings for the node `name`.

    `udp` is None if the port can't be bound, or if there are no `keys` to read pings with. `is_answering` tells whether
    pings are answered at all, by this object or by a daemon that already has the port.
    """

    def __init__(self, address: IPv4Address | IPv6Address, port: int, name: str, keys: Sequence[bytes]) -> None:
        self.udp: socket.socket | None = None
        self._tcp: socket.socket | None = None
        self._name = name
        self._keys = keys
        self._thread = threading.Thread(target=self._answer_pings, daemon=True)
        self.is_answering = bool(keys)
        if not keys:
            return
        try:
            self.udp, self._tcp = bind(address, port)
        except OSError as error:
            self.is_answering = error.errno == errno.EADDRINUSE

    def __enter__(self) -> Self:
        if self._tcp is not None:
            self._tcp.setblocking(True)  # noqa: FBT003 - it takes no keywords
            self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._tcp is not None and self.udp is not None:
            self._tcp.shutdown(socket.SHUT_RDWR)  # interrupts accept(2)
            self._thread.join(_REQUEST_TIMEOUT_S)
            self._tcp.close()
            self.udp.close()

    def _answer_pings(self) -> None:
        with suppress(OSError):
            while self._tcp is not None:
                stream, _ = self._tcp.accept()
                with stream, suppress(OSError, WireError):
                    self._answer_ping(stream, time.monotonic() + _REQUEST_TIMEOUT_S)

    def _answer_ping(self, stream: socket.socket, deadline: float) -> None:
        """Read one request before `deadline`, and acknowledge it if it is a ping for this node."""
        keyring = Keyring(self._keys)
        reader = StreamReader(keyring)
        request = None
        while request is None:
            remaining_s = deadline - time.monotonic()
            if remaining_s <= 0:
                return
            stream.settimeout(remaining_s)
            request = reader.feed(stream.recv(MAX_DATAGRAM_BYTES))

        if isinstance(request, Ping) and request.node == self._name:
            answer = encode(Ack(request.seq_no))
            stream.sendall(encrypt_stream(answer, keyring, _new_nonce(), key=reader.key))


class EndpointProbe:
    """Sends probes with fixed settings. Several threads can share one."""

    def __init__(self, settings: ProbeSettings, own_port: OwnPort) -> None:
        self._settings = settings
        self._own_port = own_port
        self._keyring = Keyring(settings.keys) if settings.keys else None
        self._own_port_lock = threading.Lock()

    def probe_endpoints(self, endpoints: Sequence[Endpoint]) -> list[EndpointResult]:
        """Try the endpoints of one name over TCP until a node answers, and run the other probes on that one. Return a
        result for each endpoint tried. If no connection succeeds, still try UDP on the first two."""
        deadline = time.monotonic() + TCP_TIMEOUT_S
        tried: list[EndpointResult] = []
        for endpoint in endpoints:
            result = self._probe_tcp(endpoint, deadline)
            if result.is_node:
                result = self._ask_for_own_address(result)
                result = self._probe_udp(result)
                return [*tried, result]
            tried.append(result)

        if self._keyring is not None and all(result.has_tcp_failed for result in tried):
            with_udp_results = [self._probe_udp(result) for result in tried[:2]]
            return with_udp_results + tried[2:]
        return tried

    # --- TCP

    def _probe_tcp(self, endpoint: Endpoint, deadline: float) -> EndpointResult:
        """Connect and, if we have a key, send a ping, whose answer shows whether this is a node with our key."""
        try:
            stream = socket.create_connection((str(endpoint.ip), endpoint.port), timeout=_timeout_until(deadline))
        except OSError as error:
            return EndpointResult(endpoint, tcp_errno=error.errno or errno.ETIMEDOUT)

        with stream:
            if self._keyring is None:
                return EndpointResult(endpoint, tcp_errno=0)
            number = _new_sequence_number()
            try:
                answer = exchange(stream, Ping(number, ""), self._keyring, time.monotonic() + TCP_TIMEOUT_S)
            except OtherClusterKey:
                return EndpointResult(endpoint, tcp_errno=0, has_cluster_key=False)
            except OSError:
                answer = None

        if isinstance(answer, ErrorReply):
            # A node sends an error in two cases. If it is rate-limiting this host, it has our key. Otherwise it could
            # not read the ping, and only has one of our older keys, which doesn't count.
            is_rate_limited = answer.error == RATE_LIMIT_ERROR_TEXT
            return EndpointResult(endpoint, tcp_errno=0, has_cluster_key=is_rate_limited)
        if isinstance(answer, Ack) and answer.seq_no == number:
            return EndpointResult(endpoint, tcp_errno=0, has_cluster_key=True)
        return EndpointResult(endpoint, tcp_errno=0, is_foreign=True)

    def _ask_for_own_address(self, reached: EndpointResult) -> EndpointResult:
        """Return `reached` plus our address as the node sees it and whether it can connect back, if it tells us."""
        name = self._settings.node_name
        if not name or self._keyring is None or not self._own_port.is_answering:
            return reached

        endpoint = reached.endpoint
        request = make_view_query(AddressRequest(endpoint.ip, name))
        answer = None
        with (
            suppress(OSError, OtherClusterKey),
            socket.create_connection((str(endpoint.ip), endpoint.port), TCP_TIMEOUT_S) as stream,
        ):
            answer = exchange(stream, request, self._keyring, time.monotonic() + CALLBACK_TIMEOUT_S)
        if not isinstance(answer, PushPull):
            return reached

        report = read_address_report(answer)
        if report is None:
            return reached
        return replace(reached, own_ip=report.source, is_own_ip_reached=report.is_reached)

    # --- UDP

    def _probe_udp(self, reached: EndpointResult) -> EndpointResult:
        """Return `reached` plus the UDP results: gossip in both directions, the path MTU and the WireGuard port."""
        endpoint = reached.endpoint
        needed_bytes = compute_packet_size(self._settings.overlay_mtu, endpoint.ip.version)
        try:
            with _open_connected_udp(endpoint) as udp:
                is_answered = None  # stays None, for "untested", if we have no key to encrypt a ping with
                if self._keyring is not None:
                    is_answered = self._ping(udp) is not None
                if not is_answered:
                    # The other probes need a node that answers, so only the kernel's idea of the path MTU is left.
                    path_mtu = min(_read_path_mtu(udp, endpoint), needed_bytes)
                    return replace(reached, is_udp_answered=is_answered, max_packet_bytes=path_mtu)

                return replace(
                    reached,
                    is_udp_answered=True,
                    is_own_port_reached=self._probe_own_port(udp, reached),
                    max_packet_bytes=self._measure_max_packet(udp, endpoint, needed_bytes),
                    is_wireguard_port_closed=_probe_if_closed(Endpoint(endpoint.ip, self._settings.wireguard_port)),
                )
        except OSError:
            # There is no route to the endpoint. TCP has then failed too, so `reached` already has that error.
            return reached

    def _ping(
        self,
        udp: socket.socket,
        size: int = 0,
        reply_to: tuple[bytes, int] = (b"", 0),
        reply_sockets: Sequence[socket.socket] = (),
    ) -> socket.socket | None:
        """Send a ping over `udp`, a few times if need be, and return the socket that gets the answer, or None.

        size            the number of bytes to pad the ping to; raises OSError if that is too large to send
        reply_to        the packed address and the port at which to ask for the answer, instead of the ping's source
        reply_sockets   where to listen for the answer, besides `udp`
        """
        numbers: set[int] = set()
        for _ in range(MAX_UDP_ATTEMPTS):
            number = _new_sequence_number()
            numbers.add(number)
            try:
                udp.send(self._make_encrypted_ping(number, reply_to, size))
            except OSError as error:  # any other error is left over from an earlier datagram, so carry on
                if error.errno == errno.EMSGSIZE:
                    raise

            acks = self._receive_acks([*reply_sockets, udp], numbers, UDP_RETRY_INTERVAL_S)
            first_ack = next(acks, None)
            if first_ack is not None:
                _, receiver = first_ack
                return receiver
        return None

    def _probe_own_port(self, udp: socket.socket, reached: EndpointResult) -> bool | None:
        """Return whether the other node's datagrams reach our gossip port, or None if that cannot be tested.

        The test is a ping from another port, which asks the node to send its answer to our gossip port.
        """
        gossip_socket = self._own_port.udp
        local_ip = _read_local_address(udp)
        if gossip_socket is None:  # this process doesn't listen on the gossip port
            return None

        advertised_ip = self._settings.advertised_addr
        if advertised_ip is not None and advertised_ip != local_ip:
            return None  # we advertise another address than the one we send from, so a NAT may be in between

        ip_seen_by_node = reached.own_ip
        has_tcp_callback_failed = reached.is_own_ip_reached is False
        if has_tcp_callback_failed:  # the node couldn't connect back to us, so the ping is skipped
            is_behind_nat = ip_seen_by_node != local_ip
            if is_behind_nat:
                return None  # the NAT explains that failure, so it says nothing about our port
            return False

        reply_ip = ip_seen_by_node or local_ip
        reply_to = reply_ip.packed, self._settings.gossip_port
        with self._own_port_lock:
            receiver = self._ping(udp, reply_to=reply_to, reply_sockets=[gossip_socket])
        if receiver is udp:  # the node has ignored `reply_to`, so our gossip port remains untested
            return None
        return receiver is gossip_socket

    def _measure_max_packet(self, udp: socket.socket, endpoint: Endpoint, needed_bytes: int) -> int | None:
        """Return the path MTU in bytes, up to `needed_bytes`, or None if it cannot be determined."""
        header_bytes = _IP_UDP_HEADER_BYTES[endpoint.ip.version]
        try:
            may_full_size_fit = _read_path_mtu(udp, endpoint) >= needed_bytes
            if may_full_size_fit and self._ping(udp, size=needed_bytes - header_bytes):
                return needed_bytes
        except OSError as error:
            is_too_large = error.errno == errno.EMSGSIZE  # for this host, or for a router that has reported its limit
            if not is_too_large:
                raise
        return self._measure_narrow_path(udp, endpoint, needed_bytes)

    def _measure_narrow_path(self, udp: socket.socket, endpoint: Endpoint, needed_bytes: int) -> int | None:
        """Return the MTU in bytes of a path that doesn't carry `needed_bytes`, or None if it cannot be determined."""
        header_bytes = _IP_UDP_HEADER_BYTES[endpoint.ip.version]

        # Try the largest size that may still get through, and the common sizes below it.
        kernel_mtu = _read_path_mtu(udp, endpoint)  # a router's reply to a full-size ping may just have lowered it
        just_below_full_size = needed_bytes - 1
        upper_bound = min(kernel_mtu, just_below_full_size)
        smaller_sizes = [size for size in _COMMON_PACKET_SIZES if size < upper_bound]
        answered_sizes = self._find_answered_sizes(udp, [upper_bound, *smaller_sizes], header_bytes)
        if answered_sizes:
            return max(answered_sizes)

        # No size was answered, so fall back on the kernel's figure, provided that it shows a narrow path.
        is_narrow_path_known = kernel_mtu < just_below_full_size
        if is_narrow_path_known:
            return kernel_mtu
        return None

    def _find_answered_sizes(self, udp: socket.socket, sizes: Collection[int], header_bytes: int) -> set[int]:
        """Send a ping of each packet size at once, and return the answered sizes. If there are none, try again."""
        sizes_by_number: dict[int, int] = {}
        for _ in range(MAX_UDP_ATTEMPTS):
            for size in sizes:
                number = _new_sequence_number()
                try:
                    udp.send(self._make_encrypted_ping(number, size=size - header_bytes))
                except OSError:
                    continue
                sizes_by_number[number] = size

            acks = self._receive_acks([udp], sizes_by_number.keys(), UDP_RETRY_INTERVAL_S)
            answered_sizes = {sizes_by_number[number] for number, _ in acks}
            if answered_sizes:
                return answered_sizes
        return set()

    def _make_encrypted_ping(self, number: int, reply_to: tuple[bytes, int] = (b"", 0), size: int = 0) -> bytes:
        """Return a datagram with a ping that either names a reply address, or is padded to `size` bytes in all."""
        assert self._keyring is not None  # noqa: S101 - the caller checks this
        if not size:
            return encrypt_packet([encode(Ping(number, "", *reply_to))], self._keyring, _new_nonce())

        sample = encrypt_packet([_encode_padded_ping(number, _SAMPLE_PADDING_BYTES)], self._keyring, _new_nonce())
        overhead_bytes = len(sample) - _SAMPLE_PADDING_BYTES
        return encrypt_packet([_encode_padded_ping(number, size - overhead_bytes)], self._keyring, _new_nonce())

    def _receive_acks(
        self, sockets: Sequence[socket.socket], numbers: Collection[int], timeout_s: float
    ) -> Iterator[tuple[int, socket.socket]]:
        """Yield those of `numbers` that are acknowledged within `timeout_s`, each with the socket it arrived on. Other
        traffic does not extend that time, but a packet that is already waiting is read even if the time is 0."""
        deadline = time.monotonic() + timeout_s
        while True:
            remaining_s = max(0.0, deadline - time.monotonic())
            readable, _, _ = select.select(sockets, [], [], remaining_s)
            if not readable:
                return

            receiver = readable[0]
            for ack in self._read_acks(receiver):
                if ack.seq_no in numbers:
                    yield ack.seq_no, receiver
            if time.monotonic() >= deadline:
                return

    def _read_acks(self, udp: socket.socket) -> list[Ack]:
        """Read one datagram without blocking, and return the acknowledgements in it."""
        assert self._keyring is not None  # noqa: S101 - the caller checks this
        try:
            packet = decrypt_packet(udp.recv(MAX_DATAGRAM_BYTES, socket.MSG_DONTWAIT), self._keyring)
        except (OSError, WireError):  # the error of an earlier datagram, or a stranger's packet
            return []
        return [message for message in packet.messages if isinstance(message, Ack)]


def exchange(
    stream: socket.socket, request: Ping | PushPull, keyring: Keyring, deadline: float
) -> StreamMessage | DoorAnswer | None:
    """Send a request over TCP and return the answer, or None if the other side doesn't speak the gossip protocol.

    A node with an owner answers most requests from outsiders with a DoorAnswer (swim/door.py). Raises OtherClusterKey
    if none of our keys decrypts the answer, and OSError if the connection fails or `deadline` passes.
    """
    reader = StreamReader(keyring)
    stream.settimeout(_timeout_until(deadline))
    stream.sendall(encrypt_stream(encode(request), keyring, _new_nonce()))

    try:
        while data := stream.recv(MAX_DATAGRAM_BYTES):
            plain = reader.decrypt(data)
            if plain is not None:  # the answer is complete
                return DoorAnswer.from_bytes(plain) if is_door_answer(plain) else reader.decode(plain)
            if time.monotonic() >= deadline:
                raise TimeoutError
            stream.settimeout(_timeout_until(deadline))
    except WireError as error:
        if error.code == Reason.UNDECRYPTABLE:
            raise OtherClusterKey from None
    return None


def _encode_padded_ping(number: int, padding_bytes: int) -> bytes:
    fields = {b"SeqNo": number, b"Node": b"", b"Ballast": bytes(padding_bytes)}
    return bytes([MessageType.PING]) + write_struct(fields)


@contextmanager
def _open_connected_udp(endpoint: Endpoint) -> Iterator[socket.socket]:
    """Open a UDP socket that receives only from `endpoint`, and never fragments its datagrams."""
    version = endpoint.ip.version
    family = socket.AF_INET if version == 4 else socket.AF_INET6
    with socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as udp:
        udp.setsockopt(*_DO_NOT_FRAGMENT[version])
        udp.connect((str(endpoint.ip), endpoint.port))
        yield udp


def _read_local_address(udp: socket.socket) -> IPv4Address | IPv6Address:
    """Return the address from which a connected socket sends, without an IPv6 zone."""
    host, *_ = udp.getsockname()
    return ip_address(host.partition("%")[0])


def _read_path_mtu(udp: socket.socket, endpoint: Endpoint) -> int:
    return udp.getsockopt(*_PATH_MTU_OPTION[endpoint.ip.version])


def _probe_if_closed(tunnel: Endpoint) -> bool:
    """Send a datagram, and return whether ICMP reports the port as closed. WireGuard itself never answers."""
    try:
        with _open_connected_udp(tunnel) as udp:
            udp.send(b"\0")
            udp.settimeout(PORT_UNREACHABLE_TIMEOUT_S)
            udp.recv(1)
    except ConnectionRefusedError:
        return True
    except OSError:
        pass
    return False


def _timeout_until(deadline: float) -> float:
    """Return the seconds left, but at least 10 ms, even after `deadline`."""
    return max(0.01, deadline - time.monotonic())


def _new_sequence_number() -> int:
    """Return a random sequence number. Its top bit is set, so that every number encodes to the same length."""
    return secrets.randbits(31) | 1 << 31


def _new_nonce() -> bytes:
    return secrets.token_bytes(NONCE_SIZE)
