"""`plan`: what `apply` would change."""

from __future__ import annotations

from collections.abc import Sequence

from wesher.common.output.messages import CommandError, ProblemFound
from wesher.owner import terminal
from wesher.owner.changes.plan import Scope
from wesher.owner.local.project import Project, Selection, list_logins
from wesher.owner.survey.requirements import require_all_listed
from wesher.owner.survey.review import make_plan
from wesher.owner.views.members import describe_members, require_in_force
from wesher.owner.views.plan import conclude, describe_plan, plan_to_json, warn_of_deviations


def show_plan(
    project: Project, words: Sequence[str], cut_off: Sequence[str], waived: Sequence[str], *, as_json: bool
) -> None:
    """Show what `apply` would change on the nodes that the `words` select.

    `cut_off` and `waived` are the values of --cut-off and --allow-drift. Raises ProblemFound if a node differs from the
    file, or CommandError if that is unknown.
    """
    file = project.read_trusted()
    selection = Selection.parse(file.inventory, words, waived)

    with project.open_session() as session:
        plan = None
        try:
            # Any node may know of a guest's revocation, or be inside a subnet.
            needs_all = file.inventory.guests or file.advertised_subnets
            session.log_in(list_logins(file.inventory) if needs_all else selection.logins)
            plan = make_plan(
                project, session, file, selection, selection.chosen, Scope(cut_off=cut_off), only_reads=True
            )
        finally:
            if as_json:  # even after an error
                terminal.show_json(plan_to_json(plan, session.failures))

        fleet = plan.fleet
        if as_json:
            terminal.say(*describe_members(fleet))
        else:
            terminal.show(*describe_plan(plan), *describe_members(fleet))

        # A *deviation* is a difference from the file that `apply` can't fix.
        reviewers = [name for name in selection.chosen if name in fleet.facts and name not in session.failures]
        deviating = warn_of_deviations(plan, {name: fleet.facts[name] for name in reviewers}, pending=plan.reviews)

        if plan.obstacles:
            raise CommandError(plan.obstacles[0].text)
        session.require(selection.logins, consequence="the plan is incomplete")
        if not words:  # the plan is for the whole mesh, so the file must not omit any node
            require_all_listed(fleet.running.values(), file.inventory)
        require_in_force(fleet.members)  # the members without a login must match the file too
        if plan.changes or deviating:
            raise ProblemFound
        conclude(plan, project.path)  # tells the user that the nodes match the file
