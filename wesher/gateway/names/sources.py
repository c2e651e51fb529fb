"""The name server's data sources: the nodes' names, and this host's own names and addresses."""

from __future__ import annotations

import re
import socket
from contextlib import closing, suppress

from privhelper.addressing import Address
from privhelper.netlink import Netlink, connect
from privhelper.rtnetlink import read_addresses
from wesher.common.dns.files import parse_hosts
from wesher.common.host.files import read_text
from wesher.common.service.running_helper import find_helper, list_hosts_files
from wesher.gateway.names.answers import Names, add_aliases


def read_names(interface: str) -> Names:
    """Return the names of the mesh on `interface`. What cannot be read at the moment is left out."""
    nodes: dict[str, Address] = {}
    for path in list_hosts_files(interface):
        with suppress(OSError):
            nodes |= parse_hosts(read_text(path), interface)
    with suppress(OSError):
        nodes |= _read_own_name(interface)
    return add_aliases(nodes)


def _read_own_name(interface: str) -> Names:
    """Return this node's own name with its overlay address, or {} if it has no helper or no address. Raises OSError if
    the interface can't be read.

    The hosts file can't be relied on for this, because a node without a hosts-suffix doesn't list itself there.
    """
    helper = find_helper(interface)
    if helper is None:
        return {}

    name = helper.settings.get("node-name", "")
    suffix = helper.settings.get("hosts-suffix", "")
    if suffix and "." not in name:
        name = f"{name}.{suffix}"

    link = socket.if_nametoindex(interface)
    with closing(Netlink(connect(socket.NETLINK_ROUTE))) as routing:
        addresses = read_addresses(routing)
    for address in addresses:
        if address.index == link and not address.local.is_link_local:
            return {name.lower(): address.local}
    return {}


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
