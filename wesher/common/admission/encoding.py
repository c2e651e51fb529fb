"""Keys and signatures as people and ssh-keygen write them."""

from __future__ import annotations

import base64
import re
from typing import Final

from wesher.common.wire.limits import SIGNATURE_SIZE
from wesher.common.wording.text import replace_unprintable
from wesher.warden.owner import revocation_statement

_PUBLIC_KEY_BYTES: Final = 32
_PUBLIC_KEY_CHARS: Final = 44

_NOISE: Final = re.compile(r"@.*|(?:Signing|Write signature to) .*|\s*")
"""Lines from ssh-keygen that don't explain a failure."""


def encode_key(key: bytes) -> str:
    return base64.b64encode(key).decode("ascii")


def make_unsigned_revocation(public_key: str) -> bytes:
    return revocation_statement(parse_public_key(public_key))


def parse_public_key(text: str) -> bytes:
    """Decode a public key. Raises ValueError unless `text` is the canonical base64 of 32 bytes."""
    key = base64.b64decode(text, validate=True)
    if len(key) != _PUBLIC_KEY_BYTES or encode_key(key) != text:
        raise ValueError(f"'{text}' is not a valid key")
    return key


def parse_node_keys(text: str) -> tuple[bytes, bytes]:
    """Return the WireGuard key and the gossip key in the KEY of `wesher-owner approve`. Raises ValueError unless
    `text` is two public keys in a row."""
    try:
        return parse_public_key(text[:_PUBLIC_KEY_CHARS]), parse_public_key(text[_PUBLIC_KEY_CHARS:])
    except ValueError:
        raise ValueError(
            f"'{text}' is not a node's KEY or fingerprint; `sudo wesher status` on that node shows both"
        ) from None


def parse_signature(armoured: str) -> bytes:
    """Return the raw signature at the end of what `ssh-keygen -Y sign` has written. Raises ValueError if that is not
    valid base64."""
    lines = armoured.splitlines()[1:-1]  # without the BEGIN and END lines
    blob = base64.b64decode("".join(lines), validate=True)
    return blob[-SIGNATURE_SIZE:]


def find_failure_reason(stderr: str) -> str:
    """Return the line in which ssh-keygen says why it has failed."""
    for line in stderr.splitlines():
        message = line.removeprefix("Enter passphrase: ")
        if not _NOISE.fullmatch(message):
            return replace_unprintable(message)
    return "no reason given"
