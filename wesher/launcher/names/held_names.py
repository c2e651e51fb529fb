"""Root's view of the names that the helper holds (wesher/warden/names.py), and its ways to restore or release them.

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
from privhelper.bounds import LOOPBACK, Address, Network
from privhelper.hosts import MAX_FILE, HostsFile, make_banner
from privhelper.netlink import Netlink, attributes
from wesher.common.dns.files import parse_hosts
from wesher.common.host.files import open_regular_file, read_text
from wesher.common.service.running_helper import ConfiguredSettings
from wesher.launcher.names.recorded_names import locate_names_record
from wesher.launcher.routing.unblocking import read_blocked
from wesher.launcher.wireguard.link import find_link, open_rtnetlink
from wesher.warden import dumps
from wesher.warden.hosts import ManagedHosts, identify
from wesher.warden.names import Names
from wesher.warden.options import Pinned
from wesher.warden.record import MAX_LINES, NAMES_LINE_BYTES, Record
from wesher.warden.rules import covers


@dataclass(frozen=True, slots=True)
class WrittenName:
    """One of wesher's lines in the hosts file at `path`. `name` is in lower case, and has any hosts suffix."""

    name: str
    address: Address
    path: str
    has_tunnel: bool


def list_written_names(interface: str, hosts_files: Collection[str]) -> list[WrittenName]:
    """Return the first line that wesher has written to `hosts_files` for each other node. Any others for its address
    have further names. Raises OSError."""
    subnet_hosts = {alias.address for alias in ConfiguredSettings(interface).recall_all().aliases}
    with closing(open_rtnetlink()) as routing:
        link = find_link(routing, interface)
        own_addresses = _list_own_addresses(routing, interface)

        written = []
        for path in hosts_files:
            skipped_addresses = {LOOPBACK, *own_addresses, *subnet_hosts}
            for name, address in parse_hosts(read_text(path), interface).items():
                if address in skipped_addresses:
                    continue
                skipped_addresses.add(address)
                has_tunnel = link is not None and link.index in _find_next_links(routing, address)
                written.append(WrittenName(name=name, address=address, path=path, has_tunnel=has_tunnel))
        return written


def restore_names(pinned: Pinned, key_dir: str) -> bool:
    """Write the names in the helper's record to the hosts file, and return whether any was missing. Raises OSError.

    A name is only written if its address is blocked, that is, if a route stops its packets whenever it has no tunnel.
    Packets for any other address would be sent unencrypted.
    """
    with closing(open_rtnetlink()) as routing:
        blocked = read_blocked(routing, pinned.interface)
        own_addresses = _list_own_addresses(routing, pinned.interface)

    # This node's own name isn't in the record. It gets a line too, if one of the interface's addresses is blocked.
    own_address = _find_first_blocked(own_addresses, blocked)

    flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK
    with (
        open(os.open(locate_names_record(key_dir, pinned.interface), flags), "rb") as record,
        open(pinned.hosts_file, "r+b", buffering=0) as file,
    ):
        banner = make_banner(pinned.interface)
        identity = identify(os.fstat(file.fileno()))
        hosts = ManagedHosts(
            HostsFile(file.fileno(), banner), pinned.hosts_file, identity, banner, socket.gethostname()
        )
        names = Names(pinned, hosts, Record(record.fileno(), NAMES_LINE_BYTES))

        unblocked_addresses = names.entries.keys() - blocked
        names.release(*unblocked_addresses)  # `write` will leave their names out

        # `held` can be empty, because it only goes into a report for the agent, and we send none.
        return names.write(held=(), own_address=own_address)


def _find_first_blocked(addresses: list[Address], blocked: Collection[Address | Network]) -> Address | None:
    for address in addresses:
        if address in blocked:
            return address
    return None


def _list_own_addresses(routing: Netlink, interface: str) -> list[Address]:
    link = find_link(routing, interface)
    addresses = dumps.read_addresses(routing)
    if link is None:
        return []
    return [address.local for address in addresses if address.index == link.index]


def _find_next_links(routing: Netlink, address: Address) -> list[int]:
    """Return the indexes of the links through which packets for `address` leave."""
    route = routing.ask(rtnetlink.GET_ROUTE, rtnetlink.encode_route(address))
    if route is None:
        return []
    links, _ = dumps.next_hops(attributes(route, rtnetlink.ROUTE.size))
    return links


def erase_from_record(key_dir: str, interface: str, address: Address) -> bool:
    """Blank the line for `address` in the helper's record of names, and return whether there was one. Raises OSError.

    Every line of the record is NAMES_LINE_BYTES long, and starts with an address.
    """
    path = locate_names_record(key_dir, interface)
    blank_line = b" " * (NAMES_LINE_BYTES - 1)  # the newline stays

    # The helper's user owns the directory, and could plant a link there to make root write to another file.
    # `open_regular_file` refuses links.
    with suppress(FileNotFoundError), open(path, "r+b", buffering=0, opener=open_regular_file) as file:
        info = os.fstat(file.fileno())
        content = os.pread(file.fileno(), min(info.st_size, MAX_LINES * NAMES_LINE_BYTES), 0)

        prefix = f"{address} ".encode("ascii")
        line_offsets = range(0, len(content), NAMES_LINE_BYTES)
        matching_offsets = [offset for offset in line_offsets if content.startswith(prefix, offset)]
        for offset in matching_offsets:
            os.pwrite(file.fileno(), blank_line, offset)
        os.fdatasync(file.fileno())
        return bool(matching_offsets)
    return False


def disable_line(interface: str, written: WrittenName) -> None:
    """Turn the line into a comment, which the helper cuts out with its next change. Raises OSError."""
    with open(written.path, "r+b", 0) as file:
        HostsFile(file.fileno(), make_banner(interface)).disable(written.address)


def disable_lines_outside(pinned: Pinned, hosts_fd: int) -> None:
    """Disable the names whose addresses a change of --overlay-net or of the subnets is about to unblock, as far as
    the file allows."""
    subnets = (*pinned.accepted_subnets, *pinned.advertised)
    named_hosts = {alias.address for alias in pinned.aliases if alias.address and covers(subnets, alias.address)}
    with suppress(OSError):
        content = os.pread(hosts_fd, min(os.fstat(hosts_fd).st_size, MAX_FILE), 0).decode("ascii", "replace")
        hosts = HostsFile(hosts_fd, make_banner(pinned.interface))
        for address in parse_hosts(content, pinned.interface).values():
            if address not in pinned.overlay_net and address not in named_hosts and address != LOOPBACK:
                hosts.disable(address)
