"""`wesher guest` connects phones and laptops that run the official WireGuard app (admin/guests/manual.py).

Each command imports its own code, because the name server would keep all of it in memory, and a Tab would wait for it.
"""

from __future__ import annotations

import json
import re
import sys
from typing import Final

import click

from privhelper.bounds import Network
from wesher.admin.control.daemon import Daemon
from wesher.admin.guests.listing import list_guests
from wesher.cli.options import complete_guest, pass_daemon
from wesher.cli.tables import tabulate_guests
from wesher.cli.terminal import say, show, show_table
from wesher.common.config.options import parse_port, parse_subnet
from wesher.common.host.files import find_output_file
from wesher.common.output import messages
from wesher.common.output.guest_app import (
    FILE_NAME_RULE,
    draw_qr_code_for_terminal,
    is_importable,
    suggest_file_name,
)
from wesher.common.output.messages import CommandError
from wesher.common.output.secret import make_output_private
from wesher.common.wording.text import escape_name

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
    from wesher.admin.diagnosis.host.firewall import find_closed_guest_port
    from wesher.admin.guests import manual

    make_output_private()
    host, port = endpoint or ("", _NO_PORT)
    wanted = manual.NewGuest(name=name, host=host, port=port, reach=reach, net=net, has_names=names, has_exit=has_exit)
    try:
        added = manual.add(wanted, daemon, draw_qr_code_for_terminal if sys.stdout.isatty() else lambda _: "")
    except ValueError as error:
        raise CommandError(str(error)) from None

    click.echo(f"{added.configuration}{added.picture}")
    if added.picture:
        say("Scan this with the WireGuard app. It is shown only once.")
    output = find_output_file()
    if output and not is_importable(output):
        say(f"Rename the file to {suggest_file_name(name)}, because some apps only import {FILE_NAME_RULE}.")
    say("\n".join(added.hints))
    for warning in (*added.warnings, *find_closed_guest_port(added.listen_port)):
        messages.warn(warning)


@guest.command("list")
@click.option("--json", "as_json", is_flag=True, help="Print the guests as JSON.")
def guest_list(*, as_json: bool) -> None:
    """List this node's guests and their last handshakes."""
    from wesher.admin.guests import link as guest_link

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
    from wesher.admin.guests import manual

    try:
        warnings = manual.remove(name)
    except ValueError as error:
        raise CommandError(str(error)) from None
    show(f"{name} no longer has access")
    for warning in warnings:
        messages.warn(warning)


@guest.command("serve-names", hidden=True)
def guest_serve_names() -> None:
    """Answer the guests' DNS queries. `wesher gateway` starts this when a guest has names."""
    from wesher.admin.guests.name_server import serve_names

    serve_names()
