"""Control sockets that no daemon serves."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from wesher.admin.control.client import connect_control_socket


@contextmanager
def listening(path: str, backlog: int) -> Iterator[socket.socket]:
    """Listen on a socket at `path`."""
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(path)
        listener.listen(backlog)
        yield listener


@contextmanager
def full_queue(path: str) -> Iterator[socket.socket]:
    """Listen on a socket whose queue is full, and accept no connection."""
    with listening(path, 0) as listener, socket.socket(socket.AF_UNIX) as first:
        first.connect(path)
        with pytest.raises(BlockingIOError):
            connect_control_socket(path)
        yield listener
