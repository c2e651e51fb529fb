"""`wesher guest` connects phones and laptops that run the official WireGuard app.

To the mesh, a guest's traffic comes from the node that serves it. Neither the daemon nor the other nodes know about
guests, so these commands only ask the daemon for its addresses. The guests of a mesh file are different; see
admin/rpc/guests.py.
"""

from __future__ import annotations

import json
import re
import secrets
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Final, TypeVar

import click

from privhelper.addressing import Address, Network
from privhelper.options import AccessRule
from wesher.admin.control.daemon import Daemon
from wesher.admin.diagnosis.host.firewall import find_closed_guest_port
from wesher.admin.guests import link as guest_link
from wesher.admin.guests.listing import list_guests
from wesher.cli.options import complete_guest, pass_daemon
from wesher.cli.tables import tabulate_guests
from wesher.cli.terminal import say, show, show_table
from wesher.common.config.guests import DOMAIN
from wesher.common.config.options import describe_value, parse_overlay_net, parse_port, parse_subnet
from wesher.common.host.files import find_output_file
from wesher.common.output import messages
from wesher.common.output.guest_app import (
    FILE_NAME_RULE,
    AppSettings,
    draw_qr_code_for_terminal,
    is_importable,
    suggest_file_name,
)
from wesher.common.output.messages import CommandError
from wesher.common.output.secret import make_output_private
from wesher.common.service.running_helper import find_helper, list_hosts_files
from wesher.common.service.systemd import has_systemd
from wesher.common.wording.advice import adapt_commands
from wesher.common.wording.text import Name, escape_name
from wesher.gateway.exits import read_exits
from wesher.gateway.guests import (
    Guest,
    GuestsLink,
    add_guest,
    choose_address,
    read_claim,
    read_guests,
    read_link,
    remove_guest,
    select_rules,
)
from wesher.gateway.rules import WEB_PORTS
from wesher.gateway.settings import read_forwarding
from wesher.launcher.wireguard.link import check_port

_T = TypeVar("_T")

_DEFAULT_PORT: Final = 51821
_NO_PORT: Final = 0  # the user has passed none with --endpoint

_MIN_ADDRESSES: Final = 4  # the first and last are unused, and one is this node's

_NAME: Final = re.compile(r"[0-9A-Za-z_][0-9A-Za-z._@-]{0,31}")
_ENDPOINT: Final = re.compile(r"(\[[0-9A-Fa-f:.]+\]|[0-9A-Za-z][0-9A-Za-z.-]*)(?::([0-9]+))?")


def _validate_guest_name(_ctx: click.Context, _param: click.Parameter, text: str) -> str:
    if _NAME.fullmatch(text) is None:
        raise click.BadParameter(
            f"{escape_name(text)} is not a valid guest name; use up to 32 letters, digits and . _ @ -"
        )
    return text


def _parse_endpoint(_ctx: click.Context, _param: click.Parameter, text: str | None) -> tuple[str, int] | None:
    """Return the host and the port, or _NO_PORT if it is left out. Raises BadParameter if either is invalid."""
    if text is None:
        return None
    match = _ENDPOINT.fullmatch(text)
    if match is None:
        raise click.BadParameter(
            f"{text!r} is not a valid endpoint; use HOST or HOST:PORT, with an IPv6 address in brackets"
        )

    host, port_text = match.groups()
    if not port_text:
        return host, _NO_PORT
    try:
        return host, parse_port(port_text)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def _parse_networks(_ctx: click.Context, _param: click.Parameter, text: str | None) -> tuple[Network, ...]:
    if text is None:
        return ()
    try:
        return tuple(parse_subnet(part.strip()) for part in text.split(","))
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def _parse_guest_address_pool(ctx: click.Context, param: click.Parameter, text: str | None) -> Network | None:
    if text is None:
        return None
    networks = _parse_networks(ctx, param, text)
    if len(networks) > 1 or networks[0].num_addresses < _MIN_ADDRESSES:
        raise click.BadParameter("pass a single network with room for several guests, such as 192.168.201.0/24")
    return networks[0]


@click.group()
def guest() -> None:
    """Guests connect through this node. These commands need root."""


@guest.command("add")
@click.argument("name", callback=_validate_guest_name)
@click.option(
    "--endpoint",
    metavar="HOST[:PORT]",
    callback=_parse_endpoint,
    help="Where the guest reaches this node over UDP. Default: the node's advertised address, port 51821.",
)
@click.option(
    "--reach",
    metavar="NET,...",
    callback=_parse_networks,
    help="Restrict the guest to these networks and addresses. Default: the overlay net, and the subnets in "
    "--routes and --accept-routes.",
)
@click.option(
    "--net",
    metavar="NET",
    callback=_parse_guest_address_pool,
    help="Assign guest addresses from this otherwise unused network. The first guest sets it for all.",
)
@click.option("--names", is_flag=True, help="Answer the guest's DNS queries, so that it knows the nodes as NAME.mesh.")
@click.option(
    "--exit", "has_exit", is_flag=True, help="Route the guest's Internet traffic through this node. Implies --names."
)
@pass_daemon
def guest_add(
    *,
    name: str,
    endpoint: tuple[str, int] | None,
    reach: tuple[Network, ...],
    net: Network | None,
    names: bool,
    has_exit: bool,
    daemon: Daemon,
) -> None:
    """Add a guest, and print the configuration for its app.

    On a terminal, it is also shown as a QR code. It contains the guest's private key, which is stored nowhere else. For
    a laptop, redirect it to a file: `sudo wesher guest add laptop > laptop.conf`.

    In an IPv4 mesh with an owner, use `wesher-owner guest add` instead.
    """
    make_output_private()
    _refuse_if_owned(name, daemon)
    with guest_link.lock_file() as old_text:
        guest_link.require_unclaimed(old_text)
        guest_link.require_programs()
        guests = _parse_file(read_guests, old_text)
        _require_unused_name(name, guests)

        if endpoint is None:
            host = guest_link.find_public_host(daemon)
            wanted_port = _NO_PORT
        else:
            host, wanted_port = endpoint

        mesh_networks = guest_link.list_mesh_networks(daemon)
        unrouted = _find_unrouted(reach, mesh_networks)
        guest_reach = reach or mesh_networks  # without --reach, the guest reaches the whole mesh

        # The link is the WireGuard interface that all guests share.
        text_with_link = _add_link_if_first_guest(old_text, net, guest_reach, mesh_networks, wanted_port)
        link = _parse_file(read_link, text_with_link)
        guest_link.check_networks(link, net, guest_reach)
        _check_exit_and_names(link, daemon.interface, has_exit=has_exit, has_names=names)

        address = _choose_free_address(link, guests)
        private_key = guest_link.generate_private_key()
        public_key = guest_link.derive_public_key(private_key)
        plain_guest = Guest(name, public_key, address, guest_reach)
        new_guest = _grant_names_and_exit(plain_guest, daemon, host, has_names=names, has_exit=has_exit)

        port = link.port if wanted_port == _NO_PORT else wanted_port
        settings = _format_app_settings(new_guest, private_key, link, f"{host}:{port}")
        picture = draw_qr_code_for_terminal(settings) if sys.stdout.isatty() else ""

        new_text = add_guest(text_with_link, new_guest)
        guest_link.replace_file_and_apply(old_text, new_text)
        if new_guest.names:
            _await_name_server_or_roll_back(link, old_text, new_text, is_first_guest=not guests)

    click.echo(f"{settings}{picture}")
    next_steps = _list_next_steps(new_guest, link, port, has_picture=bool(picture))
    say("\n".join([*next_steps, *_describe_rights(new_guest, mesh_networks)]))
    _warn_of_obstacles(link, unrouted)


def _refuse_if_owned(name: str, daemon: Daemon) -> None:
    """Raise CommandError in an IPv4 mesh with an owner, whose guests belong in the mesh file."""
    settings = daemon.settings
    if settings.get_text("owner") and parse_overlay_net(settings.get_text("overlay-net")).version == 4:
        node = Name(settings.recall("node-name") or "NODE")
        name_in_file = name.lower().replace("@", "-")
        raise CommandError(
            "this mesh has an owner, so its guests belong in the mesh file; on the owner's computer, run: "
            f"wesher-owner guest add {name_in_file} --via {node.argument}"
        )


def _require_unused_name(name: str, guests: Sequence[Guest]) -> None:
    if any(guest.name == name for guest in guests):
        raise CommandError(f"guest {name} already exists; for a new key, first run: sudo wesher guest remove {name}")


def _add_link_if_first_guest(
    text: str, wanted_net: Network | None, reach: Sequence[Network], mesh_networks: Sequence[Network], wanted_port: int
) -> str:
    """Return the `text` of the guests' file or, for the first guest, a new text that sets up the link.

    A dormant file, which merely keeps the key of a link that is no longer used, counts as empty.
    """
    is_first_guest = guest_link.is_dormant(text) or not text
    if is_first_guest:
        return _make_link_text(wanted_net, reach[0].version, mesh_networks, wanted_port or _DEFAULT_PORT)
    return text


def _make_link_text(wanted_net: Network | None, ip_version: int, mesh_networks: Sequence[Network], port: int) -> str:
    """Return a new guests' file, with a link but no guests. Raises CommandError if its network or port is taken."""
    net = guest_link.choose_net(wanted_net, ip_version, mesh_networks)
    _require_free_udp_port(port)
    return guest_link.make_initial_text(net, port)


def _check_exit_and_names(link: GuestsLink, interface: str, *, has_exit: bool, has_names: bool) -> None:
    """Raise CommandError if the user has passed --exit or --names, and this node can't offer that."""
    if has_exit and link.address.version != 4:
        raise CommandError("--exit needs guests with IPv4 addresses, but these have IPv6 ones; leave it out")
    if has_names and not has_exit:
        _require_hosts_file(interface)


def _choose_free_address(link: GuestsLink, guests: Sequence[Guest]) -> Address:
    address = choose_address(link, guests, secrets.choice)
    if address is None:
        raise CommandError(f"{link.address.network} has no free address left; remove another guest first")
    return address


def _grant_names_and_exit(guest: Guest, daemon: Daemon, public_host: str, *, has_names: bool, has_exit: bool) -> Guest:
    """Return the `guest` with the rights that --names and --exit give it. --exit implies --names."""
    if has_names or has_exit:
        guest = guest._replace(names=daemon.interface)  # the guest may look up the nodes of this interface's mesh
    if has_exit:
        outer_addresses = guest_link.list_outer_addresses(daemon, public_host)  # those that NAT maps to this host
        guest = guest._replace(has_exit=True, excepted=outer_addresses)
    return guest


def _format_app_settings(guest: Guest, private_key: str, link: GuestsLink, endpoint: str) -> str:
    """Return the configuration for the guest's WireGuard app."""
    settings = AppSettings(
        private_key=private_key,
        address=guest.address,
        peer_key=guest_link.derive_public_key(link.private_key),
        endpoint=endpoint,
        reach=guest.reach,
        name_server=link.address.ip if guest.names else None,
        has_exit=guest.has_exit,
    )
    return settings.format()


def _await_name_server_or_roll_back(link: GuestsLink, old_text: str, new_text: str, *, is_first_guest: bool) -> None:
    """Wait until the guests' name server answers. If it doesn't, remove the new guest again, and raise UserError."""
    text_to_restore = "" if is_first_guest else old_text  # restoring an empty file removes the link too
    guest_link.await_name_server(link.address.ip, before=text_to_restore, after=new_text)


def _warn_of_obstacles(link: GuestsLink, unrouted: Sequence[Network]) -> None:
    """Warn if the host's firewall closes the guests' port, and about each network that has no route of its own."""
    for problem in find_closed_guest_port(link.port):
        messages.warn(problem)
    for network in unrouted:
        messages.warn(
            f"only this host's default route leads to {network}; if it is behind another node, accept that subnet "
            "route here (/usr/share/doc/wesher/docs/guides/subnets.md)"
        )


def _describe_rights(guest: Guest, mesh_networks: Sequence[Network]) -> Iterator[str]:
    """Yield what access rules mean for a new guest, on this node and on the others. The first of `mesh_networks` is the
    overlay net."""
    local_subnets: list[Network] = []
    for overlay in read_forwarding(None, None).overlays:
        local_subnets += overlay.subnets
        if overlay.access_rules:
            yield _describe_local_rights(guest, overlay.access_rules)

    remote_networks = [network for network in mesh_networks if network not in local_subnets]
    if any(_overlaps_any(network, remote_networks) for network in guest.reach):
        rights = f"Other nodes take {guest.name} for this node, so it reaches every port that they open to this node."
        if mesh_networks[0] in guest.reach:
            rights += " To limit that, remove it and add it again with --reach ADDRESS,..."
        yield rights


def _describe_local_rights(guest: Guest, rules: Sequence[AccessRule]) -> str:
    """Return which of this node's access `rules` name the guest, or how to add one."""
    guest_rules = tuple(select_rules(guest, rules))
    if guest_rules:
        return f"On this node, {guest.name} may reach what these access rules allow: {describe_value(guest_rules)}"
    return adapt_commands(
        f"None of this node's access rules names {guest.name}, so it reaches no port on this node or in its "
        f"subnets. To open one, add a rule to your mesh file or, if you have none, run: "
        f"sudo wesher set allow+={Name(guest.name).argument}:PORT"
    )


def _find_unrouted(reach: Sequence[Network], mesh_networks: Sequence[Network]) -> list[Network]:
    """Return the private networks in `reach` that are outside the mesh, and for which this host has no route other than
    its default route."""
    outside_mesh = [network for network in reach if network.is_private and not _overlaps_any(network, mesh_networks)]
    exits_by_network = read_exits(outside_mesh, ())
    return [network for network, exits in exits_by_network.items() if not exits]


def _overlaps_any(network: Network, networks: Sequence[Network]) -> bool:
    return any(map(network.overlaps, networks))


def _parse_file(parse: Callable[[str], _T], text: str) -> _T:
    """Apply `parse` to the guests' file, and turn its ValueError into a CommandError."""
    try:
        return parse(text)
    except ValueError as error:
        raise CommandError(str(error)) from None


def _require_hosts_file(interface: str) -> None:
    if find_helper(interface) is not None and not list_hosts_files(interface):
        raise CommandError(
            "--names serves the names in the hosts file, but this node writes none; turn off --no-etc-hosts"
        )


def _require_free_udp_port(port: int) -> None:
    try:
        check_port(port)
    except OSError as error:
        raise CommandError(
            f"UDP port {port} cannot be used for guests: {error.strerror}; choose another with --endpoint HOST:PORT"
        ) from None


def _list_next_steps(guest: Guest, link: GuestsLink, port: int, *, has_picture: bool) -> Iterator[str]:
    """Yield the hints that follow a new guest's configuration. `port` is the one that the guest connects to."""
    if has_picture:
        yield "Scan this with the WireGuard app. It is shown only once."
    output = find_output_file()
    if output and not is_importable(output):
        yield f"Rename the file to {suggest_file_name(guest.name)}, because some apps only import {FILE_NAME_RULE}."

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
    yield adapt_commands(f"To remove this guest: sudo wesher guest remove {guest.name}")


@guest.command("list")
@click.option("--json", "as_json", is_flag=True, help="Print the guests as JSON.")
def guest_list(*, as_json: bool) -> None:
    """List this node's guests and their last handshakes."""
    with guest_link.lock_file() as text:
        guests, problem = list_guests(text)

    if as_json:
        click.echo(json.dumps({"guests": [guest.to_json() for guest in guests or ()]}, indent=2))
    elif not guests:
        show("this node has no guests")
    else:
        show_table(tabulate_guests(guests))
        if problem:
            messages.warn(problem)


@guest.command("remove")
@click.argument("name", shell_complete=complete_guest)
def guest_remove(name: str) -> None:
    """Remove a guest, cutting off its access at once.

    Removing the last one also removes the guests' interface, unless the mesh file manages it. A guest from the mesh
    file comes back with the next `wesher-owner apply`, unless you remove it there too.
    """
    with guest_link.lock_file() as text:
        guests = _parse_file(read_guests, text)
        leaving = [guest for guest in guests if guest.name == name]
        if not leaving:
            raise CommandError(f"there is no guest {escape_name(name)}; see: sudo wesher guest list")

        if read_claim(text):  # a mesh file manages the guests' interface, so that stays
            guest_link.disconnect([guest.public_key for guest in leaving])
            guest_link.save_file(remove_guest(text, name))
            guest_link.follow_removal()
        elif leaving == guests:  # no guest remains
            guest_link.tear_down()
        else:
            guest_link.replace_file_and_apply(text, remove_guest(text, name))

    show(f"{name} no longer has access")
    if any(guest.is_from_file for guest in leaving):
        messages.warn(
            f"{name} is in the mesh file, so the next `wesher-owner apply` lets it back in; to prevent that, run on "
            f"the owner's computer: wesher-owner revoke {name}"
        )


@guest.command("serve-names", hidden=True)
def guest_serve_names() -> None:
    """Answer the guests' DNS queries. `wesher gateway` starts this when a guest has names."""
    from wesher.gateway.names.server import serve  # noqa: PLC0415 - only this command needs it

    serve()
