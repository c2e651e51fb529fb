"""The public file, through which a user without access to the control socket reads the agent's public view.

Every user may read the file, and only the agent writes it. Opening it is the request: inotify tells the agent, which
then writes a new line over the old one, and the reader keeps opening it until that line appears.

    SERIAL CHECKSUM JSON

The serial number tells a new line from the last, and the checksum tells a whole one from one that is being written. The
agent holds a write lock for as long as it lives, which exposes a file that has outlived it.

docs/internals/decisions.md explains why this isn't a second socket.
"""

from __future__ import annotations

import errno
import os
import stat
import time
from binascii import crc32
from typing import Final

from wesher.common.host.files import find_lock_holder

STARTING: Final = b"starting\n"
READY: Final = b"ready\n"
"""The file's lines before the first view: until the agent can build one, and until somebody asks for one."""

_POLL_INTERVAL_S: Final = 0.02


def encode_view(serial: int, body: bytes) -> bytes:
    return b"%d %08x %s\n" % (serial, crc32(body), body)


def request_view(path: str, timeout_s: float, max_bytes: int) -> bytes | None:
    """Ask the agent for its public view, and return that as JSON, or None if the agent is still starting.

    Opening the file is the request. The agent learns of it through inotify, and overwrites the file's single line with
    a new view. So this rereads the file until the line has changed and is complete.

    Raises ConnectionRefusedError if the agent is gone, TimeoutError if it doesn't write a view in time, another OSError
    if the file can't be read, and ValueError if it is too long or not a regular file.
    """
    deadline = time.monotonic() + timeout_s
    old_line = _read_line(path, max_bytes)  # opening the file asks the agent for a new line

    line = old_line
    while True:
        if line == STARTING:
            return None
        if line != old_line:
            view = _decode_view(line)
            if view:  # otherwise, the new line has no complete view yet
                return view

        if time.monotonic() >= deadline:
            raise TimeoutError
        time.sleep(_POLL_INTERVAL_S)
        line = _read_line(path, max_bytes)


def _decode_view(line: bytes) -> bytes | None:
    """Return the JSON in a line, or None if its checksum is wrong, as it is while the line is being written."""
    _serial, _, after_serial = line.removesuffix(b"\n").partition(b" ")
    checksum, _, body = after_serial.partition(b" ")
    return body if checksum == b"%08x" % crc32(body) else None


def _read_line(path: str, max_bytes: int) -> bytes:
    """Return the file's first line. Raises ConnectionRefusedError if no agent holds its lock, and ValueError if the
    line is too long or the file is not a regular one."""
    with open(path, "rb", opener=_open_distrustfully) as file:
        if not stat.S_ISREG(os.fstat(file.fileno()).st_mode):
            raise ValueError("not a regular file")
        if find_lock_holder(file.fileno()) is None:
            raise ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))
        line = file.readline(max_bytes + 1)
    if len(line) > max_bytes:
        raise ValueError(f"more than {max_bytes >> 20} MiB")
    return line


def _open_distrustfully(path: str, flags: int) -> int:
    """Open a file without following a link or blocking. A compromised agent may have replaced it with a link to one of
    the user's files, or with a FIFO."""
    return os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK)
