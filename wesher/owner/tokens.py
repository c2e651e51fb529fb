"""Autoscaling tokens, with which machines admit themselves: `wesher invite --for 'web-*'`.

Such a token holds an Ed25519 key, which an owner has signed for a prefix of names and a range of addresses
(token_ranges.py). A new node signs its own certificate with that key, and then forgets it. The members store only the
owner's statement, so nodes can come and go without a trace, and revoking the token's key removes all of them at once.

A name belongs either to the owner or to tokens. Otherwise a stolen token could stand in for an approved node wherever
that node's certificate isn't known, which includes every helper.
"""

from __future__ import annotations

import base64
import re
import secrets
import shlex
from collections import Counter
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import ip_network
from typing import Final

from nacl.bindings import crypto_sign, crypto_sign_seed_keypair

from privhelper.addressing import MAX_NAME, Network
from privhelper.owner import PROOF, Proof, is_signed, revocation_statement, token_statement, wrap_statement
from wesher.advice import adapt_commands
from wesher.control.command_answers import AcceptedStatements, InvitationData, ListedMember, MemberList, StatementSet
from wesher.control.daemon import Daemon
from wesher.host.addresses import find_default_route_sources
from wesher.host.clock import format_date
from wesher.mesh.statements import Statements, Token
from wesher.messages import CommandError, UserError
from wesher.options import parse_owners
from wesher.owner.mesh import OwnedMesh, encode_key
from wesher.owner.record import add_to_record
from wesher.owner.remote import RemoteKey
from wesher.owner.token_ranges import choose_range, guess_local_networks, is_inside
from wesher.text import Name, abbreviate_list
from wesher.wire.extensions import SignedStatement
from wesher.wire.limits import SIGNATURE_SIZE

SEED_SIZE: Final = 32
MAX_EXPIRY: Final = 2**32 - 1  # in 2156

_PREFIX: Final = re.compile(rf"[A-Za-z0-9][A-Za-z0-9._-]{{0,{MAX_NAME - 1}}}")


@dataclass(frozen=True, slots=True)
class Grant:
    """The secret part of a token: the `seed` of its key, and the owner's `signature` of that key for `prefix` and
    `addresses`, until `expires_at` as in `Token`."""

    prefix: str
    addresses: Network
    seed: bytes = field(repr=False)
    signature: bytes
    expires_at: int = 0

    @property
    def public_key(self) -> bytes:
        return crypto_sign_seed_keypair(self.seed)[0]

    @property
    def signed(self) -> SignedStatement:
        """The owner's statement."""
        statement = token_statement(self.public_key, self.prefix, self.addresses, self.expires_at)
        return SignedStatement(statement, self.signature)

    @property
    def revocation(self) -> bytes:
        return revocation_statement(self.public_key)

    def sign(self, net: Network, statement: bytes) -> SignedStatement:
        """Sign with the token's key, in the format that `ssh-keygen -Y sign` gives an owner's signatures."""
        _, private_key = crypto_sign_seed_keypair(self.seed)
        return SignedStatement(statement, crypto_sign(wrap_statement(net, statement), private_key)[:SIGNATURE_SIZE])


def parse_pattern(text: str) -> str:
    """Return the prefix in a pattern such as `web-*`. Raises ValueError."""
    if not text.endswith("*") or not _PREFIX.fullmatch(text[:-1]):
        raise ValueError(f"{text!r} is not the start of a host name followed by *; write it like 'web-*', in quotes")
    return text[:-1]


def covers(prefix: str, name: str) -> bool:
    """Return whether a token for `prefix` could take `name`. The hosts file ignores case, so this does too. It also
    lists `db1` as `db1.SUFFIX`, and any node may have any suffix, now or later."""
    prefix, name = prefix.lower(), name.lower()
    return name.startswith(prefix) or prefix.partition(".")[0] == name


def issue_token(mesh: OwnedMesh, prefix: str, wanted: Network | None = None, expires_at: int = 0) -> Grant:
    """Have the owner sign a new key for `prefix`, and tell the mesh. `wanted` is the range, if the owner has chosen
    one. Raises CommandError."""
    statements, record = mesh.read_statements(), mesh.read_record()
    revoked = mesh.find_revoked(statements)
    approved = {one.name for one in statements.certificates}
    if mesh.own_name not in approved:  # it would be the token's first contact
        raise CommandError(f"no owner has approved {Name(mesh.own_name)}; create the token on an approved node")
    approved |= {name for key, name in record.names.items() if key not in revoked and not name.endswith("*")}
    if covered := sorted(Name(name) for name in approved if covers(prefix, name)):
        raise CommandError(
            f"a token for {prefix}* could impersonate {abbreviate_list(covered)}, which an owner has approved; choose "
            "a prefix that no approved node has"
        )
    known = _list_known_tokens(mesh, statements)
    valid = [one for one in known if encode_key(one.public_key) not in revoked]
    former = [one for one in known if encode_key(one.public_key) in revoked]
    addresses = choose_range(mesh.net, prefix, wanted, valid, former, _list_used_networks(mesh, statements))
    seed = secrets.token_bytes(SEED_SIZE)
    public_key, _ = crypto_sign_seed_keypair(seed)
    (signature,) = mesh.key.sign(mesh.net, [token_statement(public_key, prefix, addresses, expires_at)])
    add_to_record(mesh.key, [f"signed {prefix}* {addresses} {encode_key(public_key)}"])
    grant = Grant(prefix, addresses, seed, signature, expires_at)
    send_statements(mesh.daemon, [grant.signed])
    return grant


def _list_known_tokens(mesh: OwnedMesh, statements: Statements) -> list[Token]:
    """Return the mesh's tokens and those in the record, which the daemon can't hide, and which may be revoked."""
    record = mesh.read_record()
    recorded = [
        Token(base64.b64decode(key), record.names[key].removesuffix("*"), addresses)
        for key, addresses in record.ranges.items()
    ]
    return [one for one in (*statements.tokens, *recorded) if is_inside(one.addresses, mesh.net)]


def _list_used_networks(mesh: OwnedMesh, statements: Statements) -> set[Network]:
    """Return what a new range should stay clear of: the nodes' overlay addresses, and the networks that they are in or
    route to. A token's holder can make the member list unreadable, which must not prevent a new token."""
    addresses = {*mesh.read_record().keys, *(one.address for one in statements.certificates)}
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
    counts = Counter(_read_token_key(member) for member in live)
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


def find_token_keys(statements: Statements, pattern: str) -> set[str]:
    return {encode_key(one.public_key) for one in statements.tokens if f"{one.prefix}*".lower() == pattern.lower()}


def check_not_covered(mesh: OwnedMesh, statements: Statements, name: str) -> None:
    """Raise CommandError if a token admits nodes with this name, so that the owner must not approve it."""
    record, revoked = mesh.read_record(), mesh.find_revoked(statements)
    patterns = record.names | {encode_key(one.public_key): f"{one.prefix}*" for one in statements.tokens}
    for key, pattern in patterns.items():
        if key not in revoked and pattern.endswith("*") and covers(pattern[:-1], name):
            raise CommandError(
                f"whoever has the token for {Name(pattern[:-1])}* could impersonate {Name(name)}; join with that token "
                "instead, or rename the node"
            )


def check_not_token_node(mesh: OwnedMesh, name: str) -> None:
    """Raise CommandError if a token has admitted the node `name`. Revoking it alone would achieve nothing, as it can
    sign itself again, and it may have advertised another node's key to get that one revoked."""
    for member in mesh.read_members():
        if member.name.raw.lower() == name.lower() and _read_token_key(member) and mesh.is_signed(member):
            prefix = member.name.raw[: Proof.unpack(member.certificate or b"").prefix_length]
            if member.state == "revoked":
                raise CommandError(f"{member.name} was admitted by a token for {Name(prefix)}*, and is already revoked")
            program = f"wesher-owner {Name(mesh.own_name)}" if isinstance(mesh.key, RemoteKey) else "sudo wesher"
            command = adapt_commands(f"{program} revoke {shlex.quote(prefix + '*')}")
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


def _read_token_key(member: ListedMember) -> bytes:
    """Return the key of the token that a member says has admitted it, or nothing."""
    proof = Proof.unpack((member.certificate or b"")[: PROOF.size])
    return proof.token_key if proof.prefix_length else b""


def send_statements(daemon: Daemon, statements: Sequence[SignedStatement]) -> None:
    daemon.post(
        AcceptedStatements, {"statements": [base64.b64encode(bytes(one)).decode("ascii") for one in statements]}
    )
