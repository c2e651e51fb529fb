"""Encrypt a secret for one node key. A login may lead to a stolen machine, which can claim any name and public key."""

from __future__ import annotations

from nacl.exceptions import CryptoError
from nacl.public import PrivateKey, PublicKey, SealedBox


def seal(secret: bytes, public_key: bytes) -> bytes:
    """Return the secret in a box that only the holder of this node key can open."""
    return SealedBox(PublicKey(public_key)).encrypt(secret)


def unseal(box: bytes, private_key: bytes) -> bytes:
    """Return the secret in a box. Raises ValueError if it is damaged, or for another key."""
    try:
        return SealedBox(PrivateKey(private_key)).decrypt(box)
    except CryptoError:
        raise ValueError("the guest-key was encrypted for another node key; see: wesher-owner status") from None
