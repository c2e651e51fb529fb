"""The connections that a node's own record can't have, because they went around its tunnels.

Such a *detour* leads to one of the node's addresses outside the mesh, through a gateway of that subnet or through a
hub's exit. The node only sees a host on its LAN or on the internet, so the connection is in the record of that gateway
or hub.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from ipaddress import ip_network

from privhelper.bounds import Address, Network
from wesher.common.connections.entries import Excerpt, Gap, SearchRecord, Seen, Sighting
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.rpc.protocol import Facts, Member
from wesher.common.wire.endpoint import is_private
from wesher.owner.fleet.guests import drop_guest_nets, list_in_file, list_served


@dataclass(frozen=True)
class Detours:
    """The gateways and exits of a mesh, by its `file`, the nodes' `facts`, and the `members` without a login. The
    `question` says which sources and which period matter, up to `now`."""

    file: MeshFile
    facts: Mapping[str, Facts]
    members: Mapping[str, Member]
    question: SearchRecord
    now: int

    @cached_property
    def exit_hubs(self) -> set[str]:
        """The hubs that have an exit for one of the sources."""
        hubs = set()
        for hub, guest in (*list_in_file(self.file.inventory), *list_served(self.facts)):
            if guest.has_exit and self.question.selects(Gap(source=guest.name, address=guest.address, reason="exit")):
                hubs.add(hub)
        return hubs

    def list_subnets(self, name: str, excerpt: Excerpt) -> list[Network]:
        """Return the subnets for which a node is a gateway, or has been by its `excerpt`."""
        subnets = self.file.select_written(name).list_subnets("routes")
        if name in self.facts:
            subnets += self.facts[name].saved_settings.list_subnets("routes")
        if name in self.members:
            subnets += self.members[name].subnets
        if excerpt.surroundings is not None:
            subnets += [sighting.network for sighting in excerpt.surroundings.select(Seen.SUBNET)]
        return drop_guest_nets(subnets, self.file.inventory)

    def list_outer_addresses(self, excerpts: Mapping[str, Excerpt]) -> Iterator[Sighting]:
        """Yield the addresses outside the mesh that the nodes with these `excerpts` have, or have had."""
        addresses: list[Address] = []
        for name, excerpt in excerpts.items():
            if excerpt.surroundings is not None:
                yield from excerpt.surroundings.select(Seen.ADDRESS)
            addresses += self.file.public_addresses.get(name, ())
            if node := self.facts.get(name):
                addresses += node.public_addresses
                if node.running is not None and node.running.advertised_address is not None:
                    addresses.append(node.running.advertised_address)

        # An exit also knows the addresses that a cloud's NAT hides from the node.
        for hub in self.facts.values():
            entries = hub.exit_filter.entries if hub.exit_filter else ()
            addresses += [entry.address for entry in entries if entry.node in excerpts]
        yield from (Sighting(kind=Seen.ADDRESS, network=ip_network(address)) for address in dict.fromkeys(addresses))

    def add_exit_gap(self, name: str, excerpt: Excerpt, destinations: Collection[Address]) -> Excerpt:
        """Return a node's answer about these `destinations`, or about any, with the gap that version 1.0.0 doesn't
        know that its exit leaves."""
        is_old = excerpt.routed_since is not None and excerpt.surroundings is None
        is_public = not destinations or not all(map(is_private, destinations))
        if is_old and is_public and name in self.exit_hubs:
            return replace(excerpt, gaps=(*excerpt.gaps, Gap(first=self.question.since, last=self.now, reason="exit")))
        return excerpt

    def merge(
        self, targets: Mapping[str, Excerpt], addresses: Sequence[Sighting], answers: Mapping[str, Excerpt]
    ) -> dict[str, Excerpt]:
        """Return the excerpts of the `targets`, and those of the nodes that have, or may have, led to their
        `addresses`. The `answers` are what the nodes have said about those."""
        sightings: dict[Address, list[Sighting]] = {}
        for sighting in addresses:
            sightings.setdefault(sighting.network.network_address, []).append(sighting)
        has_public_address = not all(map(is_private, sightings))

        has_gateway = any(self.list_subnets(name, Excerpt()) for name in (*self.file.inventory.nodes, *self.members))
        has_detours = has_gateway or bool(self.exit_hubs)
        exit_gaps = {}
        others = {}
        for name, unchecked in answers.items():
            answer = self.add_exit_gap(name, unchecked, sightings.keys())
            subnets = self.list_subnets(name, answer)
            exit_gaps[name] = tuple(gap for gap in answer.gaps if gap.reason == "exit")
            has_detours = has_detours or bool(subnets or exit_gaps[name])
            if name in targets:  # its own excerpt has all that it has forwarded
                continue

            connections = []
            for entry in answer.connections:
                if any(sighting.overlaps(entry.first, entry.last) for sighting in sightings.get(entry.destination, ())):
                    connections.append(entry)

            is_gateway = any(address in subnet for subnet in subnets for address in sightings)
            is_exit = has_public_address and (name in self.exit_hubs or self._had_exit(answer))
            if connections or exit_gaps[name] or is_gateway or is_exit:
                others[name] = replace(answer, connections=tuple(connections), visits=())

        merged = {}
        for name, excerpt in targets.items():
            # Where the guests of a target have gone through its own exit only matters if that may be another target.
            gaps = [gap for gap in excerpt.gaps if gap.reason != "exit"]
            gaps += exit_gaps.get(name, ())

            known_since = excerpt.surroundings.since if excerpt.surroundings else self.now
            ends = [gap.last for gap in gaps if gap.may_hide_admissions and gap.address is None]
            if has_detours and known_since > max(ends, default=self.question.since):
                gaps.append(Gap(first=self.question.since, last=min(known_since, self.now), reason="detour"))
            merged[name] = replace(excerpt, gaps=tuple(gaps))
        return merged | others

    def _had_exit(self, excerpt: Excerpt) -> bool:
        """Return whether this hub may have had an exit for one of the sources, which has been revoked since."""
        is_about_guests = self.question.sources is None or bool(self.question.addresses)
        return is_about_guests and excerpt.surroundings is not None and bool(excerpt.surroundings.select(Seen.PUBLIC))
