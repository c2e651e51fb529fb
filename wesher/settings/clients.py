"""Who is connected to this host, and whether their connections still have a path.

A login is an inbound TCP connection, whoever serves it. The kernel's table shows them all, including those of other
administrators, and unlike $SSH_CONNECTION it survives sudo and tmux.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from ipaddress import IPv6Address, ip_address
from typing import Final, NamedTuple

from privhelper.addressing import Address
from wesher.host.addresses import find_source_address, is_of_this_host
from wesher.host.files import read_text

_ESTABLISHED: Final = "01"
_LISTEN: Final = "0A"


class Client(NamedTuple):
    """A host at `address` with a connection to this host's `local` address and `port`."""

    address: Address
    local: Address
    port: int

    def __str__(self) -> str:
        return f"the connection from {self.address} to port {self.port}"


def list_clients() -> list[Client]:
    return parse_clients(read_text("/proc/net/tcp") + read_text("/proc/net/tcp6"))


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


def find_route(client: Client) -> Address | None:
    """Return the source address of the route to `client`, which tells the mesh from every other network. Return None if
    there is no route, or if this host has lost the address that the client is connected to."""
    return find_source_address(client.address) if is_of_this_host(client.local) else None
