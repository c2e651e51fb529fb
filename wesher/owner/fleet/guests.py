"""Guests as the mesh file has them, and as their *hub*, the node that serves them, reports them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from ipaddress import IPv4Address
from typing import Final, NamedTuple

from privhelper.bounds import Network
from wesher.common.mesh_file.guests import GuestEntry, Tunnel
from wesher.common.mesh_file.inventory import Inventory
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.node_config.config import Hub, list_added_by_hand, read_config
from wesher.common.rpc.protocol import Facts, Guest
from wesher.common.wire.endpoint import is_private
from wesher.common.wording.text import Name, abbreviate_list, format_duration
from wesher.owner.fleet.guest_routes import select_guest_routes


class ServedGuest(NamedTuple):
    """A guest as its serving node, `via`, reports it. A guest with two hubs is two of these."""

    via: str
    guest: Guest

    def is_routed_to(self, networks: Sequence[Network]) -> bool:
        """Return whether its serving node forwards its packets to any of these."""
        return any(reached.overlaps(network) for reached in self.guest.reach for network in networks)


def list_served(facts: Mapping[str, Facts]) -> list[ServedGuest]:
    """Return the guests that any of these nodes serves."""
    served = []
    for name, node in facts.items():
        served += [ServedGuest(name, guest) for guest in node.guests]
    return served


def list_in_file(inventory: Inventory) -> list[ServedGuest]:
    """Return the file's guests as their hubs should serve them, but without their `reach`."""
    return [
        ServedGuest(tunnel.via, to_guest(name, inventory.guests[name], tunnel)) for name, tunnel in inventory.tunnels
    ]


def drop_guest_nets(subnets: Iterable[Network], inventory: Inventory) -> list[Network]:
    """Return the `subnets` without the guests' networks. Nobody can connect to those; they only carry replies."""
    guest_nets = {served.net for served in inventory.guest_nets.values()}
    return [subnet for subnet in subnets if subnet not in guest_nets]


MAX_CLOCK_SKEW_S: Final = 300
"""The measurement includes the time that the request takes to get there, which can be long on a busy host."""


def find_expiry_problem(inventory: Inventory, node: Facts) -> str:
    """Return why the file's guests wouldn't expire on time on this node, with the fix, or "" if they would."""
    guests = inventory.list_guests_of(node.name.raw)
    expiring = abbreviate_list([name for name, entry in guests.items() if entry.expires_at is not None])
    if not expiring:
        return ""

    if node.clock_skew_s > MAX_CLOCK_SKEW_S:
        return (
            f"the clocks of {node.name} and this computer differ by {format_duration(node.clock_skew_s)}, so "
            f"{expiring} may expire at the wrong time; set the one that is wrong"
        )
    return ""


def select_hub(file: MeshFile, node: str) -> Hub:
    """Return which guests a node should serve according to the file, and on which network and port. The `key` is None
    if the file names none."""
    inventory = file.inventory
    if node not in inventory.guest_nets:
        return Hub()

    routes = select_guest_routes(file, node)
    guests = []
    for name, entry in inventory.list_guests_of(node).items():
        guests.append(replace(to_guest(name, entry, entry.get_tunnel(node)), reach=routes[name]))
    guest_net = inventory.guest_nets[node]
    endpoint = guest_net.endpoint
    return Hub(net=guest_net.net, host=endpoint.host, port=endpoint.port, guests=tuple(guests), key=guest_net.key)


def to_guest(name: str, entry: GuestEntry, tunnel: Tunnel) -> Guest:
    """Return a guest of the file in the form in which the hub of this `tunnel` is told of it. The caller fills in
    `reach`, the networks that the tunnel leads to."""
    return Guest(
        name=Name(name),
        reach=(),
        address=tunnel.address,
        public_key=tunnel.public_key,
        has_names=entry.has_names,
        has_exit=entry.has_exit,
        is_from_file=True,
        expires_at=entry.expires_at,
    )


def can_have_guests(inventory: Inventory) -> bool:
    return bool(inventory.owners) and inventory.net is not None and inventory.net.version == 4


def list_unadopted(inventory: Inventory, node: Facts) -> list[Guest]:
    """Return the guests that were added on the node by hand, and that the file doesn't *adopt* by listing them with the
    same key and address. There are none if the file can't list guests, which takes an owner and an IPv4 overlay net."""
    added_by_hand = list_added_by_hand(node)
    if not added_by_hand or not can_have_guests(inventory):
        return []
    adopted = {(tunnel.public_key, tunnel.address) for _, tunnel in inventory.tunnels if tunnel.via == node.name.raw}
    return [guest for guest in added_by_hand if (guest.public_key, guest.address) not in adopted]


def list_deleted(inventory: Inventory, hub: Hub) -> list[Guest]:
    """Return the guests that a hub serves for the file, and whose keys are no longer in it."""
    return [guest for guest in hub.guests if guest.public_key not in inventory.guests_by_key]


def find_missing_key(inventory: Inventory, node: Facts) -> bytes | None:
    """Return the public half of the guest-key that the file gives a node, unless the node has that key."""
    guest_net = inventory.guest_nets.get(node.name.raw)
    if guest_net is None or (node.guest_interface and node.guest_interface.public_key == guest_net.key):
        return None
    return guest_net.key


def find_unblocked_address(node: Facts, endpoint_host: str) -> str:
    """Return a public IPv4 address of a hub that its own exit has yet to block, or "" if there is none.

    A guest must not reach its hub's public addresses through the exit. Behind NAT, those are the router's, and can
    change at any time. `endpoint_host` is where the guests' devices connect to.
    """
    if node.guest_interface is None or not any(guest.has_exit for guest in node.guests):
        return ""

    hosts = [endpoint_host]
    if node.running and node.running.advertised_address:
        hosts.append(str(node.running.advertised_address))
    for host in hosts:
        with suppress(ValueError):  # an exit carries no IPv6, and a DNS name may resolve differently on the node
            address = IPv4Address(host)
            if not is_private(address) and address not in node.guest_interface.outer_addresses:
                return host
    return ""


def find_heir(inventory: Inventory, node: Facts) -> str:
    """Return the node that takes over from this hub, or "" if none does.

    A hub is replaced by giving its guest-key, the WireGuard key by which the devices know it, to another node in the
    file.
    """
    key = read_config(node).hub.key
    if key is None:
        return ""
    for name, guest_net in inventory.guest_nets.items():
        if guest_net.key == key and name != node.name.raw:
            return name
    return ""
