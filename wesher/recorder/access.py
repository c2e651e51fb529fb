"""What the recorder's sandbox has to let it read, which may change while it runs.

A Landlock rule belongs to a file, not to its name, and a sandbox can't be widened. So the recorder has itself restarted
if the helper creates its record of names, as at a node's first start, or if the node gets its first guest.
"""

from __future__ import annotations

import os
import stat
from contextlib import suppress

from wesher.admin.connections.identities import read_own_guests
from wesher.common.config.settings import Settings
from wesher.common.ipc.verdicts import GATEWAY_DIR
from wesher.common.service.running_helper import SETTINGS_DIRECTORY
from wesher.launcher.names.recorded_names import locate_names_record


def find_sources(settings: Settings) -> dict[str, int]:
    """Return the inode of each file or directory from which the recorder takes names and rules, by its path."""
    names = locate_names_record(settings.get_text("key-dir"), settings.get_text("interface"))
    inodes = {}
    for path in (names, GATEWAY_DIR, os.path.dirname(SETTINGS_DIRECTORY)):
        with suppress(OSError):
            status = os.lstat(path)
            if not stat.S_ISLNK(status.st_mode):  # a link next to the node key might lead to it
                inodes[path] = status.st_ino
    return inodes


def has_guests(settings: Settings) -> bool:
    with suppress(OSError, ValueError):  # each reading reports that
        roster = read_own_guests(settings)
        return roster is not None and bool(roster.guests)
    return False
