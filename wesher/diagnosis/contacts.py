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
from wesher.control.answers import GossipAddress
from wesher.diagnosis.probes import EndpointProbe, EndpointResult, OwnPort, ProbeSettings
from wesher.diagnosis.unprivileged import call_unprivileged
from wesher.faults import Diagnosis, Fault
from wesher.gateway.names.contacts import ask_name_servers, find_own_line
from wesher.host.addresses import is_of_this_host
from wesher.host.users import Credentials
from wesher.options import Contact
from wesher.swim.io import Endpoint, make_endpoint

_MAX_CONCURRENT_PROBES: Final = 16

_NOBODY: Final = Credentials(65534, 65534)

ContactFailure = Literal["", "UNRESOLVED", "NO_NAME_SERVER", "UNTESTED"]


@dataclass(frozen=True, slots=True)
class ContactResult:
    """The result for one contact. `endpoint_results` covers those of its `endpoints` that were tried, and ends with the
    one that answered, if any. If none could be tried, `failure` is the code of the fault."""

    failure: ContactFailure = ""
    endpoints: tuple[GossipAddress, ...] = ()
    endpoint_results: tuple[EndpointResult, ...] = ()

    @property
    def best_result(self) -> EndpointResult | None:
        """The result for the address that answered, or failing that, for the last one tried."""
        answering = [result for result in self.endpoint_results if result.is_udp_answered]
        return answering[-1] if answering else self.endpoint_results[-1] if self.endpoint_results else None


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
        return endpoint.port == settings.gossip_port and (is_bound or endpoint.ip == settings.advertised_addr)

    own = settings.bind_addr, settings.gossip_port, settings.node_name, settings.keys
    with OwnPort(*own) as own_port, ThreadPoolExecutor(_MAX_CONCURRENT_PROBES) as pool:
        prober = EndpointProbe(settings, own_port)
        return tuple(pool.map(lambda one: _probe_contact(one, settings, is_own, prober), contacts))


def _resolve(host: str, interface: str) -> list[Address]:
    """Resolve a contact as the agent does. Raises OSError or UnicodeError."""
    own = find_own_line(host, interface)
    if own and (found := ask_name_servers(host, ignored=own)):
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
    return ContactResult(endpoints=tuple(found), endpoint_results=tuple(prober.probe_endpoints(others)))


def find_contact_fault(
    name: object,
    found: EndpointResult,
    ports: tuple[int, int],
    get_open_command: Callable[[], str],
    *,
    answers_echo: bool = False,
) -> Diagnosis | None:
    """Return the first fault on the path to the node `name` outside the tunnel, or None.

    ports               that node's gossip and WireGuard ports
    get_open_command    returns the command that opens the ports on this host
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
        return Fault.ONLY_ANSWERS_ARRIVE(**values, open_ports=get_open_command())
    return Fault.WIREGUARD_CLOSED(**values) if found.is_wireguard_port_closed else None
