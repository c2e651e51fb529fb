"""The command `gateway`, which makes this host forward what members and guests send to the networks behind it."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence

import click

from wesher import messages
from wesher.cli.options import OptionType
from wesher.gateway import upkeep
from wesher.gateway.rules import Forwarding
from wesher.gateway.settings import SETTINGS_FILE, read_forwarding
from wesher.gateway.state import PLAN_FILE
from wesher.gateway.system import VERSIONS, is_forwarding
from wesher.host.programs import run_program
from wesher.host.systemd import has_systemd
from wesher.messages import UserError
from wesher.options import OPTIONS_BY_NAME, Route


@click.command()
@click.option(
    "--routes",
    metavar="NET,...",
    type=OptionType(OPTIONS_BY_NAME["routes"]),
    envvar="WESHER_ROUTES",
    help=f"Lead the members to these networks. Default: WESHER_ROUTES in {SETTINGS_FILE}.",
)
@click.option(
    "--interface",
    metavar="DEV",
    type=OptionType(OPTIONS_BY_NAME["interface"]),
    envvar="WESHER_INTERFACE",
    help=f"The daemon's WireGuard interface has this name. Default: WESHER_INTERFACE in {SETTINGS_FILE}, or wgoverlay.",
)
@click.option("--remove", is_flag=True, help="Forward nothing any more, and remove the rules.")
@click.option("--watch", is_flag=True, help="Keep running, and restore the rules if another program removes them.")
def gateway(routes: Sequence[Route] | None, interface: str | None, remove: bool, watch: bool) -> None:
    """The command switches forwarding on, and replaces the table `wesher` of nftables. It also names whatever else
    keeps the packets from being forwarded, such as another firewall. If there is nothing to forward, it removes the
    table. It needs root.

    The service wesher-gateway runs this command without options at each start of wesher, and `wesher guest` does so at
    each change. So write WESHER_ROUTES into /etc/default/wesher. The service wesher-gateway-watch runs it with --watch
    alone, which maintains what the latest run has set up.
    """
    mistakes: list[UserError] = []  # one mesh's typo must not leave the others without their rules
    if not watch or remove or routes is not None or interface is not None or not os.path.exists(PLAN_FILE):
        forwarding = read_forwarding(interface, routes, None if watch else mistakes)
        if remove:
            forwarding = Forwarding([one._replace(networks=()) for one in forwarding.overlays])
        outcome = upkeep.apply(forwarding)
        if not mistakes:
            click.echo("\n".join(_describe(forwarding, outcome)))
    if watch:
        upkeep.watch()
    else:
        _finish(outcome)
    if mistakes:
        raise mistakes[0]


def update_firewall() -> None:
    """Do the same as `wesher gateway`, but print only warnings. Raises UserError."""
    _finish(upkeep.apply(read_forwarding(None, None)))


def _finish(outcome: upkeep.Outcome) -> None:
    for warning in outcome.warnings:
        messages.warn(warning)
    if has_systemd() and os.path.exists(PLAN_FILE):  # this fails harmlessly if wesher's units aren't installed
        run_program("systemctl", "start", "--no-block", "wesher-gateway-watch.service")


def _describe(forwarding: Forwarding, outcome: upkeep.Outcome) -> Iterator[str]:
    if forwarding.is_empty() and not outcome.is_still_needed and any(map(is_forwarding, VERSIONS)):
        yield (
            "this host is a router without wesher, also for members; if they must not reach the networks behind it, "
            "drop forwarded packets from their interface in the firewall"
        )
    elif forwarding.is_empty():
        yield "members and guests reach nothing behind this host"
    for interface, _, networks in forwarding.overlays:
        if networks:
            yield f"members on {interface} may reach {', '.join(map(str, networks))}"
    for guest in forwarding.guests:
        yield f"guest {guest.name} may reach {', '.join(map(str, guest.reach)) or 'nothing'}"
    if outcome.is_still_needed:
        yield (
            "forwarding stays on until this host restarts, because another program may need it; until then, the table "
            "`wesher` of nftables prevents that other machines use this host as a router"
        )
