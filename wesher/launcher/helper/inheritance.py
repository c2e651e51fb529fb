"""What a new helper takes over from its predecessor, so that a restart or an upgrade loses no packet."""

from __future__ import annotations

import errno
from collections.abc import Iterable
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from ipaddress import ip_network

from privhelper.bounds import Address, Network
from privhelper.netlink import Netlink
from privhelper.wireguard_go import UserspaceDevice
from privhelper.wireguard_kernel import KernelDevice
from wesher.common.host.peer_status import PeerStatus
from wesher.common.host.wireguard import parse_peers
from wesher.launcher.wireguard.link import WireGuardLink
from wesher.warden.host_networks import find_own_routes, read_networks
from wesher.warden.options import Pinned
from wesher.warden.routes import Routes


@dataclass(frozen=True, slots=True)
class Inheritance:
    address: Address | None  # the link's
    peers: dict[bytes, Address | None]  # the overlay address of each by its public key, if it is in the overlay net
    allowed_ips: dict[bytes, tuple[Network, ...]]  # by public key
    blocked: tuple[Address, ...]


def take_inheritance(routing: Netlink, generic: Netlink | None, pinned: Pinned, link: WireGuardLink) -> Inheritance:
    """Return the address, the peers and the blocked addresses that the previous helper has left. Raises OSError.

    Each overlay address that is in use also gets a blocking route if it lacks one, and routes into a former overlay net
    are removed. `generic` is the netlink socket for the kernel's WireGuard, or None for wireguard-go.
    """
    net = pinned.overlay_net
    routes = Routes(routing, pinned, link.index)
    host_networks = read_networks(routing, net, link.index)
    left_behind = find_own_routes(host_networks, pinned, link.index)

    try:
        statuses = parse_peers(_open_device(generic, pinned, link).read().peers, link.backend)
        allowed_ips = {key: _parse_allowed_ips(status) for key, status in statuses.items()}
    except ValueError:
        raise OSError(errno.EPROTO, "wireguard-go reports invalid peers") from None
    peer_addresses = {key: _find_overlay_address(status, net) for key, status in statuses.items()}

    # An overlay address is in use if the link has it, if it is routed into the link, or if a peer has it.
    known_addresses = (*left_behind.addresses, *left_behind.routed, *peer_addresses.values())
    in_use = {address for address in known_addresses if address is not None and address in net}
    _repair_routes(routes, in_use, tunnelled=left_behind.routed, blocked=left_behind.blocked)

    own_address = _choose_own_address(left_behind.addresses, net)
    all_blocked = left_behind.blocked | in_use  # after the repair
    blocked = tuple(address for address in all_blocked if address in net)
    return Inheritance(address=own_address, peers=peer_addresses, allowed_ips=allowed_ips, blocked=blocked)


def _repair_routes(
    routes: Routes, in_use: set[Address], *, tunnelled: AbstractSet[Address], blocked: AbstractSet[Address]
) -> None:
    """Remove the tunnel routes into a former overlay net, and add the missing blocking routes. The new helper assumes
    that each overlay address that is `in_use` has a blocking route."""
    in_former_net = tunnelled - in_use
    for address in in_former_net:
        routes.remove_tunnel(address)

    not_yet_blocked = in_use - blocked
    for address in not_yet_blocked:
        routes.block(address, is_tunnelled=True)


def _parse_allowed_ips(peer: PeerStatus) -> tuple[Network, ...]:
    return tuple(ip_network(pair, strict=False) for pair in peer.allowed_ips)


def _find_overlay_address(peer: PeerStatus, net: Network) -> Address | None:
    """Return the first of the peer's allowed IPs that is a single address in the overlay net, if any is."""
    for address, prefix_length in peer.allowed_ips:
        if prefix_length == address.max_prefixlen and address in net:
            return address
    return None


def _choose_own_address(link_addresses: Iterable[Address], net: Network) -> Address | None:
    """Return the link's lowest address in the overlay net, or else its lowest address, or None if it has none."""
    return min(link_addresses, key=lambda address: (address not in net, address.packed), default=None)


def _open_device(generic: Netlink | None, pinned: Pinned, link: WireGuardLink) -> KernelDevice | UserspaceDevice:
    if generic is not None:
        return KernelDevice(generic, link.family, link.index, pinned.wireguard_port, pinned.keepalive, link.public_key)
    assert link.uapi is not None  # noqa: S101 - there is one or the other
    return UserspaceDevice(link.uapi, pinned.wireguard_port, pinned.keepalive)
