"""A service's settings file, and the rollback of a change that is still on trial.

During a trial, the previous file is kept under a backup name, and the command holds a lock. A backup without the lock
means that the command never finished, and whoever finds it restores the file: the guard process if the command was
killed, or the service's next start after a power cut. A rollback is just a rename, so it works on a full disk.

Every start of the service imports this module, so keep its imports light.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from wesher.common.host.files import prepare_file, read_text, sync_directory, umask
from wesher.common.service.instance import Instance


@dataclass(frozen=True, slots=True)
class SettingsFile:
    """A settings file and its lock. The methods raise OSError. Hold the lock to call those that change anything."""

    path: str
    lock_path: str

    @classmethod
    def of_service(cls, unit: str) -> SettingsFile:
        """Return the file of `wesher` or `wesher@NAME`. Raises CommandError for any other service."""
        instance = Instance.of_unit(unit)
        return cls(os.path.realpath(instance.settings_file), instance.lock_file)

    @property
    def _previous(self) -> str:
        return f"{self.path}.before-set"

    @property
    def is_on_trial(self) -> bool:
        return os.path.exists(self._previous)

    @contextmanager
    def locked(self, on_wait: Callable[[], None] | None) -> Iterator[None]:
        """Hold the lock. If another process has it, call `on_wait` and wait, or without one, raise BlockingIOError."""
        fd = os.open(self.lock_path, os.O_WRONLY | os.O_CREAT, 0o600)  # whoever can open the file can hold its lock
        try:
            try:
                fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                if on_wait is None:
                    raise
                on_wait()
                fcntl.flock(fd, fcntl.LOCK_EX)
            yield
        finally:
            os.close(fd)

    def read(self) -> str:
        return read_text(self.path)

    def write(self, text: str) -> None:
        with umask(0o022):
            os.makedirs(os.path.dirname(self.path), exist_ok=True)
        with prepare_file(self.path, text) as replace:
            replace()
        self._sync()

    def begin_trial(self, text: str) -> None:
        """Write `text`, but keep the present file for `restore`."""
        self.write(self.read())  # creates the file if it is missing
        with prepare_file(self.path, text) as replace:
            os.link(self.path, self._previous)
            self._sync()
            replace()

    def restore(self) -> None:
        """Put the previous file back. The trial stays open, in case we are killed before the service has restarted."""
        if os.path.exists(self.path) and os.path.samefile(self._previous, self.path):
            return
        temporary = f"{self.path}.new"
        with suppress(FileNotFoundError):
            os.unlink(temporary)
        os.link(self._previous, temporary)
        os.rename(temporary, self.path)

    def end_trial(self) -> None:
        """Make the present file final."""
        self._sync()
        os.unlink(self._previous)
        self._sync()

    def _sync(self) -> None:
        sync_directory(os.path.dirname(self.path))
