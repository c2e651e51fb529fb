"""Add and remove guests by hand, on a node whose mesh has no file for them.

To the mesh, such a guest's traffic comes from the node that serves it. Neither the daemon nor the other nodes know
about it, so the daemon is only asked for its addresses. The guests of a mesh file are different; see rpc/guests.py.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from ipaddress import ip_network
from typing import Final, NamedTuple

from privhelper.bounds import Network
from wesher.admin.control.answers import NodeStatus
from wesher.admin.control.command_answers import InvitationData
from wesher.admin.control.daemon import Daemon
from wesher.admin.guests import link as guest_link
from wesher.common.config.guests import DOMAIN
from wesher.common.output.guest_app import (
    AppSettings,
)
from wesher.common.output.messages import CommandError, UserError
from wesher.common.policy.grants import FromGuest
from wesher.common.policy.policy import Policy
from wesher.common.service.running_helper import find_helper, list_hosts_files
from wesher.common.service.systemd import has_systemd
from wesher.common.wire.endpoint import is_private
from wesher.common.wording.text import Name, escape_name
from wesher.gateway.guests import (
    Guest,
    GuestsLink,
    add_guest,
    choose_address,
    read_guests,
    read_link,
)
from wesher.gateway.kernel_routes import read_out_interfaces
from wesher.gateway.rules import WEB_PORTS
from wesher.gateway.settings import read_forwarding, read_overlays
from wesher.launcher.wireguard.link import check_port

_DEFAULT_PORT: Final = 51821

_DEFAULT_NETS: Final = {
    4: ("172.31.87.0/24", "192.168.187.0/24", "10.187.187.0/24"),
    6: ("fc57:6573:6865::/64",),  # outside fd00::/8, which is often the overlay net
}
"""Candidates for the guests' network, by IP version. The first free one is used: clouds and Docker also take parts of
172.16.0.0/12."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NewGuest:
    """The arguments of `wesher guest add`. An empty `host`, a `port` of 0 and so on stand for the defaults."""

    name: str
    host: str = ""
    port: int = 0
    reach: tuple[Network, ...] = ()
    net: Network | None = None
    has_names: bool = False
    has_exit: bool = False


class Added(NamedTuple):
    """The configuration for a new guest's app, which includes its private key, and what to tell the user."""

    configuration: str
    picture: str
    listen_port: int
    hints: Sequence[str]
    warnings: Sequence[str]


def add(wanted: NewGuest, daemon: Daemon, draw: Callable[[str], str]) -> Added:
    """Serve one more guest. Raises UserError or ValueError if that is not possible, and then changes nothing.

    `draw` makes a picture of the configuration. It may fail too, so it is called before anything changes.
    """
    name = wanted.name
    settings = daemon.settings.recall_all()
    if settings.get_explicit("owner") and settings.parse("overlay-net").version == 4:
        node = Name(daemon.settings.recall("node-name") or "NODE")
        raise CommandError(
            "this mesh has an owner, so its guests belong in the mesh file; on the owner's computer, run: "
            f"wesher-owner guest add {name.lower().replace('@', '-')} --via {node.argument}"
        )

    with guest_link.lock_file() as old_text:
        guest_link.require_unclaimed(old_text)
        guest_link.require_programs()
        guests = read_guests(old_text)
        if any(guest.name == name for guest in guests):
            raise CommandError(
                f"guest {name} already exists; for a new key, first run: sudo wesher guest remove {name}"
            )

        host = wanted.host or _find_public_host(daemon)
        mesh_networks = _list_mesh_networks(daemon)
        reach = wanted.reach or mesh_networks

        # The first guest sets up the link that all of them share. A dormant file only keeps the key of a former one.
        text = old_text
        if not text or guest_link.is_dormant(text):
            net = _choose_net(wanted.net, reach[0].version, mesh_networks)
            text = guest_link.make_initial_text(net, _require_free_port(wanted.port or _DEFAULT_PORT))
        link = read_link(text)
        _check_fit(wanted, reach, link, daemon.interface)

        address = choose_address(link, guests, secrets.choice)
        if address is None:
            raise CommandError(f"{link.address.network} has no free address left; remove another guest first")
        private_key = guest_link.generate_private_key()
        guest = Guest(
            name=name,
            public_key=guest_link.derive_public_key(private_key),
            address=address,
            reach=reach,
            names=daemon.interface if wanted.has_names or wanted.has_exit else "",
            has_exit=wanted.has_exit,
            excepted=guest_link.list_outer_addresses(daemon, host) if wanted.has_exit else (),
        )

        port = wanted.port or link.port
        configuration = AppSettings(
            private_key=private_key,
            address=address,
            peer_key=guest_link.derive_public_key(link.private_key),
            endpoint=f"{host}:{port}",
            reach=reach,
            name_server=link.address.ip if guest.names else None,
            has_exit=guest.has_exit,
        ).format()
        picture = draw(configuration)
        unrouted_warnings = list(_warn_of_unrouted(wanted.reach, mesh_networks))

        new_text = add_guest(text, guest)
        try:
            warnings = guest_link.serve(old_text, new_text)
            if guest.names:
                guest_link.await_name_server(link.address.ip, ", so nothing was changed")
            hints = [*_list_next_steps(guest, link, port), *_describe_rights(guest, mesh_networks)]
        except UserError:
            guest_link.roll_back(old_text, new_text)  # nobody would ever see the private key
            raise
    return Added(configuration, picture, link.port, hints, [*warnings, *unrouted_warnings])


def remove(name: str) -> list[str]:
    """Cut a guest off, and return any warnings. Raises UserError or ValueError if there is none, or that fails."""
    with guest_link.lock_file() as text:
        leaving = [guest for guest in read_guests(text) if guest.name == name]
        if not leaving:
            raise CommandError(f"there is no guest {escape_name(name)}; see: sudo wesher guest list")
        warnings = list(guest_link.cut_off(text, {guest.public_key for guest in leaving}))

    if any(guest.is_from_file for guest in leaving):
        warnings.append(
            f"{name} is in the mesh file, so the next `wesher-owner apply` lets it back in; to prevent that, run on "
            f"the owner's computer: wesher-owner revoke {name}"
        )
    return warnings


def _find_public_host(daemon: Daemon) -> str:
    """Return the address that this node advertises, in brackets if it is IPv6. Raises CommandError if a phone can't
    reach it."""
    node = daemon.get(NodeStatus).node
    address = node.gossip_addr.ip
    if node.hidden or is_private(address):
        unreachable = node.local_addr if node.hidden and node.local_addr else address
        raise CommandError(f"phones cannot reach {unreachable}; run this on a public node, or pass --endpoint")
    return f"[{address}]" if address.version == 6 else str(address)


def _list_mesh_networks(daemon: Daemon) -> tuple[Network, ...]:
    """Return the overlay net, followed by the subnets that this node advertises or accepts."""
    settings = daemon.settings
    overlay_net = settings.get("overlay-net", daemon.get(InvitationData).overlay_net)

    subnets: list[Network] = []
    for overlay in read_overlays():
        if overlay.interface == daemon.interface:
            subnets += overlay.subnets
    subnets += settings.recall_all().list_subnets("accept-routes")

    outside_subnets = [subnet for subnet in dict.fromkeys(subnets) if subnet.network_address not in overlay_net]
    return (overlay_net, *outside_subnets)


def _choose_net(wanted: Network | None, version: int, networks: Sequence[Network]) -> Network:
    """Return a network for the guests that overlaps no local route and none of `networks`: the `wanted` one, or
    without that, the first free default. Raises CommandError if it is taken, or all defaults are."""
    taken = [*networks, *guest_link.list_routed_networks(version)]
    defaults = [ip_network(text) for text in _DEFAULT_NETS[version]]
    candidates = defaults if wanted is None else [wanted]

    for net in candidates:
        if not any(net.overlaps(other) for other in taken):
            return net
    raise CommandError(f"this host or the mesh already uses {candidates[0]}; choose another network with --net")


def _require_free_port(port: int) -> int:
    try:
        check_port(port)
    except OSError as error:
        raise CommandError(
            f"UDP port {port} cannot be used for guests: {error.strerror}; choose another with --endpoint HOST:PORT"
        ) from None
    return port


def _check_fit(wanted: NewGuest, reach: Sequence[Network], link: GuestsLink, interface: str) -> None:
    """Raise CommandError if one of the user's options doesn't fit the link, or this node."""
    link_net = link.address.network
    if wanted.net is not None and wanted.net != link_net:
        raise CommandError(f"the guests already have addresses from {link_net}; leave out --net")
    for network in reach:
        if network.version != link_net.version:
            raise CommandError(
                f"guests with an address from {link_net} cannot reach {network}; "
                f"pass IPv{link_net.version} networks to --reach"
            )

    if wanted.has_exit and link_net.version != 4:
        raise CommandError("--exit needs guests with IPv4 addresses, but these have IPv6 ones; leave it out")
    if wanted.has_names and not wanted.has_exit and find_helper(interface) and not list_hosts_files(interface):
        raise CommandError(
            "--names serves the names in the hosts file, but this node writes none; turn off --no-etc-hosts"
        )


def _list_next_steps(guest: Guest, link: GuestsLink, port: int) -> Iterator[str]:
    """Yield the hints that follow a new guest's configuration. `port` is the one that the guest connects to."""
    if port == link.port:
        yield f"Open UDP port {link.port} on this host."
    else:
        yield f"Open UDP port {link.port} on this host, and have the router forward its port {port} to it."

    if guest.names:
        yield f"The guest knows each node as NAME.{DOMAIN}, and asks this node for all other names too."
    if guest.has_exit:
        web_ports = " and ".join(map(str, WEB_PORTS))
        yield (
            f"At this node's own public address, the guest reaches only ports {web_ports}, "
            "because a node can't see which ports its cloud's firewall keeps closed."
        )

    if not has_systemd():
        yield f"This host has no systemd, so run this after each boot: {guest_link.describe_manual_start()}"
    yield f"To remove this guest: sudo wesher guest remove {guest.name}"


def _describe_rights(guest: Guest, mesh_networks: Sequence[Network]) -> Iterator[str]:
    """Yield what access rules mean for a new guest, on this node and on the others. The first of `mesh_networks` is the
    overlay net."""
    local_subnets: list[Network] = []
    for overlay in read_forwarding(None, None).overlays:
        local_subnets += overlay.subnets
        if overlay.access_rules:
            yield _describe_local_rights(guest, Policy(tuple(overlay.access_rules)))

    remote_networks = [network for network in mesh_networks if network not in local_subnets]
    if any(_overlaps_any(network, remote_networks) for network in guest.reach):
        rights = f"Other nodes take {guest.name} for this node, so it reaches every port that they open to this node."
        if mesh_networks[0] in guest.reach:
            rights += " To limit that, remove it and add it again with --reach ADDRESS,..."
        yield rights


def _describe_local_rights(guest: Guest, policy: Policy) -> str:
    """Return which of this node's access rules name the guest, or how to add one."""
    rules = ",".join(map(str, policy.list_grants(FromGuest(guest.name))))
    if rules:
        return f"On this node, {guest.name} may reach what these access rules allow: {rules}"
    return (
        f"None of this node's access rules names {guest.name}, so it reaches no port on this node or in its "
        f"subnets. To open one, add a rule to your mesh file or, if you have none, run: "
        f"sudo wesher set allow+={Name(guest.name).argument}:PORT"
    )


def _warn_of_unrouted(reach: Sequence[Network], mesh_networks: Sequence[Network]) -> Iterator[str]:
    """Yield a warning for each private network in `reach` that is outside the mesh, and has no route of its own."""
    outside_mesh = [network for network in reach if network.is_private and not _overlaps_any(network, mesh_networks)]
    for network, out_interfaces in read_out_interfaces(outside_mesh, ()).items():
        if not out_interfaces:
            yield (
                f"only this host's default route leads to {network}; if it is behind another node, accept that subnet "
                "route here (/usr/share/doc/wesher/docs/reference/forwarding.md#without-a-mesh-file)"
            )


def _overlaps_any(network: Network, networks: Sequence[Network]) -> bool:
    return any(map(network.overlaps, networks))
