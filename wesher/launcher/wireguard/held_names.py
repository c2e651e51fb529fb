"""Root's view of the names that the helper holds (privhelper/names.py), and its ways to restore or release them.

Nothing here asks the agent, and it works whether the helper runs or not: a running helper looks for erased lines in its
record before it next writes the hosts file.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Collection
from contextlib import closing, suppress
from dataclasses import dataclass

from privhelper import rtnetlink
from privhelper.addressing import Address
from privhelper.hosts import MAX_FILE, HostsFile, make_banner
from privhelper.names import Names
from privhelper.netlink import Netlink, attributes
from privhelper.options import Pinned
from privhelper.record import MAX_LINES, NAMES_LINE_BYTES, Record
from wesher.common.dns.files import parse_hosts
from wesher.common.host.files import open_regular_file, read_text
from wesher.launcher.wireguard.blocking import locate_names_record
from wesher.launcher.wireguard.link import find_link, open_rtnetlink
from wesher.launcher.wireguard.unblocking import read_blocked


@dataclass(frozen=True, slots=True)
class WrittenName:
    """One of wesher's lines in the hosts file at `path`. `name` is in lower case, and has any hosts suffix."""

    name: str
    address: Address
    path: str
    has_tunnel: bool


def list_written_names(interface: str, hosts_files: Collection[str]) -> list[WrittenName]:
    """Return the lines of the other nodes. Raises OSError."""
    with closing(open_rtnetlink()) as routing:
        link, own = find_link(routing, interface), _list_own_addresses(routing, interface)
        return [
            WrittenName(name, address, path, link is not None and link.index in _find_next_links(routing, address))
            for path in hosts_files
            for name, address in parse_hosts(read_text(path), interface).items()
            if address not in own
        ]


def restore_names(pinned: Pinned, key_dir: str) -> bool:
    """Write the recorded names as the helper would, and return whether any was missing. A name must never point to an
    open address, so this leaves out those that aren't blocked. Raises OSError."""
    flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK
    with closing(open_rtnetlink()) as routing:
        blocked, own = read_blocked(routing, pinned.interface), _list_own_addresses(routing, pinned.interface)
    with (
        open(os.open(locate_names_record(key_dir, pinned.interface), flags), "rb") as record,
        open(pinned.hosts_file, "r+b", 0) as file,
    ):
        hosts = HostsFile(file.fileno(), pinned.hosts_file, make_banner(pinned.interface), socket.gethostname())
        names = Names(pinned, hosts, Record(record.fileno(), NAMES_LINE_BYTES))
        names.release(*names.entries.keys() - blocked)
        return names.write(held=(), own=next((address for address in own if address in blocked), None))


def _list_own_addresses(routing: Netlink, interface: str) -> list[Address]:
    link = find_link(routing, interface)
    return [one.local for one in rtnetlink.read_addresses(routing) if link is not None and one.index == link.index]


def _find_next_links(routing: Netlink, address: Address) -> list[int]:
    route = routing.ask(rtnetlink.GET_ROUTE, rtnetlink.encode_route(address))
    return [] if route is None else rtnetlink.next_hops(attributes(route, rtnetlink.ROUTE.size))[0]


def erase_from_record(key_dir: str, interface: str, address: Address) -> bool:
    """Blank the line for `address`, and return whether there was one. Raises OSError.

    The directory belongs to the helper's user, who must not be able to make root write to another file.
    """
    path = locate_names_record(key_dir, interface)
    with suppress(FileNotFoundError), open(path, "r+b", 0, opener=open_regular_file) as file:
        info = os.fstat(file.fileno())
        content = os.pread(file.fileno(), min(info.st_size, MAX_LINES * NAMES_LINE_BYTES), 0)
        start = f"{address} ".encode("ascii")
        offsets = [at for at in range(0, len(content), NAMES_LINE_BYTES) if content.startswith(start, at)]
        for offset in offsets:
            os.pwrite(file.fileno(), b" " * (NAMES_LINE_BYTES - 1), offset)
        os.fdatasync(file.fileno())
        return bool(offsets)
    return False


def disable_line(interface: str, written: WrittenName) -> None:
    """Turn the line into a comment, which the helper cuts out with its next change. Raises OSError."""
    with open(written.path, "r+b", 0) as file:
        HostsFile(file.fileno(), written.path, make_banner(interface)).disable(written.address)


def disable_lines_outside(pinned: Pinned, hosts_fd: int) -> None:
    """Disable the names whose addresses a change of --overlay-net is about to unblock, as far as the file allows."""
    with suppress(OSError):
        content = os.pread(hosts_fd, min(os.fstat(hosts_fd).st_size, MAX_FILE), 0).decode("ascii", "replace")
        hosts = HostsFile(hosts_fd, pinned.hosts_file, make_banner(pinned.interface))
        for address in parse_hosts(content, pinned.interface).values():
            if address not in pinned.overlay_net:
                hosts.disable(address)
