"""List the processes in /proc. Any user can disguise their own, so never base a security decision on a name."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import NamedTuple


class Process(NamedTuple):
    pid: int
    directory: str

    def read_name(self) -> str:
        """Return the name that ps(1) shows, or "" if the process has exited."""
        try:
            with open(f"{self.directory}/comm", "rb") as file:
                return os.fsdecode(file.read().removesuffix(b"\n"))
        except OSError:
            return ""

    def read_program(self) -> str:
        """Return the file name of the executable, or "" for a kernel thread or a process that has exited. For another
        user's process this falls back to `read_name`, which is the name of a script rather than of its interpreter."""
        try:
            return os.path.basename(os.readlink(f"{self.directory}/exe"))
        except PermissionError:
            return self.read_name()
        except OSError:
            return ""


def has_processes(uid: int) -> bool:
    """Return whether this user runs a visible process. One that has exited, but not been waited for, doesn't count."""
    for process in list_processes():
        with suppress(OSError), open(f"{process.directory}/status", "rb") as file:
            status = file.read()
            is_of_user = b"\nUid:\t%d\t" % uid in status
            has_exited = b"\nState:\tZ" in status and b"\nThreads:\t1\n" in status
            if is_of_user and not has_exited:
                return True
    return False


def list_processes(proc_directory: str = "/proc") -> list[Process]:
    """Return the visible processes. If pid 1 is not among them, those of other users are hidden."""
    return [Process(int(name), f"{proc_directory}/{name}") for name in os.listdir(proc_directory) if name.isdigit()]
