"""Read and write whole files.

A file is written under a temporary name and then renamed, so readers see either the old content or all of the new.
Root does this in directories that another user may control. The temporary file is therefore always created afresh and
private, never through a symbolic link, and its owner and mode are set through the file descriptor.
"""

from __future__ import annotations

import errno
import fcntl
import os
import stat
import struct
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Final

_FLOCK: Final = struct.Struct("@hhqqi4x")  # struct flock: type, whence, start, length, pid


def identify_file(path: str) -> str:
    """Return a text that is the same for a file under all its paths and mounts, or "" if it is missing."""
    try:
        info = os.stat(path)
    except OSError:
        return ""
    return f"{info.st_dev}:{info.st_ino}"


def read_text(path: str) -> str:
    """Return the text of a file with its line endings untouched, or "" if there is no such file."""
    try:
        with open(path, encoding="utf-8", errors="surrogateescape", newline="") as file:
            return file.read()
    except FileNotFoundError:
        return ""


def open_regular_file(path: str, flags: int, mode: int = 0o600) -> int:
    """Like `os.open`, for a directory in which a less privileged process may have planted something.

    Raises OSError for a symbolic or hard link, which could lead to any other file, and for a FIFO, which could block.
    """
    fd = os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK, mode)
    info = os.fstat(fd)
    if not stat.S_ISREG(info.st_mode) or info.st_nlink > 1:
        os.close(fd)
        raise OSError(errno.EINVAL, "it is not a regular file, or has hard links", path)
    return fd


def name_temporary(path: str) -> str:
    """Return where a file's next version is written. Whatever has that name is deleted, so it is one that nobody would
    give to a draft of their own. It is always the same, so that a killed process leaves only one file behind."""
    return f"{path}.wesher-new"


def write_file(
    path: str,
    content: bytes,
    *,
    mode: int | None = None,
    owner: tuple[int, int] | None = None,
    temporary: str = "",
    durable: bool = True,
    overwrite: bool = True,
    locked_from_fd: int | None = None,
) -> None:
    """Write a file atomically, even if the process is killed. Raises OSError if any step fails.

    mode             the default is private, and needs no chmod, which the agent's sandbox forbids
    owner            the ids of the user and the group, as for `os.chown`
    temporary        the name until the file is complete; see `name_temporary` for the default
    durable          sync the file and its directory, so that it survives a power failure
    overwrite        if False, an existing file raises FileExistsError
    locked_from_fd   leave the file open and write-locked for the life of this process, across exec, with a file
                     descriptor of at least this number
    """
    temporary = temporary or name_temporary(path)
    with _stage(temporary, content, mode=mode, owner=owner, durable=durable, locked_from_fd=locked_from_fd):
        if overwrite:
            os.rename(temporary, path)
        else:
            os.link(temporary, path)
    if durable:
        sync_directory(os.path.dirname(path))


@contextmanager
def prepare_file(path: str, text: str, *, mode: int = 0o644, owner: int | None = None) -> Iterator[Callable[[], None]]:
    """Write `text` to a temporary file, and yield a function that puts it in place. That step needs no free space, so
    several files can be changed together. If the file has this text already, the function does nothing.

    An existing file keeps its owner and mode, since it may hold a key. A new one belongs to the caller, or to the user
    and group with the id `owner`. Raises OSError if the file can't be read or written.
    """
    if os.path.exists(path) and read_text(path) == text:
        yield lambda: None
        return

    uid_and_gid = (os.geteuid(), os.getegid()) if owner is None else (owner, owner)
    with suppress(FileNotFoundError):
        existing = os.stat(path)
        mode = existing.st_mode & 0o777
        uid_and_gid = (existing.st_uid, existing.st_gid)

    temporary = name_temporary(path)
    with _stage(temporary, text.encode("utf-8", "surrogateescape"), mode=mode, owner=uid_and_gid):
        yield partial(os.rename, temporary, path)


@contextmanager
def _stage(
    temporary: str,
    content: bytes,
    *,
    mode: int | None,
    owner: tuple[int, int] | None = None,
    durable: bool = True,
    locked_from_fd: int | None = None,
) -> Iterator[None]:
    """Write the file `temporary`, and let the `with` block rename or link it to its final name.

    Afterwards, close the file, and remove the temporary name if it still exists. But with `locked_from_fd`, do neither
    if the block succeeds, so that the file stays open and locked."""
    _remove_if_present(temporary)  # left by a killed process, perhaps another user's
    fd = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
    locked = locked_from_fd is not None
    if locked_from_fd is not None:  # now, because closing any copy later would release the lock
        with open(fd, "wb") as original:
            fd = fcntl.fcntl(original, fcntl.F_DUPFD, locked_from_fd)

    with ExitStack() as cleanup:
        cleanup.callback(os.close, fd)
        cleanup.callback(_remove_if_present, temporary)

        # Lock the file before the chmod. Once other users can open it, any of them could block us with a read lock.
        if locked:
            fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)

        with open(fd, "wb", closefd=False) as file:
            file.write(content)
        if owner is not None:
            os.fchown(fd, *owner)
        if mode is not None:
            os.fchmod(fd, mode)
        if durable:
            os.fsync(fd)

        yield
        if locked:
            cleanup.pop_all()  # closing the file would release the lock


def find_lock_holder(fd: int) -> int | None:
    """Return the pid that holds a write lock, 0 if it is in another PID namespace, or None. Read locks are ignored,
    because every user can take one."""
    answer = fcntl.fcntl(fd, fcntl.F_GETLK, _FLOCK.pack(fcntl.F_RDLCK, os.SEEK_SET, 0, 0, 0))
    kind, *_, pid = _FLOCK.unpack(answer)
    if kind == fcntl.F_UNLCK:
        return None
    return max(int(pid), 0)


def _remove_if_present(path: str) -> None:
    with suppress(FileNotFoundError):
        os.unlink(path)


def sync_directory(path: str) -> None:
    """Make the names in a directory survive a power failure. Raises OSError if it can't be opened or synced."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


@contextmanager
def umask(mask: int) -> Iterator[None]:
    before = os.umask(mask)
    try:
        yield
    finally:
        os.umask(before)


def find_output_file() -> str | None:
    """Return the path of the file to which the standard output is redirected, if it is."""
    with suppress(OSError):
        path = os.readlink("/proc/self/fd/1")
        if os.path.isfile(path):
            return path
    return None
