"""Guests as the mesh file has them, and as their *hub*, the node that serves them, reports them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from privhelper.bounds import Network
from wesher.common.mesh_file.guests import GuestEntry, Tunnel
from wesher.common.mesh_file.inventory import Inventory
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.rpc.protocol import Facts, Guest, ServeGuests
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

    if not node.can_expire_guests:
        return (
            f"{node.name} cannot make {expiring} expire, which takes nftables 0.9.3 and Linux 5.4; "
            "upgrade those, or delete the expires line, and revoke the guest when its time is up"
        )
    if node.clock_skew_s > MAX_CLOCK_SKEW_S:
        return (
            f"the clocks of {node.name} and this computer differ by {format_duration(node.clock_skew_s)}, so "
            f"{expiring} may expire at the wrong time; set the one that is wrong"
        )
    return ""


def make_request(file: MeshFile, node: str) -> ServeGuests:
    """Return the request that tells a node which guests to serve according to the file, and on which network and port.
    A node that is no hub is told to serve none."""
    inventory = file.inventory
    if node not in inventory.guest_nets:
        return ServeGuests(net=None)

    routes = select_guest_routes(file, node)
    guests = []
    for name, entry in inventory.list_guests_of(node).items():
        guests.append(replace(to_guest(name, entry, entry.get_tunnel(node)), reach=routes[name]))
    guest_net = inventory.guest_nets[node]
    endpoint = guest_net.endpoint
    return ServeGuests(net=guest_net.net, host=endpoint.host, port=endpoint.port, guests=tuple(guests))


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


def find_heir(inventory: Inventory, node: Facts) -> str:
    """Return the node that takes over from this hub, or "" if none does.

    A hub is replaced by giving its guest-key, the WireGuard key by which the devices know it, to another node in the
    file.
    """
    interface = node.guest_interface
    if interface is None or not interface.is_from_file:
        return ""
    for name, guest_net in inventory.guest_nets.items():
        if guest_net.key == interface.public_key and name != node.name.raw:
            return name
    return ""
