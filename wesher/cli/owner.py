"""`wesher approve` and `wesher revoke`: the owner of a mesh lets nodes in, and evicts them.

Both commands sign statements with the owner's private key, and give them to the daemon of this machine. The daemon
passes them on to all members.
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
from wesher.cli.terminal import await_members
from wesher.control.answers import ListedMember
from wesher.control.daemon import Daemon
from wesher.diagnosis.remedies import describe_given_address, make_approve_command
from wesher.faults import Fault
from wesher.messages import CommandError, UserError
from wesher.owner.key import OwnerRecord, add_to_record
from wesher.owner.mesh import OwnedMesh, make_certificate, open_mesh, parse_public_key
from wesher.text import Name, abbreviate_list, format_table

_LIVE_STATES: Final = ("alive", "suspect")


class Candidate(NamedTuple):
    """A node to sign. The public key is in base64."""

    name: Name
    public_key: str
    certificate: bytes  # not signed yet


@click.command()
@click.argument("name", required=False)
@click.argument("key", required=False)
@click.argument("address", required=False)
@click.option("--all", "is_all", is_flag=True, help="Sign all live members that are not signed yet.")
@click.option("--yes", is_flag=True, help="Ask nothing, for scripts.")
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
    """The owner signs the name and the public key of the node. `wesher status` on that node shows the whole command.
    ADDRESS is necessary only if the node has the option --address.

    With --all, the command shows the names and keys of the members, and asks before it signs them.
    """
    if is_all == (key is not None) or (name is None) != (key is None):
        raise click.UsageError("give the NAME and the KEY of a node, or --all")
    mesh = open_mesh(owner_key, daemon)
    members = mesh.read_members()
    if name is None or key is None:
        candidates, replaced = _choose_members(mesh, members), set[str]()
        if not candidates:
            click.echo("no live member needs a signature")
            return
        _confirm(f"Sign {'this node' if len(candidates) == 1 else f'these {len(candidates)} nodes'}?", yes=yes)
    else:
        candidates = [_read_candidate(mesh.net, name, key, address)]
        _check_is_no_copy(members, candidates[0])
        replaced = _find_former_keys(mesh, members, candidates[0])
        if replaced:
            click.echo(f"{candidates[0].name} was signed for key {' and '.join(replaced)}; that key will be revoked")
            _confirm("Continue?", yes=yes)
    mesh.send(mesh.sign([*(one.certificate for one in candidates), *map(_make_revocation, replaced)]))
    signed = [f"signed {one.name.raw} {one.public_key}" for one in candidates]
    add_to_record(mesh.key, [*signed, *(f"revoked {former}" for former in replaced)])

    def find_late() -> tuple[int, Sequence[Name]]:
        there = {(one.name, one.public_key) for one in mesh.read_members() if mesh.is_signed(one)}
        return len(candidates), [one.name for one in candidates if (one.name, one.public_key) not in there]

    if late := await_members(find_late, "are signed", wait):
        click.echo(f"not there now: {abbreviate_list(late)}; the members keep the certificate until the node comes")


def _make_candidate(net: Network, name: str, key: str, address: Address) -> Candidate:
    return Candidate(Name(name), key, make_certificate(net, name, key, address))


def _read_candidate(net: Network, name: str, key: str, address: str | None) -> Candidate:
    """Return the node that the user has typed. Raises CommandError."""
    try:
        overlay = derive(net, name.encode(), 0) if address is None else ip_address(address)
        candidate = _make_candidate(net, name, key, overlay)
    except ValueError as error:
        raise CommandError(str(error)) from None
    if overlay not in net:
        raise CommandError(f"{overlay} lies outside the overlay net {net}; give the ADDRESS that the node has there")
    return candidate


def _check_is_no_copy(members: Sequence[ListedMember], candidate: Candidate) -> None:
    """Raise CommandError if a live member with another name has the same key. WireGuard would send its packets to both
    machines in turn."""
    for one in members:
        if one.public_key == candidate.public_key and one.state == "alive" and one.name != candidate.name:
            raise CommandError(str(Fault.COPIED_KEY(name=one.name)))


def _find_former_keys(mesh: OwnedMesh, members: Sequence[ListedMember], candidate: Candidate) -> set[str]:
    """Return the other keys that were signed for this name. Raises CommandError if the key itself was revoked."""
    record = mesh.read_record()
    if candidate.public_key in _list_revoked(members, record):
        raise CommandError(
            f"the key of {candidate.name} was revoked, which is final; `sudo wesher status` there says how it gets a "
            "new one"
        )
    return mesh.find_keys(candidate.name.raw, members) - record.revoked - {candidate.public_key}


def _list_revoked(members: Sequence[ListedMember], record: OwnerRecord) -> set[str | None]:
    """Return the public keys that were revoked, as the record or the daemon says."""
    return {*record.revoked, *(one.public_key for one in members if one.state == "evicted")}


def _choose_members(mesh: OwnedMesh, members: Sequence[ListedMember]) -> list[Candidate]:
    """Return the live members that an owner can sign, and show them. A name that was signed for another key is left
    out, because an attacker would come in like this."""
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
                click.echo(f"left out: {one.name} was signed for another key; if it has a new one, run: {command}")
            else:
                chosen.append(candidate)
                rows.append((str(one.name), one.public_key, address))
    if rows:
        click.echo("\n".join(format_table(rows)))
    return chosen


def _make_revocation(public_key: str) -> bytes:
    return revocation_statement(parse_public_key(public_key))


def _confirm(question: str, *, yes: bool) -> None:
    """Return if the user agrees. Raises CommandError."""
    if yes:
        return
    if not sys.stdin.isatty():
        raise CommandError("nothing was signed, because there is no terminal to ask; if you are sure, add --yes")
    if not click.confirm(question):
        raise CommandError("nothing was signed")


@click.command()
@click.argument("node", nargs=-1, required=True, metavar="NAME|KEY", shell_complete=complete_member)
@wait_option
@owner_key_option
@pass_daemon
def revoke(node: tuple[str, ...], wait: float, owner_key: str | None, daemon: Daemon) -> None:
    """Members that are online close their tunnels to the node at once, and free its name. Then they get a new cluster
    key, which the node does not get. You can evict several nodes together.

    This needs a mesh with an owner. The node's public key is never accepted again. To let the machine in later, give it
    a new key, and approve that.
    """
    mesh = open_mesh(owner_key, daemon)
    members, record = mesh.read_members(), mesh.read_record()
    evicted = {key: word for word in node for key in _find_evicted_keys(mesh, members, record, word)}
    fingerprint, statements = "", [*map(_make_revocation, evicted)]
    with suppress(UserError):  # the eviction is more urgent than the cluster key
        fingerprint, order = mesh.make_key_order(evicted)
        statements.append(order)
    signed = mesh.sign(statements)
    mesh.send(signed[: len(evicted)])
    add_to_record(mesh.key, [f"revoked {key}" for key in evicted])
    for key, word in evicted.items():
        click.echo(f"key {key} is evicted" if word == key else f"{Name(word)} (key {key}) is evicted")
    if not fingerprint:  # now the daemon can say why, and an unsigned node that is evicted is no reason any more
        try:
            fingerprint, order = mesh.make_key_order()
        except UserError as error:
            click.echo("the evicted node has no tunnel, but can still read and disturb gossip")
            messages.warn(str(error))
            return
        signed += mesh.sign([order])
    mesh.send(signed[len(evicted) :])
    await_ordered_key(fingerprint, mesh, wait)


def _find_evicted_keys(mesh: OwnedMesh, members: Sequence[ListedMember], record: OwnerRecord, word: str) -> set[str]:
    """Return the public keys that the user means by a name or a key. Raises CommandError."""
    if word in (mesh.own_name, mesh.own_key):
        raise CommandError(f"{Name(word)} is this node; do this from another one")
    with suppress(ValueError):
        parse_public_key(word)
        return {word}
    keys = mesh.find_keys(word, members)
    if not keys:
        raise CommandError(
            f"no signed key of {Name(word)} is known here; `sudo wesher members` has the names, or give its KEY"
        )
    return keys - record.revoked or keys  # the user may repeat an interrupted command
