"""The names that this host holds in its hosts file for absent nodes, and how to release one."""

from __future__ import annotations

import os
import sys
from collections.abc import Collection, Iterator, Sequence
from typing import Final

from wesher.admin.control.daemon import Daemon
from wesher.admin.joining.next_boot import NextBoot
from wesher.common.host.programs import run_program
from wesher.common.output.messages import CommandError
from wesher.common.service.running_helper import find_helper, list_hosts_files
from wesher.common.waiting import retry
from wesher.common.wording.advice import get_setup
from wesher.common.wording.text import Name
from wesher.launcher.names.held_names import WrittenName, disable_line, erase_from_record, list_written_names

_TUNNEL_REMOVAL_TIMEOUT_S: Final = 10.0


def list_held_names(daemon: Daemon) -> list[WrittenName]:
    """Return the names that are in the hosts file although their nodes have no tunnel."""
    return [entry for entry in list_written_names(daemon.interface, _list_files(daemon)) if not entry.has_tunnel]


def release_names(daemon: Daemon, names: Sequence[Name]) -> Iterator[Name]:
    """Let the DNS answer for these names again, and yield each as it is released. Raises CommandError if one can't be,
    and changes nothing if one is unknown."""
    hosts_files = _list_files(daemon)
    entries = list_written_names(daemon.interface, hosts_files)
    entries_to_release = []
    for name in names:
        matches = _find_entries(name, entries)
        if not matches:
            command = f"wesher release-name{get_setup().interface_option}"
            raise CommandError(f"{name} is not held; to list the names that are, run: {command}")
        entries_to_release += matches

    for name in names:
        if _has_tunnel(name, entries):
            _remove_tunnel(daemon, name, hosts_files)

    # `_remove_tunnel` makes the mesh forget the node. In a mesh without an owner, that removes the node's name from the
    # hosts file too. So read the files again, and release only the entries that remain.
    still_written = {(entry.name, entry.path) for entry in list_written_names(daemon.interface, hosts_files)}
    key_dir = NextBoot.read(daemon).key_dir
    for entry in entries_to_release:
        if (entry.name, entry.path) in still_written:
            _release(entry, daemon.interface, key_dir)
        yield Name(entry.name)


def _list_files(daemon: Daemon) -> Collection[str]:
    return dict.fromkeys((*list_hosts_files(daemon.interface), daemon.settings.get_text("hosts-file")))


def _find_entries(name: Name, entries: Sequence[WrittenName]) -> list[WrittenName]:
    """Return the hosts file's entries for `name`, which may lack the hosts suffix."""
    wanted = name.raw.lower()
    exact_matches = [entry for entry in entries if entry.name == wanted]
    if exact_matches:
        return exact_matches
    return [entry for entry in entries if entry.name.partition(".")[0] == wanted]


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

    def is_gone() -> bool:
        return not _has_tunnel(name, list_written_names(daemon.interface, hosts_files))

    # If `forget` has failed, there is nothing to wait for, but the tunnel may be gone anyway.
    if not retry(_TUNNEL_REMOVAL_TIMEOUT_S if result.returncode == 0 else 0, is_gone):
        raise CommandError(
            f"{name} still has a tunnel, and has not failed; connect to its host's own address instead, or see: "
            "sudo wesher members"
        )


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
