"""`wesher gateway` makes this host forward traffic from other nodes and guests to its subnets."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence

import click

from privhelper.addressing import Network
from wesher.cli.options import OptionType
from wesher.cli.terminal import show
from wesher.common.config.options import OPTIONS_BY_NAME, Route
from wesher.common.host import clock
from wesher.common.ipc.verdicts import VERDICT_LIFETIME_S
from wesher.common.output.messages import UserError
from wesher.common.service.instance import SETTINGS_FILE
from wesher.common.service.systemd import has_systemd
from wesher.gateway import upkeep, watcher
from wesher.gateway.guests import describe_reach
from wesher.gateway.rules import Forwarding
from wesher.gateway.settings import read_forwarding
from wesher.gateway.state import PLAN_FILE


@click.command()
@click.option(
    "--routes",
    metavar="NET,...",
    type=OptionType(OPTIONS_BY_NAME["routes"]),
    envvar="WESHER_ROUTES",
    help=f"Forward traffic to these subnets. Default: WESHER_ROUTES in {SETTINGS_FILE}.",
)
@click.option(
    "--forward-from",
    metavar="NET,...",
    type=OptionType(OPTIONS_BY_NAME["forward-from"]),
    envvar="WESHER_FORWARD_FROM",
    help=f"Forward traffic from these networks into the mesh. Default: WESHER_FORWARD_FROM in {SETTINGS_FILE}.",
)
@click.option(
    "--interface",
    metavar="DEV",
    type=OptionType(OPTIONS_BY_NAME["interface"]),
    envvar="WESHER_INTERFACE",
    help=f"The daemon's WireGuard interface. Default: WESHER_INTERFACE in {SETTINGS_FILE}, or wgoverlay.",
)
@click.option("--remove", is_flag=True, help="Stop forwarding, and remove the rules.")
@click.option("--watch", is_flag=True, help="Keep running, and restore the rules if another program removes them.")
def gateway(
    *,
    routes: Sequence[Route] | None,
    forward_from: Sequence[Network] | None,
    interface: str | None,
    remove: bool,
    watch: bool,
) -> None:
    """Turns IP forwarding on, replaces the nftables table `wesher`, and reports anything else that keeps packets from
    being forwarded, such as another firewall. If there is nothing to forward, the table is removed, unless another
    program may need forwarding. Needs root.

    You normally just run `sudo wesher set routes=NET`: wesher-gateway.service runs this command whenever wesher starts,
    and `wesher guest` does the same after each change. wesher-gateway-watch.service runs it with only --watch, which
    maintains whatever the latest run has set up.
    """
    is_watch_only = watch and not remove and routes is None and forward_from is None and interface is None
    if is_watch_only and os.path.exists(PLAN_FILE):  # an earlier run has set up what is to be maintained
        watcher.watch()
        return

    # A typo in one mesh's settings must not leave the other meshes without their rules. So `read_forwarding` collects
    # such errors in `mistakes`, and the first is raised only after the rules have been applied. A watcher
    # would never get that far, so it raises them at once.
    mistakes: list[UserError] = []
    forwarding = read_forwarding(interface, routes, None if watch else mistakes, forward_from)

    if remove:  # forward nothing: keep the meshes, but without their subnets and without guests
        overlays_without_subnets = [overlay._replace(subnets=(), forward_from=()) for overlay in forwarding.overlays]
        forwarding = Forwarding(overlays_without_subnets)

    outcome = upkeep.apply(forwarding)
    if not mistakes:
        show("\n".join(_describe_forwarding(forwarding, outcome)))

    if watch:
        watcher.watch()
    else:
        _remind_to_watch_without_systemd(forwarding)
        upkeep.warn_and_start_services(outcome)
    if mistakes:
        raise mistakes[0]


def _remind_to_watch_without_systemd(forwarding: Forwarding) -> None:
    if not has_systemd() and any(overlay.subnets for overlay in forwarding.overlays):
        show(
            "this host has no systemd, so keep `sudo wesher gateway --watch` running; without it, the gateway "
            f"counts as unhealthy after {VERDICT_LIFETIME_S:.0f} s"
        )


def _describe_forwarding(forwarding: Forwarding, outcome: upkeep.Outcome) -> Iterator[str]:
    """Yield the lines that say who can now reach what through this host."""
    if forwarding.is_empty():
        yield "nothing is forwarded for other nodes or guests"

    for overlay in forwarding.overlays:
        reachable = [str(subnet) for subnet in overlay.subnets if subnet != forwarding.guests_net]
        if reachable:
            yield f"nodes on {overlay.interface} may reach {', '.join(reachable)}"
        if overlay.forward_from:
            yield f"hosts in {', '.join(map(str, overlay.forward_from))} may enter {overlay.interface} as this node"
        for subnet in overlay.subnets:
            if subnet == forwarding.guests_net:
                yield f"nodes on {overlay.interface} may reply to the guests in {subnet}"

    for guest in forwarding.guests:
        reach = describe_reach(guest, clock.wall()) or "nothing"
        yield f"guest {guest.name} may reach {reach}"

    if outcome.is_left_on_for_others:
        yield (
            "forwarding stays on until the next reboot, because another program may need it; until then, the nftables "
            "table `wesher` keeps other hosts from using this one as a router"
        )
