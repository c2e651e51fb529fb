"""The statements that the mesh's owners sign, and the rules for merging those that members pass on.

    certificate   01 | name length u8 | name | public key, 32 bytes | overlay address, unless it follows from the name
    revocation    02 | public key, 32 bytes
    key order     03 | epoch u32 | digest, 32 bytes | number of revocations u16

A certificate admits the member with this name and WireGuard key, and a revocation excludes a key for good. A key order
names the next cluster key by its digest, the SHA-256 of `wesher cluster key` and the key, and says how many revocations
the signing command knew of. Numbers are big-endian. `privhelper/policy.py` builds the first two.

A statement is valid by its signature, which `Ownership` checks, no matter which member delivers it. No clocks are
compared, so all members converge on the same statements whatever order they arrive in:

    certificates   those that their nodes do not announce yet, such as those of machines that are being installed
    revocations    all
    key orders     the one with the highest (epoch, digest)

If two owners have revoked the same key, all members keep the lower of the two signatures.

Unknown kinds of statements are ignored, which leaves room for new ones.
"""

from __future__ import annotations

import struct
from collections.abc import Collection
from dataclasses import dataclass, field, replace
from typing import Final

from wesher.wire.extensions import SignedStatement

_CERTIFICATE, _REVOCATION, _KEY_ORDER = 1, 2, 3
_ORDER: Final = struct.Struct(">BI32sH")
_KEY_BYTES: Final = 32


@dataclass(frozen=True, slots=True)
class Certificate:
    """A signed certificate, with the name and the public key in it."""

    name: str
    public_key: bytes
    signed: SignedStatement


@dataclass(frozen=True, slots=True)
class KeyOrder:
    """A signed order to use the cluster key with this `digest`, 32 bytes."""

    epoch: int  # when the key was made, in seconds since 2020 (u32)
    digest: bytes
    revocation_count: int  # u16
    signed: SignedStatement

    @property
    def rank(self) -> tuple[int, bytes, int, bytes]:
        """The sort key. The higher of two orders wins, and there are no ties."""
        return self.epoch, self.digest, self.revocation_count, self.signed.signature


@dataclass(frozen=True, slots=True)
class Statements:
    """All the statements that this node passes on."""

    revocations: dict[bytes, SignedStatement] = field(default_factory=dict)  # by public key
    order: KeyOrder | None = None
    waiting: tuple[Certificate, ...] = ()

    @property
    def signed(self) -> tuple[SignedStatement, ...]:
        """All statements with their signatures."""
        order = () if self.order is None else (self.order.signed,)
        return (*self.revocations.values(), *order, *(certificate.signed for certificate in self.waiting))


def make_key_order(epoch: int, digest: bytes, revocation_count: int) -> bytes:
    """Return the statement that orders the cluster key with this digest."""
    return _ORDER.pack(_KEY_ORDER, epoch, digest, min(revocation_count, 0xFFFF))


def read_statement(signed: SignedStatement) -> Certificate | KeyOrder | bytes | None:
    """Decode a certificate, a key order, or a revocation (as the revoked public key), without checking the signature.
    Return None if the statement is invalid or of an unknown kind."""
    data = signed.statement
    kind = data[0]
    if kind == _REVOCATION and len(data) == 1 + _KEY_BYTES:
        return data[1:]
    if kind == _KEY_ORDER and len(data) == _ORDER.size:
        _, epoch, digest, revocation_count = _ORDER.unpack(data)
        return KeyOrder(epoch, digest, revocation_count, signed)
    if kind == _CERTIFICATE:
        size = int.from_bytes(data[1:2], "big")
        name, rest = data[2 : 2 + size], data[2 + size :]
        if name and name.isascii() and len(rest) - _KEY_BYTES in (0, 4, 16):
            return Certificate(name.decode("ascii"), rest[:_KEY_BYTES], signed)
    return None


def merge_statement(known: Statements, signed: SignedStatement) -> Statements:
    """Return `known` with `signed` merged in, or the same object if nothing changes. The caller checks signatures."""
    match read_statement(signed):
        case bytes(key) if key not in known.revocations or signed.signature < known.revocations[key].signature:
            waiting = tuple(certificate for certificate in known.waiting if certificate.public_key != key)
            return replace(known, revocations={**known.revocations, key: signed}, waiting=waiting)
        case KeyOrder() as order if known.order is None or order.rank > known.order.rank:
            return replace(known, order=order)
        case Certificate() as found if found.public_key not in known.revocations and found not in known.waiting:
            return replace(known, waiting=(*known.waiting, found))
    return known


def drop_certificates(known: Statements, announced: Collection[bytes | None]) -> Statements:
    """Return `known` without the certificates whose statements are in `announced`: their nodes now publish them."""
    return replace(known, waiting=tuple(one for one in known.waiting if one.signed.statement not in announced))
