"""The state file on disk, which is read and written as a whole. It belongs to the agent's user and has mode 0600.

A new version is written to a second file, synced, and renamed to the name of the first. So there is always a complete
file under that name. This matters because a start without a file makes a new cluster.

If the new file would lack a cluster key of the old one, or data that this version cannot read, the old file is copied
first. A replaced key whose grace is over is not copied. If the old file is too large for a state file, it stays, and no
new file is written.

If an interface has no file yet, `state.json` of the Go wesher 0.2.6 is read instead. It is not changed.

The saved state at the start of the daemon. It is read first, and changed only when nothing else can fail.

A cluster key in the options replaces the saved one, unless key rotation has replaced the key in the options since. If
the file cannot be read and no key is given, the start fails. A new cluster is made only if there never was one, or with
`--init`.
"""

from __future__ import annotations

import base64
import logging
import os
import secrets
import stat
from contextlib import suppress
from dataclasses import replace
from errno import EFBIG, EINVAL
from itertools import count
from typing import BinaryIO, Final

from wesher.agent.config import AgentConfig
from wesher.faults import get_interface_option
from wesher.host.files import write_file
from wesher.mesh.cluster_keys import ClusterKeys, apply_configured_key
from wesher.mesh.metadata import MetaFormat
from wesher.mesh.saved_state import MAX_STATE_FILE_BYTES, SavedState, StateError, parse_state, render_state
from wesher.messages import explain_open_error
from wesher.wire.limits import CLUSTER_KEY_SIZE

_LEGACY_FILE_NAME: Final = "state.json"  # wesher/launcher/directories.py gives the agent access to it


class StateFile:
    """The state file at `path`, whose directory must exist."""

    def __init__(self, path: str) -> None:
        self.path = path
        self.write_error: int | None = None  # the errno of the last save; None if it succeeded
        self._key_on_disk: bytes | None = None  # None if there is none, or if it is unknown
        self._has_unread_content = False
        self._last_content: bytes | None = None
        self._unreported_backup: str | None = None  # the copy that `save` has not returned yet

    def load(self) -> SavedState | None:
        """Return the saved state, or that of the Go wesher 0.2.6. Return None if there is no file. Raise StateError."""
        try:
            state = _read_state(self.path)
        except StateError:
            self._has_unread_content = True
            raise
        if state is None:
            return self._load_legacy_file()
        self._key_on_disk, self._has_unread_content = state.cluster_key, state.remark is not None
        return state

    def _load_legacy_file(self) -> SavedState | None:
        path = os.path.join(os.path.dirname(self.path), _LEGACY_FILE_NAME)
        try:
            state = _read_state(path)
        except StateError as error:
            raise StateError(f"missing, and {path}, read instead, cannot be used: {error}") from None
        if state is None:
            return None
        state = replace(state, meta_format=state.meta_format or MetaFormat.V02)
        taken_over = f"missing, so wesher has read {path}"
        return replace(state, remark=f"{taken_over}; {state.remark}" if state.remark else taken_over)

    def save(self, state: SavedState) -> str | None:
        """Write `state` to the file, if it changed. If this raises OSError, the old file stays. If the old file was
        copied first, the next save that succeeds returns the path of the copy, otherwise None."""
        content = render_state(state)
        if content == self._last_content and self.write_error is None:
            return None
        try:
            if self._has_unread_content or self._key_on_disk not in (None, *_list_keys(state)):
                self._unreported_backup = self.back_up()
            self._write_atomically(content, self.path)
        except OSError as error:
            self.write_error = error.errno
            raise
        self._key_on_disk, self._has_unread_content, self._last_content, self.write_error = (
            state.cluster_key,
            False,
            content,
            None,
        )
        backup_path, self._unreported_backup = self._unreported_backup, None
        return backup_path

    def back_up(self) -> str | None:
        """Copy the file before it is overwritten. Return the copy's path, None if there is no file. Raise OSError."""
        try:
            former = _open(self.path)
        except FileNotFoundError:
            return None
        with former:
            content = former.read(MAX_STATE_FILE_BYTES + 1)
        if len(content) > MAX_STATE_FILE_BYTES:  # perhaps a sparse file that is larger than the disk
            raise OSError(EFBIG, "the former file is larger than 16 MiB, so move it away")
        backup_path = self._reserve_backup_path()
        try:
            self._write_atomically(content, backup_path)
        except OSError:
            with suppress(FileNotFoundError):
                os.unlink(backup_path)
            raise
        self._key_on_disk, self._has_unread_content, self._last_content = None, False, None
        return backup_path

    def _reserve_backup_path(self) -> str:
        """Create an empty file under a free name, and return its path. A test without creating it would be a race."""
        for number in count(1):
            path = f"{self.path}.old-{number}"
            with suppress(FileExistsError):
                os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600))
                return path
        raise AssertionError("unreachable")

    def _write_atomically(self, content: bytes, path: str) -> None:
        """Replace the content of `path`, which stays the same if this raises OSError or the process is killed."""
        write_file(path, content, temporary=f"{self.path}.new")


def _list_keys(state: SavedState) -> tuple[bytes | None, ...]:
    return (state.cluster_key,) if state.keys is None else tuple(key.key for key in state.keys.held)


def _read_state(path: str) -> SavedState | None:
    """Return the state in the file at `path`, None if there is none. Raise StateError."""
    try:
        file = _open(path)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise StateError(f"cannot be opened: {explain_open_error(error, path)}") from None
    with file:
        try:
            return parse_state(file.read(MAX_STATE_FILE_BYTES + 1))
        except OSError as error:
            raise StateError(f"cannot be read: {error.strerror}") from None


def _open(path: str) -> BinaryIO:
    """Open a regular file for reading. Raise OSError for a link, and for a FIFO, which could block forever."""
    return open(path, "rb", opener=_open_regular)


def _open_regular(path: str, flags: int) -> int:
    fd = os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK)
    if not stat.S_ISREG(os.fstat(fd).st_mode):
        os.close(fd)
        raise OSError(EINVAL, "not a regular file")
    return fd


log = logging.getLogger("agent")

EMPTY_STATE = SavedState(cluster_key=None, nodes=(), local_node=None)


class StartError(Exception):
    """The agent cannot run. The text is the reason, in one line."""


def read_state(config: AgentConfig, file: StateFile) -> SavedState:
    """Return the saved state. It is empty with --init, or without a usable file. Raise StartError if there is a file
    without a usable cluster key, and the options have no key either."""
    if config.init:
        return EMPTY_STATE
    try:
        saved = file.load()
    except StateError as error:
        if config.cluster_key is None:
            raise _build_no_key_error(file, str(error)) from None
        return replace(EMPTY_STATE, remark=str(error))
    if saved is not None and saved.cluster_key is None and config.cluster_key is None:
        raise _build_no_key_error(file, "it has no cluster key")
    return saved or EMPTY_STATE


def _build_no_key_error(file: StateFile, reason: str) -> StartError:
    fix = "run `sudo wesher join`, or give --cluster-key, or --init for a new cluster"
    return StartError(f"state file {file.path}: {reason}; {fix}")


def prepare_state(config: AgentConfig, file: StateFile, saved: SavedState) -> SavedState:
    """Return the state to continue with, and write it. Its key is the given, the saved, or a new one. Raise StartError
    if a new key cannot be written, because only this node has it, or if `--init` cannot copy the old file.
    Other write errors are only logged. A new key is printed if `config.show_key` is set."""
    if config.init:
        _back_up_file(file)
    known = config.cluster_key or saved.cluster_key
    remarks = [saved.remark] if saved.remark is not None else []
    keys = _choose_keys(config, saved, remarks)
    key = keys.primary.key
    state = replace(saved, cluster_key=key, keys=keys, remark=None)
    try:
        if (backup_path := file.save(state)) is not None:
            remarks.append(f"the former file is kept as {backup_path}")
    except OSError as error:
        reason = f"cannot be written: {error.strerror}"
        if known is None:
            raise StartError(
                f"state file {file.path} {reason}, so the cluster key would be lost; make it writable, or give a key"
            ) from None
        remarks.append(f"{reason}; wesher will try again")
    if remarks:
        log.warning("state file %s: %s", file.path, "; ".join(remarks))
    if known is None and config.show_key:
        print(f"new cluster key generated: {base64.b64encode(key).decode('ascii')}", flush=True)
    return state


def _choose_keys(config: AgentConfig, saved: SavedState, remarks: list[str]) -> ClusterKeys:
    """Return the keys to continue with. Add remarks about the state file to `remarks`, and log others."""
    if saved.cluster_key is None:
        return ClusterKeys.from_key(config.cluster_key or secrets.token_bytes(CLUSTER_KEY_SIZE))
    keys = saved.keys or ClusterKeys.from_key(saved.cluster_key)
    if config.cluster_key is None:
        return keys
    new, remark = apply_configured_key(keys, config.cluster_key)
    if remark is not None:
        log.warning(
            "the cluster key of --cluster-key, --cluster-key-file or WESHER_CLUSTER_KEY %s; give the newer one "
            "(wesher key show%s), or no key",
            remark,
            get_interface_option(),
        )
    elif new.primary.key != saved.cluster_key:
        remarks.append("the given cluster key replaces the saved one")
    return new


def _back_up_file(file: StateFile) -> None:
    try:
        backup_path = file.back_up()
    except OSError as error:
        raise StartError(f"--init: state file {file.path} cannot be copied: {error.strerror}") from None
    if backup_path is not None:
        log.warning("--init: the former state is kept as %s", backup_path)
