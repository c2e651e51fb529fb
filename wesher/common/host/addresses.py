"""This host's addresses and interfaces, queried in ways that work inside the agent's sandbox.

To learn a source address, we connect a UDP socket, which sends no packet. No routing table is read: a router can have a
million routes, and the default route can be in any table. IPv4 addresses are listed with ioctl(2), and IPv6 addresses
from a file in /proc that is opened before the sandbox closes.

Only `find_guest_interfaces` needs netlink, which the sandbox forbids, so the launcher calls it once for the agent.
"""

from __future__ import annotations

import errno
import fcntl
import os
import socket
import struct
import sys
from array import array
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass
from enum import Enum, auto
from io import FileIO
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final

from privhelper.bounds import Address
from privhelper.netlink import Netlink, attributes, connect, unpack_int
from wesher.common.config.guests import GUESTS_INTERFACE
from wesher.common.config.names import PLACEHOLDER_PREFIX
from wesher.common.config.options import DISCARD_PORT

DEFAULT_ROUTE_TARGETS: Final = (IPv4Address("192.0.2.1"), IPv6Address("2001:db8::1"))
"""Documentation addresses (RFC 5737, RFC 3849), which only a default route matches."""

PREFER_PUBLIC: Final = 2
"""IPV6_PREFER_SRC_PUBLIC (RFC 5014). Without it the kernel may choose a short-lived temporary address."""

IPV6_ADDR_PREFERENCES: Final = 72
"""The socket option that takes PREFER_PUBLIC."""

IP_PKTINFO: Final = 8  # from ip(7)
TCP_NOTSENT_LOWAT: Final = 25  # from <linux/tcp.h>; Python lacks it if it was built against an old C library
UDP_SEGMENT: Final = 103  # from udp(7)
UDP_GRO: Final = 104
_MSG_PROBE: Final = 0x10
_ROUTE_ONLY: Final = socket.MSG_CONFIRM | _MSG_PROBE
"""With these flags and an empty message, the kernel looks up the route but sends nothing."""

_FOREIGN_ADDRESS_ERRNOS: Final = (errno.EINVAL, errno.ENETUNREACH, errno.EADDRNOTAVAIL)

# From rtnetlink(7) and netdevice(7).
_GET_LINK: Final = 18
_IFINFOMSG_BYTES: Final = 16  # the header before a link's attributes
_IFLA_NAME: Final = 3
_IFLA_MASTER: Final = 10
_IFLA_LINKINFO: Final = 18
_IFLA_INFO_KIND: Final = 1

SIOCGIFCONF: Final = 0x8912
SIOCGIFFLAGS: Final = 0x8913
SIOCGIFNETMASK: Final = 0x891B
SIOCGIFINDEX: Final = 0x8933

_UP: Final = 0x1
_LOOPBACK: Final = 0x8
_POINT_TO_POINT: Final = 0x10
_NO_ARP: Final = 0x80
_TRANSIENT: Final = 0x1 | 0x8 | 0x20  # an IPv6 address is temporary (RFC 8981), a duplicate, or deprecated

_IFREQ: Final = struct.Struct(f"=16s4s4s{2 * struct.calcsize('P')}x")  # name, family and port, IPv4 address
_IFCONF: Final = struct.Struct("@iP")  # the size of a buffer, and where it is
_MAX_IPV4_ADDRESSES: Final = 1024

_GUEST_LINK_KINDS: Final = frozenset(("veth", "tun", "vxlan", "dummy"))
"""Kinds of links that connect containers and virtual machines to a bridge."""

_ETHERNET_NAME_PREFIXES: Final = ("eth", "en")
"""Prefixes of the names of Ethernet ports. Inside a container, such a port is also a veth."""


def find_source_address(target: Address) -> Address | None:
    """Return this host's source address for packets to `target`, or None if there is no route."""
    try:
        with _open_udp_socket(target) as sock:
            sock.connect((str(target), DISCARD_PORT))
            return _get_local_address(sock)
    except OSError:
        return None


def _get_local_address(sock: socket.socket) -> Address:
    host = str(sock.getsockname()[0])
    address, _, _zone = host.partition("%")
    return ip_address(address)


def connect_on_loopback(port: int) -> socket.socket:
    """Return a non-blocking UDP socket that sends to `port` on 127.0.0.1, and receives only from there. Raises OSError
    if it can't be created or connected."""
    sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC)
    try:
        sock.connect(("127.0.0.1", port))
    except OSError:
        sock.close()
        raise
    return sock


def find_ipv6_sender() -> Address | None:
    """Return the IPv6 address from which WireGuard sends to the Internet, or None if there is no route. Unlike
    `find_source_address`, this may be a temporary address (RFC 8981), because WireGuard states no preference."""
    with suppress(OSError), socket.socket(socket.AF_INET6, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as sock:
        sock.connect((str(DEFAULT_ROUTE_TARGETS[1]), DISCARD_PORT))
        return _get_local_address(sock)
    return None


def find_default_route_sources() -> list[Address]:
    """Return the source addresses of packets that take a default route, IPv4 first."""
    sources = [find_source_address(target) for target in DEFAULT_ROUTE_TARGETS]
    return [source for source in sources if source is not None]


def is_of_this_host(address: Address) -> bool:
    """Return whether this host has the address, even with `ip_nonlocal_bind` set. If in doubt, return True.

    For IPv6, ask the kernel which source it would use for a packet to the address. If the address is ours, the answer
    is the address itself. That fails for IPv4, where the answer for a secondary address is the primary one. So for
    IPv4, ask whether a socket may send from the address. No packet is actually sent.
    """
    if isinstance(address, IPv6Address):
        return find_source_address(address) == address

    packet_info = struct.pack("=i4s4s", 0, address.packed, bytes(4))  # struct in_pktinfo, with the source address
    send_from_address = (socket.IPPROTO_IP, IP_PKTINFO, packet_info)
    with _open_udp_socket(address) as sock:
        try:
            sock.sendmsg([], [send_from_address], _ROUTE_ONLY, (str(address), DISCARD_PORT))
        except OSError as error:
            return error.errno not in _FOREIGN_ADDRESS_ERRNOS
    return True


def is_broadcast(address: Address) -> bool:
    """Return whether this is the broadcast address of one of this host's networks. The kernel refuses to connect a
    socket to one unless it has SO_BROADCAST set."""
    if isinstance(address, IPv6Address):
        return False
    with _open_udp_socket(address) as sock:
        return sock.connect_ex((str(address), DISCARD_PORT)) == errno.EACCES


def _open_udp_socket(target: Address) -> socket.socket:
    kind = socket.SOCK_DGRAM | socket.SOCK_CLOEXEC
    if target.version == 4:
        return socket.socket(socket.AF_INET, kind)
    sock = socket.socket(socket.AF_INET6, kind)
    sock.setsockopt(socket.IPPROTO_IPV6, IPV6_ADDR_PREFERENCES, PREFER_PUBLIC)
    return sock


class InterfaceKind(Enum):
    """What is on the other side of an interface."""

    NETWORK = auto()  # other hosts
    POINT_TO_POINT = auto()  # a single other end, without ARP: for example a VPN or a modem
    GUESTS = auto()  # only this host's containers and virtual machines, unless it has the default route
    UNUSABLE = auto()  # loopback, down, the tunnels to this node's guests, or the placeholder for split domains


@dataclass(frozen=True, slots=True)
class InterfaceAddress:
    """An address of an interface. A transient one expires soon. `index`, the ifindex, is only set for IPv6."""

    interface: str
    address: Address
    prefix: int
    kind: InterfaceKind = InterfaceKind.NETWORK
    is_transient: bool = False
    index: int = 0


def find_guest_interfaces() -> dict[str, bool]:
    """Map each interface's name to whether it leads only to this host's "guests": its containers and virtual machines.
    Raises OSError if netlink fails, as it does in the agent's sandbox."""
    links_by_index: dict[int, tuple[str, str]] = {}
    ports_by_bridge: defaultdict[int, list[tuple[str, str]]] = defaultdict(list)

    with closing(Netlink(connect(socket.NETLINK_ROUTE))) as netlink:
        for message in netlink.dump(_GET_LINK, bytes(_IFINFOMSG_BYTES), bytes):
            link = attributes(message, _IFINFOMSG_BYTES)
            name = os.fsdecode(link[_IFLA_NAME].rstrip(b"\0"))  # it may have any bytes except "/" and space
            link_info = attributes(link.get(_IFLA_LINKINFO, b""))
            kind = link_info.get(_IFLA_INFO_KIND, b"").rstrip(b"\0").decode("ascii")
            (index,) = struct.unpack_from("=i", message, 4)  # ifi_index

            links_by_index[index] = (name, kind)
            if _IFLA_MASTER in link:
                bridge_index = unpack_int(link[_IFLA_MASTER])
                ports_by_bridge[bridge_index].append((name, kind))

    return {name: is_host_only(kind, ports_by_bridge[index]) for index, (name, kind) in links_by_index.items()}


def is_host_only(kind: str, ports: Collection[tuple[str, str]]) -> bool:
    """Return whether a link of this kind reaches no other host. `ports` are the name and kind of a bridge's ports."""
    if kind == "dummy":
        return True
    if kind != "bridge":
        return False
    return all(
        port_kind in _GUEST_LINK_KINDS and not port_name.startswith(_ETHERNET_NAME_PREFIXES)
        for port_name, port_kind in ports
    )


def _open_ipv6_table() -> FileIO | None:
    """Open the list of this host's IPv6 addresses, or return None if the host has no IPv6."""
    with suppress(OSError):
        return FileIO("/proc/self/net/if_inet6")
    return None


def read_interface_index(interface: str) -> int:
    """Return the index of an interface. Raises OSError if there is no such interface."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as sock:
        answer = fcntl.ioctl(sock, SIOCGIFINDEX, _IFREQ.pack(os.fsencode(interface), b"", b""))
    return int.from_bytes(answer[16:20], sys.byteorder)


class InterfaceReader:
    """Reads the addresses of all interfaces except `overlay`. `guests` is the result of `find_guest_interfaces`.

    It holds a file in /proc open until `close`, because the agent's sandbox would not let it be opened later.
    """

    def __init__(self, guests: Mapping[str, bool], overlay: str) -> None:
        self._guests = guests
        self._overlay = overlay
        self._buffer = array("B", bytes(_MAX_IPV4_ADDRESSES * _IFREQ.size))
        self._parsed_tables: tuple[bytes, bytes] | None = None  # the kernel's tables that `_addresses` come from
        self._addresses: list[InterfaceAddress] = []
        self._ipv6_table = _open_ipv6_table()

    def read(self) -> list[InterfaceAddress]:
        """Return the current addresses, IPv4 first. The kernel's tables are only parsed if they have changed."""
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as sock:
            ipv4_table = self._read_ipv4_table(sock)
            ipv6_table = self._read_ipv6_table()
            if self._parsed_tables != (ipv4_table, ipv6_table):
                with suppress(OSError):  # an address has just disappeared; the next call tries again
                    self._addresses = [*self._parse_ipv4(sock, ipv4_table), *self._parse_ipv6(sock, ipv6_table)]
                    self._parsed_tables = (ipv4_table, ipv6_table)
        return self._addresses

    def close(self) -> None:
        if self._ipv6_table is not None:
            self._ipv6_table.close()

    def _read_ipv4_table(self, sock: socket.socket) -> bytes:
        """Return a struct ifreq for each IPv4 address. The kernel writes them into our buffer."""
        buffer_address, _ = self._buffer.buffer_info()
        request = _IFCONF.pack(len(self._buffer), buffer_address)
        size, _ = _IFCONF.unpack(fcntl.ioctl(sock, SIOCGIFCONF, request))
        return self._buffer[:size].tobytes()

    def _read_ipv6_table(self) -> bytes:
        if self._ipv6_table is None:
            return b""
        self._ipv6_table.seek(0)
        return self._ipv6_table.read()

    def _parse_ipv4(self, sock: socket.socket, table: bytes) -> Iterator[InterfaceAddress]:
        for label, family_and_port, address in _IFREQ.iter_unpack(table):
            request = _IFREQ.pack(label, family_and_port, address)
            _, _, netmask = _IFREQ.unpack(fcntl.ioctl(sock, SIOCGIFNETMASK, request))

            alias, _, _ = label.partition(b"\0")  # such as eth0 or eth0:1
            interface, _, _ = alias.partition(b":")
            name = os.fsdecode(interface)
            if name != self._overlay:
                prefix = int.from_bytes(netmask).bit_count()
                yield InterfaceAddress(name, ip_address(address), prefix, self._classify(sock, name))

    def _parse_ipv6(self, sock: socket.socket, table: bytes) -> Iterator[InterfaceAddress]:
        for line in table.splitlines():
            *numbers, label = line.split()
            address, index, prefix, _, flags = (int(number, 16) for number in numbers)
            name = os.fsdecode(label)
            if name != self._overlay:
                kind = self._classify(sock, name)
                is_transient = bool(flags & _TRANSIENT)
                yield InterfaceAddress(name, IPv6Address(address), prefix, kind, is_transient=is_transient, index=index)

    def _classify(self, sock: socket.socket, name: str) -> InterfaceKind:
        """Return the kind of an interface. One that appeared after startup is presumed to be a VPN or for containers,
        unless it is named like an Ethernet port."""
        answer = fcntl.ioctl(sock, SIOCGIFFLAGS, _IFREQ.pack(os.fsencode(name), b"", b""))
        (flags,) = struct.unpack_from("=H", answer, 16)  # they follow the name
        if flags & _LOOPBACK or not flags & _UP or name == GUESTS_INTERFACE or name.startswith(PLACEHOLDER_PREFIX):
            return InterfaceKind.UNUSABLE

        is_guest = self._guests.get(name)  # None if it appeared after startup
        if flags & (_POINT_TO_POINT | _NO_ARP) and not is_guest:
            return InterfaceKind.POINT_TO_POINT
        if is_guest is None:
            is_guest = not name.startswith(_ETHERNET_NAME_PREFIXES)
        return InterfaceKind.GUESTS if is_guest else InterfaceKind.NETWORK
