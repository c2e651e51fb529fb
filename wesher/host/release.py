"""Find the release directory that this process runs from (dist/build.sh describes what it holds)."""

from __future__ import annotations

import os
import sys
from typing import Final

ROOT: Final = "/opt/wesher"
"""Has a directory for each version, and the link `current`."""


def find_release() -> str | None:
    """Return a path such as /opt/wesher/1.0.0-1, or None if wesher was installed some other way, such as with pip."""
    directory = os.path.dirname(os.path.dirname(os.path.realpath(sys.executable)))
    return directory if os.path.isfile(f"{directory}/build-id") else None
