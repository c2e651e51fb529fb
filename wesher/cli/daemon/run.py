"""`wesher agent` starts the daemon, and `wesher wireguard-go` starts userspace WireGuard for a separate helper."""

from __future__ import annotations

from typing import Any, Final

import click

from wesher.cli.options import HELP_SETTINGS, GroupedCommand, make_click_option
from wesher.cli.start_options import collect_options
from wesher.common.config.options import DAEMON_OPTIONS
from wesher.common.config.start_options import OptionConflict
from wesher.launcher.launch import launch, launch_agent, launch_wireguard_go
from wesher.launcher.plan import make_plan
from wesher.version import VERSION

_WIREGUARD_GO_OPTIONS: Final = ("interface", "user", "sandbox")


def _run_agent(**values: Any) -> None:
    """The daemon joins the mesh, sets up a tunnel to every other node, and writes their names to the hosts file. Stop
    it with Ctrl-C or SIGTERM. It needs either root or a running helper (--helper-socket).

    Every option can also be set in the environment: --log-level is WESHER_LOG_LEVEL, and so on.
    """
    options = collect_options(values)
    try:
        plan = make_plan(options)
    except OptionConflict as error:
        raise click.UsageError(str(error)) from None
    if options.helper_socket is not None:
        launch_agent(plan, options.helper_socket)
    launch(plan)


def _run_wireguard_go(interface: str, user: str, sandbox: str) -> None:
    """If the kernel lacks WireGuard, start this before wesher-privhelper. It needs root and the wireguard-go program,
    and drops to the HELPER user of --user once it has created the interface.

    You don't need this without --helper-socket, because the daemon then starts wireguard-go itself.
    """
    launch_wireguard_go(interface, user, sandbox)


agent = click.version_option(VERSION, message="v%(version)s", help="Show the version and exit.")(
    GroupedCommand(
        "agent",
        callback=_run_agent,
        params=[make_click_option(option) for option in DAEMON_OPTIONS],
        help=_run_agent.__doc__,
        context_settings=HELP_SETTINGS,
    )
)

wireguard_go = click.Command(
    "wireguard-go",
    callback=_run_wireguard_go,
    params=[make_click_option(option) for option in DAEMON_OPTIONS if option.name in _WIREGUARD_GO_OPTIONS],
    help=_run_wireguard_go.__doc__,
    context_settings=HELP_SETTINGS,
)
