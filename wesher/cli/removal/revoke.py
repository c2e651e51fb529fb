"""`wesher revoke`: sign a revocation with the owner's key, and have the daemon gossip it to every node."""

from __future__ import annotations

from contextlib import suppress

import click

from wesher.cli.options import complete_member, owner_key_option, pass_daemon
from wesher.cli.terminal import show
from wesher.control.daemon import Daemon
from wesher.messages import CommandError
from wesher.owner.encoding import make_unsigned_revocation, parse_public_key
from wesher.owner.ledger import Ledger
from wesher.owner.mesh import OwnedMesh, open_mesh
from wesher.owner.reminders import remind_of_guests
from wesher.owner.tokens import check_not_own_token, check_not_token_node
from wesher.text import Name


@click.command()
@click.argument("node", nargs=-1, required=True, metavar="NAME|KEY", shell_complete=complete_member)
@owner_key_option
@pass_daemon
def revoke(node: tuple[str, ...], owner_key: str | None, daemon: Daemon) -> None:
    """Every online node immediately closes its tunnel to the revoked node and frees its name. Offline nodes do so when
    they return. You can revoke several nodes at once.

    The mesh must have an owner. A revocation can't be undone; to readmit the host, give it a new key and approve that.
    It holds for as long as its signer is an owner, so repeat another owner's revocations before you remove that owner.

    A NAME such as 'web-*' stands for every token from `wesher invite --for 'web-*'`, and all nodes that they have
    admitted. To revoke only one of those tokens, pass the KEY that `wesher invite --list` shows.
    """
    mesh = open_mesh(owner_key, daemon)
    ledger = mesh.read_ledger()
    targets = {key: word for word in node for key in _find_keys_to_revoke(mesh, ledger, word)}
    check_not_own_token(mesh, ledger.statements, targets)
    missing = [key for key in targets if not mesh.is_delivered(make_unsigned_revocation(key))]
    if missing:
        mesh.sign_and_send([*map(make_unsigned_revocation, missing)])
    mesh.key.add_to_record(mesh.net, [f"revoked {key}" for key in targets])
    for key, word in targets.items():
        what = f"the token for {Name(word[:-1])}* and its nodes" if word.endswith("*") else str(Name(word))
        what = f"key {key}" if word == key else f"{what} (key {key})"
        show(f"revoked {what}" if key in missing else f"this node already has your revocation of {what}")
    if missing and (reminder := remind_of_guests()):
        show(reminder)


def _find_keys_to_revoke(mesh: OwnedMesh, ledger: Ledger, word: str) -> set[str]:
    """Return the keys that `word`, a name or a key, stands for. Raises CommandError for this node or an unknown one."""
    if word in (mesh.own_name, mesh.own_key):
        raise CommandError(f"{Name(word)} is this node; revoke it from another node")
    with suppress(ValueError):
        parse_public_key(word)
        return {word}
    keys = ledger.find_keys(word)
    if not keys and word.endswith("*"):
        raise CommandError(f"no token is known for {Name(word[:-1])}*; see: sudo wesher invite --list")
    if not keys:
        check_not_token_node(mesh, word)
        raise CommandError(
            f"no approved key is known for {Name(word)}; check the spelling, and whether it is already revoked, in "
            "the output of the `members` command, or pass its key"
        )
    return keys  # even those that seem revoked: the node that was told may have kept it to itself
