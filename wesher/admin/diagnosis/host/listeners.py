"""Find the addresses on which this host's programs listen."""

from __future__ import annotations

from typing import Literal

from privhelper.bounds import Address
from wesher.common.host.socket_table import list_sockets


def list_listeners(protocol: Literal["tcp", "udp"], port: int) -> list[Address]:
    """Return the addresses of the sockets that wait for clients at this port."""
    addresses = [socket.local for socket in list_sockets(protocol) if socket.is_waiting and socket.port == port]
    return list(dict.fromkeys(addresses))
