"""The connection to the control socket. The launcher needs only this part of the client, and starts sooner so."""

from __future__ import annotations

import errno
import os
import socket
import stat


def connect_control_socket(path: str) -> socket.socket:
    """Return a non-blocking connection to the socket `path`. Raises OSError: BlockingIOError if too many others wait.

    An attacker who controls the agent can replace `path` by a link to any other socket. A request from root must not
    reach that one. So the file is opened and checked first, and the connection uses the same descriptor.
    """
    fd = os.open(path, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        if not stat.S_ISSOCK(os.fstat(fd).st_mode):
            raise OSError(errno.ENOTSOCK, os.strerror(errno.ENOTSOCK))
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            connection.setblocking(False)
            connection.connect(f"/proc/self/fd/{fd}")
        except OSError:
            connection.close()
            raise
        return connection
    finally:
        os.close(fd)
