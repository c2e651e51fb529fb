"""Tell whether a login has failed because this computer is a guest whose exit is switched on.

The app knows nothing of wesher, but while its tunnel carries a connection, the source address is the guest's.
"""

from __future__ import annotations

from collections.abc import Collection
from ipaddress import IPv4Address
from typing import Final

from wesher.common.mesh_file.inventory import Inventory
from wesher.owner.remote import paths
from wesher.owner.remote.ssh import Host

_ON_THE_INTERNET: Final = IPv4Address("198.51.100.1")
"""It is reserved for documentation, so only a default route covers it."""


def explain_own_exit(host: Host, inventory: Inventory, *, is_resolved: bool) -> str:
    """Return the cause and the fix if this computer's own tunnel may have broken the login to `host`, or else "".

    This computer may be a guest with its exit switched on, so that its internet traffic goes through the node `via`
    that serves it. Its DNS queries may then fail too: `is_resolved` says whether ssh could look up the host's name.
    """
    guest = _find_own_guest(inventory, _ON_THE_INTERNET)
    if guest is None:  # no exit is switched on
        return ""
    if not host.uses_ssh:
        return ""

    first_hop = host.route[-1].configuration.get("hostname", "")  # the jump host nearest to us, or else the host
    address = _resolve(first_hop) if is_resolved else None
    via = inventory.guests[guest].via

    # With the first hop's address, we may be able to rule the exit out, or to blame it for certain.
    if address is not None:
        if not _takes_exit(inventory, guest, address):
            return ""
        if _is_serving_node(host, inventory, via, first_hop_names=(first_hop, str(address))):
            return (
                f"your own tunnel is in the way, because this computer is the guest {guest}, whose exit only leads to "
                f"ports 80 and 443 of {via} itself; switch the tunnel off, and run this command again"
            )

    # The exit is only a possible cause.
    return (
        f"your own tunnel may be in the way, because this computer sends its traffic through {via}, as the guest "
        f"{guest}; switch the tunnel off, and try again once this works: ssh {host.login.destination}"
    )


def _takes_exit(inventory: Inventory, guest: str, target: IPv4Address) -> bool:
    """Return whether `target` is outside the mesh, and this computer sends to it as this guest."""
    is_in_mesh = inventory.net is not None and target in inventory.net
    return not is_in_mesh and _find_own_guest(inventory, target) == guest


def _is_serving_node(host: Host, inventory: Inventory, via: str, first_hop_names: Collection[str]) -> bool:
    """Return whether the first hop of the login, which goes by these names and addresses, is the node `via`."""
    is_direct_login = host.name == via and not host.proxy
    return is_direct_login or inventory.guest_nets[via].endpoint.host in first_hop_names


def _find_own_guest(inventory: Inventory, target: IPv4Address) -> str | None:
    """Return the guest whose address this computer uses towards `target`."""
    if not inventory.guests:
        return None
    source = paths.find_source_address(target)
    for name, entry in inventory.guests.items():
        if entry.address == source:
            return name
    return None


def _resolve(name: str) -> IPv4Address | None:
    """Return the first IPv4 address of a name, if it has any. An exit carries no IPv6."""
    for text in paths.look_up(name):
        if ":" not in text:
            return IPv4Address(text)
    return None
