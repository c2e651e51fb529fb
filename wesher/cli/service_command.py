"""`wesher service`: steps that the systemd units run. They aren't meant to be typed, so the help leaves them out."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Final

import click

from wesher import user_messages
from wesher.check.unit import NoUnit, read_command, read_service
from wesher.cli.systemctl import systemctl
from wesher.launcher.helper_arguments import HelperArguments, parse_arguments
from wesher.launcher.processes.running_helper import find_helper_of_service
from wesher.launcher.wireguard.blocking import block_at_boot
from wesher.launcher.wireguard.closed_addresses import open_as_root

_BLOCK_VARIABLES: Final = ("WESHER_INTERFACE", "WESHER_OVERLAY_NET", "WESHER_ACCEPT_ROUTES", "WESHER_KEY_DIR")


@click.group(hidden=True)
def service() -> None:
    """Run a step of the systemd units."""


@service.command()
def block() -> None:
    """Block the addresses of known nodes and the accepted subnets."""
    # A mistake in any other setting must not leave them unblocked.
    environment = {name: os.environ[name] for name in _BLOCK_VARIABLES if name in os.environ}
    arguments = parse_arguments(["--node-name=unused"], environment)
    try:
        block_at_boot(arguments.pinned, arguments.key_dir)
    except OSError as error:
        raise user_messages.UserError(f"cannot block the addresses of the mesh: {error.strerror}") from None


@service.command()
@click.argument("unit")
def refresh(unit: str) -> None:
    """Restart UNIT's helper if its settings have changed."""
    try:
        settings = read_service(unit).helper
        if settings is None:
            return
        wanted = parse_arguments(*read_command(settings))
    except NoUnit as error:
        user_messages.warn(f"the helper keeps its present settings: {error}")
        return
    helper_unit = settings["Id"].removesuffix(".service")
    running = find_helper_of_service(helper_unit)
    if running is None or _is_current(running.settings, wanted):
        return
    click.echo(f"restarting {helper_unit}, because its settings have changed")
    # This runs within the agent's start job, which an ordinary job for the helper would cancel through PartOf=.
    alone = "--job-mode=ignore-dependencies"
    if running.settings["interface"] == wanted.pinned.interface:
        systemctl(alone, "try-restart", helper_unit)
    else:
        systemctl(alone, "stop", helper_unit)
        open_as_root(running.settings["interface"])
        systemctl(alone, "try-restart", helper_unit.replace("-privhelper", "-wireguard-go", 1))


def _is_current(running: Mapping[str, str], wanted: HelperArguments) -> bool:
    """Deleting the node key is how an administrator asks for a new one."""
    is_key_deleted = "key-file" in running and not os.path.lexists(running["key-file"])
    return running.get("digest") == wanted.digest and not is_key_deleted
