"""Connecting to the control socket. This is separate from the client so that the launcher needn't load that as root."""

from __future__ import annotations

import errno
import os
import socket
import stat


def connect_control_socket(path: str) -> socket.socket:
    """Return a non-blocking connection to `path`. Raises OSError, such as BlockingIOError if the backlog is full.

    A compromised agent can replace `path` with a symlink to any other socket, which a request from root must not reach.
    So the file is opened and checked first, and the connection is made through that file descriptor.
    """
    fd = os.open(path, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        if not stat.S_ISSOCK(os.fstat(fd).st_mode):
            raise OSError(errno.ENOTSOCK, os.strerror(errno.ENOTSOCK))

        connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            connection.setblocking(False)  # noqa: FBT003 - it takes no keywords
            connection.connect(f"/proc/self/fd/{fd}")
        except OSError:
            connection.close()
            raise
        return connection
    finally:
        os.close(fd)
