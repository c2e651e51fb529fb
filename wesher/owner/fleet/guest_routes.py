"""Which subnets the mesh file routes into its guests' tunnels, and where it lacks a route that a guest needs.

A guest's packets go to its hub, and from there to a gateway of the subnet, whose access rules decide whether they get
in. The gateway *advertises* the subnet (`routes`), and the hub must *accept* it (`accept-routes`) or be a gateway too.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from privhelper.bounds import Network
from wesher.common.mesh_file.inventory import matches
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.policy.grants import FromGuest, contains
from wesher.common.policy.policy import Policy
from wesher.common.wording.text import abbreviate_list


def list_reach(file: MeshFile, hub: str) -> tuple[Network, ...]:
    """Return the networks that a hub can take its guests to: the overlay net first, and then the subnets that the hub
    advertises or accepts.

    They come from the file and not from the nodes, because a hostile node could otherwise claim any network, and so
    attract a device's other traffic.
    """
    net = file.inventory.net
    if net is None:
        return ()
    # A subnet inside the overlay net needs no route of its own.
    subnets = [subnet for subnet in file.select_subnets(hub) if subnet.network_address not in net]
    return (net, *subnets)


def select_guest_routes(file: MeshFile, hub: str) -> dict[str, tuple[Network, ...]]:
    """Return the networks that each of the hub's guests should send through its tunnel, by the guest's name.

    They are the whole overlay net, and each subnet whose gateways let that guest reach anything. Routing any other
    subnet would cut the device off from a home network with the same addresses, and could let it in through a gateway
    whose rules the file doesn't describe.
    """
    overlay_net, *subnets = list_reach(file, hub)
    routes = {name: [overlay_net] for name in file.inventory.list_guests_of(hub)}

    for subnet in subnets:
        gateway_policies = _list_gateway_policies(file, hub, subnet)
        for name, networks in routes.items():
            if any(policy.admits(FromGuest(name)) for policy in gateway_policies):
                networks.append(subnet)
    return {name: tuple(networks) for name, networks in routes.items()}


def describe_new_subnets(
    file: MeshFile, guest: str, hub: str, old_routes: Sequence[Network], new_routes: Sequence[Network]
) -> Iterator[str]:
    """Yield what a guest can reach in the subnets that its tunnel to `hub` is about to gain a route to, such as
    `port 22 of 10.1.0.0/24`, for a plan. Both lists of routes start with the overlay net."""
    _overlay_net, *subnets = new_routes
    for subnet in subnets:
        if any(contains(old, subnet) for old in old_routes):
            continue
        targets = []
        for policy in _list_gateway_policies(file, hub, subnet):
            targets += policy.list_targets(FromGuest(guest))
        yield from map(str, dict.fromkeys(targets))


def describe_missing_routes(file: MeshFile) -> Iterator[str]:
    """Yield a warning wherever the file has only one half of what takes a hub's guests into a subnet: the hub must
    accept the subnet, and a gateway must advertise it."""
    inventory = file.inventory
    routes_by_hub = {hub: select_guest_routes(file, hub) for hub in inventory.guest_nets}
    for hub in inventory.guest_nets:
        guests = inventory.list_guests_of(hub)
        if not guests:
            continue

        # The hub has a route to a subnet that no gateway advertises.
        for subnet in list_reach(file, hub)[1:]:  # the first is the overlay net
            if not list_gateways(file, subnet):
                yield (
                    f"the guests of {hub} cannot reach {subnet}, because the file has no gateway for it; if there is "
                    f'one, add routes = ["{subnet}"] and its rules to that node\'s section'
                )

        # A gateway opens its subnet to a guest, but the hub doesn't accept that subnet.
        for subnet in file.advertised_subnets:
            if _list_gateway_policies(file, hub, subnet):  # the hub has a route there
                continue
            gateways = list_gateways(file, subnet)
            policies = [file.select_policy(gateway) for gateway in gateways]
            stranded = []
            half_stranded = []
            for name, entry in guests.items():
                other_routes = [route for other in entry.hubs if other != hub for route in routes_by_hub[other][name]]
                if subnet in other_routes:
                    half_stranded.append(name)
                elif any(_has_rule_into_subnet(policy, name, subnet) for policy in policies):
                    stranded.append(name)

            cause = (
                f'because {hub} has no route to it; add "{subnet}={name_gateways(file, subnet)}" to accept-routes in '
                f"the section of {hub}"
            )
            if stranded:
                yield f"the rules open {subnet} to {abbreviate_list(stranded)} in vain, {cause}"
            if half_stranded:
                yield f"only one of the two tunnels of {abbreviate_list(half_stranded)} leads to {subnet}, {cause}"


def _has_rule_into_subnet(policy: Policy, guest: str, subnet: Network) -> bool:
    """Return whether a gateway's `policy` has a rule that names both the guest and a destination in `subnet`.

    Such a rule is useless unless the guest has a route there. A rule for `*` doesn't count: it also admits nodes.
    """
    destinations = [
        grant.target.destination for grant in policy.list_grants(FromGuest(guest)) if "*" not in grant.names
    ]
    return any(destination and destination.overlaps(subnet) for destination in destinations)


def list_gateways(file: MeshFile, subnet: Network) -> list[str]:
    """Return the names and patterns of the nodes that, according to the file, advertise any part of `subnet`."""
    gateways: list[str] = []
    for advertised, patterns in file.advertised_subnets.items():
        if advertised.overlaps(subnet):
            gateways += patterns
    return list(dict.fromkeys(gateways))


def name_gateways(file: MeshFile, subnet: Network) -> str:
    """Return the file's gateways of `subnet` in the form that `accept-routes` takes, such as `gw1+gw2`, or "" if it has
    none.

    A gateway may be a name or a pattern. A pattern such as `gw*` is left out if it matches one of the names, such as
    `gw1`, because it would also trust any future node that it matches.
    """
    gateways = list_gateways(file, subnet)
    names = [gateway for gateway in gateways if not gateway.endswith("*")]
    patterns = []
    for gateway in gateways:
        if gateway.endswith("*") and not any(matches([gateway], name) for name in names):
            patterns.append(gateway)
    return "+".join((*names, *patterns))


def _list_gateway_policies(file: MeshFile, hub: str, subnet: Network) -> list[Policy]:
    """Return the policy of each gateway through which the hub's guests would enter `subnet`, reduced to its rules for
    that subnet. The list is empty if the hub has no route there."""
    hub_policy = file.select_policy(hub)
    if subnet in hub_policy.subnets:  # the hub is a gateway of the subnet itself, and so uses no other
        return [hub_policy.restrict_to(subnet)]

    gateways = [gateway for gateway in list_gateways(file, subnet) if hub_policy.may_route(subnet, gateway)]
    return [file.select_policy(gateway).restrict_to(subnet) for gateway in gateways]
