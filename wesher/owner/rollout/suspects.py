"""Gather what this computer knows about the devices that a command locks out, so that its session can avoid them."""

from __future__ import annotations

from collections.abc import Iterable

from privhelper.addressing import derive
from wesher.common.mesh_file.inventory import Inventory, matches
from wesher.owner.remote.watchlist import Suspect
from wesher.owner.signing.record import OwnerRecord


def list_suspects(
    inventory: Inventory, record: OwnerRecord, names: Iterable[str], guest_patterns: Iterable[str] = ()
) -> list[Suspect]:
    """Describe the nodes and tokens with these `names`, which needn't be in the file, and the file's matching guests.

    No node is asked, because that would take the logins that are in question, and let it hold up the revocation.
    """
    suspects = [_describe_node(inventory, record, name) for name in sorted(names)]
    patterns = list(guest_patterns)
    for name, guest in inventory.guests.items():
        if matches(patterns, name):
            suspects.append(Suspect(name, hosts=[str(guest.address)]))
    return suspects


def _describe_node(inventory: Inventory, record: OwnerRecord, name: str) -> Suspect:
    """Describe a node by its login and every address that it may have, or a token by its address ranges."""
    signed_keys = {key for key, signed_name in record.names.items() if matches([name], signed_name)}
    is_token = name.endswith("*")
    if is_token:
        ranges = [net for key, net in record.ranges.items() if key in signed_keys]
        return Suspect(name, ranges=ranges)

    addresses = [address for address, key in record.keys.items() if key in signed_keys]
    if name.lower() in inventory.addresses:
        addresses.append(inventory.addresses[name.lower()])
    if inventory.net:
        # If a colleague has approved the node, our record lacks its address, so derive the default from its name.
        addresses.append(derive(inventory.net, name.encode(), attempt=0))

    hosts = [str(address) for address in addresses]
    if name in inventory.guest_nets:
        hosts.append(inventory.guest_nets[name].endpoint.host)
    return Suspect(name, inventory.nodes.get(name), hosts)
