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
    written = list_written_names(daemon.interface, hosts_files)
    if not names:
        held = sorted(f"{Name(one.name)}  {one.address}" for one in written if not one.has_tunnel)
        show("\n".join(held) or "no names are held")
        return
    chosen = [one for name in names for one in _find_held(Name(name), written)]
    for name in (name for name in names if any(one.has_tunnel for one in _find_held(Name(name), written))):
        _remove_tunnel(daemon, Name(name), hosts_files)
    remaining = {(one.name, one.path) for one in list_written_names(daemon.interface, hosts_files)}
    key_dir = NextBoot.read(daemon).key_dir
    for one in chosen:
        if (one.name, one.path) in remaining:  # without an owner, a forgotten node takes its name with it
            _release(one, daemon.interface, key_dir)
        show(f"released {Name(one.name)}; until its tunnel is back, connections to that name are not encrypted")


def _find(name: Name, written: Sequence[WrittenName]) -> list[WrittenName]:
    """Return the lines for `name`, which may lack the hosts suffix."""
    wanted = name.raw.lower()
    return [one for one in written if one.name == wanted] or [
        one for one in written if one.name.partition(".")[0] == wanted
    ]


def _find_held(name: Name, written: Sequence[WrittenName]) -> list[WrittenName]:
    if not (found := _find(name, written)):
        raise CommandError(f"{name} is not held; to list the names that are, run: wesher release-name")
    return found


def _remove_tunnel(daemon: Daemon, name: Name, hosts_files: Collection[str]) -> None:
    """Another process talks to the agent, because that costs it root. Raises CommandError if the node is alive."""
    node = name.raw.removesuffix(f".{daemon.settings.get_text('hosts-suffix')}")
    options = f"--runtime-dir={daemon.runtime_dir}", f"--interface={daemon.interface}"
    is_forgotten = not run_program(sys.executable, "-I", "-m", "wesher", "forget", *options, "--", node).returncode
    deadline = time.monotonic() + _TUNNEL_REMOVAL_TIMEOUT_S * is_forgotten
    while any(one.has_tunnel for one in _find(name, list_written_names(daemon.interface, hosts_files))):
        if time.monotonic() > deadline:
            raise CommandError(
                f"{name} still has a tunnel, and has not failed; connect to its host's own address instead, or see: "
                "sudo wesher members"
            )
        time.sleep(_POLL_INTERVAL_S)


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
