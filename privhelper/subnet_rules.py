"""The routing rules that keep an accepted subnet in the tunnel, whatever the host's networks and other VPNs say.

In the main table, any network or route from a DHCP server can outrank ours. So the subnet's two routes (routes.py) are
repeated in SUBNET_TABLE, which nobody else writes to, and rules with five consecutive priorities decide:

    0. The host's own addresses stay local.
    1. What this node sends from its overlay address takes SUBNET_TABLE.
    2. *Exemptions* let a few packets onto a local network that is wider than the subnet, through DIRECT_TABLE.
    3. They do the same for any other local network that overlaps the subnet, through the main table.
    4. Everything else takes SUBNET_TABLE.

A subnet that the host is inside (`Pinned.inside_parts`) gets no rules, and is left to the main table.

The exemptions are for what the host needs to get out, and for its answers to connections from that network. The next
hop needs none, because the kernel resolves it without a route. Without connection tracking, an answer is recognised in
two ways:

    by its source   A new connection takes its source address from its route, and so gets the overlay address. An answer
                    comes from the address that was called. The reverse path check and ARP make the same lookup.
    by its ports    A container's answer is routed before NAT restores its source, and a UDP server on the wildcard
                    address names none. But they go from a service port to an ephemeral one, unlike a client's packets.
"""

import struct
from collections.abc import Collection, Iterator
from typing import Final, NamedTuple

from privhelper import rtnetlink as rt
from privhelper.addressing import Address, Network
from privhelper.host_networks import DIRECT_TABLE, SUBNET_TABLE, LocalNetworks
from privhelper.netlink import FAMILY, attribute, u32
from privhelper.options import Pinned, intersect

PRIORITY_COUNT: Final = 5
_LOCAL, _OWN_SOURCE, _WIDER_EXEMPTION, _EXEMPTION, _REMAINDER = range(PRIORITY_COUNT)

Ports = tuple[int, int]  # the first and the last

_SERVICE_PORTS: Final = ((1, 664), (1024, 32767))  # Linux's NFS client connects from the ports in between
_EPHEMERAL_PORTS: Final = (32768, 65534)  # a rule can't name 65535
_DHCP_PORTS: Final = (67, 68)
_DNS_PORTS: Final = (53, 53)
_ECHO_REPLY: Final = (
    129 << 8,
    129 << 8,
)  # the kernel keeps an ICMPv6 type and code where the destination port would be

_TCP, _UDP, _ICMPV6 = 6, 17, 58
_PORT_RANGE: Final = struct.Struct("=HH")


class Rule(NamedTuple):
    """Sends the packets for `to` that match all other fields to `table`. `step` is added to the first priority."""

    to: Network
    table: int
    step: int = _EXEMPTION
    source: Network | None = None
    is_local: bool = False  # only this host's own packets, and no forwarded ones
    uid: int | None = None
    protocol: int = 0
    source_ports: Ports | None = None
    destination_ports: Ports | None = None

    def encode(self) -> bytes:
        """Return the rule's message, still without a priority."""
        source_length = 0 if self.source is None else self.source.prefixlen
        body = rt.ROUTE.pack(FAMILY[self.to.version], self.to.prefixlen, source_length, 0, 0, 0, 0, rt.TO_TABLE, 0)
        body += attribute(rt.RTA_DST, self.to.network_address.packed) + attribute(rt.RTA_TABLE, u32(self.table))

        if self.source is not None:
            body += attribute(rt.RTA_SRC, self.source.network_address.packed)
        if self.is_local:
            body += attribute(rt.FRA_IIFNAME, b"lo\0")
        if self.uid is not None:
            body += attribute(rt.FRA_UID_RANGE, u32(self.uid) + u32(self.uid))
        if self.protocol:
            body += attribute(rt.FRA_IP_PROTO, bytes([self.protocol]))
        if self.source_ports:
            body += attribute(rt.FRA_SPORT_RANGE, _PORT_RANGE.pack(*self.source_ports))
        if self.destination_ports:
            body += attribute(rt.FRA_DPORT_RANGE, _PORT_RANGE.pack(*self.destination_ports))
        return body


def keep_local(network: Network) -> Rule:
    """Return the rule that delivers packets for the host's own addresses in `network`."""
    return Rule(network, rt.LOCAL_TABLE, _LOCAL)


def list_rules(
    pinned: Pinned, local: LocalNetworks, own_address: Address | None, agent_uid: int | None, *, is_followed: bool
) -> Iterator[Rule]:
    """Yield the rules for all accepted subnets, on a host with the `local` networks.

    Unless those are `is_followed` by a running helper, the rules must also suit networks that the host joins later.
    """
    for subnet in pinned.accepted_subnets:
        if subnet in pinned.inside_parts:
            continue

        yield keep_local(subnet)
        yield Rule(subnet, SUBNET_TABLE, _REMAINDER)
        if own_address is not None and own_address.version == subnet.version:
            yield Rule(subnet, SUBNET_TABLE, _OWN_SOURCE, source=rt.as_network(own_address))

        # The host is inside a part of the subnet if root says so, or if that part is for its own containers.
        for part in intersect([subnet], [*pinned.inside_parts, *local.internal]):
            yield Rule(part, rt.MAIN_TABLE)

        # A host with an address in the subnet answers there even without a helper, so that it can still be repaired.
        through_main = Rule(subnet, rt.MAIN_TABLE)
        yield from _exempt_answers_from(through_main, subnet)
        if not is_followed:
            yield from _exempt_dhcp_and_dns(through_main, resolvers=None)

        for attachment in local.attachments:
            if attachment.subnet != subnet:
                continue
            exemption = through_main
            if attachment.is_wider:  # the main table would prefer our own, longer prefix
                exemption = Rule(subnet, DIRECT_TABLE, _WIDER_EXEMPTION)
                yield from _exempt_answers_from(exemption, rt.as_network(attachment.address))

            for ports in _SERVICE_PORTS:
                yield exemption._replace(source_ports=ports, destination_ports=_EPHEMERAL_PORTS)
            yield from _exempt_dhcp_and_dns(exemption, local.resolvers)
            yield from _exempt_wesher(exemption, pinned.wireguard_port, agent_uid)


def _exempt_answers_from(exemption: Rule, source: Network) -> Iterator[Rule]:
    """Yield the rules for what this host sends from its addresses in `source`."""
    answers = exemption._replace(source=source, is_local=True)
    if source.version == 4:
        yield answers
        return

    # If IPv6 finds the subnet blocked, it picks a source address anyway and looks again (ip6_dst_lookup_tail in
    # net/ipv6/ip6_output.c). So the source alone would exempt new connections whenever the tunnel is gone.
    for ports in _SERVICE_PORTS:
        yield answers._replace(protocol=_TCP, source_ports=ports)
    yield answers._replace(protocol=_ICMPV6, destination_ports=_ECHO_REPLY)


def _exempt_dhcp_and_dns(exemption: Rule, resolvers: Collection[Address] | None) -> Iterator[Rule]:
    """Yield the rules for renewing a lease, and for port 53 of `resolvers`, or of any host if they are unknown."""
    if exemption.to.version == 4:  # DHCPv6 uses link-local addresses
        yield exemption._replace(protocol=_UDP, source_ports=_DHCP_PORTS, destination_ports=_DHCP_PORTS)

    servers = [exemption.to] if resolvers is None else intersect([exemption.to], map(rt.as_network, resolvers))
    for server in servers:
        yield exemption._replace(to=server, destination_ports=_DNS_PORTS)


def _exempt_wesher(exemption: Rule, wireguard_port: int, agent_uid: int | None) -> Iterator[Rule]:
    """Yield the rules for tunnels and gossip, because the gateway itself may be on the local network."""
    own_packets = exemption._replace(is_local=True)
    yield own_packets._replace(protocol=_UDP, source_ports=(wireguard_port, wireguard_port))
    if agent_uid is not None:
        for protocol in (_TCP, _UDP):
            yield own_packets._replace(uid=agent_uid, protocol=protocol)
