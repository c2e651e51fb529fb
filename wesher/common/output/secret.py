"""Keep a secret, such as a token, private when it is redirected to a file, which usually gets mode 644."""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from typing import Final

from wesher.common.output.messages import warn

_STANDARD_OUTPUT: Final = 1


def make_output_private() -> None:
    """If the standard output is a regular file, take away all permissions but its owner's. Warn if that has no effect,
    as on a FAT file system.

    Call this before contacting the agent, because root's command then continues in a child that writes to a pipe.
    """
    mode = os.fstat(_STANDARD_OUTPUT).st_mode
    if not stat.S_ISREG(mode):
        return

    with suppress(OSError):
        os.fchmod(_STANDARD_OUTPUT, mode & stat.S_IRWXU)
    if os.fstat(_STANDARD_OUTPUT).st_mode & (stat.S_IRGRP | stat.S_IROTH):
        warn("other users can read the file that this secret goes to, and its mode cannot be changed; move it")
