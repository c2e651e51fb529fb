"""Choose the address that gossip binds, and rank the addresses that this node could advertise.

    --bind-addr, --bind-iface   bind that address and advertise it; IPv4 takes 4 bytes
    neither, or a wildcard      bind all addresses and advertise the best by `_rank`; a public IPv4 address takes
                                4 bytes, and a private one 16, in mapped form (::ffff:10.0.0.1)

The Go wesher advertises the same bytes for the same address, although it binds a public address if there is one.
Members compare these bytes, so a node that takes over another's name must use the same form.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from ipaddress import IPv4Address

from privhelper.bounds import Address, is_foreign_unicast
from wesher.common.host.addresses import InterfaceAddress, InterfaceKind
from wesher.common.wire.endpoint import is_private


class NoAddress(Exception):
    """This host has no address to bind or advertise. The message is one line, including the fix."""


@dataclass(frozen=True, slots=True)
class BindAddress:
    """The address to bind, possibly a wildcard, the bytes to advertise, and `why` those were chosen.

    `public` is what the Go wesher would bind, and becomes the node's name with --ip-as-name. `guest_interfaces` is the
    result of `find_guest_interfaces`, for the agent.
    """

    bind: Address
    advertised: bytes
    why: str = ""
    public: Address | None = None
    guest_interfaces: Mapping[str, bool] = field(default_factory=dict)


def select_bind_address(
    bind_addr: Address | None,
    bind_iface: str | None,
    host_addresses: Sequence[InterfaceAddress],
    default_route_sources: Collection[Address] = (),
) -> BindAddress:
    """Choose the addresses to bind and to advertise. Raises NoAddress if the host, or `bind_iface`, has no usable one.

    `default_route_sources` are the source addresses of the default routes, the most likely first."""
    if bind_addr is not None and not bind_addr.is_unspecified:
        return BindAddress(bind_addr, bind_addr.packed, "from --bind-addr")

    # Any `bind_addr` that gets here is a wildcard, such as 0.0.0.0. Given one, the Go wesher advertises only private
    # addresses, so prefer those.
    wants_private = bind_addr is not None
    usable = list_usable_addresses(host_addresses, default_route_sources, bind_iface, wants_private=wants_private)
    if not usable:
        if bind_iface is not None:
            raise NoAddress(f"interface {bind_iface} does not exist or has no address; choose another --bind-iface")
        raise NoAddress(
            "this host has no address that other nodes could reach; connect it to a network, or set --bind-addr or "
            "--bind-iface"
        )

    best = usable[0].address
    if bind_iface is not None:
        return BindAddress(best, best.packed, f"the first address of {bind_iface}")

    wildcard = bind_addr or IPv4Address(0)
    would_go_wesher_bind_best = not (wants_private or is_private(best))
    return BindAddress(
        bind=wildcard,
        advertised=encode_address(best),
        why=f"the best address is on {usable[0].interface}",
        public=best if would_go_wesher_bind_best else None,
    )


def list_usable_addresses(
    host_addresses: Sequence[InterfaceAddress],
    default_route_sources: Collection[Address],
    bind_iface: str | None,
    *,
    wants_private: bool,
) -> list[InterfaceAddress]:
    """Return the addresses at which other nodes can probably reach this host, best first, or those of `bind_iface`.
    Transient and link-local (169.254.0.0/16) addresses are only a last resort."""
    if bind_iface is not None:
        on_interface = [entry for entry in host_addresses if entry.interface == bind_iface]
        usable = [entry for entry in on_interface if not _is_ipv6_link_local(entry.address)]
        return _keep_least_flawed(usable)

    vpns = find_vpn_interfaces(host_addresses)
    default_iface = _find_default_interface(host_addresses, default_route_sources, vpns)
    usable = [entry for entry in host_addresses if _is_usable(entry, default_iface)]
    usable.sort(key=lambda entry: _rank(entry, default_iface, default_route_sources, vpns, wants_private=wants_private))
    return _keep_least_flawed(usable)


def _is_ipv6_link_local(address: Address) -> bool:
    return address.version == 6 and address.is_link_local


def _keep_least_flawed(entries: Sequence[InterfaceAddress]) -> list[InterfaceAddress]:
    """Return the `entries` without transient addresses, and then without link-local ones, unless that leaves none."""

    def get_flaws(entry: InterfaceAddress) -> tuple[bool, bool]:
        return entry.is_transient, entry.address.is_link_local

    least_flaws = min(map(get_flaws, entries), default=None)
    return [entry for entry in entries if get_flaws(entry) == least_flaws]


def _find_default_interface(
    host_addresses: Sequence[InterfaceAddress], default_route_sources: Collection[Address], vpns: Collection[str]
) -> str | None:
    """Return the interface of the first default route that doesn't lead into a VPN, or None if there is none."""
    for source in default_route_sources:
        for entry in host_addresses:
            if entry.address == source and entry.interface not in vpns:
                return entry.interface
    return None


def find_vpn_interfaces(host_addresses: Sequence[InterfaceAddress]) -> set[str]:
    """Return the point-to-point interfaces that have a private address and no public IPv4 address. Many VPNs also
    assign a public IPv6 address, but accept no incoming connections on it."""
    tunnels = [entry for entry in host_addresses if entry.kind is InterfaceKind.POINT_TO_POINT]
    public = {entry.interface for entry in tunnels if entry.address.version == 4 and not is_private(entry.address)}
    return {entry.interface for entry in tunnels if is_private(entry.address)} - public


def _is_usable(entry: InterfaceAddress, default_iface: str | None) -> bool:
    is_for_guests = entry.kind is InterfaceKind.GUESTS and entry.interface != default_iface
    return entry.kind is not InterfaceKind.UNUSABLE and not is_for_guests and is_foreign_unicast(entry.address)


def _rank(
    entry: InterfaceAddress,
    default_iface: str | None,
    default_route_sources: Collection[Address],
    vpns: Collection[str],
    *,
    wants_private: bool,
) -> tuple[int, ...]:
    """Return the sort key of an address. The lowest is advertised, so each item is a drawback, the worst first."""
    return (
        wants_private and not is_private(entry.address),
        entry.interface in vpns,
        entry.interface != default_iface,
        entry.address.version,  # 4 sorts before 6, which some nodes lack
        entry.address not in default_route_sources,
        entry.prefix == entry.address.max_prefixlen,  # may be a service address that moves between hosts
        is_private(entry.address),  # if all else is equal, prefer a public address
    )


def encode_address(address: Address) -> bytes:
    """Return the bytes to advertise when gossip is bound to all addresses. A private IPv4 address takes its mapped
    form, as in the Go wesher."""
    if address.version == 4 and is_private(address):
        return bytes(10) + b"\xff\xff" + address.packed
    return address.packed
