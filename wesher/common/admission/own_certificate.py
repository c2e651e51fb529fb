"""What the statements in a state file say about this node's own admission."""

from __future__ import annotations

import itertools
from collections.abc import Container, Iterator, Sequence

from privhelper.bounds import Network
from wesher.common.admission.statements import (
    MAX_WRONG_SIGNATURES,
    Certificate,
    Statements,
    Token,
    read_chain,
    read_statement,
)
from wesher.common.wire.extensions import SignedStatement
from wesher.warden.owner import is_certified, is_signed


def has_token_certificate(saved: Sequence[SignedStatement], net: Network) -> bool:
    """Return whether a token that isn't revoked has signed one of a state file's statements. It has then admitted this
    node, because those of other nodes are never saved."""
    statements = Statements(saved)
    token_keys = tuple(token.public_key for token in statements.tokens)
    certificates = [certificate.chain[0] for certificate in statements.certificates]
    return any(is_signed(token_keys, net, signed.statement, signed.signature) for signed in certificates)


def find_approved_name(
    saved: Sequence[SignedStatement],
    public_key: bytes,
    owners: tuple[bytes, ...],
    net: Network,
    token_names: Container[str] | None = None,
) -> str:
    """Return the name for which an owner, or else a token, has signed this WireGuard key, or "". The `saved` statements
    come from the agent, so their signatures are checked. With `token_names`, a token only counts for one of those."""
    candidates = _list_candidates(saved, public_key, token_names)
    for certificate in itertools.islice(candidates, MAX_WRONG_SIGNATURES):
        if is_certified(owners, net, certificate.as_peer()):
            return certificate.name
    return ""


def _list_candidates(
    saved: Sequence[SignedStatement], public_key: bytes, token_names: Container[str] | None
) -> Iterator[Certificate]:
    """Yield the saved certificates for `public_key`, without checking any signature.

    Either an owner or a token may have signed a certificate, and the caller must try both. So first yield each
    certificate as if an owner had signed it. Then yield it again, chained to each saved token that covers it.

    `token_names` holds the node names that a token may approve. None means that a token may approve any name."""
    certificates = []
    tokens = []
    for signed in dict.fromkeys(saved):  # without duplicates
        statement = read_statement(signed)
        if isinstance(statement, Certificate) and statement.public_key == public_key:
            certificates.append(statement)
        elif isinstance(statement, Token):
            tokens.append(signed)

    yield from certificates

    for certificate in certificates:
        may_token_approve = token_names is None or certificate.name in token_names
        if not may_token_approve:
            continue
        for token in tokens:
            with_token = read_chain((*certificate.chain, token))
            if with_token is not None:
                yield with_token
