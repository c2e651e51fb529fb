"""`report`: an HTML page with the mesh's problems, its paths, and who can reach what."""

from __future__ import annotations

import sys

from wesher.common.output.messages import CommandError
from wesher.common.output.secret import make_output_private
from wesher.owner.local.project import Project, Selection
from wesher.owner.survey.records import add_rule_uses
from wesher.owner.survey.survey import survey_health
from wesher.owner.views.report.limits import Limits
from wesher.owner.views.report.page import render


def write_report(project: Project) -> None:
    """Survey the mesh, and write the page to standard output.

    Raises CommandError if that is a terminal, or if the survey can't be taken, but not for a problem that the page can
    show.
    """
    if sys.stdout.isatty():
        raise CommandError("the report is an HTML page; to save it, run: wesher-owner report >~/mesh.html")

    make_output_private()  # it maps the mesh, and what is open there
    file = project.read_trusted()
    all_nodes = Selection.parse(file.inventory, ())
    # `restrict` caps what a hostile node can put on the page, and records the nodes that it has cut in `exceeded`.
    limits = Limits()
    fleet = survey_health(project, file, all_nodes, restrict=limits.restrict, add_more=add_rule_uses)
    sys.stdout.writelines(render(fleet, cut_short=limits.exceeded))
    sys.stdout.flush()
