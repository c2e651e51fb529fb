"""What dist/wesher-owner needs to know about a node and its mesh, in lines that awk can read:

    node NAME
    owners KEY,...                    empty without an owner
    unsigned NAME,...                 or all, or empty
    member NAME STATE KIND ADDRESS    for each node, including this one
    statement BASE64                  for each of the owners' statements

KIND is `approved` if the node shows a certificate from the owner that this node lists first, `token` if a token has
admitted it, `go` for a Go node, and otherwise `unapproved`.
"""

from __future__ import annotations

import base64
import struct
from collections.abc import Iterator

from privhelper.addressing import Address, Network
from privhelper.owner import PROOF, Proof
from wesher.control.answers import NodeStatus
from wesher.control.command_answers import ListedMember, MemberList, StatementSet
from wesher.control.daemon import Daemon
from wesher.messages import CommandError
from wesher.options import parse_overlay_net, parse_owners
from wesher.owner.mesh import is_signed_by
from wesher.text import Name


def list_roster(daemon: Daemon) -> Iterator[str]:
    """Raises UserError."""
    status, settings = daemon.get(NodeStatus), daemon.settings
    if settings.find("interface") is None:
        raise CommandError("cannot read the mesh's owner from the helper; check that it is running")
    owners, net = settings.get_text("owner"), parse_overlay_net(settings.get_text("overlay-net"))
    first_owner = parse_owners(owners)[:1] if owners else ()
    yield f"node {Name(settings.find('node-name') or status.node.name.raw)}"
    yield f"owners {owners}"
    yield f"unsigned {settings.find('unsigned') or ''}"
    for member in daemon.get(MemberList).members:
        kind = _classify(member, first_owner, net)
        yield f"member {member.name} {member.state} {kind} {_spell_out(member.overlay_addr)}"
    for signed in daemon.get(StatementSet).statements if owners else ():
        yield f"statement {base64.b64encode(bytes(signed)).decode('ascii')}"


def _classify(member: ListedMember, owners: tuple[bytes, ...], net: Network) -> str:
    if (member.version or "").startswith("go "):
        return "go"
    if member.approved and Proof.unpack((member.certificate or b"")[: PROOF.size]).prefix_length:
        return "token"
    return "approved" if is_signed_by(owners, net, member) else "unapproved"


def _spell_out(address: Address | None) -> str:
    """Return the address as the script writes it, which is without `::`."""
    if address is None or address.version == 4:
        return str(address or "-")
    return ":".join(f"{group:x}" for group in struct.unpack("!8H", address.packed))
