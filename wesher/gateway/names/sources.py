"""The name server's data sources: the mesh's names, and this host's own names and addresses."""

from __future__ import annotations

import re
import socket
from contextlib import closing, suppress

from privhelper.bounds import Address
from privhelper.netlink import Netlink, connect
from wesher.common.config.names import get_first_label
from wesher.common.dns.files import parse_hosts
from wesher.common.host.files import read_text
from wesher.common.service.running_helper import ConfiguredSettings, list_hosts_files
from wesher.gateway.names.answers import Directory, add_short_names
from wesher.warden.dumps import read_addresses


def read_directory(interface: str) -> Directory:
    """Return the names of the mesh on `interface`. What cannot be read at the moment is left out."""
    published = ConfiguredSettings(interface)
    settings = published.recall_all()

    written: dict[str, Address] = {}
    for path in list_hosts_files(interface):
        with suppress(OSError):
            written |= parse_hosts(read_text(path), interface)
    # While this node has no overlay address, its aliases point to the loopback address.
    names = {name: address for name, address in written.items() if not address.is_loopback}

    # The hosts file may lack this node's own name, or only have it with a suffix.
    own_name = published.find("node-name")  # None unless the helper is running
    own_address = _read_overlay_address(interface) if own_name else None
    if own_name and own_address is not None:
        suffix = settings.get_text("hosts-suffix")
        hosts_name = f"{own_name}.{suffix}" if suffix and "." not in own_name else own_name
        if get_first_label(own_name) not in {alias.name for alias in settings.aliases}:
            names[hosts_name.lower()] = own_address

    direct_subnets = settings.with_values({"routes": published.recall("guard-routes") or ""}).direct_subnets
    return Directory(add_short_names(names), settings.aliases, settings.split_dns, own_address, direct_subnets)


def _read_overlay_address(interface: str) -> Address | None:
    """Return this node's overlay address, or None if it has none, or the interface can't be read."""
    with suppress(OSError), closing(Netlink(connect(socket.NETLINK_ROUTE))) as routing:
        link = socket.if_nametoindex(interface)
        for address in read_addresses(routing):
            if address.index == link and not address.local.is_link_local:
                return address.local
    return None


def read_own_addresses() -> set[Address]:
    """Return this host's addresses on all its interfaces. Raises OSError if the kernel doesn't list them."""
    with closing(Netlink(connect(socket.NETLINK_ROUTE))) as routing:
        return {address.local for address in read_addresses(routing)}


def is_local_name(name: str) -> bool:
    """Return whether a resolver on this host could know `name` from the host name or /etc/hosts, perhaps by adding its
    own domain. Raises OSError if that file can't be read."""
    host_name = socket.gethostname()
    hosts_text = re.sub("#.*", "", read_text("/etc/hosts"))
    first_label, _, _ = name.partition(".")
    return any(word.lower() in (name, first_label) for word in (host_name, *hosts_text.split()))
