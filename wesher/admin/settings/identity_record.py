"""The record of a change of name or address (identity.py), from which any later process can finish or undo it.

It is written before anything changes, and removed once the identity that has lost is retired. The settings file's trial
decides which one that is: the node key goes back whenever the settings do.

Every start of the service imports this module, so keep its imports light.
"""

from __future__ import annotations

import json
import os
from contextlib import suppress
from typing import NamedTuple, Self

from wesher.admin.settings.file import SettingsFile
from wesher.common.host.files import sync_directory, write_file
from wesher.common.output.messages import CommandError
from wesher.common.parsing.formats import LaterFormat, StoredFile
from wesher.launcher.identity.node_name import act_as_owner, record_name


class Identity(NamedTuple):
    """Who a node is. Only in a mesh with an owner does that include its key, and the signed statement that revokes
    the key. Both are in base64."""

    name: str
    public_key: str = ""
    revocation: str = ""


class IdentityRecord(NamedTuple):
    """The two identities of a change, and where to find the node's agent and key.

    The methods raise OSError. Hold the lock of the settings file to call those that change anything.
    """

    old: Identity
    new: Identity
    runtime_dir: str
    key_dir: str
    interface: str

    @classmethod
    def load(cls, file: SettingsFile) -> Self | None:
        """Return the record of an unfinished change, if there is one. Raises CommandError if it has a later format."""
        path = _locate(file)
        try:
            with open(path, "rb") as stream:
                fields = json.load(stream)
            StoredFile.IDENTITY_CHANGE.check_json(path, fields)
        except FileNotFoundError:
            return None
        except LaterFormat as error:
            raise CommandError(str(error)) from None

        old, new, runtime_dir, key_dir, interface, *_later_fields = fields
        return cls(Identity(*old[:3]), Identity(*new[:3]), runtime_dir, key_dir, interface)

    def save(self, file: SettingsFile) -> None:
        write_file(_locate(file), json.dumps(self).encode("ascii"))

    def remove(self, file: SettingsFile) -> None:
        self.discard_old_key()
        os.unlink(_locate(file))

    @property
    def key_file(self) -> str:
        return f"{self.key_dir}/{self.interface}.key"

    @property
    def _old_key_file(self) -> str:
        return f"{self.key_file}.before-set"

    def install_key(self, content: bytes) -> None:
        """Replace the node key, but keep the present one for `restore_old_key`."""
        with act_as_owner(self.key_dir):
            os.link(self.key_file, self._old_key_file, follow_symlinks=False)
            sync_directory(self.key_dir)
            write_file(self.key_file, content, temporary=f"{self.key_file}.new")

    def restore_old_key(self) -> None:
        """Undo `install_key`, if that has happened. This needs no free space."""
        with suppress(FileNotFoundError), act_as_owner(self.key_dir):
            os.rename(self._old_key_file, self.key_file)
            sync_directory(self.key_dir)
        if self.old.public_key:
            record_name(self.key_dir, self.interface, self.old.name, is_approved=True)

    def discard_old_key(self) -> None:
        """Delete the key that `install_key` has kept. Call this once the trial is over, or the rollback of a later
        one could bring a revoked key back."""
        with suppress(FileNotFoundError), act_as_owner(self.key_dir):
            os.unlink(self._old_key_file)
            sync_directory(self.key_dir)


def _locate(file: SettingsFile) -> str:
    return f"{file.path}.identity"
