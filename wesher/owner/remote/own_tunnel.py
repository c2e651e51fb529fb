"""Tell whether a login has failed because this computer is a guest, and sends its traffic through an exit node.

We can't ask the WireGuard app, but while its tunnel carries a connection, the source address is the guest's.
"""

from __future__ import annotations

from ipaddress import IPv4Address
from typing import Final

from privhelper.bounds import Address
from wesher.common.mesh_file.inventory import Inventory
from wesher.owner.remote import paths
from wesher.owner.remote.ssh import Host

_ON_THE_INTERNET: Final = IPv4Address("198.51.100.1")
"""It is reserved for documentation, so only a default route covers it."""


def explain_own_exit(host: Host, inventory: Inventory, *, is_resolved: bool) -> str:
    """Return the cause and the fix if this computer's own tunnel may have broken the login to `host`, or else "".

    This computer may be a guest with its exit switched on, so that its internet traffic goes through its hub. Its DNS
    queries may then fail too, so we only look up an address if ssh was able to (`is_resolved`).
    """
    own_address = _find_own_address(inventory, _ON_THE_INTERNET)
    if own_address is None:  # no exit is switched on
        return ""
    if not host.uses_ssh:
        return ""

    first_hop = host.route[-1].configuration.get("hostname", "")  # the jump host nearest to us, or else the host
    guest = inventory.guests_by_address[own_address]
    hub = inventory.hubs_by_address[own_address]

    # With the first hop's address, we may be able to rule the exit out, or to blame it for certain.
    addresses = paths.look_up(first_hop) if is_resolved else ()
    ipv4_addresses = [IPv4Address(text) for text in addresses if ":" not in text]  # an exit carries no IPv6
    if ipv4_addresses:
        address = ipv4_addresses[0]
        is_overlay_address = inventory.net is not None and address in inventory.net
        if is_overlay_address or _find_own_address(inventory, address) != own_address:  # the login takes no exit
            return ""

        # The exit is certainly to blame if the first hop is the hub itself, where it leads to no ssh port.
        is_direct_login_to_hub = host.name == hub and not host.proxy
        if is_direct_login_to_hub or inventory.guest_nets[hub].endpoint.host in (first_hop, str(address)):
            return (
                f"your own tunnel is in the way, because this computer is the guest {guest}, whose exit only leads to "
                f"ports 80 and 443 of {hub} itself; switch the tunnel off, and run this command again"
            )

    # The exit is only a possible cause.
    return (
        f"your own tunnel may be in the way, because this computer sends its traffic through {hub}, as the guest "
        f"{guest}; switch the tunnel off, and try again once this works: ssh {host.login.destination}"
    )


def _find_own_address(inventory: Inventory, target: IPv4Address) -> Address | None:
    """Return the guest's address from which this computer would send packets to `target`, or None if they wouldn't go
    through a guest's tunnel."""
    if not inventory.guests:
        return None
    source = paths.find_source_address(target)
    return source if source in inventory.guests_by_address else None
