"""The statements that the mesh's owners sign, and the set of them that every member keeps.

wesher/warden/owner.py has their bytes. A certificate admits one node, a token admits every node whose name has its
prefix at an address in its range, and a revocation excludes a node's key or a token's for good.

A statement is valid by its signature, no matter who delivers it, and it stays in the set until its key is revoked. No
clocks are compared, not even for a token that has expired (mesh/keys/ownership.py), so all members converge on the same
set in whatever order the statements arrive. If several owners have signed the same thing, each signature is kept, so
that it outlasts the removal of any one of them. Unknown kinds of statements are ignored, to leave room for new ones.

Certificates that a token has signed are not in the set, or machines that come and go would fill it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from hashlib import blake2b
from ipaddress import ip_address, ip_network
from typing import Final

from privhelper.bounds import Address, Network
from wesher.common.caches import cache_per_node
from wesher.common.metadata.node import EXPIRY_SIZE, decode_or_none
from wesher.common.wire.extensions import Chain, SignedStatement
from wesher.common.wire.limits import DIGEST_SIZE
from wesher.warden.addressing import MAX_NAME
from wesher.warden.owner import (
    CERTIFICATE,
    EXPIRING_TOKEN,
    PROOF,
    REVOCATION,
    TOKEN,
    Proof,
    certificate_statement,
    read_token_scope,
    token_statement,
)
from wesher.warden.protocol import Peer

MAX_WRONG_SIGNATURES: Final = 100
"""After this many statements that no owner has signed, the rest of a batch is ignored, because each check costs 0.1 ms.
An honest member sends such statements only if it has different owners."""


_KEY_BYTES: Final = 32


@dataclass(frozen=True, slots=True)
class Revocation:
    public_key: bytes  # a node's WireGuard key, or a token's key


@dataclass(frozen=True, slots=True)
class Token:
    """An owner's permission for the Ed25519 key `public_key` to sign certificates for names with this `prefix`, at
    these `addresses`. `expires_at` is in seconds since 2020, or 0 for never."""

    public_key: bytes
    prefix: str
    addresses: Network
    expires_at: int = 0

    def has_prefix(self, prefix: str) -> bool:
        """Return whether this token is for `prefix`. Case is ignored, as it is in the hosts file."""
        return self.prefix.lower() == prefix.lower()

    def covers(self, certificate: Certificate) -> bool:
        return certificate.name.startswith(self.prefix) and certificate.address in self.addresses


@dataclass(frozen=True, slots=True)
class Certificate:
    """A node's certificate. `chain` has it in signed form, followed by the `token` if one has signed it."""

    chain: Chain
    name: str = field(compare=False)
    public_key: bytes = field(compare=False)
    gossip_key: bytes = field(compare=False)
    address: Address = field(compare=False)
    token: Token | None = field(default=None, compare=False)

    @property
    def claims(self) -> tuple[object, ...]:
        """The name in lower case, the public key and the address. No other node may have any of these."""
        return self.name.lower(), self.public_key, self.address

    @property
    def revocable_keys(self) -> tuple[bytes, ...]:
        return (self.public_key,) if self.token is None else (self.public_key, self.token.public_key)

    @property
    def proof(self) -> bytes:
        """The part of the certificate that the node's metadata carries: a `Proof` without its unused fields."""
        signature = self.chain[0].signature
        if self.token is None:
            return self.gossip_key + signature

        token = self.token
        owner_signature = self.chain[1].signature
        scope = len(token.prefix), token.addresses.prefixlen, token.expires_at
        proof = PROOF.pack(self.gossip_key, signature, token.public_key, owner_signature, *scope)
        return proof if token.expires_at else proof[:-EXPIRY_SIZE]

    @property
    def expires_at(self) -> int:
        return 0 if self.token is None else self.token.expires_at

    def as_peer(self) -> Peer:
        """Return a peer to check the signatures on. Its endpoint means nothing."""
        return Peer(self.public_key, self.address, self.address, self.name, self.proof)


def is_valid_peer_name(name: str) -> bool:
    """Return whether the helper's protocol accepts `name`."""
    return 0 < len(name) <= MAX_NAME and name.isascii() and name.isprintable() and " " not in name


def read_statement(signed: SignedStatement) -> Certificate | Revocation | Token | None:
    """Decode a statement without checking its signature. Return None if it is invalid or of an unknown kind.

    The first byte is the kind, and the body follows:

        REVOCATION        public key
        TOKEN             name length | name | public key | prefix length | network address
        EXPIRING_TOKEN    name length | name | public key | prefix length | network address | expiry
        CERTIFICATE       name length | name | public key | gossip key | overlay address

    A token's name is the start of the node names that it admits. Its prefix length is that of the network, as in /24.
    """
    kind = signed.statement[:1]
    body = signed.statement[1:]
    if kind == REVOCATION and len(body) == _KEY_BYTES:
        return Revocation(body)
    if not body:
        return None

    name_length = body[0]
    name_end = 1 + name_length
    key_end = name_end + _KEY_BYTES
    name = body[1:name_end].decode("latin-1")
    public_key = body[name_end:key_end]
    tail = body[key_end:]  # the fields after the public key, which depend on the kind
    if not is_valid_peer_name(name):
        return None

    with suppress(ValueError):  # an address has the wrong length, or a network is invalid
        if kind == TOKEN and tail:
            prefix_length = tail[0]
            address = tail[1:]
            return Token(public_key, name, ip_network((address, prefix_length)))

        if kind == EXPIRING_TOKEN and len(tail) > EXPIRY_SIZE:
            prefix_length = tail[0]
            address = tail[1:-EXPIRY_SIZE]
            expires_at = int.from_bytes(tail[-EXPIRY_SIZE:])
            if expires_at == 0:  # would mean never, which is invalid for this kind
                return None
            return Token(public_key, name, ip_network((address, prefix_length)), expires_at)

        if kind == CERTIFICATE:
            gossip_key = tail[:_KEY_BYTES]
            overlay_addr = ip_address(tail[_KEY_BYTES:])
            return Certificate((signed,), name, public_key, gossip_key, overlay_addr)
    return None


def read_chain(chain: Chain) -> Certificate | None:
    """Decode a certificate, alone or followed by a token that covers it, without checking any signature."""
    return _read_chain(chain) if 1 <= len(chain) <= 2 else None


@cache_per_node  # every envelope has one
def _read_chain(chain: Chain) -> Certificate | None:
    match [read_statement(signed) for signed in chain]:
        case [Certificate() as certificate]:
            return certificate
        case [Certificate() as certificate, Token() as token] if token.covers(certificate):
            return replace(certificate, chain=chain, token=token)
    return None


@cache_per_node  # every packet to a member needs it
def read_advertised_certificate(name: str, meta: bytes) -> Certificate | None:
    """Return the certificate in the metadata of the node `name`, if it has one, without checking any signature."""
    node = decode_or_none(meta)
    if node is None or node.certificate is None or not node.is_signed or not is_valid_peer_name(name):
        return None

    # The metadata leaves out the signed statements, so they are rebuilt from its fields.
    proof = Proof.unpack(node.certificate)
    certificate = certificate_statement(name, node.public_key, proof.gossip_key, node.overlay_addr)
    chain: Chain = (SignedStatement(certificate, proof.signature),)

    is_signed_by_token = proof.prefix_length > 0  # only a token has a name prefix
    if is_signed_by_token:
        scope = read_token_scope(proof, name, node.overlay_addr)
        if scope is None:
            return None
        prefix, addresses = scope
        token = token_statement(proof.token_key, prefix, addresses, proof.expires_at)
        chain += (SignedStatement(token, proof.token_signature),)
    return read_chain(chain)


def find_overlapping_tokens(tokens: Iterable[Token]) -> tuple[Token, Token] | None:
    """Return two tokens for different prefixes whose ranges overlap, if there are any."""
    # Ranges either nest or are disjoint, and in this order, each follows the widest one that contains it.
    ordered = sorted(tokens, key=lambda token: (token.addresses.version, token.addresses))
    widest = None
    for token in ordered:
        if widest is None or not widest.addresses.overlaps(token.addresses):
            widest = token
        elif not widest.has_prefix(token.prefix):
            return widest, token
    return None


class Statements:
    """A set of statements whose signatures the caller has checked.

    revoked        one revocation for each revoked key
    revocations    all of them, in the order in which they arrived
    approvals      the certificates and tokens that aren't revoked
    """

    def __init__(self, statements: Iterable[SignedStatement] = ()) -> None:
        self.revoked: dict[bytes, SignedStatement] = {}
        self.revocations: dict[SignedStatement, Revocation] = {}
        self.approvals: dict[SignedStatement, Certificate | Token] = {}
        self._digest: bytes | None = None
        self._claims: frozenset[object] | None = None
        for signed in statements:
            self.add(signed)

    def __contains__(self, signed: SignedStatement) -> bool:
        return signed in self.approvals or signed in self.revocations

    def __iter__(self) -> Iterator[SignedStatement]:
        return iter((*self.revocations, *self.approvals))

    @property
    def certificates(self) -> list[Certificate]:
        return [approval for approval in self.approvals.values() if isinstance(approval, Certificate)]

    @property
    def tokens(self) -> list[Token]:
        return [approval for approval in self.approvals.values() if isinstance(approval, Token)]

    @property
    def digest(self) -> bytes:
        """A hash of the approvals that doesn't depend on their order."""
        if self._digest is None:
            records = sorted(bytes([len(signed.statement)]) + bytes(signed) for signed in self.approvals)
            self._digest = blake2b(b"".join(records), digest_size=DIGEST_SIZE).digest()
        return self._digest

    @property
    def claims(self) -> frozenset[object]:
        """The `claims` of all certificates."""
        if self._claims is None:
            claims: set[object] = set()
            for certificate in self.certificates:
                claims.update(certificate.claims)
            self._claims = frozenset(claims)
        return self._claims

    def add(self, signed: SignedStatement) -> bool:
        """Add a statement, and return whether that changed the set. A revocation removes the approvals of its key."""
        if signed in self:
            return False

        match read_statement(signed):
            case Revocation(key) as revocation:
                self.revocations[signed] = revocation
                self.revoked.setdefault(key, signed)
                self._remove_approvals(key)
            case Certificate() | Token() as approval if approval.public_key not in self.revoked:
                self.approvals[signed] = approval
            case _:
                return False

        self._digest = self._claims = None  # both are cached
        return True

    def _remove_approvals(self, public_key: bytes) -> None:
        statements = [signed for signed, approval in self.approvals.items() if approval.public_key == public_key]
        for signed in statements:
            del self.approvals[signed]
