"""Creating, listing and revoking autoscaling tokens (grants.py) on a node that has the owner's key."""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace
from ipaddress import ip_network

from privhelper.addressing import Address, Network
from privhelper.owner import PROOF, Proof, is_signed
from wesher.advice import adapt_commands
from wesher.control.command_answers import InvitationData, ListedMember, MemberList, StatementSet
from wesher.control.daemon import Daemon
from wesher.host.addresses import find_default_route_sources
from wesher.host.clock import format_date
from wesher.mesh.statements import Statements
from wesher.messages import CommandError, UserError
from wesher.options import parse_owners
from wesher.owner.encoding import encode_key
from wesher.owner.grants import Grant
from wesher.owner.mesh import OwnedMesh, send_statements
from wesher.owner.token_ranges import guess_local_networks
from wesher.text import Name


def issue_token(mesh: OwnedMesh, prefix: str, wanted: Network | None = None, expires_at: int = 0) -> Grant:
    """Have the owner sign a new key for `prefix`, and tell the mesh. `wanted` is the range, if the owner has chosen
    one. Raises CommandError."""
    ledger = mesh.read_ledger()
    if all(one.name != mesh.own_name for one in ledger.statements.certificates):  # it is the token's first contact
        raise CommandError(f"no owner has approved {Name(mesh.own_name)}; create the token on an approved node")
    addresses = ledger.choose_token_range(prefix, wanted, _list_used_networks(mesh))
    grant = Grant.make_unsigned(prefix, addresses, expires_at)
    grant = replace(grant, signature=mesh.key.sign(mesh.net, [grant.signed.statement])[0])
    mesh.key.add_to_record(mesh.net, [f"signed {prefix}* {addresses} {encode_key(grant.public_key)}"])
    send_statements(mesh.daemon, [grant.signed])
    return grant


def _list_used_networks(mesh: OwnedMesh) -> set[Network]:
    """Return what a new range should stay clear of: the nodes' overlay addresses, and the networks that they are in or
    route to. A token's holder can make the member list unreadable, which must not prevent a new token."""
    addresses = set[Address]()
    underlay, subnets = set(find_default_route_sources()), set[Network]()
    with suppress(UserError):
        members = mesh.read_members()
        addresses |= {one.overlay_addr for one in members if one.overlay_addr}
        underlay |= {one.gossip_addr.ip for one in members if one.gossip_addr and not one.is_hidden}
        subnets = {subnet for one in members for subnet in one.subnets}
    return subnets.union((ip_network(address.packed) for address in addresses), *map(guess_local_networks, underlay))


def list_tokens(daemon: Daemon) -> list[tuple[str, str, str, str, str]]:
    """Return the pattern, the range, the key, the number of live nodes and the expiry of each token that the daemon
    knows as unrevoked. A hostile one can hide a token, but not pass off another key as one.
    Raises CommandError."""
    reported, settings = daemon.get(InvitationData), daemon.settings
    owners = tuple(settings.get("owner", reported.owner and parse_owners(reported.owner)))
    net, offered = settings.get("overlay-net", reported.overlay_net), daemon.get(StatementSet).statements
    statements = Statements(one for one in offered if is_signed(owners, net, one.statement, one.signature))
    live = (one for one in daemon.get(MemberList).members if one.state in ("alive", "suspect"))
    counts = Counter(read_token_key(member) for member in live)
    tokens = {
        (
            f"{Name(one.prefix)}*",
            str(one.addresses),
            encode_key(one.public_key),
            str(counts[one.public_key]),
            format_date(one.expires_at) if one.expires_at else "never",
        )
        for one in statements.tokens
    }
    return sorted(tokens)


def check_not_token_node(mesh: OwnedMesh, name: str) -> None:
    """Raise CommandError if a token has admitted the node `name`. Revoking it alone would achieve nothing, as it can
    sign itself again, and it may have advertised another node's key to get that one revoked."""
    for member in mesh.read_members():
        if member.name.raw.lower() == name.lower() and read_token_key(member) and mesh.is_signed(member):
            prefix = member.name.raw[: Proof.unpack(member.certificate or b"").prefix_length]
            if member.state == "revoked":
                raise CommandError(f"{member.name} was admitted by a token for {Name(prefix)}*, and is already revoked")
            command = adapt_commands(f"sudo wesher revoke {shlex.quote(prefix + '*')}")
            raise CommandError(
                f"{member.name} was admitted by a token, which it could use to rejoin; to revoke the token and all its "
                f"nodes, run: {command}"
            )


def check_not_own_token(mesh: OwnedMesh, statements: Statements, keys: Collection[str]) -> None:
    """Raise CommandError if one of `keys` may have admitted this node, which would be cut off before it had told
    anyone. The member list would know for sure, but the token's holder can inflate that until it is unreadable."""
    if any(encode_key(one.public_key) == mesh.own_key for one in statements.certificates):
        return
    if any(encode_key(one.public_key) in keys and mesh.own_name.startswith(one.prefix) for one in statements.tokens):
        raise CommandError("this token may have admitted this node; revoke it from another node")


def read_token_key(member: ListedMember) -> bytes:
    """Return the key of the token that a member says has admitted it, or nothing."""
    proof = Proof.unpack((member.certificate or b"")[: PROOF.size])
    return proof.token_key if proof.prefix_length else b""
