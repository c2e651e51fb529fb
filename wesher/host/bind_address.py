"""The address that gossip binds, and this host's addresses that it may announce, the best first.

    --bind-addr, --bind-iface   bind this address, and announce it; IPv4 has 4 bytes
    neither, or a wildcard      bind all addresses, and announce the best by `_rank`; a public IPv4 address has
                                4 bytes, and a private one 16, in the mapped form (::ffff:10.0.0.1)

The Go wesher announces the same bytes for the same address. It binds a public address, or all addresses if there is no
public one. Peers compare the bytes, so a node that takes over another's name must announce the same form.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv4Network
from typing import Final

from privhelper.addressing import Address
from privhelper.policy import is_foreign_unicast
from wesher.host.addresses import InterfaceAddress, InterfaceKind

_CGNAT_NETWORK: Final = IPv4Network("100.64.0.0/10")
"""Carrier-grade NAT. Python counts it as neither private nor global, and the Go wesher as not public (RFC 6890)."""


class NoAddress(Exception):
    """This host has no address to bind or to announce. The message is one line, with the remedy."""


@dataclass(frozen=True, slots=True)
class BindAddress:
    """The address to bind, which may be a wildcard, and the bytes to announce, with the reason `why`. `public` is the
    address that the Go wesher would bind. With --ip-as-name, it is the node's name. `guest_interfaces` is for the agent
    (host/addresses.py)."""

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
    """Return the address to bind and the one to announce, for these options and host addresses. Raise NoAddress.
    `default_route_sources` are the addresses from which packets leave by a default route, the most likely first."""
    if bind_addr is not None and not bind_addr.is_unspecified:
        return BindAddress(bind_addr, bind_addr.packed, "from --bind-addr")
    wants_private = bind_addr is not None  # with a wildcard, the Go wesher announces only these
    usable = list_usable(host_addresses, default_route_sources, bind_iface, wants_private=wants_private)
    if bind_iface is not None:
        if not usable:
            raise NoAddress(f"interface {bind_iface} does not exist, or has no address; give another --bind-iface")
        return BindAddress(usable[0].address, usable[0].address.packed, f"the first address of {bind_iface}")
    if not usable:
        raise NoAddress(
            "this host has no address at which others reach it; connect it to a network, or give one with --bind-addr "
            "or --bind-iface"
        )
    best = usable[0].address
    public = None if wants_private or is_private(best) else best
    why = f"the best address is on {usable[0].interface}"
    return BindAddress(bind_addr or IPv4Address(0), encode_address(best), why, public)


def list_usable(
    found: Sequence[InterfaceAddress],
    default_route_sources: Collection[Address],
    bind_iface: str | None,
    *,
    wants_private: bool,
) -> list[InterfaceAddress]:
    """Return the addresses at which others probably reach this host, the best first. Those that end soon are left out
    if there are others. So are those of IPv4 that have a meaning on one link only (169.254.0.0/16)."""
    if bind_iface is not None:
        own = [entry for entry in found if entry.interface == bind_iface]
        usable = [entry for entry in own if entry.address.version == 4 or not entry.address.is_link_local]
    else:
        vpns = find_vpn_interfaces(found)
        direct = [entry for entry in found if entry.interface not in vpns]
        ways = (entry.interface for way in default_route_sources for entry in direct if entry.address == way)
        default = next(ways, None)
        usable = [entry for entry in found if _is_usable(entry, default)]
        usable.sort(key=lambda entry: _rank(entry, default, default_route_sources, vpns, wants_private=wants_private))
    weakness = [(entry.is_transient, entry.address.is_link_local) for entry in usable]
    return [entry for entry, weak in zip(usable, weakness, strict=True) if weak == min(weakness)]


def find_vpn_interfaces(found: Sequence[InterfaceAddress]) -> set[str]:
    """Return the VPN interfaces at which others cannot reach this host. They have no public IPv4 address. Many
    VPNs also give a public IPv6 address, but let no connections in there either."""
    far = [entry for entry in found if entry.kind is InterfaceKind.POINT_TO_POINT]
    reached = {entry.interface for entry in far if entry.address.version == 4 and not is_private(entry.address)}
    return {entry.interface for entry in far if is_private(entry.address)} - reached


def _is_usable(entry: InterfaceAddress, default: str | None) -> bool:
    is_for_guests = entry.kind is InterfaceKind.GUESTS and entry.interface != default
    return entry.kind is not InterfaceKind.UNUSABLE and not is_for_guests and is_foreign_unicast(entry.address)


def _rank(
    entry: InterfaceAddress,
    default: str | None,
    ways_out: Collection[Address],
    vpns: Collection[str],
    *,
    wants_private: bool,
) -> tuple[int, ...]:
    """Return the sort key of an address. The address with the lowest key is announced."""
    return (
        wants_private and not is_private(entry.address),
        entry.interface in vpns,
        entry.interface != default,
        entry.address.version,  # some members have no IPv6
        entry.address not in ways_out,
        entry.prefix == entry.address.max_prefixlen,  # it may belong to a service, and move to another machine
        is_private(entry.address),
    )


def is_private(address: Address) -> bool:
    """Return whether only hosts of the same network can reach the address."""
    return address.is_private or (address.version == 4 and address in _CGNAT_NETWORK)


def encode_address(address: Address) -> bytes:
    """Return the bytes to announce for an address if gossip is bound to all addresses. A private IPv4 address gets its
    mapped form, as in the Go wesher."""
    if address.version == 4 and is_private(address):
        return bytes(10) + b"\xff\xff" + address.packed
    return address.packed
