"""Resolve the hosts in --join, probe their addresses, and turn the results into faults.

The answers may be hostile, so root never parses them. A command that is still root runs the probes as the agent's user
instead. If that user doesn't exist yet, `nobody` stands in, but without the cluster key, which other processes of
`nobody` could read.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from errno import ECONNREFUSED, ENETUNREACH
from ipaddress import ip_address
from typing import Final, Literal

from privhelper.bounds import Address
from wesher.admin.diagnosis.probes import EndpointProbe, EndpointResult, OwnPort, ProbeSettings
from wesher.admin.diagnosis.unprivileged import call_unprivileged
from wesher.common.config.options import Contact
from wesher.common.dns.files import find_own_line
from wesher.common.host.addresses import is_of_this_host
from wesher.common.host.users import Credentials
from wesher.common.parsing.fields import GossipAddress
from wesher.common.wire.endpoint import Endpoint, make_endpoint
from wesher.common.wording.faults import Diagnosis, Fault

_MAX_CONCURRENT_PROBES: Final = 16

_NOBODY: Final = Credentials(65534, 65534)

ContactFailure = Literal["", "UNRESOLVED", "NO_NAME_SERVER", "UNTESTED"]


@dataclass(frozen=True, slots=True)
class ContactResult:
    """The result for one contact. `endpoint_results` covers those of its `endpoints` that were tried, and ends with the
    one that answered, if any. If none could be tried, `failure` is the code of the fault.

    A contact's port may be a redirect of TCP alone (agent/dialler.py). So if it is not the cluster port, and doesn't
    answer over UDP, `cluster_port_results` has the results for the cluster port at the same addresses."""

    failure: ContactFailure = ""
    endpoints: tuple[GossipAddress, ...] = ()
    endpoint_results: tuple[EndpointResult, ...] = ()
    cluster_port_results: tuple[EndpointResult, ...] = ()

    @property
    def best_result(self) -> EndpointResult | None:
        """The result for the address that answered, or failing that, for the last one tried.

        If the cluster port was tried as well, this may be the result for either port, or a combination of both.
        """
        at_contact_port = _choose_result(self.endpoint_results)
        at_cluster_port = _choose_result(self.cluster_port_results)
        if at_contact_port is None or at_cluster_port is None:
            return at_contact_port
        if at_cluster_port.has_cluster_key is False:  # a node with another key says nothing about this contact
            return at_contact_port

        if at_contact_port.is_node:  # TCP works at the contact's port, so take only the UDP results from the other port
            return replace(
                at_contact_port,
                is_udp_answered=at_cluster_port.is_udp_answered,
                is_own_port_reached=at_cluster_port.is_own_port_reached,
                max_packet_bytes=at_cluster_port.max_packet_bytes,
                is_wireguard_port_closed=at_cluster_port.is_wireguard_port_closed,
            )

        does_cluster_port_answer = at_cluster_port.is_node or at_cluster_port.is_udp_answered
        if does_cluster_port_answer:
            return at_cluster_port
        return at_contact_port

    def choose_gossip_port(self, contact: Contact, cluster_port: int) -> int:
        """Return the gossip port that a fix should name: the cluster port if that was tried as well, or else the
        contact's. The user will open this port, so the number never comes from the untrusted results themselves."""
        if self.cluster_port_results:
            return cluster_port
        return contact.port or cluster_port


def _choose_result(results: Sequence[EndpointResult]) -> EndpointResult | None:
    """Return the last result with an answer over UDP, or failing that, the last of all."""
    for result in reversed(results):
        if result.is_udp_answered:
            return result
    return results[-1] if results else None


def probe_contacts_as_agent(
    agent: Credentials | None, contacts: Sequence[Contact], settings: ProbeSettings
) -> tuple[ContactResult, ...]:
    """Like `probe_contacts`, but if this process is root, probe from a child that runs as the agent's user. If the
    child fails, all contacts count as untested."""
    if os.geteuid() != 0 or not contacts:
        return probe_contacts(contacts, settings)

    user = agent
    if user is None:
        user = _NOBODY
        settings = replace(settings, keys=())  # other processes of `nobody` could read them

    untested = (ContactResult("UNTESTED"),) * len(contacts)
    try:
        results = call_unprivileged(user, tuple[ContactResult, ...], probe_contacts, contacts, settings)
    except (OSError, ValueError):
        return untested
    # The child has read packets from the network, so don't rely on it to return one result per contact.
    return results if len(results) == len(contacts) else untested


def probe_contacts(contacts: Sequence[Contact], settings: ProbeSettings) -> tuple[ContactResult, ...]:
    """Return the result for each of `contacts`, in order. This node's own addresses are skipped."""
    with (
        OwnPort(settings.bind_addr, settings.gossip_port, settings.node_name, settings.keys) as own_port,
        ThreadPoolExecutor(_MAX_CONCURRENT_PROBES) as pool,
    ):
        prober = EndpointProbe(settings, own_port)
        return tuple(pool.map(lambda contact: _probe_contact(contact, settings, prober), contacts))


def _is_this_node(endpoint: Endpoint, settings: ProbeSettings) -> bool:
    """Return whether `endpoint` has one of this node's addresses: the advertised one, or any address of this host if
    gossip listens on the wildcard address. As for the agent, another port on a loopback address doesn't count."""
    is_bound = settings.bind_addr.is_unspecified and is_of_this_host(endpoint.ip)
    if endpoint.ip.is_loopback and endpoint.port != settings.gossip_port:
        return False
    return is_bound or endpoint.ip == settings.advertised_addr


def _resolve(host: str, interface: str) -> list[Address]:
    """Resolve a contact as the agent does. If wesher itself has put the name into the hosts file, ask the name servers
    first, since that line has an overlay address. Raises OSError or UnicodeError if the name doesn't resolve."""
    own_line = find_own_line(host, interface)
    if own_line:
        from wesher.common.dns.contacts import ask_name_servers  # noqa: PLC0415 - it loads dnspython

        addresses = ask_name_servers(host, ignored=own_line)
        if addresses:
            return addresses

    addresses = []
    for *_, socket_address in socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM):
        without_zone = str(socket_address[0]).partition("%")[0]
        addresses.append(ip_address(without_zone))
    return addresses


def _probe_contact(contact: Contact, settings: ProbeSettings, prober: EndpointProbe) -> ContactResult:
    """Resolve the contact, and probe those of its addresses that are not our own. If the contact's port isn't the
    cluster port and doesn't answer over UDP, probe the cluster port too."""
    try:
        addresses = _resolve(contact.host, settings.interface)
    except OSError as error:
        return ContactResult("NO_NAME_SERVER" if error.errno == socket.EAI_AGAIN else "UNRESOLVED")
    except UnicodeError:  # a label is empty or too long, so the resolver was never asked
        return ContactResult("UNRESOLVED")

    port = contact.port or settings.gossip_port
    endpoints = tuple(dict.fromkeys(make_endpoint(address.packed, port) for address in addresses))
    remote_endpoints = [endpoint for endpoint in endpoints if not _is_this_node(endpoint, settings)]
    results = prober.probe_endpoints(remote_endpoints)

    cluster_port_results = []
    if port != settings.gossip_port and not any(result.is_udp_answered for result in results):
        cluster_endpoints = _move_to_cluster_port(remote_endpoints, results, settings.gossip_port)
        cluster_port_results = prober.probe_endpoints(cluster_endpoints)
    return ContactResult(
        endpoints=endpoints, endpoint_results=tuple(results), cluster_port_results=tuple(cluster_port_results)
    )


def _move_to_cluster_port(
    endpoints: Sequence[Endpoint], results: Sequence[EndpointResult], cluster_port: int
) -> list[Endpoint]:
    """Return the endpoints at which to try the cluster port: where a node has answered according to `results`, or else
    at all of the `endpoints`' addresses. Loopback addresses are left out."""
    answering = [result.endpoint for result in results if result.is_node]
    candidates = answering or endpoints
    return [Endpoint(ip, cluster_port) for ip, _ in candidates if not ip.is_loopback]


def find_port_fault(name: object, probed: ContactResult, other_port: int, cluster_port: int) -> Diagnosis | None:
    """Return the fault if the contact `name` has `other_port` instead of the cluster port, and wesher doesn't answer
    there. Return None if `find_contact_fault` has a more specific one."""
    best = probed.best_result
    if best is None or not probed.cluster_port_results:
        return None
    if any(result.is_node for result in probed.endpoint_results):
        return None

    if best.is_node:  # at the cluster port
        return Fault.OTHER_PORT_SILENT(name=name, other_port=other_port, port=cluster_port)
    has_specific_fault = best.is_udp_answered or best.tcp_errno in (0, ENETUNREACH)
    if has_specific_fault:
        return None
    return Fault.BOTH_PORTS_SILENT(name=name, other_port=other_port, port=cluster_port)


def find_contact_fault(
    name: object,
    result: EndpointResult,
    ports: tuple[int, int],
    get_port_advice: Callable[[], str],
    *,
    answers_echo: bool = False,
) -> Diagnosis | None:
    """Return the first fault on the path to the node `name` outside the tunnel, or None.

    ports               that node's gossip and WireGuard ports
    get_port_advice     returns how to open the ports on this host
    answers_echo        whether that node answers ping
    """
    gossip_port, wireguard_port = ports
    values = {"name": name, "endpoint": result.endpoint, "port": gossip_port, "wireguard_port": wireguard_port}
    if result.has_cluster_key is False:
        return Fault.FOREIGN_KEY(**values)
    if result.is_foreign:
        return Fault.NOT_WESHER(**values)

    if result.tcp_errno and result.is_udp_answered:
        return Fault.TCP_CLOSED(**values)
    if result.tcp_errno == ECONNREFUSED:
        return Fault.NOT_RUNNING(**values)
    if result.tcp_errno:
        fault = _classify_silence(result.tcp_errno, answers_echo=answers_echo)
        return fault(**values, error=os.strerror(result.tcp_errno))

    if result.is_udp_answered is False:
        return Fault.UDP_CLOSED(**values)
    if result.is_own_port_reached is False:
        return Fault.ONLY_ANSWERS_ARRIVE(**values, open_ports=get_port_advice())
    if result.is_wireguard_port_closed:
        return Fault.WIREGUARD_CLOSED(**values)
    return None


def _classify_silence(tcp_errno: int, *, answers_echo: bool) -> Fault:
    """Choose the fault for a host whose gossip port answers neither over TCP nor over UDP."""
    if answers_echo:
        return Fault.PORTS_CLOSED
    if tcp_errno == ENETUNREACH:
        return Fault.NO_WAY
    return Fault.HOST_SILENT
