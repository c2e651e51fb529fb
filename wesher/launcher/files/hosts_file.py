"""Open the hosts file for the helper, which cannot open any file itself, and clean it after the helper has gone."""

from __future__ import annotations

import os
import re
import stat
from dataclasses import replace

from privhelper.hosts import BANNER, MAX_FILE, HostsFile
from privhelper.policy import Pinned
from wesher import user_messages


class HostsFileUnavailable(Exception):
    """The reason why there is no hosts file to manage, and the remedy, in one line."""

    def __init__(self, reason: str) -> None:
        super().__init__(
            f"{reason}, so no names of members are written; correct this, or give --hosts-file or --no-etc-hosts"
        )


def open_hosts_file(path: str) -> int:
    """Return a descriptor of the hosts file, for reading and writing. Raises HostsFileUnavailable."""
    try:
        fd = os.open(path, os.O_RDWR | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError as error:
        reason = user_messages.explain_open_error(error, path)
        raise HostsFileUnavailable(f"{path} cannot be opened ({reason})") from None
    info = os.fstat(fd)
    if not stat.S_ISREG(info.st_mode) or info.st_uid not in (0, os.geteuid()):
        os.close(fd)
        raise HostsFileUnavailable(f"{path} is not a regular file that belongs to root")
    return fd


def open_hosts_file_or_warn(pinned: Pinned) -> int | None:
    """Return a descriptor of the hosts file, None with `--no-etc-hosts`. If it cannot be used, warn and return None."""
    if not pinned.etc_hosts:
        return None
    try:
        return open_hosts_file(pinned.hosts_file)
    except HostsFileUnavailable as error:
        user_messages.warn(str(error))
        return None


def remove_names(path: str, pinned: Pinned) -> None:
    """Remove the lines of `pinned.interface` from the hosts file at `path`, if it has any. Raises OSError.

    Unlike `open_hosts_file`, this accepts a symbolic link and any owner, as systemd does when it opens the file.
    """
    if not os.path.isfile(path):
        return
    with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
        if not re.search(re.escape(BANNER + pinned.interface.encode("ascii")) + rb"(?!\S)", file.read(MAX_FILE) or b""):
            return
    with open(path, "r+b") as file:
        HostsFile(file.fileno(), replace(pinned, hosts_file=path), alone=False).clear()
