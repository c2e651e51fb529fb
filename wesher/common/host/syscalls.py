"""Wrappers for system calls that Python offers only in part, or omits when it is built against an old C library, as
conda-forge's is."""

from __future__ import annotations

import ctypes
import fcntl
import os
import socket
from typing import Final

from privhelper.sandbox import LIBC, check_libc_result

_MFD_CLOEXEC: Final = 1
_MFD_ALLOW_SEALING: Final = 2
_F_ADD_SEALS: Final = 1033
_F_SEAL_GROW: Final = 4
_FALLOC_FL_KEEP_SIZE: Final = 1
IN_ATTRIB: Final = 0x4  # which includes the loss of a link, as when the file is replaced
IN_CLOSE_WRITE: Final = 0x8
IN_OPEN: Final = 0x20
IN_MOVED_TO: Final = 0x80
IN_CREATE: Final = 0x100
IN_DELETE: Final = 0x200

# The same on all architectures. glibc has only had functions for them since 2.36.
_SYS_PIDFD_SEND_SIGNAL: Final = 424
_SYS_PIDFD_OPEN: Final = 434


def make_memfd(name: str, content: bytes = b"") -> int:
    """Return the file descriptor of an in-memory file with `content`, positioned at its start. Raises OSError."""
    fd = _check_fd(LIBC.memfd_create(name.encode(), _MFD_CLOEXEC))
    os.pwrite(fd, content, 0)
    return fd


def make_bounded_memfd(name: str, max_bytes: int) -> int:
    """Return the file descriptor of an in-memory file that can't grow beyond `max_bytes`. It has that size from the
    start, but only what is written takes memory. Raises OSError."""
    fd = _check_fd(LIBC.memfd_create(name.encode(), _MFD_CLOEXEC | _MFD_ALLOW_SEALING))
    os.ftruncate(fd, max_bytes)
    fcntl.fcntl(fd, _F_ADD_SEALS, _F_SEAL_GROW)
    return fd


def preallocate(fd: int, length_bytes: int) -> None:
    """Like os.posix_fallocate from offset 0, but the file keeps its size. Raises OSError."""
    check_libc_result(LIBC.fallocate(fd, _FALLOC_FL_KEEP_SIZE, ctypes.c_int64(0), ctypes.c_int64(length_bytes)))


def watch_file(path: str, events: int) -> int:
    """Return an inotify file descriptor that becomes readable after any of `events`. Raises OSError."""
    fd = _check_fd(LIBC.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC))
    add_watch(fd, path, events)
    return fd


def add_watch(fd: int, path: str, events: int) -> None:
    """Have the inotify file descriptor `fd` watch `path` too, unless it does already. Raises OSError."""
    _check_fd(LIBC.inotify_add_watch(fd, os.fsencode(path), events))


def open_pidfd(pid: int) -> int:
    """Like os.pidfd_open."""
    return _check_fd(LIBC.syscall(_SYS_PIDFD_OPEN, pid, 0))


def signal_pidfd(pidfd: int, number: int) -> None:
    """Like signal.pidfd_send_signal."""
    check_libc_result(LIBC.syscall(_SYS_PIDFD_SEND_SIGNAL, pidfd, number, None, 0))


def exchange_socket_option(sock: socket.socket, level: int, option: int, request: bytes) -> bytes:
    """Like getsockopt, for an option whose buffer holds a request on the way in. Raises OSError."""
    buffer = ctypes.create_string_buffer(request, len(request))
    size = ctypes.c_uint(len(request))
    check_libc_result(LIBC.getsockopt(sock.fileno(), level, option, buffer, ctypes.byref(size)))
    return buffer.raw


def _check_fd(result: int) -> int:
    """Return a file descriptor that the C library has returned. Raises OSError if it is negative, which means
    failure."""
    check_libc_result(min(result, 0))
    return result
