"""The report's list of what needs attention. Each cause is one finding, however many nodes complain about it.

Besides the findings, each node has *notes*, which the page shows among its details. `mesh.fleet.endpoints` has an entry
for each hub, so a node is a hub if its name is in there.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from typing import Final

from wesher.common.findings import Finding, Severity
from wesher.common.wording.text import Name, abbreviate_list, replace_unprintable, shorten
from wesher.owner import terminal
from wesher.owner.fleet.drift import find_deviations
from wesher.owner.fleet.endpoints import Result, name_guests
from wesher.owner.fleet.health import is_only_about
from wesher.owner.fleet.members import Silence
from wesher.owner.views.effects import WIDE_OPEN
from wesher.owner.views.guests import describe_lingering_guests, list_guest_reports
from wesher.owner.views.report.devices import (
    BROKEN,
    MAX_NAME_CHARS,
    Condition,
    Device,
    Mesh,
    group_by,
    show_name,
)
from wesher.owner.views.status import NodeReport, report_members, report_nodes

_MAX_NOTE_CHARS: Final = 1000
_MAX_QUOTES: Final = 2  # of one node among the findings; its details have the others

_NOT_SEEN_ALIVE: Final = "down: no other node sees it alive"
_CUT_SHORT: Final = "lists more members, guests or subnets than this page takes from one node; see: wesher-owner status"


CONDITIONS: Final = {
    Severity.NOTE: Condition.NOTE,
    Severity.WARNING: Condition.WARNING,
    Severity.PROBLEM: Condition.DOWN,
}
"""How the page marks a finding, and the nodes that it is about."""


def _make_finding(nodes: Sequence[Device], severity: Severity, text: str, *, is_quoted: bool = False) -> Finding:
    """Return a finding about these nodes. If it `is_quoted`, the text is a node's own words."""
    return Finding(severity, text, subjects=tuple(Name(node.name) for node in nodes), is_quoted=is_quoted)


def judge(mesh: Mesh, cut_short: Collection[str]) -> list[Finding]:
    """Return the findings, with the worst first, and give each node its level and notes.

    `cut_short` are the nodes that have reported more than limits.py lets one node put on the page.
    """
    findings = list(_judge_endpoints(mesh))
    findings += _find_broken_tunnels(mesh)

    down_names = _list_unexpectedly_down(mesh)
    for report in report_nodes(mesh.fleet):
        findings += _judge_node_with_login(mesh, report, down_names)
    findings += _judge_nodes_without_login(mesh, down_names)

    findings += _find_stray_guests(mesh)
    for name, node in mesh.nodes.items():
        if problem := describe_lingering_guests(mesh.fleet, name):
            findings.append(_make_finding([node], Severity.WARNING, _clean(problem)))
    for name in sorted(cut_short):
        findings.append(_make_finding([mesh.nodes[name]], Severity.WARNING, _CUT_SHORT))

    # Copy each finding into the notes of its nodes, and raise their levels to match. Each note goes to the front, so
    # going backwards leaves the notes in the order of the findings.
    for finding in reversed(findings):
        condition = CONDITIONS[finding.severity]
        for node in mesh.list_subjects(finding):
            if not finding.is_quoted:  # a finding in the node's own words is among its notes already
                node.notes.insert(0, finding.text)
            if condition > Condition.NOTE and condition > node.level:
                node.level = condition
                node.state = "down" if condition is Condition.DOWN else "needs attention"

    applicants = _list_applicants(mesh)
    if applicants:
        findings.append(_make_finding([], Severity.NOTE, f"waiting for approval: {abbreviate_list(applicants)}"))

    # Findings that only differ in their nodes become one.
    subjects: dict[Finding, list[Name]] = {}
    for finding in findings:
        subjects.setdefault(replace(finding, subjects=()), []).extend(finding.subjects)
    merged = [replace(finding, subjects=tuple(names)) for finding, names in subjects.items()]
    return sorted(merged, key=lambda finding: -finding.severity)


def _list_unexpectedly_down(mesh: Mesh) -> set[str]:
    """Return the names of the nodes that are down, and whose absence is a problem.

    A member without a login that has left the mesh, or that no node knows, is no problem, unless it is a hub whose
    guests depend on it.
    """
    departed_names = set()
    for state in mesh.fleet.members:
        name = state.member.name.raw
        # A member is expected if it is in the mesh or may come back by itself, and not if it has left or is unknown.
        has_departed = not state.member.is_expected
        is_hub = name in mesh.fleet.endpoints
        if has_departed and not is_hub:
            departed_names.add(name)
    return {node.name for node in mesh.nodes.values() if node.is_down} - departed_names


def _list_applicants(mesh: Mesh) -> list[str]:
    """Return the names of the nodes that wait for approval, sorted and ready to show."""
    names: set[str] = set()
    for node in mesh.running.values():
        names.update(show_name(applicant.name.raw) for applicant in node.applicants)
    return sorted(names)


def _report_down(mesh: Mesh, node: Device, text: str) -> Finding:
    """Return the finding for a node that is down. If it is a hub, add to the `text` which guests that cuts off."""
    if node.name in mesh.fleet.endpoints:
        text += f", which cuts off {name_guests(mesh.inventory, node.name)}"
    return _make_finding([node], Severity.PROBLEM, text)


def _report_no_answer(mesh: Mesh, node: Device) -> Finding:
    """Return the finding for a node that we couldn't ask over ssh, but that isn't known to be down."""
    text = "no answer over ssh, so its health is unknown"
    if node.name in mesh.fleet.endpoints:
        text += f"; if it is down, that cuts off {name_guests(mesh.inventory, node.name)}"
    return _make_finding([node], Severity.WARNING, text)


def _judge_endpoints(mesh: Mesh) -> Iterator[Finding]:
    """Yield a finding for each guest-endpoint that hasn't answered a test handshake, and add the test's remarks to its
    hub's notes.

    A hub that is down or hasn't answered over ssh is skipped, because it has another finding that covers its guests.
    """
    names_without_health = set(mesh.fleet.chosen) - mesh.fleet.health.keys()
    for name, check in mesh.fleet.endpoints.items():
        node = mesh.nodes.get(name)
        if node is None:  # the file still has its guests, but the node is gone, as after a revocation
            yield _make_finding([], Severity.PROBLEM, check.text)
            continue
        if node.is_down or name in names_without_health or check.result is Result.ANSWERS:
            continue

        node.notes += [f"The test said: {_clean(text)}" for text in check.remarks[: terminal.MAX_REMARKS]]
        severity = Severity.NOTE if check.result is Result.UNCHECKED else Severity.WARNING
        yield _make_finding([node], severity, check.text)


def _find_stray_guests(mesh: Mesh) -> Iterator[Finding]:
    """Yield a finding for each hub and each way in which its guests differ from the file."""
    all_reports = list_guest_reports(mesh.fleet, ["*"])
    # `via` is a guest's hub, and `file` is the verdict on how it compares with the file, such as "added by hand".
    groups = group_by(all_reports, lambda report: (report.via, report.file))
    for (via, verdict), reports in groups.items():
        if verdict in ("matches", "unknown") or via not in mesh.nodes:
            continue
        names = abbreviate_list([shorten(report.name, MAX_NAME_CHARS) for report in reports])
        noun = "guests" if len(reports) > 1 else "guest"
        yield _make_finding([mesh.nodes[via]], Severity.NOTE, f"its {noun} {names}: {verdict}")


def _list_broken_peers(node: Device) -> list[Device]:
    """Return the peers to which the node's tunnels are broken."""
    if BROKEN not in node.paths.values():  # the usual case, and much quicker to detect
        return []
    return [peer for peer, path in node.paths.items() if path == BROKEN]


def _find_broken_tunnels(mesh: Mesh) -> Iterator[Finding]:
    """Yield findings that mention each broken tunnel once.

    A tunnel is blamed on the end that has more broken tunnels, which is the likelier cause. Nothing is yielded if the
    mesh has lost all its public nodes, because that already explains the broken tunnels.
    """
    has_public_node = any(node.is_hidden is False for node in mesh.nodes.values())  # None would mean unknown
    are_only_hidden_nodes_up = all(node.is_hidden for node in mesh.up)  # hidden: behind NAT or a firewall
    if has_public_node and are_only_hidden_nodes_up:
        return

    most_broken_first = sorted(mesh.up, key=lambda node: -len(_list_broken_peers(node)))
    earlier_nodes: set[Device] = set()
    for node in most_broken_first:
        # A broken tunnel to an earlier node is in that node's finding already.
        peers = [peer for peer in _list_broken_peers(node) if peer not in earlier_nodes]
        if len(peers) == 1:
            yield _make_finding(
                [node, peers[0]], Severity.WARNING, f"the tunnel between {node} and {peers[0]} is broken"
            )
        elif peers:
            yield _make_finding([node], Severity.WARNING, f"broken tunnels to {abbreviate_list(peers)}")
        earlier_nodes.add(node)


def _judge_nodes_without_login(mesh: Mesh, down_names: set[str]) -> Iterator[Finding]:
    """Yield the findings about the nodes that have no login. `down_names` are the nodes whose absence is a problem,
    which excludes a member that has simply left the mesh."""
    for state, report in zip(mesh.fleet.members, report_members(mesh.fleet), strict=True):
        node = mesh.nodes[state.member.name.raw]
        if node.name in down_names:
            yield _report_down(mesh, node, _NOT_SEEN_ALIVE)
        elif state.silence is Silence.NO_ANSWER:
            yield _make_finding([node], Severity.WARNING, "online, but does not say which rules it has")

        if not node.is_down:
            for finding in report.problems:
                yield _make_finding([node], Severity.WARNING, finding.text)
        yield from _judge_settings(node, report)


def _judge_node_with_login(mesh: Mesh, report: NodeReport, down_names: set[str]) -> Iterator[Finding]:
    """Yield the findings about a node that has a login, and add what it has said to its notes.

    `down_names` are the nodes that are down. They have findings of their own, so complaints about them are left out.
    """
    node = mesh.nodes[report.name]
    if node.name not in mesh.fleet.health:
        yield _explain_missing_health(mesh, node, report)
        return
    yield from _quote_complaints(node, report, down_names)

    running = mesh.running[node.name]
    # Deviations are the differences from the file that `apply` never fixes, such as another owner or address.
    deviations = find_deviations(mesh.inventory, node.name, running)
    for text in deviations.values():
        yield _make_finding([node], Severity.WARNING, text)
    yield from _judge_settings(node, report, deviations)

    # `unsigned` lists the peers that need no certificate. Its special value "all" was reported above, as a deviation.
    has_named_exemptions = running.unsigned not in ("", "all")
    if has_named_exemptions:
        names = [show_name(name) for name in running.unsigned.split(",")]
        yield _make_finding(
            [node], Severity.NOTE, f"anyone with the cluster key can connect as {abbreviate_list(names)}"
        )


def _explain_missing_health(mesh: Mesh, node: Device, report: NodeReport) -> Finding:
    """Return why a node with a login hasn't reported its health. The errors of a failed login go into its notes."""
    if node.is_down and node.name in mesh.fleet.facts:  # the host has answered, so only its agent is down
        return _report_down(mesh, node, "down: wesher is not running")

    node.notes += [f"The login said: {_clean(finding.text)}" for finding in report.problems[: terminal.MAX_REMARKS]]
    if node.is_down:
        return _report_down(mesh, node, _NOT_SEEN_ALIVE)
    return _report_no_answer(mesh, node)


def _quote_complaints(node: Device, report: NodeReport, down_names: set[str]) -> list[Finding]:
    """Add a node's own problems and warnings to its notes, and return the first few as findings.

    A problem is left out if it is only about peers that are down or have broken tunnels, which other findings cover.
    """
    covered_names = down_names | {peer.name for peer in _list_broken_peers(node)}

    quotes = []
    for finding in dict.fromkeys((*report.problems, *report.warnings)):  # without repetitions
        text = _clean(finding.text)
        node.notes.append(f"It reports: {text}")
        if not is_only_about(finding, covered_names):
            quotes.append(_make_finding([node], Severity.WARNING, text, is_quoted=True))
    return quotes[:_MAX_QUOTES]


def _judge_settings(node: Device, report: NodeReport, explained: Collection[str] = ()) -> Iterator[Finding]:
    """Yield a finding if the node's settings differ from the file, and another if it leaves every port open.

    The `explained` settings already have findings of their own. Being wide open is only a note if the file wants that.
    """
    drift = [setting for setting in report.drift or () if setting not in explained]
    if drift:
        text = f"differs from the mesh file in {abbreviate_list(drift)}; see: wesher-owner plan"
        yield _make_finding([node], Severity.WARNING, text)
    if report.wide_open:
        severity = Severity.WARNING if "allow" in drift else Severity.NOTE
        yield _make_finding([node], severity, f"wide open: {WIDE_OPEN}")


def _clean(text: str) -> str:
    return replace_unprintable(shorten(text, _MAX_NOTE_CHARS))
