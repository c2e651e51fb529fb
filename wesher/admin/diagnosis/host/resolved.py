"""Why this host's programs don't, or wouldn't, ask the resolvers of --split-dns and nobody else."""

from __future__ import annotations

import socket
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

from wesher.common.config.names import SplitDomain
from wesher.common.dns.files import read_resolvers
from wesher.common.output.messages import UserError
from wesher.common.service.instance import Instance
from wesher.common.service.systemd import show_unit
from wesher.common.wording.faults import Diagnosis, Fault
from wesher.common.wording.text import Name, abbreviate_list
from wesher.launcher.names import split_dns
from wesher.launcher.names.rival_domains import is_rival

_STUBS: Final = ("127.0.0.53", "127.0.0.54")  # where systemd-resolved listens


def find_obstacle(domains: Sequence[SplitDomain], instance: Instance, interface: str) -> Diagnosis | None:
    """Return what keeps the service's `domains` from working, and only the administrator can change."""
    names = [split.domain for split in domains]
    listed = abbreviate_list(names)
    if not split_dns.has_resolved():
        return Fault.NO_RESOLVED(domains=listed)

    # Even a second server counts, because programs ask it whenever the subnet is unreachable.
    with suppress(OSError):
        for resolver in read_resolvers():
            if resolver.address not in _STUBS:
                return Fault.RESOLVED_BYPASSED(domains=listed, server=Name(resolver.address))

    try:
        domains_by_index = split_dns.read_domains()
        has_global_servers = split_dns.GLOBAL in split_dns.read_servers()
    except UserError as error:
        return Fault.RESOLVED_UNREACHABLE(domains=listed, reason=error)

    for domain in domains_by_index.get(split_dns.GLOBAL, ()):
        if has_global_servers and is_rival(domain, names):
            return Fault.DOMAIN_IN_RESOLVED_CONF(name=Name(split_dns.get_name(domain)))

    # A subdomain on another mesh's link is no obstacle, since root has put it there.
    own_links = (interface, *split_dns.name_placeholder(instance))
    for index, link in socket.if_nameindex():
        for name in map(split_dns.get_name, domains_by_index.get(index, ())):
            if name in names and link not in own_links and split_dns.is_mesh_link(link):
                return Fault.DOMAIN_IN_OTHER_MESH(name=name, interface=link)
    return None


def find_lapse(domains: Sequence[SplitDomain], instance: Instance, interface: str) -> Diagnosis | None:
    """Return what wesher-domains.service should have put right. Raises UserError if systemd-resolved doesn't answer."""
    names = [split.domain for split in domains]
    unit = instance.get_unit("domains")
    for link, rival in list_rivals(domains):
        return Fault.DOMAIN_ON_OTHER_LINK(name=rival, interface=link, unit=unit)

    index = {link: index for index, link in socket.if_nameindex()}.get(interface)
    if index is not None:
        has_domains = set(names) <= set(map(split_dns.get_name, split_dns.read_domains().get(index, ())))
        has_resolvers = split_dns.read_servers().get(index) == list(domains[0].resolvers)
        if not has_domains or not has_resolvers:
            return Fault.DOMAIN_NOT_SPLIT(name=abbreviate_list(names), unit=unit)
        if not split_dns.asks_plainly(index):
            return Fault.DOMAIN_LINK_ALTERED(interface=interface, unit=unit)

    state = show_unit(unit, "ActiveState", "Job", "NRestarts")
    is_starting = bool(state["Job"]) and state["NRestarts"] == "0"
    if state["ActiveState"] != "active" and not is_starting:
        return Fault.DOMAINS_UNWATCHED(domains=abbreviate_list(names), unit=unit)
    return None


def list_rivals(domains: Sequence[SplitDomain]) -> Iterator[tuple[Name, Name]]:
    """Yield each link outside the meshes that gets queries for the `domains`, with the domain by which it does. Raises
    UserError."""
    domains_by_index = split_dns.read_domains()
    for index, link in socket.if_nameindex():
        for domain in domains_by_index.get(index, ()):
            if is_rival(domain, [split.domain for split in domains]) and not split_dns.is_mesh_link(link):
                yield Name(link), Name(split_dns.get_name(domain))
