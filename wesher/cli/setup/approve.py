"""`wesher approve`: sign a node's certificate with the owner's key, and have the daemon gossip it to every node."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Sequence
from contextlib import suppress
from ipaddress import ip_address
from typing import Final, NamedTuple

import click

from privhelper.addressing import Address, Network, derive, is_derived
from privhelper.owner import certificate_statement
from wesher.cli.options import owner_key_option, pass_daemon
from wesher.cli.setup.key import wait_option
from wesher.cli.terminal import show, show_table, wait_for_nodes
from wesher.control.answers import NodeStatus
from wesher.control.command_answers import ListedMember
from wesher.control.daemon import Daemon
from wesher.diagnosis.remedies import describe_given_address, join_keys, make_approve_command, read_own_range
from wesher.faults import Fault
from wesher.mesh.metadata import GOSSIP_KEY_SIZE
from wesher.messages import CommandError, warn
from wesher.options import parse_node_name
from wesher.owner.encoding import encode_key, make_unsigned_revocation, parse_node_keys, parse_public_key
from wesher.owner.fingerprint import drop_address, matches_fingerprint, read_fingerprint
from wesher.owner.ledger import KeyInUse, Ledger, find_free_address
from wesher.owner.mesh import OwnedMesh, open_mesh
from wesher.text import Name, abbreviate_list

_LIVE_STATES: Final = ("alive", "suspect")


class Candidate(NamedTuple):
    """A node to approve. `fingerprint` is set if the owner has named it by that."""

    name: Name
    public_key: bytes
    gossip_key: bytes
    address: Address
    fingerprint: str = ""

    @property
    def keys(self) -> str:
        return join_keys(encode_key(self.public_key), encode_key(self.gossip_key))

    @property
    def certificate(self) -> bytes:
        return certificate_statement(self.name.raw, self.public_key, self.gossip_key, self.address)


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
    """Signs the node's NAME, public KEY and overlay ADDRESS with the owner's key. `wesher join` and `wesher status`
    on that node show the full command to run. ADDRESS defaults to the one derived from the name.

    If `wesher status` here lists the node as waiting, KEY can be its fingerprint, which is much shorter. Take that from
    the node itself, because anyone with the cluster key can wait under any name.

    Without arguments, approves this node itself, at the next free address if its own was approved for another.

    With --all, lists the names and keys of the unapproved nodes that --unsigned has let into the mesh, and asks before
    signing them. It never includes the nodes that are waiting.
    """
    if (is_all and name is not None) or (name is None) != (key is None):
        raise click.UsageError(
            "pass the NAME and the fingerprint or KEY of a node, or --all, or nothing to approve this node"
        )
    mesh = open_mesh(owner_key, daemon)
    ledger = mesh.read_ledger()
    if is_all:
        candidates, replaced = _show_approval_candidates(mesh, ledger), set[str]()
        if waiting := sorted({str(one.name) for one in daemon.get(NodeStatus).waiting}):
            show(f"skipped {abbreviate_list(waiting)}: a waiting node is only approved by name and fingerprint")
        if not candidates:
            show("nothing was signed" if waiting else "no live node is waiting for approval")
            return
        _confirm(f"Approve {'this node' if len(candidates) == 1 else f'these {len(candidates)} nodes'}?", yes=yes)
    else:
        if name is None or key is None:
            ledger = _select_for_this_node(mesh, ledger)
            candidates = [_read_this_node(mesh, ledger)]
        else:
            candidates = [_find_candidate(mesh, ledger, name, key, address)]
        _check_candidate(mesh, ledger, candidates[0])
        replaced = _find_former_keys(ledger, candidates[0])
        if replaced:
            show(f"{candidates[0].name} was approved with key {' and '.join(replaced)}; that key will be revoked")
            _confirm("Continue?", yes=yes)
        elif name is None and mesh.is_delivered(candidates[0].certificate):
            show(f"{candidates[0].name} is already approved")
            return
    mesh.sign_and_send([*map(make_unsigned_revocation, sorted(replaced)), *(one.certificate for one in candidates)])
    signed = [f"signed {one.name.raw} {one.address} {encode_key(one.public_key)}" for one in candidates]
    mesh.key.add_to_record(mesh.net, [*signed, *(f"revoked {former}" for former in replaced)])

    def find_unapproved() -> tuple[int, Sequence[Name]]:
        there = {(one.name, one.public_key) for one in mesh.read_members() if mesh.is_signed(one)}
        return len(candidates), [one.name for one in candidates if (one.name, encode_key(one.public_key)) not in there]

    if late := wait_for_nodes(find_unapproved, "approved", wait):
        show(f"offline: {abbreviate_list(late)}; the mesh keeps the approval until the node joins")


def _select_for_this_node(mesh: OwnedMesh, ledger: Ledger) -> Ledger:
    """Return the ledger with the statements that could prevent this node's approval.

    Once it is approved, other owners' statements don't count. Otherwise someone with a stolen owner key could sign a
    double of every node, and so prevent that key from being replaced.
    """
    if not any(one.name.raw == mesh.own_name and mesh.is_signed(one) for one in mesh.read_members()):
        return ledger
    return ledger.without_other_owners()


def _read_this_node(mesh: OwnedMesh, ledger: Ledger) -> Candidate:
    """Return this node as its helper describes it. The agent only gets to pick among the addresses of its name."""
    settings, name = mesh.daemon.settings, mesh.own_name
    gossip_key = settings.find("gossip-key")
    if gossip_key is None:
        raise CommandError(
            "cannot read this node's keys from the helper; pass the NAME and KEY in `sudo wesher status`"
        )
    candidate = _parse_candidate(mesh.net, name, join_keys(mesh.own_key, gossip_key), settings.find("address") or None)
    if settings.find("address"):
        return candidate
    own_range, current = read_own_range(settings, mesh.net), mesh.daemon.get(NodeStatus).node.overlay_addr
    is_possible = is_derived(own_range, name.encode(), current)
    candidate = candidate._replace(address=current if is_possible else derive(own_range, name.encode(), 0))
    taken = {*ledger.list_taken_addresses(name), *_list_addresses_in_use(mesh)}
    free = find_free_address(own_range, name, taken) if candidate.address in taken else None
    return candidate._replace(address=free or candidate.address)


def _list_addresses_in_use(mesh: OwnedMesh) -> list[Address]:
    """Return the addresses of the other live nodes that any owner has approved, which this node can't use whoever signs
    it. Token-admitted nodes don't count, because they move out of the way.
    """
    others = (one for one in mesh.read_members() if one.name.raw != mesh.own_name and one.state in _LIVE_STATES)
    return [one.overlay_addr for one in others if one.overlay_addr and one.token is None and mesh.is_signed(one)]


def _find_candidate(mesh: OwnedMesh, ledger: Ledger, name: str, key: str, address: str | None) -> Candidate:
    """Return the node that the arguments describe. If `key` is a fingerprint, the keys may come from anybody, because
    only the right ones match it. Raises CommandError."""
    fingerprint = read_fingerprint(key)
    if fingerprint is None:
        return _parse_candidate(mesh.net, name, key, address)
    offered = _list_offered_keys(mesh, ledger, name)
    if not offered:
        raise CommandError(
            f"no node named {Name(name)} is waiting here; run this on a node whose `wesher status` lists it, or use "
            "the longer command from `sudo wesher status` on the node itself"
        )
    for keys in offered:
        one = _parse_candidate(mesh.net, name, keys, address)
        if matches_fingerprint(fingerprint, name, one.public_key, one.gossip_key, one.address):
            return one._replace(fingerprint=fingerprint)
    raise CommandError(
        f"no node named {Name(name)} with this fingerprint is waiting here; compare it with `sudo wesher status` on "
        "that node, and if it is right, use the longer command shown there"
    )


def _list_offered_keys(mesh: OwnedMesh, ledger: Ledger, name: str) -> list[str]:
    """Return the KEY of this node, and of each that waits or has been approved, if it has this name."""
    status = mesh.daemon.get(NodeStatus)
    pairs = [(one.public_key, one.gossip_key) for one in status.waiting if one.name.raw == name]
    pairs += [(one.public_key, one.gossip_key) for one in ledger.statements.certificates if one.name == name]
    keys = [join_keys(*map(encode_key, pair)) for pair in pairs]
    if status.node.name.raw == name and status.node.gossip_key:
        keys.append(join_keys(status.node.public_key, status.node.gossip_key))
    return keys


def _parse_candidate(net: Network, name: str, key: str, address: str | None) -> Candidate:
    """Return the node to approve. Without `address`, its overlay address follows from `name`. Raises CommandError."""
    try:
        overlay = derive(net, name.encode(), 0) if address is None else ip_address(address)
        candidate = Candidate(Name(parse_node_name(name)), *parse_node_keys(key), overlay)
    except ValueError as error:
        raise CommandError(str(error)) from None
    if overlay not in net:
        raise CommandError(f"{overlay} is outside the overlay net {net}; pass the node's overlay ADDRESS")
    return candidate


def _check_candidate(mesh: OwnedMesh, ledger: Ledger, candidate: Candidate) -> None:
    """Raise CommandError if the candidate's key is revoked, or if its key or address is signed for another name. A node
    with two names would survive the revocation of one, and two nodes with one address could take each other's traffic.
    """
    name = candidate.name.raw
    try:
        ledger.check_keys(name, candidate.public_key, candidate.gossip_key)
    except KeyInUse as error:
        if encode_key(candidate.public_key) == mesh.own_key and (file := mesh.daemon.settings.find("key-file")):
            raise CommandError(str(Fault.COPIED_KEY_HERE(name=error.holder, file=shlex.quote(file)))) from None
        raise
    taken = ledger.list_taken_addresses(name)
    if candidate.address in taken:
        free = find_free_address(mesh.net, name, taken)
        fix = "rename the node" if free is None else f"run: {_suggest(mesh, candidate._replace(address=free))}"
        raise CommandError(f"{candidate.address} was approved for {Name(taken[candidate.address])}; {fix}")


def _suggest(mesh: OwnedMesh, candidate: Candidate) -> str:
    """Return the command that approves the candidate. It repeats the user's fingerprint, so that they have no reason to
    accept keys from this host."""
    keys = drop_address(candidate.fingerprint) or candidate.keys
    address = describe_given_address(mesh.net, candidate.name, candidate.address)
    return make_approve_command(candidate.name, keys, address)


def _find_former_keys(ledger: Ledger, candidate: Candidate) -> set[str]:
    """Return the other keys that this owner has signed for the candidate's name, unless they are revoked. Those of
    other owners only get a warning, or the thief of such a key could sign the name with a victim's key."""
    name, ignored = candidate.name.raw, {*ledger.find_revoked(), encode_key(candidate.public_key)}
    own = ledger.without_other_owners().find_keys(name) - ignored
    for key in sorted(ledger.find_keys(name) - ignored - own):
        warn(f"another owner has approved the key {key} for {candidate.name}, and it stays valid")
    return own


def _show_approval_candidates(mesh: OwnedMesh, ledger: Ledger) -> list[Candidate]:
    """Print and return the live members that await approval. One that conflicts with an earlier approval is reported
    and skipped, because that is how an attacker would try to get in."""
    chosen: list[Candidate] = []
    for one in filter(None, (_read_unapproved(mesh, member) for member in mesh.read_members())):
        try:
            _check_candidate(mesh, ledger, one)
            if any(other.public_key == one.public_key or other.address == one.address for other in chosen):
                raise CommandError("another unapproved node has the same key or address")
            if encode_key(one.public_key) in ledger.record.names:  # the agent can hide the certificate
                raise CommandError(
                    "you have approved its key before; to do so again, run: sudo wesher approve NAME KEY"
                )
            if ledger.find_keys(one.name.raw) - {encode_key(one.public_key)}:
                command = _suggest(mesh, one)
                raise CommandError(f"it was approved with a different key; if its key has changed, run: {command}")
        except CommandError as error:
            show(f"skipped {one.name}: {error}")
        else:
            chosen.append(one)
    rows = [(str(one.name), one.keys, describe_given_address(mesh.net, one.name, one.address)) for one in chosen]
    if rows:
        show_table(rows)
    return chosen


def _read_unapproved(mesh: OwnedMesh, member: ListedMember) -> Candidate | None:
    if member.state in _LIVE_STATES and member.certificate and member.overlay_addr and not mesh.is_signed(member):
        with suppress(ValueError):  # no node can have this name or key
            name, public_key = Name(parse_node_name(member.name.raw)), parse_public_key(member.public_key or "")
            gossip_key = parse_public_key(encode_key(member.certificate[:GOSSIP_KEY_SIZE]))
            return Candidate(name, public_key, gossip_key, member.overlay_addr)
    return None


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
