"""A real ext4 file system for some of a machine's directories, which can fill up or fail without harming the host."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Final

# The mount exists only in this shell's namespace, which lasts until the test process closes the pipe or dies.
_HOLD: Final = """
mkfs.ext4 -q -b 4096 -N 8192 "$0/image" 512M >/dev/null
mount -o loop,errors=remount-ro "$0/image" "$0"
findmnt --noheadings --output SOURCE "$0"
exec cat
"""


class SmallDisk:
    """Starts with a copy of the top-level `directories` of `root`. `place` is an empty directory on the host."""

    def __init__(self, place: Path, root: Path, directories: Sequence[str]) -> None:
        command = ["unshare", "--mount", "--propagation=private", "sh", "-ec", _HOLD, str(place)]
        self._holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        assert self._holder.stdout is not None
        self._place = place
        self._device = Path(self._holder.stdout.readline().strip())
        assert self._device.name.startswith("loop"), "cannot mount a file system from a loop device"
        self.files = Path(f"/proc/{self._holder.pid}/root{place}")
        self.enter = ("nsenter", f"--target={self._holder.pid}", "--mount", "--")
        self.bind_options = [f"--bind={place}{directory}:{directory}" for directory in directories]

        subprocess.run(["cp", "--archive", *(f"{root}{path}" for path in directories), self.files], check=True)
        # Otherwise journald would free space whenever it runs out, and lose the log of a failed test.
        subprocess.run(["rm", "-rf", self.files / "var/log/journal"], check=True)

    def is_full(self) -> bool:
        usage = os.statvfs(self.files)
        return 0 in (usage.f_bavail, usage.f_favail)

    def fail(self) -> None:
        """Report an error to ext4, which then refuses all writes, even to files that are open."""
        subprocess.run(["sync", "--file-system", self.files], check=True)
        Path("/sys/fs/ext4", self._device.name, "trigger_fs_error").write_text("test")

    def remount(self, mode: str) -> None:
        """`mode` is "ro" or "rw". The former needs the machine to be off."""
        subprocess.run([*self.enter, "mount", "-o", f"remount,{mode}", self._place], check=True)

    def close(self) -> None:
        self._holder.communicate()
