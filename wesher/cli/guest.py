"""A QR code as text for a terminal.

The link of the guests on this host: its file, and the service that keeps it, which is Debian's wg-quick@.service.

Without systemd, the command starts and stops the link itself, but nothing starts it after a boot.

`wesher guest`: let phones and laptops with the official WireGuard app into the mesh.

A guest reaches the mesh as the member that serves it. Neither the daemon nor the other members know of it. So the
command only asks the daemon for its address.
"""

from __future__ import annotations

import fcntl
import io
import json
import os
import re
import stat
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from ipaddress import ip_interface, ip_network
from typing import Any, Final, NamedTuple, TypeVar

import click

from privhelper.addressing import Network
from wesher.cli.gateway import update_firewall
from wesher.cli.options import complete_guest, pass_daemon
from wesher.control.answers import InvitationData, NodeStatus
from wesher.control.daemon import Daemon
from wesher.gateway.exits import is_catch_all
from wesher.gateway.guests import (
    GUESTS_FILE,
    GUESTS_INTERFACE,
    Guest,
    GuestsLink,
    add_guest,
    choose_address,
    make_app_settings,
    make_file,
    read_guests,
    read_link,
    remove_guest,
)
from wesher.gateway.settings import read_overlays
from wesher.host.bind_address import is_private
from wesher.host.files import prepare_file, read_text
from wesher.host.programs import BASE_ENVIRONMENT, run_program
from wesher.host.systemd import has_systemd
from wesher.launcher.wireguard.link import check_port
from wesher.messages import CommandError, UserError
from wesher.options import parse_accepted_routes, parse_port, parse_subnet
from wesher.text import escape_name, format_duration, format_table

_BORDER: Final = 2  # modules; half of what the standard asks for, and phones still find the code


def draw_qr_code(text: str) -> str:
    """Return the QR code of `text`. Each character has two modules, one above the other. The colours do not depend on
    the terminal's theme."""
    import segno  # noqa: PLC0415 - slow, and only needed on a terminal

    drawn = io.StringIO()
    segno.make(text, error="l").terminal(drawn, border=_BORDER, compact=True)
    return "\n".join(click.style(line, fg="bright_white", bg="black") for line in drawn.getvalue().splitlines())


SERVICE: Final = f"wg-quick@{GUESTS_INTERFACE}"


class GuestTunnel(NamedTuple):
    """The tunnel to a guest, as WireGuard sees it. Both fields are None before the first handshake."""

    endpoint: str | None
    last_handshake_s: int | None


@contextmanager
def open_file() -> Iterator[str]:
    """Yield the text of the guests' file, which is empty if there is no guest. Other commands wait until the block
    ends. Raises CommandError."""
    if os.geteuid() != 0:
        raise CommandError("only root knows the guests; use sudo")
    try:
        lock = os.open(os.path.dirname(GUESTS_FILE), os.O_RDONLY | os.O_DIRECTORY)
    except FileNotFoundError:
        raise _make_missing_error("wg-quick") from None
    try:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield read_text(GUESTS_FILE)
    finally:
        os.close(lock)


def replace_file(before: str, after: str) -> None:
    """Write the new text of the file, and change the link, the service and the firewall accordingly. If that fails, all
    of them stay as they were. Raises UserError."""
    _write_file(after)
    try:
        update_firewall()
        _update_link()
    except UserError:
        _write_file(before)
        with suppress(UserError):
            update_firewall()
        raise


def remove_file() -> None:
    """End the link, and remove its file and its service. Raises CommandError."""
    if has_systemd():
        run("systemctl", "disable", "--quiet", "--now", SERVICE)
    if is_link_up():  # somebody has started it without the service
        run("wg-quick", "down", GUESTS_INTERFACE)
    _write_file("")
    update_firewall()


def _write_file(text: str) -> None:
    try:
        if text:
            with prepare_file(GUESTS_FILE, text, mode=0o600) as replace:
                replace()
        else:
            with suppress(FileNotFoundError):
                os.unlink(GUESTS_FILE)
    except OSError as error:
        raise CommandError(f"{GUESTS_FILE} cannot be written: {error.strerror}; correct that, and try again") from None


def _update_link() -> None:
    """Start the link. If it runs, give it the peers in the file, which interrupts no other guest."""
    if is_link_up():
        run("wg", "syncconf", GUESTS_INTERFACE, "/dev/stdin", given=run("wg-quick", "strip", GUESTS_INTERFACE))
    elif has_systemd():
        run("systemctl", "enable", "--quiet", SERVICE)
        try:
            run("systemctl", "restart", SERVICE)  # it may count as active if somebody has removed the link
        except CommandError:
            run("systemctl", "disable", "--quiet", SERVICE)
            raise CommandError(
                f"the service {SERVICE} does not start, so nothing was changed; see: sudo journalctl -u {SERVICE}"
            ) from None
    else:
        run("wg-quick", "up", GUESTS_INTERFACE)


def is_link_up() -> bool:
    """Return whether the guests' link exists."""
    return os.path.exists(f"/sys/class/net/{GUESTS_INTERFACE}")


def read_tunnels() -> dict[str, GuestTunnel]:
    """Return the tunnel of each guest by its public key. Raises CommandError."""
    if not is_link_up():
        return {}
    rows = [line.split("\t") for line in run("wg", "show", GUESTS_INTERFACE, "dump").splitlines()[1:]]
    now = int(time.time())
    return {
        key: GuestTunnel(None if endpoint == "(none)" else endpoint, max(0, now - int(seen)) if int(seen) else None)
        for key, _, endpoint, _, seen, *_ in rows
    }


def _make_missing_error(program: str) -> CommandError:
    return CommandError(f"the program {program} is missing, which guests need; install the package wireguard-tools")


def run(*command: str, given: str = "") -> str:
    """Run a program of the system, and return its output. Raises CommandError."""
    try:
        done = run_program(*command, given=given)
    except FileNotFoundError:
        raise _make_missing_error(command[0]) from None
    if done.returncode != 0:
        reasons = [line for line in done.stderr.splitlines() if line and not line.startswith("[")]  # wg-quick's steps
        reason = reasons[0] if reasons else f"exit status {done.returncode}"
        raise CommandError(f"the guests' link cannot be changed; {command[0]} {command[1]} reports: {reason}")
    return done.stdout.strip()


_T = TypeVar("_T")

_DEFAULT_PORT: Final = 51821

_DEFAULT_NETS: Final = {
    4: ("172.31.87.0/24", "192.168.187.0/24", "10.187.187.0/24"),
    6: ("fc57:6573:6865::/64",),  # outside fd00::/8, which is often the overlay net
}
"""The networks of the guests' link by IP version. The first free one is used. Clouds and Docker use parts of the first
one's range, too."""

_MIN_ADDRESSES: Final = 4  # the first and the last one of a network are not used, and one is this node's

_NAME: Final = re.compile(r"[0-9A-Za-z_][0-9A-Za-z._@-]{0,31}")
_ENDPOINT: Final = re.compile(r"(\[[0-9A-Fa-f:.]+\]|[0-9A-Za-z][0-9A-Za-z.-]*)(?::([0-9]+))?")


def _parse_name(_ctx: click.Context, _param: click.Parameter, text: str) -> str:
    if _NAME.fullmatch(text) is None:
        raise click.BadParameter(f"{escape_name(text)} cannot name a guest; give up to 32 letters, digits and . _ @ -")
    return text


def _parse_endpoint(_ctx: click.Context, _param: click.Parameter, text: str | None) -> tuple[str, int] | None:
    """Return the host and the port, which is 0 if none is given."""
    if text is None:
        return None
    found = _ENDPOINT.fullmatch(text)
    if found is None:
        raise click.BadParameter(f"{text!r} is no endpoint; give HOST or HOST:PORT, and an IPv6 address in brackets")
    try:
        return found[1], parse_port(found[2]) if found[2] else 0
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def _parse_networks(_ctx: click.Context, _param: click.Parameter, text: str | None) -> tuple[Network, ...]:
    try:
        return () if text is None else tuple(parse_subnet(part.strip()) for part in text.split(","))
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def _parse_net(ctx: click.Context, param: click.Parameter, text: str | None) -> Network | None:
    if text is None:
        return None
    (net, *others) = _parse_networks(ctx, param, text)
    if others or net.num_addresses < _MIN_ADDRESSES:
        raise click.BadParameter("give one network with room for several guests, such as 192.168.201.0/24")
    return net


@click.group()
def guest() -> None:
    """This node serves them. The commands need root."""


@guest.command("add")
@click.argument("name", callback=_parse_name)
@click.option(
    "--endpoint",
    metavar="HOST[:PORT]",
    callback=_parse_endpoint,
    help="The guest reaches this node here, by UDP. Default: the address that the node announces, and port 51821.",
)
@click.option(
    "--reach",
    metavar="NET,...",
    callback=_parse_networks,
    help="The guest may reach only these networks and addresses. Default: the overlay net, and the networks of "
    "--routes and --accept-routes.",
)
@click.option(
    "--net",
    metavar="NET",
    callback=_parse_net,
    help="Give the guests addresses from this network, which nothing else uses. The first guest decides it for all.",
)
@pass_daemon
def guest_add(
    name: str,
    endpoint: tuple[str, int] | None,
    reach: tuple[Network, ...],
    net: Network | None,
    daemon: Daemon,
) -> None:
    """Let a guest in, and print the settings for its WireGuard app.

    On a terminal, they are also a QR code. They have the private key of the guest, which is stored nowhere else. For a
    laptop, write them into a file: `sudo wesher guest add laptop > laptop.conf`.
    """
    with open_file() as before:
        guests = _read(read_guests, before)
        if any(one.name == name for one in guests):
            raise CommandError(f"there is a guest {name} already; for a new key, run: sudo wesher guest remove {name}")
        host, port = endpoint or (_find_own_host(daemon), 0)
        networks = _find_networks(daemon)
        reach = reach or networks
        text = before or _make_first_file(_choose_net(net, reach[0].version, networks), port or _DEFAULT_PORT)
        link = _read(read_link, text)
        _check_networks(link, net, reach)
        address = choose_address(link, guests)
        if address is None:
            raise CommandError(f"{link.address.network} has no free address for one more guest; remove another one")
        private_key = run("wg", "genkey")
        new = Guest(name, run("wg", "pubkey", given=private_key), address, reach)
        port = port or link.port
        settings = make_app_settings(new, private_key, run("wg", "pubkey", given=link.private_key), f"{host}:{port}")
        picture = _draw_qr_code(settings) if sys.stdout.isatty() else ""
        replace_file(before, add_guest(text, new))
    click.echo(f"{settings}{picture}")
    click.echo("\n".join(_explain(new, link, port, has_picture=bool(picture))), err=True)


def _read(parse: Callable[[str], _T], text: str) -> _T:
    """Return what `parse` finds in the file. Raises CommandError if the file is damaged."""
    try:
        return parse(text)
    except ValueError as error:
        raise CommandError(str(error)) from None


def _find_own_host(daemon: Daemon) -> str:
    """Return the address that this node announces, with brackets around one of IPv6. Raises CommandError if a phone
    cannot reach it."""
    node = daemon.get(NodeStatus).node
    address = node.gossip_addr.ip
    if node.hidden or is_private(address):
        raise CommandError(
            f"phones cannot reach {(node.hidden and node.local_addr) or address}; run this on a public member, or give "
            "--endpoint"
        )
    return f"[{address}]" if address.version == 6 else str(address)


def _find_networks(daemon: Daemon) -> tuple[Network, ...]:
    """Return the overlay net, and the networks behind this node and other members that this node reaches."""
    settings = daemon.settings
    overlay_net = settings.get("overlay-net", daemon.get(InvitationData).overlay_net)
    accepted = settings.get_text("accept-routes")
    found = [network for one in read_overlays() if one.interface == daemon.interface for network in one.networks]
    found += [one.network for one in parse_accepted_routes(accepted)] if accepted else []
    return (overlay_net, *(network for network in dict.fromkeys(found) if network.network_address not in overlay_net))


def _choose_net(wanted: Network | None, version: int, networks: Sequence[Network]) -> Network:
    """Return the network for the guests' link. `networks` are those of the mesh. Raises CommandError."""
    taken = list(networks)
    for word in run("ip", f"-{version}", "route", "show", "table", "all").split():
        with suppress(ValueError):
            if not is_catch_all(destination := ip_network(word)):
                taken.append(destination)
    possible = map(ip_network, _DEFAULT_NETS[version]) if wanted is None else (wanted,)
    for net in possible:
        if not any(net.overlaps(other) for other in taken):
            return net
    raise CommandError(
        f"this host or the mesh uses {wanted or _DEFAULT_NETS[version][0]} already; give another network with --net"
    )


def _make_first_file(net: Network, port: int) -> str:
    try:
        check_port(port)
    except OSError as error:
        raise CommandError(
            f"UDP port {port} cannot be used for guests: {error.strerror}; give another one with --endpoint HOST:PORT"
        ) from None
    own = ip_interface(f"{net[1]}/{net.prefixlen}")
    return make_file(GuestsLink(run("wg", "genkey"), own, port), _find_program())


def _find_program() -> str:
    """Return the command with which the service starts this program. It has a path only if it needs one, because the
    script and the package install to different places."""
    directory, name = os.path.split(os.path.abspath(sys.argv[0]))
    return name if directory in BASE_ENVIRONMENT["PATH"].split(":") else f"{directory}/{name}"


def _check_networks(link: GuestsLink, net: Network | None, reach: Sequence[Network]) -> None:
    own = link.address.network
    if net not in (None, own):
        raise CommandError(f"the guests have addresses from {own} already; leave --net out")
    for network in reach:
        if network.version != own.version:
            raise CommandError(
                f"guests with an address from {own} cannot reach {network}; give --reach with IPv{own.version} networks"
            )


def _draw_qr_code(text: str) -> str:
    """Return the QR code. Raises CommandError if the terminal is too narrow for it."""
    picture = draw_qr_code(text)
    width, room = len(click.unstyle(picture.partition("\n")[0])), os.get_terminal_size(sys.stdout.fileno()).columns
    if 0 < room < width:
        raise CommandError(f"the QR code needs {width} columns, and this terminal has {room}; make it wider")
    return f"\n{picture}"


def _explain(new: Guest, link: GuestsLink, port: int, *, has_picture: bool) -> Iterator[str]:
    if has_picture:
        yield "Scan this with the WireGuard app. It is shown only once."
    elif stat.S_ISREG((status := os.fstat(1)).st_mode) and status.st_mode & 0o044:
        yield "Other users can read this file, which has the private key of the guest. Run `chmod 600` on it."
    yield f"Open UDP port {link.port} of this machine" + (
        "." if port == link.port else f", and let the router forward its port {port} there."
    )
    if not has_systemd():
        yield f"This machine has no systemd, so run this after each boot: wg-quick up {GUESTS_INTERFACE}"
    yield f"To end the access: sudo wesher guest remove {new.name}"


@guest.command("list")
@click.option("--json", "as_json", is_flag=True, help="Print the guests as JSON.")
def guest_list(as_json: bool) -> None:
    """Show the guests of this node, and their last handshakes."""
    with open_file() as text:
        guests, tunnels = _read(read_guests, text), read_tunnels()
    entries: list[dict[str, Any]] = []
    for one in guests:
        tunnel = tunnels.get(one.public_key)
        entries.append(
            {
                "name": one.name,
                "address": str(one.address),
                "reach": list(map(str, one.reach)),
                "public_key": one.public_key,
                "last_handshake_s": tunnel and tunnel.last_handshake_s,
                "endpoint": tunnel and tunnel.endpoint,
            }
        )
    if as_json:
        click.echo(json.dumps({"guests": entries}, indent=2))
        return
    rows = [("NAME", "ADDRESS", "HANDSHAKE", "ENDPOINT", "MAY REACH")]
    for entry in entries:
        seen = entry["last_handshake_s"]
        age = "-" if seen is None else f"{format_duration(seen)} ago"
        rows.append((entry["name"], entry["address"], age, entry["endpoint"] or "-", ", ".join(entry["reach"]) or "-"))
    click.echo("\n".join(format_table(rows)) if entries else "this node has no guests")
    if entries and not is_link_up():
        start = f"systemctl start {SERVICE}" if has_systemd() else f"wg-quick up {GUESTS_INTERFACE}"
        click.echo(f"The guests have no access, because their link is down. Run: sudo {start}", err=True)


@guest.command("remove")
@click.argument("name", shell_complete=complete_guest)
def guest_remove(name: str) -> None:
    """End the access of a guest."""
    with open_file() as text:
        names = [one.name for one in _read(read_guests, text)]
        if name not in names:
            raise CommandError(f"there is no guest {escape_name(name)}; see: sudo wesher guest list")
        if names == [name]:
            remove_file()
        else:
            replace_file(text, remove_guest(text, name))
    click.echo(f"{name} has no access any more")
