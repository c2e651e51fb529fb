"""Tell the administrator where this host's own networks meet its accepted subnets (wesher/warden/subnet_rules.py)."""

from __future__ import annotations

import socket
from collections.abc import Iterable, Sequence
from contextlib import closing
from ipaddress import ip_network
from typing import Final, NamedTuple

from privhelper import rtnetlink
from privhelper.bounds import LOCAL_TABLE, MAIN_TABLE, Address, Network
from privhelper.netlink import FAMILY, attribute, attributes
from privhelper.routing import ALIAS
from privhelper.rtnetlink import UNICAST, as_network
from wesher.common.config.settings import Settings
from wesher.common.host.addresses import is_of_this_host
from wesher.common.service.running_helper import find_helper
from wesher.common.wording.faults import Diagnosis, Fault
from wesher.launcher.routing.local_use import list_parts_in_use
from wesher.launcher.wireguard.link import find_route_interface, open_rtnetlink
from wesher.warden import dumps
from wesher.warden.host_networks import HostNetworks, find_local_networks, read_networks
from wesher.warden.options import intersect
from wesher.warden.rules import covers

_NOBODY: Final = 65534


class SubnetSettings(NamedTuple):
    """A node's `accepted` subnets, and the networks that it is `inside`, which include those that it advertises."""

    accepted: Sequence[Network] = ()
    inside: Sequence[Network] = ()

    @property
    def inside_parts(self) -> list[Network]:
        return list(dict.fromkeys(intersect(self.accepted, self.inside)))

    @classmethod
    def from_settings(cls, settings: Settings) -> SubnetSettings:
        """An invalid setting counts as unset."""
        accepted = [subnet.network for subnet in settings.parse_if_valid("accept-routes") or ()]
        advertised = [route.network for route in settings.parse_if_valid("routes") or ()]
        return cls(accepted, [*(settings.parse_if_valid("inside") or ()), *advertised])

    @classmethod
    def of_helper(cls, interface: str) -> SubnetSettings:
        """Return what the running helper of `interface` enforces, which is nothing if there is none."""
        helper = find_helper(interface)
        published = {} if helper is None else helper.settings
        variables = {
            "WESHER_ACCEPT_ROUTES": published.get("accept-routes", ""),
            "WESHER_INSIDE": published.get("inside", ""),
            "WESHER_ROUTES": published.get("own-subnets", ""),
        }
        return cls.from_settings(Settings(variables))


def find_overlaps(subnets: SubnetSettings, address: Address | None = None) -> list[Diagnosis]:
    """Return a warning for each accepted subnet that takes precedence over one of this host's networks or routes, or
    only for those that take this `address` from one. Raises OSError."""
    warnings = []
    for subnet in subnets.accepted:
        host = _read_host(subnet)
        wesher_links = {link.index for link in host.links if link.alias == ALIAS}
        local = find_local_networks(host, [subnet], wesher_links)

        networks = [attachment.network for attachment in local.attachments]
        routers: list[Address] = []
        for route in host.routes:
            is_foreign = route.table == MAIN_TABLE and not route.instance and not route.links & wesher_links
            if is_foreign and route.kind == UNICAST:
                routers += route.gateways
                if route.destination.prefixlen >= subnet.prefixlen:
                    networks.append(route.destination)

        for network in networks:
            common = intersect([subnet], [network])
            if not common or _contains([*subnets.inside, *local.internal, *list_parts_in_use()], common[0]):
                continue
            if address is not None and address not in common[0]:
                continue
            # A login page is usually on the router, and one address gives less away than all.
            wanted = address or next((router for router in routers if router in common[0]), common[0])
            if not _contains(list_parts_in_use(), ip_network(wanted)):
                warnings.append(Fault.NETWORK_IS_LOCAL(address=subnet, other_address=network, local_address=wanted))
            break
    return warnings


def find_diverted_subnets(interface: str) -> list[Diagnosis]:
    """Return a fault for each accepted subnet whose packets the kernel sends past the tunnels, as it does if another
    program's rule stays ahead of ours. This tries a few addresses of each. Raises OSError."""
    faults = []
    for subnet in SubnetSettings.of_helper(interface).accepted:
        wesher_links = [link.name for link in _read_host(subnet).links if link.alias == ALIAS]
        size = subnet.num_addresses
        for address in (subnet[size // 4], subnet[size * 3 // 4]):
            out_interface = find_users_route(address)
            if out_interface and out_interface not in wesher_links and not is_direct_allowed(interface, address):
                path = f"packets leave through {out_interface}"
                faults.append(Fault.OTHER_ROUTE(address=address, interface=interface, path=path))
                break
    return faults


def find_diverted_own_addresses(interface: str) -> list[Diagnosis]:
    """Return a fault for the overlay address, and for each address of this host in an accepted subnet, unless the
    kernel delivers its packets to this host. Raises OSError."""
    subnets = SubnetSettings.of_helper(interface).accepted
    host = _read_host(ip_network("0.0.0.0/32"))  # the routes that deliver to this host are always among its routes
    tunnels = {link.index for link in host.links if link.name == interface}
    in_local_table = {route.destination for route in host.routes if route.table == LOCAL_TABLE}

    faults = []
    with closing(open_rtnetlink()) as routing:
        for address in host.addresses:
            is_affected = address.index in tunnels or covers(subnets, address.local)
            if not is_affected or as_network(address.local) not in in_local_table:  # as in a VRF
                continue
            route = routing.ask(rtnetlink.GET_ROUTE, rtnetlink.encode_route(address.local))
            if route is None or dumps.route_type(route) not in rtnetlink.OF_THIS_HOST:
                faults.append(Fault.OWN_ADDRESS_DIVERTED(address=address.local, version=address.local.version))
    return faults


def is_direct_allowed(interface: str, address: Address) -> bool:
    """Return whether the helper of `interface` lets this host reach `address`, in an accepted subnet, without a tunnel:
    the host is inside that subnet, root has asked for the local network, or the address is the host's own or one of its
    containers'. Raises OSError."""
    subnets = SubnetSettings.of_helper(interface)
    if covers([*subnets.inside, *list_parts_in_use()], address) or is_of_this_host(address):
        return True
    local = find_local_networks(_read_host(as_network(address)), subnets.accepted, wesher_links=set())
    return covers(local.internal, address)


def find_users_route(address: Address) -> str:
    """Like `find_route_interface`, but for an ordinary user even if this is the agent's, who has exemptions."""
    return find_route_interface(address, uid=_NOBODY)


def is_answered_on_own_link(client: Address, local: Address, port: int) -> bool:
    """Return whether the answers to a TCP `client` of this host's `local` address and `port` leave through the link
    that has this address. In an accepted subnet, they may do so although new connections take the tunnel. Raises
    OSError."""
    if client.version != local.version:
        return False
    length = client.max_prefixlen
    request = rtnetlink.ROUTE.pack(FAMILY[client.version], length, length, 0, 0, 0, 0, 0, 0)
    request += attribute(rtnetlink.RTA_DST, client.packed) + attribute(rtnetlink.RTA_SRC, local.packed)
    request += attribute(rtnetlink.RTA_IP_PROTO, bytes([socket.IPPROTO_TCP]))
    request += attribute(rtnetlink.RTA_SPORT, port.to_bytes(2, "big"))

    with closing(open_rtnetlink()) as routing:
        route = routing.ask(rtnetlink.GET_ROUTE, request)
        own_links = {address.index for address in dumps.read_addresses(routing) if address.local == local}
    if route is None:
        return False
    out_interfaces, _ = dumps.next_hops(attributes(route, rtnetlink.ROUTE.size))
    return not own_links.isdisjoint(out_interfaces)


def _read_host(subnet: Network) -> HostNetworks:
    with closing(open_rtnetlink()) as routing:
        return read_networks(routing, subnet)


def _contains(networks: Iterable[Network], part: Network) -> bool:
    return part in intersect([part], networks)
