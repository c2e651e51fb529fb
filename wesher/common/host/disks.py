"""Detect a file system that is read-only, which usually means that the kernel has found an error on its disk."""

from __future__ import annotations

import os
import re
from contextlib import suppress

from wesher.common.host.files import read_text


def find_read_only_mount(*paths: str) -> str:
    """Return the mount point of the first path that is certain to be read-only for the whole host, or "".

    statvfs alone would mistake the caller's own sandbox for the disk. It would also miss a failed ext4, which since
    Linux 6.15 stays mounted read-write, with the option emergency_ro.
    """
    for path in paths:
        with suppress(OSError):
            directory, options = _find_mount(os.path.realpath(path))
            if "emergency_ro" in options:
                return directory
            if "ro" in options and os.statvfs(path).f_flag & os.ST_RDONLY:
                return directory
    return ""


def _find_mount(path: str) -> tuple[str, list[str]]:
    """Return the mount point and options of `path`, as the init process sees them. Raises OSError if we may not read
    its list of mounts."""
    options_by_mount = {}
    for line in read_text("/proc/1/mounts").split("\n"):
        if line:
            columns = line.split(" ")  # device, mount point, type, options, ...
            options_by_mount[_unescape(columns[1])] = columns[3].split(",")

    while path not in options_by_mount and path != "/":
        path = os.path.dirname(path)
    return path, options_by_mount.get(path, [])


def _unescape(field: str) -> str:
    """Decode the octal escapes with which the kernel writes spaces and the like in a mount point."""
    return re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), field)
