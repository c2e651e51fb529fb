"""Check that this host really forwards to each subnet, once wesher's own rules are in place."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from ipaddress import ip_network
from typing import Final

from privhelper.addressing import Network
from wesher.common.config.guests import GUESTS_INTERFACE
from wesher.common.wording.faults import Fault
from wesher.gateway.blockers import Blocker, Flow, find_blockers
from wesher.gateway.exits import Exit, Exits, read_exits, read_uplinks
from wesher.gateway.foreign_tables import ListingError
from wesher.gateway.rules import Forwarding
from wesher.gateway.system import is_forwarding, is_kubernetes_node

_INTERNET: Final = ip_network("0.0.0.0/0")


def list_subnets(plan: Forwarding) -> list[tuple[str, Network]]:
    """Return each subnet with the interface of the mesh that may reach it."""
    return [(overlay.interface, subnet) for overlay in plan.overlays for subnet in overlay.subnets]


def read_plan_exits(plan: Forwarding) -> Exits:
    """Return the exits of all subnets. A gateway may accept its own subnet too, so its tunnel doesn't count."""
    exits: dict[Network, Collection[Exit]] = {}
    for overlay in plan.overlays:
        exits |= read_exits(overlay.subnets, {overlay.interface})
    return exits


def judge(
    plan: Forwarding, exits: Exits, blockers: Iterable[Blocker] | None = None
) -> tuple[dict[tuple[str, Network], Fault], list[str]]:
    """Check links, sysctls and, unless their `blockers` are known, firewalls. Return a verdict per subnet, and warnings
    with fixes."""
    verdicts, warnings = dict.fromkeys(list_subnets(plan), Fault.ACCEPTED), []
    if blockers is None:
        try:
            blockers = [*find_blockers([*list_flows(plan, exits)])]
        except ListingError as error:
            blockers, warnings = [], [str(error)]
    for blocker in blockers:
        warnings.append(blocker.warning)
        blocked = {(flow.interface, flow.destination) for flow in blocker.flows}
        verdicts |= dict.fromkeys(blocked & verdicts.keys(), Fault.GATEWAY_BLOCKED)
    for interface, subnet in verdicts:
        if fault := _find_link_fault(interface, subnet, exits[subnet]):
            verdicts[interface, subnet] = fault
            warnings.append(str(fault(address=subnet)))
    return verdicts, warnings


def _find_link_fault(interface: str, subnet: Network, exits: Collection[Exit]) -> Fault | None:
    if not exits:  # the addresses of Kubernetes services have no route, because they are translated before routing
        return None if is_kubernetes_node() else Fault.GATEWAY_NO_ROUTE
    usable = [one.interface for one in exits if one.has_carrier]
    if not usable:
        return Fault.GATEWAY_NO_CARRIER
    # IPv4 has a switch for each interface, and it applies to the packets that arrive there.
    if subnet.version == 4 and not (is_forwarding(4, interface) and any(is_forwarding(4, name) for name in usable)):
        return Fault.GATEWAY_SYSCTL_OFF
    return None


def list_flows(plan: Forwarding, exits: Exits) -> Iterator[Flow]:
    """Yield the connections that other firewalls have to let through."""
    names = {subnet: frozenset(one.interface for one in found) for subnet, found in exits.items() if found}
    names = {subnet: found for subnet, found in names.items() if found != {GUESTS_INTERFACE}}  # only gets replies
    for interface, net, subnets, _ in plan.overlays:
        yield from (Flow(interface, net, subnet, names[subnet]) for subnet in subnets if subnet in names)
    yield from dict.fromkeys(_list_guest_flows(plan, names))


def _list_guest_flows(plan: Forwarding, names: Mapping[Network, frozenset[str]]) -> Iterator[Flow]:
    """The mesh file's guests count as one source, so that a fix also holds for the next guest."""
    tunnels = frozenset(overlay.interface for overlay in plan.guest_overlays)
    uplinks = read_uplinks(4) if any(guest.has_exit for guest in plan.guests) else set()
    for guest in plan.guests:
        source = plan.guests_net if guest.is_from_file and plan.guests_net else ip_network(guest.address)
        for target in guest.reach:
            is_mesh = any(target.overlaps(overlay.net) for overlay in plan.overlays)
            behind = [found for subnet, found in names.items() if subnet.overlaps(target)]
            leaves_by = frozenset[str]().union(*behind, tunnels if is_mesh or not behind else ())
            yield Flow(GUESTS_INTERFACE, source, target, leaves_by)
        if guest.has_exit and uplinks:
            yield Flow(GUESTS_INTERFACE, source, _INTERNET, frozenset(uplinks))
        if guest.names and plan.guests_address:
            yield Flow(GUESTS_INTERFACE, source, ip_network(plan.guests_address), frozenset(), "input")
