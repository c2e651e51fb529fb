"""The owner of a mesh, with the fixed key of the specification's vectors. It signs as `ssh-keygen -Y sign` does."""

from __future__ import annotations

import base64
import hashlib
from dataclasses import dataclass, replace
from ipaddress import ip_address, ip_network

from nacl.bindings import crypto_sign, crypto_sign_seed_keypair

from privhelper.bounds import Network
from wesher.common.config.options import describe_value
from wesher.common.wire.extensions import SignedStatement
from wesher.warden.addressing import derive
from wesher.warden.owner import PROOF, certificate_statement, revocation_statement, token_statement
from wesher.warden.protocol import Peer

NET = ip_network("10.0.0.0/8")


@dataclass(frozen=True)
class Owner:
    """An owner with a key from `seed`, 32 bytes. `net` is the overlay net of the mesh."""

    seed: bytes = bytes(range(32))
    net: Network = NET

    @property
    def public_key(self) -> bytes:
        """The public Ed25519 key, 32 bytes."""
        return crypto_sign_seed_keypair(self.seed)[0]

    @property
    def option(self) -> str:
        """The value of --owner."""
        return describe_value((self.public_key,))

    def sign(self, statement: bytes) -> SignedStatement:
        """Return the statement with this owner's signature."""
        parts = f"wesher {self.net}".encode(), b"", b"sha512", hashlib.sha512(statement).digest()
        message = b"SSHSIG" + b"".join(len(part).to_bytes(4, "big") + part for part in parts)
        return SignedStatement(statement, crypto_sign(message, crypto_sign_seed_keypair(self.seed)[1])[:64])

    def approve(self, name: str, public_key: bytes, gossip_key: bytes, address: str | None = None) -> SignedStatement:
        """Return the certificate of a node. Without `address`, its overlay address follows from its name."""
        overlay = derive(self.net, name.encode(), 0) if address is None else ip_address(address)
        return self.sign(certificate_statement(name, public_key, gossip_key, overlay))

    def grant(self, token: Owner, prefix: str, addresses: Network, expires_at: int = 0) -> SignedStatement:
        """Return the statement that lets `token`, which signs like an owner, approve names with this prefix at these
        addresses."""
        return self.sign(token_statement(token.public_key, prefix, addresses, expires_at))

    def certify(
        self, peer: Peer, token: Owner | None = None, prefix: str = "", addresses: Network | None = None
    ) -> Peer:
        """Return `peer` with the certificate that the helper expects, signed directly or by a `token` for `prefix`.
        Its `addresses` are the whole net by default."""
        gossip_key = peer.public_key[::-1]  # any key will do for the helper
        signer = token or self
        approval = signer.approve(peer.name, peer.public_key, gossip_key, str(peer.overlay_addr))

        addresses = addresses or self.net
        grant = b"", b"", 0, 0
        if token is not None:
            grant = token.public_key, self.grant(token, prefix, addresses).signature, len(prefix), addresses.prefixlen
        return replace(peer, certificate=PROOF.pack(gossip_key, approval.signature, *grant, 0))

    def revoke(self, public_key: bytes) -> SignedStatement:
        """Return the revocation of a public key."""
        return self.sign(revocation_statement(public_key))


def as_argument(signed: SignedStatement) -> str:
    """Return the statement as POST /statements takes it."""
    return base64.b64encode(bytes(signed)).decode()
