"""What guests gain when their serving node routes them to further subnets, although no access rule has changed."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from privhelper.addressing import Network
from wesher.common.access.policy import describe_target, restrict_to_subnet
from wesher.common.mesh_file.inventory import matches
from wesher.common.mesh_file.parser import MeshFile, list_subnets


def list_reach(file: MeshFile, node: str) -> tuple[Network, ...]:
    """Return the networks that the node's guests route to it. They only come from the file, or a hostile node could
    draw a device's other traffic."""
    net = file.inventory.net
    return () if net is None else (net, *(one for one in file.select_subnets(node) if one[0] not in net))


def describe_new_subnets(file: MeshFile, guest: str, old_reach: Sequence[Network]) -> Iterator[str]:
    """Yield what a guest of the file can reach in subnets outside its `old_reach`, such as `port 22 of 10.1.0.0/24`."""
    _, *subnets = list_reach(file, file.inventory.guests[guest].via)
    for subnet in subnets:
        if not any(subnet[0] in old and subnet[-1] in old for old in old_reach):
            yield from dict.fromkeys(_describe_rights(file, guest, subnet))


def _describe_rights(file: MeshFile, guest: str, subnet: Network) -> Iterator[str]:
    gateways = []
    for pattern in file.patterns:
        advertised = list_subnets(file.select_written(pattern).get("WESHER_ROUTES", ""))
        if any(map(subnet.overlaps, advertised)):
            gateways.append(pattern)
    if not gateways:  # its routes were set by hand
        yield f"whatever the gateway of {subnet} allows"

    for gateway in gateways:
        for rule in restrict_to_subnet(file.select_rules(gateway), subnet):
            if matches(rule.names, guest):
                yield describe_target(rule)
