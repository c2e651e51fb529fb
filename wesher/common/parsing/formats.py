"""The files that wesher stores, and the versions of their formats.

A release opens whatever an earlier one has stored, and tests/golden/stored has a sample of each version. A release can
also meet the files of a later one, after a rollback or in a shared home directory. So there are two ways to change a
format:

- Add something that an older release can safely ignore: a JSON member, a comment, or a new kind of line. The version
  stays, and older releases keep the addition when they rewrite the file.
- For anything else, raise the version. The file states it in the JSON member `format`, or in a line
  `# wesher format N`. Older releases then say that it comes from a later version, and don't overwrite it. The
  state file is backed up instead, because the agent can't run without writing it. `wesher-owner apply` rewrites an
  exit filter and the guests of a mesh file, which only repeat that file.

A file that states no version has version 1, unless its reader can tell by other means that it has version 2.

Some files can't be refused, because the node has to start, or has to record a revocation. Their lines keep their
meaning for good, and a change that can't be an addition takes a new file name.
"""

from __future__ import annotations

import re
from enum import Enum
from typing import Final

_VERSION_LINE: Final = re.compile(r"^# wesher format ([0-9]{1,9})[ \t\r]*$", re.MULTILINE)


def find_version(text: str) -> int | None:
    """Return the version that a text file states, if any."""
    line = _VERSION_LINE.search(text)
    return int(line[1]) if line else None


class LaterFormat(ValueError):
    """A file was written by a later release, and this one might misread it."""

    def __init__(self, path: str) -> None:
        super().__init__(f"{path} was written by a later version of wesher; keep the file, and install that version")


class StoredFile(Enum):
    """Each kind of file that outlives a reboot, with its `file_name` and the `version` that this release writes."""

    # On the owner's computer. KEY is the path of the owner key.
    MESH_FILE = "mesh.toml", 1
    TRUST = "KEY.trusted", 2
    OWNER_RECORD = "KEY.signed", 1
    SUDO_GROUPS = "KEY.sudo", 1
    GUEST_KEY_COPY = "KEY.guest-key.ID", 1

    # On a node.
    STATE = "INTERFACE.json", 1
    RETIRED_GUESTS = "wesher.retired-guests", 2
    IDENTITY_CHANGE = "wesher.identity", 1
    GUESTS = "wesher-guests.conf", 1
    EXIT_FILTER = "wesher-guests.exit-filter", 1
    CONNECTIONS = "DAY.log", 1
    CONNECTIONS_STATE = "coverage.json", 1

    # On a node, and never refused.
    SETTINGS = "wesher", 1  # and its copies, wesher.last-good and wesher.before-set
    CLUSTER_KEY = "wesher.cluster-key", 1
    NODE_KEY = "INTERFACE.key", 1
    NODE_NAME = "INTERFACE.name", 1
    REVOKED_KEYS = "INTERFACE.revoked", 1
    BLOCKED_ADDRESSES = "INTERFACE.blocked", 1
    HELD_NAMES = "INTERFACE.names", 1
    INSTALLED_PATHS = "installed", 1
    UPGRADE_TRIAL = "trial.json", 1

    def __init__(self, file_name: str, version: int) -> None:
        self.file_name = file_name
        self.version = version

    def is_later(self, version: object) -> bool:
        """Return whether `version`, as a file states it, is above the one that this release writes."""
        return isinstance(version, int) and version > self.version

    def check_text(self, path: str, text: str) -> None:
        """Raise LaterFormat if a line of the file at `path` states a later version."""
        if self.is_later(find_version(text)):
            raise LaterFormat(path)

    def check_json(self, path: str, value: object) -> None:
        """Raise LaterFormat if `value`, from the file at `path`, is an object that states a later version."""
        if isinstance(value, dict) and self.is_later(value.get("format")):
            raise LaterFormat(path)
