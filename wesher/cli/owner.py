"""`wesher approve` and `wesher revoke`: the owner admits nodes to the mesh and removes them.

Both sign statements with the owner's private key and hand them to the local daemon, which gossips them to every node.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from contextlib import suppress
from ipaddress import ip_address
from typing import Final, NamedTuple

import click

from privhelper.addressing import Address, Network, derive
from privhelper.policy import revocation_statement
from wesher import messages
from wesher.cli.key import await_ordered_key, owner_key_option, wait_option
from wesher.cli.options import complete_member, pass_daemon
from wesher.cli.terminal import wait_for_nodes
from wesher.control.answers import ListedMember
from wesher.control.daemon import Daemon
from wesher.diagnosis.remedies import describe_given_address, make_approve_command
from wesher.faults import Fault
from wesher.messages import CommandError, UserError
from wesher.owner.mesh import OwnedMesh, make_certificate, open_mesh, parse_public_key
from wesher.owner.record import OwnerRecord, add_to_record
from wesher.text import Name, abbreviate_list, format_table

_LIVE_STATES: Final = ("alive", "suspect")


class Candidate(NamedTuple):
    """A node to approve. Its public key is in base64."""

    name: Name
    public_key: str
    certificate: bytes  # not signed yet


@click.command()
@click.argument("name", required=False)
@click.argument("key", required=False)
@click.argument("address", required=False)
@click.option("--all", "is_all", is_flag=True, help="Approve every live node that is not approved yet.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@wait_option
@owner_key_option
@pass_daemon
def approve(
    name: str | None,
    key: str | None,
    address: str | None,
    is_all: bool,
    yes: bool,
    wait: float,
    owner_key: str | None,
    daemon: Daemon,
) -> None:
    """Signs the node's NAME and public KEY with the owner's key. `wesher status` on that node shows the full command to
    run. ADDRESS is only needed if the node sets --address.

    With --all, lists the names and keys of the unapproved nodes, and asks before signing them.
    """
    if is_all == (key is not None) or (name is None) != (key is None):
        raise click.UsageError("pass the NAME and KEY of a node, or --all")
    mesh = open_mesh(owner_key, daemon)
    members = mesh.read_members()
    if name is None or key is None:
        candidates, replaced = _show_approval_candidates(mesh, members), set[str]()
        if not candidates:
            click.echo("no live node is waiting for approval")
            return
        _confirm(f"Approve {'this node' if len(candidates) == 1 else f'these {len(candidates)} nodes'}?", yes=yes)
    else:
        candidates = [_parse_candidate(mesh.net, name, key, address)]
        _check_not_cloned(members, candidates[0])
        replaced = _find_former_keys(mesh, members, candidates[0])
        if replaced:
            click.echo(f"{candidates[0].name} was approved with key {' and '.join(replaced)}; that key will be revoked")
            _confirm("Continue?", yes=yes)
    mesh.send(mesh.sign([*(one.certificate for one in candidates), *map(_make_unsigned_revocation, replaced)]))
    signed = [f"signed {one.name.raw} {one.public_key}" for one in candidates]
    add_to_record(mesh.key, [*signed, *(f"revoked {former}" for former in replaced)])

    def find_unapproved() -> tuple[int, Sequence[Name]]:
        there = {(one.name, one.public_key) for one in mesh.read_members() if mesh.is_signed(one)}
        return len(candidates), [one.name for one in candidates if (one.name, one.public_key) not in there]

    if late := wait_for_nodes(find_unapproved, "approved", wait):
        click.echo(f"offline: {abbreviate_list(late)}; the mesh keeps the approval until the node joins")


def _make_candidate(net: Network, name: str, key: str, address: Address) -> Candidate:
    return Candidate(Name(name), key, make_certificate(net, name, key, address))


def _parse_candidate(net: Network, name: str, key: str, address: str | None) -> Candidate:
    """Return the node to approve. Without `address`, its overlay address follows from `name`. Raises CommandError."""
    try:
        overlay = derive(net, name.encode(), 0) if address is None else ip_address(address)
        candidate = _make_candidate(net, name, key, overlay)
    except ValueError as error:
        raise CommandError(str(error)) from None
    if overlay not in net:
        raise CommandError(f"{overlay} is outside the overlay net {net}; pass the node's overlay ADDRESS")
    return candidate


def _check_not_cloned(members: Sequence[ListedMember], candidate: Candidate) -> None:
    """Raise CommandError if a live member has the same key under another name. WireGuard would alternate between the
    two hosts."""
    for one in members:
        if one.public_key == candidate.public_key and one.state == "alive" and one.name != candidate.name:
            raise CommandError(str(Fault.COPIED_KEY(name=one.name)))


def _find_former_keys(mesh: OwnedMesh, members: Sequence[ListedMember], candidate: Candidate) -> set[str]:
    """Return the other unrevoked keys signed for this name. Raises CommandError if the candidate's key is revoked."""
    record = mesh.read_record()
    if candidate.public_key in _list_revoked(members, record):
        raise CommandError(
            f"the key of {candidate.name} was revoked, which is final; run `sudo wesher status` on that node to see "
            "how to get a new one"
        )
    return mesh.find_keys(candidate.name.raw, members) - record.revoked - {candidate.public_key}


def _list_revoked(members: Sequence[ListedMember], record: OwnerRecord) -> set[str | None]:
    """Return the public keys that either the record or the daemon reports as revoked."""
    return {*record.revoked, *(one.public_key for one in members if one.state == "evicted")}


def _show_approval_candidates(mesh: OwnedMesh, members: Sequence[ListedMember]) -> list[Candidate]:
    """Print and return the live members that await approval. A name that was signed for a different key is reported and
    skipped, because that is how an attacker would try to get in."""
    chosen, rows = [], []
    for one in members:
        if one.state not in _LIVE_STATES or one.certificate is None or mesh.is_signed(one):
            continue
        if one.public_key is None or one.overlay_addr is None:
            continue
        with suppress(ValueError):  # no node can have this name or key
            candidate = _make_candidate(mesh.net, one.name.raw, one.public_key, one.overlay_addr)
            address = describe_given_address(mesh.net, one.name, one.overlay_addr)
            if mesh.find_keys(one.name.raw, members) - {one.public_key}:
                command = make_approve_command(one.name, one.public_key, address)
                click.echo(
                    f"skipped {one.name}, which was approved with a different key; if its key has changed, run: "
                    f"{command}"
                )
            else:
                chosen.append(candidate)
                rows.append((str(one.name), one.public_key, address))
    if rows:
        click.echo("\n".join(format_table(rows)))
    return chosen


def _make_unsigned_revocation(public_key: str) -> bytes:
    return revocation_statement(parse_public_key(public_key))


def _confirm(question: str, *, yes: bool) -> None:
    """Ask `question`, unless `yes` is set. Raises CommandError if the user declines or there is no terminal."""
    if yes:
        return
    if not sys.stdin.isatty():
        raise CommandError(
            "nothing was signed, because there is no terminal to confirm on; if you are sure, pass --yes"
        )
    if not click.confirm(question):
        raise CommandError("nothing was signed")


@click.command()
@click.argument("node", nargs=-1, required=True, metavar="NAME|KEY", shell_complete=complete_member)
@wait_option
@owner_key_option
@pass_daemon
def revoke(node: tuple[str, ...], wait: float, owner_key: str | None, daemon: Daemon) -> None:
    """Every online node immediately closes its tunnel to the revoked node and frees its name. The remaining nodes then
    get a new cluster key. You can revoke several nodes at once.

    The mesh must have an owner. A revoked public key is never accepted again; to readmit the host, give it a new key
    and approve that.
    """
    mesh = open_mesh(owner_key, daemon)
    members, record = mesh.read_members(), mesh.read_record()
    targets = {key: word for word in node for key in _find_keys_to_revoke(mesh, members, record, word)}
    fingerprint, statements = "", [*map(_make_unsigned_revocation, targets)]
    with suppress(UserError):  # the revocation is more urgent than the cluster key
        fingerprint, order = mesh.make_key_order(targets)
        statements.append(order)
    signed = mesh.sign(statements)
    mesh.send(signed[: len(targets)])
    add_to_record(mesh.key, [f"revoked {key}" for key in targets])
    for key, word in targets.items():
        click.echo(f"revoked key {key}" if word == key else f"revoked {Name(word)} (key {key})")
    if not fingerprint:  # try again: the obstacle may have been a node that is now revoked
        try:
            fingerprint, order = mesh.make_key_order()
        except UserError as error:
            click.echo("the revoked node has no tunnels, but can still read and disrupt gossip")
            messages.warn(str(error))
            return
        signed += mesh.sign([order])
    mesh.send(signed[len(targets) :])
    await_ordered_key(fingerprint, mesh, wait)


def _find_keys_to_revoke(mesh: OwnedMesh, members: Sequence[ListedMember], record: OwnerRecord, word: str) -> set[str]:
    """Return the keys that `word`, a name or a key, stands for. Raises CommandError for this node or an unknown one."""
    if word in (mesh.own_name, mesh.own_key):
        raise CommandError(f"{Name(word)} is this node; revoke it from another one")
    with suppress(ValueError):
        parse_public_key(word)
        return {word}
    keys = mesh.find_keys(word, members)
    if not keys:
        raise CommandError(
            f"no approved key is known for {Name(word)}; check the name with `sudo wesher members`, or pass its KEY"
        )
    return keys - record.revoked or keys  # the user may repeat an interrupted command
