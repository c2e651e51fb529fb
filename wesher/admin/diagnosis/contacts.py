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

from privhelper.addressing import Address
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
        """The result for the address that answered, or failing that, for the last one tried. If only the cluster
        port answers, it is the result for that port. If the contact's own port does, only its UDP results are."""
        named, usual = _choose_result(self.endpoint_results), _choose_result(self.cluster_port_results)
        if named is None or usual is None or usual.has_cluster_key is False:
            return named
        if not named.is_node:
            return usual if usual.is_node or usual.is_udp_answered else named
        return replace(
            named,
            is_udp_answered=usual.is_udp_answered,
            is_own_port_reached=usual.is_own_port_reached,
            max_packet_bytes=usual.max_packet_bytes,
            is_wireguard_port_closed=usual.is_wireguard_port_closed,
        )


def _choose_result(results: Sequence[EndpointResult]) -> EndpointResult | None:
    answering = [result for result in results if result.is_udp_answered]
    return answering[-1] if answering else results[-1] if results else None


def probe_contacts_as_agent(
    agent: Credentials | None, contacts: Sequence[Contact], settings: ProbeSettings
) -> tuple[ContactResult, ...]:
    """Like `probe_contacts`, but if this process is root, probe from a child that runs as the agent's user. If the
    child fails, all contacts count as untested."""
    if os.geteuid() != 0 or not contacts:
        return probe_contacts(contacts, settings)
    user, settings = (agent, settings) if agent else (_NOBODY, replace(settings, keys=()))
    try:
        results = call_unprivileged(user, tuple[ContactResult, ...], probe_contacts, contacts, settings)
        return tuple(result for result, _ in zip(results, contacts, strict=True))
    except (OSError, ValueError):
        return (ContactResult("UNTESTED"),) * len(contacts)


def probe_contacts(contacts: Sequence[Contact], settings: ProbeSettings) -> tuple[ContactResult, ...]:
    """Return the result for each of `contacts`, in order. This node's own addresses are skipped: the advertised one,
    and every address of this host if gossip listens on the wildcard address."""

    def is_own(endpoint: Endpoint) -> bool:
        is_bound = settings.bind_addr.is_unspecified and is_of_this_host(endpoint.ip)
        is_own_port = endpoint.port == settings.gossip_port or not endpoint.ip.is_loopback  # as for the agent
        return is_own_port and (is_bound or endpoint.ip == settings.advertised_addr)

    own = settings.bind_addr, settings.gossip_port, settings.node_name, settings.keys
    with OwnPort(*own) as own_port, ThreadPoolExecutor(_MAX_CONCURRENT_PROBES) as pool:
        prober = EndpointProbe(settings, own_port)
        return tuple(pool.map(lambda one: _probe_contact(one, settings, is_own, prober), contacts))


def _resolve(host: str, interface: str) -> list[Address]:
    """Resolve a contact as the agent does. Raises OSError or UnicodeError."""
    if own := find_own_line(host, interface):
        from wesher.common.dns.contacts import ask_name_servers  # noqa: PLC0415 - it loads dnspython

        if found := ask_name_servers(host, ignored=own):
            return found
    return [ip_address(str(at[0]).partition("%")[0]) for *_, at in socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)]


def _probe_contact(
    contact: Contact, settings: ProbeSettings, is_own: Callable[[Endpoint], bool], prober: EndpointProbe
) -> ContactResult:
    """Resolve the contact, and probe those of its addresses that are not our own."""
    try:
        addresses = _resolve(contact.host, settings.interface)
    except OSError as error:
        return ContactResult("NO_NAME_SERVER" if error.errno == socket.EAI_AGAIN else "UNRESOLVED")
    except UnicodeError:  # a label is empty or too long, so the resolver was never asked
        return ContactResult("UNRESOLVED")
    found = dict.fromkeys(make_endpoint(one.packed, contact.port or settings.gossip_port) for one in addresses)
    others = [endpoint for endpoint in found if not is_own(endpoint)]
    results, usual = prober.probe_endpoints(others), []
    if contact.port not in (0, settings.gossip_port) and not any(result.is_udp_answered for result in results):
        reached = [result.endpoint for result in results if result.is_node] or others
        usual = prober.probe_endpoints([Endpoint(ip, settings.gossip_port) for ip, _ in reached if not ip.is_loopback])
    return ContactResult(endpoints=tuple(found), endpoint_results=tuple(results), cluster_port_results=tuple(usual))


def find_port_fault(name: object, found: ContactResult, other_port: int, cluster_port: int) -> Diagnosis | None:
    """Return the fault if the contact `name` has `other_port` and wesher doesn't answer there, unless
    `find_contact_fault` has a more specific one."""
    best, values = found.best_result, {"name": name, "other_port": other_port, "port": cluster_port}
    if best is None or not found.cluster_port_results or any(result.is_node for result in found.endpoint_results):
        return None
    if best.is_node:
        return Fault.OTHER_PORT_SILENT(**values)
    is_explained = best.is_udp_answered or best.tcp_errno in (0, ENETUNREACH)
    return None if is_explained else Fault.BOTH_PORTS_SILENT(**values)


def find_contact_fault(
    name: object,
    found: EndpointResult,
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
    values = {"name": name, "endpoint": found.endpoint, "port": ports[0], "wireguard_port": ports[1]}
    if found.has_cluster_key is False:
        return Fault.FOREIGN_KEY(**values)
    if found.is_foreign:
        return Fault.NOT_WESHER(**values)
    if found.tcp_errno and found.is_udp_answered:
        return Fault.TCP_CLOSED(**values)
    if found.tcp_errno == ECONNREFUSED:
        return Fault.NOT_RUNNING(**values)
    if found.tcp_errno:
        silent = Fault.NO_WAY if found.tcp_errno == ENETUNREACH else Fault.HOST_SILENT
        fault = Fault.PORTS_CLOSED if answers_echo else silent
        return fault(**values, error=os.strerror(found.tcp_errno))
    if found.is_udp_answered is False:
        return Fault.UDP_CLOSED(**values)
    if found.is_own_port_reached is False:
        return Fault.ONLY_ANSWERS_ARRIVE(**values, open_ports=get_port_advice())
    return Fault.WIREGUARD_CLOSED(**values) if found.is_wireguard_port_closed else None
