"""What a guest can reach, by the settings that are in force."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from privhelper.addressing import Address, Network
from privhelper.options import AcceptedSubnet
from wesher.common.config.guests import parse_guests
from wesher.common.mesh_file.inventory import Inventory, matches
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
    """How one node tells guests apart. A node without rules admits every address in the subnets that it accepts.

    `accepted` is None if that setting is unknown.
    """

    node: str
    names: Mapping[Address, str]
    unfiltered: Sequence[Network]
    accepted: Sequence[AcceptedSubnet] | None = None

    @classmethod
    def read(cls, node: str, settings: Mapping[str, str]) -> KnownGuests:
        """`settings` come from `read_settings_in_force`, or from the mesh file."""
        accepted = Settings(settings).parse_if_valid("accept-routes") or ()
        unfiltered = [] if settings.get(ALLOW) else [subnet.network for subnet in accepted]
        names: dict[Address, str] = {one.address: one.name for one in parse_guests(settings.get(GUESTS, ""))}
        return cls(node, names, unfiltered, accepted)

    def identify(self, served: ServedGuest) -> str | None:
        """Return the name by which this node's rules judge the guest, or None if it takes no packet from it."""
        via, guest = served
        if guest.is_expired:
            return None
        if via == self.node:
            return guest.name.raw
        if not guest.is_from_file or guest.address is None:  # it is masqueraded
            return via
        if not self._accepts(guest.address, via):
            return None
        if any(guest.address in one for one in self.unfiltered):
            return guest.name.raw
        return self.names.get(guest.address)

    def _accepts(self, address: Address, via: str) -> bool:
        """Return whether the node `via` may send from this address. A former hub that has missed the move may not."""
        if self.accepted is None:
            return True
        subnets = (subnet for subnet in self.accepted if address in subnet.network)
        return any(not subnet.gateways or matches(subnet.gateways, via) for subnet in subnets)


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
