"""`guest extend`: give a guest a later expiry in the mesh file, and apply that edit."""

from __future__ import annotations

from functools import partial

from wesher.common.config.expiry import is_extended, to_datetime
from wesher.common.host.deadlines import describe_deadline
from wesher.common.mesh_file.inventory import suggest
from wesher.common.output.messages import CommandError
from wesher.owner import terminal
from wesher.owner.local.editor import Editor
from wesher.owner.local.project import Project
from wesher.owner.rollout.rollout import Rollout


def extend_guest(project: Project, name: str, expires_at: int, *, is_file_only: bool, yes: bool) -> None:
    """Let a guest's access last until `expires_at`, even if it has expired. Its device needs no change.

    Raises CommandError if that would end its access sooner, if the user declines, or if a hub fails. Its other
    hub then has the new expiry all the same.
    """
    before = project.read_trusted()
    entry = before.inventory.guests.get(name)
    if entry is None:
        raise CommandError(f"the mesh file has no guest {name}{suggest(name, before.inventory.guests)}")
    if is_extended(expires_at, entry.expires_at):
        term = "does not expire" if entry.expires_at is None else f"lasts until {describe_deadline(entry.expires_at)}"
        raise CommandError(f"the access of {name} {term}; to end it sooner, set `expires` in {project.path}")

    edit = partial(Editor.set_value, name=name, key="expires", value=to_datetime(expires_at))
    after = project.read_trusted(edit)  # only in memory so far
    if expires_at == entry.expires_at:  # an interrupted run may still have to reach the hubs
        terminal.say(f"{project.path} already lets {name} in until {describe_deadline(expires_at)}.")
    else:
        terminal.say(f"The access of {name} will last until {describe_deadline(expires_at)}.")

    if is_file_only:
        terminal.confirm(f"Write that to {project.path}?", is_given=yes, no="nothing was changed")
        project.edit(edit)
        terminal.say("No node was changed, so that only holds once the file has been applied.")
        return

    with project.open_session() as session:
        rollout = Rollout.prepare_edit(project, session, before, after, outdated={hub: [name] for hub in entry.hubs})
        if all(hub in session.failures for hub in entry.hubs):
            session.require(entry.hubs, "nothing was changed")
        opened_nodes = rollout.confirm(may_open=(), yes=yes)

        # The file comes first, so that `apply` finishes an interrupted run instead of undoing it.
        project.edit(edit)
        with terminal.noting(f"The new expiry is in {project.path}. To finish, run: wesher-owner apply"):
            rollout.carry_out(opened_nodes)
            rollout.require_match()
