"""The mesh that an owner signs for, as `approve`, `revoke` and `key rotate` see it.

The agent that answers these commands may be compromised. Every setting that a signature depends on therefore comes from
the helper (host/running_helper.py), and a member only counts as signed if the command has verified its certificate
itself. The agent can hide a signed key, but it can't pretend that a name has a different one.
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
from wesher.owner.key import OwnerKey, find_owner_key
from wesher.owner.record import OwnerRecord, read_record

_PUBLIC_KEY_BYTES: Final = 32

_MAX_STATEMENTS: Final = 10
"""Per request: the agent reads 4 KiB, and a statement takes up to 240 bytes."""

_MAX_CLOCK_ERROR_S: Final = 60
"""How far the time of a new cluster key may be ahead of the clock. The order with the latest time wins, so a
compromised agent could otherwise have the owner sign one that outranks all future orders."""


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

    def read_record(self) -> OwnerRecord:
        return read_record(self.key)

    def is_signed(self, member: ListedMember) -> bool:
        """Return whether the member advertises a certificate that one of the owners has signed."""
        if not member.certificate or not member.public_key or member.overlay_addr is None:
            return False
        try:
            statement = make_certificate(self.net, member.name.raw, member.public_key, member.overlay_addr)
        except ValueError:
            return False
        return is_signed(self.owners, self.net, statement, member.certificate)

    def find_keys(self, name: str, members: Sequence[ListedMember]) -> set[str]:
        """Return the public keys known to have been signed for this name, including revoked ones."""
        advertised = {str(one.public_key) for one in members if one.name.raw == name and self.is_signed(one)}
        return advertised | {key for key, signed_name in self.read_record().names.items() if signed_name == name}

    def sign(self, statements: Sequence[bytes]) -> list[str]:
        """Sign the statements and encode them for `send`. Raises CommandError."""
        signatures = self.key.sign(self.net, statements)
        signed = zip(signatures, statements, strict=True)
        return [base64.b64encode(signature + statement).decode("ascii") for signature, statement in signed]

    def send(self, signed: Sequence[str]) -> None:
        """Hand signed statements to the daemon, and wait until it has applied them. Raises CommandError."""
        for start in range(0, len(signed), _MAX_STATEMENTS):
            arguments = {"statements": signed[start : start + _MAX_STATEMENTS]}
            self.daemon.post(AcceptedStatements, arguments)

    def make_key_order(self, revoking: Iterable[str] = ()) -> tuple[str, bytes]:
        """Have the daemon generate a cluster key, and return its fingerprint and the order that the owner must sign.
        `revoking` lists the public keys that are being revoked at the same time. Raises CommandError."""
        new = self.daemon.post(NewKey, {"revoking": list(revoking)})
        if new.epoch > seconds_since_2020() + _MAX_CLOCK_ERROR_S:
            raise CommandError(
                "the cluster key was not changed, because the new one is dated in the future; set the clocks of all "
                "nodes"
            )
        return new.digest[:8], make_key_order(new.epoch, bytes.fromhex(new.digest), new.revocations)


def open_mesh(owner_key: str | None, daemon: Daemon) -> OwnedMesh:
    """Return the daemon's mesh, having checked that the key file `owner_key` belongs to one of its owners. Raises
    CommandError."""
    reported_net = daemon.get(InvitationData).overlay_net
    use_service(find_helper_service(daemon.interface))
    settings = daemon.settings
    owners = settings.get_text("owner")
    if not owners and settings.find("interface") is None:
        raise CommandError(
            "cannot read the mesh's owner from the helper; use sudo, or set WESHER_OWNER to the same value as for the "
            "daemon"
        )
    if not owners:
        raise CommandError(
            "this mesh has no owner to sign anything; see docs/owner.md to add one, or "
            "docs/keys.md#replace-a-leaked-key if a node was stolen"
        )
    key = find_owner_key(owner_key, parse_owners(owners))
    if key.public_key not in parse_owners(owners):
        raise CommandError(
            f"{key.path}.pub is not in this node's --owner; pass the right --owner-key, or add it to the LIST in "
            "--owner, and run on every node: sudo wesher set owner=LIST"
        )
    net = settings.get("overlay-net", reported_net)
    name, public_key = settings.find("node-name"), settings.find("public-key")
    if name is None or public_key is None:
        node = daemon.get(NodeStatus).node
        name, public_key = node.name.raw, node.public_key
    return OwnedMesh(key, net, parse_owners(owners), name, public_key, daemon)


def make_certificate(net: Network, name: str, public_key: str, address: Address) -> bytes:
    """Return the unsigned statement that admits a node. Raises ValueError for an invalid name or key."""
    return approval_statement(net, Peer(parse_public_key(public_key), address, address, parse_node_name(name)))


def parse_public_key(text: str) -> bytes:
    """Decode a WireGuard public key from canonical base64. Raises ValueError."""
    key = base64.b64decode(text, validate=True)
    if len(key) != _PUBLIC_KEY_BYTES or base64.b64encode(key).decode("ascii") != text:
        raise ValueError(
            f"'{text}' is not a valid WireGuard key; `sudo wesher status` on that node shows the right one"
        )
    return key
