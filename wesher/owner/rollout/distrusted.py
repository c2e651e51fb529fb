"""Gather what this computer knows about the devices that a command locks out, so that its session can avoid them."""

from __future__ import annotations

from collections.abc import Iterable

from wesher.common.mesh_file.inventory import Inventory, matches
from wesher.owner.remote.watchlist import DistrustedDevice
from wesher.owner.signing.record import OwnerRecord
from wesher.warden.addressing import derive


def list_distrusted(
    inventory: Inventory, record: OwnerRecord, names: Iterable[str], guest_patterns: Iterable[str] = ()
) -> list[DistrustedDevice]:
    """Return the logins, host names and addresses of the devices that are being locked out, so that we can avoid them.

    `names` are nodes and tokens' patterns, which needn't be in the file, and `guest_patterns` select guests from the
    file. No node is asked: that would take the very logins that are in question, and a node could delay its answer.
    """
    devices = [_describe_node(inventory, record, name) for name in sorted(names)]
    patterns = list(guest_patterns)
    for name, guest in inventory.guests.items():
        if matches(patterns, name):
            devices.append(DistrustedDevice(name, hosts=[str(tunnel.address) for tunnel in guest.tunnels]))
    return devices


def _describe_node(inventory: Inventory, record: OwnerRecord, name: str) -> DistrustedDevice:
    """Return a node's login and every address that it may have or, for a token's pattern, its address ranges."""
    signed_keys = {key for key, signed_name in record.names.items() if matches([name], signed_name)}
    is_token = name.endswith("*")
    if is_token:
        ranges = [net for key, net in record.ranges.items() if key in signed_keys]
        return DistrustedDevice(name, ranges=ranges)

    addresses = [address for address, key in record.keys.items() if key in signed_keys]
    if name.lower() in inventory.addresses:
        addresses.append(inventory.addresses[name.lower()])
    if inventory.net:
        # If a colleague has approved the node, our record lacks its address, so derive the default from its name.
        addresses.append(derive(inventory.net, name.encode(), attempt=0))

    hosts = [str(address) for address in addresses]
    if name in inventory.guest_nets:
        hosts.append(inventory.guest_nets[name].endpoint.host)
    return DistrustedDevice(name, inventory.nodes.get(name), hosts)
