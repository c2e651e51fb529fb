"""`revoke` and `remove`, which both lock nodes, tokens and guests out of the mesh for good.

`revoke` is for stolen devices, and stays away from them. `remove` is for devices that are merely retired, so it also
stops wesher on them, and cleans up the mesh file and the other nodes' settings.

`words` are the user's arguments: names, keys, tokens' patterns and groups. `cut_off` has the values of --cut-off, which
name the devices that may be locked out even though the command's own logins come from them. `Targets` sorts the words
into `node_words`, which may stand for nodes or tokens, and `guests`. A `Departure` runs `wesher leave` on the nodes
that `remove` retires.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

from wesher.common.config.guests import GUEST_NAME
from wesher.common.mesh_file.inventory import Inventory, matches
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.output.messages import CommandError
from wesher.common.wording.text import Name, abbreviate_list
from wesher.owner import terminal
from wesher.owner.local.editor import Editor
from wesher.owner.local.project import Project, list_logins
from wesher.owner.local.trust import Difference, list_regrouped
from wesher.owner.remote.session import Session
from wesher.owner.rollout.consent import Consent
from wesher.owner.rollout.guest_keys import recommend_new_key
from wesher.owner.rollout.guest_revocation import GuestRevocation
from wesher.owner.rollout.leaving import Departure, have_mesh_forget
from wesher.owner.rollout.outage import read_gateways, warn_of_lost_subnets
from wesher.owner.rollout.revocation import Revocation
from wesher.owner.rollout.rollout import Rollout
from wesher.owner.rollout.targets import Targets
from wesher.owner.views.ssh_keys import advise_removing_ssh_key

_TIDY_UP_HINT: Final = "To take the revoked guests out of the nodes' settings, run: wesher-owner apply"


def revoke(project: Project, words: Sequence[str], cut_off: Sequence[str], *, yes: bool) -> None:
    """Lock devices out for good, without logging in to them.

    Raises CommandError if a word stands for nothing, the user declines, or a device may still have access afterwards.
    """
    # Go by the copy of the inventory that the user has last trusted, so that a broken or hostile mesh file can't hold
    # up a revocation. If that copy has owners, only the groups come from the file, provided that it can be read.
    trusted = project.trust_file.read()
    inventory = trusted if trusted.owners else project.read_trusted().inventory
    with suppress(CommandError, OSError):
        present_groups = project.read(check_assertions=False).inventory.groups
        inventory = replace(inventory, groups={**inventory.groups, **present_groups})
    targets = Targets.parse(words, inventory, trusted)

    # Have the user confirm a changed group before any login, because its members are the hosts that we must avoid.
    if changed_groups := _list_changed_groups(words, inventory, trusted):
        Consent(yes=yes, regrouped=changed_groups).require("Lock out the present ones, and only those?")

    with project.open_session() as session:
        revocation = Revocation(project, session, inventory, targets, cut_off)
        revocation.prepare(is_stolen=True)
        if _has_personal_device(revocation):
            holder = "An administrator's device may also have an owner key (see `owners replace`), and"
            terminal.say(*advise_removing_ssh_key(inventory, holder))
        revocation.confirm(Consent(yes=yes))
        revocation.cut_off_guests()
        revocation.sign()
        revocation.deliver()

        # Delete each revoked node's login, both from the file and from the trusted copy. Its settings stay in the file.
        for name in revocation.revoked_nodes:
            with suppress(CommandError, OSError):  # the next command that reads the file says what is wrong with it
                project.edit(partial(Editor.drop_login, name=name))
            project.forget_login(name)

            guests = project.trust_file.read().list_guests_of(name)
            if switching := [guest for guest, entry in guests.items() if len(entry.tunnels) > 1]:
                terminal.show(
                    f"These guests must switch to their other tunnel, since {name} can read what they send to it: "
                    f"{abbreviate_list(switching)}"
                )
            if stranded := [guest for guest in guests if guest not in switching]:
                terminal.show(
                    f"The guests of {name} stay in the file, but reach no other node until you rebuild it: "
                    f"{abbreviate_list(stranded)}. Switch their tunnels off, since {name} can read what they send to "
                    "it."
                )

        # A revoked hub still has its guest-key, so advise the user to replace that.
        terminal.show(*recommend_new_key(inventory, revocation.revoked_nodes, holder="Whoever had root there"))

        revocation.require_complete()
        if revocation.guest_revocation.guests:
            are_forgotten = _forget_revoked_guests(project, session, revocation.guest_revocation, cut_off)
            if not are_forgotten:
                terminal.show(_TIDY_UP_HINT)
            with suppress(CommandError, OSError):  # the file is missing or unreadable
                for name in sorted(filter(GUEST_NAME.fullmatch, revocation.guest_revocation.list_names())):
                    project.point_out_mentions(name)


def _has_personal_device(revocation: Revocation) -> bool:
    """Return whether somebody's own computer may be among the targets: a guest, or a node that ssh doesn't lead to."""
    servers = {name for name, login in revocation.inventory.logins.items() if not login.is_personal}
    other_nodes = [word for word in revocation.node_words if word not in servers and not word.endswith("*")]
    return bool(other_nodes or revocation.guest_revocation.guests)


def _forget_revoked_guests(
    project: Project, session: Session, revoked: GuestRevocation, cut_off: Sequence[str]
) -> bool:
    """Delete guests that `revoke` has locked out from the nodes' settings too, and return whether that has worked.

    This is done by applying the mesh file to the nodes that still list the guests. But the user has only agreed to the
    revocation, and the file may be hostile, so we change nothing if applying it would do more than delete the guests.
    """
    admitting_nodes = revoked.list_admitting_nodes()
    if not admitting_nodes:
        return True

    try:
        file = project.read_trusted()
        # The revocation has edited the file already. With no further edit, the rollout only covers the outdated nodes.
        rollout = Rollout.prepare_edit(project, session, old=file, new=file, cut_off=cut_off, outdated=admitting_nodes)
        if rollout.plan.obstacles or not rollout.plan.only_forgets(revoked.list_names()):
            return False
        rollout.carry_out(opened=())  # no node may have its filtering turned off
    except (CommandError, OSError) as error:
        terminal.warn(f"the revocation is complete, but {error}")
        return False

    rollout.show_members(on_stderr=False)
    return not rollout.plan.containers  # a rollout can't change a node that runs in containers


def remove(project: Project, words: Sequence[str], cut_off: Sequence[str], *, yes: bool) -> None:
    """Revoke devices, stop wesher on those that are nodes, and take them out of the file.

    Raises CommandError if the user declines, a device may still have access afterwards, or a later step fails.
    """
    file = project.read_trusted()
    inventory = file.inventory
    trusted = project.trust_file.read()
    targets = Targets.parse(words, inventory, trusted)

    removed_nodes = set(targets.node_words)
    guests_of_removed_hubs = [name for name, entry in inventory.guests.items() if removed_nodes.issuperset(entry.hubs)]
    if guests_of_removed_hubs:
        targets = targets.with_guests(guests_of_removed_hubs)
        terminal.say(
            f"A node's guests go with it. To keep {abbreviate_list(guests_of_removed_hubs)}, first move them to "
            "another node, as described in docs/guides/phones.md#when-the-hub-is-gone in wesher's source."
        )
    guests = [name for name in inventory.guests if matches(targets.guests, name)]
    losing_a_tunnel = [name for name, tunnel in inventory.tunnels if tunnel.via in removed_nodes and name not in guests]
    if losing_a_tunnel:
        terminal.say(f"These guests keep only the tunnel to their other hub: {abbreviate_list(losing_a_tunnel)}")
    expected_file = _predict_file(project, targets.node_words, guests)

    note = f"This also updates {project.path}"
    if guests or losing_a_tunnel:
        note += ", and the settings of the nodes that admit these guests"
    consent = Consent(yes=yes, regrouped=_list_changed_groups(words, inventory, trusted), note=f"{note}.")

    with project.open_session() as session:
        departure = Departure.begin(session, inventory, targets.node_words)
        if not inventory.owners:
            _remove_without_owners(project, departure, targets.node_words, consent)
            return

        revocation = Revocation(project, session, inventory, targets, cut_off)
        revocation.prepare(is_stolen=False)
        revocation.confirm(consent)
        revocation.cut_off_guests()
        revocation.sign()

        # If our login to a removed node runs through the mesh, delivering the revocation would end it, so stop wesher
        # there first. The login then ends before the node can answer, and the `observers` tell us that it has left.
        # Without any, all our other logins depend on the removed nodes, and we must deliver while those still run.
        if observers := revocation.list_unaffected_nodes():
            departure.stop_without_answer(departure.list_reached_through_mesh(), observers)
        revocation.deliver()
        departure.stop_rest()

        for name in revocation.node_words:
            _drop_node(project, departure, name)
        try:
            if guests or losing_a_tunnel or revocation.guest_revocation.guests:
                _tidy_up_after_guests(revocation, file, expected_file, guests, yes=yes)
        finally:  # a device that may still have access matters more than an error in tidying up
            revocation.require_complete()
        departure.require_stopped()


def _remove_without_owners(project: Project, departure: Departure, names: Sequence[str], consent: Consent) -> None:
    """Remove nodes from a mesh that has no owners, and therefore no revocations.

    We run `wesher leave` on each node, which tells the other members. Where that doesn't happen, we run `wesher forget`
    for it on one of the nodes that stay.
    """
    session = departure.session
    other_logins = {name: login for name, login in list_logins(departure.inventory).items() if name not in names}

    def log_in_to_other_nodes() -> list[str]:
        session.log_in(other_logins, any_will_do=True)
        return [name for name in session.working if name in other_logins]

    # We haven't asked the nodes that stay, so this warning only goes by the gateways in the file.
    warn_of_lost_subnets(read_gateways(project), nodes={}, lost_nodes=names, inventory=departure.inventory)
    listed = abbreviate_list([Name(name) for name in names]) or "nothing"
    consent.require(f"Remove {listed} from the mesh?")

    # A login that runs through the mesh ends before `wesher leave` can answer, so other nodes have to see the node go.
    if through_mesh := departure.list_reached_through_mesh():
        departure.stop_without_answer(through_mesh, observers=log_in_to_other_nodes())
    departure.stop_rest()

    for name in names:
        if not departure.has_just_left(name):
            have_mesh_forget(session, log_in_to_other_nodes(), name)
        _drop_node(project, departure, name)
    departure.require_stopped()


def _list_changed_groups(words: Sequence[str], inventory: Inventory, trusted: Inventory) -> list[Difference]:
    """Return a row for each group among the `words` that stands for other devices than the user has reviewed."""
    groups = [word for word in words if word.startswith("@")]
    return list(list_regrouped(trusted, inventory, groups)) if groups else []


def _predict_file(project: Project, nodes: Collection[str], guests: Collection[str]) -> MeshFile | None:
    """Return the mesh file as it will be without these nodes and guests, so that we can tell later which changes the
    user has agreed to. Nothing is written. Return None if the edit fails, which must not hold up a revocation."""

    def drop_devices(editor: Editor) -> None:
        editor.drop_guests(guests)
        for name in nodes:
            editor.drop_node(name)
        editor.drop_from_groups(guests)

    try:
        return project.read_trusted(edit=drop_devices)
    except (CommandError, OSError):
        return None


def _drop_node(project: Project, departure: Departure, name: str) -> None:
    """Take a node out of the file, and say what is left to do there and on its host."""
    project.edit(partial(Editor.drop_node, name=name))
    project.point_out_mentions(name)
    terminal.show(f"{Name(name)} is removed; {departure.describe(name)}")


def _tidy_up_after_guests(
    revocation: Revocation, before: MeshFile, expected: MeshFile | None, guests: Collection[str], *, yes: bool
) -> None:
    """Take revoked guests out of the file's groups, and out of the settings of the nodes that admitted them.

    `before` is the mesh file from before this command, and `guests` are the revoked guests that it listed. The
    `revocation` may know of more, such as guests that an interrupted run has deleted from the file already.

    The user has already agreed to the changes between the files `before` and `expected`. We ask again if the nodes
    would change in other ways too, or if `expected` is None, which means that the new file couldn't be predicted.
    """
    project = revocation.project
    admitting_nodes = revocation.guest_revocation.list_admitting_nodes()

    # The revocation has some of its names from the nodes. Skip any that isn't a valid name for a guest, or that the
    # file has for a node, so that we only delete guests from the groups.
    found_names = {name for name in revocation.guest_revocation.list_names() if GUEST_NAME.fullmatch(name)}
    found_guests = {name for name in found_names if not before.inventory.find_node(name)}
    names = sorted({*guests, *found_guests})

    with terminal.noting(_TIDY_UP_HINT):
        # Until the hubs have confirmed the revocation, the guests stay in their groups, so that it can be repeated.
        if not revocation.guests_in_doubt:
            project.edit(partial(Editor.drop_from_groups, names=names))
            for name in names:
                project.point_out_mentions(name)

        after = project.read_trusted()
        rollout = Rollout.prepare_edit(
            project, revocation.session, old=before, new=after, cut_off=revocation.cut_off, outdated=admitting_nodes
        )
        is_agreed = expected is not None and rollout.plan.is_limited_to(before, expected)
        unfiltered_nodes = rollout.confirm(may_open=(), yes=yes, is_agreed=is_agreed)
        rollout.carry_out(unfiltered_nodes)
        rollout.show_members(on_stderr=False)
        rollout.require_match()

    if names:
        terminal.show(f"No node admits {abbreviate_list(names, 20)} any more. Delete any rules that are now unused.")
