"""What the statements in a state file say about this node's own admission."""

from __future__ import annotations

import itertools
from collections.abc import Container, Sequence

from privhelper.addressing import Network
from privhelper.owner import is_certified, is_signed
from wesher.common.admission.statements import (
    MAX_WRONG_SIGNATURES,
    Certificate,
    Statements,
    Token,
    read_chain,
    read_statement,
)
from wesher.common.wire.extensions import SignedStatement


def has_token_certificate(saved: Sequence[SignedStatement], net: Network) -> bool:
    """Return whether a token that isn't revoked has signed one of a state file's statements. It has then admitted this
    node, because those of other nodes are never saved."""
    statements = Statements(saved)
    keys = tuple(token.public_key for token in statements.tokens)
    return any(is_signed(keys, net, one.chain[0].statement, one.chain[0].signature) for one in statements.certificates)


def find_approved_name(
    saved: Sequence[SignedStatement],
    public_key: bytes,
    owners: tuple[bytes, ...],
    net: Network,
    token_names: Container[str] | None = None,
) -> str:
    """Return the name for which an owner, or else a token, has signed this WireGuard key, or "". The `saved` statements
    come from the agent, so their signatures are checked. With `token_names`, a token only counts for one of those."""
    decoded = {signed: read_statement(signed) for signed in saved}
    own = [one for one in decoded.values() if isinstance(one, Certificate) and one.public_key == public_key]
    tokens = [signed for signed, one in decoded.items() if isinstance(one, Token)]
    chains = (
        read_chain((*one.chain, token))
        for one in own
        if token_names is None or one.name in token_names
        for token in tokens
    )
    offered = itertools.islice(filter(None, itertools.chain(own, chains)), MAX_WRONG_SIGNATURES)
    return next((one.name for one in offered if is_certified(owners, net, one.as_peer())), "")
