"""The underlay addresses at which a member may be reached, in order of preference.

local         its address on its own network, if this host may be on the same one
advertised    unless the member is hidden, or this host has no route to it
alternate     its public address in the other IP version
last proven   where it last answered this node; this is remembered because an advertised address may be wrong"""

from __future__ import annotations

from collections.abc import Iterable

from privhelper.addressing import Address, Network
from privhelper.rules import covers
from wesher.agent.swim.member import Identity
from wesher.common.host.addresses import find_source_address, is_broadcast, is_of_this_host
from wesher.common.metadata.node import decode_or_none
from wesher.common.wire.endpoint import is_private, is_same_link


class MemberAddresses:
    """Lists members' addresses as seen by the node with this `identity`, which has routes to the `accepted` subnets."""

    def __init__(self, identity: Identity, accepted: Iterable[Network] = ()) -> None:
        self._identity = identity
        self._accepted = list(accepted)

    def list(self, advertised: Address, metadata: bytes | None, proven: Address | None) -> list[Address]:
        """Return a member's addresses, best first."""
        meta = decode_or_none(metadata)
        local, alternate, overlay = (meta.local_addr, meta.alternate_addr, meta.overlay_addr) if meta else (None,) * 3
        if advertised == overlay:
            alternate = None  # a hidden member has none, and could use it to see where this node's packets come from
        found = dict.fromkeys((local if local and self._may_be_near(local) else None, advertised, alternate, proven))
        return [
            ip
            for ip in found
            if ip is not None and ip != overlay and self._has_route(ip) and (ip == advertised or self._is_usable(ip))
        ]

    def _may_be_near(self, local: Address) -> bool:
        """Return whether this host may share a network with a member that has the address `local`.

        A host with nothing but a public address has no neighbours. A public local address on another link belongs to a
        member behind a firewall. If this host has one too, their pings would open both firewalls, and the member would
        answer even though no tunnel gets through."""
        own = self._identity.own_ip if local.version == self._identity.own_ip.version else find_source_address(local)
        if own is None:
            return False
        has_own_network = self._identity.local_ip is not None or is_private(own)
        return has_own_network and (is_private(local) or is_same_link(local, own))

    def _is_usable(self, ip: Address) -> bool:
        """Return whether `ip` can be a tunnel's endpoint: it doesn't lead to this host, and isn't in a remote accepted
        subnet, where a member only answers through the tunnel to a gateway. The helper refuses a peer with such an
        endpoint, which then gets no relay either."""
        own = self._identity.own_ip
        is_remote = covers((subnet for subnet in self._accepted if own not in subnet), ip)
        return not (ip == own or is_remote or is_of_this_host(ip) or is_broadcast(ip))

    def _has_route(self, ip: Address) -> bool:
        """Return whether this host can send to `ip`. That is taken for granted in its own IP version."""
        return ip.version == self._identity.own_ip.version or find_source_address(ip) is not None
