"""Envelopes: in a mesh with an owner, every message is encrypted for one node, and carries its sender's certificate.

    f0 | count u8 | (length u8 | signature, 64 | statement) … | nonce, 24 | XChaCha20-Poly1305 of the message
    └──────────────────── header ───────────────────────────┘

An envelope stands where memberlist has a message, inside the encryption with the cluster key. Its key comes from
libsodium's `crypto_kx` on the two nodes' gossip keys, which gives each direction its own key. The additional data is
the header, followed in the answer on a stream by the nonce of the request. docs/internals/envelopes.md has the whole
construction, with test vectors.

Nothing here checks certificates; swim/door.py sees to that before it opens an envelope. This module loads PyNaCl, so
only a node with an owner imports it.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, NamedTuple

from nacl import bindings as sodium
from nacl.exceptions import CryptoError

from wesher.common.caches import cache_per_node
from wesher.common.wire.errors import Reason, WireError
from wesher.common.wire.extensions import Chain, SignedStatement, encode_statements
from wesher.common.wire.limits import SIGNATURE_SIZE
from wesher.common.wire.messages import MessageType

NONCE_SIZE: Final = 24
_TAG_SIZE: Final = 16

MAX_CHAIN_LENGTH: Final = 2  # a certificate, and the token that has signed it


@dataclass(frozen=True, slots=True)
class Envelope:
    """An encrypted message. Anybody can put any `chain` on one, so it says who the sender is only once it opens."""

    chain: Chain
    nonce: bytes
    ciphertext: bytes

    @classmethod
    def from_bytes(cls, data: bytes) -> Envelope:
        """Split an envelope into its parts. Raise WireError if `data` is something else, or is incomplete."""
        if len(data) < 2 or data[0] != MessageType.ENVELOPE:
            raise WireError(Reason.MALFORMED, "not an envelope")
        chain_length = data[1]
        if not 1 <= chain_length <= MAX_CHAIN_LENGTH:
            raise WireError(Reason.MALFORMED, "not an envelope")

        # Each entry of the chain is one byte with the statement's size, then a signature, then the statement.
        chain = []
        offset = 2  # of the first unread byte
        try:
            for _ in range(chain_length):
                statement_size = data[offset]
                signature_start = offset + 1
                statement_end = signature_start + SIGNATURE_SIZE + statement_size
                chain.append(SignedStatement.from_bytes(data[signature_start:statement_end]))
                offset = statement_end
        except (IndexError, ValueError):
            raise WireError(Reason.MALFORMED, "an envelope without a whole certificate") from None

        # The rest is the nonce and then the ciphertext, which must hold more than its authentication tag.
        nonce_end = offset + NONCE_SIZE
        if len(data) <= nonce_end + _TAG_SIZE:
            raise WireError(Reason.TRUNCATED, "an envelope without a message")
        return cls(tuple(chain), data[offset:nonce_end], data[nonce_end:])

    def __bytes__(self) -> bytes:
        return _encode_header(self.chain) + self.nonce + self.ciphertext


def measure_overhead(chain: Chain) -> int:
    """Return how many bytes longer than its message an envelope from this sender is."""
    return len(_encode_header(chain)) + NONCE_SIZE + _TAG_SIZE


def _encode_header(chain: Chain) -> bytes:
    return bytes([MessageType.ENVELOPE, len(chain)]) + encode_statements(chain)


class _PairKeys(NamedTuple):
    receive: bytes
    send: bytes


class GossipKey:
    """This node's X25519 key pair for gossip, made from the 32 bytes of its private half."""

    def __init__(self, private_key: bytes) -> None:
        self.public_key: bytes = sodium.crypto_scalarmult_base(private_key)
        self._private_key = private_key
        self._get_pair_keys = cache_per_node(self._derive_pair_keys)

    def seal(self, message: bytes, chain: Chain, receiver: bytes, nonce: bytes, request_nonce: bytes = b"") -> Envelope:
        """Encrypt `message` for the public gossip key `receiver`, which must not have a low order. `chain` is this
        node's certificate, and `nonce` NONCE_SIZE random bytes."""
        additional = _encode_header(chain) + request_nonce
        key = self._get_pair_keys(receiver).send
        ciphertext = sodium.crypto_aead_xchacha20poly1305_ietf_encrypt(message, additional, nonce, key)
        return Envelope(chain, nonce, ciphertext)

    def open(self, envelope: Envelope, sender: bytes, request_nonce: bytes = b"") -> bytes:
        """Return the message that the holder of the public gossip key `sender` has sealed for this node, in answer to
        the request with `request_nonce` if one is given. Raise WireError for anything else."""
        additional = _encode_header(envelope.chain) + request_nonce
        try:
            key = self._get_pair_keys(sender).receive
            return sodium.crypto_aead_xchacha20poly1305_ietf_decrypt(
                envelope.ciphertext, additional, envelope.nonce, key
            )
        except CryptoError:
            raise WireError(Reason.UNDECRYPTABLE, "an envelope does not open") from None

    def _derive_pair_keys(self, peer_key: bytes) -> _PairKeys:
        """Return the keys for both directions between this node and the holder of the public gossip key `peer_key`.

        `crypto_kx` needs roles, so the lower key plays the client. Raise CryptoError for a key of low order.
        """
        is_client = self.public_key < peer_key
        derive = sodium.crypto_kx_client_session_keys if is_client else sodium.crypto_kx_server_session_keys
        return _PairKeys(*derive(self.public_key, self._private_key, peer_key))
