"""Show what guests can reach at the nodes' public addresses by way of an exit node.

A guest with an exit sends its Internet traffic through its hub. That traffic bypasses the other nodes' access rules,
and their firewalls may trust the hub's address, so the hub has a filter for their public addresses. This module goes by
the filters that are in force.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from wesher.common.config.ports import ALL_TRAFFIC, Ports
from wesher.common.mesh_file.inventory import Inventory
from wesher.common.policy.exit_filter import ExitFilter
from wesher.common.rpc.protocol import Guest
from wesher.common.wording.text import Name, abbreviate_list
from wesher.owner.fleet.fleet import Fleet
from wesher.owner.fleet.guests import ServedGuest


class ExitAccess(NamedTuple):
    """What some guests reach at one public address of a node. The fields are those of --json."""

    node: str
    address: str
    ports: str  # "all", "none", or as in a rule
    via: str
    admits: Sequence[str]

    @property
    def row(self) -> tuple[str, ...]:
        return self.node, self.address, self.ports, self.via, abbreviate_list(self.admits, 20)


@dataclass(frozen=True, slots=True)
class ExitView:
    """Describes what some `guests` of a fleet reach through their exits, and ignores those that have none."""

    fleet: Fleet
    guests: Sequence[ServedGuest]

    def _group_by_hub(self) -> dict[str, list[Guest]]:
        """Return the guests that have an exit and haven't expired, by the name of their hub."""
        guests_by_hub: dict[str, list[Guest]] = {}
        for via, guest in self.guests:
            if guest.has_exit and not guest.is_expired:
                guests_by_hub.setdefault(via, []).append(guest)
        return guests_by_hub

    def _get_filter(self, hub: str) -> ExitFilter:
        """Return the filter that is in force on the hub. It is empty if the hub's guests aren't managed by the mesh
        file, since the filter doesn't apply then."""
        config = self.fleet.configs[hub]
        return ExitFilter() if config.hub.key is None else config.exit_filter

    def list_access(self, nodes: Collection[str], asked_ports: Ports = ALL_TRAFFIC) -> Iterator[ExitAccess]:
        """Yield which of the `asked_ports` the guests can reach at each public address of the `nodes` that a hub
        filters.

        Guests of one hub share an entry if the same ports are open to them.
        """
        for hub, guests in self._group_by_hub().items():
            exit_filter = self._get_filter(hub)
            open_ports_by_guest = {guest.name: exit_filter.find_open_ports(guest.name.raw) for guest in guests}
            node_addresses = [(entry.node, entry.address) for entry in exit_filter.entries if entry.node in nodes]

            for node, address in dict.fromkeys(node_addresses):
                names_by_ports: dict[Ports, list[str]] = {}
                for name, ports_by_address in open_ports_by_guest.items():
                    ports = ports_by_address[address] & asked_ports
                    names_by_ports.setdefault(ports, []).append(str(name))
                for ports, names in names_by_ports.items():
                    text = "all" if ports == ALL_TRAFFIC else str(ports) or "none"
                    yield ExitAccess(node, str(address), text, hub, names)

    def describe_port(self, nodes: Collection[str], port: Ports) -> Iterator[str]:
        """Yield a sentence for each exit through which guests can reach this port at a public address of the `nodes`.

        The caller has just named the destination and the port, so the sentences only say "it".
        """
        for access in self.list_access(nodes, asked_ports=port):
            if access.ports != "none":
                guests = abbreviate_list(access.admits, 20)
                yield f"At {access.address}, the exit of {access.via} lets {guests} through to it."

        # If a hub's filter has no address for a node, the node may still have a public address that we don't know.
        # The hub would let all of its guests' traffic through to that address.
        for hub, guests_of_hub in self._group_by_hub().items():
            if self._list_unfiltered(hub, nodes):
                guests = abbreviate_list([guest.name for guest in guests_of_hub], 20)
                yield f"If it has a public address, the exit of {hub} lets {guests} through to it there."

    def _list_unfiltered(self, hub: str, nodes: Collection[str]) -> list[str]:
        """Return those of the `nodes`, other than the hub itself, for which the hub's filter has no public address."""
        filtered = {entry.node for entry in self._get_filter(hub).entries}
        return [node for node in nodes if node != hub and node not in filtered]

    def list_notes(self, nodes: Collection[str], inventory: Inventory) -> Iterator[str]:
        """Yield the notes about each exit node: whom it serves, which of the `nodes` it doesn't protect, and which
        addresses it still filters for nodes that have left the file.

        Only pass `nodes` that have access rules, since the others have nothing to bypass.
        """
        for hub, guests in self._group_by_hub().items():
            names = abbreviate_list([guest.name for guest in guests])
            yield (
                f"{hub} is the exit node of {names}. At its own public address, they reach at most ports 80 and 443."
            )

            unfiltered = self._list_unfiltered(hub, nodes)
            if unfiltered:
                yield (
                    f"It filters no public address of {abbreviate_list([Name(node) for node in unfiltered])}, so a "
                    f"firewall there that trusts {hub} lets these guests in too. {self._suggest_fix(hub, guests)}"
                )

            exit_filter = self._get_filter(hub)
            entries_of_removed_nodes = [entry for entry in exit_filter.entries if entry.node not in inventory.nodes]
            former_addresses = dict.fromkeys(entry.address for entry in entries_of_removed_nodes)
            if former_addresses:
                descriptions = exit_filter.describe_addresses()
                places = abbreviate_list([descriptions[address] for address in former_addresses])
                yield f"It also filters {places}. To release a former address, run: wesher-owner apply --open ADDRESS"

    def _suggest_fix(self, hub: str, guests: Sequence[Guest]) -> str:
        """Return the sentence that follows a note that the hub of these guests filters no public address of some node.
        It says how to get that address into the filter."""
        if any(guest in self.fleet.added_by_hand[hub] for guest in guests):  # the filter only applies to the file's
            return "To change that, adopt the guests as `wesher-owner plan` describes."
        return "If `wesher-owner apply` finds none, add public-addresses to that node's section."
