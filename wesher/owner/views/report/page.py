"""Fill in the page's template."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Collection, Iterator
from datetime import UTC, datetime
from functools import cache
from hashlib import sha256
from operator import attrgetter
from pathlib import Path

from wesher.common.config.ports import ALL_TRAFFIC
from wesher.common.wording.text import abbreviate_list, shorten
from wesher.owner.fleet.endpoints import Result
from wesher.owner.fleet.fleet import Fleet
from wesher.owner.fleet.names import list_names_in_use
from wesher.owner.invocation import adapt_commands
from wesher.owner.views.report.devices import Condition, Device, Mesh, PathKind, group_by
from wesher.owner.views.report.findings import CONDITIONS, judge
from wesher.owner.views.report.layout import draw_map
from wesher.owner.views.report.matrix import Matrix
from wesher.owner.views.report.usage import Usage, list_unrecorded, list_usage
from wesher.version import VERSION


def render(fleet: Fleet, cut_short: Collection[str] = ()) -> Iterator[str]:
    """Yield the page in pieces. It is all ASCII, so it doesn't depend on the locale.

    `cut_short` are the nodes that have reported more than limits.py lets one node put on the page.
    """
    import jinja2  # noqa: PLC0415 - would slow down every other command

    mesh = Mesh(fleet)
    findings = judge(mesh, cut_short)

    templates = jinja2.Environment(
        loader=jinja2.FileSystemLoader(Path(__file__).parent),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        # Add the user's --file and --key to the commands that the page suggests. Markup, a subclass, is left alone.
        finalize=lambda value: adapt_commands(value) if type(value) is str else value,
    )
    templates.filters |= {
        "abbreviate": abbreviate_list,
        "shorten": shorten,
        "by_path": _group_by_path,
        "count_devices": lambda groups: sum(len(group.devices) for group in groups),
    }
    templates.globals["cache"] = cache

    mesh_map = draw_map(mesh)
    style = templates.get_template("page.css").render(cards=mesh_map.cards)
    pieces = templates.get_template("page.html").generate(
        mesh=mesh,
        findings=findings,
        map=mesh_map,
        matrix=Matrix(mesh),
        names_in_use=sorted(list_names_in_use(fleet.facts), key=lambda used: -len(used.nodes)),
        usage=list_usage(mesh),
        unrecorded=list(list_unrecorded(mesh)),
        Usage=Usage,
        style=style,
        style_hash=b64encode(sha256(style.encode()).digest()).decode(),
        time=f"{datetime.fromtimestamp(fleet.now, UTC):%Y-%m-%d %H:%M} UTC",
        Condition=Condition,
        CONDITIONS=CONDITIONS,
        Result=Result,
        PathKind=PathKind,
        ALL_TRAFFIC=ALL_TRAFFIC,
        VERSION=VERSION,
    )
    return (piece.encode("ascii", "xmlcharrefreplace").decode() for piece in pieces)


def _group_by_path(node: Device) -> object:
    """Return each distinct path of the node, with the nodes that it reaches that way. The worst comes first."""
    peers_by_path = group_by(sorted(node.paths, key=attrgetter("number")), node.paths.__getitem__)
    return sorted(peers_by_path.items(), reverse=True)
