"""The state of each node, as `status` and the report show it.

A *firewalled* node is one whose own firewall keeps the other nodes out. A *deviation* is a difference between a node
and the file that `apply` never fixes, such as in its owners or its address.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, fields, replace
from typing import Final

from wesher.common.findings import Finding, problem, warning
from wesher.common.policy.policy import Policy
from wesher.common.rpc.protocol import Member
from wesher.common.wording.text import Colour, Span, abbreviate_list
from wesher.owner import terminal
from wesher.owner.changes.conflicts import find_retired_key
from wesher.owner.changes.desired import desire_exit_filters, list_drift
from wesher.owner.fleet import census
from wesher.owner.fleet.drift import find_deviations
from wesher.owner.fleet.endpoints import Result, name_guests
from wesher.owner.fleet.fleet import Fleet
from wesher.owner.fleet.guests import find_expiry_problem
from wesher.owner.fleet.health import drop_repetitions, is_only_about, list_problems, list_warnings, name_subjects
from wesher.owner.fleet.members import Verdict
from wesher.owner.views.guests import GUEST_HEADINGS, GuestReport, describe_lingering_guests, list_dependent_guests
from wesher.owner.views.members import describe_members, members_to_json

_COLOURS: Final = {"ok": None, "alive": None, "affected": Colour.DOUBTFUL}
_ENDPOINT_COLOURS: Final = {Result.ANSWERS: None, Result.UNCHECKED: Colour.DOUBTFUL, Result.SILENT: Colour.DOUBTFUL}


@dataclass(frozen=True, slots=True)
class NodeReport:
    """The state of one node. The fields are those of --json (docs/reference/json.md), and None means unknown."""

    name: str
    state: str
    login: bool = True
    address: str | None = None
    version: str | None = None
    peers_alive: int | None = None
    peers: int | None = None
    rules: int | None = None
    wide_open: bool | None = None
    drift: Sequence[str] | None = None
    problems: Sequence[Finding] = ()
    warnings: Sequence[Finding] = ()

    def to_json(self) -> dict[str, object]:
        values = {field.name: getattr(self, field.name) for field in fields(self)}
        values["problems"] = [finding.text for finding in self.problems]
        values["warnings"] = [finding.text for finding in self.warnings]
        return values

    @property
    def row(self) -> tuple[object, ...]:
        """The node's cells in the table. What is unknown stays empty."""
        state = Span(self.state, _COLOURS.get(self.state, Colour.WRONG))
        peers = "" if self.peers is None else f"{self.peers_alive}/{self.peers}"
        return self.name, state, self.address or "", self.version or "", peers, self._rules_cell, self._file_cell

    @property
    def _rules_cell(self) -> Span | int | str:
        if self.wide_open:
            return Span("wide open", Colour.DOUBTFUL)
        return "" if self.rules is None else self.rules

    @property
    def _file_cell(self) -> Span | str:
        if self.drift is None:
            return ""
        if self.drift:
            return Span(f"differs: {', '.join(self.drift)}", Colour.DOUBTFUL)
        return "matches"


def report_nodes(fleet: Fleet) -> list[NodeReport]:
    """Return the state of each chosen node that has a login. The survey must have asked the nodes for their health."""
    # If the file has no owners, the nodes should at least agree with each other.
    expected_owners = frozenset(fleet.inventory.owner_keys)
    if not expected_owners and fleet.running:
        [(expected_owners, _)] = Counter(frozenset(node.owners) for node in fleet.running.values()).most_common(1)

    # An exit node filters its guests' traffic to the nodes' public addresses. An outdated filter counts as drift.
    outdated_exits = desire_exit_filters(fleet.file, fleet, fleet.chosen)

    reports = []
    for name in fleet.chosen:
        if name in fleet.failures:
            report = NodeReport(name, "no answer", problems=[problem(line) for line in fleet.failures[name]])
        elif name in fleet.health:  # only a running node reports its health
            report = _report_running(fleet, name, expected_owners)
        else:
            report = _report_stopped(fleet, name)
        if name in outdated_exits and report.drift is not None:
            report = replace(report, drift=[*report.drift, "exit"])
        reports.append(report)
    return reports


def _report_running(fleet: Fleet, name: str, expected_owners: Collection[bytes]) -> NodeReport:
    """Return the report of a node on which wesher is running, with its problems and the settings in which it differs
    from the file (`drift`).

    `expected_owners` are the file's owners or, if it has none, those of most nodes.
    """
    inventory = fleet.inventory
    facts = fleet.facts[name]
    node = fleet.running[name]
    health = fleet.health[name]
    has_other_owners = set(node.owners) != set(expected_owners)

    problems = []
    if has_other_owners and not inventory.owners:  # if the file has owners, `find_deviations` reports this
        problems.append(problem("its owners differ from those of most nodes"))
    if name in fleet.old_gateways:
        problems.append(problem(fleet.old_gateways[name]))
    problems += list_problems(health, terminal.MAX_REMARKS)
    if name in inventory.guest_nets:
        if expiry_problem := find_expiry_problem(inventory, facts):
            problems.append(problem(expiry_problem))
        if retired_key_problem := find_retired_key(inventory, name, fleet.facts, fleet.guest_history):
            problems.append(problem(retired_key_problem))

    if has_other_owners:
        state = "other owners"
    elif problems:
        state = "problem"
    else:
        state = "ok"

    # The peers are the members that are in the mesh or may come back. To keep its answer short, a node may leave out
    # those that are alive and well, and only give their number, as `omitted_members`.
    peers = [member for member in census.list_members(node) if member.is_expected]
    policy = Policy.of(facts.settings_in_force)
    return NodeReport(
        name=name,
        state=state,
        address=str(node.address),
        version=facts.version,
        peers_alive=sum(peer.state == "alive" for peer in peers) + node.omitted_members,
        peers=len(peers) + node.omitted_members,
        rules=len(policy.grants) if policy.is_filtering else 0,
        wide_open=policy.is_wide_open,
        drift=[*list_drift(fleet.file, facts, fleet.now), *find_deviations(inventory, name, node)],
        problems=problems,
        warnings=list_warnings(health, terminal.MAX_REMARKS),
    )


def _report_stopped(fleet: Fleet, name: str) -> NodeReport:
    """Return the report of a node on which wesher isn't running.

    Its state is "failed" if another node suspects it or has declared it dead, and otherwise "left".
    """
    facts = fleet.facts[name]
    members = census.chain_members(fleet.running.values())
    has_failed = any(member.name == facts.name and member.state in ("suspect", "failed") for member in members)
    return NodeReport(
        name=name,
        state="failed" if has_failed else "left",
        version=facts.version,
        drift=list_drift(fleet.file, facts, fleet.now),
        problems=[problem("wesher is not running")],
    )


def report_members(fleet: Fleet) -> list[NodeReport]:
    """Return a report for each of the fleet's members without a login. Its rules are unknown unless it has answered."""
    missing_from_file = {member.name for member in fleet.unlisted}
    reports = []
    for state in fleet.members:
        member = state.member
        report = NodeReport(
            name=str(member.name),
            state=member.state,
            login=False,
            address=None if member.address is None else str(member.address),
            version=member.version,
        )
        if member.name in missing_from_file:
            text = "the mesh file has no login for it; pull the latest, add one, or write ssh = false in its section"
            report = replace(report, problems=[problem(text)])
        if state.name in fleet.old_gateways and not state.is_waived:
            report = replace(report, problems=[*report.problems, problem(fleet.old_gateways[state.name])])
        if state.silence is None:  # it has reported its rules
            report = replace(report, wide_open=state.verdict is Verdict.WIDE_OPEN, drift=state.drift)
        reports.append(report)
    return reports


def blame_causes(fleet: Fleet, report: NodeReport) -> NodeReport:
    """Return the report with the state "affected" instead of "problem" if other nodes cause all of its problems.

    That points the user to the nodes that need fixing. Any other report is returned unchanged.
    """
    has_local_problem = any(not finding.subjects for finding in report.problems)
    if report.state != "problem" or has_local_problem or report.name in fleet.firewalled:
        return report

    # One possible cause is that all the peers in question are down.
    if all(is_only_about(finding, fleet.down) for finding in report.problems):
        return replace(report, state="affected")

    # The other is that each problem involves a firewalled peer. Such a peer blocks incoming traffic but can still send,
    # so the symptoms show up here. The problems are then replaced with a hint.
    culprits: set[str] = set()
    for finding in report.problems:
        peers = name_subjects(finding)
        if peers.isdisjoint(fleet.firewalled):
            return report
        culprits |= peers & fleet.firewalled

    hint = f"its problems all involve {abbreviate_list(sorted(culprits))}, so fix the firewall there first"
    return replace(report, state="affected", problems=[problem(hint)])


def add_guest_problems(fleet: Fleet, report: NodeReport) -> NodeReport:
    """Return a hub's report with a further problem or warning if its guests can't connect, or may not be able to, or
    if a revoked one still may.

    The report of any other node is returned unchanged.
    """
    if lingering := describe_lingering_guests(fleet, report.name):
        state = "problem" if report.state in ("ok", "affected") else report.state
        report = replace(report, state=state, problems=[problem(lingering), *report.problems])

    check = fleet.endpoints.get(report.name)  # the result of a test handshake with the hub's guest-endpoint
    if check is None:
        return report

    guests = name_guests(fleet.inventory, report.name)
    if report.name in fleet.down:
        text = (
            f"it is down, which cuts off {guests}; to replace it, see docs/guides/phones.md#when-the-hub-is-gone in "
            "wesher's source"
        )
        return replace(report, problems=[problem(text), *report.problems])
    if report.state == "no answer":  # our login has failed, but it may still be serving its guests
        return replace(report, problems=[*report.problems, problem(f"if it is down, that cuts off {guests}")])
    if check.is_failure:
        # This problem is the hub's own, so it is no longer "ok", or merely "affected" by other nodes.
        state = "problem" if report.state in ("ok", "affected") else report.state
        return replace(report, state=state, problems=[problem(check.text), *report.problems])
    if check.result is Result.SILENT:  # only a warning, because this computer's network may be to blame
        return replace(report, warnings=[warning(check.text), *report.warnings])
    return report


def status_to_json(fleet: Fleet, reports: Sequence[NodeReport], guests: Sequence[GuestReport]) -> dict[str, object]:
    """Return the result of `status --json`. `via` is the hub behind a guest-endpoint, and `waiting` names the machines
    that have asked for approval."""
    endpoints = []
    for name, check in fleet.endpoints.items():
        endpoint = fleet.inventory.guest_nets[name].endpoint
        endpoints.append({"endpoint": str(endpoint), "via": name, "result": check.result, "text": check.text})

    return {
        "nodes": [report.to_json() for report in reports],
        "members": members_to_json(fleet.members),
        "guests": [guest._asdict() for guest in guests],
        "guest_endpoints": endpoints,
        "waiting": _list_waiting(fleet),
    }


def describe_status(fleet: Fleet, reports: Sequence[NodeReport], guests: Sequence[GuestReport]) -> list[terminal.Shown]:
    """Return tables of the nodes, the members without a login, the guests and their endpoints, and then who is waiting
    for approval."""
    headings = ("NODE", "STATE", "ADDRESS", "VERSION", "PEERS", "RULES", "FILE")
    parts: list[terminal.Shown] = [terminal.Table(headings, [report.row for report in reports if report.login])]
    parts += describe_members(fleet, ("STATE", "ADDRESS", "VERSION"), _list_member_cells)
    if guests:
        parts += ["", terminal.Table(GUEST_HEADINGS, [guest.row for guest in guests])]
    for hub, names in list_dependent_guests(guests).items():
        parts.append(f"Depending on {hub} alone: {abbreviate_list(names, 20)}")

    endpoint_rows = []
    for name, check in fleet.endpoints.items():
        result = Span(check.result, _ENDPOINT_COLOURS.get(check.result, Colour.WRONG))
        endpoint_rows.append((fleet.inventory.guest_nets[name].endpoint, name, result))
    if endpoint_rows:
        parts += ["", terminal.Table(("GUEST ENDPOINT", "VIA", "HANDSHAKE TEST"), endpoint_rows)]

    # The fingerprints are left out on purpose. One that was copied from here would approve whoever has asked.
    if waiting := _list_waiting(fleet):
        parts += [
            "",
            f"Waiting for approval: {abbreviate_list(waiting, 32)}",
            "Anyone with a token can ask, so get the fingerprint from the machine itself, and run:",
            "    wesher-owner approve NAME FINGERPRINT",
        ]
    return parts


def _list_member_cells(label: str, members: Sequence[Member]) -> tuple[object, ...]:
    """Return the state, address and version cells for one row in the table of members without a login.

    The row's `label` is either the name of a single member, or a token's pattern such as `web*`. All `members` that a
    token has admitted share one row, which only counts those that are alive.
    """
    versions = abbreviate_list(sorted({member.version for member in members if member.version}), 2)
    if label.endswith("*"):
        return f"{sum(member.is_live for member in members)} alive", "", versions
    return members[0].state, members[0].address or "", versions


def _list_waiting(fleet: Fleet) -> list[str]:
    """Return the names of the machines that have asked any node for approval, sorted and safe to show."""
    return sorted({str(applicant.name) for node in fleet.running.values() for applicant in node.applicants})


def show_problems(fleet: Fleet, reports: Sequence[NodeReport]) -> None:
    """Quote each node's problems and warnings, and warn of what `apply` can't fix.

    The firewalled nodes come first, because they cause problems on the others.
    """
    reports = sorted(reports, key=lambda report: report.name not in fleet.firewalled)
    new_problems = drop_repetitions({report.name: report.problems for report in reports}, fleet.down)
    for report in reports:
        lines = [finding.text for finding in new_problems[report.name]]
        lines += [f"warning: {finding.text}" for finding in report.warnings]
        terminal.quote(report.name, lines)

    # `fleet.endpoints` has the result of a test handshake with each hub. A failed test is already in the hub's report.
    # That leaves the hubs without a report, and those that have answered our login but couldn't be tested.
    states = {report.name: report.state for report in reports}
    for name, check in fleet.endpoints.items():
        if name not in states:
            terminal.warn(check.text)
        elif check.result is Result.UNCHECKED and states[name] != "no answer":
            terminal.quote(name, [check.text, *check.remarks])

    for name, node in fleet.running.items():
        for text in find_deviations(fleet.inventory, name, node).values():
            terminal.warn(text)
