"""Root's side of the guests' name server: configure it, start it, and check that it answers.

The server may not read the guests' file, which has a private key. `wesher gateway` writes what it needs to a file that
everyone can read: the address to listen on, and then each guest that may ask, with the interface of its mesh, the
word `exit` if it has one, and the networks in its reach. The server exits when that file is gone.

    172.31.87.1
    172.31.87.2 wgoverlay 10.70.0.0/16 192.168.7.0/24
    172.31.87.3 wgoverlay exit 10.70.0.0/16
"""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Mapping
from functools import lru_cache
from ipaddress import ip_address, ip_network
from typing import Final, NamedTuple

from privhelper.bounds import Address, Network
from privhelper.netlink import FAMILY
from wesher.common.host.programs import run_program, start_detached
from wesher.common.ipc.verdicts import GATEWAY_DIR
from wesher.common.service.systemd import has_systemd
from wesher.gateway import state
from wesher.gateway.guests import Guest
from wesher.gateway.rules import NAMES_PORT, Forwarding

SERVICE: Final = "wesher-names"

_CLIENTS_FILE: Final = f"{GATEWAY_DIR}/names"
_EXIT: Final = "exit"
_PROBE: Final = bytes.fromhex("0000 0100 0001 0000 0000 0000  00 0001 0001")
"""A query for the address of `.`, which the server answers itself. It is spelled out to keep dnspython from root."""


class Client(NamedTuple):
    """A guest that knows the names of the mesh on `interface`."""

    interface: str = ""
    reach: tuple[Network, ...] = ()
    has_exit: bool = False


class Clients(NamedTuple):
    """The address of the guests' link, and the guests by their addresses."""

    server: Address
    guests: Mapping[Address, Client]


def write_clients(plan: Forwarding) -> None:
    """Write the server's file, or remove it if no guest may use the server. The caller holds the lock. Raises UserError
    if the file can't be changed."""
    lines = [_format_client(guest) for guest in plan.guests if guest.names]
    if lines:
        state.write(_CLIENTS_FILE, "\n".join([str(plan.guests_address), *lines, ""]))
    else:
        state.remove(_CLIENTS_FILE)


def _format_client(guest: Guest) -> str:
    words = [str(guest.address), guest.names]
    if guest.has_exit:
        words.append(_EXIT)
    words += map(str, guest.reach)
    return " ".join(words)


def read_clients() -> Clients | None:
    """Return the content of the server's file, or None if no guest may use the server."""
    text = state.read(_CLIENTS_FILE)
    return None if text is None else _parse_clients(text)


@lru_cache(maxsize=1)  # the server reads the file for each query, and it may list hundreds of guests
def _parse_clients(text: str) -> Clients:
    server, *lines = text.splitlines()
    guests = {}
    for line in lines:
        address, interface, *words = line.split()
        reach = tuple(ip_network(word) for word in words if word != _EXIT)
        guests[ip_address(address)] = Client(interface, reach, has_exit=_EXIT in words)
    return Clients(ip_address(server), guests)


def start_if_needed() -> None:
    """Start the server without waiting for it. If it is running already, a second one finds the port taken."""
    if not os.path.exists(_CLIENTS_FILE):
        return
    if has_systemd():
        run_program("systemctl", "start", "--no-block", f"{SERVICE}.service")
    else:
        start_detached(sys.executable, "-I", "-m", "wesher", "guest", "serve-names")


def is_answering(server: Address, timeout_s: float) -> bool:
    """Return whether the server answers a query from this host."""
    try:
        with socket.socket(FAMILY[server.version], socket.SOCK_DGRAM) as asking:
            asking.settimeout(timeout_s)
            asking.connect((str(server), NAMES_PORT))
            asking.send(_PROBE)
            return bool(asking.recv(1))
    except OSError:
        return False
