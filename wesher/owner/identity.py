"""What an owner signs to give an approved node another name or address (settings/identity.py)."""

from __future__ import annotations

import base64
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from privhelper.addressing import Address, is_derived
from privhelper.owner import certificate_statement, revocation_statement
from wesher.control.answers import NodeStatus
from wesher.control.command_answers import StatementSet
from wesher.control.daemon import Daemon
from wesher.faults import Fault
from wesher.launcher.keys import NodeKeys, encode_node_key, make_node_key
from wesher.launcher.start_options import StartOptions
from wesher.mesh.statements import Certificate, Statements
from wesher.messages import CommandError
from wesher.owner.mesh import OwnedMesh, encode_key, parse_public_key
from wesher.owner.tokens import check_not_covered
from wesher.text import Name
from wesher.wire.envelope import GossipKey

_COPY_FAULTS: Final = frozenset((Fault.IS_COPY, Fault.APPROVED_AS_OTHER, Fault.KEY_SHARED))
"""The certificate may be another host's, and a new name is part of the fix."""


@dataclass(frozen=True, slots=True)
class SignedChange:
    """The content of the new key file, and then in base64 its public key and the signed statements."""

    key: bytes = field(repr=False)
    public_key: str
    old_revocation: str
    certificate: str
    new_revocation: str


def find_signed_address(mesh: OwnedMesh) -> Address:
    """Return this node's address, provided that an owner has signed it. Raises CommandError."""
    address = mesh.daemon.get(NodeStatus).node.overlay_addr
    own = _list_certificates(mesh.read_statements(), mesh.own_key)
    if not any((one.name, one.address) == (mesh.own_name, address) for one in own):
        raise CommandError(
            f"no owner has approved {Name(mesh.own_name)} itself; approve it first or, if a token has admitted it, "
            "replace it with a node that has the name you want"
        )
    return address


def sign_change(mesh: OwnedMesh, name: str, address: Address) -> SignedChange:
    """Make a new key for this node, and have the owner sign it. dist/wesher-owner insists on these three statements in
    this order. Raises CommandError."""
    check_not_covered(mesh, mesh.read_statements(), name)
    keys = NodeKeys(private_key := make_node_key())
    public_key, gossip_key = (GossipKey(key).public_key for key in (private_key, keys.private_gossip_key))  # X25519
    statements = (
        revocation_statement(parse_public_key(mesh.own_key)),
        certificate_statement(name, public_key, gossip_key, address),
        revocation_statement(public_key),
    )
    pairs = zip(mesh.key.sign(mesh.net, statements), statements, strict=True)
    signed = (base64.b64encode(signature + statement).decode("ascii") for signature, statement in pairs)
    return SignedChange(encode_node_key(private_key), encode_key(public_key), *signed)


def refuse_unsigned_change(daemon: Daemon, status: NodeStatus, options: StartOptions) -> None:
    """Raise CommandError if an owner has approved this node, but not with the name and address in `options`."""
    node = status.node
    own = _list_certificates(Statements(daemon.get(StatementSet).statements), node.public_key)
    if not own or any(problem.fault in _COPY_FAULTS for problem in status.problems):
        return
    name = options.node_name or node.name.raw

    def fits(one: Certificate) -> bool:
        if options.address is None:
            return one.name == name and is_derived(options.overlay_net, name.encode("ascii"), one.address)
        return (one.name, one.address) == (name, options.address)

    if not any(map(fits, own)):
        is_renamed = name != node.name.raw
        command = f"rename {node.name} {name}" if is_renamed else f"address {node.name} {options.address or 'ADDRESS'}"
        raise CommandError(
            f"this node's certificate covers its name and address, so only the owner can change them; have them run: "
            f"wesher-owner {command}"
        )


def _list_certificates(statements: Statements, public_key: str) -> Sequence[Certificate]:
    return [one for one in statements.certificates if encode_key(one.public_key) == public_key]
