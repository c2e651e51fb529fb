"""Survey the mesh, and write the page."""

from __future__ import annotations

import sys
from base64 import b64encode
from collections.abc import Collection, Iterator
from datetime import UTC, datetime
from hashlib import sha256
from pathlib import Path

from wesher.common.output.messages import CommandError
from wesher.common.output.secret import make_output_private
from wesher.common.policy.ports import ALL_TRAFFIC
from wesher.common.wording.text import abbreviate_list, shorten
from wesher.owner.commands.status import Survey, take_survey
from wesher.owner.invocation import adapt_commands
from wesher.owner.local.project import Project
from wesher.owner.views.report.devices import Device, Level, Mesh, PathKind, group_by
from wesher.owner.views.report.findings import judge
from wesher.owner.views.report.layout import draw_map
from wesher.owner.views.report.limits import Limits
from wesher.owner.views.report.matrix import Matrix
from wesher.version import VERSION


def report(project: Project) -> None:
    """Survey the mesh, and write the page to standard output.

    Raises CommandError if that is a terminal, or if the survey can't be taken, but not for a problem that the page can
    show.
    """
    if sys.stdout.isatty():
        raise CommandError("the report is an HTML page; to save it, run: wesher-owner report >~/mesh.html")
    make_output_private()  # it maps the mesh, and what is open there
    limits = Limits()
    survey = take_survey(project, restrict=limits.restrict)
    sys.stdout.writelines(render(survey, limits.exceeded))
    sys.stdout.flush()


def render(survey: Survey, cut_short: Collection[str] = ()) -> Iterator[str]:
    """Yield the page in pieces. It is all ASCII, so it doesn't depend on the locale.

    `cut_short` are the nodes whose facts have exceeded the limits of limits.py.
    """
    import jinja2  # noqa: PLC0415 - would slow down every other command

    mesh = Mesh(survey)
    findings = judge(mesh, cut_short)

    templates = jinja2.Environment(
        loader=jinja2.FileSystemLoader(Path(__file__).parent),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        finalize=lambda value: adapt_commands(value) if type(value) is str else value,  # Markup is left alone
    )
    templates.filters |= {"abbreviate": abbreviate_list, "shorten": shorten, "by_path": _group_by_path}

    mesh_map = draw_map(mesh)
    style = templates.get_template("page.css").render(cards=mesh_map.cards)
    pieces = templates.get_template("page.html").generate(
        mesh=mesh,
        findings=findings,
        map=mesh_map,
        matrix=Matrix(mesh),
        style=style,
        style_hash=b64encode(sha256(style.encode()).digest()).decode(),
        time=f"{datetime.now(UTC):%Y-%m-%d %H:%M} UTC",
        Level=Level,
        PathKind=PathKind,
        ALL_TRAFFIC=ALL_TRAFFIC,
        VERSION=VERSION,
    )
    return (piece.encode("ascii", "xmlcharrefreplace").decode() for piece in pieces)


def _group_by_path(node: Device) -> object:
    """Return each distinct path of the node, with the nodes that it reaches that way. The worst comes first."""
    peers_by_path = group_by(node.paths, lambda peer: node.paths[peer])
    return sorted(peers_by_path.items(), reverse=True)
