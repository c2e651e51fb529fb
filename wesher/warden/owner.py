"""The statements that an owner signs, and the check of a peer's certificate.

There are three kinds of statement, told apart by their first byte:

    certificate   01 | name length u8 | name | WireGuard key, 32 | gossip key, 32 | overlay address, 4 or 16
    revocation    02 | WireGuard key or token key, 32
    token         05 | prefix length u8 | name prefix | token key, 32 | netmask length u8 | network address, 4 or 16

A token that expires starts with 06 instead, and ends with that time as a u32, in seconds since 2020. The helper only
checks that the time is signed. It needs no clock, since a hostile agent could as well withhold a revocation.

A certificate is signed either by an owner, or by a token key that an owner has signed for a prefix of the peer's name
and a range that contains its address. Without the range, a token's holder could search for a name that yields any
node's address. The peer's record already has its name, WireGuard key and address, so `Peer.certificate` holds only the
rest (`Proof`).

An owner signs with `ssh-keygen -Y sign`, whose signature covers more than the statement (PROTOCOL.sshsig in OpenSSH):

    "SSHSIG" | namespace | "" | "sha512" | SHA-512 of the statement       each string preceded by its length, u32

The namespace contains the overlay net, so a signature for one mesh isn't valid in another mesh of the same owner, as
long as their nets differ. PyNaCl is imported on first use, so that a mesh without an owner doesn't load it.
"""

import struct
from functools import lru_cache
from ipaddress import ip_network
from typing import Final, NamedTuple, Self

from privhelper.bounds import Address, Network
from wesher.warden.addressing import is_derived
from wesher.warden.protocol import Peer

# The first byte of each kind of statement.
CERTIFICATE: Final = b"\x01"
REVOCATION: Final = b"\x02"
TOKEN: Final = b"\x05"
EXPIRING_TOKEN: Final = b"\x06"

PROOF: Final = struct.Struct("!32s 64s 32s 64s B B I")


class Proof(NamedTuple):
    """The fields of `Peer.certificate`. Those that a peer doesn't have are zero."""

    gossip_key: bytes
    signature: bytes  # of the certificate
    token_key: bytes
    token_signature: bytes  # the owner's
    prefix_length: int  # 0 unless a token has signed the certificate
    netmask_length: int  # of the token's range, which follows from this and the peer's address
    expires_at: int  # the token's time; 0 for never

    @classmethod
    def unpack(cls, data: bytes) -> Self:
        """Decode a proof, whose trailing zeros may be omitted."""
        return cls(*PROOF.unpack(data.ljust(PROOF.size, b"\0")))

    @property
    def has_token(self) -> bool:
        """Whether the certificate claims to be signed by a token, and not directly by an owner."""
        return self.prefix_length != 0


def certificate_statement(name: str, public_key: bytes, gossip_key: bytes, address: Address) -> bytes:
    return CERTIFICATE + bytes([len(name)]) + name.encode("ascii") + public_key + gossip_key + address.packed


def revocation_statement(key: bytes) -> bytes:
    return REVOCATION + key


def token_statement(token_key: bytes, prefix: str, addresses: Network, expires_at: int = 0) -> bytes:
    """Return the statement that lets `token_key` admit nodes whose names have `prefix`, at any of `addresses`."""
    packed_range = bytes([addresses.prefixlen]) + addresses.network_address.packed
    body = bytes([len(prefix)]) + prefix.encode("ascii") + token_key + packed_range
    if expires_at:
        return EXPIRING_TOKEN + body + expires_at.to_bytes(4, "big")
    return TOKEN + body


def read_token_scope(proof: Proof, name: str, address: Address) -> tuple[str, Network] | None:
    """Return the prefix and the range that a node's token must have been signed for, or None if there can't be any."""
    if not 0 < proof.prefix_length <= len(name) or proof.netmask_length > address.max_prefixlen:
        return None
    return name[: proof.prefix_length], ip_network((address.packed, proof.netmask_length), strict=False)


def get_token_prefix_length(peer: Peer) -> int:
    """Return how many characters of the peer's name its token vouches for, or 0 if no token admitted it."""
    return Proof.unpack(peer.certificate).prefix_length if peer.certificate else 0


def list_revocable_keys(public_key: bytes, certificate: bytes) -> list[bytes]:
    """Return the keys whose revocation excludes a peer: its own, and that of the token that admitted it."""
    proof = Proof.unpack(certificate)
    return [public_key, proof.token_key] if proof.has_token else [public_key]


def is_certified(owners: tuple[bytes, ...], net: Network, peer: Peer) -> bool:
    """Return whether one of `owners` has admitted `peer`, directly or through a token. Revocations aren't checked."""
    proof = Proof.unpack(peer.certificate)
    statement = certificate_statement(peer.name, peer.public_key, proof.gossip_key, peer.overlay_addr)
    if not proof.has_token:  # an owner must have signed the certificate
        return is_signed(owners, net, statement, proof.signature)

    # Otherwise an owner must have signed the token, and the token the certificate.
    scope = read_token_scope(proof, peer.name, peer.overlay_addr)
    if scope is None:
        return False
    name_prefix, addresses = scope  # the token may admit only names with this prefix, at these addresses
    token = token_statement(proof.token_key, name_prefix, addresses, proof.expires_at)
    return (
        is_derived(addresses, peer.name.encode("ascii"), peer.overlay_addr)  # only an owner hands out static addresses
        and is_signed(owners, net, token, proof.token_signature)
        and is_signed((proof.token_key,), net, statement, proof.signature)
    )


@lru_cache(maxsize=8192)  # twice as many as there can be peers
def is_signed(signers: tuple[bytes, ...], net: Network, statement: bytes, signature: bytes) -> bool:
    """Return whether one of the public Ed25519 keys `signers` has signed `statement` for the mesh with `net`."""
    from nacl.bindings import crypto_sign_open  # noqa: PLC0415
    from nacl.exceptions import CryptoError  # noqa: PLC0415

    message = wrap_statement(net, statement)
    for signer in signers:
        try:
            crypto_sign_open(signature + message, signer)
        except CryptoError:
            continue
        return True
    return False


def wrap_statement(net: Network, statement: bytes) -> bytes:
    """Return the bytes that a signature of `statement` covers."""
    from nacl.bindings import crypto_hash_sha512  # noqa: PLC0415

    strings = (make_namespace(net).encode("ascii"), b"", b"sha512", crypto_hash_sha512(statement))
    return b"SSHSIG" + b"".join(len(string).to_bytes(4, "big") + string for string in strings)


def make_namespace(net: Network) -> str:
    """Return the namespace for `ssh-keygen -Y sign -n`, in a mesh with this overlay net."""
    return f"wesher {net}"


def load_library() -> None:
    """Import PyNaCl now, because a sandbox allows no imports later."""
    import nacl.bindings  # noqa: F401, PLC0415
