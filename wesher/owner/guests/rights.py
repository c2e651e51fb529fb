"""What a guest can reach, by the settings that are in force."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from privhelper.addressing import Address, Network
from wesher.common.config.guests import parse_guests
from wesher.common.mesh_file.inventory import Inventory
from wesher.common.mesh_file.parser import ACCEPT_ROUTES, ALLOW, GUESTS
from wesher.common.rpc.protocol import Facts, Guest
from wesher.common.service.instance import Settings


class ServedGuest(NamedTuple):
    via: str
    guest: Guest

    def is_routed_to(self, networks: Sequence[Network]) -> bool:
        """Return whether its serving node forwards its packets to any of these."""
        return any(own.overlaps(other) for own in self.guest.reach for other in networks)


class KnownGuests(NamedTuple):
    """How one node tells guests apart. A node without rules admits every address in the subnets that it accepts."""

    node: str
    names: Mapping[Address, str]
    unfiltered: Sequence[Network]

    @classmethod
    def read(cls, node: str, settings: Mapping[str, str]) -> KnownGuests:
        """`settings` come from `read_settings_in_force`, or from the mesh file."""
        accepted = () if settings.get(ALLOW) else Settings(settings).parse_if_valid("accept-routes") or ()
        names: dict[Address, str] = {one.address: one.name for one in parse_guests(settings.get(GUESTS, ""))}
        return cls(node, names, [one.network for one in accepted])

    def identify(self, served: ServedGuest) -> str | None:
        """Return the name by which this node's rules judge the guest, or None if it takes no packet from it."""
        via, guest = served
        if guest.is_expired:
            return None
        if via == self.node:
            return guest.name.raw
        if not guest.is_from_file or guest.address is None:  # it is masqueraded
            return via
        if any(guest.address in one for one in self.unfiltered):
            return guest.name.raw
        return self.names.get(guest.address)


def read_settings_in_force(facts: Facts) -> dict[str, str]:
    """Return a node's saved settings, but with the rules, guests and accepted routes that it runs with."""
    settings = dict(facts.settings)
    if node := facts.running:
        settings |= {ALLOW: node.allow, GUESTS: node.guests, ACCEPT_ROUTES: node.accept_routes}
    return settings


def list_served(facts: Mapping[str, Facts]) -> list[ServedGuest]:
    return [ServedGuest(name, guest) for name, own in facts.items() for guest in own.guests]


def drop_guest_nets(subnets: Iterable[Network], inventory: Inventory) -> list[Network]:
    """The guests' networks are only advertised for the replies. Nobody can connect to a guest."""
    nets = {one.net for one in inventory.guest_nets.values()}
    return [one for one in subnets if one not in nets]
