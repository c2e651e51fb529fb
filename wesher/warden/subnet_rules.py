"""The routing rules that keep an accepted subnet in the tunnel, whatever the host's networks and other VPNs say.

In the main table, any network or route from a DHCP server could outrank ours. So the subnet's two routes (routes.py)
are in SUBNET_TABLE, and rules with consecutive priorities decide. A packet that *skips* the rest of them is routed as
if there were no mesh.

    0. The host's own addresses stay local, and what it sends from its overlay address takes the tunnel.
    1. Answers skip. *Exemptions* reach a local network: what root allows, and what the host needs in order to get out.
    2. Whatever else the firewall has judged takes the tunnel.
    3. to 5. Some lookups that the firewall hasn't seen find the host's own routes.
    6. Everything else takes the tunnel.

The firewall recognises answers, and says so with marks (wesher/launcher/firewall/answers.py). But the kernel also looks
up routes without those marks: for a socket, before there is a packet, and for the reverse path check of an incoming
packet or ARP request. Steps 3 to 5 let these lookups succeed. They only decide where a packet goes if the firewall is
gone, which takes a stop and a flush, so a stop narrows them down to what a login needs.
"""

from collections.abc import Iterator
from ipaddress import ip_network
from typing import Final

from privhelper import rtnetlink as rt
from privhelper.bounds import (
    LAST_STEP,
    LOCAL_TABLE,
    LOCAL_USE_TABLE,
    MAIN_TABLE,
    NO_TABLE,
    SUBNET_TABLE,
    Address,
    Network,
)
from privhelper.protocol import Ports, Rule
from wesher.warden.host_networks import LocalNetworks
from wesher.warden.options import Pinned, intersect

_OWN, _EXEMPTION, _JUDGED, _SERVER, _ANY_PORT, _PORTLESS, _REMAINDER, _END = range(LAST_STEP + 1)

ANSWER_MARK: Final = 1 << 28
JUDGED_MARK: Final = 1 << 29

DHCP_PORTS: Final = ((68, 67), (67, 68))  # source and destination, of a client and of a server

_ALL_PORTS: Final = (1, 65534)  # a rule can't name 65535
_EPHEMERAL_PORTS: Final = (32768, 65534)
_SERVICE_PORTS: Final = (1, 32767)
_SYSTEM_PORTS: Final = (1, 664)  # Linux's NFS client connects from those between these and the next
_REGISTERED_PORTS: Final = (1024, 32767)
_DNS_PORTS: Final = (53, 53)
_ECHO_REPLY: Final = (129 << 8, 129 << 8)  # an ICMPv6 type and code, which take the place of the destination port

_NO_SOURCE: Final = ip_network("0.0.0.0/32")
_ANY_SOURCE: Final[dict[int, list[Network | None]]] = {4: [None], 6: [ip_network("::/1"), ip_network("8000::/1")]}
"""Together these match a lookup that has a source address, except that IPv4 has to rule out _NO_SOURCE first."""

_TCP, _UDP, _ICMPV6 = 6, 17, 58
_SERVERS: Final = (
    (_TCP, _SYSTEM_PORTS, None),
    (_TCP, _REGISTERED_PORTS, _EPHEMERAL_PORTS),
    (_UDP, _SYSTEM_PORTS, _EPHEMERAL_PORTS),
)
"""The source and destination ports that hardly any client sends with."""

_SKIP: Final = NO_TABLE


def keep_local(network: Network) -> Rule:
    """Return the rule that delivers packets for the host's own addresses in `network`."""
    return Rule(network, LOCAL_TABLE, _OWN)


def list_rules(
    pinned: Pinned, local: LocalNetworks, own_address: Address | None, agent_uid: int | None, *, is_followed: bool
) -> list[Rule]:
    """Return the rules for all accepted subnets, in the order in which to add them, given the `local` networks.

    Unless those are `is_followed` by a running helper, the rules must also suit networks that the host joins later, and
    the firewall may go missing.
    """
    rules = []
    for subnet in pinned.accepted_subnets:
        attachments = [address for address in local.attachments if address.network.overlaps(subnet)]
        widest = min([subnet.prefixlen, *(address.prefix for address in attachments)])
        to_lan = Rule(subnet, MAIN_TABLE, _EXEMPTION, min_prefix=widest)

        rules.append(keep_local(subnet))
        if own_address is not None and own_address.version == subnet.version:
            rules.append(Rule(subnet, SUBNET_TABLE, _OWN, source=rt.as_network(own_address)))

        rules.append(Rule(subnet, _SKIP, _EXEMPTION, mark=ANSWER_MARK))
        rules.append(Rule(subnet, LOCAL_USE_TABLE, _EXEMPTION))
        rules += [to_lan._replace(to=part) for part in intersect([subnet], pinned.inside_parts)]
        for part in intersect([subnet], local.internal):
            rules.append(Rule(part, MAIN_TABLE, _EXEMPTION, min_prefix=part.prefixlen))
        if subnet.version == 4:  # DHCPv6 uses link-local addresses
            for source, destination in DHCP_PORTS:
                dhcp = Rule(subnet, _SKIP, _EXEMPTION, is_local=True, protocol=_UDP)
                rules.append(dhcp._replace(source_ports=(source, source), destination_ports=(destination, destination)))
        if attachments:
            for resolver in intersect([subnet], map(rt.as_network, local.resolvers)):
                rules.append(to_lan._replace(to=resolver, destination_ports=_DNS_PORTS))
            rules += _exempt_wesher(to_lan, pinned.wireguard_port, agent_uid)

        rules.append(Rule(subnet, SUBNET_TABLE, _JUDGED, mark=JUDGED_MARK))
        rules.append(Rule(subnet, SUBNET_TABLE, _JUDGED, destination_ports=_DNS_PORTS))  # the firewall leaves it to us
        if not attachments:  # a guest can call a gateway at its address in the office
            for office in pinned.advertised:
                if office.version == subnet.version and not office.overlaps(subnet):
                    rules.append(Rule(subnet, SUBNET_TABLE, _JUDGED, source=office))
        rules += _list_unjudged(to_lan, [address.local for address in attachments], is_followed=is_followed)

        rules.append(Rule(subnet, SUBNET_TABLE, _REMAINDER))
        rules.append(Rule(subnet, _SKIP, _END))

    # The end comes first, because the kernel ignores a rule that skips to a priority which no rule has.
    return sorted(dict.fromkeys(rules), key=lambda rule: (rule.step != _END, rule.step))


def _exempt_wesher(to_lan: Rule, wireguard_port: int, agent_uid: int | None) -> Iterator[Rule]:
    """Yield the rules for tunnels and gossip, because the gateway itself may be on the local network."""
    own_packets = to_lan._replace(is_local=True)
    yield own_packets._replace(protocol=_UDP, source_ports=(wireguard_port, wireguard_port))
    if agent_uid is not None:
        for protocol in (_TCP, _UDP):
            yield own_packets._replace(uid=agent_uid, protocol=protocol)


def _list_unjudged(to_lan: Rule, own_addresses: list[Address], *, is_followed: bool) -> Iterator[Rule]:
    """Yield the rules for lookups that may be for an answer. `own_addresses` are those on overlapping networks.

    The guard looks up routes too, as if for this host's own packets, and must find the tunnel. Its lookups have no
    ports, so no rule without ports may lead to a default route.
    """
    subnet = to_lan.to
    servers: list[tuple[int, Ports, Ports | None]] = list(_SERVERS)
    if is_followed:
        servers.append((_UDP, _REGISTERED_PORTS, _EPHEMERAL_PORTS))

    # A new connection has no source address yet, and must get the overlay address.
    if subnet.version == 4:
        yield Rule(subnet, SUBNET_TABLE, _JUDGED, source=_NO_SOURCE)

    # NAT can send a TCP client with another address into the tunnel, and its replies must pass the reverse path check.
    tcp = Rule(subnet, SUBNET_TABLE, _JUDGED, protocol=_TCP)
    yield tcp._replace(source_ports=_EPHEMERAL_PORTS, destination_ports=_SERVICE_PORTS)

    for source in _ANY_SOURCE[subnet.version]:
        own_packets = Rule(subnet, _SKIP, _SERVER, source=source, is_local=True)
        if not is_followed:
            for protocol, ports, client_ports in servers:
                yield own_packets._replace(protocol=protocol, source_ports=ports, destination_ports=client_ports)
        elif subnet.version == 4:
            yield own_packets._replace(source_ports=_ALL_PORTS)
        else:
            # If IPv6 finds the subnet blocked, it picks a source address anyway and looks again (ip6_dst_lookup_tail
            # in net/ipv6/ip6_output.c). A new TCP connection has no port by then, but one of UDP has.
            yield own_packets._replace(protocol=_TCP, source_ports=_ALL_PORTS)
        if subnet.version == 6:
            yield own_packets._replace(protocol=_ICMPV6, destination_ports=_ECHO_REPLY)

    if subnet.version == 6:  # the rest is for the reverse path check, which only IPv4 has
        return

    for protocol, ports, client_ports in servers:  # in containers and virtual machines
        yield to_lan._replace(step=_SERVER, protocol=protocol, source_ports=ports, destination_ports=client_ports)

    # ARP and ping have no ports.
    yield Rule(subnet, SUBNET_TABLE, _ANY_PORT, source_ports=_ALL_PORTS)
    portless = to_lan._replace(step=_PORTLESS, is_local=True)
    if is_followed:
        yield from (portless._replace(source=rt.as_network(address)) for address in own_addresses)
    else:
        yield portless._replace(min_prefix=2)  # any network, but not the halves of a VPN's default route
