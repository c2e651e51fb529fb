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
    """Return the JSON of a view written since this call began, or None if the agent is still starting.

    Raises ConnectionRefusedError if the agent is gone, TimeoutError, any other OSError, or ValueError.
    """
    deadline = time.monotonic() + timeout_s
    line = former = _read_line(path, max_bytes)
    while line != STARTING:
        if line != former and (body := _decode_view(line)):
            return body
        if time.monotonic() >= deadline:
            raise TimeoutError
        time.sleep(_POLL_INTERVAL_S)
        line = _read_line(path, max_bytes)
    return None


def _decode_view(line: bytes) -> bytes | None:
    checksum, _, body = line.removesuffix(b"\n").partition(b" ")[2].partition(b" ")
    return body if checksum == b"%08x" % crc32(body) else None


def _read_line(path: str, max_bytes: int) -> bytes:
    """A compromised agent may have replaced the file with a link to one of the user's, or with a FIFO."""
    with open(path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NOFOLLOW | os.O_NONBLOCK)) as file:
        if not stat.S_ISREG(os.fstat(file.fileno()).st_mode):
            raise ValueError("not a regular file")
        if find_lock_holder(file.fileno()) is None:
            raise ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))
        line = file.readline(max_bytes + 1)
    if len(line) > max_bytes:
        raise ValueError(f"more than {max_bytes >> 20} MiB")
    return line
