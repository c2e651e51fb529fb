"""`owners`: add a colleague's key, remove one, or replace them all after a loss or a theft.

A node shows its peers the certificate from the first of its owners that has signed one. So before an owner is removed,
each node's list is reordered to start with those who stay, and no node drops the owner until all show such a
certificate. Those changes are forced, because the holder of the old key could otherwise provoke `wesher set` into
rolling back.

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

from privhelper.addressing import Address
from wesher.common.admission.encoding import encode_key
from wesher.common.admission.statements import Certificate, Statements
from wesher.common.config.options import describe_value
from wesher.common.mesh_file.inventory import Inventory, OwnerEntry
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Running
from wesher.common.wording.text import Name, abbreviate_list, shorten
from wesher.owner import terminal
from wesher.owner.commands.invitations import survey_mesh
from wesher.owner.fleet import census
from wesher.owner.fleet.census import list_tokens, pool_statements
from wesher.owner.local.editor import Editor
from wesher.owner.local.key import OwnerKey
from wesher.owner.local.key_copies import KeyCopies
from wesher.owner.local.project import Project, list_logins, select_logins
from wesher.owner.remote.session import Session, read_roots_facts, uninterrupted
from wesher.owner.rollout import stepwise
from wesher.owner.rollout.guest_keys import GuestKeys, recommend_new_key
from wesher.owner.rollout.signing import Signing, check_is_owner, require_net
from wesher.owner.rollout.suspects import list_suspects
from wesher.owner.signing.record import OwnerRecord
from wesher.owner.terminal import noting

_REVOKED_BEFORE: Final = "a key that was revoked before"

_OwnersByNode = Mapping[str, tuple[bytes, ...]]
"""For each node, the keys that its setting `owner` should have, in order."""


def list_owners(project: Project) -> None:
    """Print a table of the file's owners."""
    own_key = project.key.read_public().key if project.key.exists else None
    owners = project.read().inventory.owners
    if not owners:
        terminal.show("the mesh file has no owners")
        return

    rows = []
    for owner in owners:
        mark = "yes" if owner.key == own_key else ""
        rows.append((owner.fingerprint, owner.comment, mark))
    terminal.show(terminal.Table(("FINGERPRINT", "NAME", "YOURS"), rows))


# --- Steps that the commands share


def _list_out_of_reach(nodes: Mapping[str, Running], inventory: Inventory) -> list[str]:
    """Return the nodes in the mesh or in the file whose owners we can't change, because they aren't among `nodes`."""
    members = census.list_others(nodes.values(), known=nodes)
    names = {str(member.name) for member in members if not member.is_go}
    names.update(inventory.nodes)
    return sorted(names.difference(nodes))


def _set_owners(
    session: Session, activity: str, nodes: Mapping[str, Running], wanted: _OwnersByNode, *, force: bool
) -> None:
    """Give each node its `wanted` owners, unless it has them already. Raises CommandError if one fails."""
    options = ["--force"] if force else []
    arguments = {}
    for name, owners in wanted.items():
        if owners != nodes[name].owners:
            arguments[name] = [*options, f"owner={describe_value(owners)}"]
    stepwise.change_each(session, activity, arguments)


def _check_owners(session: Session, wanted: _OwnersByNode) -> dict[str, Running]:
    """Return the nodes' new state. Raises CommandError unless each runs with its `wanted` owners."""
    nodes = stepwise.survey_all(session, wanted)
    unchanged = [name for name, owners in wanted.items() if nodes[name].owners != owners]
    if unchanged:
        raise CommandError(f"{abbreviate_list(unchanged)} still runs with the previous owners; restart wesher there")
    return nodes


def _hand_over(session: Session, wanted: _OwnersByNode) -> dict[str, Running]:
    """Wait until the nodes show certificates from their `wanted` owners, then drop all other owners, and return the
    nodes' new state."""
    signers: set[bytes] = set()
    for owners in wanted.values():
        signers.update(owners)
    gap = stepwise.await_contact(session, wanted, signers)
    if gap:
        terminal.warn(f"{gap}, so their tunnel may be interrupted")

    nodes = stepwise.survey_all(session, wanted)
    _set_owners(session, "removing the old owner", nodes, wanted, force=True)
    return _check_owners(session, wanted)


def _list_unsigned_warnings(nodes: Mapping[str, Running]) -> list[str]:
    """Return a warning if any node accepts some names without an approval."""
    names = [name for name, node in nodes.items() if node.unsigned]
    if not names:
        return []
    return [
        f"some names need no approval on {abbreviate_list(names)}, so this locks out nobody who takes one. Unless "
        f"they are your Go nodes, first run: wesher-owner run {','.join(names)} set --force unsigned="
    ]


def _report_remaining_work(nodes: Mapping[str, Running], inventory: Inventory, change: str, command: str) -> None:
    """Say what is left to do once the `nodes` have their new owners. Raises CommandError if a node with a login was
    missed.

    `change` has the arguments with which `wesher set` makes the same change by hand. `command` has those with which
    `wesher-owner owners` repeats this run.
    """
    for difference in census.compare_owners(nodes, inventory):
        terminal.warn(difference)
    census.quote_unsigned(nodes)

    logins = list_logins(inventory)
    without_login = [name for name in _list_out_of_reach(nodes, inventory) if name not in logins]
    if without_login:
        terminal.show(f"To finish this on {abbreviate_list(without_login)}, run there: sudo wesher set {change}")
        terminal.show("`wesher-owner plan` shows which of them still need it.")
    if list_tokens(nodes.values(), inventory):
        terminal.show("New instances take their owners from the mesh file in their user data, so update that too.")

    missed = [name for name in logins if name not in nodes]
    if missed:
        raise CommandError(
            f"the owners of {abbreviate_list(missed)} are unchanged; once wesher answers there, run: "
            f"wesher-owner owners {command}"
        )


# --- owners add


def add_owner(project: Project, word: str, *, yes: bool) -> None:
    """Add an owner to the file, and to every node with a login. `word` is their public key, or the path of its file.
    Raises CommandError if the user declines, or if such a node can't be changed."""
    new_owner = _read_key(project, word)
    require_net(project.read_trusted().inventory)
    write_owner = partial(Editor.add_owner, owner=new_owner)
    inventory = project.read_trusted(write_owner).inventory

    with project.open_session() as session:
        nodes = census.list_running(survey_mesh(session, inventory))
        ownerless = [name for name, node in nodes.items() if not node.owners]
        if ownerless:
            raise CommandError(f"{abbreviate_list(ownerless)} runs without an owner; first run: wesher-owner init")
        _confirm_addition(new_owner, _list_out_of_reach(nodes, inventory), yes=yes)
        project.edit(write_owner)

        wanted = {}
        for name, node in nodes.items():
            wanted[name] = tuple(dict.fromkeys([*node.owners, new_owner.key]))  # it may have that key already
        with noting("Not all nodes have the new owner yet. Run the same command again."):
            _set_owners(session, "adding the owner", nodes, wanted, force=False)
            nodes = _check_owners(session, wanted)

    terminal.show(f"{new_owner} is an owner of {abbreviate_list(list(nodes))}.")
    change = f"owner+={describe_value((new_owner.key,))}"
    _report_remaining_work(nodes, inventory, change, command=f"add {shlex.quote(new_owner.line)}")


def _read_key(project: Project, word: str) -> OwnerEntry:
    """Return the public key that `word` is, or is the path of. Raises CommandError if it is invalid.

    What looks like a key is never taken for a path, because a commit could add a file of that name.
    """
    try:
        if word.lstrip().startswith(("ssh-ed25519 ", "ssh-rsa ", "AAAA")):
            return OwnerEntry.parse(word)
        project.refuse_in_repository(word, "get the key from its holder, and pass its text in quotes")
        with open(word, encoding="utf-8", errors="replace") as file:
            return OwnerEntry.parse(file.readline(1 << 12))
    except ValueError as error:
        raise CommandError(f"{shorten(word, 60)}: {error}") from None


def _confirm_addition(new_owner: OwnerEntry, out_of_reach: Sequence[str], *, yes: bool) -> None:
    lines = [f"{new_owner} will be able to approve and revoke any node."]
    if out_of_reach:
        lines += [
            f"These members cannot be updated: {', '.join(out_of_reach)}",
            "They keep their tunnels, but ignore the nodes that the new owner approves, and the revocations.",
        ]
    terminal.confirm("Add this owner?", *lines, is_given=yes, no="nothing was changed")


# --- owners remove


def remove_owner(project: Project, word: str, *, yes: bool, cut_off: bool) -> None:
    """Remove an owner, the leaver, from the nodes and the file, after signing again what only they have signed.

    They may be gone from the file already, but not from every node. Raises CommandError if the user declines, or if a
    node with a login can't be changed.
    """
    inventory = project.read_trusted().inventory
    check_is_owner(project.key, inventory)
    with project.open_session() as session:
        nodes = census.list_running(survey_mesh(session, inventory))
        leaver = _find_owner([*inventory.owners, *census.list_other_owners(nodes.values(), inventory)], word)
        drop_leaver = partial(Editor.drop_owner, key=leaver.key)
        new_inventory = project.read_trusted(drop_leaver).inventory

        signing = _open_succession(project.key, leaver, new_inventory, nodes)
        leavers_statements = Statements(pool_statements(nodes.values(), [leaver.key], signing.ledger.net))
        _revoke_again(signing, leaver, leavers_statements)
        lapsing = _approve_again(signing, leavers_statements)

        losses = list(_describe_lapsing_approvals(signing, lapsing, leavers_statements))
        losses += _describe_unreachable_members(nodes, leaver, new_inventory)
        _confirm_removal(leaver, losses, nodes, yes=yes, cut_off=cut_off)
        signed = signing.sign(yes=yes)

        with noting("The removed key may still be an owner. Run the same command again."):
            signing.deliver(session, signed)
            session.require(nodes, "stopped")
            nodes = _drop_from_nodes(session, nodes, leaver.key)

    project.edit(drop_leaver)
    terminal.show(f"{leaver} is no longer an owner of {abbreviate_list(list(nodes))}. Remove their ssh access too.")
    terminal.show(*recommend_new_key(new_inventory, new_inventory.guest_nets, "The removed owner"))
    _report_remaining_work(nodes, new_inventory, _describe_removal(leaver.key), command=f"remove {leaver.fingerprint}")


def _find_owner(owners: Sequence[OwnerEntry], word: str) -> OwnerEntry:
    """Return the owner with this fingerprint or name, or raise CommandError unless there is exactly one.

    Owners choose their own names, so a name never counts as a fingerprint. `bob` is short for `bob@laptop`.
    """
    if word.startswith("SHA256:"):
        matching = [owner for owner in owners if word == owner.fingerprint]
    elif word:
        matching = [owner for owner in owners if word in (owner.comment, owner.comment.partition("@")[0])]
    else:
        matching = []

    if len(matching) != 1:
        problem = "is the name of several owners" if matching else "is not the name or fingerprint of an owner"
        raise CommandError(f"{word} {problem}; pass a fingerprint from: wesher-owner owners list")
    return matching[0]


def _describe_removal(owner: bytes) -> str:
    """Return the arguments with which `wesher set` drops this owner, and no other."""
    return f"--force owner-={describe_value((owner,))}"


def _open_succession(
    key: OwnerKey, leaver: OwnerEntry, new_inventory: Inventory, nodes: Mapping[str, Running]
) -> Signing:
    """Open the batch in which the user signs in the leaver's place. Raises CommandError if the user is the leaver, or
    isn't an owner of every node."""
    own_key = key.read_public().key
    if own_key == leaver.key:
        raise CommandError("this is your own key; an owner who stays has to remove it, and sign in your place")
    unaware_nodes = [name for name, node in nodes.items() if own_key not in node.owners]
    if unaware_nodes:
        raise CommandError(
            f"your key is not an owner of {abbreviate_list(unaware_nodes)}; first pass it to "
            "`wesher-owner owners add`, or revoke a node that you don't trust"
        )

    # The batch skips whatever a remaining owner has signed already. That is only safe if every node accepts that
    # owner's signatures, so leave out the owners that some node lacks.
    successors = census.list_unanimous_owners(new_inventory.owners, nodes.values())
    return Signing.open(key, replace(new_inventory, owners=successors), nodes)


def _revoke_again(signing: Signing, leaver: OwnerEntry, leavers_statements: Statements) -> None:
    """Revoke again the keys that no owner but the leaver has revoked.

    When an owner is removed, the nodes forget that owner's revocations, so a stolen machine could come back with its
    certificate.

    A key that is still in use is revoked too, but the user is warned before signing. The mesh as a whole has never
    accepted that revocation, so the leaver may have set a trap:

    1. Most nodes have dropped the leaver as an owner already, but node A hasn't.
    2. The leaver revokes the key of a good node B. Only A accepts that revocation.
    3. We find the revocation on A and sign it again. Every node accepts our signature, and locks B out.
    """
    statements = signing.ledger.statements
    nodes = signing.nodes.values()
    labels = {member.public_key: f"{member.name}, as the nodes call it" for member in census.chain_members(nodes)}

    keys_in_use = {node.public_key for node in nodes}
    keys_in_use.update(approval.public_key for approval in statements.approvals.values())

    for key in leavers_statements.revoked:
        if key in statements.revoked:  # an owner who stays has revoked it too
            continue

        # The user sees each key with the names that it was signed for. If we know of none, this label is shown instead.
        fallback_label = labels.get(key, _REVOKED_BEFORE)
        signing.revoke(encode_key(key), unknown=fallback_label)
        if key in keys_in_use:
            signing.warnings.append(
                f"the key {encode_key(key)} is still in use, and this locks it out for good. To drop the owner from a "
                f"node without signing anything, run: wesher-owner run NODE set {_describe_removal(leaver.key)}"
            )


def _approve_again(signing: Signing, leavers_statements: Statements) -> list[Certificate]:
    """Renew the approvals that no owner but the leaver has signed, and return the certificates that aren't renewed.

    The leaver may have approved a machine of their own under a node's name. So a certificate is only renewed if we have
    logged in to the node with that name, and the node has reported the certificate's key.
    """
    lapsing = []
    renewed_names = set()  # a node may have several certificates, but needs just one new approval
    for certificate in leavers_statements.certificates:
        name = certificate.name
        is_revoked = certificate.public_key in signing.ledger.statements.revoked
        if is_revoked:
            continue
        if signing.find_certificate(name, certificate.public_key):  # an owner who stays has approved it too
            continue

        node = signing.nodes.get(name)
        if node is None or node.public_key != certificate.public_key:
            lapsing.append(certificate)
        elif name not in renewed_names:
            signing.approve_in_place(name, node)
            renewed_names.add(name)
    return lapsing


def _describe_lapsing_approvals(
    signing: Signing, lapsing: Sequence[Certificate], leavers_statements: Statements
) -> Iterator[str]:
    """Yield the lines about the certificates and tokens that stop working with the leaver's removal.

    Fingerprints are left out on purpose. The leaver may have approved a machine of their own under a node's name. If we
    showed its fingerprint, the user might paste that into `approve`, and so keep the leaver's machine in the mesh.
    """
    names = sorted({str(Name(certificate.name)) for certificate in lapsing})
    if names:
        yield f"Only this owner has approved these, and no login confirms their keys, so they lapse: {', '.join(names)}"
        yield "To keep one, stop here. Get its fingerprint from `sudo wesher status` on the machine itself, and run:"
        yield "    wesher-owner approve NAME FINGERPRINT"

    tokens = [token for token in leavers_statements.tokens if token.public_key not in signing.ledger.statements.revoked]
    patterns = sorted({f"{Name(token.prefix)}*" for token in tokens})
    if patterns:
        yield f"Their tokens stop working, along with the nodes that these have admitted: {', '.join(patterns)}"


def _describe_unreachable_members(
    nodes: Mapping[str, Running], leaver: OwnerEntry, inventory: Inventory
) -> Iterator[str]:
    """Yield the lines about what the removal means for the members that aren't among the `nodes`."""
    missed = _list_out_of_reach(nodes, inventory)
    if missed:
        yield f"These members cannot be updated, and keep obeying the removed key if they have it: {', '.join(missed)}"

    members = census.list_others(nodes.values(), known=nodes)
    at_risk = [str(member.name) for member in members if member.signer == leaver.key and not member.token]
    if at_risk:
        yield f"These use that owner's certificate, and are cut off unless they switch to yours: {', '.join(at_risk)}"
        yield f"Once you have approved one, that takes: sudo wesher set {_describe_removal(leaver.key)}"


def _confirm_removal(
    leaver: OwnerEntry, losses: Sequence[str], nodes: Mapping[str, Running], *, yes: bool, cut_off: bool
) -> None:
    """Raise CommandError unless the user agrees. If there are `losses`, --yes only counts together with --cut-off."""
    warnings = _list_unsigned_warnings(nodes)
    terminal.confirm(f"Remove the owner {leaver}?", *losses, warnings=warnings, is_given=yes, no="nothing was changed")
    if losses and yes and not cut_off:
        raise CommandError("nothing was changed, because that may cut members off; if you want that, pass --cut-off")


def _drop_from_nodes(session: Session, nodes: Mapping[str, Running], leaver_key: bytes) -> dict[str, Running]:
    """Remove an owner from each node, and return the nodes' new state. First the key moves to the end of each list, so
    that the node shows another owner's certificate."""
    without_leaver = {}
    with_leaver_last = {}
    for name, node in nodes.items():
        without_leaver[name] = tuple(key for key in node.owners if key != leaver_key)
        if leaver_key in node.owners[:-1]:
            with_leaver_last[name] = (*without_leaver[name], leaver_key)

    _set_owners(session, "switching its certificate", nodes, with_leaver_last, force=True)
    return _hand_over(session, without_leaver)


# --- owners replace


def replace_owners(project: Project, words: Sequence[str], *, yes: bool) -> None:
    """Make a new key the only owner of the nodes in `words`, or of all that have a login, and lock out the others.
    Raises CommandError if the user declines, or if one of those nodes can't be changed."""
    inventory = project.read_trusted().inventory
    net = require_net(inventory)
    chosen = select_logins(inventory, words)

    with project.open_session() as session:
        excluded = inventory.nodes.keys() - chosen.keys()
        session.avoid(list_suspects(inventory, project.key.read_record(net), excluded))
        session.log_in(chosen)
        # `log_in` has skipped the logins that may lead to or through an `excluded` node. Let the user allow them.
        session.ask_for_left_out(chosen)
        nodes = _check_replaceable(project, session, chosen)
        _confirm_replacement(nodes, inventory, yes=yes)

        new_key = project.key.successor
        new_owner = _make_successor(new_key)
        former_statements = Statements(pool_statements(nodes.values(), inventory.owner_keys, net))
        with (
            noting(_describe_lockout(new_owner)),
            noting("The old key may still be an owner. Run the same command again."),
        ):
            _add_as_first_owner(session, nodes, new_owner.key)
            new_inventory = replace(inventory, owners=[new_owner])
            signing = Signing.open(new_key, new_inventory, stepwise.survey_all(session, nodes))
            _sign_anew(signing, project.key, former_statements)
            signing.deliver(session, signing.sign(yes=yes))

            wanted_owners = dict.fromkeys(nodes, (new_owner.key,))
            handed_over = _hand_over(session, wanted_owners)
            stepwise.check_closed(handed_over)

        _save_replacement(project, new_key, new_owner, locked_out=inventory.nodes.keys() - nodes.keys())
        terminal.show(
            f"The new key {project.key.path} is now the only owner of {abbreviate_list(list(nodes))}. Back it up.",
            "A machine that you have locked out keeps its access if it is also a guest; see: wesher-owner access",
            "Any other node still trusts the old key. To bring one back, run this there, and then `wesher-owner add`:",
            f"    sudo wesher set --force owner={describe_value((new_owner.key,))}",
        )
        _renew_copies(project, session, nodes)
        stepwise.require_contact(session, nodes, [new_owner.key])


def _confirm_replacement(nodes: Mapping[str, Running], inventory: Inventory, *, yes: bool) -> None:
    """Raise CommandError unless the user agrees to keep only these nodes."""
    lines = [f"A new key will become the only owner of: {', '.join(nodes)}", "All tokens will stop working."]
    locked_out = _list_out_of_reach(nodes, inventory)
    if locked_out:
        lines.append(f"These nodes will be locked out until you add them again: {', '.join(locked_out)}")

    warnings = []
    gap = census.find_gap(nodes)
    if gap:
        warnings.append(f"{gap}. Either they have lost contact, or they belong to different meshes.")
    warnings += _list_unsigned_warnings(nodes)
    terminal.confirm("Replace the owner?", *lines, warnings=warnings, is_given=yes, no="nothing was changed")


def _add_as_first_owner(session: Session, nodes: Mapping[str, Running], owner_key: bytes) -> None:
    """Put a new owner at the start of the list of each node that lacks them."""
    wanted = {}
    for name, node in nodes.items():
        if owner_key not in node.owners:
            wanted[name] = (owner_key, *node.owners[:3])  # a node has at most four owners
    _set_owners(session, "adding the new owner", nodes, wanted, force=True)


def _save_replacement(project: Project, new_key: OwnerKey, new_owner: OwnerEntry, locked_out: Collection[str]) -> None:
    """Write the new owner to the file, drop the logins of the `locked_out` nodes, and move the new key into the place
    of the old one, which is kept under a dated name."""

    def write_owner(editor: Editor) -> None:
        editor.set_owners([new_owner])
        for name in locked_out:
            editor.drop_login(name)

    with uninterrupted():
        project.edit(write_owner)
        project.key.move_to(OwnerKey(f"{project.key.path}.old.{time.strftime('%Y%m%d%H%M%S')}"))
        new_key.move_to(project.key)


def _renew_copies(project: Project, session: Session, nodes: Collection[str]) -> None:
    """Take fresh copies of the guest-keys, since the new owner key doesn't open the old ones."""
    inventory = project.trust_file.read()
    serving_nodes = [name for name in inventory.guest_nets if name in nodes]
    facts, _ = session.try_each(read_roots_facts, serving_nodes)
    GuestKeys(session, KeyCopies.find(project.key, inventory)).keep_copies(inventory, facts)
    terminal.show(*recommend_new_key(inventory, inventory.guest_nets, "Whoever has the old owner key"))


def _check_replaceable(project: Project, session: Session, names: Collection[str]) -> dict[str, Running]:
    """Return the nodes' state. Raises CommandError unless all answer, have an owner, and require approvals.

    An attacker who has stolen the old key can make these checks fail on purpose. The user then needs a new key to lock
    the attacker out by hand. So if the logins work but a later check fails, we offer to create that key before raising
    the error.
    """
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
            new_owner = _make_successor(project.key.successor)
            error.add_note(_describe_lockout(new_owner))
        raise
    return nodes


def _make_successor(key: OwnerKey) -> OwnerEntry:
    """Create the new owner key, and return its public half. If it exists already, raise CommandError unless the user
    vouches for it."""
    if key.exists:
        created = time.strftime("%Y-%m-%d %H:%M", time.localtime(os.stat(f"{key.path}.pub").st_mtime))
        terminal.confirm(
            "Did you create this key, and has no one else had access to it?",
            "A new key already exists. An interrupted run may have left it, or an attacker may have planted it.",
            f"{key.path}, {key.read_public().fingerprint}, from {created}",
            option="",
            no=f"remove {key.path}*, and try again",
        )
    elif os.path.lexists(f"{key.path}.signed"):  # a new key starts with an empty record
        os.unlink(f"{key.path}.signed")
    return key.create_if_missing()


def _describe_lockout(new_owner: OwnerEntry) -> str:
    """Return the advice for when a thief keeps the replacement from finishing."""
    return (
        "If an attacker is interfering, first lock them out. That interrupts the tunnels, and makes the nodes forget "
        "every revocation, so name only the nodes to keep when you repeat this command:\n"
        f"    wesher-owner run '*' set --force owner={describe_value((new_owner.key,))}"
    )


def _sign_anew(signing: Signing, old_key: OwnerKey, former_statements: Statements) -> None:
    """Add to the new key's batch all the former owners' revocations, and an approval for each node that stays.

    Without those revocations, nodes that were renamed or stolen would reappear as failed members.

    Each node is checked against two sources. The record of the user's `old_key` is trusted, because the user's own
    commands have written it. The former certificates aren't, because an attacker may have signed them with a stolen
    owner key, so a conflict with one merely adds a warning.

    Raises CommandError if a node's key is revoked, or if the record says that the key belongs to another node.
    """
    net = signing.ledger.net
    old_record = old_key.read_record(net)
    revoked_keys = old_record.revoked | {encode_key(key) for key in former_statements.revoked}
    # Revoking a guest takes no signature, so those revocations are just copied to the new key's record.
    signing.key.add_to_record(net, [f"revoked-guest {key}" for key in sorted(old_record.revoked_guests)])

    _refuse_wrong_keys(signing.nodes, old_record, revoked_keys)
    _repeat_revocations(signing, old_record, revoked_keys)

    recorded_holders = _list_recorded_holders(old_record, revoked_keys)
    _repeat_approvals(signing, former_statements.certificates, recorded_holders)


def _list_recorded_holders(record: OwnerRecord, revoked_keys: Collection[str]) -> dict[Address, str]:
    """Return the name of the node that the record has at each address, unless that node's key is revoked."""
    keys_by_address = record.keys
    names_by_address = {}
    for address, key in keys_by_address.items():
        if key not in revoked_keys:
            names_by_address[address] = record.names[key]
    return names_by_address


def _refuse_wrong_keys(nodes: Mapping[str, Running], old_record: OwnerRecord, revoked_keys: Collection[str]) -> None:
    """Raise CommandError if a node's key is revoked, or was approved for another name."""
    for name, node in nodes.items():
        key = encode_key(node.public_key or b"")
        if key in revoked_keys:
            raise CommandError(f"the key of {name} was revoked; leave it out, by naming the nodes to keep")
        holder = old_record.names.get(key, name)
        if holder != name:
            raise CommandError(f"{name} has the key of {Name(holder)}; leave it out, by naming the nodes to keep")


def _repeat_revocations(signing: Signing, old_record: OwnerRecord, revoked_keys: set[str]) -> None:
    """Revoke those keys that the new key hasn't revoked yet, and copy their names into its record."""
    ledger = signing.ledger
    revoked_already = {encode_key(key) for key in ledger.statements.revoked}
    for key in sorted(revoked_keys - revoked_already):
        if key in old_record.names:
            line = f"signed {old_record.names[key]} {key}"
            ledger.record.add(line)
            signing.key.add_to_record(ledger.net, [line])
        signing.revoke(key, unknown=_REVOKED_BEFORE)


def _repeat_approvals(
    signing: Signing, former_certificates: Sequence[Certificate], recorded_holders: Mapping[Address, str]
) -> None:
    """Approve each node at its present address, with a warning if no approval is known for its key, or if the
    address was another node's. `recorded_holders` are the names that the old key has approved, by address."""
    formerly_approved = {(certificate.name, certificate.public_key) for certificate in former_certificates}
    for name, node in signing.nodes.items():
        if (name, node.public_key) not in formerly_approved and not signing.find_certificate(name, node.public_key):
            signing.warnings.append(f"no approval is known for the key of {name}; make sure that it was not revoked")

        holders = {other.address: other.name for other in former_certificates if other.name != name}
        holders.update(recorded_holders)
        signing.approve_in_place(name, node, holders)
