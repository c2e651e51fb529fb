"""The cluster keys. A node encrypts with the first key, and decrypts with all of them.

An encrypted blob has the same form in packets and streams (protocol 1.7):

    01 | nonce, 12 bytes | AES-GCM ciphertext | tag, 16 bytes

A key is 16, 24 or 32 bytes long, which selects the AES variant. The first byte of the blob is the encryption version.
It is not authenticated, so an attacker could change it, and only version 1 is accepted.
"""

from collections.abc import Sequence

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from wesher.common.wire.errors import Reason, WireError
from wesher.common.wire.limits import ENCRYPTION_OVERHEAD_BYTES, NONCE_SIZE

_VERSION = 1
_KEY_SIZES = (16, 24, 32)
_CIPHERTEXT_OFFSET = 1 + NONCE_SIZE


class Keyring:
    """This node's cluster keys, in the order in which decryption tries them. The first, the primary key, also encrypts.
    Keys never appear in a repr or an error."""

    __slots__ = ("_ciphers",)

    def __init__(self, keys: Sequence[bytes]) -> None:
        """Start with `keys`. Raise ValueError unless there is at least one, and each has 16, 24 or 32 bytes."""
        self._ciphers: dict[bytes, AESGCM] = {}
        self.set_keys(keys)

    def __repr__(self) -> str:
        return f"<Keyring of {len(self._ciphers)}>"

    def keys(self) -> tuple[bytes, ...]:
        """Return all keys, the primary key first."""
        return tuple(self._ciphers)

    def set_keys(self, keys: Sequence[bytes]) -> None:
        """Replace all keys. The first one becomes the primary key. Raise ValueError as the constructor does."""
        if not keys:
            raise ValueError("a keyring needs a key")
        for key in keys:
            if len(key) not in _KEY_SIZES:
                raise ValueError(f"a key of {len(key)} bytes: must be 16, 24 or 32")
        self._ciphers = {key: AESGCM(key) for key in keys}

    def encrypt(self, plaintext: bytes, aad: bytes, nonce: bytes, key: bytes | None = None) -> bytes:
        """Return the encrypted blob. `aad` is authenticated, but not included. Never reuse a nonce with the same key.
        `key` selects a key for a receiver that may have no other; if it is None or no longer in the keyring, the
        primary key is used. Raise ValueError unless `nonce` is NONCE_SIZE bytes long."""
        if len(nonce) != NONCE_SIZE:
            raise ValueError(f"a nonce of {len(nonce)} bytes: must be {NONCE_SIZE}")
        primary = next(iter(self._ciphers.values()))
        cipher = primary if key is None else self._ciphers.get(key, primary)
        return bytes([_VERSION]) + nonce + cipher.encrypt(nonce, plaintext, aad)

    def decrypt(self, blob: bytes, aad: bytes) -> bytes:
        """Return the plaintext. Raise WireError if the blob is bad, or if no key decrypts it."""
        return self.decrypt_and_get_key(blob, aad)[0]

    def decrypt_and_get_key(self, blob: bytes, aad: bytes) -> tuple[bytes, bytes]:
        """Return the plaintext, and the key that decrypts the blob. Raise WireError as `decrypt` does."""
        check_encryption_version(blob)
        if len(blob) < ENCRYPTION_OVERHEAD_BYTES:
            raise WireError(Reason.TRUNCATED, f"an encrypted blob of {len(blob)} bytes")

        nonce = blob[1:_CIPHERTEXT_OFFSET]
        ciphertext = blob[_CIPHERTEXT_OFFSET:]
        for key, cipher in self._ciphers.items():
            try:
                return cipher.decrypt(nonce, ciphertext, aad), key
            except InvalidTag:
                continue
        raise WireError(Reason.UNDECRYPTABLE, f"none of {len(self._ciphers)} keys decrypts it")


def check_encryption_version(blob: bytes) -> None:
    """Check that the blob begins with version 1 of the encryption. Raise WireError if it doesn't."""
    if not blob:
        raise WireError(Reason.EMPTY, "no encrypted bytes")
    if blob[0] != _VERSION:
        raise WireError(Reason.ENCRYPTION_VERSION, f"encryption version {blob[0]}")
