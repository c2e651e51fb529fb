"""`owners`: add a colleague's key, remove one, or replace them all after a loss or a theft.

Each node has its own list of owners, which we can only change by logging in to it. Throughout this module, `nodes` are
the nodes that we have logged in to, each with what its running wesher has reported.
"""

from __future__ import annotations

import os
import shlex
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial

from wesher.common.admission.statements import Certificate, Statements
from wesher.common.config.options import describe_value
from wesher.common.mesh_file.inventory import Inventory, OwnerEntry
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Running
from wesher.common.wording.text import Name, abbreviate_list, shorten
from wesher.owner import terminal
from wesher.owner.fleet import census
from wesher.owner.fleet.census import list_tokens, pool_statements
from wesher.owner.local.editor import Editor
from wesher.owner.local.key import OwnerKey
from wesher.owner.local.key_copies import KeyCopies
from wesher.owner.local.project import Project, list_logins, select_logins
from wesher.owner.remote.session import Session, read_roots_facts, uninterrupted
from wesher.owner.rollout import stepwise
from wesher.owner.rollout.distrusted import list_distrusted
from wesher.owner.rollout.guest_keys import GuestKeys, recommend_new_key
from wesher.owner.rollout.ownership import add_as_first_owner, add_to_nodes, drop_from_nodes, hand_over
from wesher.owner.rollout.signing import Signing, check_is_owner, require_net
from wesher.owner.rollout.succession import (
    approve_again,
    format_removal_arguments,
    open_succession,
    revoke_again,
    sign_anew,
)
from wesher.owner.survey.hosts import survey_mesh
from wesher.owner.terminal import noting
from wesher.owner.views.members import quote_unsigned
from wesher.owner.views.ssh_keys import advise_removing_ssh_key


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


def _list_unchangeable(nodes: Mapping[str, Running], inventory: Inventory) -> list[str]:
    """Return the nodes in the mesh or in the file whose owners we can't change, because they aren't among `nodes`."""
    members = census.list_others(nodes.values(), known=nodes)
    names = {str(member.name) for member in members if not member.is_go}  # the Go wesher has no owners
    names.update(inventory.nodes)
    return sorted(names.difference(nodes))


def _list_unsigned_warnings(nodes: Mapping[str, Running]) -> list[str]:
    """Return a warning if any node has the setting `unsigned`, which admits some names without an owner's approval. A
    former owner could come back under such a name."""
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
    quote_unsigned(nodes)

    logins = list_logins(inventory)
    without_login = [name for name in _list_unchangeable(nodes, inventory) if name not in logins]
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
    add_to_file = partial(Editor.add_owner, owner=new_owner)
    # This only previews the edit in memory. The file is written once the user has confirmed.
    inventory = project.read_trusted(edit=add_to_file).inventory

    with project.open_session() as session:
        nodes = census.list_running(survey_mesh(session, inventory))
        ownerless = [name for name, node in nodes.items() if not node.owners]
        if ownerless:
            raise CommandError(f"{abbreviate_list(ownerless)} runs without an owner; first run: wesher-owner init")

        lines = [f"{new_owner} will be able to approve and revoke any node."]
        if unchangeable := _list_unchangeable(nodes, inventory):
            lines += [
                f"These members cannot be updated: {', '.join(unchangeable)}",
                "They keep their tunnels, but ignore the nodes that the new owner approves, and the revocations.",
            ]
        terminal.confirm("Add this owner?", *lines, is_given=yes, no="nothing was changed")

        project.edit(add_to_file)
        with noting("Not all nodes have the new owner yet. Run the same command again."):
            nodes = add_to_nodes(session, nodes, new_owner.key)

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


# --- owners remove


def remove_owner(project: Project, word: str, *, yes: bool, cut_off: bool) -> None:
    """Remove an owner, the leaver, from the nodes and the file, after signing again what only they have signed.

    `word` is the leaver's name or fingerprint. They may be gone from the file already, but not from every node. If
    members may lose their tunnels, --yes isn't enough, and the user must also pass --cut-off.

    Raises CommandError if the user declines, or if a node with a login can't be changed.
    """
    inventory = project.read_trusted().inventory
    check_is_owner(project.key, inventory)
    with project.open_session() as session:
        nodes = census.list_running(survey_mesh(session, inventory))
        leaver = _find_owner([*inventory.owners, *census.list_other_owners(nodes.values(), inventory)], word)
        drop_leaver = partial(Editor.drop_owner, key=leaver.key)
        new_inventory = project.read_trusted(edit=drop_leaver).inventory  # a preview; the file is written last

        # Collect in `signing` the revocations and approvals that only the leaver has signed, to sign them with our key.
        # `lapsing` are the approvals that can't safely be renewed, because no login confirms their keys.
        signing = open_succession(project.key, leaver, new_inventory, nodes)
        leavers_statements = Statements(pool_statements(nodes.values(), [leaver.key], signing.ledger.net))
        revoke_again(signing, leaver, leavers_statements)
        lapsing = approve_again(signing, leavers_statements)

        losses = list(_describe_lapsing_approvals(signing, lapsing, leavers_statements))
        losses += _describe_unchangeable_members(nodes, leaver, new_inventory)
        warnings = _list_unsigned_warnings(nodes)
        advice = advise_removing_ssh_key(inventory, holder="This owner probably also has")
        question = f"Remove the owner {leaver}?"
        terminal.confirm(question, *advice, *losses, warnings=warnings, is_given=yes, no="nothing was changed")
        if losses and yes and not cut_off:
            raise CommandError(
                "nothing was changed, because that may cut members off; if you want that, pass --cut-off"
            )
        signed = signing.sign(yes=yes)

        with noting("The removed key may still be an owner. Run the same command again."):
            signing.deliver(session, signed)
            session.require(nodes, consequence="stopped")
            nodes = drop_from_nodes(session, nodes, leaver.key)

    project.edit(drop_leaver)
    terminal.show(f"{leaver} is no longer an owner of {abbreviate_list(list(nodes))}. Remove their ssh access too.")
    terminal.show(*recommend_new_key(new_inventory, new_inventory.guest_nets, holder="The removed owner"))
    _report_remaining_work(
        nodes, new_inventory, format_removal_arguments(leaver.key), command=f"remove {leaver.fingerprint}"
    )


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


def _describe_lapsing_approvals(
    signing: Signing, lapsing: Sequence[Certificate], leavers_statements: Statements
) -> Iterator[str]:
    """Yield the lines about the certificates and tokens that stop working when an owner, the leaver, is removed.

    `lapsing` are the leaver's certificates that we don't sign again, because no login confirms their keys.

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


def _describe_unchangeable_members(
    nodes: Mapping[str, Running], leaver: OwnerEntry, inventory: Inventory
) -> Iterator[str]:
    """Yield the warnings about the members that we haven't logged in to, and whose owners we therefore can't change.

    They keep trusting the `leaver`, the owner who is being removed. A member whose certificate the leaver has signed
    may also lose its tunnels, because the other nodes stop accepting that certificate.
    """
    missed = _list_unchangeable(nodes, inventory)
    if missed:
        yield f"These members cannot be updated, and keep obeying the removed key if they have it: {', '.join(missed)}"

    # Members that a token has admitted are left to `_describe_lapsing_approvals`, which warns about the tokens.
    members = census.list_others(nodes.values(), known=nodes)
    at_risk = [str(member.name) for member in members if member.signer == leaver.key and not member.token]
    if at_risk:
        yield f"These use that owner's certificate, and are cut off unless they switch to yours: {', '.join(at_risk)}"
        yield f"Once you have approved one, that takes: sudo wesher set {format_removal_arguments(leaver.key)}"


# --- owners replace


def replace_owners(project: Project, words: Sequence[str], *, yes: bool) -> None:
    """Make a new key the only owner of the nodes in `words`, or of all that have a login, and lock out the others.
    Raises CommandError if the user declines, or if one of those nodes can't be changed."""
    # This comes even before the question of trust, because after a theft the command runs on a new computer.
    holder = "Before you go on: a stolen computer with an owner key usually also has"
    terminal.say(*advise_removing_ssh_key(project.read().inventory, holder))

    inventory = project.read_trusted().inventory
    net = require_net(inventory)
    chosen = select_logins(inventory, words)

    with project.open_session() as session:
        excluded = inventory.nodes.keys() - chosen.keys()
        # A thief may be waiting on an `excluded` node, so don't connect to or through its host.
        excluded_hosts = list_distrusted(inventory, project.key.read_record(net), excluded)
        session.avoid(excluded_hosts)
        session.log_in(chosen)
        # `log_in` has skipped the logins that may lead to or through an `excluded` node. Let the user allow them.
        session.ask_for_left_out(chosen)
        nodes = _check_replaceable(project, session, chosen)
        _confirm_replacement(nodes, inventory, yes=yes)

        # Add the new owner next to the old ones, sign everything again with its key, and only then drop the old ones.
        new_key = project.key.successor  # it lives at FILE.new until `_save_replacement` moves it into place
        new_owner = _create_new_owner_key(new_key)
        former_statements = Statements(pool_statements(nodes.values(), inventory.owner_keys, net))
        with (
            noting(_describe_emergency_command(new_owner)),
            noting("The old key may still be an owner. Run the same command again."),
        ):
            add_as_first_owner(session, nodes, new_owner.key)
            new_inventory = replace(inventory, owners=[new_owner])
            signing = Signing.open(new_key, new_inventory, stepwise.survey_all(session, nodes))
            sign_anew(signing, old_key=project.key, former_statements=former_statements)
            signing.deliver(session, signing.sign(yes=yes))

            wanted_owners = dict.fromkeys(nodes, (new_owner.key,))
            nodes_afterwards = hand_over(session, wanted_owners)  # this drops the old owners
            stepwise.check_closed(nodes_afterwards)  # no node may admit everyone who has the cluster key

        _save_replacement(project, new_key, new_owner, locked_out=inventory.nodes.keys() - nodes.keys())
        terminal.show(
            f"The new key {project.key.path} is now the only owner of {abbreviate_list(list(nodes))}. Back it up.",
            "A machine that you have locked out keeps its access if it is also a guest; see: wesher-owner access",
            "Any other node still trusts the old key. To bring one back, run this there, and then `wesher-owner add`:",
            f"    sudo wesher set --force owner={describe_value((new_owner.key,))}",
        )

        # This computer's backups of the hubs' guest-keys only open with the old owner key, so fetch the keys again.
        inventory = project.trust_file.read()  # the trusted copy, which `_save_replacement` has just updated
        hub_facts, _ = session.try_each(read_roots_facts, [name for name in inventory.guest_nets if name in nodes])
        GuestKeys(session, KeyCopies.find(project.key, inventory)).keep_copies(inventory, hub_facts)
        terminal.show(*recommend_new_key(inventory, inventory.guest_nets, holder="Whoever has the old owner key"))

        # Last, check that the nodes see each other as approved by the new owner.
        stepwise.require_contact(session, nodes, [new_owner.key])


def _confirm_replacement(nodes: Mapping[str, Running], inventory: Inventory, *, yes: bool) -> None:
    """Ask whether to keep only these nodes, and lock out the others. Raises CommandError if the user declines."""
    lines = [f"A new key will become the only owner of: {', '.join(nodes)}", "All tokens will stop working."]
    locked_out = _list_unchangeable(nodes, inventory)
    if locked_out:
        lines.append(f"These nodes will be locked out until you add them again: {', '.join(locked_out)}")

    warnings = []
    lost_contact = census.find_gap(nodes)  # such as "web1 cannot see db1"
    if lost_contact:
        warnings.append(f"{lost_contact}. Either they have lost contact, or they belong to different meshes.")
    warnings += _list_unsigned_warnings(nodes)
    terminal.confirm("Replace the owner?", *lines, warnings=warnings, is_given=yes, no="nothing was changed")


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
        stepwise.check_closed(nodes)  # no node may admit everyone who has the cluster key
    except CommandError as error:
        reason = "replace cannot continue; the reason follows. If an attacker is interfering, a new key locks them out."
        if terminal.has_terminal() and terminal.ask("Create a new key anyway?", reason):
            new_owner = _create_new_owner_key(project.key.successor)
            error.add_note(_describe_emergency_command(new_owner))
        raise
    return nodes


def _create_new_owner_key(key: OwnerKey) -> OwnerEntry:
    """Create the new owner key, and return its public half. If it exists already, raise CommandError unless the user
    vouches for it."""
    if key.exists:
        created = time.strftime("%Y-%m-%d %H:%M", time.localtime(os.stat(f"{key.path}.pub").st_mtime))
        terminal.confirm(
            "Did you create this key, and has no one else had access to it?",
            "A new key already exists. An interrupted run may have left it, or an attacker may have planted it.",
            f"{key.path}, {key.read_public().fingerprint}, from {created}",
            option="",  # no option, not even --yes, answers this question in advance
            no=f"remove {key.path}*, and try again",
        )
    elif os.path.lexists(f"{key.path}.signed"):  # a new key starts with an empty record
        os.unlink(f"{key.path}.signed")
    return key.create_if_missing()


def _describe_emergency_command(new_owner: OwnerEntry) -> str:
    """Return the command that locks out a thief who has the old key, in case they keep the replacement from
    finishing."""
    return (
        "If an attacker is interfering, first lock them out. That interrupts the tunnels, and makes the nodes forget "
        "every revocation, so name only the nodes to keep when you repeat this command:\n"
        f"    wesher-owner run '*' set --force owner={describe_value((new_owner.key,))}"
    )
