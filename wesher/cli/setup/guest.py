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
from typing import Any, Final, TypeVar

import click

from privhelper.addressing import Network
from wesher.admin import guest_link
from wesher.admin.control.daemon import Daemon
from wesher.admin.diagnosis.host.firewall import find_closed_guest_port
from wesher.cli.options import complete_guest, pass_daemon
from wesher.cli.terminal import say, show, show_table
from wesher.common.config.expiry import format_expiry, has_expired
from wesher.common.config.guests import DOMAIN
from wesher.common.config.options import describe_value, parse_overlay_net, parse_port, parse_subnet
from wesher.common.host import clock
from wesher.common.host.files import find_output_file, is_output_exposed
from wesher.common.output import messages
from wesher.common.output.guest_app import (
    FILE_NAME_RULE,
    AppSettings,
    draw_qr_code_for_terminal,
    is_importable,
    suggest_file_name,
)
from wesher.common.output.messages import CommandError
from wesher.common.service.running_helper import find_helper, list_hosts_files
from wesher.common.service.systemd import has_systemd
from wesher.common.wording.advice import adapt_commands
from wesher.common.wording.text import Name, escape_name, format_duration
from wesher.gateway.exits import read_exits
from wesher.gateway.guests import (
    Guest,
    GuestsLink,
    add_guest,
    choose_address,
    describe_reach,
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
    """Return the host and the port, which is 0 if it is left out."""
    if text is None:
        return None
    found = _ENDPOINT.fullmatch(text)
    if found is None:
        raise click.BadParameter(
            f"{text!r} is not a valid endpoint; use HOST or HOST:PORT, with an IPv6 address in brackets"
        )
    try:
        return found[1], parse_port(found[2]) if found[2] else 0
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def _parse_networks(_ctx: click.Context, _param: click.Parameter, text: str | None) -> tuple[Network, ...]:
    try:
        return () if text is None else tuple(parse_subnet(part.strip()) for part in text.split(","))
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def _parse_guest_address_pool(ctx: click.Context, param: click.Parameter, text: str | None) -> Network | None:
    if text is None:
        return None
    (net, *others) = _parse_networks(ctx, param, text)
    if others or net.num_addresses < _MIN_ADDRESSES:
        raise click.BadParameter("pass a single network with room for several guests, such as 192.168.201.0/24")
    return net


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
    _refuse_if_owned(name, daemon)
    with guest_link.lock_file() as before:
        guest_link.require_unclaimed(before)
        guest_link.require_programs()
        guests = _parse_file(read_guests, before)
        if any(one.name == name for one in guests):
            raise CommandError(
                f"guest {name} already exists; for a new key, first run: sudo wesher guest remove {name}"
            )
        host, port = endpoint or (guest_link.find_public_host(daemon), 0)
        networks = guest_link.list_mesh_networks(daemon)
        unrouted = _find_unrouted(reach, networks)
        reach = reach or networks
        text = "" if guest_link.is_dormant(before) else before
        if not text:
            first_net = guest_link.choose_net(net, reach[0].version, networks)
            _require_free_udp_port(port or _DEFAULT_PORT)
            text = guest_link.make_initial_text(first_net, port or _DEFAULT_PORT)
        link = _parse_file(read_link, text)
        guest_link.check_networks(link, net, reach)
        if has_exit and link.address.version != 4:
            raise CommandError("--exit needs guests with IPv4 addresses, but these have IPv6 ones; leave it out")
        if names and not has_exit:
            _require_hosts_file(daemon.interface)
        address = choose_address(link, guests, secrets.choice)
        if address is None:
            raise CommandError(f"{link.address.network} has no free address left; remove another guest first")
        private_key = guest_link.generate_private_key()
        new = Guest(name, guest_link.derive_public_key(private_key), address, reach)
        if names or has_exit:
            new = new._replace(names=daemon.interface)
        if has_exit:
            new = new._replace(has_exit=True, excepted=guest_link.list_outer_addresses(daemon, host))
        port = port or link.port
        link_key = guest_link.derive_public_key(link.private_key)
        name_server = link.address.ip if new.names else None
        settings = AppSettings(private_key, address, link_key, f"{host}:{port}", reach, name_server, has_exit).format()
        picture = draw_qr_code_for_terminal(settings) if sys.stdout.isatty() else ""
        after = add_guest(text, new)
        guest_link.replace_file_and_apply(before, after)
        if new.names:
            guest_link.await_name_server(link.address.ip, before if guests else "", after)
    click.echo(f"{settings}{picture}")
    hints = (*_list_next_steps(new, link, port, has_picture=bool(picture)), *_describe_rights(new, networks))
    say("\n".join(hints))
    for problem in find_closed_guest_port(link.port):
        messages.warn(problem)
    for network in unrouted:
        messages.warn(
            f"only this host's default route leads to {network}; if it is behind another node, accept that subnet "
            "route here (docs/guides/subnets.md)"
        )


def _refuse_if_owned(name: str, daemon: Daemon) -> None:
    settings = daemon.settings
    if settings.get_text("owner") and parse_overlay_net(settings.get_text("overlay-net")).version == 4:
        node = Name(settings.recall("node-name") or "NODE")
        raise CommandError(
            "this mesh has an owner, so its guests belong in the mesh file; on the owner's computer, run: "
            f"wesher-owner guest add {name.lower().replace('@', '-')} --via {node.argument}"
        )


def _describe_rights(new: Guest, mesh_networks: Sequence[Network]) -> Iterator[str]:
    """Yield what access rules mean for a new guest, on this node and on the others."""
    overlays = read_forwarding(None, None).overlays
    for rules in filter(None, (one.access_rules for one in overlays)):
        if own := select_rules(new, rules):
            yield f"On this node, {new.name} may reach what these access rules allow: {describe_value(tuple(own))}"
        else:
            yield adapt_commands(
                f"None of this node's access rules names {new.name}, so it reaches no port on this node or in its "
                f"subnets. To open one, add a rule to your mesh file or, if you have none, run: "
                f"sudo wesher set allow+={Name(new.name).argument}:PORT"
            )
    served = [subnet for one in overlays for subnet in one.subnets]
    remote = [network for network in mesh_networks if network not in served]
    if any(one.overlaps(network) for one in new.reach for network in remote):
        rights = f"Other nodes take {new.name} for this node, so it reaches every port that they open to this node."
        is_limited = mesh_networks[0] not in new.reach
        yield rights if is_limited else f"{rights} To limit that, remove it and add it again with --reach ADDRESS,..."


def _find_unrouted(reach: Sequence[Network], mesh_networks: Sequence[Network]) -> list[Network]:
    """Return the private networks in `reach` that neither the mesh nor a route of this host leads to."""
    private = [one for one in reach if one.is_private and not any(map(one.overlaps, mesh_networks))]
    return [network for network, exits in read_exits(private, ()).items() if not exits]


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


def _list_next_steps(new: Guest, link: GuestsLink, port: int, *, has_picture: bool) -> Iterator[str]:
    """Yield the hints that follow a new guest's configuration. `port` is the one that the guest connects to."""
    if has_picture:
        yield "Scan this with the WireGuard app. It is shown only once."
    elif is_output_exposed():
        yield "Other users can read this file, which contains the guest's private key. Run `chmod 600` on it."
    output = find_output_file()
    if output and not is_importable(output):
        yield f"Rename the file to {suggest_file_name(new.name)}, because some apps only import {FILE_NAME_RULE}."
    yield f"Open UDP port {link.port} on this host" + (
        "." if port == link.port else f", and have the router forward its port {port} to it."
    )
    if new.names:
        yield f"The guest knows each node as NAME.{DOMAIN}, and asks this node for all other names too."
    if new.has_exit:
        yield (
            f"At this node's own public address, the exit leads only to ports {' and '.join(map(str, WEB_PORTS))}, "
            "because a node can't see which ports its cloud's firewall keeps closed."
        )
    if not has_systemd():
        yield f"This host has no systemd, so run this after each boot: {guest_link.describe_manual_start()}"
    yield adapt_commands(f"To remove this guest: sudo wesher guest remove {new.name}")


@guest.command("list")
@click.option("--json", "as_json", is_flag=True, help="Print the guests as JSON.")
def guest_list(as_json: bool) -> None:
    """List this node's guests and their last handshakes."""
    with guest_link.lock_file() as text:
        guests = _parse_file(read_guests, text)
    if as_json:
        click.echo(json.dumps({"guests": describe_guests(guests)}, indent=2))
        return
    if guests:
        show_table(tabulate_guests(guests))
    else:
        show("this node has no guests")
    if guests and not guest_link.is_up():
        messages.warn(guest_link.describe_link_down())


def describe_guests(guests: Sequence[Guest]) -> list[dict[str, Any]]:
    """Return the guests with the state of their tunnels, for JSON. Raises CommandError."""
    tunnels = guest_link.read_tunnels()
    return [
        {
            "name": one.name,
            "address": str(one.address),
            "reach": list(map(str, one.reach)),
            "names": bool(one.names),
            "exit": one.has_exit,
            "expires": None if one.expires_at is None else format_expiry(one.expires_at),
            "expired": has_expired(one.expires_at, clock.wall()),
            "public_key": one.public_key,
            **tunnels.get(one.public_key, guest_link.GuestTunnel(None, None))._asdict(),
        }
        for one in guests
    ]


def tabulate_guests(guests: Sequence[Guest]) -> list[tuple[str, ...]]:
    """Return the rows of the guests' table, whose first column has this heading. Raises CommandError."""
    rows: list[tuple[str, ...]] = [("GUEST", "ADDRESS", "HANDSHAKE", "ENDPOINT", "MAY REACH")]
    for one, entry in zip(guests, describe_guests(guests), strict=True):
        seen = entry["last_handshake_s"]
        age = "-" if seen is None else f"{format_duration(seen)} ago"
        name = f"{one.name} (expired)" if entry["expired"] else one.name
        rows.append((name, entry["address"], age, entry["endpoint"] or "-", describe_reach(one, clock.wall()) or "-"))
    return rows


@guest.command("remove")
@click.argument("name", shell_complete=complete_guest)
def guest_remove(name: str) -> None:
    """Remove a guest, cutting off its access at once.

    Removing the last one also removes the guests' interface. A guest from the mesh file comes back with the next
    `wesher-owner apply`, unless you remove it there too.
    """
    with guest_link.lock_file() as text:
        guests = _parse_file(read_guests, text)
        if not (named := [one for one in guests if one.name == name]):
            raise CommandError(f"there is no guest {escape_name(name)}; see: sudo wesher guest list")
        if read_claim(text):
            guest_link.disconnect([one.public_key for one in named])
            guest_link.save_file(remove_guest(text, name))
            guest_link.follow_removal()
        elif named == guests:
            guest_link.tear_down()
        else:
            guest_link.replace_file_and_apply(text, remove_guest(text, name))
    show(f"{name} no longer has access")
    if any(one.is_from_file for one in named):
        messages.warn(
            f"{name} is in the mesh file, so the next `wesher-owner apply` lets it back in; to prevent that, run on "
            f"the owner's computer: wesher-owner revoke {name}"
        )


@guest.command("serve-names", hidden=True)
def guest_serve_names() -> None:
    """Answer the guests' DNS queries. `wesher gateway` starts this when a guest has names."""
    from wesher.gateway.names.server import serve  # noqa: PLC0415 - only this command needs it

    serve()
