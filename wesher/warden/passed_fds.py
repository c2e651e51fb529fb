"""Keeping the agent from sending file descriptors to the warden."""

import socket
from contextlib import suppress
from typing import Final

SO_PASSRIGHTS: Final = 83
"""Whether a socket accepts file descriptors from its peer. It is new in Linux 6.16, and Python has no name for it."""


def refuse_passed_fds(sock: socket.socket) -> None:
    """Have the kernel, if it can, refuse file descriptors sent to `sock`. Otherwise recv(2) has to close them, which
    can block for a long time. Connections inherit the option from their listener, so set it before listening."""
    with suppress(OSError):
        sock.setsockopt(socket.SOL_SOCKET, SO_PASSRIGHTS, 0)
