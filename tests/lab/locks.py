"""Locks between test runs on one machine."""

from pathlib import Path
from typing import Final, TextIO

DIRECTORY: Final = Path("/var/cache/wesher/locks")
"""dist/dev/setup.sh has its lock files there too."""


def open_lock(name: str) -> TextIO:
    """Open the lock file `name` for flock(2).

    Other users have no access to its directory, because an open file is enough to hold a lock. Otherwise any user could
    make root's tests wait for ever.
    """
    DIRECTORY.parent.mkdir(parents=True, exist_ok=True)
    DIRECTORY.mkdir(mode=0o700, exist_ok=True)
    return (DIRECTORY / name).open("w")
