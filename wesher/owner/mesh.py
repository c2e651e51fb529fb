"""The mesh that an owner signs for, as `approve` and `revoke` see it.

The agent that answers these commands may be compromised. Every setting that a signature depends on therefore comes from
the helper (host/running_helper.py), and a certificate only counts if the command has verified it itself. The agent can
hide a signed key, but it can't pretend that a name has a different one.
"""

from __future__ import annotations

import base64
import struct
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from privhelper.addressing import Network
from privhelper.owner import is_certified, is_signed
from privhelper.protocol import Peer
from wesher.advice import update_setup
from wesher.control.answers import NodeStatus
from wesher.control.command_answers import AcceptedStatements, InvitationData, ListedMember, MemberList, StatementSet
from wesher.control.daemon import Daemon
from wesher.host.running_helper import find_helper_service
from wesher.mesh.statements import Statements
from wesher.messages import CommandError
from wesher.options import parse_owners
from wesher.owner.encoding import parse_public_key
from wesher.owner.key import OwnerKey, find_owner_key
from wesher.owner.ledger import Ledger
from wesher.wire.extensions import SignedStatement

_MAX_STATEMENTS: Final = 10
"""Per request: the agent reads 4 KiB, and a statement takes up to 284 bytes."""


@dataclass(frozen=True, slots=True)
class OwnedMesh:
    """The mesh that `daemon` belongs to. `key` is that of one of its `owners`."""

    key: OwnerKey
    net: Network
    owners: tuple[bytes, ...]
    own_name: str
    own_key: str
    daemon: Daemon

    def read_members(self) -> tuple[ListedMember, ...]:
        """Return this node and every member that it remembers."""
        return self.daemon.get(MemberList).members

    def read_ledger(self) -> Ledger:
        """Of the daemon's statements, only those count that an owner has really signed."""
        offered = self.daemon.get(StatementSet).statements
        valid = (one for one in offered if is_signed(self.owners, self.net, one.statement, one.signature))
        return Ledger(self.net, self.key.public_key, Statements(valid), self.key.read_record(self.net))

    def is_signed(self, member: ListedMember) -> bool:
        """Return whether the member advertises a valid certificate."""
        return is_signed_by(self.owners, self.net, member)

    def is_delivered(self, statement: bytes) -> bool:
        """Return whether the daemon already has this owner's signature of the statement."""
        held = (one for one in self.daemon.get(StatementSet).statements if one.statement == statement)
        return any(is_signed((self.key.public_key,), self.net, statement, one.signature) for one in held)

    def sign_and_send(self, statements: Sequence[bytes]) -> None:
        """Sign the statements, and wait until the daemon has applied them. Raises CommandError."""
        send_statements(self.daemon, [*map(SignedStatement, statements, self.key.sign(self.net, statements))])


def send_statements(daemon: Daemon, statements: Sequence[SignedStatement]) -> None:
    signed = [base64.b64encode(bytes(one)).decode("ascii") for one in statements]
    for start in range(0, len(signed), _MAX_STATEMENTS):
        daemon.post(AcceptedStatements, {"statements": signed[start : start + _MAX_STATEMENTS]})


def is_signed_by(owners: tuple[bytes, ...], net: Network, member: ListedMember) -> bool:
    """Return whether the member advertises a certificate from one of `owners`, or from one of their tokens."""
    name, address, proof = member.name.raw, member.overlay_addr, member.certificate
    if not owners or not proof or not member.public_key or address is None:
        return False
    try:
        return is_certified(owners, net, Peer(parse_public_key(member.public_key), address, address, name, proof))
    except (ValueError, struct.error):
        return False


def open_mesh(owner_key: str | None, daemon: Daemon) -> OwnedMesh:
    """Return the daemon's mesh, having checked that the key file `owner_key` belongs to one of its owners. Raises
    CommandError."""
    reported_net = daemon.get(InvitationData).overlay_net
    update_setup(service=find_helper_service(daemon.interface))
    settings = daemon.settings
    owners = settings.get_text("owner")
    if not owners and settings.recall("interface") is None:
        raise CommandError(
            "cannot read the mesh's owner from the helper; use sudo, or set WESHER_OWNER to the same value as for the "
            "daemon"
        )
    if not owners:
        raise CommandError(
            "this mesh has no owner to sign anything; see docs/guides/owner.md to add one, or "
            "docs/reference/keys.md#replace-a-leaked-key if a node was stolen"
        )
    key = find_owner_key(owner_key)
    if key.public_key not in parse_owners(owners):
        raise CommandError(
            f"{key.path}.pub is not in this node's --owner; use the right key, or if that is lost or the node has "
            "missed its replacement, see docs/guides/owner.md#replace-a-lost-key"
        )
    net = settings.get("overlay-net", reported_net)
    name, public_key = settings.recall("node-name"), settings.recall("public-key")
    if name is None or public_key is None:  # in a container without the helper's volume
        node = daemon.get(NodeStatus).node
        name, public_key = node.name.raw, node.public_key
    return OwnedMesh(key, net, parse_owners(owners), name, public_key, daemon)
