"""`owners`: add a colleague's key, remove one, or replace them all after a loss or a theft.

A node shows the certificate from the first of its owners that has signed one. So it lists those who stay first, and all
nodes show such a certificate before any drops an owner. Those changes are forced, because the holder of the old key
could otherwise provoke `wesher set` into rolling back.

The file may be out of date, so `add` and `remove` change one entry of each node's own list, and never copy the file's.
"""

from __future__ import annotations

import os
import shlex
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from wesher.common.admission.encoding import encode_key
from wesher.common.admission.statements import Certificate, Statements
from wesher.common.config.options import describe_value
from wesher.common.mesh_file.inventory import Inventory, OwnerEntry
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Running
from wesher.common.wording.text import Name, abbreviate_list, shorten
from wesher.owner import terminal
from wesher.owner.commands import census, stepwise
from wesher.owner.commands.guests.keys import GuestKeys, recommend_new_key
from wesher.owner.commands.invitations import survey_mesh
from wesher.owner.commands.members import list_tokens
from wesher.owner.commands.signing import Signing, check_is_owner, pool_statements, require_net
from wesher.owner.commands.suspects import list_suspects
from wesher.owner.local.editor import Editor
from wesher.owner.local.key import OwnerKey
from wesher.owner.local.key_copies import KeyCopies
from wesher.owner.local.project import Project, list_logins, select_logins
from wesher.owner.remote.session import Session, read_roots_facts, uninterrupted
from wesher.owner.terminal import noting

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
    """Add an owner to the file, and to every node with a login. Raises CommandError."""
    new, inventory = _read_key(project, word), project.read_trusted().inventory
    require_net(inventory)
    write = partial(Editor.add_owner, owner=new)
    inventory = project.read_trusted(write).inventory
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
        lists = {name: tuple(dict.fromkeys((*node.owners, new.key))) for name, node in nodes.items()}
        with noting("Not all nodes have the new owner yet. Run the same command again."):
            _set_owners(session, "adding the owner", nodes, lists, force=False)
            nodes = _check_owners(session, lists)
    terminal.show(f"{new} is an owner of {abbreviate_list([*nodes])}.")
    _report_rest(nodes, inventory, f"owner+={describe_value((new.key,))}", f"add {shlex.quote(new.line)}")


def _report_rest(nodes: Mapping[str, Running], inventory: Inventory, change: str, command: str) -> None:
    """Say what is left to do once the `nodes` have made a `change`. Raises CommandError if one with a login hasn't."""
    for difference in census.compare_owners(nodes, inventory):
        terminal.warn(difference)
    census.quote_unsigned(nodes)
    logins = list_logins(inventory)
    if others := [name for name in _list_out_of_reach(nodes, inventory) if name not in logins]:
        terminal.show(f"To finish this on {abbreviate_list(others)}, run there: sudo wesher set {change}")
        terminal.show("`wesher-owner plan` shows which of them still need it.")
    if list_tokens(nodes.values(), inventory):
        terminal.show("New instances take their owners from the mesh file in their user data, so update that too.")
    if missed := [name for name in logins if name not in nodes]:
        raise CommandError(
            f"the owners of {abbreviate_list(missed)} are unchanged; once wesher answers there, run: "
            f"wesher-owner owners {command}"
        )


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
    """Remove an owner, who may be gone from the file already, but not from every node. Raises CommandError."""
    inventory = project.read_trusted().inventory
    check_is_owner(project.key, inventory)
    with project.open_session() as session:
        nodes = census.list_running(survey_mesh(session, inventory))
        leaver = _find_owner([*inventory.owners, *census.list_other_owners(nodes.values(), inventory)], word)
        write = partial(Editor.drop_owner, key=leaver.key)
        staying = project.read_trusted(write).inventory
        signing = _open_succession(project.key, leaver, staying, nodes)
        theirs = Statements(pool_statements(nodes.values(), [leaver.key], signing.ledger.net))
        _revoke_again(signing, leaver, theirs)
        shown = [*_describe_losses(signing, leaver, theirs, _approve_again(signing, theirs), staying)]
        terminal.confirm(
            f"Remove the owner {leaver}?",
            *shown,
            warnings=[*_warn_of_unsigned(nodes)],
            is_given=yes,
            no="nothing was changed",
        )
        if shown and yes and not cut_off:
            raise CommandError(
                "nothing was changed, because that may cut members off; if you want that, pass --cut-off"
            )
        signed = signing.sign(yes=yes)
        with noting("The removed key may still be an owner. Run the same command again."):
            signing.deliver(session, signed)
            session.require(nodes, "stopped")
            lists = {name: tuple(key for key in node.owners if key != leaver.key) for name, node in nodes.items()}
            last = {name: (*lists[name], leaver.key) for name, node in nodes.items() if leaver.key in node.owners[:-1]}
            _set_owners(session, "switching its certificate", nodes, last, force=True)
            nodes = _hand_over(session, lists)
    project.edit(write)
    terminal.show(f"{leaver} is no longer an owner of {abbreviate_list([*nodes])}. Remove their ssh access too.")
    terminal.show(*recommend_new_key(staying, staying.guest_nets, "The removed owner"))
    _report_rest(nodes, staying, _describe_removal(leaver.key), f"remove {leaver.fingerprint}")


def _warn_of_unsigned(nodes: Mapping[str, Running]) -> Iterator[str]:
    if names := [name for name, node in nodes.items() if node.unsigned]:
        yield (
            f"some names need no approval on {abbreviate_list(names)}, so this locks out nobody who takes one. Unless "
            f"they are your Go nodes, first run: wesher-owner run {','.join(names)} set --force unsigned="
        )


def _describe_removal(owner: bytes) -> str:
    """Return the arguments with which `wesher set` drops this owner, and no other."""
    return f"--force owner-={describe_value((owner,))}"


def _open_succession(key: OwnerKey, leaver: OwnerEntry, staying: Inventory, nodes: Mapping[str, Running]) -> Signing:
    """Another owner's signature only makes up for the leaver's if every node accepts it."""
    own = key.read_public().key
    if own == leaver.key:
        raise CommandError("this is your own key; an owner who stays has to remove it, and sign in your place")
    if unaware := [name for name, node in nodes.items() if own not in node.owners]:
        raise CommandError(
            f"your key is not an owner of {abbreviate_list(unaware)}; first pass it to `wesher-owner owners add`, or "
            "revoke a node that you don't trust"
        )
    obeyed = [one for one in staying.owners if all(one.key in node.owners for node in nodes.values())]
    return Signing.open(key, replace(staying, owners=obeyed), nodes)


def _revoke_again(signing: Signing, leaver: OwnerEntry, theirs: Statements) -> None:
    """The nodes forget a revocation along with its signer, and a stolen machine still has its certificate.

    A node that accepts a revocation drops the approval. So if one is left, the leaver may have planted the revocation
    on a node that missed their removal, for us to make it count everywhere.
    """
    statements, nodes = signing.ledger.statements, signing.nodes.values()
    names = {one.public_key: f"{one.name}, as the nodes call it" for node in nodes for one in node.members}
    in_use = {*(one.public_key for one in statements.approvals.values()), *(node.public_key for node in nodes)}
    for key in (one for one in theirs.revoked if one not in statements.revoked):
        signing.revoke(encode_key(key), unknown=names.get(key, _REVOKED_BEFORE))
        if key in in_use:
            signing.warnings.append(
                f"the key {encode_key(key)} is still in use, and this locks it out for good. To drop the owner from a "
                f"node without signing anything, run: wesher-owner run NODE set {_describe_removal(leaver.key)}"
            )


def _approve_again(signing: Signing, theirs: Statements) -> list[Certificate]:
    """Approve the nodes that the leaver has approved, and return the certificates that lapse. Any of them may be
    planted, so only what a node reports at its own login is signed."""
    lapsing, replaced = [], set()
    for one in theirs.certificates:
        node = signing.nodes.get(one.name)
        if one.public_key in signing.ledger.statements.revoked or signing.find_certificate(one.name, one.public_key):
            continue
        if node is None or node.public_key != one.public_key:
            lapsing.append(one)
        elif one.name not in replaced:
            signing.approve_in_place(one.name, node)
            replaced.add(one.name)
    return lapsing


def _describe_losses(
    signing: Signing, leaver: OwnerEntry, theirs: Statements, lapsing: Sequence[Certificate], inventory: Inventory
) -> Iterator[str]:
    """No fingerprint is shown, because one that was copied from here would approve whatever the leaver has planted."""
    if names := sorted({str(Name(one.name)) for one in lapsing}):
        yield f"Only this owner has approved these, and no login confirms their keys, so they lapse: {', '.join(names)}"
        yield "To keep one, stop here. Get its fingerprint from `sudo wesher status` on the machine itself, and run:"
        yield "    wesher-owner approve NAME FINGERPRINT"
    tokens = (one for one in theirs.tokens if one.public_key not in signing.ledger.statements.revoked)
    if patterns := sorted({f"{Name(one.prefix)}*" for one in tokens}):
        yield f"Their tokens stop working, along with the nodes that these have admitted: {', '.join(patterns)}"
    if missed := _list_out_of_reach(signing.nodes, inventory):
        yield f"These members cannot be updated, and keep obeying the removed key if they have it: {', '.join(missed)}"
    members = census.list_others(signing.nodes.values(), signing.nodes)
    if showing := [str(one.name) for one in members if one.signer == leaver.key and not one.token]:
        yield f"These use that owner's certificate, and are cut off unless they switch to yours: {', '.join(showing)}"
        yield f"Once you have approved one, that takes: sudo wesher set {_describe_removal(leaver.key)}"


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
        session.avoid(list_suspects(inventory, project.key.read_record(net), inventory.nodes.keys() - chosen.keys()))
        session.log_in(chosen)
        session.ask_for_left_out(chosen)
        nodes = _check_replaceable(project, session, chosen)
        dropped = _list_out_of_reach(nodes, inventory)
        shown = [f"A new key will become the only owner of: {', '.join(nodes)}", "All tokens will stop working."]
        shown += [f"These nodes will be locked out until you add them again: {', '.join(dropped)}"] * bool(dropped)
        gap = census.find_gap(nodes)
        warnings = [f"{gap}. Either they have lost contact, or they belong to different meshes."] if gap else []
        warnings += _warn_of_unsigned(nodes)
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
        _renew_copies(project, session, nodes)
        stepwise.require_contact(session, nodes, [new.key])


def _renew_copies(project: Project, session: Session, nodes: Collection[str]) -> None:
    """Take fresh copies of the guest-keys, since the new owner key doesn't open the old ones."""
    inventory = project.trust_file.read()
    facts, _ = session.try_each(read_roots_facts, [name for name in inventory.guest_nets if name in nodes])
    GuestKeys(session, KeyCopies.find(project.key, inventory)).keep_copies(inventory, facts)
    terminal.show(*recommend_new_key(inventory, inventory.guest_nets, "Whoever has the old owner key"))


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
        "If an attacker is interfering, first lock them out. That interrupts the tunnels, and makes the nodes forget "
        "every revocation, so name only the nodes to keep when you repeat this command:\n"
        f"    wesher-owner run '*' set --force owner={describe_value((new.key,))}"
    )


def _approve_anew(signing: Signing, old_key: OwnerKey, former: Statements) -> None:
    """The revocations are signed again, or nodes that were renamed or stolen would come back as failed ones. What a
    thief has signed only leads to warnings, but the old record is the user's own."""
    ledger, record = signing.ledger, old_key.read_record(signing.ledger.net)
    revoked = {*record.revoked, *map(encode_key, former.revoked)}
    signing.key.add_to_record(ledger.net, [f"revoked-guest {key}" for key in sorted(record.revoked_guests)])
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
        is_known = any((one.name, one.public_key) == (name, node.public_key) for one in former.certificates)
        if not (is_known or signing.find_certificate(name, node.public_key)):
            signing.warnings.append(f"no approval is known for the key of {name}; make sure that it was not revoked")
        others = {one.address: one.name for one in former.certificates if one.name != name}
        signing.approve_in_place(name, node, others | recorded)
