"""A service's settings file, and the rollback of a change that is still on trial.

During a trial, the previous file is kept under a backup name, and the command holds a lock. A backup without the lock
means that the command never finished, and whoever finds it restores the file: the supervisor if the command was
killed, or the service's next start after a power cut. A rollback is just a rename, so it works on a full disk.

If root has edited the file since the node has read it, the edit is on trial too. The backup then has the text that is
in force, and a rollback keeps root's version under another name.

Every start of the service imports this module, so keep its imports light.
"""

from __future__ import annotations

import errno
import fcntl
import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from itertools import count

from wesher.admin.control.in_force import list_edits, read_in_force, record_in_force
from wesher.common.host.files import name_temporary, prepare_file, read_text, sync_directory, umask, write_file
from wesher.common.output.messages import warn
from wesher.common.service.instance import BACKUP_SUFFIX, BadSettingsFile, Instance


@contextmanager
def hold_lock(path: str, on_wait: Callable[[], None] | None) -> Iterator[None]:
    """Lock the file `path`. If another process has it, call `on_wait` and wait, or without one, raise
    BlockingIOError."""
    fd = os.open(path, os.O_WRONLY | os.O_CREAT, 0o600)  # whoever can open the file can hold its lock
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


@dataclass(frozen=True, slots=True)
class SettingsFile:
    """A settings file, its lock, and the instance that keeps its last good text, if any. The methods raise OSError.
    Hold the lock to call those that change the file."""

    path: str
    lock_path: str
    instance: Instance | None = None

    @classmethod
    def of_service(cls, unit: str) -> SettingsFile:
        """Return the file of `wesher` or `wesher@NAME`. Raises CommandError for any other service."""
        instance = Instance.of_unit(unit)
        path = instance.settings_file
        if os.path.exists(path) or not os.path.islink(path):  # a broken link must not pass for a missing file
            path = os.path.realpath(path)
        return cls(path, instance.lock_file, instance)

    @property
    def backup_path(self) -> str:
        return f"{self.path}{BACKUP_SUFFIX}"

    @property
    def _edited_path(self) -> str:
        """Where root's own edit of the file is kept during a trial."""
        return f"{self.path}.rejected-pending"

    @property
    def is_on_trial(self) -> bool:
        return os.path.exists(self.backup_path)

    def locked(self, on_wait: Callable[[], None] | None) -> AbstractContextManager[None]:
        """Hold the lock, as `hold_lock` does."""
        return hold_lock(self.lock_path, on_wait)

    def read(self) -> str:
        return read_text(self.path)

    def read_fallback(self) -> str | None:
        """Return the last good text if that is in force because the file has a mistake, and otherwise None."""
        if self.instance is None:
            return None
        warnings: list[str] = []
        with suppress(BadSettingsFile):  # there is no last good one either
            text = self.instance.read_text(warnings.append)
            if warnings:
                return text
        return None

    def locate_rejected(self) -> str:
        """Return the name that `reject` would give the present file."""
        paths = (f"{self.path}.rejected-{number}" for number in count(1))
        return next(path for path in paths if not os.path.lexists(path))

    def reject(self, fallback: str) -> None:
        """Put the `fallback` in place of a file with a mistake, and keep that under another name."""
        with prepare_file(self.path, fallback, mode=0o600) as replace:
            with suppress(FileNotFoundError):
                os.link(self.path, self.locate_rejected(), follow_symlinks=False)
            replace()
        self._sync()

    def write(self, text: str) -> None:
        """Replace the file for good. The last good copy follows, or a later mistake could bring old rules back. A node
        that has never started gets none, so that its first start can't use anything but the file."""
        self._replace(text)
        if self.instance is not None and os.path.exists(self.instance.last_good_file):
            self.save_as_last_good()

    def _replace(self, text: str) -> None:
        with umask(0o022):
            os.makedirs(os.path.dirname(self.path), exist_ok=True)
        with prepare_file(self.path, text) as replace:
            replace()
        self._sync()

    def begin_trial(self, text: str) -> None:
        """Write `text`, but keep the settings of the running node for `restore`."""
        present = self.read()
        self._replace(present)  # creates the file if it is missing
        with suppress(FileNotFoundError):  # left by a command that was killed before it had changed the file
            os.unlink(self._edited_path)

        in_force = None
        if self.instance is not None and list_edits(self.instance, present):
            in_force = read_in_force(self.instance)

        with prepare_file(self.path, text) as replace:
            if in_force is None:
                os.link(self.path, self.backup_path)
            else:
                os.link(self.path, self._edited_path)
                info = os.stat(self.path)
                content = in_force.encode("utf-8", "surrogateescape")
                write_file(self.backup_path, content, mode=info.st_mode & 0o777, owner=(info.st_uid, info.st_gid))
            self._sync()
            replace()

    def restore(self) -> None:
        """Put the previous file back. The trial stays open, in case we are killed before the service has restarted."""
        if os.path.exists(self.path) and os.path.samefile(self.backup_path, self.path):
            return
        temporary = name_temporary(self.path)
        with suppress(FileNotFoundError):
            os.unlink(temporary)
        os.link(self.backup_path, temporary)
        os.rename(temporary, self.path)

    def end_trial(self) -> None:
        """Make the present file final."""
        self._sync()
        self.save_as_last_good()

        rejected_path = ""
        if os.path.exists(self._edited_path):
            is_rolled_back = os.path.samefile(self.backup_path, self.path)
            if is_rolled_back:
                rejected_path = self.locate_rejected()
                os.rename(self._edited_path, rejected_path)
            else:
                os.unlink(self._edited_path)
        os.unlink(self.backup_path)
        self._sync()

        if rejected_path:
            warn(f"the edit of {self.path} was undone too, and is kept in {rejected_path}")

    def note_in_force(self) -> None:
        """Record that the running node has the file's settings, although it hasn't restarted."""
        if self.instance is not None and os.path.exists(self.instance.in_force_file):
            record_in_force(self.instance, self.read())

    def save_as_last_good(self) -> None:
        """Copy the file, unless it has a mistake. This only warns if it fails, and then leaves no copy rather than an
        outdated one, whose rules may admit somebody who has since been removed."""
        if self.instance is None:
            return
        path = self.instance.last_good_file
        try:
            text = self.instance.read_file()
        except BadSettingsFile:
            return

        content = text.encode("utf-8", "surrogateescape")
        try:
            if os.path.exists(path) and read_text(path) == text:
                return
            try:
                write_file(path, content)
            except OSError:  # on a full disk, deleting the outdated copy also makes room for the new one
                with suppress(FileNotFoundError):
                    os.unlink(path)
                write_file(path, content)
        except OSError as error:
            if error.errno not in (errno.EROFS, errno.ENOENT):  # then there is no file that anybody could edit
                warn(f"cannot write {path}: {error.strerror}; a mistake in {self.path} would now stop this node")

    def _sync(self) -> None:
        sync_directory(os.path.dirname(self.path))
