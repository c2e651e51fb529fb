"""`upgrade`: bring all nodes, or a few as canaries, to a release."""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping, Sequence

from wesher.common.mesh_file.inventory import Inventory, matches
from wesher.common.output.messages import CommandError
from wesher.common.wording.text import abbreviate_list
from wesher.owner import terminal
from wesher.owner.fleet import census
from wesher.owner.local.project import Project, list_logins, select_logins
from wesher.owner.remote.session import Session, read_running
from wesher.owner.rollout.gateway_upgrades import confirm_gateways
from wesher.owner.rollout.releases import Release, is_release_file
from wesher.owner.rollout.upgrades import Upgrade, UpgradeNeed, ask_for_needs


def upgrade(project: Project, words: Sequence[str], *, yes: bool) -> None:
    """Upgrade nodes to a release, and name the members that are left as they were.

    The `words` are the release's files, and the nodes to upgrade, which default to all that have a login. Raises
    CommandError if any of those fails. `yes` agrees to what the release changes behind the gateways.
    """
    file = project.read_trusted()
    inventory = file.inventory
    paths = [word for word in words if _is_path(word, inventory)]
    chosen = select_logins(inventory, [word for word in words if word not in paths])
    if not paths:
        raise CommandError("after the nodes, also name the files of a release, such as wesher-*.run")
    release = Release.read(project, paths, inventory.publisher)

    with project.open_session() as session:
        session.log_in(list_logins(inventory))  # to all, because the others test their tunnels to the chosen ones
        missed = [name for name in chosen if name in session.failures]
        if missed:
            terminal.warn(f"cannot log in as root to {abbreviate_list(missed)}, which will be left out")

        needs = ask_for_needs(session, release, chosen)
        skipped = [name for name in chosen if name in needs and needs[name].is_skipped]
        changing = [name for name in chosen if name in needs and name not in skipped and not needs[name].is_current]
        confirm_gateways(session, file, release.version, changing, skipped, yes=yes)
        Upgrade(session, release, needs).run(chosen)

        _report_not_upgraded(session, inventory, release.version, chosen, needs)
        session.require(chosen, "not all nodes were upgraded")


def _report_not_upgraded(
    session: Session, inventory: Inventory, version: str, chosen: Collection[str], needs: Mapping[str, UpgradeNeed]
) -> None:
    """Tell the user which nodes haven't been upgraded to `version`, and why: they can't upgrade themselves, have no
    login, or weren't among the `chosen` ones."""
    nodes, _ = session.try_each(read_running, session.working)
    if missing_from_file := census.list_unlisted(nodes.values(), inventory):
        terminal.warn(census.describe_unlisted(missing_from_file))

    skipped = [name for name, need in needs.items() if name in chosen and need.is_skipped]
    if skipped:
        terminal.show(f"These nodes have to be upgraded in another way: {', '.join(skipped)}")

    without_login = census.list_others(nodes.values(), known=session.hosts)
    outdated = [member.name for member in without_login if member.state != "left" and member.version != version]
    if outdated:
        terminal.show(f"These members have no login, so upgrade them on their hosts: {abbreviate_list(outdated, 20)}")

    up_to_date = [name for name, need in needs.items() if need.is_current]
    not_chosen = [name for name in session.hosts if name not in chosen and name not in up_to_date]
    if not_chosen:
        terminal.show(f"These nodes were not named, and stay as they are: {abbreviate_list(not_chosen, 20)}")


def _is_path(word: str, inventory: Inventory) -> bool:
    """Return whether a word stands for a file, and not for nodes. If it could be either, the nodes win."""
    if is_release_file(word) or "/" in word:
        return True
    is_for_nodes = word in inventory.groups or any(matches([word], name) for name in inventory.nodes)
    looks_like_file = word.endswith((".run", ".deb", ".rpm")) or os.path.lexists(word)
    return looks_like_file and not is_for_nodes
