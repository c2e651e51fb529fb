"""Read and replace whole files."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial


def read_text(path: str) -> str:
    """Return the text of a file with its own line ends. It is empty if there is no such file."""
    try:
        with open(path, encoding="utf-8", errors="surrogateescape", newline="") as file:
            return file.read()
    except FileNotFoundError:
        return ""


@contextmanager
def prepare_file(path: str, text: str, *, mode: int = 0o644, owner: int = 0) -> Iterator[Callable[[], None]]:
    """Write `text` into a new file, and yield a function that gives it the name `path`. This function needs no free
    space. A file that exists keeps its owner and mode, because it may have a key. Raises OSError."""
    if os.path.exists(path) and read_text(path) == text:
        yield lambda: None
        return
    temporary, group = f"{path}.new", owner
    with suppress(FileNotFoundError):
        found = os.stat(path)
        mode, owner, group = found.st_mode & 0o777, found.st_uid, found.st_gid
    _remove(temporary)  # of a `join` that was killed
    try:
        descriptor = os.open(temporary, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600)
        with open(descriptor, "w", encoding="utf-8", errors="surrogateescape", newline="") as file:
            file.write(text)
            file.flush()
            os.fchown(descriptor, owner, group)
            os.fchmod(descriptor, mode)
            os.fsync(descriptor)
        yield partial(os.rename, temporary, path)
    finally:
        _remove(temporary)  # it is only there after an error


def _remove(path: str) -> None:
    with suppress(FileNotFoundError):
        os.unlink(path)


@contextmanager
def umask(mask: int) -> Iterator[None]:
    """Use another umask within this context."""
    before = os.umask(mask)
    try:
        yield
    finally:
        os.umask(before)
