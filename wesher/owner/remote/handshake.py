"""Start a WireGuard handshake from this computer, to test whether a hub can be reached at its endpoint for guests.

That takes neither root nor WireGuard itself. The steps are those of sections 5.4.2 to 5.4.4 of
https://www.wireguard.com/papers/wireguard.pdf. No data follows, so the other end never starts to use the session.
"""

from __future__ import annotations

import hmac
import secrets
import socket
import struct
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from hashlib import blake2s
from typing import Final

from nacl.bindings import (
    crypto_aead_chacha20poly1305_ietf_decrypt,
    crypto_aead_chacha20poly1305_ietf_encrypt,
    crypto_scalarmult,
    crypto_scalarmult_base,
)
from nacl.exceptions import CryptoError

from privhelper.bounds import Address

_ATTEMPTS: Final = 4
_ATTEMPT_INTERVAL_S: Final = 1.0

_CONSTRUCTION: Final = b"Noise_IKpsk2_25519_ChaChaPoly_BLAKE2s"
_IDENTIFIER: Final = b"WireGuard v1 zx2c4 Jason@zx2c4.com"
_MAC1_LABEL: Final = b"mac1----"
_MAC_BYTES: Final = 16
_NONCE: Final = bytes(12)  # each key encrypts only one text
_TAI64_EPOCH_S: Final = 1 << 62

_INITIATION_TYPE: Final = b"\1\0\0\0"
_RESPONSE_TYPE: Final = b"\2\0\0\0"
_RESPONSE: Final = struct.Struct("4s 4x 4s 32s 16s 32x")  # its type, our index, its ephemeral key, and a tag


def _make_secret() -> bytes:
    return secrets.token_bytes(32)


@dataclass(frozen=True, slots=True)
class Probe:
    """The keys of a throwaway WireGuard peer, which a hub admits just for one test.

    Whoever has a stolen copy of the hub's key could answer any peer. So this one also has a preshared key, which only
    the host that has admitted it knows.
    """

    private_key: bytes = field(default_factory=_make_secret, repr=False)
    preshared_key: bytes = field(default_factory=_make_secret, repr=False)

    @property
    def public_key(self) -> bytes:
        return crypto_scalarmult_base(self.private_key)


def shake_hands(probe: Probe, responder_key: bytes, address: Address, port: int) -> bool:
    """Return whether a WireGuard interface with the public key `responder_key` answers a handshake at this address and
    port. It must have the `probe` as a peer already.

    If there is no answer, this takes a few seconds. Raises OSError if this computer has no route to the address.
    """
    family = socket.AF_INET6 if address.version == 6 else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as channel:
        channel.connect((str(address), port))

        initiations = []
        try:
            for _ in range(_ATTEMPTS):
                initiation = _Initiation(probe, responder_key)
                initiations.append(initiation)
                channel.send(initiation.message)
                if _await_response(channel, initiations):
                    return True
        except (OSError, CryptoError):  # an ICMP error, or a key that no interface can have
            return False
    return False


def _await_response(channel: socket.socket, initiations: Sequence[_Initiation]) -> bool:
    """Wait until the next attempt is due, and return whether a response to any of the `initiations` arrives.

    On a slow link, the response may be to an earlier one than the last.
    """
    deadline = time.monotonic() + _ATTEMPT_INTERVAL_S
    while (remaining_s := deadline - time.monotonic()) > 0:
        channel.settimeout(remaining_s)
        try:
            datagram = channel.recv(_RESPONSE.size + 1)  # the extra byte shows if a datagram is too long
        except TimeoutError:
            break
        if any(initiation.is_answered_by(datagram) for initiation in initiations):
            return True
    return False


class _Initiation:
    """The first message of one handshake. Raises CryptoError if the responder's key is of low order.

    The steps follow section 5.4.2 of the paper, whose C is the `chaining_key` here, and whose H is the `transcript`.
    """

    def __init__(self, probe: Probe, responder_key: bytes) -> None:
        """Build the `message`, and keep the state that is needed to check a response to it."""
        self._probe = probe
        self._index = secrets.token_bytes(4)
        self._ephemeral_key = _make_secret()
        ephemeral_public_key = crypto_scalarmult_base(self._ephemeral_key)

        # Each step below mixes a secret or a key into the `chaining_key`, and a field of the message into the
        # `transcript`. The first field is our ephemeral public key, which is sent unencrypted.
        chaining_key = _hash(_CONSTRUCTION)
        transcript = _hash(_hash(chaining_key + _IDENTIFIER) + responder_key)
        (chaining_key,) = _derive_keys(chaining_key, ephemeral_public_key, count=1)
        transcript = _hash(transcript + ephemeral_public_key)

        # The second field says who we are: it is the probe's public key, encrypted.
        ephemeral_shared_secret = crypto_scalarmult(self._ephemeral_key, responder_key)
        chaining_key, key = _derive_keys(chaining_key, ephemeral_shared_secret, count=2)
        identity = crypto_aead_chacha20poly1305_ietf_encrypt(probe.public_key, transcript, _NONCE, key)
        transcript = _hash(transcript + identity)

        # The third field is the time, against replays. Encrypting it proves that we have the probe's private key.
        static_shared_secret = crypto_scalarmult(probe.private_key, responder_key)
        self._chaining_key, key = _derive_keys(chaining_key, static_shared_secret, count=2)
        timestamp = crypto_aead_chacha20poly1305_ietf_encrypt(_make_timestamp(), transcript, _NONCE, key)
        self._transcript = _hash(transcript + timestamp)

        body = _INITIATION_TYPE + self._index + ephemeral_public_key + identity + timestamp
        mac1 = blake2s(body, key=_hash(_MAC1_LABEL + responder_key), digest_size=_MAC_BYTES).digest()
        self.message = body + mac1 + bytes(_MAC_BYTES)  # mac2 is all zeros, since we have no cookie

    def is_answered_by(self, datagram: bytes) -> bool:
        """Return whether a datagram is an authentic response to this initiation, by section 5.4.3 of the paper."""
        if len(datagram) != _RESPONSE.size:
            return False
        kind, index, ephemeral_public_key, tag = _RESPONSE.unpack(datagram)
        if kind != _RESPONSE_TYPE or index != self._index:
            return False

        try:
            (chaining_key,) = _derive_keys(self._chaining_key, ephemeral_public_key, count=1)
            for private_key in (self._ephemeral_key, self._probe.private_key):
                shared_secret = crypto_scalarmult(private_key, ephemeral_public_key)
                (chaining_key,) = _derive_keys(chaining_key, shared_secret, count=1)
            _, tau, key = _derive_keys(chaining_key, self._probe.preshared_key, count=3)  # tau is the paper's name
            transcript = _hash(_hash(self._transcript + ephemeral_public_key) + tau)
            crypto_aead_chacha20poly1305_ietf_decrypt(tag, transcript, _NONCE, key)  # only to verify the tag
        except CryptoError:
            return False
        return True


def _hash(data: bytes) -> bytes:
    return blake2s(data).digest()


def _derive_keys(chaining_key: bytes, material: bytes, count: int) -> list[bytes]:
    """Return `count` keys, by HKDF with BLAKE2s (RFC 5869)."""
    secret = hmac.digest(chaining_key, material, blake2s)
    keys = []
    key = b""
    for number in range(1, count + 1):
        key = hmac.digest(secret, key + bytes([number]), blake2s)
        keys.append(key)
    return keys


def _make_timestamp() -> bytes:
    """Return the time as TAI64N. The responder only requires it to grow."""
    seconds, nanoseconds = divmod(time.time_ns(), 10**9)
    return struct.pack(">QI", _TAI64_EPOCH_S + seconds, nanoseconds)
