"""What needs attention. Each cause is one finding, however many nodes complain about it."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import Final, NamedTuple

from wesher.common.wording.text import abbreviate_list, replace_unprintable, shorten
from wesher.owner import terminal
from wesher.owner.commands.effects import WIDE_OPEN
from wesher.owner.commands.guests.endpoints import Result, name_guests
from wesher.owner.commands.members import Silence
from wesher.owner.commands.status import NodeReport, find_deviations
from wesher.owner.guests.overview import list_guest_reports
from wesher.owner.report.devices import MAX_NAME_CHARS, Device, Level, Mesh, PathKind, group_by, show_name

_MAX_NOTE_CHARS: Final = 1000
_MAX_QUOTES: Final = 2  # of one node among the findings; its details have the others

_LOST: Final = "down: no other node sees it alive"


class Finding(NamedTuple):
    """If it `is_quoted`, the text is the choice of these nodes."""

    level: Level
    text: str
    nodes: Sequence[Device]
    is_quoted: bool = False


def judge(mesh: Mesh, cut_short: Collection[str]) -> list[Finding]:
    """Return the findings, with the worst first, and give each node its level and notes."""
    survey = mesh.survey
    found = [*_judge_endpoints(mesh), *_find_broken_tunnels(mesh)]
    left = {one.member.name.raw for one in survey.members.findings if not one.member.is_expected}
    left -= survey.endpoints.keys()  # guests depend on these
    down = {one.name for one in mesh.nodes.values() if one.is_down} - left
    for report in survey.reports:
        found += _judge_login(mesh, report, down)
    for check, report in zip(survey.members.findings, survey.others, strict=True):
        node = mesh.nodes[check.member.name.raw]
        if node.name in down:
            found.append(_report_down(mesh, node, _LOST))
        elif check.silence is Silence.NO_ANSWER:
            found.append(Finding(Level.WARNING, "online, but does not say which rules it has", [node]))
        found += [Finding(Level.WARNING, text, [node]) for text in report.problems if not node.is_down]
        found += _judge_settings(node, report)
    found += _find_stray_guests(mesh)
    text = "lists more members, guests or subnets than this page takes from one node; see: wesher-owner status"
    found += [Finding(Level.WARNING, text, [mesh.nodes[name]]) for name in sorted(cut_short)]
    for finding in reversed(found):
        _mark(finding)
    if waiting := sorted({show_name(one.name.raw) for node in mesh.running.values() for one in node.applicants}):
        found.append(Finding(Level.NOTE, f"waiting for approval: {abbreviate_list(waiting)}", []))
    groups = group_by(found, lambda one: one._replace(nodes=()))
    merged = (key._replace(nodes=[node for one in own for node in one.nodes]) for key, own in groups.items())
    return sorted(merged, key=lambda one: -one.level)


def _mark(finding: Finding) -> None:
    for node in finding.nodes:
        if not finding.is_quoted:
            node.notes.insert(0, finding.text)
        if finding.level > max(node.level, Level.NOTE):
            node.level, node.state = finding.level, "down" if finding.level is Level.DOWN else "needs attention"


def _report_down(mesh: Mesh, node: Device, text: str) -> Finding:
    if node.name in mesh.survey.endpoints:
        text += f", which cuts off {name_guests(mesh.inventory, node.name)}"
    return Finding(Level.DOWN, text, [node])


def _report_silent(mesh: Mesh, node: Device) -> Finding:
    text = "no answer over ssh, so its health is unknown"
    if node.name in mesh.survey.endpoints:
        text += f"; if it is down, that cuts off {name_guests(mesh.inventory, node.name)}"
    return Finding(Level.WARNING, text, [node])


def _judge_endpoints(mesh: Mesh) -> Iterator[Finding]:
    """Yield what the handshakes have found. A node that is down or silent has a finding that covers its guests."""
    silent = {report.name for report in mesh.survey.reports} - mesh.survey.health.keys()
    for name, check in mesh.survey.endpoints.items():
        node = mesh.nodes.get(name)
        if node is None:
            yield Finding(Level.DOWN, check.text, [])
            continue
        if node.is_down or name in silent or check.result is Result.ANSWERS:
            continue
        node.notes += [f"The test said: {_clean(text)}" for text in check.remarks[: terminal.MAX_REMARKS]]
        level = Level.NOTE if check.result is Result.UNCHECKED else Level.WARNING
        yield Finding(level, check.text, [node])


def _find_stray_guests(mesh: Mesh) -> Iterator[Finding]:
    reports = list_guest_reports(mesh.survey.file, mesh.survey.facts, ["*"])
    for (via, verdict), own in group_by(reports, lambda one: (one.via, one.file)).items():
        if verdict not in ("matches", "unknown") and via in mesh.nodes:
            names = abbreviate_list([shorten(one.name, MAX_NAME_CHARS) for one in own])
            yield Finding(Level.NOTE, f"its guest{'s' * (len(own) > 1)} {names}: {verdict}", [mesh.nodes[via]])


def _list_broken(node: Device) -> list[Device]:
    return [other for other, path in node.paths.items() if path.kind is PathKind.BROKEN]


def _find_broken_tunnels(mesh: Mesh) -> Iterator[Finding]:
    """The node with the most broken tunnels is their likeliest cause, unless the mesh has lost its public nodes."""
    if all(one.is_hidden for one in mesh.up) and any(one.is_hidden is False for one in mesh.nodes.values()):
        return
    told: set[Device] = set()
    for node in sorted(mesh.up, key=lambda one: -len(_list_broken(one))):
        match [one for one in _list_broken(node) if one not in told]:
            case [other]:
                yield Finding(Level.WARNING, f"the tunnel between {node} and {other} is broken", [node, other])
            case [_, *_] as others:
                yield Finding(Level.WARNING, f"broken tunnels to {abbreviate_list(others)}", [node])
        told.add(node)


def _judge_login(mesh: Mesh, report: NodeReport, down: set[str]) -> Iterator[Finding]:
    node, subjects = mesh.nodes[report.name], mesh.survey.find_subjects(report.name)
    if node.name not in mesh.survey.health:
        if node.is_down and node.name in mesh.survey.facts:
            yield _report_down(mesh, node, "down: wesher is not running")
            return
        node.notes += [f"The login said: {_clean(text)}" for text in report.problems[: terminal.MAX_REMARKS]]
        if node.is_down:
            yield _report_down(mesh, node, _LOST)
        else:
            yield _report_silent(mesh, node)
        return
    explained, quotes = down | {one.name for one in _list_broken(node)}, []
    for text in dict.fromkeys((*report.problems, *report.warnings)):
        node.notes.append(f"It reports: {_clean(text)}")
        if text not in subjects or not subjects[text] <= explained:
            quotes.append(Finding(Level.WARNING, _clean(text), [node], is_quoted=True))
    yield from quotes[:_MAX_QUOTES]
    deviations = find_deviations(mesh.inventory, node.name, mesh.running[node.name])
    yield from (Finding(Level.WARNING, text, [node]) for text in deviations.values())
    yield from _judge_settings(node, report, deviations)
    if (unsigned := mesh.running[node.name].unsigned) not in ("", "all"):
        names = abbreviate_list([*map(show_name, unsigned.split(","))])
        yield Finding(Level.NOTE, f"anyone with the cluster key can connect as {names}", [node])


def _judge_settings(node: Device, report: NodeReport, explained: Collection[str] = ()) -> Iterator[Finding]:
    if drift := [one for one in report.drift or () if one not in explained]:
        text = f"differs from the mesh file in {abbreviate_list(drift)}; see: wesher-owner plan"
        yield Finding(Level.WARNING, text, [node])
    if report.wide_open:
        yield Finding(Level.WARNING if "allow" in drift else Level.NOTE, f"wide open: {WIDE_OPEN}", [node])


def _clean(text: str) -> str:
    return replace_unprintable(shorten(text, _MAX_NOTE_CHARS))
