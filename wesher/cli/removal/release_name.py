"""`wesher release-name`: list the names that this host holds for absent nodes, or let the DNS answer for one again."""

from __future__ import annotations

import os
from collections.abc import Sequence

import click

from wesher.cli.options import pass_daemon
from wesher.control.daemon import Daemon
from wesher.host.running_helper import find_helper, list_hosts_files
from wesher.joining.next_boot import NextBoot
from wesher.launcher.wireguard.held_names import WrittenName, disable_line, erase_from_record, list_written_names
from wesher.messages import CommandError
from wesher.text import Name


@click.command("release-name")
@click.argument("names", nargs=-1)
@pass_daemon
def release_name(names: Sequence[str], daemon: Daemon) -> None:
    """A node's name stays in the hosts file while the node is away, so that programs can't follow the DNS to it and
    talk unencrypted. Release the name if you want just that, for example to log in and repair the node. It comes back
    with the node's tunnel. Without NAMES, lists the held names.

    Releasing needs root, and works whether or not the daemon is running.
    """
    hosts_files = dict.fromkeys((*list_hosts_files(daemon.interface), daemon.settings.get_text("hosts-file")))
    written = list_written_names(daemon.interface, hosts_files)
    if not names:
        held = sorted(f"{Name(one.name)}  {one.address}" for one in written if not one.has_tunnel)
        click.echo("\n".join(held) or "no names are held")
        return
    chosen = [one for name in names for one in _find_held(Name(name), written)]
    key_dir = NextBoot.read(daemon).key_dir
    for one in chosen:
        _release(one, daemon.interface, key_dir)
        click.echo(f"released {Name(one.name)}; until its tunnel is back, connections to that name are not encrypted")


def _find_held(name: Name, written: Sequence[WrittenName]) -> list[WrittenName]:
    """Return the lines for `name`, which may lack the hosts suffix. Raises CommandError unless they are held."""
    wanted = name.raw.lower()
    found = [one for one in written if one.name == wanted]
    found = found or [one for one in written if one.name.partition(".")[0] == wanted]
    if not found:
        raise CommandError(f"{name} is not held; to list the names that are, run: wesher release-name")
    if any(one.has_tunnel for one in found):
        raise CommandError(
            f"{name} still has a tunnel, so connect to its address instead; if it has failed, you can remove the "
            f"tunnel first: sudo wesher forget {name.argument}"
        )
    return found


def _release(written: WrittenName, interface: str, key_dir: str) -> None:
    """The record comes first, or the helper could write the line again. Raises CommandError."""
    try:
        if not erase_from_record(key_dir, interface, written.address) and find_helper(interface) is not None:
            raise CommandError(
                f"the helper has not recorded {Name(written.name)} in {key_dir}, and would write it again; add a line "
                f"of your own for the name to {written.path}, which wins over wesher's"
            )
        disable_line(interface, written)
    except OSError as error:
        fix = "use sudo" if isinstance(error, PermissionError) and os.geteuid() != 0 else "fix that, and try again"
        raise CommandError(f"cannot change {error.filename or written.path}: {error.strerror}; {fix}") from None
