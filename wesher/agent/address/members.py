"""The addresses outside the overlay at which a member may be reached, in the order in which they are preferred.

local         its address in its own network, if this host may be in the same one
advertised    unless the member is hidden, or this host has no route to it
alternate     its public address in the other IP version
last proven   where it last answered this node. An advertised address may be wrong, so this one is not forgotten
"""

from __future__ import annotations

from collections.abc import Iterable

from privhelper.addressing import Address, Network
from privhelper.policy import covers
from wesher.agent.address.choice import is_same_link
from wesher.host.addresses import find_source_address
from wesher.host.bind_address import is_private
from wesher.mesh.metadata import decode_or_none
from wesher.swim.member import Identity


class MemberAddresses:
    """Lists the addresses of members, for a node with this `identity` that accepts routes to these subnets."""

    def __init__(self, identity: Identity, accepted: Iterable[Network] = ()) -> None:
        self._identity = identity
        self._accepted = list(accepted)

    def list(self, advertised: Address, metadata: bytes | None, proven: Address | None) -> list[Address]:
        """Return the addresses of the member that advertises this address and these metadata, the best first."""
        meta = decode_or_none(metadata)
        local, alternate, overlay = (meta.local_addr, meta.alternate_addr, meta.overlay_addr) if meta else (None,) * 3
        found = dict.fromkeys((local if local and self._may_be_near(local) else None, advertised, alternate, proven))
        return [
            ip
            for ip in found
            if ip is not None and ip != overlay and self._has_route(ip) and (ip == advertised or self._is_usable(ip))
        ]

    def _may_be_near(self, local: Address) -> bool:
        """A host with nothing but a public address has no neighbours. A public local address elsewhere belongs to a
        member with a firewall. If this host has one too, pings that both send open both firewalls: the member then
        answers, although no tunnel gets through."""
        own = self._identity.own_ip if local.version == self._identity.own_ip.version else find_source_address(local)
        if own is None:
            return False
        has_own_network = self._identity.local_ip is not None or is_private(own)
        return has_own_network and (is_private(local) or is_same_link(local, own))

    def _is_usable(self, ip: Address) -> bool:
        """A member also answers at an address in an accepted subnet, but through a tunnel to a gateway, and the helper
        refuses such an endpoint. That does not apply to the subnet that this host is in."""
        own = self._identity.own_ip
        return ip != own and not covers((subnet for subnet in self._accepted if own not in subnet), ip)

    def _has_route(self, ip: Address) -> bool:
        return ip.version == self._identity.own_ip.version or find_source_address(ip) is not None
