"""The nftables table that limits where the agent can connect, so that it can't reach services that trust this host.

Landlock knows no addresses and no UDP, and before Linux 6.7 not even ports. The table goes by the agent's uid, and the
first row that fits decides:

    a TCP or UDP packet that is                                           is
    TCP, and opens no connection                                          permitted
    for the DNS, the cluster port, or WireGuard's or the discard port     permitted
    for a health check, or for a contact or resolver on loopback          permitted
    UDP to a caller on 127.0.0.1                                          permitted
    for this host otherwise, a broadcast, or a cloud's metadata service   dropped
    UDP to a caller elsewhere                                             permitted
    for a tunnel otherwise                                                dropped
    for a port in --join                                                  permitted
    UDP from port 1024 up, where NAT usually maps nodes                   permitted
    anything else                                                         dropped

A *caller* is an address and a port that has recently sent to gossip or to a WireGuard on this host. The latter count
because the kernel attributes a tunnel's packets to the socket that sent the inner one. Their payload would be no way to
recognise them, since with UDP_SEGMENT the rules only see the first of many datagrams.

Two meshes may run as one user, and then each table sees the packets of both. So a table doesn't drop what it doesn't
permit. It marks what it permits, drops what no table has marked, and removes the mark before other firewalls see it.
"""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address, ip_network
from socket import IPPROTO_TCP, IPPROTO_UDP
from typing import Final

from privhelper.bounds import LOOPBACK, MIN_NAT_PORT, Network
from privhelper.netlink import Change
from wesher.common.config.destinations import Destination
from wesher.common.config.options import DISCARD_PORT, DNS_PORT
from wesher.common.dns.files import read_upstreams
from wesher.common.host import nftables as nft
from wesher.common.host.nftables import Chain, Comparison, Hook
from wesher.common.host.users import Credentials, act_as

METADATA_SERVICES: Final = (
    ip_network("169.254.0.0/16"),  # most clouds
    ip_network("fe80::/10"),  # most clouds
    ip_network("fd00:ec2::/32"),  # AWS
    ip_network("168.63.129.16"),  # Azure
    ip_network("fd20:ce::254"),  # Google
    ip_network("100.100.100.200"),  # Alibaba
    ip_network("192.0.0.192"),  # Oracle
    ip_network("fd00:42::42"),  # Scaleway
)

NO_TABLE_STATUS: Final = os.EX_UNAVAILABLE
"""The exit status of wesher-egress.service if there is no table, and `wesher status --check` shouldn't miss one."""

_PRIORITY: Final = -163  # and the next two: before other firewalls set marks, or translate the destination
_MARK: Final = 1 << 27

_CALLERS_TIMEOUT_MS: Final = 300_000  # a node behind NAT sends a keepalive every 25 s
_FAMILIES: Final = (ip_network("0.0.0.0/0"), ip_network("::/0"))

_LAST_PORT: Final = 65535
_TCP_SYN, _TCP_ACK = 2, 16
_WIREGUARD_TYPE: Final = (8, 4)  # the offset from the UDP header, and the length
_WIREGUARD_RESPONSE, _WIREGUARD_DATA = 0x02000000, 0x04000000

# nft saves names without quotes, so in a saved ruleset these lose their trailing space (see `nft.add_twins`).
_JUDGE_CHAIN, _REFUSE_CHAIN = "judge ", "refuse "
_PERMIT_CHAIN: Final = "permit"


@dataclass(frozen=True, slots=True)
class Egress:
    """What the agent of `interface` needs. The first of its `destinations` is the cluster port."""

    uid: int
    interface: str
    wireguard_port: int
    destinations: Sequence[Destination]

    @property
    def cluster_port(self) -> int:
        return self.destinations[0].port

    @property
    def other_destinations(self) -> Sequence[Destination]:
        """The destinations besides the cluster port."""
        return self.destinations[1:]


def is_confined(uid: int) -> bool | None:
    """Return whether a firewall keeps this user from localhost, or None if that can't be found out.

    The test is to send a datagram as that user, because reading the firewall would take a capability. It tells nothing
    if this process can't act as that user, or if loopback is down.
    """
    try:
        with act_as(Credentials(uid, os.getegid())):
            if os.geteuid() != uid:
                return None
            sender = socket.socket(type=socket.SOCK_DGRAM)
    except OSError:
        return None

    with sender:
        try:
            sender.sendto(b"", (str(LOOPBACK), 1))  # no table permits that port
        except OSError as error:
            if error.errno == errno.EPERM:  # a firewall has dropped it
                return True
            return None
    return False


def add_sets(table: str) -> Iterator[Change]:
    """Yield the changes that add the sets which the chains need."""
    for set_id, family in enumerate(_FAMILIES):
        yield nft.add_endpoint_set(table, _name_callers(family), family, set_id, _CALLERS_TIMEOUT_MS)


def list_chains(egress: Egress) -> list[Chain]:
    """Return the table's chains, with their rules. Every packet of the host passes the chains that the kernel calls,
    so those decide with as few rules as possible."""
    is_agent = nft.match_user(egress.uid)
    chains = [
        # The chains that rules go to.
        Chain(_PERMIT_CHAIN, [nft.change_mark(_MARK, is_set=True)]),
        Chain(_JUDGE_CHAIN, list(_list_verdicts(egress))),
        Chain(_REFUSE_CHAIN, [nft.match_without_mark(_MARK) + nft.count_and_drop()]),
        # The chains that the kernel calls.
        Chain("mark_permitted", [is_agent + nft.go_to(_JUDGE_CHAIN)], Hook.OUTPUT, _PRIORITY),
        Chain("drop_unmarked", [is_agent + nft.go_to(_REFUSE_CHAIN)], Hook.OUTPUT, _PRIORITY + 1),
        Chain("remove_mark", [is_agent + nft.change_mark(_MARK, is_set=False)], Hook.OUTPUT, _PRIORITY + 2),
        Chain("note_callers", list(_list_caller_rules(egress)), Hook.INPUT, _PRIORITY),
    ]
    return nft.add_twins(chains)


def _list_verdicts(egress: Egress) -> Iterator[bytes]:
    """Yield the rules that permit or refuse a packet of the agent, as in the table at the top of this module.

    The first verdict counts. A *caller* is an address and a port that has recently sent to gossip or WireGuard here.
    """
    permit = nft.go_to(_PERMIT_CHAIN)
    refuse = nft.leave_chain()  # unmarked, so a later chain drops it
    is_udp = nft.match_protocol(IPPROTO_UDP)
    loopback = ip_network(LOOPBACK)
    destinations = egress.other_destinations
    local_destinations = [destination for destination in destinations if _may_be_on_this_host(destination)]
    remote_destinations = [destination for destination in destinations if destination not in local_destinations]

    # Permit every TCP packet except a bare SYN, so that the rules below only decide about new connections and UDP.
    yield nft.match_other_protocol(IPPROTO_TCP) + nft.match_other_protocol(IPPROTO_UDP) + permit
    opens_no_connection = nft.match_other_tcp_flags(mask=_TCP_SYN | _TCP_ACK, flags=_TCP_SYN)
    yield nft.match_protocol(IPPROTO_TCP) + opens_no_connection + permit

    # The agent passes relayed packets to WireGuard on loopback. Record the sending socket as a caller, so that
    # WireGuard can answer. This rule has no verdict.
    yield _record_carrier(egress)

    # Permit what the agent may reach even on this host.
    for port in (egress.cluster_port, DNS_PORT):
        yield nft.match_field(nft.DESTINATION_PORT, port) + permit
    for port in (egress.wireguard_port, DISCARD_PORT):
        yield _match_udp_port(port) + permit
    for destination in (*local_destinations, *_list_resolvers()):
        yield _match_destination(destination) + permit
    yield nft.match_destination(loopback) + is_udp + _match_caller(loopback) + permit

    # Refuse the rest of this host, broadcasts and metadata services. This host is matched by interface, because with
    # IP_PKTINFO the agent can send to any address through loopback.
    yield nft.match_output("lo") + refuse
    yield nft.match_unless_unicast() + refuse
    for network in METADATA_SERVICES:
        yield nft.match_destination(network) + refuse

    # Permit UDP to callers on other hosts.
    for family in _FAMILIES:
        yield nft.match_family(family) + is_udp + _match_caller(family) + permit

    # Refuse whatever else goes into a tunnel. Outside the tunnels, permit the contacts and the ports that NAT uses.
    yield nft.match_output(egress.interface) + refuse
    for destination in remote_destinations:
        yield _match_destination(destination) + permit
    yield nft.match_ports(IPPROTO_UDP, MIN_NAT_PORT, _LAST_PORT) + permit


def _may_be_on_this_host(destination: Destination) -> bool:
    """Return whether this is a health check, which may be anywhere, or a contact on loopback."""
    if destination.is_health_check:
        return True
    return destination.address is not None and destination.address.is_loopback


def _list_caller_rules(egress: Egress) -> Iterator[bytes]:
    """Yield the rules that record the senders of some incoming packets as *callers*, which the agent may then answer.

    Connection tracking could recognise such answers too, but turning it on would change how the whole host behaves
    under load.
    """
    # Shortcuts for the bulk of the traffic, which none of the rules below would match.
    yield nft.match_other_protocol(IPPROTO_UDP) + nft.accept()
    if egress.wireguard_port >= MIN_NAT_PORT:
        yield nft.match_field(nft.SOURCE_PORT, egress.wireguard_port) + nft.accept()

    is_from_unusual_port = nft.match_field(nft.SOURCE_PORT, egress.cluster_port, Comparison.NOT_EQUAL)
    is_from_unusual_port += nft.match_field(nft.SOURCE_PORT, egress.wireguard_port, Comparison.NOT_EQUAL)

    # Packets for WireGuard must come from outside this host and the mesh. A hostile agent could make WireGuard send a
    # packet to a service on this host or in the mesh. The service's answer would make the service a caller, and the
    # agent could then send to it directly.
    is_from_outside = nft.match_input("lo", Comparison.NOT_EQUAL)
    is_from_outside += nft.match_input(egress.interface, Comparison.NOT_EQUAL)

    is_from_low_port = nft.match_protocol(IPPROTO_UDP)
    is_from_low_port += nft.match_field(nft.SOURCE_PORT, MIN_NAT_PORT - 1, Comparison.AT_MOST)

    kinds_of_call = (
        # A packet for our gossip or WireGuard from an unusual port, as a node behind NAT or `wesher why` sends it.
        _match_udp_port(egress.cluster_port) + is_from_unusual_port,
        _match_udp_port(egress.wireguard_port) + is_from_unusual_port + is_from_outside,
        # A message for any WireGuard on this host, such as the operator's own VPN. If the agent's traffic goes through
        # that VPN, the kernel counts the encrypted packets as the agent's, so the VPN's server must be permitted too.
        # Only a server with a low port has to be recorded, because UDP to higher ports is permitted anyway.
        is_from_low_port + nft.match_field(_WIREGUARD_TYPE, _WIREGUARD_RESPONSE) + is_from_outside,
        is_from_low_port + nft.match_field(_WIREGUARD_TYPE, _WIREGUARD_DATA) + is_from_outside,
    )
    for conditions in kinds_of_call:
        for family in _FAMILIES:
            yield conditions + _record_caller(family)


def _record_carrier(egress: Egress) -> bytes:
    """Return the rule that records a carrier as a caller. A carrier takes WireGuard's packets to a relay over TCP, and
    talks to WireGuard on loopback from one of the agent's own sockets."""
    loopback = ip_network(LOOPBACK)
    return _match_udp_port(egress.wireguard_port) + nft.match_destination(loopback) + _record_caller(loopback)


def _record_caller(family: Network) -> bytes:
    caller = nft.load_source(family) + nft.load_port(nft.SOURCE_PORT, after=family)
    return nft.match_family(family) + caller + nft.update_set(_name_callers(family))


def _match_udp_port(port: int) -> bytes:
    return nft.match_ports(IPPROTO_UDP, port, port)


def _list_resolvers() -> Iterator[Destination]:
    """Yield the DNS servers on other ports that the agent may ask (dns/contacts.py), such as Pi-hole's."""
    for resolver in read_upstreams(may_list_directories=False):
        with suppress(ValueError):
            if resolver.port != DNS_PORT and 0 < resolver.port <= _LAST_PORT:
                yield Destination(resolver.port, ip_address(resolver.address))


def _match_destination(destination: Destination) -> bytes:
    """Return the conditions for a packet to `destination`. A contact at a known address may really gossip at its port,
    so UDP matches too. For all others, only TCP is needed."""
    port, address, is_health_check = destination
    conditions = b""
    if address is not None:
        conditions += nft.match_destination(ip_network(address.packed))
    if is_health_check or address is None:
        conditions += nft.match_protocol(IPPROTO_TCP)
    return conditions + nft.match_field(nft.DESTINATION_PORT, port)


def _match_caller(family: Network) -> bytes:
    callee = nft.load_destination(family) + nft.load_port(nft.DESTINATION_PORT, after=family)
    return callee + nft.look_up(_name_callers(family))


def _name_callers(family: Network) -> str:
    return f"callers_ipv{family.version}"
