"""The log process, which copies the other processes' output to the operator's terminal or log file.

A process that holds a terminal, even write-only, can read what the operator types and pause everyone's output. One that
holds a log file can rewrite it. So the others write to a pipe, and only `cat -v` has the real thing. If the disk fills
up, cat exits and the shell restarts it a second later. Both exit with the last writer.
"""

from __future__ import annotations

import os
from typing import Final

from privhelper.sandbox import drop_privileges
from wesher.common.config.options import SANDBOX_OFF
from wesher.common.host.programs import BASE_ENVIRONMENT, find_program
from wesher.common.host.users import Credentials, set_resource_limits
from wesher.launcher.sandbox.landlock import Grants
from wesher.launcher.sandbox.prepare import (
    enter_sandbox,
    prepare_sandbox,
)
from wesher.launcher.sandbox.profiles import LOG_PROFILE
from wesher.launcher.spawn import block_signals, reopen_for_append, spawn

COMMAND: Final = ("/bin/sh", "-c", "until cat -v; do sleep 1; done")

_BUSYBOX_COMMAND: Final = ("/bin/sh", "-c", r"until tr -c '\n\t -~' '?'; do sleep 1; done")
"""BusyBox's `cat -v` holds its output back until a buffer is full. Its tr doesn't."""

_PROGRAM_DIRECTORIES: Final = ("/bin", "/usr/bin", "/lib", "/lib64", "/usr/lib", "/usr/lib64")
_READ_AT_START: Final = ("/etc/ld.so.cache",)
_MAX_OPEN_FDS: Final = 32


def start_log_process(user: Credentials, sandbox_mode: str, *held_fds: int) -> int:
    """Start the log process as `user`, and return the write end of its pipe. The process also gets `held_fds`, which it
    merely keeps open for as long as it lives."""
    reader, writer = os.pipe()

    def before_exec() -> None:
        os.setsid()  # Ctrl-C must only reach the helper, which still logs after it
        block_signals()  # permanently: this process must exit only with its last writer
        user.assume()
        if sandbox_mode == SANDBOX_OFF:
            return

        prepared = prepare_sandbox(sandbox_mode, LOG_PROFILE, Grants(read=_READ_AT_START, execute=_PROGRAM_DIRECTORIES))
        drop_privileges()
        set_resource_limits(_MAX_OPEN_FDS, allow_threads=True)
        enter_sandbox(prepared)

    errors = reopen_for_append(2)
    command = _BUSYBOX_COMMAND if _is_cat_from_busybox() else COMMAND
    environment = BASE_ENVIRONMENT | {"LANG": "C"}  # a locale's tables would take as much memory as the program
    spawn(command, environment, [reader, errors, errors, *held_fds], before_exec)
    os.close(reader)
    return writer


def _is_cat_from_busybox() -> bool:
    cat = find_program("cat")
    busybox = find_program("busybox")
    return cat is not None and busybox is not None and os.path.samefile(cat, busybox)
