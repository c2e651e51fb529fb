"""Verify an owner's SSH signatures. This is the only module in the package that uses PyNaCl.

The helper imports this module only if the administrator has pinned an owner, and before it enters the sandbox. An owner
signs with `ssh-keygen -Y sign`, whose signature covers more than the statement (PROTOCOL.sshsig in OpenSSH):

    "SSHSIG" | namespace | "" | "sha512" | SHA-512 of the statement       each string preceded by its length, u32

The namespace contains the overlay net, so a signature for one mesh isn't valid in another mesh of the same owner, as
long as their nets differ.
"""

from functools import lru_cache

from nacl.bindings import crypto_hash_sha512, crypto_sign_open
from nacl.exceptions import CryptoError

from privhelper.addressing import Network


def make_namespace(net: Network) -> str:
    """Return the namespace for `ssh-keygen -Y sign -n`, in a mesh with this overlay net."""
    return f"wesher {net}"


def wrap_statement(net: Network, statement: bytes) -> bytes:
    """Return the bytes that a signature of `statement` covers."""
    return (
        b"SSHSIG"
        + _ssh_string(make_namespace(net).encode("ascii"))
        + _ssh_string(b"")
        + _ssh_string(b"sha512")
        + _ssh_string(crypto_hash_sha512(statement))
    )


@lru_cache(maxsize=8192)  # twice as many as there can be peers
def is_signed(owners: tuple[bytes, ...], net: Network, statement: bytes, signature: bytes) -> bool:
    """Return whether one of `owners` made the 64-byte `signature` of `statement` for the mesh with this net."""
    message = wrap_statement(net, statement)
    for owner in owners:
        try:
            crypto_sign_open(signature + message, owner)
        except CryptoError:
            continue
        return True
    return False


def _ssh_string(data: bytes) -> bytes:
    return len(data).to_bytes(4, "big") + data
