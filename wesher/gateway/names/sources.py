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
    """Return this node, which has a line in its own hosts file only with a suffix. Raises OSError."""
    if (helper := find_helper(interface)) is None:
        return {}
    name, suffix = helper.settings.get("node-name", ""), helper.settings.get("hosts-suffix", "")
    full_name = f"{name}.{suffix}" if suffix and "." not in name else name
    link = socket.if_nametoindex(interface)
    with closing(Netlink(connect(socket.NETLINK_ROUTE))) as routing:
        own = [one.local for one in read_addresses(routing) if one.index == link and not one.local.is_link_local]
    return {full_name.lower(): own[0]} if own else {}


def read_own_addresses() -> set[Address]:
    """Raises OSError."""
    with closing(Netlink(connect(socket.NETLINK_ROUTE))) as routing:
        return {one.local for one in read_addresses(routing)}


def is_local_name(name: str) -> bool:
    """Return whether a resolver on this host could know `name` from the host name or /etc/hosts, perhaps by adding its
    own domain. Raises OSError."""
    known = [socket.gethostname(), *re.sub("#.*", "", read_text("/etc/hosts")).split()]
    return not {name, name.partition(".")[0]}.isdisjoint(map(str.lower, known))
