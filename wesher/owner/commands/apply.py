"""`apply`: give the nodes their settings and guests from the mesh file."""

from __future__ import annotations

from collections.abc import Sequence

from wesher.common.output.messages import ProblemFound
from wesher.owner import terminal
from wesher.owner.changes.plan import Scope
from wesher.owner.local.project import Project, Selection
from wesher.owner.rollout.rollout import Rollout
from wesher.owner.survey.confirmations import Confirmations
from wesher.owner.survey.endpoints import verify_endpoints
from wesher.owner.views.plan import conclude, plan_to_json


def apply_file(
    project: Project,
    words: Sequence[str],
    may_open: Sequence[str],
    cut_off: Sequence[str],
    waived: Sequence[str],
    *,
    yes: bool,
    as_json: bool,
) -> None:
    """Bring the nodes that the `words` select into line with the file.

    `may_open` has the values of --open, which are of two kinds: nodes that may be left with every port open, and nodes'
    former public addresses, which the exit nodes may stop filtering. `cut_off` and `waived` are the values of --cut-off
    and --allow-drift.

    Raises CommandError unless the nodes all match the file afterwards. Raises ProblemFound if guests have moved to
    another hub, and can't connect to it at their endpoint.
    """
    file = project.read_trusted()
    selection = Selection.parse(file.inventory, words, waived)

    with project.open_session() as session:
        rollout = None
        try:
            scope = Scope(cut_off=cut_off, released=may_open)  # `released` is for the addresses in --open
            rollout = Rollout.prepare(project, session, file, selection, scope)
            nodes_losing_their_rules = rollout.confirm(may_open, yes=yes)
            rollout.carry_out(nodes_losing_their_rules)
            rollout.keys.keep_copies(file.inventory, rollout.facts)  # back up the hubs' guest-keys on this computer
            Confirmations(project.key, file.inventory).settle(rollout.facts)

            rollout.show_members(on_stderr=as_json)
            rollout.require_match()
            conclude(rollout.plan, project.path)  # tell the user that the nodes match the file

            # A hub gets a guest-key when guests move to it.
            new_hubs = [name for name, change in rollout.plan.changes.items() if change.key]
            if not verify_endpoints(session, rollout.plan.file.inventory, new_hubs):
                raise ProblemFound
        finally:
            if as_json and rollout:  # even after an error
                terminal.show_json(plan_to_json(rollout.plan, session.failures, rollout.applied))
            elif as_json:
                terminal.show_json(plan_to_json(None, session.failures))
