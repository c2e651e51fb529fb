"""A node proves that it holds the new key that it offers. It could otherwise offer another node's, and get that revoked
by rolling its change back. WireGuard keys can't sign, so the proof is an X25519 exchange."""

from __future__ import annotations

import secrets
from dataclasses import dataclass, field
from hashlib import sha256

from nacl.bindings import crypto_scalarmult, crypto_scalarmult_base
from nacl.exceptions import CryptoError


def prove_possession(private_key: bytes, challenge: bytes) -> bytes:
    """Return the proof that we hold `private_key`, for this challenge. Raises ValueError for a challenge of low
    order."""
    try:
        return sha256(b"wesher new key\0" + crypto_scalarmult(private_key, challenge)).digest()
    except CryptoError:
        raise ValueError("the challenge is invalid") from None


@dataclass(frozen=True, slots=True)
class Challenge:
    """A key pair for a single proof. The node gets the public half, which `bytes` returns."""

    _secret: bytes = field(default_factory=lambda: secrets.token_bytes(32), repr=False)

    def __bytes__(self) -> bytes:
        return crypto_scalarmult_base(self._secret)

    def is_met(self, public_key: bytes, proof: bytes) -> bool:
        """Return whether `proof` shows that the node holds the private half of `public_key`."""
        try:
            return proof == prove_possession(self._secret, public_key)
        except ValueError:
            return False
