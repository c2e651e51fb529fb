"""The addresses between which a login runs, as this computer or the host sees them.

This is all that wesher-owner asks of the resolver and the routing table. It can't use common/host, which needs Linux.
"""

from __future__ import annotations

import socket
import threading
from collections.abc import Sequence
from contextlib import suppress
from ipaddress import ip_address
from typing import Final

from privhelper.bounds import Address
from wesher.common.mesh_file.inventory import Inventory
from wesher.owner.login_path import LoginPath

LOOKUP_TIMEOUT_S: Final = 6.0
"""Long enough for a resolver to try its second server, which it does after five."""

_DISCARD_PORT: Final = 9


def is_in_mesh(address: Address, inventory: Inventory) -> bool:
    """Return whether the address lies in the overlay net, or in a guest-net."""
    if inventory.net is not None and address in inventory.net:
        return True
    return any(address in served.net for served in inventory.guest_nets.values())


def observe_path(hostname: str, port: int) -> LoginPath | None:
    """Return the source and target addresses with which ssh would connect from this computer to `hostname`, or None if
    the name doesn't resolve or has no route."""
    try:
        targets = [ip_address(hostname)]
        needs_dns = False
    except ValueError:
        # An IPv6 address may end in a zone, such as %eth0, which we drop.
        targets = [ip_address(text.partition("%")[0]) for text in look_up(hostname)]
        needs_dns = True

    for target in targets:
        if source := find_source_address(target):
            return LoginPath(source, target, port, needs_dns)
    return None


def parse_path(text: str) -> LoginPath | None:
    """Return the path in the value of $SSH_CONNECTION, or None if there is none."""
    try:
        source, _, target, port = text.split()
        return LoginPath(ip_address(source), ip_address(target), int(port))
    except ValueError:
        return None


def look_up(hostname: str) -> Sequence[str]:
    """Return the addresses of a name, or none if the resolver fails or takes longer than LOOKUP_TIMEOUT_S."""
    addresses: list[str] = []

    def resolve() -> None:
        with suppress(OSError, UnicodeError):
            answers = socket.getaddrinfo(hostname, None, type=socket.SOCK_STREAM)
            addresses.extend(str(socket_address[0]) for *_, socket_address in answers)

    thread = threading.Thread(target=resolve, daemon=True)  # getaddrinfo can't be cancelled
    thread.start()
    thread.join(LOOKUP_TIMEOUT_S)
    return addresses.copy()


def find_source_address(target: Address) -> Address | None:
    """Return this computer's address for packets to `target`, or None if there is no route.

    Connecting a UDP socket reveals that on Linux and macOS alike, without root and without sending a packet.
    """
    family = socket.AF_INET6 if target.version == 6 else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((str(target), _DISCARD_PORT))
            return ip_address(probe.getsockname()[0])
    except OSError:
        return None
