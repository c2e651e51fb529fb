"""Sign through dist/wesher-owner, which passes `--owner-key -` and talks to us over standard input and output.

    to this host     owner KEY                the public key, as in --owner
                     the record (record.py), then an empty line
    to the owner     sign NET STATEMENT...    in hex; a command may ask only once
    to this host     for each statement, a line with the base64 of ssh-keygen's signature file; nothing means no

Any other output is for the user. The script trusts none of this: it shows the statements, asks, and keeps the record.
"""

from __future__ import annotations

import base64
import sys
from collections.abc import Sequence
from dataclasses import dataclass

from privhelper.addressing import Network
from privhelper.owner import is_signed
from wesher.messages import CommandError
from wesher.options import parse_owners
from wesher.wire.limits import SIGNATURE_SIZE


@dataclass(frozen=True, slots=True)
class RemoteKey:
    public_key: bytes
    record: str

    @classmethod
    def read(cls) -> RemoteKey:
        """Read the owner's introduction. Raises CommandError."""
        word, _, key = _read_line().partition(" ")
        try:
            (public_key,) = parse_owners(key if word == "owner" else "")
        except ValueError:
            raise CommandError("`--owner-key -` is for wesher-owner; run that, or pass a key file") from None
        return cls(public_key, "\n".join(iter(_read_line, "")))

    def sign(self, net: Network, statements: Sequence[bytes]) -> list[bytes]:
        """Return a signature of each statement, valid in the mesh with this overlay net. Raises CommandError."""
        print("sign", net, *(statement.hex() for statement in statements), flush=True)
        return [self._read_signature(net, statement) for statement in statements]

    def _read_signature(self, net: Network, statement: bytes) -> bytes:
        try:
            signature = base64.b64decode(_read_line(), validate=True)[-SIGNATURE_SIZE:]
        except ValueError:
            signature = b""
        if len(signature) != SIGNATURE_SIZE or not is_signed((self.public_key,), net, statement, signature):
            raise CommandError("the owner has not signed what this node asked for; try again")
        return signature


def _read_line() -> str:
    return sys.stdin.readline().strip()
