"""The state file that an earlier start has left on this host."""

from __future__ import annotations

import base64
import os
from pathlib import Path

from wesher.common.state.saved_state import SavedState, render_state

KEY, OTHER_KEY = bytes(range(32)), bytes(32)
KEY_TEXT = base64.b64encode(KEY).decode()
KEY_ONLY = SavedState(KEY, (), None)


def save(directory: Path, state: SavedState | bytes) -> Path:
    """Write a state file, and return its path."""
    path = directory / "state" / "wgoverlay.json"
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(state if isinstance(state, bytes) else render_state(state))
    if os.geteuid() == 0:
        os.chown(path, 64001, 64001)
    return path
