"""This host's links, as the launcher and `wesher check` need them. A new link comes from link_setup.py.

The kernel accepts no alias in the message that makes a link, so the alias follows in a second message. If the launcher
is killed between the two, the link has no alias. So a link of the right name without key and peers also counts as
wesher's.

Find out whether a crashed Go wesher left a WireGuard link. Only the launcher and `wesher check` need this.

Nothing on the link shows who made it. But its only address follows from this host's name, and no other program gives a
tunnel this address. A running Go wesher has the same link, so this module also checks that no process has the name of
the Go program.

Find routing rules of other programs that take packets for overlay addresses away from the tunnels.

The helper's own rule (privhelper/link.py) comes before those of most other VPNs, but not before all.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Final

from privhelper.addressing import Address, derive
from privhelper.host_networks import ALIAS, LINK, HostLink, HostNetworks, read_links
from privhelper.link import RULE_PRIORITY
from privhelper.netlink import FAMILY, Netlink, attribute, attributes, connect, unpack_int
from privhelper.policy import Pinned
from privhelper.protocol import Backend
from privhelper.routes import GET_ROUTE, GET_RULE, ROUTE, RTA_DST, RTA_OIF, RTA_PRIORITY, RTA_TABLE
from privhelper.wireguard_kernel import LISTEN_PORT, PEERS, PRIVATE_KEY, PUBLIC_KEY, read_device
from privhelper.wireguard_userspace import UserspaceDevice, parse_fields, split_sections
from wesher.faults import Fault

WIREGUARD: Final = "wireguard"
TUN: Final = "tun"

UAPI_DIRECTORY: Final = "/run/wireguard"
"""The directory in which wg(8) looks for userspace interfaces. The socket is `<interface>.sock`."""

RESOLVER_FILES: Final = ("/etc/resolv.conf", "/run/systemd/resolve/resolv.conf")
"""Files that name this host's resolvers. The first may name only the stub of systemd-resolved."""

_DELETE_LINK: Final = 17  # RTM_DELLINK
_NETLINK_GENERIC: Final = 16  # NETLINK_GENERIC
_CONTROLLER, _GET_FAMILY, _FAMILY_ID, _FAMILY_NAME = 16, 3, 1, 2  # the family that lists all others
_GENERIC_HEADER: Final = struct.Struct("=BBxx")


@dataclass(frozen=True, slots=True)
class WireGuardLink:
    """A WireGuard link that has its key. The helper controls it by generic netlink, where WireGuard has the number
    `family`, or by `uapi`, the connection to wireguard-go. `keep` is true if the administrator made the link."""

    backend: Backend
    index: int
    public_key: bytes
    family: int = 0
    uapi: socket.socket | None = None
    keep: bool = False


def open_rtnetlink() -> Netlink:
    return Netlink(connect(socket.NETLINK_ROUTE))


def open_generic_netlink() -> Netlink:
    return Netlink(connect(_NETLINK_GENERIC))


def find_link(routing: Netlink, name: str) -> HostLink | None:
    """Return the link called `name`, or None."""
    return next((link for link in read_links(routing) if link.name == name), None)


def find_stale_link(routing: Netlink, name: str, is_stale_without_alias: Callable[[int], bool]) -> HostLink | None:
    """Return the link called `name` if an earlier run left it. Raises FileExistsError if it is not wesher's.
    `is_stale_without_alias` decides about a link without wesher's alias (`Preflight`)."""
    found = find_link(routing, name)
    if found is None:
        return None
    if found.kind != WIREGUARD or (found.alias != ALIAS and not is_stale_without_alias(found.index)):
        raise FileExistsError(errno.EEXIST, str(Fault.INTERFACE_EXISTS(name=name)))
    return found


def delete_stale_link(routing: Netlink, name: str, is_stale_without_alias: Callable[[int], bool]) -> None:
    """Delete the link called `name` if an earlier run left it. Raises FileExistsError if the link is not wesher's."""
    stale = find_stale_link(routing, name, is_stale_without_alias)
    if stale is not None:
        delete_link(routing, stale.index)


def delete_link(routing: Netlink, index: int) -> None:
    routing.change(_DELETE_LINK, LINK.pack(0, 0, index, 0, 0))


def find_wireguard_family() -> int | None:
    """Return WireGuard's number in generic netlink; None without WireGuard. For that, the kernel loads its module."""
    request = _GENERIC_HEADER.pack(_GET_FAMILY, 1) + attribute(_FAMILY_NAME, WIREGUARD.encode("ascii") + b"\0")
    generic = open_generic_netlink()
    try:
        (answer,) = generic.ask(_CONTROLLER, [request])
    finally:
        generic.close()
    return None if answer is None else unpack_int(attributes(answer, _GENERIC_HEADER.size)[_FAMILY_ID])


def has_kernel_wireguard() -> bool:
    """Return whether this kernel has WireGuard. For that, the kernel loads its module."""
    return find_wireguard_family() is not None


def is_unconfigured(index: int) -> bool:
    """Return whether the link `index` has neither private key nor peer. Raises OSError if it is no WireGuard link."""
    _, parts = _read_kernel_device(index)
    return not any(part.get(PUBLIC_KEY) or part.get(PEERS) for part in parts)


def find_working_link(routing: Netlink, pinned: Pinned) -> tuple[WireGuardLink, bytes] | None:
    """Return the kernel's link that the last helper has left, and its private key, if it has the port in `pinned`. Its
    tunnels work, so the next helper takes it over. Raises OSError."""
    found = find_link(routing, pinned.interface)
    if found is None or (found.kind, found.alias) != (WIREGUARD, ALIAS):
        return None
    family, (first, *_) = _read_kernel_device(found.index)
    if PUBLIC_KEY not in first or unpack_int(first[LISTEN_PORT]) != pinned.wireguard_port:
        return None
    return WireGuardLink(Backend.KERNEL, found.index, first[PUBLIC_KEY], family), first[PRIVATE_KEY]


def _read_kernel_device(index: int) -> tuple[int, Sequence[dict[int, bytes]]]:
    """Return WireGuard's number in generic netlink, and the attributes of the device on the link `index`."""
    family = find_wireguard_family()
    if family is None:
        raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))
    generic = open_generic_netlink()
    try:
        return family, read_device(generic, family, index)
    finally:
        generic.close()


def check_port(port: int) -> None:
    """Raise OSError if WireGuard could not listen on UDP `port`, for IPv4 and IPv6.

    Otherwise the kernel reports that only when the link comes up, and wireguard-go only in its log. If a service
    manager forbids sockets of this kind, nothing is checked.
    """
    for family, every in ((socket.AF_INET, "0.0.0.0"), (socket.AF_INET6, "::")):  # noqa: S104 - as WireGuard does
        try:
            probe = socket.socket(family, socket.SOCK_DGRAM)
        except OSError as error:
            if error.errno == errno.EAFNOSUPPORT:
                continue
            raise
        with probe:
            if family == socket.AF_INET6:
                probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            probe.bind((every, port))


def find_ipv6_remedy(routing: Netlink, name: str) -> str | None:
    """Return how to enable IPv6 for the link called `name`, or None if it will have IPv6. A new link gets its setting
    from `default`, whatever `all` says. An existing TUN link has its own setting."""
    found = find_link(routing, name)
    link = name if found is not None and found.kind == TUN else "default"
    try:
        with open(f"/proc/sys/net/ipv6/conf/{link}/disable_ipv6", encoding="ascii") as file:
            return None if file.read().strip() == "0" else f"sysctl net.ipv6.conf.{link}.disable_ipv6=0"
    except OSError:
        return "boot without ipv6.disable=1"


def read_host_resolvers() -> Sequence[Address]:
    """Return the addresses of this host's resolvers."""
    found: list[Address] = []
    for path in RESOLVER_FILES:
        try:
            with open(path, encoding="utf-8", errors="replace") as file:
                found += parse_resolv_conf(file.read(65536))
        except OSError:
            continue
    return found


def parse_resolv_conf(resolv_conf: str) -> Sequence[Address]:
    """Return the resolvers in the text of a resolv.conf, without invalid addresses."""
    found = []
    for line in resolv_conf.splitlines():
        fields = line.split()
        if len(fields) > 1 and fields[0] == "nameserver":
            try:
                found.append(ip_address(fields[1].split("%")[0]))
            except ValueError:
                continue
    return found


def read_userspace_device(uapi: socket.socket, pinned: Pinned) -> tuple[int, bytes]:
    """Return port and private key of the wireguard-go behind `uapi`. Without a key, it is empty. Raises OSError."""
    own = parse_fields(split_sections(UserspaceDevice(uapi, pinned).exchange("get=1\n\n"))[0])
    return int(own.get("listen_port", "0")), bytes.fromhex(own.get("private_key", ""))


def locate_uapi_socket(interface: str) -> str:
    """Return the path of the UAPI socket of `interface`."""
    return f"{UAPI_DIRECTORY}/{interface}.sock"


def connect_uapi(interface: str) -> socket.socket:
    """Connect to the UAPI socket of `interface`. Raises OSError."""
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC)
    connection.settimeout(5)
    try:
        connection.connect(locate_uapi_socket(interface))
    except OSError:
        connection.close()
        raise
    return connection


_PROGRAM: Final = "wesher"
"""The beginning of the Go program's file name. A version may follow. This wesher's processes have Python's name."""


def is_stale_go_link(host: HostNetworks, pinned: Pinned, index: int, *, proc_directory: str = "/proc") -> bool:
    """Return whether a Go wesher made the link `index`, and no longer runs."""
    found = next((link for link in host.links if link.index == index), None)
    if found is None or found.name != pinned.interface or found.alias:
        return False
    own = derive(pinned.overlay_net, pinned.node_name.encode("ascii"), 0)
    addresses = {(address.local, address.prefix) for address in host.addresses if address.index == index}
    return addresses == {(own, own.max_prefixlen)} and not _is_go_wesher_running(proc_directory)


def _is_go_wesher_running(processes: str) -> bool:
    """Return whether a Go wesher runs. If other processes cannot be seen, return True."""
    pids = [name for name in os.listdir(processes) if name.isdigit()]
    return "1" not in pids or any(_is_go_wesher(f"{processes}/{pid}") for pid in pids)


def _is_go_wesher(process: str) -> bool:
    try:
        program = os.path.basename(os.readlink(f"{process}/exe"))
    except PermissionError:  # another user's: `comm` is a script's name, so this wesher may count too
        try:
            with open(f"{process}/comm", encoding="utf-8", errors="replace") as file:
                program = file.read()
        except OSError:
            return False
    except OSError:  # it has ended, or is a kernel thread
        return False
    return program.startswith(_PROGRAM)


_WITH_TABLE: Final = 0x1000  # RTM_F_LOOKUP_TABLE: the answer names the table that has the route


def find_rules_in_front(interface: str, overlay_addrs: Sequence[Address]) -> list[int]:
    """Return the numbers of the rules because of which packets for one of `overlay_addrs` leave through another link
    than `interface`. `ip rule` shows these numbers. All addresses have one IP version. Raises OSError."""
    if not overlay_addrs:
        return []
    family, length = FAMILY[overlay_addrs[0].version], overlay_addrs[0].max_prefixlen
    header = ROUTE.pack(family, length, 0, 0, 0, 0, 0, 0, _WITH_TABLE)
    with closing(open_rtnetlink()) as routing:
        link = find_link(routing, interface)
        answers = routing.ask(GET_ROUTE, [header + attribute(RTA_DST, address.packed) for address in overlay_addrs])
        rules = routing.dump(GET_RULE, ROUTE.pack(family, *bytes(7), 0), lambda body: attributes(body, ROUTE.size))
    routes = [attributes(answer, ROUTE.size) for answer in answers if answer is not None]
    others = [route for route in routes if link is not None and unpack_int(route.get(RTA_OIF, b"")) != link.index]
    tables = {route.get(RTA_TABLE) for route in others}
    numbers = {unpack_int(rule.get(RTA_PRIORITY, b"")) for rule in rules if rule.get(RTA_TABLE) in tables}
    return sorted(number for number in numbers if 0 < number < RULE_PRIORITY)
