"""Check that this host really forwards to each subnet, once wesher's own rules are in place."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from ipaddress import ip_network
from typing import Final

from privhelper.bounds import Network
from wesher.common.config.guests import GUESTS_INTERFACE
from wesher.common.ipc.verdicts import VERDICT_LIFETIME_S, VERDICTS_FILE, format_verdicts
from wesher.common.wording.faults import Fault
from wesher.gateway import state
from wesher.gateway.blockers import Blocker, Flow, find_blockers
from wesher.gateway.foreign_tables import ListingError
from wesher.gateway.kernel_routes import OutInterface, OutInterfaces, read_out_interfaces, read_uplinks
from wesher.gateway.rules import Forwarding
from wesher.gateway.system import has_tables, is_forwarding, is_kubernetes_node

_INTERNET: Final = ip_network("0.0.0.0/0")


def list_subnets(plan: Forwarding) -> list[tuple[str, Network]]:
    """Return each subnet, preceded by the interface of the mesh that may reach it."""
    return [(overlay.interface, subnet) for overlay in plan.overlays for subnet in overlay.subnets]


def read_plan_out_interfaces(plan: Forwarding) -> OutInterfaces:
    """Return each subnet's outgoing interfaces. A gateway may accept its own subnet, so its tunnel doesn't count."""
    out_interfaces: dict[Network, Collection[OutInterface]] = {}
    for overlay in plan.overlays:
        out_interfaces |= read_out_interfaces(overlay.subnets, {overlay.interface})
    return out_interfaces


def judge(
    plan: Forwarding, out_interfaces: OutInterfaces, blockers: Iterable[Blocker] | None = None
) -> tuple[dict[tuple[str, Network], Fault], list[str]]:
    """Check links, sysctls and other programs' firewalls. Return a verdict per subnet, and warnings with fixes.

    The verdicts are keyed by the mesh's interface and the subnet, and Fault.ACCEPTED means that nothing is wrong.
    `blockers` are the places where other firewalls drop our packets. They are looked up here unless they are passed.
    """
    verdicts = dict.fromkeys(list_subnets(plan), Fault.ACCEPTED)
    warnings = []
    if blockers is None:
        try:
            flows = list(list_flows(plan, out_interfaces))
            blockers = list(find_blockers(flows))
        except ListingError as error:
            blockers = []
            warnings.append(str(error))

    for blocker in blockers:
        warnings.append(blocker.warning)
        for flow in blocker.flows:
            if not flow.is_entering and (flow.interface, flow.destination) in verdicts:
                verdicts[flow.interface, flow.destination] = Fault.GATEWAY_BLOCKED

    for interface, subnet in verdicts:
        fault = _find_link_fault(interface, subnet, out_interfaces[subnet])
        if fault is not None:
            verdicts[interface, subnet] = fault  # even if a firewall blocks the subnet too
            diagnosis = fault(address=subnet)  # fills in the fault's text
            warnings.append(str(diagnosis))
    return verdicts, warnings


def _find_link_fault(interface: str, subnet: Network, out_interfaces: Collection[OutInterface]) -> Fault | None:
    """Return what keeps the kernel from forwarding between the mesh's `interface` and the subnet's, if anything."""
    if (
        not out_interfaces
    ):  # the addresses of Kubernetes services have no route, because they are translated before routing
        return None if is_kubernetes_node() else Fault.GATEWAY_NO_ROUTE

    usable_links = [link.name for link in out_interfaces if link.has_carrier]
    if not usable_links:
        return Fault.GATEWAY_NO_CARRIER

    # IPv4 has a switch for each interface, and it applies to the packets that arrive there.
    if subnet.version == 4:
        forwards_both_ways = is_forwarding(4, interface) and any(is_forwarding(4, name) for name in usable_links)
        if not forwards_both_ways:
            return Fault.GATEWAY_SYSCTL_OFF
    return None


def list_flows(plan: Forwarding, out_interfaces: OutInterfaces) -> Iterator[Flow]:
    """Yield the connections that other firewalls have to let through."""
    interfaces_by_subnet = {}
    for subnet, links in out_interfaces.items():
        interfaces = frozenset(link.name for link in links)
        if interfaces and interfaces != {GUESTS_INTERFACE}:  # the guests' network only gets replies
            interfaces_by_subnet[subnet] = interfaces

    for overlay in plan.overlays:
        for subnet in overlay.subnets:
            if subnet in interfaces_by_subnet:
                yield Flow(overlay.interface, overlay.net, subnet, interfaces_by_subnet[subnet])
        for net, links in read_out_interfaces(overlay.forward_from, {overlay.interface}).items():
            if links:
                interfaces = frozenset(link.name for link in links)
                yield Flow(overlay.interface, net, overlay.net, interfaces, is_entering=True)
    yield from dict.fromkeys(_list_guest_flows(plan, interfaces_by_subnet))


def _list_guest_flows(plan: Forwarding, interfaces_by_subnet: Mapping[Network, frozenset[str]]) -> Iterator[Flow]:
    """Yield each guest's connections to the networks in its reach, to the Internet and to the name server.

    A guest from the mesh file gets the whole guests' network as its source, so that a firewall fix that is suggested
    for it also covers guests that are added later.
    """
    has_exit = any(guest.has_exit for guest in plan.guests)
    uplinks = read_uplinks(4) if has_exit else set()

    for guest in plan.guests:
        source = ip_network(guest.address)
        if guest.is_from_file and plan.guests_net:
            source = plan.guests_net

        for target in guest.reach:
            outgoing_interfaces = _find_outgoing_interfaces(plan, target, interfaces_by_subnet)
            yield Flow(GUESTS_INTERFACE, source, target, outgoing_interfaces)
        if guest.has_exit and uplinks:
            yield Flow(GUESTS_INTERFACE, source, _INTERNET, frozenset(uplinks))
        if guest.names and plan.guests_address:
            yield Flow(
                GUESTS_INTERFACE, source, ip_network(plan.guests_address), out_interfaces=frozenset(), hook="input"
            )


def _find_outgoing_interfaces(
    plan: Forwarding, target: Network, interfaces_by_subnet: Mapping[Network, frozenset[str]]
) -> frozenset[str]:
    """Return the interfaces through which a guest's packets for `target` leave.

    These are the interfaces of each subnet that overlaps `target`. The tunnels of the guests' meshes are added if
    `target` overlaps an overlay net, or if no subnet overlaps it.
    """
    interfaces: set[str] = set()
    for subnet, subnet_interfaces in interfaces_by_subnet.items():
        if subnet.overlaps(target):
            interfaces |= subnet_interfaces

    is_in_mesh = any(target.overlaps(overlay.net) for overlay in plan.overlays)
    if is_in_mesh or not interfaces:
        interfaces.update(overlay.interface for overlay in plan.guest_overlays)
    return frozenset(interfaces)


@contextmanager
def recording_verdicts(plan: Forwarding) -> Iterator[dict[tuple[str, Network], Fault]]:
    """Yield verdicts for the block to fill in, and write them even if it fails. Once no table is left, delete them
    along with the plan. The caller holds the lock."""
    verdicts = dict.fromkeys(list_subnets(plan), Fault.GATEWAY_NOT_SET_UP)
    try:
        yield verdicts
    finally:
        state.write(VERDICTS_FILE, format_verdicts(verdicts, time.monotonic() + VERDICT_LIFETIME_S))
    if not has_tables():
        state.remove(VERDICTS_FILE)
        state.remove(state.PLAN_FILE)
