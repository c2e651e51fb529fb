"""The mesh that an owner signs for, as the commands of the owner see it.

An attacker may control the agent that answers the commands. So the settings that a signature depends on come from the
start of the helper (host/running_helper.py). A member counts as signed only if the command itself finds its certificate
valid. So the agent can hide a signed key, but cannot pretend that a name has another one.
"""

from __future__ import annotations

import base64
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from privhelper.addressing import Address, Network
from privhelper.policy import approval_statement
from privhelper.protocol import Peer
from privhelper.signatures import is_signed
from wesher.control.answers import AcceptedStatements, InvitationData, ListedMember, MemberList, NewKey, NodeStatus
from wesher.control.daemon import Daemon
from wesher.faults import use_service
from wesher.host.clock import seconds_since_2020
from wesher.host.running_helper import find_helper_service
from wesher.mesh.statements import make_key_order
from wesher.messages import CommandError
from wesher.options import parse_node_name, parse_owners
from wesher.owner.key import OwnerKey, OwnerRecord, find_owner_key, read_record

_PUBLIC_KEY_BYTES: Final = 32

_MAX_STATEMENTS: Final = 10
"""Statements in a request. The agent reads 4 KiB, and a statement takes 240 bytes at most."""

_MAX_CLOCK_ERROR_S: Final = 60
"""How far the time of a new cluster key may be ahead of the clock. The order with the latest time wins, so a
compromised agent could otherwise have the owner sign one that outranks the orders to come."""


@dataclass(frozen=True, slots=True)
class OwnedMesh:
    """The mesh of `daemon`. `key` belongs to one of its `owners`."""

    key: OwnerKey
    net: Network
    owners: tuple[bytes, ...]
    own_name: str
    own_key: str
    daemon: Daemon

    def read_members(self) -> tuple[ListedMember, ...]:
        """Return the members that this node remembers, and this node."""
        return self.daemon.get(MemberList).members

    def read_record(self) -> OwnerRecord:
        """Return what was signed with this key before."""
        return read_record(self.key)

    def is_signed(self, member: ListedMember) -> bool:
        """Return whether the member announces a valid certificate."""
        if not member.certificate or not member.public_key or member.overlay_addr is None:
            return False
        try:
            statement = make_certificate(self.net, member.name.raw, member.public_key, member.overlay_addr)
        except ValueError:
            return False
        return is_signed(self.owners, self.net, statement, member.certificate)

    def find_keys(self, name: str, members: Sequence[ListedMember]) -> set[str]:
        """Return the public keys that an owner has signed for this name, as far as this is known. Some may be
        revoked."""
        announced = {str(one.public_key) for one in members if one.name.raw == name and self.is_signed(one)}
        return announced | {key for key, signed_name in self.read_record().names.items() if signed_name == name}

    def sign(self, statements: Sequence[bytes]) -> list[str]:
        """Return the signed statements as the daemon takes them. Raises CommandError."""
        signatures = self.key.sign(self.net, statements)
        signed = zip(signatures, statements, strict=True)
        return [base64.b64encode(signature + statement).decode("ascii") for signature, statement in signed]

    def send(self, signed: Sequence[str]) -> None:
        """Give signed statements to the daemon. Return when it has applied them. Raises CommandError."""
        for start in range(0, len(signed), _MAX_STATEMENTS):
            arguments = {"statements": signed[start : start + _MAX_STATEMENTS]}
            self.daemon.post(AcceptedStatements, arguments)

    def make_key_order(self, revoking: Iterable[str] = ()) -> tuple[str, bytes]:
        """Let the daemon make a new cluster key. Return its fingerprint, and the order to use it, which the owner must
        sign. `revoking` has the public keys that the owner revokes at the same time. Raises CommandError."""
        new = self.daemon.post(NewKey, {"revoking": list(revoking)})
        if new.epoch > seconds_since_2020() + _MAX_CLOCK_ERROR_S:
            raise CommandError(
                "the cluster key stays, because the time of the new one is in the future; set the clocks of all members"
            )
        return new.digest[:8], make_key_order(new.epoch, bytes.fromhex(new.digest), new.revocations)


def open_mesh(owner_key: str | None, daemon: Daemon) -> OwnedMesh:
    """Return the mesh of this daemon, for the owner with this key file. Raises CommandError."""
    reported_net = daemon.get(InvitationData).overlay_net
    use_service(find_helper_service(daemon.interface))
    settings = daemon.settings
    owners = settings.get_text("owner")
    if not owners and settings.find("interface") is None:
        raise CommandError(
            "this command does not see the helper, which knows the owner of the mesh; use sudo, or set WESHER_OWNER "
            "for this command as for the daemon"
        )
    if not owners:
        raise CommandError(
            "this mesh has no owner who could sign; if a machine was stolen, follow docs/keys.md#replace-a-leaked-key; "
            "docs/owner.md says how the mesh gets an owner"
        )
    key = find_owner_key(owner_key, parse_owners(owners))
    if key.public_key not in parse_owners(owners):
        raise CommandError(
            f"this node's --owner does not have the key of {key.path}.pub; add it to WESHER_OWNER on each node, and "
            "restart wesher, or give the right --owner-key"
        )
    net = settings.get("overlay-net", reported_net)
    name, public_key = settings.find("node-name"), settings.find("public-key")
    if name is None or public_key is None:
        node = daemon.get(NodeStatus).node
        name, public_key = node.name.raw, node.public_key
    return OwnedMesh(key, net, parse_owners(owners), name, public_key, daemon)


def make_certificate(net: Network, name: str, public_key: str, address: Address) -> bytes:
    """Return the statement that admits a node. Raises ValueError if it cannot have this name or public key."""
    return approval_statement(net, Peer(parse_public_key(public_key), address, address, parse_node_name(name)))


def parse_public_key(text: str) -> bytes:
    """Return a WireGuard key, 32 bytes, from its base64. Raises ValueError."""
    key = base64.b64decode(text, validate=True)
    if len(key) != _PUBLIC_KEY_BYTES or base64.b64encode(key).decode("ascii") != text:
        raise ValueError(f"'{text}' is no WireGuard key; `sudo wesher status` on that node shows the right one")
    return key
