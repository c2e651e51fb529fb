"""`wesher release-name`: list the names that this host holds for absent nodes, or let the DNS answer for one again."""

from __future__ import annotations

from collections.abc import Sequence

import click

from wesher.admin.control.daemon import Daemon
from wesher.admin.removal.names import list_held_names, release_names
from wesher.cli.options import pass_daemon
from wesher.cli.terminal import show
from wesher.common.wording.text import Name


@click.command("release-name")
@click.argument("names", nargs=-1)
@pass_daemon
def release_name(names: Sequence[str], daemon: Daemon) -> None:
    """A node's name stays in the hosts file while the node is away, so that programs can't follow the DNS to it and
    talk unencrypted. Release the name if you want just that, for example to log in and repair the node. It comes back
    with the node's tunnel. Without NAMES, lists the held names.

    If the node has failed but still has a tunnel, the mesh forgets it first, as after `wesher forget`.

    Releasing needs root, and works whether or not the daemon is running.
    """
    if not names:
        lines = sorted(f"{Name(entry.name)}  {entry.address}" for entry in list_held_names(daemon))
        show("\n".join(lines) or "no names are held")
        return
    for name in release_names(daemon, [Name(name) for name in names]):
        show(f"released {name}; until its tunnel is back, connections to that name are not encrypted")
