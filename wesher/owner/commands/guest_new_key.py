"""`guest new-key`: replace the key by which the guests' devices know their hub, and retire the old one for good.

A hub is also called a *serving node*. To *retire* a key is to have this computer and the nodes record it as revoked, so
that an old version of the mesh file can't bring it back.

The key is made on this computer, so the node may be down or revoked. It is saved before anything else changes, so
`apply` can finish a run that was interrupted.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping, Sequence
from functools import partial

from wesher.common.admission.encoding import encode_key
from wesher.common.mesh_file.inventory import Inventory, suggest
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Done, Facts, RetireGuests
from wesher.common.wording.text import abbreviate_list
from wesher.owner import terminal
from wesher.owner.changes.plan import Scope
from wesher.owner.local.editor import Editor
from wesher.owner.local.key_copies import KeyCopies, derive_public_key
from wesher.owner.local.project import Project, list_logins
from wesher.owner.remote.session import uninterrupted
from wesher.owner.rollout.rollout import Rollout, select_affected
from wesher.owner.rollout.signing import check_is_owner, require_net
from wesher.owner.terminal import noting
from wesher.owner.views.plan import NEW_CONFIG_HINT


def replace_key(project: Project, word: str, cut_off: Sequence[str], *, yes: bool) -> None:
    """Give a serving node a new guest-key, in the file and, if it answers, on the node.

    `word` is the node's name as the user typed it. `cut_off` has the values of --cut-off: the guests and addresses from
    which the user is prepared to lose their own ssh logins.

    Raises CommandError if the user isn't an owner or declines, or if the node has a login but doesn't take the key.
    """
    before = project.read_trusted()
    node = _find_serving_node(before.inventory, word)
    check_is_owner(project.key, before.inventory)
    copies = KeyCopies(project.key, require_net(before.inventory))  # this computer's backups of the guest-keys

    new_key = secrets.token_bytes(32)
    public_key = derive_public_key(new_key)
    edit = partial(Editor.set_value, name=node, key="guest-key", value=encode_key(public_key))
    file = project.read_trusted(edit)  # the edit is only made in memory so far
    guests = list(file.inventory.list_guests_of(node))
    devices = abbreviate_list(guests, 50)  # the guests' names as text, for the messages

    with project.open_session() as session:
        # Plan the change for this hub alone. If it fails, don't fall back to taking access away.
        scope = Scope(cut_off=cut_off, edited_guests=guests, new_keys=[public_key], may_fall_back=False)
        only_this_hub = select_affected(file.inventory, lambda name: name == node)
        rollout = Rollout.prepare(project, session, file, only_this_hub, scope)
        rollout.keys.hold(new_key)  # for the rollout to send to the hub
        if (change := rollout.plan.changes.get(node)) and change.lockouts:  # the new key would cut off our own guest
            raise CommandError("nothing was changed; if you have another way in, pass that --cut-off to this command")
        has_hub_answered = change is not None and change.changes_hub  # a hub only gets a change if it has answered

        old_keys = _list_old_keys(before.inventory, node, rollout.facts)
        if old_keys:
            terminal.say(f"The old key of {node} is retired for good, so no checkout can bring it back.")
        else:
            terminal.warn(f"no old key of {node} is known, so none is retired")
        if devices:
            terminal.say(f"These devices cannot connect to {node} until they have been edited: {devices}")

        # Ask the user. There is only a plan to show if the hub has answered.
        opened_nodes = []  # those whose filtering the plan turns off
        if has_hub_answered:
            opened_nodes = rollout.confirm(may_open=(), yes=yes)
        else:
            terminal.confirm(f"Replace the guest-key of {node}?", is_given=yes, no="nothing was changed")

        # Save the new key first, so that `apply` can finish the rest if we are interrupted.
        with noting("Nothing was changed."):
            copies.save(new_key)
        with uninterrupted():
            project.key.add_to_record(copies.net, [f"revoked-guest {encode_key(key)}" for key in old_keys])
            project.edit(edit)

        with noting(f"The new key is in {project.path}. To finish, run: wesher-owner apply"):
            if old_keys:
                _retire(rollout, copies, old_keys)
            if has_hub_answered:
                rollout.carry_out(opened_nodes)
                rollout.require_match()
            elif node in list_logins(file.inventory):
                raise CommandError(f"{node} still has the old key, because it did not answer")

    if has_hub_answered:
        terminal.show(f"{node} has a new guest-key.")
    else:
        terminal.show(f"{node} gets its new guest-key once you have added it again, and run: wesher-owner apply")
    if devices:
        terminal.show(f"The configuration on {devices} then needs the new PublicKey; {NEW_CONFIG_HINT}")


def _find_serving_node(inventory: Inventory, word: str) -> str:
    """Return the name of the hub that the user means by `word`, as the file spells it. Raises CommandError if none."""
    for name in inventory.guest_nets:
        if name.lower() == word.lower():
            return name
    raise CommandError(f"{word} is not a node with a guest-net{suggest(word, inventory.guest_nets)}")


def _list_old_keys(inventory: Inventory, node: str, facts: Mapping[str, Facts]) -> list[bytes]:
    """Return the public keys to retire: the node's guest-key in the file, and the key that the node says it uses.

    The node could lie to get somebody else's key retired, so its word is ignored if the file gives that key to any hub
    or guest.
    """
    keys = []
    file_key = inventory.guest_nets[node].key
    if file_key:
        keys.append(file_key)

    interface = facts[node].guest_interface if node in facts else None
    keys_in_file = inventory.serving_keys.union(inventory.guests_by_key)
    if interface is not None and interface.public_key not in keys_in_file:
        keys.append(interface.public_key)
    return keys


def _retire(rollout: Rollout, copies: KeyCopies, old_keys: Sequence[bytes]) -> None:
    """Discard our copies of the old keys, and have the nodes record them as retired. The user's next `apply` passes
    that on to any node that fails now."""
    for old_key in old_keys:
        copies.discard(old_key)

    request = RetireGuests(keys=tuple(old_keys))
    nodes = [name for name, facts in rollout.facts.items() if not facts.is_container]  # containers keep no such record
    recorded, failures = rollout.session.try_each(lambda host: host.ask(request, Done), nodes)
    for name, error in failures.items():
        terminal.quote(name, error.lines)

    # Go by the file's logins, because `rollout.facts` lacks the nodes that haven't answered.
    missed = []
    for name, login in list_logins(rollout.plan.file.inventory).items():
        is_container = bool(login.wrapper)  # a command such as `docker exec`
        if not is_container and name not in recorded:
            missed.append(name)
    if missed:
        terminal.warn(f"{abbreviate_list(missed)} will only learn that the old key is retired from your next apply")
