"""The name server's data sources: the nodes' names from the hosts file, and the resolvers from resolv.conf."""

from __future__ import annotations

import re
import socket
from contextlib import closing, suppress
from typing import Final

from privhelper.addressing import Address
from privhelper.host_networks import read_addresses
from privhelper.netlink import Netlink, connect
from wesher.gateway.names.answers import Names, add_aliases, parse_hosts
from wesher.host.files import read_text
from wesher.host.running_helper import find_helper, list_hosts_files

_MAX_RESOLVERS: Final = 3  # as in resolv.conf(5)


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
    """Return this node, which has no line in its own hosts file. Raises OSError."""
    if (helper := find_helper(interface)) is None:
        return {}
    name, suffix = helper.settings.get("node-name", ""), helper.settings.get("hosts-suffix", "")
    full_name = f"{name}.{suffix}" if suffix and "." not in name else name
    link = socket.if_nametoindex(interface)
    with closing(Netlink(connect(socket.NETLINK_ROUTE))) as routing:
        own = [one.local for one in read_addresses(routing) if one.index == link and not one.local.is_link_local]
    return {full_name.lower(): own[0]} if own else {}


def read_resolvers() -> list[str]:
    """Return the addresses of this host's DNS servers, such as the stub of systemd-resolved. Raises OSError."""
    found = re.findall(r"^nameserver[ \t]+([^\s;#]+)", read_text("/etc/resolv.conf"), re.MULTILINE)
    return found[:_MAX_RESOLVERS] or ["127.0.0.1"]
