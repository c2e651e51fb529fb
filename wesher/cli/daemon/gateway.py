"""`wesher gateway` makes this host forward traffic from other nodes and guests to its subnets."""

from __future__ import annotations

import os
from collections.abc import Sequence

import click

from privhelper.bounds import Network
from wesher.admin.settings.forwarding import update_forwarding
from wesher.cli.options import OptionType
from wesher.cli.terminal import show
from wesher.common.config.options import OPTIONS_BY_NAME, Route
from wesher.common.service.instance import SETTINGS_FILE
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
@click.option(
    "--sandbox",
    metavar="MODE",
    type=OptionType(OPTIONS_BY_NAME["sandbox"]),
    envvar="WESHER_SANDBOX",
    help="How to confine --watch, as for the daemon. Default: strict if the kernel allows that, or else available.",
)
def gateway(
    *,
    routes: Sequence[Route] | None,
    forward_from: Sequence[Network] | None,
    interface: str | None,
    remove: bool,
    watch: bool,
    sandbox: str | None,
) -> None:
    """Turns IP forwarding on, replaces the nftables table `wesher`, and reports anything else that keeps packets from
    being forwarded, such as another firewall. If there is nothing to forward, the table is removed, unless another
    program may need forwarding. Needs root.

    You normally just run `sudo wesher set routes=NET`: wesher-gateway.service runs this command whenever wesher starts,
    and `wesher guest` does the same after each change. wesher-gateway-watch.service runs it with only --watch, which
    maintains whatever the latest run has set up.
    """
    is_watch_only = watch and not remove and routes is None and forward_from is None and interface is None
    is_set_up = is_watch_only and os.path.exists(PLAN_FILE)  # by an earlier run
    if not is_set_up:
        update_forwarding(show, routes, forward_from, interface, remove=remove, watch=watch)
    if watch:
        from wesher.launcher.watcher_process import exec_watcher  # noqa: PLC0415 - a single run builds no sandbox

        exec_watcher(sandbox)
