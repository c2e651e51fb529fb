"""The state file on disk.

The file belongs to the agent's user, has mode 0600, and is always replaced atomically. That matters because a node that
starts without one founds a new mesh. Before a write would lose a cluster key or data that this version can't read, the
old file is backed up; a rotated key whose grace period is over doesn't count. A file too large to be a state file is
left alone, and nothing is written. If an interface has no file yet, the `state.json` of Go wesher 0.2.6 is read
instead, but never modified.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from errno import EFBIG, EINVAL
from itertools import count
from typing import BinaryIO, Final

from wesher.common.config.agent import AgentConfig
from wesher.common.host.files import write_file
from wesher.common.metadata.node import MetaFormat
from wesher.common.output.messages import explain_open_error
from wesher.common.state.saved_state import MAX_STATE_FILE_BYTES, SavedState, StateError, parse_state, render_state

_LEGACY_FILE_NAME: Final = "state.json"  # launcher/directories.py gives the agent access to it

EMPTY_STATE = SavedState(cluster_key=None, nodes=(), local_node=None)


class StartError(Exception):
    """The agent can't start. The message says why, in one line."""


class StateFile:
    """The state file at `path`, whose directory must exist."""

    def __init__(self, path: str) -> None:
        self.path = path
        self.write_error: int | None = None  # the errno of the last save; None if it succeeded
        self._key_on_disk: bytes | None = None  # None if there is none, or if it is unknown
        self._has_unread_content = False
        self._additions: Mapping[str, object] = {}  # see SavedState
        self._last_content: bytes | None = None
        self._unreported_backup: str | None = None  # a backup whose path `save` has yet to return

    def load(self) -> SavedState | None:
        """Return the saved state, falling back to Go wesher 0.2.6's, or None if there is no file. Raises StateError if
        the file is unusable."""
        try:
            state = _read_state(self.path)
        except StateError:
            self._has_unread_content = True
            raise
        if state is None:
            return self._load_legacy_file()

        self._key_on_disk = state.cluster_key
        self._has_unread_content = state.remark is not None
        self._additions = state.additions
        return state

    def _load_legacy_file(self) -> SavedState | None:
        """Return the state in Go wesher 0.2.6's file, with a remark saying so, or None if there is no such file."""
        path = os.path.join(os.path.dirname(self.path), _LEGACY_FILE_NAME)
        try:
            state = _read_state(path)
        except StateError as error:
            raise StateError(f"missing, and the fallback {path} is unusable: {error}") from None
        if state is None:
            return None

        remark = f"missing, so wesher fell back to {path}"
        if state.remark:
            remark += f"; {state.remark}"
        return replace(state, meta_format=state.meta_format or MetaFormat.V02, remark=remark)

    def save(self, state: SavedState) -> str | None:
        """Write `state` unless it is unchanged. On OSError, the old file stays in place.

        The old file is backed up first if overwriting it would lose a cluster key, or content that wasn't understood.
        Return the backup's path, or None if there is no new backup. If the write fails after the backup, the next
        successful call returns that path.
        """
        would_lose_key = self._key_on_disk is not None and self._key_on_disk not in _list_cluster_keys(state)
        if would_lose_key:  # the node is moving to another mesh, so what a later release has added goes into the backup
            self._additions = {}

        content = render_state(replace(state, additions=self._additions))
        if content == self._last_content and self.write_error is None:
            return None

        try:
            if self._has_unread_content or would_lose_key:
                self._unreported_backup = self.back_up()
            self._write_atomically(content, self.path)
        except OSError as error:
            self.write_error = error.errno
            raise

        self._key_on_disk = state.cluster_key
        self._has_unread_content = False
        self._last_content = content
        self.write_error = None

        backup_path = self._unreported_backup
        self._unreported_backup = None
        return backup_path

    def back_up(self) -> str | None:
        """Copy the file to a new name and return that, or None if there is no file. Raises OSError if the file is too
        large or can't be copied.

        After a copy has been made, the next `save` overwrites the file without another backup, even if the state is
        unchanged.
        """
        try:
            old = _open(self.path)
        except FileNotFoundError:
            return None
        with old:
            content = old.read(MAX_STATE_FILE_BYTES + 1)
        if len(content) > MAX_STATE_FILE_BYTES:  # perhaps a sparse file that is larger than the disk
            raise OSError(EFBIG, "the existing file is larger than 16 MiB, so move it away")

        backup_path = self._reserve_backup_path()
        try:
            self._write_atomically(content, backup_path)
        except OSError:
            with suppress(FileNotFoundError):
                os.unlink(backup_path)
            raise

        # Overwriting the file can no longer lose anything.
        self._key_on_disk = None
        self._has_unread_content = False
        self._last_content = None
        return backup_path

    def _reserve_backup_path(self) -> str:
        """Create an empty file under an unused name and return its path. Merely testing the name would be a race."""
        for number in count(1):
            path = f"{self.path}.old-{number}"
            with suppress(FileExistsError):
                os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600))
                return path
        raise AssertionError("unreachable")

    def _write_atomically(self, content: bytes, path: str) -> None:
        """Replace the content of `path`, which stays the same if this raises OSError or the process is killed."""
        write_file(path, content, temporary=f"{self.path}.new")


def _list_cluster_keys(state: SavedState) -> tuple[bytes | None, ...]:
    if state.keys is None:
        return (state.cluster_key,)
    return tuple(key.key for key in state.keys.held)


def _read_state(path: str) -> SavedState | None:
    """Parse the file at `path`, or return None if there is none. Raises StateError if it is unusable."""
    content = read_state_bytes(path)
    return None if content is None else parse_state(content)


def read_state_bytes(path: str) -> bytes | None:
    """Return as much of the file as `parse_state` needs, or None if there is none. Raises StateError if it can't be
    opened or read."""
    try:
        file = _open(path)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise StateError(f"cannot be opened: {explain_open_error(error, path)}") from None
    with file:
        try:
            return file.read(MAX_STATE_FILE_BYTES + 1)
        except OSError as error:
            raise StateError(f"cannot be read: {error.strerror}") from None


def _open(path: str) -> BinaryIO:
    """Open a regular file for reading. Raise OSError for a symlink, and for a FIFO, which could block forever."""
    return open(path, "rb", opener=_open_regular_fd)


def _open_regular_fd(path: str, flags: int) -> int:
    fd = os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK)
    if not stat.S_ISREG(os.fstat(fd).st_mode):
        os.close(fd)
        raise OSError(EINVAL, "not a regular file")
    return fd


def read_state(config: AgentConfig, file: StateFile) -> SavedState:
    """Return the saved state, which is empty with --init or without a usable file.

    Raise StartError if there is a file, but neither it nor the options provide a cluster key.
    """
    if config.init:
        return EMPTY_STATE
    try:
        saved = file.load()
    except StateError as error:
        if config.cluster_key is None:
            raise _make_no_key_error(file, str(error)) from None
        return replace(EMPTY_STATE, remark=str(error))

    if saved is None:
        return EMPTY_STATE
    if saved.cluster_key is None and config.cluster_key is None:
        raise _make_no_key_error(file, "it has no cluster key")
    return saved


def _make_no_key_error(file: StateFile, reason: str) -> StartError:
    fix = "run `sudo wesher join`, or pass --cluster-key, or --init to start a new mesh"
    return StartError(f"state file {file.path}: {reason}; {fix}")
