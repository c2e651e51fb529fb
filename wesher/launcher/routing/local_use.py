"""Let this host use parts of an accepted subnet on its local network for a while, as for a hotspot's login page.

The routing rules of every accepted subnet look at LOCAL_USE_TABLE (warden/subnet_rules.py), whether or not wesher
is running. This copies the host's own route for each part into that table. A socket that is tied to the mesh's
interface or address ignores those routes, so the queries for a split domain stay in the tunnel.

A process stays behind to remove the routes. It also owns the table that lets their packets pass the firewall, so if it
is killed, they are dropped.
"""

from __future__ import annotations

import os
import secrets
import select
import signal
import socket
import struct
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Final, NamedTuple

from privhelper import rtnetlink as rt
from privhelper.access import commit
from privhelper.bounds import LOCAL_USE_TABLE, MAIN_TABLE, SUBNET_TABLE, Address, Network
from privhelper.netlink import CREATE, FAMILY, MAX_DATAGRAM, Netlink, attribute, attributes, connect, u32, unpack_int
from privhelper.routing import ALIAS, ALREADY_GONE
from privhelper.sandbox import NET_ADMIN, drop_privileges
from wesher.common.host import nftables as nft
from wesher.common.host.clock import monotonic, uptime
from wesher.common.host.netfilter import NETLINK_NETFILTER
from wesher.common.host.signals import INTERRUPTING_SIGNALS
from wesher.common.output.messages import CommandError
from wesher.launcher.firewall.answers import PERMIT_PRIORITY
from wesher.launcher.wireguard.link import open_rtnetlink
from wesher.warden import dumps
from wesher.warden.host_networks import GROUPS
from wesher.warden.options import intersect
from wesher.warden.subnet_rules import ANSWER_MARK

_GET_NEIGHBOUR: Final = 30
_NEIGHBOUR: Final = struct.Struct("=BxxxiHBB")  # struct ndmsg: family, link, state, flags, type
_NDA_DST, _NDA_LLADDR = 1, 2
_RTMGRP_NEIGH: Final = 0x4
_IFLA_CARRIER_CHANGES: Final = 35
_RTNH_F_ONLINK: Final = 4

_POLL_INTERVAL_S: Final = 1.0  # the kernel's notifications come at once, but it sends none for a suspend
_MIN_SUSPEND_S: Final = 1.0


class _Route(NamedTuple):
    """A unicast route of the host. Of several next hops, it has the first."""

    to: Network
    link: int
    gateway: Address | None
    metric: int
    scope: int


@dataclass(frozen=True, slots=True)
class _Place:
    """What shows that the host is still on the same network."""

    routes: tuple[_Route | None, ...]
    carrier_changes: tuple[bytes | None, ...]
    networks: frozenset[Network]
    routers: dict[Address, bytes]  # their hardware addresses, as far as the kernel knows them


def list_parts_in_use() -> list[Network]:
    """Return the parts of accepted subnets that go to the local network at present. Raises OSError."""
    with closing(open_rtnetlink()) as routing:
        return [rt.destination(body) for body in _read_table(routing, LOCAL_USE_TABLE)]


def list_accepted_subnets() -> list[Network]:
    """Return the accepted subnets of all meshes on this host, running or not. Raises OSError."""
    with closing(open_rtnetlink()) as routing:
        return list(dict.fromkeys(map(rt.destination, _read_table(routing, SUBNET_TABLE))))


def end_use() -> list[Network]:
    """Put every part back into the tunnel, and return them. Raises OSError."""
    with closing(open_rtnetlink()) as routing:
        routes = _read_table(routing, LOCAL_USE_TABLE)
        for body in routes:
            routing.change(rt.DELETE_ROUTE, body, harmless=ALREADY_GONE)
    return [rt.destination(body) for body in routes]


def begin_use(parts: Sequence[Network], duration_s: float) -> list[str]:
    """Send `parts` to the local network in place of any earlier ones, and return the name of each one's interface.

    This forks the process that ends it. Raises CommandError if a part makes no sense here, and OSError.
    """
    notifications = connect(socket.NETLINK_ROUTE, GROUPS | _RTMGRP_NEIGH)
    routing = open_rtnetlink()
    netfilter = Netlink(connect(NETLINK_NETFILTER))
    with notifications, closing(routing), closing(netfilter):
        accepted = list_accepted_subnets()
        place = _survey(routing, parts)
        number = 1 + secrets.randbelow(1 << 31)  # tells the routes and the table from a successor's
        routes = []
        for part, route in zip(parts, place.routes, strict=True):
            if not any(part.overlaps(subnet) for subnet in accepted):
                raise CommandError(f"{part} is in no accepted subnet, so this host already reaches it without a tunnel")
            if route is None or (part.num_addresses > 1 and route.to.prefixlen == 0):
                raise CommandError(f"{part} is not on a network of this host; `ip route` lists those")
            routes.append(route._replace(to=part, metric=number))
        interfaces = [socket.if_indextoname(route.link) for route in routes]

        table = f"wesher-local/{number} "
        # No interruption may come between the first change and the fork, or nothing would end it.
        former_mask = signal.pthread_sigmask(signal.SIG_BLOCK, INTERRUPTING_SIGNALS)
        is_watched = False
        try:
            end_use()
            _permit(netfilter, table, parts, interfaces)
            for route in routes:
                routing.change(rt.NEW_ROUTE, _encode(route), CREATE)
            for route in routes:
                _check_route(routing, route)

            if os.fork() == 0:
                try:
                    _detach()
                    _wait_for_end(routing, notifications, routes, place, uptime() + duration_s)
                finally:
                    try:
                        _undo(routing, netfilter, table, routes)
                    finally:
                        os._exit(0)
            is_watched = True
        finally:
            if not is_watched:
                _undo(routing, netfilter, table, routes)
            signal.pthread_sigmask(signal.SIG_SETMASK, former_mask)
    return interfaces


def _permit(netfilter: Netlink, table: str, parts: Sequence[Network], interfaces: Sequence[str]) -> None:
    """Let the packets for each part leave through its interface (firewall/answers.py)."""
    permit = nft.change_mark(ANSWER_MARK, is_set=True)
    rules = [
        nft.match_destination(part) + nft.match_output(interface) + permit
        for part, interface in zip(parts, interfaces, strict=True)
    ]
    chains = [
        nft.Chain("permit ", rules),
        nft.Chain("select", [nft.go_to("permit ")], nft.Hook.POSTROUTING, PERMIT_PRIORITY),
    ]
    with suppress(OSError):  # without nftables, there is no firewall to pass either
        flags = nft.TableFlag.OWNER if nft.can_own_tables() else nft.TableFlag(0)
        commit(netfilter, nft.replace_table(table, flags, nft.add_twins(chains)))


def _check_route(routing: Netlink, route: _Route) -> None:
    """Raise CommandError unless the kernel now takes the `route` for those of its addresses that are accepted."""
    for subnet in list_accepted_subnets():
        for common in intersect([subnet], [route.to]):
            address = common[common.num_addresses // 2]
            body = routing.ask(rt.GET_ROUTE, rt.encode_route(address))
            if body is not None and dumps.route_type(body) in rt.OF_THIS_HOST:
                continue
            if body is None or route.link not in dumps.next_hops(attributes(body, rt.ROUTE.size))[0]:
                raise CommandError(f"another routing rule decides where {address} goes; see: ip rule")


def _detach() -> None:
    """Leave the terminal, give up all privileges but one, and let a signal end the wait."""
    os.setsid()
    os.chdir("/")
    null = os.open(os.devnull, os.O_RDWR)
    for fd in range(3):
        os.dup2(null, fd)
    drop_privileges([NET_ADMIN])
    for number in INTERRUPTING_SIGNALS:
        signal.signal(number, signal.default_int_handler)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, INTERRUPTING_SIGNALS)


def _wait_for_end(
    routing: Netlink, notifications: socket.socket, routes: Sequence[_Route], place: _Place, deadline: float
) -> None:
    """Return at the `deadline`, or once the host has slept or may be on another network, or the `routes` are gone."""
    parts = [route.to for route in routes]
    slept_s = uptime() - monotonic()
    routers = dict(place.routers)

    while uptime() < deadline and uptime() - monotonic() < slept_s + _MIN_SUSPEND_S:
        if not select.select([notifications], [], [], _POLL_INTERVAL_S)[0]:
            continue
        with suppress(OSError):  # none is left, or some were lost
            while True:
                notifications.recv(MAX_DATAGRAM, socket.MSG_DONTWAIT)

        now = _survey(routing, parts)
        if (now.routes, now.carrier_changes) != (place.routes, place.carrier_changes) or place.networks - now.networks:
            return
        if any(routers.setdefault(router, hardware) != hardware for router, hardware in now.routers.items()):
            return
        present = {(route.to, route.metric) for route in _read_routes(routing, LOCAL_USE_TABLE)}
        if any((route.to, route.metric) not in present for route in routes):
            return


def _undo(routing: Netlink, netfilter: Netlink, table: str, routes: Sequence[_Route]) -> None:
    for route in routes:
        routing.change(rt.DELETE_ROUTE, _encode(route), harmless=ALREADY_GONE)
    with suppress(OSError):
        commit(netfilter, [nft.delete_table(table)])


def _survey(routing: Netlink, parts: Sequence[Network]) -> _Place:
    """Find the route that each part would take without the mesh, and what identifies the networks of those routes."""
    tunnels = {link.index for link in dumps.read_links(routing) if link.alias == ALIAS}
    host_routes = [route for route in _read_routes(routing, MAIN_TABLE) if route.link not in tunnels]

    routes = []
    for part in parts:
        candidates = [route for route in host_routes if part in intersect([part], [route.to])]
        routes.append(min(candidates, key=lambda route: (-route.to.prefixlen, route.metric), default=None))
    links = sorted({route.link for route in routes if route is not None})

    carrier_changes = []
    for link in links:
        body = routing.ask(rt.GET_LINK, rt.LINK.pack(0, 0, link, 0, 0)) or b""
        carrier_changes.append(attributes(body, rt.LINK.size).get(_IFLA_CARRIER_CHANGES))
    networks = frozenset(address.network for address in dumps.read_addresses(routing) if address.index in links)

    # Two networks may have the same numbers, and a cable can be moved behind a switch.
    watched = {route.gateway for route in host_routes if route.link in links}
    watched.update(part.network_address for part in parts if part.num_addresses == 1)
    routers = {}
    for body in routing.dump(_GET_NEIGHBOUR, bytes(_NEIGHBOUR.size), bytes):
        family, link, *_ = _NEIGHBOUR.unpack_from(body)
        fields = attributes(body, _NEIGHBOUR.size)
        if family in FAMILY.values() and link in links and _NDA_LLADDR in fields:
            address = ip_address(fields[_NDA_DST])
            if address in watched:
                routers[address] = fields[_NDA_LLADDR]
    return _Place(tuple(routes), tuple(carrier_changes), networks, routers)


def _read_table(routing: Netlink, table: int) -> list[bytes]:
    def select_route(body: bytes) -> bytes | None:
        is_in_table = body[0] in FAMILY.values() and attributes(body, rt.ROUTE.size)[rt.RTA_TABLE] == u32(table)
        return body if is_in_table else None

    return dumps.read_routes(routing, select_route)


def _read_routes(routing: Netlink, table: int) -> list[_Route]:
    routes = []
    for body in _read_table(routing, table):
        *_, scope, kind, _ = rt.ROUTE.unpack_from(body)
        fields = attributes(body, rt.ROUTE.size)
        links, gateways = dumps.next_hops(fields)
        if kind == rt.UNICAST and links:
            gateway = ip_address(gateways[0]) if gateways else None
            metric = unpack_int(fields.get(rt.RTA_PRIORITY, b""))
            routes.append(_Route(rt.destination(body), links[0], gateway, metric, scope))
    return routes


def _encode(route: _Route) -> bytes:
    flags = 0
    next_hop = attribute(rt.RTA_OIF, u32(route.link))
    if route.gateway is not None:
        next_hop += attribute(rt.RTA_GATEWAY, route.gateway.packed)
        flags = _RTNH_F_ONLINK if route.to.version == 4 else 0  # our rules would hide the gateway from the kernel

    # With the protocol "kernel", systemd-networkd leaves the route alone.
    header = rt.encode_route(route.to, protocol=rt.PROTOCOL_KERNEL, scope=route.scope, kind=rt.UNICAST, flags=flags)
    return (
        header
        + next_hop
        + attribute(rt.RTA_TABLE, u32(LOCAL_USE_TABLE))
        + attribute(rt.RTA_PRIORITY, u32(route.metric))
    )
