"""`owners`: add a colleague's key, remove one, or replace them all after a loss or a theft.

A node shows the certificate from the first of its owners that has signed one. So it lists those who stay first, and all
nodes show such a certificate before any drops an owner. Those changes are forced, because the holder of the old key
could otherwise provoke `wesher set` into rolling back.
"""

from __future__ import annotations

import os
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from wesher.fleet import terminal
from wesher.fleet.commands import census, stepwise
from wesher.fleet.commands.invitations import survey_mesh
from wesher.fleet.commands.signing import Signing, check_is_owner, pool_statements, require_net
from wesher.fleet.local.editor import Editor
from wesher.fleet.local.key import OwnerKey
from wesher.fleet.local.project import Project, select_logins
from wesher.fleet.protocol import Running
from wesher.fleet.remote.session import Session, uninterrupted
from wesher.fleet.terminal import noting
from wesher.mesh.statements import Statements
from wesher.messages import CommandError
from wesher.options import describe_value
from wesher.owner.encoding import encode_key
from wesher.settings.inventory import Inventory, OwnerEntry
from wesher.text import Name, abbreviate_list, shorten

_REVOKED_BEFORE: Final = "a key that was revoked before"


def list_owners(project: Project) -> None:
    own = project.key.read_public().key if project.key.exists else None
    owners = project.read().inventory.owners
    rows = [(one.fingerprint, one.comment, "yes" * (one.key == own)) for one in owners]
    terminal.show(terminal.Table(("FINGERPRINT", "NAME", "YOURS"), rows) if rows else "the mesh file has no owners")


def _read_key(project: Project, word: str) -> OwnerEntry:
    """What looks like a key is never taken for a path, because a commit could add a file of that name."""
    try:
        if word.lstrip().startswith(("ssh-ed25519 ", "ssh-rsa ", "AAAA")):
            return OwnerEntry.parse(word)
        project.refuse_in_repository(word, "get the key from its holder, and pass its text in quotes")
        with open(word, encoding="utf-8", errors="replace") as file:
            return OwnerEntry.parse(file.readline(1 << 12))
    except ValueError as error:
        raise CommandError(f"{shorten(word, 60)}: {error}") from None


def _list_out_of_reach(nodes: Mapping[str, Running], inventory: Inventory) -> list[str]:
    seen = (str(one.name) for one in census.list_others(nodes.values(), nodes) if not one.is_go)
    return sorted({*seen, *inventory.nodes} - {*nodes})


def add_owner(project: Project, word: str, *, yes: bool) -> None:
    new, inventory = _read_key(project, word), project.read_trusted().inventory
    require_net(inventory)
    write = partial(Editor.set_owners, owners=[*inventory.owners, *[new] * (new.key not in inventory.owner_keys)])
    wanted = project.read_trusted(write).inventory.owner_keys
    with project.open_session() as session:
        nodes = census.list_running(survey_mesh(session, inventory))
        if ownerless := [name for name, node in nodes.items() if not node.owners]:
            raise CommandError(f"{abbreviate_list(ownerless)} runs without an owner; first run: wesher-owner init")
        shown = [f"{new} will be able to approve and revoke any node."]
        if missed := _list_out_of_reach(nodes, inventory):
            shown += [
                f"These members cannot be updated: {', '.join(missed)}",
                "They keep their tunnels, but ignore the nodes that the new owner approves, and the revocations.",
            ]
        terminal.confirm("Add this owner?", *shown, is_given=yes, no="nothing was changed")
        project.edit(write)
        lists = {name: tuple(dict.fromkeys((*node.owners, *wanted))) for name, node in nodes.items()}
        with noting("Not all nodes have the new owner yet. Run the same command again."):
            _set_owners(session, "adding the owner", nodes, lists, force=False)
            _check_owners(session, lists)
    terminal.show(f"{new} is an owner of {abbreviate_list([*nodes])}.")
    if missed:
        terminal.show(f"On each of the others, run: sudo wesher set owner={describe_value(wanted)}")


def _set_owners(
    session: Session,
    activity: str,
    nodes: Mapping[str, Running],
    lists: Mapping[str, tuple[bytes, ...]],
    *,
    force: bool,
) -> None:
    changed = {name: owners for name, owners in lists.items() if owners != nodes[name].owners}
    words = {name: [*["--force"] * force, f"owner={describe_value(owners)}"] for name, owners in changed.items()}
    stepwise.change_each(session, activity, words)


def _check_owners(session: Session, lists: Mapping[str, tuple[bytes, ...]]) -> dict[str, Running]:
    nodes = stepwise.survey_all(session, lists)
    if late := [name for name, owners in lists.items() if nodes[name].owners != owners]:
        raise CommandError(f"{abbreviate_list(late)} still runs with the previous owners; restart wesher there")
    return nodes


def _find_owner(owners: Sequence[OwnerEntry], word: str) -> OwnerEntry:
    """Owners choose their own names, so a name never counts as a fingerprint. `bob` is short for `bob@laptop`."""
    if word.startswith("SHA256:"):
        found = [one for one in owners if word == one.fingerprint]
    else:
        found = [one for one in owners if word and word in (one.comment, one.comment.partition("@")[0])]
    if len(found) != 1:
        problem = "is the name of several owners" if found else "is not the name or fingerprint of an owner"
        raise CommandError(f"{word} {problem}; pass a fingerprint from: wesher-owner owners list")
    return found[0]


def remove_owner(project: Project, word: str, *, yes: bool, cut_off: bool) -> None:
    inventory = project.read_trusted().inventory
    leaver, net = _find_owner(inventory.owners, word), require_net(inventory)
    staying = replace(inventory, owners=[one for one in inventory.owners if one.key != leaver.key])
    if project.key.read_public().key == leaver.key:
        raise CommandError("this is your own key; an owner who stays has to remove it, and sign in your place")
    check_is_owner(project.key, staying)
    with project.open_session() as session:
        nodes = census.list_running(survey_mesh(session, inventory))
        signing = Signing.open(project.key, staying, nodes)
        if unaware := [name for name, node in nodes.items() if not {*staying.owner_keys} <= {*node.owners}]:
            raise CommandError(
                f"{abbreviate_list(unaware)} lacks an owner who stays; first run `wesher-owner owners add`"
            )
        lost = _sign_again(signing, Statements(pool_statements(nodes.values(), [leaver.key], net)))
        shown = [f"These lose their place in the mesh: {', '.join(lost)}"] * bool(lost)
        if missed := _list_out_of_reach(nodes, inventory):
            shown += [
                f"These members cannot be updated: {', '.join(missed)}",
                "They keep obeying the removed key, and are cut off unless they also have yours.",
            ]
        terminal.confirm(f"Remove the owner {leaver}?", *shown, is_given=yes, no="nothing was changed")
        if shown and yes and not cut_off:
            raise CommandError(
                "nothing was changed, because that may cut members off; if you want that, pass --cut-off"
            )
        signed = signing.sign(yes=yes)
        with noting("The removed key may still be an owner. Run the same command again."):
            signing.deliver(session, signed)
            lists = dict.fromkeys(nodes, staying.owner_keys)
            last = {name: (*lists[name], leaver.key) for name, node in nodes.items() if leaver.key in node.owners[:-1]}
            _set_owners(session, "switching its certificate", nodes, last, force=True)
            nodes = _hand_over(session, lists)
    project.edit(partial(Editor.set_owners, owners=staying.owners))
    terminal.show(f"{leaver} is no longer an owner of {abbreviate_list([*nodes])}. Remove their ssh access too.")
    if missed:
        terminal.show(f"On each of the others, run: sudo wesher set --force owner={describe_value(staying.owner_keys)}")


def _sign_again(signing: Signing, theirs: Statements) -> list[str]:
    """Repeat what a leaving owner has signed, and return what isn't: their tokens, whose secrets they know, and any
    certificate for a name that the file lacks or for a key that the node doesn't use."""
    ledger = signing.ledger
    for key in (one for one in theirs.revoked if one not in ledger.statements.revoked):
        signing.revoke(encode_key(key), unknown=_REVOKED_BEFORE)
    ended = {*ledger.statements.revoked, *(one.public_key for one in ledger.statements.approvals.values())}
    lost = {f"the token for {Name(one.prefix)}* and its nodes" for one in theirs.tokens if one.public_key not in ended}
    certificates = [one for one in theirs.certificates if one.public_key not in ended]
    for one in certificates:
        if (node := signing.nodes.get(one.name)) is not None:
            is_used = node.public_key == one.public_key
        else:  # with two keys for its name, there is no telling which is genuine
            namesakes = (other for other in (*certificates, *ledger.statements.certificates) if other.name == one.name)
            is_used = all(other.public_key == one.public_key for other in namesakes)
        if one.name in signing.inventory.nodes and is_used:
            signing.approve(one.name, one.public_key, one.gossip_key, one.address, formerly=one.name)
        else:
            lost.add(f"{Name(one.name)} (key {encode_key(one.public_key)})")
    return sorted(lost)


def _hand_over(session: Session, lists: Mapping[str, tuple[bytes, ...]]) -> dict[str, Running]:
    """Drop all other owners, once the nodes show certificates from those in `lists`."""
    signers = {owner for owners in lists.values() for owner in owners}
    if gap := stepwise.await_contact(session, lists, signers):
        terminal.warn(f"{gap}, so their tunnel may be interrupted")
    _set_owners(session, "removing the old owner", stepwise.survey_all(session, lists), lists, force=True)
    return _check_owners(session, lists)


def replace_owners(project: Project, words: Sequence[str], *, yes: bool) -> None:
    inventory = project.read_trusted().inventory
    net, chosen = require_net(inventory), select_logins(inventory, words)
    with project.open_session() as session:
        session.log_in(chosen)
        nodes = _check_replaceable(project, session, chosen)
        dropped = _list_out_of_reach(nodes, inventory)
        shown = [f"A new key will become the only owner of: {', '.join(nodes)}", "All tokens will stop working."]
        shown += [f"These nodes will be locked out until you add them again: {', '.join(dropped)}"] * bool(dropped)
        gap = census.find_gap(nodes)
        warnings = [f"{gap}. Either they have lost contact, or they belong to different meshes."] if gap else []
        terminal.confirm("Replace the owner?", *shown, warnings=warnings, is_given=yes, no="nothing was changed")
        key = project.key.successor
        new = _make_successor(key)
        former = Statements(pool_statements(nodes.values(), inventory.owner_keys, net))
        with noting(_describe_lockout(new)), noting("The old key may still be an owner. Run the same command again."):
            both = {name: (new.key, *node.owners[:3]) for name, node in nodes.items() if new.key not in node.owners}
            _set_owners(session, "adding the new owner", nodes, both, force=True)
            signing = Signing.open(key, replace(inventory, owners=[new]), stepwise.survey_all(session, nodes))
            _approve_anew(signing, project.key, former)
            signing.deliver(session, signing.sign(yes=yes))
            stepwise.check_closed(_hand_over(session, dict.fromkeys(nodes, (new.key,))))

        def write(editor: Editor) -> None:
            editor.set_owners([new])
            for name in inventory.nodes.keys() - nodes.keys():
                editor.drop_login(name)

        with uninterrupted():
            project.edit(write)
            project.key.move_to(OwnerKey(f"{project.key.path}.old.{time.strftime('%Y%m%d%H%M%S')}"))
            key.move_to(project.key)
        terminal.show(
            f"The new key {project.key.path} is now the only owner of {abbreviate_list([*nodes])}. Back it up.",
            "A machine that you have locked out keeps its access if it is also a guest; see: wesher-owner access",
            "Any other node still trusts the old key. To bring one back, run this there, and then `wesher-owner add`:",
            f"    sudo wesher set --force owner={describe_value((new.key,))}",
        )
        stepwise.require_contact(session, nodes, [new.key])


def _check_replaceable(project: Project, session: Session, names: Collection[str]) -> dict[str, Running]:
    """A thief can make this fail, and locking them out takes the new key."""
    with noting("To lock out a node that you cannot log in to, name all those that you want to keep."):
        session.require(names, "nothing was changed")
    try:
        nodes = stepwise.survey_all(session, names)
        for name, node in nodes.items():
            if not node.owners:
                raise CommandError(f"{name} has no owner to replace; run: wesher-owner init")
        stepwise.check_closed(nodes)
    except CommandError as error:
        reason = "replace cannot continue; the reason follows. If an attacker is interfering, a new key locks them out."
        if terminal.has_terminal() and terminal.ask("Create a new key anyway?", reason):
            error.add_note(_describe_lockout(_make_successor(project.key.successor)))
        raise
    return nodes


def _make_successor(key: OwnerKey) -> OwnerEntry:
    if key.exists:
        created = time.strftime("%Y-%m-%d %H:%M", time.localtime(os.stat(f"{key.path}.pub").st_mtime))
        terminal.confirm(
            "Did you create this key, and has no one else had access to it?",
            "A new key already exists. An interrupted run may have left it, or an attacker may have planted it.",
            f"{key.path}, {key.read_public().fingerprint}, from {created}",
            option="",
            no=f"remove {key.path}*, and try again",
        )
    elif os.path.lexists(f"{key.path}.signed"):
        os.unlink(f"{key.path}.signed")
    return key.create_if_missing()


def _describe_lockout(new: OwnerEntry) -> str:
    return (
        "If an attacker is interfering, first lock them out, which interrupts the tunnels:\n"
        f"    wesher-owner run '*' set --force owner={describe_value((new.key,))}"
    )


def _approve_anew(signing: Signing, old_key: OwnerKey, former: Statements) -> None:
    """The revocations are signed again, or nodes that were renamed or stolen would come back as failed ones. What a
    thief has signed only leads to warnings, but the old record is the user's own."""
    ledger, record = signing.ledger, old_key.read_record(signing.ledger.net)
    revoked = {*record.revoked, *map(encode_key, former.revoked)}
    for name, node in signing.nodes.items():
        key = encode_key(node.public_key or b"")
        if key in revoked:
            raise CommandError(f"the key of {name} was revoked; leave it out, by naming the nodes to keep")
        if record.names.get(key, name) != name:
            raise CommandError(
                f"{name} has the key of {Name(record.names[key])}; leave it out, by naming the nodes to keep"
            )
    for key in sorted(revoked - {*map(encode_key, ledger.statements.revoked)}):
        if key in record.names:
            ledger.record.add(line := f"signed {record.names[key]} {key}")
            signing.key.add_to_record(ledger.net, [line])
        signing.revoke(key, unknown=_REVOKED_BEFORE)
    recorded = {address: record.names[key] for address, key in record.keys.items() if key not in revoked}
    for name, node in signing.nodes.items():
        others = {one.address: one.name for one in former.certificates if one.name != name}
        signing.approve_in_place(name, node, others | recorded)
