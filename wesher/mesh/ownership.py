"""The owners' decisions, as far as this node knows them: which nodes may be members, and whether it may be one itself.

A node is admitted if no owner has revoked its public key, and it is either signed or listed in `--unsigned`. Gossip
ignores all others (`Node`), and the helper judges peers by the same rules (`admission_verdict`).

An evicted node admits nobody, so it stops pinging members that ignore it, and removes its tunnels and hosts lines.
"""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import IPv4Address
from math import inf
from typing import Final

from privhelper.addressing import Address
from privhelper.policy import PeerVerdict, Pinned, admission_verdict, approval_statement, is_signed, needs_certificate
from privhelper.protocol import Peer
from wesher.mesh.metadata import NodeMeta, decode_or_none
from wesher.mesh.peer_selection import build_peer, is_valid_peer_name
from wesher.mesh.saved_state import SavedState
from wesher.mesh.statements import Statements, drop_certificates, merge_statement
from wesher.swim.member import Member
from wesher.wire.extensions import SignedStatement

_ANY_ENDPOINT: Final = IPv4Address(0)  # an owner does not sign it

MAX_WRONG_SIGNATURES: Final = 100
"""After this many statements that no owner has signed, the rest of a batch is ignored, because each check costs 0.1 ms.
An honest member sends such statements only if it has different owners."""


class Ownership:
    """The statements of the owners, and this node's certificate. `public_key` and `address` are this node's own.

    certificate    the owner's signature for this node; empty if there is none yet, None in a mesh without an owner
    """

    def __init__(self, pinned: Pinned, public_key: bytes, address: Address, saved: SavedState) -> None:
        self._pinned = pinned
        self._public_key = public_key
        self._own_statement = approval_statement(
            pinned.overlay_net, Peer(public_key, _ANY_ENDPOINT, address, pinned.node_name)
        )
        self._saved_certificate, self._foreign = saved.certificate, saved.statements
        self.statements = Statements()
        self.certificate: bytes | None = None
        if pinned.owners:
            is_own = is_signed(pinned, self._own_statement, saved.certificate)
            self.certificate = saved.certificate if is_own else b""
            self._foreign = tuple(signed for signed in saved.statements if not self.is_signed(signed))
            self._add_signed(saved.statements)

    @property
    def has_owner(self) -> bool:
        return self.certificate is not None

    @property
    def signed_certificate(self) -> SignedStatement | None:
        """This node's certificate with its signature, or None if there is none."""
        return SignedStatement(self._own_statement, self.certificate) if self.certificate else None

    @property
    def revoked(self) -> frozenset[bytes]:
        """The public keys that an owner has revoked."""
        return frozenset(self.statements.revocations)

    @property
    def is_evicted(self) -> bool:
        """Whether an owner has revoked this node's own key."""
        return self._public_key in self.statements.revocations

    @property
    def needs_approval(self) -> bool:
        """Whether the other members ignore this node until an owner signs it."""
        return self.certificate == b"" and needs_certificate(self._pinned, self._pinned.node_name)

    @property
    def is_refused(self) -> bool:
        """Whether the other members ignore this node."""
        return self.is_evicted or self.needs_approval

    @property
    def saved_certificate(self) -> bytes:
        """The certificate to save. If `--owner` is missing or wrong in this run, that is the previously saved one,
        which the other members would soon forget."""
        return self.certificate or self._saved_certificate

    @property
    def saved_statements(self) -> tuple[SignedStatement, ...]:
        """The statements to save, including previously saved ones that this run's owners have not signed."""
        return *self.statements.signed, *self._foreign

    def is_signed(self, signed: SignedStatement) -> bool:
        """Return whether the signature is an owner's."""
        return is_signed(self._pinned, signed.statement, signed.signature)

    def is_admitted(self, name: str, meta: bytes) -> bool:
        """Return whether the node with this name and metadata may be a member. An evicted node admits nobody."""
        if self.is_evicted:
            return False
        found = decode_or_none(meta)
        if found is None or not is_valid_peer_name(name):
            return not needs_certificate(self._pinned, name)  # a Go node has no metadata at first
        peer = self._build_peer(name, found)
        return admission_verdict(self._pinned, self.statements.revocations, peer) is PeerVerdict.ACCEPTED

    def is_certified(self, name: str, meta: NodeMeta) -> bool:
        """Return whether an owner has signed the node, even if it needs no certificate."""
        return self._get_verified_approval(name, meta) is not None

    def recover_certificate(self, meta: bytes) -> None:
        """If this node has no certificate, take a valid one from its old metadata, which outlives a lost state file."""
        found = decode_or_none(meta)
        signature = b"" if found is None or found.certificate is None else found.certificate
        if self.certificate == b"" and is_signed(self._pinned, self._own_statement, signature):
            self.certificate = signature

    def merge(self, received: Iterable[SignedStatement], members: Iterable[Member]) -> bool:
        """Add the validly signed statements in `received`, pick up this node's own certificate, and drop those that
        live `members` now publish themselves. Return whether anything has changed."""
        if not self._pinned.owners:
            return False
        before = self.statements, self.certificate
        self._add_signed(received, MAX_WRONG_SIGNATURES)
        if not self.certificate:
            own = (one.signed for one in self.statements.waiting if one.signed.statement == self._own_statement)
            self.certificate = next((signed.signature for signed in own), b"")
        names = {one.name for one in self.statements.waiting}
        waiting = [member for member in members if member.is_live and member.name in names]
        metas = [(member.name, decode_or_none(member.meta)) for member in waiting]
        announced = {self._get_verified_approval(name, meta) for name, meta in metas if meta is not None}
        self.statements = drop_certificates(self.statements, announced)
        return (self.statements, self.certificate) != before

    def _add_signed(self, received: Iterable[SignedStatement], max_wrong: float = inf) -> None:
        """Add the statements that an owner has signed, giving up after `max_wrong` bad signatures."""
        wrong = 0
        for signed in received:
            if self.is_signed(signed):
                self.statements = merge_statement(self.statements, signed)
            elif (wrong := wrong + 1) >= max_wrong:
                break

    def _get_verified_approval(self, name: str, meta: NodeMeta) -> bytes | None:
        """Return the statement that approves this node, or None unless `meta` has an owner's signature of it."""
        if not is_valid_peer_name(name):
            return None
        peer = self._build_peer(name, meta)
        statement = approval_statement(self._pinned.overlay_net, peer)
        return statement if is_signed(self._pinned, statement, peer.certificate) else None

    def _build_peer(self, name: str, meta: NodeMeta) -> Peer:
        return build_peer(name, _ANY_ENDPOINT, meta, self._pinned)
