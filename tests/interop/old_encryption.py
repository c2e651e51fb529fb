"""Version 0 of memberlist's encryption, which pads messages. No wesher sends it, but every Go node can read it."""

from __future__ import annotations

import os
import struct

from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from tests.interop.our_peers import KEY
from wesher.common.wire.messages import MessageType


def packet(plain: bytes) -> bytes:
    """Return a datagram with this encoded message."""
    return _encrypt(plain, b"")


def stream(plain: bytes) -> bytes:
    """Return all bytes of a stream with this encoded message."""
    size = len(_encrypt(plain, b""))
    header = struct.pack(">BI", MessageType.ENCRYPT, size)
    return header + _encrypt(plain, header)


def _encrypt(plain: bytes, aad: bytes) -> bytes:
    pad = 16 - len(plain) % 16
    nonce = os.urandom(12)
    return b"\x00" + nonce + AESGCM(KEY).encrypt(nonce, plain + bytes([pad]) * pad, aad)
