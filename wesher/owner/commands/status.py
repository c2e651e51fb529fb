"""`status`: one view of the fleet."""

from __future__ import annotations

from collections.abc import Sequence

from wesher.common.output.messages import ProblemFound
from wesher.owner import terminal
from wesher.owner.local.project import Project, Selection
from wesher.owner.survey.survey import survey_health
from wesher.owner.views import status as view
from wesher.owner.views.guests import list_guest_reports, list_missing_copies


def show_status(project: Project, words: Sequence[str], waived: Sequence[str], *, as_json: bool) -> None:
    """Show the state of the nodes that the `words` select. `waived` are the values of --allow-drift.

    Raises ProblemFound if a node or a hub's endpoint is unhealthy, if a node differs from the file, or if a guest is
    listed as revoked.
    """
    file = project.read_trusted()
    selection = Selection.parse(file.inventory, words, waived)
    fleet = survey_health(project, file, selection)

    # Mark a node as merely "affected" if other nodes cause all its problems. Then add the members without a login, and
    # note on each hub whether its guests are cut off.
    reports = [view.blame_causes(fleet, report) for report in view.report_nodes(fleet)]
    reports = [view.add_guest_problems(fleet, report) for report in (*reports, *view.report_members(fleet))]
    guests = list_guest_reports(fleet, selection.patterns)

    if as_json:
        terminal.show_json(view.status_to_json(fleet, reports, guests))
    else:
        terminal.show(*view.describe_status(fleet, reports, guests))
        view.show_problems(fleet, reports)
        for warning in list_missing_copies(fleet):
            terminal.warn(warning)

    has_problem = any(report.problems for report in reports) or fleet.has_dead_endpoint
    has_drift = any(report.login and report.drift for report in reports)
    has_failing_member = any(state.is_failure for state in fleet.members)
    has_revoked_guest = any(guest.file == "revoked" for guest in guests)  # `file` says how it compares with the file
    if has_problem or has_drift or has_failing_member or has_revoked_guest:
        raise ProblemFound
