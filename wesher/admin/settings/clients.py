"""List the inbound connections to this host, and check whether they still have a route.

Any inbound TCP connection counts as a login, whichever program serves it. We read the kernel's table because, unlike
$SSH_CONNECTION, it includes other administrators' sessions and still works under sudo and tmux.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from contextlib import closing, suppress
from ipaddress import IPv6Address, ip_address
from typing import Final, NamedTuple

from privhelper.addressing import Address
from privhelper.netlink import Netlink, attributes, connect
from wesher.common.host.addresses import find_source_address, is_of_this_host
from wesher.common.host.files import read_text
from wesher.common.host.netfilter import NETLINK_NETFILTER
from wesher.launcher.wireguard.link import find_route_interface
from wesher.launcher.wireguard.trusted_links import is_trusted

_ESTABLISHED: Final = "01"
_LISTEN: Final = "0A"
_UNCONNECTED: Final = "07"
_FIRST_CLIENT_PORT: Final = 32768

_GET_CONNECTIONS: Final = 0x101
_TRACKED_AS_ESTABLISHED: Final = b"\3"


class Client(NamedTuple):
    """A host at `address` with a connection to this host's `local` address and `port`."""

    address: Address
    local: Address
    port: int

    def __str__(self) -> str:
        return f"the connection from {self.address} to port {self.port}"


def list_clients() -> list[Client]:
    return parse_clients(read_text("/proc/net/tcp") + read_text("/proc/net/tcp6"))


def list_contacted(local: Address) -> set[Address]:
    """Return the other ends of the TCP connections of this host's address `local`, whichever end has opened them."""
    sockets = _parse_sockets(read_text("/proc/net/tcp") + read_text("/proc/net/tcp6"))
    return {one.address for state, one in sockets if state == _ESTABLISHED and one.local == local}


def list_listening_ports(address: Address) -> dict[str, set[int]]:
    """Return the ports that take packets for `address`, for tcp and udp. A UDP client looks like a server, so its range
    of ports is left out."""
    ports = {}
    for protocol, waiting, limit in (("tcp", _LISTEN, 1 << 16), ("udp", _UNCONNECTED, _FIRST_CLIENT_PORT)):
        sockets = _parse_sockets(read_text(f"/proc/net/{protocol}") + read_text(f"/proc/net/{protocol}6"))
        bound = (one for state, one in sockets if state == waiting and one.port < limit)
        ports[protocol] = {one.port for one in bound if one.local == address or one.local.is_unspecified}
    return ports


def list_tracked_clients() -> list[Client]:
    """Return the clients of TCP connections that this host forwards, to containers or to hosts in a subnet, from the
    kernel's connection tracking. The list is empty if that can't be read.

    Connections to this host itself are left out. The table of sockets knows better, because tracking stops with the
    last firewall rule that needs it, and then never sees them end."""
    with suppress(OSError), closing(Netlink(connect(NETLINK_NETFILTER))) as netfilter:
        return netfilter.dump(_GET_CONNECTIONS, bytes(4), _parse_tracked_client)
    return []


def _parse_tracked_client(message: bytes) -> Client | None:
    """The numbers are those of <linux/netfilter/nfnetlink_conntrack.h>."""
    fields = attributes(message, 4)
    tcp_state = attributes(attributes(fields.get(4, b"")).get(1, b"")).get(1)
    if tcp_state != _TRACKED_AS_ESTABLISHED:
        return None
    original, reply = _parse_tuple(fields[1]), _parse_tuple(fields[2])
    return None if is_of_this_host(reply.address) else original


def _parse_tuple(value: bytes) -> Client:
    parts = attributes(value)
    source, destination = (ip_address(packed) for _, packed in sorted(attributes(parts[1]).items()))
    return Client(source, destination, int.from_bytes(attributes(parts[2])[3], "big"))


def parse_clients(table: str) -> list[Client]:
    """Return the clients in the text of /proc/net/tcp and tcp6, except those on this host."""
    sockets = [*_parse_sockets(table)]
    served = {client.port for state, client in sockets if state == _LISTEN}
    inbound = (client for state, client in sockets if state == _ESTABLISHED and client.port in served)
    return [*dict.fromkeys(one for one in inbound if one.address != one.local and not one.address.is_loopback)]


def _parse_sockets(table: str) -> Iterator[tuple[str, Client]]:
    for number, local, remote, state, *_ in map(str.split, table.splitlines()):
        if number != "sl":  # the heading
            (own, port), (other, _) = local.split(":"), remote.split(":")
            yield state, Client(_parse_address(other), _parse_address(own), int(port, 16))


def _parse_address(text: str) -> Address:
    """The kernel prints an address as 32-bit words in the host's byte order."""
    address = ip_address(b"".join(struct.pack("=I", int(text[i : i + 8], 16)) for i in range(0, len(text), 8)))
    return (address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address


def is_outsider(client: Client) -> bool:
    """Return whether a client of the overlay address is neither behind a tunnel, nor a guest or container."""
    return find_source_address(client.address) != client.local and not is_trusted(find_route_interface(client.address))


def find_route(client: Client) -> Address | None:
    """Return the source address of the route to `client`, which tells the mesh from every other network. Return None if
    there is no route, or if this host has lost the address that the client is connected to."""
    return find_source_address(client.address) if is_of_this_host(client.local) else None
