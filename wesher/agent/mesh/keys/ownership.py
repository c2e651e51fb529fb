"""The owners' decisions, as far as this node knows them: which nodes may be members, and whether it may be one itself.

    a node                                                      may gossip    is a member
    has a revoked key, or was admitted by a revoked token       no            no
    was admitted by a token that has expired                    no            no
    has an owner's certificate                                  yes           yes
    has a token's certificate                                   yes           unless an owner has signed its name,
                                                                              key or address for another node
    is listed in --unsigned                                     yes           yes

The helper judges peers by the same rules (`admission_verdict`), except that it doesn't know the owners' other
certificates. A node that is revoked itself admits nobody, so it removes its tunnels and hosts lines.

An expiry is judged by this node's clock, which may be wrong. So it is never stored or passed on, and it is undone when
the clock is corrected. For the same reason, a node whose own token has expired carries on until the others refuse it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from math import inf
from typing import Final

from privhelper.bounds import Address
from wesher.agent.mesh.keys.revocation_digests import RevocationsByOwner, do_digests_agree
from wesher.common.admission.own_certificate import find_approved_name
from wesher.common.admission.statements import (
    MAX_WRONG_SIGNATURES,
    Certificate,
    Statements,
    Token,
    read_advertised_certificate,
    read_chain,
    read_statement,
)
from wesher.common.metadata.node import is_revoked
from wesher.common.state.saved_state import MAX_NODES
from wesher.common.wire.extensions import (
    CertificateDigest,
    Chain,
    ExtensionMessage,
    RevocationDigests,
    SignedStatement,
    StatementList,
    make_statement_lists,
)
from wesher.common.wire.knock import ApprovalRequest, Knock
from wesher.common.wire.limits import MAX_SENT_STATEMENTS
from wesher.warden.options import Pinned
from wesher.warden.owner import Proof, get_token_prefix_length, is_certified, is_signed
from wesher.warden.protocol import Peer
from wesher.warden.rules import is_low_order, needs_certificate

MAX_EXPIRED_CALLERS: Final = 3  # they are only for a message

MAX_VERIFIED: Final = 8192
"""Certificates that are remembered as checked, besides those in the set. A token's holder can make any number."""

MAX_PUSHED_APPROVALS: Final = 8
"""Approvals that are sent to a member which lacks them, per push/pull. It gets the rest with its own next one."""


class Ownership:
    """The owners' statements, and this node's own certificates, starting with the `saved` ones.

    public_key, gossip_key    this node's public keys; the latter is empty in a mesh without an owner
    address                   its overlay address
    """

    def __init__(
        self, pinned: Pinned, public_key: bytes, gossip_key: bytes, address: Address, saved: Sequence[SignedStatement]
    ) -> None:
        self.public_key = public_key
        self.gossip_key = gossip_key
        self.statements = Statements()
        self._revocations_by_owner = RevocationsByOwner(pinned.owners)
        self._pinned = pinned
        self._address = address

        # The dicts of certificates serve as ordered sets.
        self._own_certificates: dict[Certificate, None] = {}  # for any address, even if revoked
        self._current: Certificate | None = None  # the one that this node presents
        self._verified: dict[Certificate, None] = {}  # those whose signatures have been checked, oldest first

        self._today = 0  # in seconds since 2020; no token expires until `set_wall_clock` sets it
        self._expiries: set[int] = set()  # the expiry times of all certificates that `_verify` has accepted
        # The nodes that have called with an expired token, by name: when the token expired, and when they last called.
        self._expired_callers: dict[str, tuple[int, int]] = {}

        self.merge_local(saved)
        # Saved statements that no current owner has signed are only kept to be saved again. `--owner` may be missing or
        # wrong in this run, and the next run must still find them.
        self._unrecognised = [signed for signed in saved if not self._is_known(signed)]

    # --- this node

    @property
    def has_owner(self) -> bool:
        return bool(self._pinned.owners)

    @property
    def admits_unsigned(self) -> bool:
        return bool(self._pinned.unsigned)

    @property
    def chain(self) -> Chain:
        """This node's certificate for its envelopes, or nothing unless it has a valid one for its current address."""
        return () if self._current is None else self._current.chain

    @property
    def certificate(self) -> bytes | None:
        """This node's certificate for its metadata: only its gossip key while it has none; None without an owner."""
        if self._current is not None:
            return self._current.proof
        return self.gossip_key or None

    @property
    def signed_addresses(self) -> set[Address]:
        """The overlay addresses for which this node has a valid certificate."""
        return {certificate.address for certificate in self._own_certificates if not self._is_revoked(certificate)}

    @property
    def has_token(self) -> bool:
        """Whether a token has signed this node, and no owner has revoked it."""
        return self._find_valid_token(self._own_certificates) is not None

    @property
    def is_revoked(self) -> bool:
        """Whether an owner has revoked this node's key, or the token that admitted it."""
        if self.public_key in self.statements.revoked:
            return True
        return bool(self._own_certificates) and not self.signed_addresses

    @property
    def needs_approval(self) -> bool:
        """Whether the other members ignore this node until an owner signs it."""
        return self._current is None and needs_certificate(self._pinned, self._pinned.node_name)

    @property
    def is_refused(self) -> bool:
        """Whether the other members ignore this node."""
        return self.is_revoked or self.needs_approval

    @property
    def approval_request(self) -> ApprovalRequest | None:
        """What this node asks the owner to sign, unless it needs nothing or has been revoked."""
        if not self.needs_approval or self.is_revoked:
            return None
        return ApprovalRequest(self._pinned.node_name, self.public_key, self.gossip_key)

    @property
    def expires_at(self) -> int:
        """When the token that has admitted this node expires, in seconds since 2020, or 0 for never."""
        return 0 if self._current is None else self._current.expires_at

    def find_other_name(self) -> str:
        """Return the name for which this node's key was approved, if that isn't the node's present name."""
        name = find_approved_name(self.saved_statements, self.public_key, self._pinned.owners, self._pinned.overlay_net)
        return "" if name == self._pinned.node_name else name

    def set_address(self, address: Address) -> None:
        """Record that this node has moved to another overlay address."""
        self._address = address
        self._choose_certificate()

    def find_address_holder(self) -> str | None:
        """Return the name of a node for which an owner has signed this node's address, if a token has admitted this
        one. Members then refuse this node, even while the other is down."""
        if self._current is None or self._current.token is None:
            return None
        for certificate in self.statements.certificates:
            if certificate.address == self._address:
                return certificate.name
        return None

    def _choose_certificate(self) -> None:
        """Choose the certificate that this node presents, among the valid ones for its current address."""
        usable = [
            certificate
            for certificate in self._own_certificates
            if certificate.address == self._address and not self._is_revoked(certificate)
        ]
        self._current = max(usable, key=self._rank_certificate, default=None)

    def _rank_certificate(self, certificate: Certificate) -> tuple[bool, list[bool]]:
        """Return a sort key that is higher for the better certificate: an owner's beats a token's, and then the owner
        that `--owner` lists first wins. A node thus already shows its new owner's signature by the time the old owner
        is removed anywhere."""
        root = certificate.chain[-1]
        net = self._pinned.overlay_net
        is_signed_by_owner = [is_signed((owner,), net, root.statement, root.signature) for owner in self._pinned.owners]
        return certificate.token is None, is_signed_by_owner

    def _find_valid_token(self, certificates: Iterable[Certificate]) -> Token | None:
        """Return the token of the first certificate that a token has signed and that isn't revoked."""
        for certificate in certificates:
            if certificate.token is not None and not self._is_revoked(certificate):
                return certificate.token
        return None

    # --- other nodes

    @property
    def revoked(self) -> frozenset[bytes]:
        """The keys of the nodes and tokens that an owner has revoked."""
        return frozenset(self.statements.revoked)

    def set_wall_clock(self, seconds_since_2020: int) -> bool:
        """Set the time by which tokens expire, and return whether that may change which nodes are admitted."""
        earlier, later = sorted((self._today, seconds_since_2020))
        self._today = seconds_since_2020
        return any(earlier < expiry <= later for expiry in self._expiries)

    def has_passed(self, expires_at: int) -> bool:
        """Return whether this expiry time, in seconds since 2020, has passed. 0 means never."""
        return 0 < expires_at <= self._today

    def has_expired(self, peer: Peer) -> bool:
        return self.has_passed(Proof.unpack(peer.certificate).expires_at)

    def is_admitted(self, name: str, meta: bytes) -> bool:
        """Return whether the node with this name and metadata may be a member."""
        if not self.has_owner:
            return True
        if self.is_revoked or is_revoked(meta, self.statements.revoked):
            return False
        if not needs_certificate(self._pinned, name):
            return True

        certificate = self.find_certificate(name, meta)
        if certificate is None:
            return False
        return certificate.token is None or not self.is_displaced(certificate.as_peer())

    def is_displaced(self, peer: Peer) -> bool:
        """Return whether a token has admitted `peer`, and an owner has since signed its name, key or address."""
        claims = peer.name.lower(), peer.public_key, peer.overlay_addr
        return get_token_prefix_length(peer) > 0 and not self.statements.claims.isdisjoint(claims)

    def find_certificate(self, name: str, meta: bytes) -> Certificate | None:
        """Return the certificate that a node advertises, if it is valid here."""
        certificate = self._verify(read_advertised_certificate(name, meta))
        if certificate is None or self.has_passed(certificate.expires_at):
            return None
        return certificate

    def find_gossip_key(self, name: str, meta: bytes) -> bytes | None:
        certificate = self.find_certificate(name, meta)
        return None if certificate is None else certificate.gossip_key

    def authenticate(self, chain: Chain) -> bytes | None:
        """Return the gossip key in a certificate that is valid here, or else None."""
        certificate = self._verify(read_chain(chain))
        if certificate is None:
            return None
        if self.has_passed(certificate.expires_at):
            self._record_expired_caller(certificate)
            return None
        return certificate.gossip_key

    def _record_expired_caller(self, certificate: Certificate) -> None:
        """Remember that the certificate's holder was just turned away. Only the latest MAX_EXPIRED_CALLERS are kept."""
        self._expired_callers.pop(certificate.name, None)  # so that it moves to the end
        self._expired_callers[certificate.name] = certificate.expires_at, self._today
        callers = list(self._expired_callers.items())
        self._expired_callers = dict(callers[-MAX_EXPIRED_CALLERS:])

    def list_expired_callers(self, within_s: float) -> dict[str, int]:
        """Return the other nodes that were lately turned away because their token has expired, and when it did."""
        expiry_by_name = {}
        for name, (expires_at, called_at) in self._expired_callers.items():
            is_recent = 0 <= self._today - called_at < within_s
            if is_recent and name != self._pinned.node_name:
                expiry_by_name[name] = expires_at
        return expiry_by_name

    def is_verified(self, chain: Chain) -> bool:
        """Return whether `authenticate` can decide without checking a signature."""
        certificate = read_chain(chain)
        return certificate is None or self._is_revoked(certificate) or self._was_checked(certificate)

    def keep_verified(self, metadata: Mapping[str, bytes]) -> None:
        """Forget the checks of all certificates except those in this `metadata`, which is keyed by the node's name."""
        still_advertised = []
        for certificate in self._verified:
            meta = metadata.get(certificate.name, b"")
            if certificate == read_advertised_certificate(certificate.name, meta):
                still_advertised.append(certificate)
        self._verified = dict.fromkeys(still_advertised)

    def _verify(self, certificate: Certificate | None) -> Certificate | None:
        """Return the certificate if it is signed and not revoked, even if its token has expired."""
        if certificate is None or self._is_revoked(certificate) or is_low_order(certificate.gossip_key):
            return None

        if not self._was_checked(certificate):
            if not self._is_certified(certificate):
                return None
            self._verified[certificate] = None
            if len(self._verified) > MAX_VERIFIED:
                oldest = next(iter(self._verified))
                del self._verified[oldest]

        self._expiries.add(certificate.expires_at)
        return certificate

    def _was_checked(self, certificate: Certificate) -> bool:
        """Return whether the certificate's signatures were checked earlier, by `_verify` or when it was merged."""
        if certificate in self._verified:
            return True
        return certificate.token is None and certificate.chain[0] in self.statements

    def _is_revoked(self, certificate: Certificate) -> bool:
        return any(key in self.statements.revoked for key in certificate.revocable_keys)

    # --- statements

    @property
    def saved_statements(self) -> tuple[SignedStatement, ...]:
        """The statements for the state file, the most important first. The thief of an owner's key can sign any number
        of them, and must not make the file too large to load."""
        statements = list(self.chain)
        for certificate in self._own_certificates:
            statements += certificate.chain
        statements += self.statements
        statements += self._unrecognised

        unique_statements = tuple(dict.fromkeys(statements))
        return unique_statements[:MAX_NODES]

    def has_statement(self, signed: SignedStatement) -> bool:
        return signed in self.statements

    def is_valid_batch(self, statements: Sequence[SignedStatement]) -> bool:
        """Return whether each statement is signed by an owner, or is a token's certificate for this node."""
        own_statements = {certificate.chain[0] for certificate in self._find_own_certificates(statements)}
        return all(signed in own_statements or self._is_signed(signed) for signed in statements)

    def includes_token_certificate(self, statements: Sequence[SignedStatement]) -> bool:
        return any(certificate.token is not None for certificate in self._find_own_certificates(statements))

    def merge(self, received: Sequence[SignedStatement]) -> bool:
        """Add those statements from another node that an owner has signed, giving up after MAX_WRONG_SIGNATURES others.
        Return whether the set has changed."""
        added = self._add_signed(received, MAX_WRONG_SIGNATURES)
        has_new_certificate = self._add_own_certificates(added)
        return has_new_certificate or bool(added)

    def merge_local(self, statements: Sequence[SignedStatement]) -> bool:
        """Like `merge`, for the state file and commands. Only they can give this node a certificate that a token has
        signed, because whoever holds the token can make any number of those."""
        added = self._add_signed(statements, inf)
        has_new_certificate = self._add_own_certificates(statements)
        return has_new_certificate or bool(added)

    def _add_signed(self, statements: Sequence[SignedStatement], max_wrong: float) -> list[SignedStatement]:
        """Add the statements that an owner has signed, and return the new ones. Give up on the rest after `max_wrong`
        bad signatures, which may be `inf` for no limit."""
        added = []
        wrong_count = 0
        for signed in dict.fromkeys(statements):
            if not self._is_signed(signed):
                wrong_count += 1
                if wrong_count >= max_wrong:
                    break
                continue

            is_new = self.statements.add(signed)
            if is_new:
                added.append(signed)
                if signed in self.statements.revocations:
                    self._revocations_by_owner.add(self._find_signer(signed), signed)
        return added

    def _add_own_certificates(self, statements: Sequence[SignedStatement]) -> bool:
        """Add this node's certificates among `statements`, and return whether any is new."""
        offered = self._find_own_certificates(statements)
        new_certificates = [certificate for certificate in offered if certificate not in self._own_certificates]
        self._own_certificates.update(dict.fromkeys(new_certificates))

        # A node belongs to one token at a time, so the certificates of a new token replace those of the last.
        new_token = self._find_valid_token(new_certificates)
        if new_token is not None:
            self._own_certificates = dict.fromkeys(
                certificate for certificate in self._own_certificates if certificate.token in (None, new_token)
            )

        self._choose_certificate()  # even without a new one, because a revocation may have ended the current one
        return bool(new_certificates)

    @property
    def digest(self) -> bytes:
        return self.statements.digest

    @property
    def revocation_digests(self) -> RevocationDigests | None:
        """What this node sends in place of its revocations, or None while it has none, which costs even less."""
        if not self.statements.revocations:
            return None
        return self._revocations_by_owner.digests

    def list_for_knock(self, knock: Knock | None) -> list[SignedStatement]:
        """Return what anybody with the cluster key may learn when they knock (swim/door.py): the certificates for the
        key in their knock, and the revocations, unless the knock shows that they have them."""
        statements: list[SignedStatement] = []
        if knock is not None:
            for certificate in self.statements.certificates:
                if certificate.public_key == knock.public_key:
                    statements.append(certificate.chain[0])

        if knock is None or not self._has_same_revocations(knock.digests):
            statements += reversed(self.statements.revocations)
        return statements[:MAX_SENT_STATEMENTS]

    def list_for_request(self, *, with_revocations: bool) -> list[ExtensionMessage]:
        """Return the statements' part of a push/pull request: the digest of the approvals, and either the revocations
        or their digests."""
        messages: list[ExtensionMessage] = [CertificateDigest(self.statements.digest)]
        if with_revocations:
            newest_first = list(reversed(self.statements.revocations))
            messages += make_statement_lists(newest_first[:MAX_SENT_STATEMENTS])
        elif self.revocation_digests is not None:
            messages.append(self.revocation_digests)
        return messages

    def list_for_answer(
        self, approval_digest: bytes | None, revocation_digests: RevocationDigests | None
    ) -> list[ExtensionMessage]:
        """Return the statements' part of the answer to a push/pull that had these digests.

        A digest is None if the request had none. Statements are listed newest first. The answer includes:

        the digest of the approvals       always
        the revocations                   unless the requester's digests show that it has the same ones
        the digests of the revocations    if the requester has sent different ones; it then sends its own revocations
        the approvals                     if the requester has sent a different digest
        """
        messages: list[ExtensionMessage] = [CertificateDigest(self.statements.digest)]
        statements: list[SignedStatement] = []

        if not self._has_same_revocations(revocation_digests):
            statements += reversed(self.statements.revocations)
            if revocation_digests is not None:
                messages.append(self._revocations_by_owner.digests)

        if approval_digest not in (None, self.statements.digest):
            statements += reversed(self.statements.approvals)

        messages += make_statement_lists(statements[:MAX_SENT_STATEMENTS])
        return messages

    def _has_same_revocations(self, their_digests: RevocationDigests | None) -> bool:
        return their_digests is not None and do_digests_agree(self._revocations_by_owner.digests, their_digests)

    def list_missing(self, answer: Sequence[ExtensionMessage]) -> list[SignedStatement]:
        """Return the latest MAX_PUSHED_APPROVALS approvals that are missing from the answer to a push/pull."""
        their_digests = [message.digest for message in answer if isinstance(message, CertificateDigest)]
        if all(digest == self.statements.digest for digest in their_digests):
            return []

        their_statements: set[SignedStatement] = set()
        for message in answer:
            if isinstance(message, StatementList):
                their_statements.update(message.statements)

        missing = [signed for signed in self.statements.approvals if signed not in their_statements]
        return missing[-MAX_PUSHED_APPROVALS:]

    def _find_own_certificates(self, statements: Sequence[SignedStatement]) -> Iterable[Certificate]:
        """Yield the correctly signed certificates for this node's name and keys among `statements`, revoked or not."""
        decoded = {signed: read_statement(signed) for signed in statements}
        unchecked = [
            content
            for content in decoded.values()
            if isinstance(content, Certificate) and self._is_for_this_node(content)
        ]
        if not unchecked or not self.has_owner:
            return

        # A certificate doesn't say who has signed it. So check it as it is, in case an owner has, and then with each
        # token appended to its chain, in case that token has.
        tokens = self._collect_tokens(decoded)
        for certificate in unchecked:
            variants = [read_chain((*certificate.chain, token)) for token in tokens]
            for variant in (certificate, *variants):
                if variant is not None and self._is_certified(variant):
                    yield variant

    def _is_for_this_node(self, certificate: Certificate) -> bool:
        identity = self._pinned.node_name, self.public_key, self.gossip_key
        return (certificate.name, certificate.public_key, certificate.gossip_key) == identity

    def _collect_tokens(self, offered: Mapping[SignedStatement, object]) -> set[SignedStatement]:
        """Return the tokens that an owner has signed: those among the `offered` statements, each of which is mapped to
        its content, and those that this node has already."""
        tokens = set()
        for signed, content in offered.items():
            if isinstance(content, Token) and self._is_signed(signed):
                tokens.add(signed)
        for signed, content in self.statements.approvals.items():
            if isinstance(content, Token):
                tokens.add(signed)
        return tokens

    def _is_certified(self, certificate: Certificate) -> bool:
        return is_certified(self._pinned.owners, self._pinned.overlay_net, certificate.as_peer())

    def _is_known(self, signed: SignedStatement) -> bool:
        """Return whether a current owner has signed the statement, or it is part of one of this node's certificates."""
        return self._is_signed(signed) or any(signed in certificate.chain for certificate in self._own_certificates)

    def _is_signed(self, signed: SignedStatement) -> bool:
        return self.has_owner and is_signed(
            self._pinned.owners, self._pinned.overlay_net, signed.statement, signed.signature
        )

    def _find_signer(self, signed: SignedStatement) -> bytes:
        """Return the key of the owner who has signed a statement that `_is_signed` accepts."""
        net = self._pinned.overlay_net
        return next(key for key in self._pinned.owners if is_signed((key,), net, signed.statement, signed.signature))
