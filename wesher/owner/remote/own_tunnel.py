"""Tell whether a login has failed because this computer is a guest whose exit is switched on.

The app knows nothing of wesher, but while its tunnel carries a connection, the source address is the guest's.
Connecting a UDP socket reveals that address on Linux and macOS alike, without root and without sending a packet.
"""

from __future__ import annotations

import socket
from ipaddress import IPv4Address
from typing import Final

from wesher.common.mesh_file.inventory import Inventory
from wesher.owner.remote.ssh import Host

_ON_THE_INTERNET: Final = IPv4Address("198.51.100.1")
"""It is reserved for documentation, so only a default route covers it."""

_DISCARD_PORT: Final = 9


def explain_own_exit(host: Host, inventory: Inventory, *, is_resolved: bool) -> str:
    """Return the cause and the fix if ssh's connection to `host`, or to its first jump host, takes a guest's exit.
    Otherwise return "". Unless the name `is_resolved`, the exit's DNS server may be what has failed."""
    guest = _find_own_guest(inventory, _ON_THE_INTERNET)
    if guest is None or not host.route:
        return ""

    via = inventory.guests[guest].via
    first_hop = host.route[-1].configuration.get("hostname", "")
    target = _resolve(first_hop) if is_resolved else None
    if target is not None:
        is_in_mesh = inventory.net is not None and target in inventory.net
        if is_in_mesh or _find_own_guest(inventory, target) != guest:
            return ""
        is_direct_login = host.name == via and not host.proxy
        if is_direct_login or inventory.guest_nets[via].endpoint.host in (first_hop, str(target)):
            return (
                f"your own tunnel is in the way, because this computer is the guest {guest}, whose exit only leads to "
                f"ports 80 and 443 of {via} itself; switch the tunnel off, and run this command again"
            )
    return (
        f"your own tunnel may be in the way, because this computer sends its traffic through {via}, as the guest "
        f"{guest}; switch the tunnel off, and try again once this works: ssh {host.login.destination}"
    )


def _find_own_guest(inventory: Inventory, target: IPv4Address) -> str | None:
    """Return the guest whose address this computer uses towards `target`."""
    if not inventory.guests:
        return None
    source = find_source_address(target)
    return next((name for name, entry in inventory.guests.items() if entry.address == source), None)


def find_source_address(target: IPv4Address) -> IPv4Address | None:
    """Return this computer's address for packets to `target`, or None if there is no route. The function of this name
    in common/host is in a module that needs Linux."""
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.connect((str(target), _DISCARD_PORT))
            return IPv4Address(probe.getsockname()[0])
    except OSError:
        return None


def _resolve(name: str) -> IPv4Address | None:
    try:
        return IPv4Address(socket.gethostbyname(name))
    except (OSError, UnicodeError):
        return None
