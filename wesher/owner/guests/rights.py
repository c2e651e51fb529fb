"""What a guest can reach, by the settings that are in force."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from privhelper.addressing import Address, Network
from privhelper.options import AcceptedSubnet
from wesher.common.config.guests import parse_guests
from wesher.common.config.settings import Settings
from wesher.common.mesh_file.inventory import Inventory, matches
from wesher.common.mesh_file.parser import ACCEPT_ROUTES, ALLOW, GUESTS
from wesher.common.rpc.protocol import Facts, Guest


class ServedGuest(NamedTuple):
    """A guest as its serving node, `via`, reports it."""

    via: str
    guest: Guest

    def is_routed_to(self, networks: Sequence[Network]) -> bool:
        """Return whether its serving node forwards its packets to any of these."""
        for reached in self.guest.reach:
            for network in networks:
                if reached.overlaps(network):
                    return True
        return False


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
        """Return what a node's `settings` say about guests. They come from `read_settings_in_force`, or the file."""
        accepted = Settings(settings).parse_if_valid("accept-routes") or ()
        unfiltered = []
        if not settings.get(ALLOW):
            unfiltered = [subnet.network for subnet in accepted]
        names: dict[Address, str] = {guest.address: guest.name for guest in parse_guests(settings.get(GUESTS, ""))}
        return cls(node=node, names=names, unfiltered=unfiltered, accepted=accepted)

    def identify(self, served: ServedGuest) -> str | None:
        """Return the name by which this node's rules judge the guest, or None if it takes no packet from it."""
        via, guest = served
        if guest.is_expired:
            return None
        if via == self.node:
            return guest.name.raw
        if not guest.is_from_file or guest.address is None:  # it is masqueraded as its serving node
            return via

        if not self._accepts(guest.address, via):
            return None
        if any(guest.address in subnet for subnet in self.unfiltered):
            return guest.name.raw
        return self.names.get(guest.address)

    def _accepts(self, address: Address, via: str) -> bool:
        """Return whether this node accepts packets from `address` through the node `via`.

        It doesn't if `via` used to serve the guests, and has missed that they have moved.
        """
        if self.accepted is None:
            return True
        for subnet in self.accepted:
            if address not in subnet.network:
                continue
            if not subnet.gateways or matches(subnet.gateways, via):  # without any, every gateway is accepted
                return True
        return False


def read_settings_in_force(facts: Facts) -> dict[str, str]:
    """Return a node's saved settings, but with the rules, guests and accepted routes that it runs with."""
    settings = dict(facts.settings)
    if node := facts.running:
        settings |= {ALLOW: node.allow, GUESTS: node.guests, ACCEPT_ROUTES: node.accept_routes}
    return settings


def list_served(facts: Mapping[str, Facts]) -> list[ServedGuest]:
    """Return the guests that any of these nodes serves."""
    served = []
    for name, node in facts.items():
        served += [ServedGuest(name, guest) for guest in node.guests]
    return served


def drop_guest_nets(subnets: Iterable[Network], inventory: Inventory) -> list[Network]:
    """Return the `subnets` without the guests' networks. Nobody can connect to those; they only carry replies."""
    guest_nets = {served.net for served in inventory.guest_nets.values()}
    return [subnet for subnet in subnets if subnet not in guest_nets]
