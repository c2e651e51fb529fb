"""What a new helper takes over from its predecessor, so that a restart or an upgrade loses no packet."""

from __future__ import annotations

import errno
from dataclasses import dataclass
from ipaddress import ip_network

from privhelper.addressing import Address, Network
from privhelper.host_networks import find_own_routes, read_networks
from privhelper.netlink import Netlink
from privhelper.options import Pinned
from privhelper.routes import Routes
from privhelper.wireguard import Device, KernelDevice, UserspaceDevice
from wesher.common.host.wireguard import parse_peers
from wesher.launcher.wireguard.link import WireGuardLink


@dataclass(frozen=True, slots=True)
class Inheritance:
    address: Address | None  # the link's
    peers: dict[bytes, Address | None]  # the overlay address of each by its public key, if it is in the overlay net
    allowed_ips: dict[bytes, tuple[Network, ...]]  # by public key
    blocked: tuple[Address, ...]


def take_inheritance(routing: Netlink, generic: Netlink | None, pinned: Pinned, link: WireGuardLink) -> Inheritance:
    """Read what is on the link, and make sure that all its addresses are blocked, as the helper takes for granted.
    Tunnel routes into a former overlay net are removed. Raises OSError."""
    net, routes = pinned.overlay_net, Routes(routing, pinned, link.index)
    found = find_own_routes(read_networks(routing, net, link.index), pinned, link.index)
    try:
        statuses = parse_peers(_open_device(generic, pinned, link).read().peers, link.backend)
        allowed_ips = {
            key: tuple(ip_network(pair, strict=False) for pair in status.allowed_ips)
            for key, status in statuses.items()
        }
    except ValueError:
        raise OSError(errno.EPROTO, "wireguard-go reports invalid peers") from None
    peers = {
        key: next((ip for ip, length in status.allowed_ips if length == ip.max_prefixlen and ip in net), None)
        for key, status in statuses.items()
    }
    on_link = (*found.addresses, *found.routed, *peers.values())
    in_use = {address for address in on_link if address is not None and address in net}
    for address in found.routed - in_use:
        routes.remove_tunnel(address)
    for address in in_use - found.blocked:
        routes.block(address, is_tunnelled=True)
    own_address = min(found.addresses, key=lambda address: (address not in net, address.packed), default=None)
    blocked = tuple(address for address in found.blocked | in_use if address in net)
    return Inheritance(own_address, peers, allowed_ips, blocked)


def _open_device(generic: Netlink | None, pinned: Pinned, link: WireGuardLink) -> Device:
    if generic is not None:
        return KernelDevice(generic, link.family, link.index, pinned, link.public_key)
    assert link.uapi is not None  # noqa: S101 - there is one or the other
    return UserspaceDevice(link.uapi, pinned)
