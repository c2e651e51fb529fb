"""`wesher release-name`: list the names that this host holds for absent nodes, or let the DNS answer for one again."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Collection, Sequence
from typing import Final

import click

from wesher.admin.control.daemon import Daemon
from wesher.admin.joining.next_boot import NextBoot
from wesher.cli.options import pass_daemon
from wesher.cli.terminal import show
from wesher.common.host.programs import run_program
from wesher.common.output.messages import CommandError
from wesher.common.service.running_helper import find_helper, list_hosts_files
from wesher.common.wording.text import Name
from wesher.launcher.wireguard.held_names import WrittenName, disable_line, erase_from_record, list_written_names

_TUNNEL_REMOVAL_TIMEOUT_S: Final = 10.0
_POLL_INTERVAL_S: Final = 0.2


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
    hosts_files = dict.fromkeys((*list_hosts_files(daemon.interface), daemon.settings.get_text("hosts-file")))
    entries = list_written_names(daemon.interface, hosts_files)
    if not names:
        _show_held_names(entries)
        return

    entries_to_release = []
    for name in names:  # this refuses an unknown name before anything changes
        entries_to_release += _require_entries(Name(name), entries)

    for name in names:
        if _has_tunnel(Name(name), entries):
            _remove_tunnel(daemon, Name(name), hosts_files)

    # `_remove_tunnel` makes the mesh forget the node. In a mesh without an owner, that removes the node's name from the
    # hosts file too. So read the files again, and release only the entries that remain.
    still_written = {(entry.name, entry.path) for entry in list_written_names(daemon.interface, hosts_files)}
    key_dir = NextBoot.read(daemon).key_dir
    for entry in entries_to_release:
        if (entry.name, entry.path) in still_written:
            _release(entry, daemon.interface, key_dir)
        show(f"released {Name(entry.name)}; until its tunnel is back, connections to that name are not encrypted")


def _show_held_names(entries: Sequence[WrittenName]) -> None:
    """Print the names that are in the hosts file although their nodes have no tunnel."""
    lines = sorted(f"{Name(entry.name)}  {entry.address}" for entry in entries if not entry.has_tunnel)
    show("\n".join(lines) or "no names are held")


def _find_entries(name: Name, entries: Sequence[WrittenName]) -> list[WrittenName]:
    """Return the hosts file's entries for `name`, which may lack the hosts suffix."""
    wanted = name.raw.lower()
    exact_matches = [entry for entry in entries if entry.name == wanted]
    if exact_matches:
        return exact_matches
    return [entry for entry in entries if entry.name.partition(".")[0] == wanted]


def _require_entries(name: Name, entries: Sequence[WrittenName]) -> list[WrittenName]:
    """Like `_find_entries`, but raise CommandError if there are none."""
    matches = _find_entries(name, entries)
    if not matches:
        raise CommandError(f"{name} is not held; to list the names that are, run: wesher release-name")
    return matches


def _has_tunnel(name: Name, entries: Sequence[WrittenName]) -> bool:
    return any(entry.has_tunnel for entry in _find_entries(name, entries))


def _remove_tunnel(daemon: Daemon, name: Name, hosts_files: Collection[str]) -> None:
    """Make the mesh forget the node, and wait until its tunnel is gone. Raises CommandError if the tunnel stays, as
    that of a live node does.

    `wesher forget` runs as a process of its own, because a process that talks to the agent gives up root.
    """
    suffix = daemon.settings.get_text("hosts-suffix")
    node = name.raw.removesuffix(f".{suffix}")
    options = f"--runtime-dir={daemon.runtime_dir}", f"--interface={daemon.interface}"
    result = run_program(sys.executable, "-I", "-m", "wesher", "forget", *options, "--", node)

    # If `forget` has failed, there is nothing to wait for. The loop then merely checks whether the tunnel is gone.
    deadline = time.monotonic()
    if result.returncode == 0:
        deadline += _TUNNEL_REMOVAL_TIMEOUT_S
    while _has_tunnel(name, list_written_names(daemon.interface, hosts_files)):
        if time.monotonic() > deadline:
            raise CommandError(
                f"{name} still has a tunnel, and has not failed; connect to its host's own address instead, or see: "
                "sudo wesher members"
            )
        time.sleep(_POLL_INTERVAL_S)


def _release(entry: WrittenName, interface: str, key_dir: str) -> None:
    """Erase a name from the helper's record, and then disable its line in the hosts file.

    The record comes first, or the helper could write the line again. Raises CommandError if a file can't be changed, or
    if the helper is running and its record lacks the name.
    """
    try:
        was_recorded = erase_from_record(key_dir, interface, entry.address)
        if not was_recorded and find_helper(interface) is not None:
            raise CommandError(
                f"the helper has not recorded {Name(entry.name)} in {key_dir}, and would write it again; add a line "
                f"of your own for the name to {entry.path}, which wins over wesher's"
            )
        disable_line(interface, entry)
    except OSError as error:
        path = error.filename or entry.path
        needs_root = isinstance(error, PermissionError) and os.geteuid() != 0
        fix = "use sudo" if needs_root else "fix that, and try again"
        raise CommandError(f"cannot change {path}: {error.strerror}; {fix}") from None
