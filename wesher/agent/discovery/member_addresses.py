"""The underlay addresses at which a member may be reached, in order of preference.

local         its address on its own network, if this host may be on the same one
advertised    unless the member is hidden, or this host has no route to it
alternate     its public address in the other IP version
last proven   where it last answered this node; this is remembered because an advertised address may be wrong"""

from __future__ import annotations

from collections.abc import Iterable

from privhelper.bounds import Address, Network
from wesher.agent.swim.member import Identity
from wesher.common.host.addresses import find_source_address, is_broadcast, is_of_this_host
from wesher.common.metadata.node import decode_or_none
from wesher.common.wire.endpoint import is_private, is_same_link
from wesher.warden.rules import covers


class MemberAddresses:
    """Lists members' addresses as seen by the node with this `identity`, which has routes to the `accepted` subnets."""

    def __init__(self, identity: Identity, accepted: Iterable[Network] = ()) -> None:
        self._identity = identity
        self._accepted = list(accepted)

    def list(self, advertised: Address, metadata: bytes | None, proven: Address | None) -> list[Address]:
        """Return a member's underlay addresses that this host can use, best first.

        `advertised` is its gossip address, and `proven` is where it last answered this node, if it ever has.
        """
        meta = decode_or_none(metadata)
        overlay_addr = None if meta is None else meta.overlay_addr
        is_hidden = advertised == overlay_addr  # a hidden member advertises its overlay address

        candidates = [advertised]
        if meta is not None:
            if meta.local_addr is not None and self._may_be_near(meta.local_addr):
                candidates.insert(0, meta.local_addr)  # a shared network beats the advertised address
            # An honest hidden member has no alternate address. A hostile one could name an address that it watches, to
            # learn where this node's packets come from. So the alternate address of a hidden member is ignored.
            if meta.alternate_addr is not None and not is_hidden:
                candidates.append(meta.alternate_addr)
        if proven is not None:
            candidates.append(proven)

        addresses = []
        for ip in dict.fromkeys(candidates):  # without duplicates
            is_routable_underlay = ip != overlay_addr and self._has_route(ip)
            if not is_routable_underlay:
                continue
            # The advertised address is taken as it is. Any other must also be fit to be a tunnel's endpoint.
            if ip == advertised or self._can_be_endpoint(ip):
                addresses.append(ip)
        return addresses

    def _may_be_near(self, local: Address) -> bool:
        """Return whether this host may share a network with a member that has the address `local`.

        A host with nothing but a public address has no neighbours. A public local address on another link belongs to a
        member behind a firewall. If this host has one too, their pings would open both firewalls, and the member would
        answer even though no tunnel gets through."""
        own_ip = self._identity.own_ip
        source = own_ip if local.version == own_ip.version else find_source_address(local)
        if source is None:
            return False
        has_own_network = self._identity.local_ip is not None or is_private(source)
        return has_own_network and (is_private(local) or is_same_link(local, source))

    def _can_be_endpoint(self, ip: Address) -> bool:
        """Return whether `ip` can be a tunnel's endpoint.

        It must not be this host's or a broadcast address. Nor may it be in a remote accepted subnet, where a member
        only answers through the tunnel to a gateway. The helper refuses a peer with such an endpoint, which then gets
        no relay either.
        """
        own_ip = self._identity.own_ip
        remote_subnets = (subnet for subnet in self._accepted if own_ip not in subnet)
        if covers(remote_subnets, ip):
            return False
        return not (ip == own_ip or is_of_this_host(ip) or is_broadcast(ip))

    def _has_route(self, ip: Address) -> bool:
        """Return whether this host can send to `ip`. That is taken for granted in its own IP version."""
        return ip.version == self._identity.own_ip.version or find_source_address(ip) is not None
