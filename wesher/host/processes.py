"""List the processes in /proc. Any user can disguise their own, so never base a security decision on this."""

from __future__ import annotations

import os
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


def list_processes(proc_directory: str = "/proc") -> list[Process]:
    """Return the visible processes. If pid 1 is not among them, those of other users are hidden."""
    return [Process(int(name), f"{proc_directory}/{name}") for name in os.listdir(proc_directory) if name.isdigit()]
