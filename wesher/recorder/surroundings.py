"""Keep the `Surroundings` of a node, from which a search can tell where else a connection may have gone."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from ipaddress import ip_network
from typing import Final

from privhelper.bounds import Address, Network
from wesher.admin.connections.identities import Identities
from wesher.common.connections.entries import Seen, Sighting, Surroundings
from wesher.common.wording.text import Name

MAX_ENDED_SIGHTINGS: Final = 8192
"""An autoscaling group leaves one with each instance."""


def list_sightings(
    identities: Identities, addresses: Iterable[Address], subnets: Iterable[Network]
) -> Iterator[Sighting]:
    """Yield what a node with these own `addresses` and `subnets` sees now, without any times."""
    for address, name in identities.nodes.items():
        yield Sighting(kind=Seen.NODE, name=Name(name), network=ip_network(address))
    for address in addresses:
        if not (address.is_loopback or address.is_link_local or address in identities.net):
            yield Sighting(kind=Seen.ADDRESS, network=ip_network(address))
    for subnet in subnets:
        yield Sighting(kind=Seen.SUBNET, network=subnet)

    if identities.roster is None:
        return
    for guest, address in identities.roster.guests:
        if address in identities.roster.added_by_hand:
            yield Sighting(kind=Seen.GUEST, name=guest, network=ip_network(address))
    for address in identities.roster.public_addresses:
        yield Sighting(kind=Seen.PUBLIC, network=ip_network(address))


def update(earlier: Surroundings | None, seen: Iterable[Sighting], now: int, record_since: int) -> Surroundings:
    """Return the surroundings with what is `seen` now. They forget whatever has ended before `record_since`."""
    if earlier is None:
        earlier = Surroundings(since=now)
    since = min(max(earlier.since, record_since), now)

    new = dict.fromkeys(seen)
    lasting = []
    ended = []
    for sighting in earlier.sightings:
        timeless = replace(sighting, first=0)
        if timeless in new:
            del new[timeless]
            lasting.append(sighting)
        elif sighting.last is None:
            ended.append(replace(sighting, last=now))
        elif sighting.last >= record_since:
            ended.append(sighting)

    ended.sort(key=lambda sighting: sighting.last or 0, reverse=True)
    if len(ended) > MAX_ENDED_SIGHTINGS:
        since = max(since, ended[MAX_ENDED_SIGHTINGS].last or 0)
    begun = [replace(sighting, first=now) for sighting in new]
    return Surroundings(since=since, sightings=(*lasting, *begun, *ended[:MAX_ENDED_SIGHTINGS]))
