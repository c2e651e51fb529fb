"""The command `wesher leave`."""

from __future__ import annotations

import click

from wesher.admin.control.daemon import Daemon
from wesher.admin.removal.leave import leave_mesh
from wesher.cli.options import pass_daemon
from wesher.cli.terminal import show


@click.command()
@pass_daemon
def leave(daemon: Daemon) -> None:
    """Returns once the tunnels and their routes are gone. Needs root or the agent's group, and exits with
    status 1 if leaving fails. In a mesh without an owner, the other nodes forget this one and release its name.

    As root, it also disables the service, so that the node stays out after a reboot, removes the other nodes'
    names, unblocks their addresses, and stops forwarding for them. It does so even if the daemon is not running.
    """
    for line in leave_mesh(daemon):
        show(line)
