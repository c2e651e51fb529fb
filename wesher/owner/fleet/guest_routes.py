"""The subnets that guests route into their tunnels, and what a guest gains with a further one."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from privhelper.addressing import Network
from privhelper.options import AccessRule
from wesher.common.access.policy import describe_target, restrict_to_subnet
from wesher.common.config.guests import list_admitted
from wesher.common.mesh_file.inventory import matches
from wesher.common.mesh_file.parser import MeshFile, list_subnets


def list_reach(file: MeshFile, node: str) -> tuple[Network, ...]:
    """Return the overlay net, followed by the subnets to which the node can take its guests.

    They only come from the file, because a hostile node could otherwise attract a device's other traffic.
    """
    net = file.inventory.net
    if net is None:
        return ()
    subnets = [subnet for subnet in file.select_subnets(node) if subnet[0] not in net]
    return (net, *subnets)


def select_guest_routes(file: MeshFile, node: str) -> dict[str, tuple[Network, ...]]:
    """Return the networks that each of the node's guests should send through its tunnel, by the guest's name.

    They are the whole overlay net, and the subnets in which the file gives the guest any right. Routing another would
    cut the device off from a home network with the same addresses, and expose a gateway that the file doesn't describe.
    """
    overlay_net, *subnets = list_reach(file, node)
    routes = {name: [overlay_net] for name in file.inventory.list_guests_of(node)}
    guests = [guest for guest in file.inventory.guest_addresses if guest.name in routes]

    for subnet in subnets:
        rules = _list_subnet_rules(file, node, subnet)
        if not rules:  # nothing opens the subnet, but `list_admitted` would read an empty list as "allow all"
            continue
        for guest in list_admitted(rules, guests):
            routes[guest.name].append(subnet)
    return {name: tuple(networks) for name, networks in routes.items()}


def describe_new_subnets(
    file: MeshFile, guest: str, old_routes: Sequence[Network], new_routes: Sequence[Network]
) -> Iterator[str]:
    """Yield what a guest of the file can reach in the subnets that it gains, such as `port 22 of 10.1.0.0/24`."""
    _overlay_net, *subnets = new_routes
    for subnet in subnets:
        was_routed = any(subnet[0] in old and subnet[-1] in old for old in old_routes)
        if was_routed:
            continue
        rules = _list_subnet_rules(file, file.inventory.guests[guest].via, subnet)
        targets = [describe_target(rule) for rule in rules if matches(rule.names, guest)]
        yield from dict.fromkeys(targets)  # without repetitions


def describe_unrouted_subnets(file: MeshFile) -> Iterator[str]:
    """Yield a warning for each subnet that a serving node accepts, but for which the file has no gateway."""
    for via in file.inventory.guest_nets:
        for subnet in list_reach(file, via)[1:]:
            if file.inventory.list_guests_of(via) and not _list_gateways(file, via, subnet):
                yield (
                    f"the guests of {via} cannot reach {subnet}, because the file has no gateway for it; if there is "
                    f'one, add routes = ["{subnet}"] and its rules to that node\'s section'
                )


def _list_subnet_rules(file: MeshFile, via: str, subnet: Network) -> list[AccessRule]:
    """Return the rules by which the file's gateways of `subnet` let the guests of the node `via` into it."""
    rules: list[AccessRule] = []
    for gateway in _list_gateways(file, via, subnet):
        rules += restrict_to_subnet(file.select_rules(gateway), subnet)
    return rules


def _list_gateways(file: MeshFile, via: str, subnet: Network) -> list[str]:
    """Return the names and patterns of the nodes through which the guests of `via` would enter `subnet`."""
    if subnet in _list_advertised(file, via):  # the node then asks no other gateway
        return [via]

    # A removed node's name may linger in a group. Its rules have gone with its section, so it would look wide open.
    titles = {section.title.lower() for section in file.sections}
    gateways = []
    for pattern in file.patterns:
        is_described = pattern.endswith("*") or pattern in titles
        if is_described and any(subnet.overlaps(advertised) for advertised in _list_advertised(file, pattern)):
            gateways.append(pattern)
    return gateways


def _list_advertised(file: MeshFile, node: str) -> list[Network]:
    return list_subnets(file.select_written(node).get("WESHER_ROUTES", ""))
