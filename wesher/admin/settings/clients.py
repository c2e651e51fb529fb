"""List the inbound connections to this host, and check whether they still have a route.

Any inbound TCP connection counts as a login, whichever program serves it. We read the kernel's table because, unlike
$SSH_CONNECTION, it includes other administrators' sessions and still works under sudo and tmux.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing, suppress
from ipaddress import ip_address
from typing import Final, Literal, NamedTuple

from privhelper.bounds import Address
from privhelper.netlink import Netlink, attributes, connect
from wesher.common.host.addresses import find_source_address, is_of_this_host
from wesher.common.host.netfilter import NETLINK_NETFILTER
from wesher.common.host.socket_table import FIRST_EPHEMERAL_PORT, Socket, list_sockets
from wesher.launcher.firewall.trusted_links import is_trusted
from wesher.launcher.routing.overlaps import is_answered_on_own_link
from wesher.launcher.wireguard.link import find_route_interface

# From <linux/netfilter/nfnetlink_conntrack.h> and <linux/netfilter/nf_conntrack_tcp.h>.
_GET_CONNECTIONS: Final = 0x101
_CTA_TUPLE_ORIG: Final = 1
_CTA_TUPLE_REPLY: Final = 2
_CTA_PROTOINFO: Final = 4
_CTA_PROTOINFO_TCP: Final = 1
_CTA_PROTOINFO_TCP_STATE: Final = 1
_CTA_TUPLE_IP: Final = 1
_CTA_TUPLE_PROTO: Final = 2
_CTA_PROTO_DST_PORT: Final = 3
_TRACKED_AS_ESTABLISHED: Final = b"\3"


class Client(NamedTuple):
    """A host at `address` with a connection to this host's `local` address and `port`."""

    address: Address
    local: Address
    port: int

    def __str__(self) -> str:
        return f"the connection from {self.address} to port {self.port}"


def list_clients() -> list[Client]:
    return select_clients(list_sockets("tcp"))


def list_contacted(local: Address) -> set[Address]:
    """Return the other ends of the TCP connections of this host's address `local`, whichever end has opened them."""
    return {socket.remote for socket in list_sockets("tcp") if socket.is_established and socket.local == local}


def list_listening_ports(address: Address) -> dict[str, set[int]]:
    """Return the ports that take packets for `address`, for tcp and udp. A UDP client looks like a server, so the range
    of ports that clients use is left out."""
    tcp_ports = _list_bound_ports("tcp", address)
    udp_ports = _list_bound_ports("udp", address)
    return {"tcp": tcp_ports, "udp": {port for port in udp_ports if port < FIRST_EPHEMERAL_PORT}}


def _list_bound_ports(protocol: Literal["tcp", "udp"], address: Address) -> set[int]:
    """Return the ports of the sockets that wait for clients at `address`, or at every address."""
    ports = set()
    for socket in list_sockets(protocol):
        if socket.is_waiting and (socket.local == address or socket.local.is_unspecified):
            ports.add(socket.port)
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
    """Return the client in a connection tracking entry, or None unless that is an established TCP connection which
    this host forwards."""
    fields = attributes(message, 4)
    protocol_info = attributes(fields.get(_CTA_PROTOINFO, b""))
    tcp_info = attributes(protocol_info.get(_CTA_PROTOINFO_TCP, b""))
    if tcp_info.get(_CTA_PROTOINFO_TCP_STATE) != _TRACKED_AS_ESTABLISHED:
        return None

    original = _parse_tuple(fields[_CTA_TUPLE_ORIG])
    reply = _parse_tuple(fields[_CTA_TUPLE_REPLY])  # its source is the real server, after any NAT
    return None if is_of_this_host(reply.address) else original


def _parse_tuple(value: bytes) -> Client:
    """Return the source, the destination and its port for one direction of a tracked connection."""
    parts = attributes(value)
    addresses = attributes(parts[_CTA_TUPLE_IP])  # in both IP versions, the source has the lower attribute number
    source, destination = (ip_address(addresses[number]) for number in sorted(addresses))
    port = attributes(parts[_CTA_TUPLE_PROTO])[_CTA_PROTO_DST_PORT]
    return Client(source, destination, int.from_bytes(port, "big"))


def select_clients(sockets: Sequence[Socket]) -> list[Client]:
    """Return the clients of these TCP sockets, except those on this host."""
    served_ports = {socket.port for socket in sockets if socket.is_waiting}
    inbound = [socket for socket in sockets if socket.is_established and socket.port in served_ports]
    remote = [socket for socket in inbound if socket.remote != socket.local and not socket.remote.is_loopback]
    return list(dict.fromkeys(Client(socket.remote, socket.local, socket.port) for socket in remote))


def is_outsider(client: Client) -> bool:
    """Return whether a client of the overlay address is neither behind a tunnel, nor a guest or container."""
    return find_source_address(client.address) != client.local and not is_trusted(find_route_interface(client.address))


def find_route(client: Client) -> Address | None:
    """Return the source address of the route to `client`, which tells the mesh from every other network. Return None if
    there is no route, or if this host has lost the address that the client is connected to."""
    return find_answer_source(client) if is_of_this_host(client.local) else None


def find_answer_source(client: Client) -> Address | None:
    """Return the source address of the route that the answers to `client` take, or None if there is none."""
    if is_answered_on_own_link(client.address, client.local, client.port):
        return client.local
    return find_source_address(client.address)
