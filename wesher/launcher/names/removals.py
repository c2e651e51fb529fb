"""How often another program has removed the nodes' names from the hosts file since the helper first started.

The count is the length of a file next to the helper's settings, to which whoever restores the names appends a byte.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from wesher.common.host.files import open_regular_file, umask
from wesher.common.service.running_helper import ConfiguredSettings, locate_directory
from wesher.common.wording.faults import Diagnosis, Fault

MIN_REMOVALS: Final = 2  # a single one may have been an administrator's slip
REPORTED_FOR_S: Final = 86400.0  # after the last one, so that a nightly job stays in view


def open_removals(interface: str) -> int | None:
    """Open or create the file for the helper to append to, and return its file descriptor. Return None if that fails,
    without a warning, because the launcher warns about that directory elsewhere."""
    with suppress(OSError), umask(0o022):
        os.makedirs(locate_directory(interface), exist_ok=True)
        return _open(interface, os.O_CREAT)
    return None


def count_removal(interface: str) -> None:
    """Add one to the count, if the file exists. This doesn't create it, because a rewrite of the hosts file during the
    boot is over before ordinary services start."""
    with suppress(OSError), open(_open(interface), "ab", 0) as file:
        file.write(b"!")


def find_repeated_removals(interface: str) -> Iterator[Diagnosis]:
    """Yield a fault if the names have been removed repeatedly, and recently. There is none with --hosts-suffix, because
    a missing name then only makes a connection fail for a moment."""
    path = _locate(interface)
    with suppress(OSError):
        info = os.stat(path)
        is_recurring = info.st_size >= MIN_REMOVALS and time.time() - info.st_mtime < REPORTED_FOR_S
        if is_recurring and not ConfiguredSettings(interface).get_text("hosts-suffix"):
            yield Fault.NAMES_KEEP_VANISHING(path=path)


def _open(interface: str, flags: int = 0) -> int:
    """Open the file for appending, unless it is a link. The directory may belong to the helper's user, who must not be
    able to make root write to another file."""
    return open_regular_file(_locate(interface), os.O_WRONLY | os.O_APPEND | flags, 0o644)


def _locate(interface: str) -> str:
    return f"{locate_directory(interface)}/{interface}.removals"
