"""Features that only newer kernels have. The kernel is tested, because distributions add features to older versions."""

from __future__ import annotations

import socket
from typing import Final

SO_PASSRIGHTS: Final = 83
"""A second copy of the number in wesher/warden/passed_fds.py. So the tests notice if the first one is wrong."""


def can_refuse_descriptors() -> bool:
    """Return whether a socket can refuse the descriptors that others send (Linux 6.16)."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as probe:
        try:
            probe.setsockopt(socket.SOL_SOCKET, SO_PASSRIGHTS, 0)
        except OSError:
            return False
    return True
