"""A cgroup for one machine.

`systemd-nspawn --keep-unit` runs its machine in `payload`, below the cgroup that it was started in. Machines started
from the same cgroup would share that tree, so each systemd would take the other machines' services for its own: it
would fail to stop them, kill them, or attach its filters to them.
"""

from __future__ import annotations

import os
import re
import secrets
import time
from pathlib import Path
from typing import Final

from tests.lab import bound

ROOT: Final = Path("/sys/fs/cgroup")


class Cgroup:
    """A new cgroup below that of this process. `path` is its directory in the unified hierarchy."""

    def __init__(self) -> None:
        (parent,) = re.findall(r"^0::/(.*)$", Path("/proc/self/cgroup").read_text(), re.MULTILINE)
        self._name = Path(parent, f"machine-{secrets.token_hex(8)}")
        is_hybrid = (ROOT / "unified").is_dir()
        self.path = (ROOT / "unified" if is_hybrid else ROOT) / self._name
        self.path.mkdir()

    def remove(self) -> None:
        """Wait for its processes to exit, and remove it, along with the copy that systemd keeps on a hybrid host."""
        deadline = time.monotonic() + bound(30)
        while self.path.exists() and "populated 1" in (self.path / "cgroup.events").read_text():
            assert time.monotonic() < deadline, f"processes are still running in {self.path}"
            time.sleep(0.01)
        for top in (self.path, ROOT / "systemd" / self._name):
            for directory, _, _ in os.walk(top, topdown=False):
                os.rmdir(directory)
