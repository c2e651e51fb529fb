"""The command `wesher uninstall`."""

from __future__ import annotations

import click

from wesher.admin.approvals.reminders import remind_of_installed_approvals
from wesher.admin.installer.uninstall import uninstall as remove_installation
from wesher.cli.release import require_release
from wesher.cli.terminal import show
from wesher.common.host.signals import ignore_signals


@click.command()
@click.option("--purge", is_flag=True, help="Also delete the state, keys, settings and users.")
def uninstall(*, purge: bool) -> None:
    """Without --purge, the state, keys, settings and users stay, so that the node can rejoin its mesh if you install
    wesher again. If wesher has replaced a Go wesher, that is restored. Needs root.
    """
    release = require_release()
    reminders = remind_of_installed_approvals()

    show("Removing wesher. If you are logged in through the mesh, you will be cut off, but the removal finishes.")
    ignore_signals()
    remove_installation(release, purge=purge)

    if purge:
        show("wesher is removed.")
    else:
        show("wesher has been removed. Its state, keys, settings and users were kept.")
    for line in reminders:
        show(line)
