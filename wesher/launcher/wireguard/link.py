"""Inspect this host's links, ports, resolvers and routing rules, as the launcher and the diagnosis need to.

A link counts as wesher's if it has wesher's alias. The kernel accepts no alias in the message that creates a link, so a
launcher that is killed at the wrong moment leaves one without. A link of the right name with neither key nor peers
therefore counts as wesher's too, and so does one that a crashed Go wesher has left. link_setup.py creates new links.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Final

from privhelper.bounds import Address
from privhelper.netlink import FAMILY, Netlink, attribute, attributes, connect, u32, unpack_int
from privhelper.routing import ALIAS
from privhelper.rtnetlink import (
    DELETE_LINK,
    GET_ROUTE,
    GET_RULE,
    LINK,
    ROUTE,
    RTA_DST,
    RTA_OIF,
    RTA_PRIORITY,
    RTA_TABLE,
    RTA_UID,
)
from privhelper.wireguard_go import UserspaceDevice
from privhelper.wireguard_kernel import LISTEN_PORT, PEERS, PRIVATE_KEY, PUBLIC_KEY, read_device
from wesher.common.dns.files import RESOLV_CONF, read_nameservers
from wesher.common.host.processes import list_processes
from wesher.common.host.wireguard import Backend
from wesher.common.wording.faults import Fault
from wesher.warden.addressing import derive
from wesher.warden.dumps import HostLink, read_links
from wesher.warden.host_networks import HostNetworks
from wesher.warden.options import Pinned
from wesher.warden.routes import RULE_PRIORITY, is_own_rule

WIREGUARD: Final = "wireguard"
TUN: Final = "tun"

UAPI_DIRECTORY: Final = "/run/wireguard"
"""The directory in which wg(8) looks for userspace interfaces. Each has a socket `<interface>.sock`."""

RESOLVER_FILES: Final = (RESOLV_CONF, "/run/systemd/resolve/resolv.conf")
"""The files that list this host's resolvers. The first may list only systemd-resolved's stub."""

_NETLINK_GENERIC: Final = 16  # NETLINK_GENERIC
_CONTROLLER: Final = 16  # GENL_ID_CTRL, the family that lists all others
_GET_FAMILY: Final = 3  # CTRL_CMD_GETFAMILY
_FAMILY_ID: Final = 1  # CTRL_ATTR_FAMILY_ID
_FAMILY_NAME: Final = 2  # CTRL_ATTR_FAMILY_NAME
_GENERIC_HEADER: Final = struct.Struct("=BBxx")  # command, version
_WITH_TABLE: Final = 0x1000  # RTM_F_LOOKUP_TABLE: the answer names the table that has the route

_GO_PROGRAM: Final = "wesher"
"""How the Go program's file name begins; a version may follow. Our own processes have Python's name."""


@dataclass(frozen=True, slots=True)
class WireGuardLink:
    """A WireGuard link that has its key, and the means by which the helper controls it."""

    backend: Backend
    index: int
    public_key: bytes
    family: int = 0  # with the kernel's WireGuard, its generic netlink family
    uapi: socket.socket | None = None  # with wireguard-go, the connection to it
    keep: bool = False  # the administrator created the link


def open_rtnetlink() -> Netlink:
    return Netlink(connect(socket.NETLINK_ROUTE))


def open_generic_netlink() -> Netlink:
    return Netlink(connect(_NETLINK_GENERIC))


def find_link(routing: Netlink, name: str) -> HostLink | None:
    return next((link for link in read_links(routing) if link.name == name), None)


def find_stale_link(routing: Netlink, name: str, is_stale_without_alias: Callable[[int], bool]) -> HostLink | None:
    """Return the link called `name` if an earlier run left it. Raises FileExistsError if it isn't wesher's.
    `is_stale_without_alias` is asked about a link that lacks wesher's alias."""
    link = find_link(routing, name)
    if link is None:
        return None
    is_ours = link.kind == WIREGUARD and (link.alias == ALIAS or is_stale_without_alias(link.index))
    if not is_ours:
        raise FileExistsError(errno.EEXIST, str(Fault.INTERFACE_EXISTS(name=name)))
    return link


def delete_stale_link(routing: Netlink, name: str, is_stale_without_alias: Callable[[int], bool]) -> None:
    """Delete the link called `name` if an earlier run left it. Raises FileExistsError if the link is not wesher's."""
    stale = find_stale_link(routing, name, is_stale_without_alias)
    if stale is not None:
        delete_link(routing, stale.index)


def delete_link(routing: Netlink, index: int) -> None:
    routing.change(DELETE_LINK, LINK.pack(0, 0, index, 0, 0))


def find_wireguard_family() -> int | None:
    """Return WireGuard's generic netlink family, or None if the kernel has none. Asking loads the kernel module."""
    request = _GENERIC_HEADER.pack(_GET_FAMILY, 1) + attribute(_FAMILY_NAME, WIREGUARD.encode("ascii") + b"\0")
    with closing(open_generic_netlink()) as generic:
        answer = generic.ask(_CONTROLLER, request)
    if answer is None:
        return None
    return unpack_int(attributes(answer, _GENERIC_HEADER.size)[_FAMILY_ID])


def has_kernel_wireguard() -> bool:
    """Return whether this kernel has WireGuard. Asking loads the kernel module."""
    return find_wireguard_family() is not None


def is_unconfigured(index: int) -> bool:
    """Return whether the link `index` has neither a key nor peers. Raises OSError if it isn't a WireGuard link."""
    _, parts = _read_kernel_device(index)
    return not any(part.get(PUBLIC_KEY) or part.get(PEERS) for part in parts)


def find_working_link(routing: Netlink, pinned: Pinned) -> tuple[WireGuardLink, bytes] | None:
    """Return the kernel link that the previous helper has left, and its private key, if it has the right port. Its
    tunnels are working, so the next helper takes it over. Raises OSError."""
    link = find_link(routing, pinned.interface)
    if link is None or link.kind != WIREGUARD or link.alias != ALIAS:
        return None

    family, parts = _read_kernel_device(link.index)
    device, *_ = parts  # the other parts only have more peers
    if PUBLIC_KEY not in device or unpack_int(device[LISTEN_PORT]) != pinned.wireguard_port:
        return None
    return WireGuardLink(Backend.KERNEL, link.index, device[PUBLIC_KEY], family), device[PRIVATE_KEY]


def _read_kernel_device(index: int) -> tuple[int, Sequence[dict[int, bytes]]]:
    """Return WireGuard's generic netlink family, and the attributes of the device on the link `index`."""
    family = find_wireguard_family()
    if family is None:
        raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))
    with closing(open_generic_netlink()) as generic:
        return family, read_device(generic, family, index)


def check_port(port: int) -> None:
    """Raise OSError if WireGuard could not listen on UDP `port`, for IPv4 and IPv6.

    Without this check, the kernel would not report the problem until the link comes up, and wireguard-go would merely
    log it. An IP version is skipped if we can't create sockets for it, as when a service manager forbids them.
    """
    for family, wildcard in ((socket.AF_INET, "0.0.0.0"), (socket.AF_INET6, "::")):  # noqa: S104 - as WireGuard does
        try:
            probe = socket.socket(family, socket.SOCK_DGRAM)
        except OSError as error:
            if error.errno == errno.EAFNOSUPPORT:
                continue
            raise

        with probe:
            if family == socket.AF_INET6:
                probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            probe.bind((wildcard, port))


def find_ipv6_remedy(routing: Netlink, name: str) -> str | None:
    """Return how to enable IPv6 for the link called `name`, or None if it will have IPv6. A new link gets its setting
    from `default`, whatever `all` says. An existing TUN link has its own setting."""
    link = find_link(routing, name)
    section = name if link is not None and link.kind == TUN else "default"
    try:
        with open(f"/proc/sys/net/ipv6/conf/{section}/disable_ipv6", encoding="ascii") as file:
            is_enabled = file.read().strip() == "0"
    except OSError:
        return "boot without ipv6.disable=1"
    return None if is_enabled else f"sysctl net.ipv6.conf.{section}.disable_ipv6=0"


def read_host_resolvers() -> Sequence[Address]:
    """Return the valid addresses in those of RESOLVER_FILES that can be read, without any interface."""
    resolvers = []
    for path in RESOLVER_FILES:
        with suppress(OSError):
            resolvers += read_nameservers(path)

    addresses = []
    for resolver in resolvers:
        with suppress(ValueError):
            addresses.append(ip_address(resolver.address.partition("%")[0]))
    return addresses


def read_userspace_device(uapi: socket.socket, pinned: Pinned) -> tuple[int, bytes]:
    """Return the port and the private key (b"" for none) of the wireguard-go behind `uapi`. Raises OSError."""
    device, _ = UserspaceDevice(uapi, pinned.wireguard_port, pinned.keepalive).read_sections()
    port = int(device.get(b"listen_port", b"0"))
    private_key = bytes.fromhex(device.get(b"private_key", b"").decode("ascii"))
    return port, private_key


def locate_uapi_socket(interface: str) -> str:
    return f"{UAPI_DIRECTORY}/{interface}.sock"


def connect_uapi(interface: str) -> socket.socket:
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC)
    connection.settimeout(5)
    try:
        connection.connect(locate_uapi_socket(interface))
    except OSError:
        connection.close()
        raise
    return connection


def is_stale_go_link(host: HostNetworks, pinned: Pinned, index: int, *, proc_directory: str = "/proc") -> bool:
    """Return whether the link `index` was left by a Go wesher that is no longer running.

    Nothing on the link says who created it, but its only address is derived from this host's name, and no other program
    would give a tunnel that address.
    """
    link = next((link for link in host.links if link.index == index), None)
    if link is None or link.name != pinned.interface or link.alias:
        return False

    derived = derive(pinned.overlay_net, pinned.node_name.encode("ascii"), 0)
    addresses = {(address.local, address.prefix) for address in host.addresses if address.index == index}
    has_only_derived_address = addresses == {(derived, derived.max_prefixlen)}
    return has_only_derived_address and not _is_go_wesher_running(proc_directory)


def _is_go_wesher_running(proc_directory: str) -> bool:
    """Return whether a Go wesher might be running, which it might if other users' processes are hidden."""
    processes = list_processes(proc_directory)
    if not any(process.pid == 1 for process in processes):
        return True
    return any(process.read_program().startswith(_GO_PROGRAM) for process in processes)


def find_route_interface(address: Address, *, uid: int | None = None) -> str:
    """Return the interface through which packets for `address` leave, or "" if there is no route. They are this user's
    packets, unless there is a `uid`. Raises OSError."""
    request = _encode_query(FAMILY[address.version], prefix_length=address.max_prefixlen)
    request += attribute(RTA_DST, address.packed)
    if uid is not None:
        request += attribute(RTA_UID, u32(uid))
    with closing(open_rtnetlink()) as routing:
        route = routing.ask(GET_ROUTE, request)
    if route is None:
        return ""
    index = unpack_int(attributes(route, ROUTE.size)[RTA_OIF])
    return socket.if_indextoname(index)


def find_rules_in_front(interface: str, overlay_addrs: Sequence[Address]) -> list[int]:
    """Return the priorities of other programs' rules that divert packets for `overlay_addrs` from `interface`.

    The helper's own rule (wesher/warden/routes.py) comes before those of most other VPNs, but not of all. The addresses
    must have the same IP version. Raises OSError.
    """
    if not overlay_addrs:
        return []
    family = FAMILY[overlay_addrs[0].version]
    prefix_length = overlay_addrs[0].max_prefixlen
    route_query = _encode_query(family, prefix_length=prefix_length, flags=_WITH_TABLE)
    rule_query = _encode_query(family)  # all the rules of this IP version

    with closing(open_rtnetlink()) as routing:
        link = find_link(routing, interface)
        routes = [routing.ask(GET_ROUTE, route_query + attribute(RTA_DST, address.packed)) for address in overlay_addrs]
        rules = routing.dump(GET_RULE, rule_query, bytes)
    if link is None:
        return []

    # A rule diverts packets if it selects a routing table that sends them to another interface.
    diverting_tables = _find_diverting_tables(routes, link.index)
    foreign_rules = [attributes(body, ROUTE.size) for body in rules if not is_own_rule(body, interface)]
    diverting_rules = [rule for rule in foreign_rules if rule.get(RTA_TABLE) in diverting_tables]
    priorities = {unpack_int(rule.get(RTA_PRIORITY, b"")) for rule in diverting_rules}

    # Priority 0 is the kernel's own rule for local addresses, and RULE_PRIORITY is the helper's.
    return sorted(priority for priority in priorities if 0 < priority < RULE_PRIORITY)


def _encode_query(family: int, *, prefix_length: int = 0, flags: int = 0) -> bytes:
    """Return the header of a request for routes or rules. Its other fields are zero, which means unspecified."""
    return ROUTE.pack(family, prefix_length, 0, 0, 0, 0, 0, 0, flags)


def _find_diverting_tables(routes: Sequence[bytes | None], link_index: int) -> set[bytes | None]:
    """Return the RTA_TABLE attributes of those `routes` that don't leave through the link. A None among
    `routes` stands for an address without a route, and is skipped."""
    tables = set()
    for body in routes:
        if body is None:
            continue
        route = attributes(body, ROUTE.size)
        if unpack_int(route.get(RTA_OIF, b"")) != link_index:
            tables.add(route.get(RTA_TABLE))
    return tables
