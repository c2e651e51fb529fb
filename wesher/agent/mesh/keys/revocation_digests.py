"""Digests of a node's revocations, which it sends instead of the revocations themselves.

Revocations are kept forever, so an idle node would otherwise pay for every machine that its mesh has ever had.

There is one digest for each key in `--owner`, and two nodes only compare those of the owners that they share. A single
digest would differ for good between nodes with different owners, since neither accepts the other's extra revocations.

The digests cover the signatures too. If two owners have revoked the same key, a node needs both statements, because
either owner may be removed later.

Nothing is remembered about the other side's digests. A false digest therefore spoils only the exchange that it arrives
in, which its sender could just as well have dropped.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import blake2b

from wesher.common.wire.extensions import OwnerDigest, RevocationDigests, SignedStatement
from wesher.common.wire.limits import OWNER_ID_SIZE, REVOCATION_DIGEST_SIZE


def hash_revocations(owner: bytes, revocations: Iterable[SignedStatement]) -> OwnerDigest:
    """Return the digest of the revocations that `owner` has signed, whatever their order. All have the same length."""
    records = sorted(bytes(signed) for signed in revocations)
    digest = blake2b(b"".join(records), digest_size=REVOCATION_DIGEST_SIZE).digest()
    return OwnerDigest(owner[:OWNER_ID_SIZE], digest)


def do_digests_agree(ours: RevocationDigests, theirs: RevocationDigests) -> bool:
    """Return whether two nodes have the same revocations from every owner that they share.

    Two owners whose keys begin alike make this false more often than it need be, but never true by mistake.
    """
    for our_entry in ours.owners:
        for their_entry in theirs.owners:
            if our_entry.owner_id == their_entry.owner_id and our_entry.digest != their_entry.digest:
                return False
    return True


class RevocationsByOwner:
    """The revocations that each of the `owners` has signed, and their digests."""

    def __init__(self, owners: Iterable[bytes]) -> None:
        self._revocations: dict[bytes, list[SignedStatement]] = {owner: [] for owner in owners}
        self._digests: RevocationDigests | None = None

    def add(self, owner: bytes, revocation: SignedStatement) -> None:
        """Add a new revocation, whose signature by `owner` the caller has checked."""
        self._revocations[owner].append(revocation)
        self._digests = None

    @property
    def digests(self) -> RevocationDigests:
        """One digest for each owner, even for one who has revoked nothing yet."""
        if self._digests is None:
            entries = [hash_revocations(owner, signed) for owner, signed in self._revocations.items()]
            self._digests = RevocationDigests(tuple(entries))
        return self._digests
