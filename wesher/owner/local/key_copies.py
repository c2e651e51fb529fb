"""This computer's encrypted copies of the hubs' private guest-keys.

With a copy, a rebuilt or different node can take over as the hub without any device being edited. The copies lie next
to the owner key FILE, as FILE.guest-key.ID, and only that key opens them. They are kept out of the repository, where
they would stay readable to former owners forever.
"""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import dataclass
from hashlib import sha256
from typing import Final

from nacl.bindings import crypto_scalarmult_base
from nacl.exceptions import CryptoError
from nacl.secret import SecretBox

from privhelper.bounds import Network
from wesher.common.admission.encoding import encode_key
from wesher.common.host.files import write_file
from wesher.common.mesh_file.inventory import Inventory
from wesher.common.output.messages import CommandError
from wesher.common.parsing.formats import LaterFormat, StoredFile
from wesher.owner.local.key import OwnerKey

_COPY_BYTES: Final = SecretBox.NONCE_SIZE + SecretBox.MACBYTES + 32


def derive_public_key(private_key: bytes) -> bytes:
    """Return the WireGuard public key of any 32 bytes."""
    return crypto_scalarmult_base(private_key)


@dataclass(frozen=True, slots=True)
class KeyCopies:
    """The copies that one owner has for one mesh, by their public keys."""

    owner: OwnerKey
    net: Network

    @classmethod
    def find(cls, key: OwnerKey, inventory: Inventory) -> KeyCopies | None:
        """Return the user's copies for this mesh, or None if their `key` is missing or no owner's, as in a CI job."""
        with suppress(CommandError, OSError):
            if inventory.net is not None and key.read_public().key in inventory.owner_keys:
                return cls(key, inventory.net)
        return None

    def has(self, public_key: bytes) -> bool:
        """Return whether there is a copy. This takes no passphrase."""
        try:
            # A shorter file is incomplete. A longer one may be a copy in the format of a later wesher.
            return os.path.getsize(self._find_path(public_key)) >= _COPY_BYTES
        except OSError:
            return False

    def save(self, private_key: bytes) -> None:
        """Encrypt a key, and write it to disk.

        The secret that encrypts it is derived from a signature by the owner key, so decrypting takes the very same
        signature again. Raises CommandError if signing fails, if the signatures vary, or if the file can't be written.
        """
        public_key = derive_public_key(private_key)
        label = self._make_label(public_key)
        secret = self.owner.derive_secret(label)
        if not self.owner.is_repeatable(label, secret):
            raise CommandError(
                f"your ssh agent never signs the same way twice, so nothing could open the copy; take "
                f"{self.owner.path} out of the agent"
            )

        path = self._find_path(public_key)
        try:
            write_file(path, bytes(SecretBox(secret).encrypt(private_key)))
        except OSError as error:
            raise CommandError(f"cannot write {path}: {error.strerror}") from None

    def open(self, public_key: bytes) -> bytes:
        """Return the private key in a copy. Raises CommandError if the copy can't be read or decrypted."""
        path = self._find_path(public_key)
        try:
            with open(path, "rb") as file:
                content = file.read(_COPY_BYTES)
            # A later wesher's format would state its version as text. Latin-1 can decode any bytes for that search.
            StoredFile.GUEST_KEY_COPY.check_text(path, content.decode("latin-1"))
            secret = self.owner.derive_secret(self._make_label(public_key))
            return SecretBox(secret).decrypt(content)
        except LaterFormat as error:
            raise CommandError(str(error)) from None
        except OSError as error:
            raise CommandError(f"cannot read {path}: {error.strerror}") from None
        except CryptoError:
            raise CommandError(
                f"{path} is damaged; restore it from a backup, or delete it if a node has the key"
            ) from None

    def discard(self, public_key: bytes) -> None:
        """Delete a copy, if there is one."""
        with suppress(OSError):
            os.unlink(self._find_path(public_key))

    def _make_label(self, public_key: bytes) -> bytes:
        """Return the text from which a copy's file name and encryption secret are derived.

        It includes the overlay net, so that a commit to one mesh file can't get at another mesh's key by naming it. It
        also includes the owner's key, so that after that is replaced, the old copies, which no longer open, aren't
        found.
        """
        owner = self.owner.read_public().key
        return f"{encode_key(owner)} {self.net} {encode_key(public_key)}".encode("ascii")

    def _find_path(self, public_key: bytes) -> str:
        return f"{self.owner.path}.guest-key.{sha256(self._make_label(public_key)).hexdigest()[:16]}"
