"""Writing to systemd's journal. This is separate from log.py because most commands never need `logging`."""

import os
from enum import IntEnum
from typing import Final

JOURNAL: Final = "JOURNAL_STREAM"  # systemd.exec(5): the device and inode of a standard error that is the journal

_STANDARD_ERROR: Final = 2


class Priority(IntEnum):
    """As in syslog(3)."""

    ERROR = 3
    WARNING = 4
    INFO = 6
    DEBUG = 7


def is_journal() -> bool:
    """Return whether standard error is connected to systemd's journal."""
    return os.environ.get(JOURNAL) == file_identity(_STANDARD_ERROR)


def file_identity(fd: int) -> str:
    """Return the device and inode of an open file in the format of JOURNAL_STREAM, or "" if `fd` is closed."""
    try:
        info = os.fstat(fd)
    except OSError:
        return ""
    return f"{info.st_dev}:{info.st_ino}"


def journal_prefix(priority: Priority) -> str:
    """Return the prefix that sets a line's priority in the journal, such as `<6>`, or "" for any other log."""
    return f"<{priority}>" if is_journal() else ""
