"""Who has admitted a member, according to its certificate. The agent that reports it may be compromised."""

from __future__ import annotations

import struct

from privhelper.bounds import Network
from wesher.admin.control.command_answers import ListedMember
from wesher.common.admission.encoding import parse_public_key
from wesher.warden.owner import PROOF, Proof, is_certified
from wesher.warden.protocol import Peer


def is_signed_by(owner: bytes, net: Network, member: ListedMember) -> bool:
    """Return whether the member advertises a certificate from `owner`, or from one of their tokens."""
    address = member.overlay_addr
    if not member.certificate or not member.public_key or address is None:
        return False
    try:
        peer = Peer(parse_public_key(member.public_key), address, address, member.name.raw, member.certificate)
        return is_certified((owner,), net, peer)
    except (ValueError, struct.error):
        return False


def read_token_key(member: ListedMember) -> bytes:
    """Return the key of the token that a member says has admitted it, or nothing."""
    certificate = member.certificate or b""
    proof = Proof.unpack(certificate[: PROOF.size])
    return proof.token_key if proof.prefix_length else b""
