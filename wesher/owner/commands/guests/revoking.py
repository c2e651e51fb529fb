"""The part of `revoke` and `remove` that concerns guests. It takes no signature, only the serving node."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

from wesher.common.mesh_file.inventory import Inventory, matches
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Facts
from wesher.common.wording.text import abbreviate_list
from wesher.owner import terminal
from wesher.owner.commands.guests.serving import retire
from wesher.owner.guests.changes import make_retirement, to_guest
from wesher.owner.guests.rights import ServedGuest, list_served
from wesher.owner.local.editor import Editor
from wesher.owner.local.project import Project
from wesher.owner.remote.session import Session


def find_guests(inventory: Inventory, facts: Mapping[str, Facts], patterns: Collection[str]) -> list[ServedGuest]:
    """The nodes also know those that were added by hand, or by a colleague whose commit we lack."""
    listed = (ServedGuest(one.via, to_guest(name, one)) for name, one in inventory.guests.items())
    found = (one for one in (*list_served(facts), *listed) if matches(patterns, one.guest.name.raw))
    return [*{(one.via, one.guest.public_key, one.guest.address): one for one in found}.values()]


def revoke_guests(
    project: Project, session: Session, inventory: Inventory, guests: Sequence[ServedGuest], *, yes: bool
) -> list[ServedGuest]:
    """Cut them off, and delete their sections. Return those whose serving nodes have not confirmed that. Raises
    CommandError if the user declines."""
    table = terminal.Table(("GUEST", "VIA", "ADDRESS"), [(one.name, via, one.address or "") for via, one in guests])
    terminal.confirm("Revoke these guests for good?", table, is_given=yes, no="nothing was changed")
    names, nodes = {one.name.raw for _, one in guests}, dict.fromkeys(one.via for one in guests)
    staying = {name: one for name, one in inventory.guests.items() if name not in names}
    requests = {node: make_retirement([one for via, one in guests if via == node]) for node in nodes}
    with terminal.noting("The guests may still have access. Run the same command again."):
        done = retire(session, replace(inventory, guests=staying), requests)
    with suppress(CommandError, OSError):  # the next command that reads the file says what is wrong with it
        project.edit(partial(Editor.drop_guests, names=names))
    for node in done:
        own = abbreviate_list([one.name for via, one in guests if via == node], 20)
        terminal.show(f"{node} has cut off {own}, along with any open connections.")
    return [one for one in guests if one.via not in done]


def require_cut_off(unconfirmed: Sequence[ServedGuest]) -> None:
    """Raises CommandError if there are any."""
    if unconfirmed:
        nodes = abbreviate_list([*dict.fromkeys(one.via for one in unconfirmed)])
        raise CommandError(
            f"{abbreviate_list([one.guest.name for one in unconfirmed])} may STILL have access, because {nodes} has "
            "not confirmed the revocation; run this now to close the nodes that have access rules, and again when "
            "that one answers: wesher-owner apply"
        )
