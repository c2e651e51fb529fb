"""What the commands that install and remove wesher have in common."""

from __future__ import annotations

import os

from wesher.common.host.release import find_release
from wesher.common.output.messages import UserError


def require_release() -> str:
    """Return the directory of this release. Raises UserError if wesher wasn't installed from a release file, or if the
    user isn't root."""
    release = find_release()
    if release is None:
        raise UserError("this wesher was not installed from a release file; remove it with the tool that installed it")
    if os.geteuid() != 0:
        raise UserError("this needs root; use sudo")
    return release
