"""`status`: one view of the fleet."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import asdict, dataclass, field, replace
from typing import Final

from wesher.common.access.policy import parse_rules
from wesher.common.access.rules import is_wide_open
from wesher.common.mesh_file.inventory import Inventory, matches
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.output.messages import ProblemFound
from wesher.common.rpc.protocol import Facts, GetHealth, Health, Member, Running
from wesher.common.wording.text import Colour, Span, abbreviate_list
from wesher.owner import terminal
from wesher.owner.changes.conflicts import find_retired_key
from wesher.owner.changes.hubs import list_drift
from wesher.owner.fleet import census
from wesher.owner.fleet.drift import find_deviations
from wesher.owner.fleet.endpoints import EndpointCheck, Result, name_guests, report_missing_hub
from wesher.owner.fleet.guest_history import GuestHistory
from wesher.owner.fleet.guests import find_expiry_problem
from wesher.owner.local.project import Project, Selection
from wesher.owner.remote.session import Session, require_running
from wesher.owner.remote.ssh import TEST_TIMEOUT_S, Host
from wesher.owner.rollout.guest_keys import list_missing_copies
from wesher.owner.survey.endpoints import check_endpoints
from wesher.owner.survey.members import Finding, MemberCheck, Verdict, check_members
from wesher.owner.views import guests as overview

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
    problems: Sequence[str] = ()
    warnings: Sequence[str] = ()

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


@dataclass(frozen=True, slots=True)
class Survey:
    """What the nodes have said. `reports` are about those with a login, and `others` about the `members` without."""

    file: MeshFile
    facts: Mapping[str, Facts]
    health: Mapping[str, Health]
    members: MemberCheck
    reports: Sequence[NodeReport]
    others: Sequence[NodeReport]
    endpoints: Mapping[str, EndpointCheck] = field(default_factory=dict)  # by serving node

    @property
    def all_reports(self) -> list[NodeReport]:
        return [*self.reports, *self.others]

    @property
    def has_dead_endpoint(self) -> bool:
        return any(check.is_failure for check in self.endpoints.values())

    @property
    def has_unchecked_endpoint(self) -> bool:
        return any(check.result is Result.UNCHECKED for check in self.endpoints.values())

    def find_down(self) -> set[str]:
        """Return the nodes that have stopped, and those that we couldn't ask and that the others have lost."""
        nodes = census.list_running(self.facts)
        stopped = self.facts.keys() - nodes.keys()
        unasked = census.list_others(nodes.values(), self.facts)
        lost = {member.name.raw for member in unasked if member.state != "alive"}
        return lost | stopped

    def find_firewalled(self) -> set[str]:
        """Return the nodes whose own firewall keeps the others out."""
        return {name for name, health in self.health.items() if health.is_firewalled}

    def find_subjects(self, name: str) -> dict[str, set[str]]:
        """Return, by the text of each of a node's problems, the other nodes that it is about.

        A problem that names no other node is left out.
        """
        health = self.health.get(name)
        if health is None:
            return {}

        subjects = {}
        for problem, peers in zip(health.problems[: terminal.MAX_REMARKS], health.subjects, strict=False):
            if peers:
                subjects[problem] = {peer.raw for peer in peers}
        return subjects


def take_survey(
    project: Project,
    words: Sequence[str] = (),
    waived: Sequence[str] = (),
    restrict: Callable[[Inventory, dict[str, Facts]], dict[str, Facts]] = lambda _, facts: facts,
) -> Survey:
    """Return a survey of the nodes that the `words` select: their state, their tunnels and their guest-endpoints.

    `waived` are the values of --allow-drift. `restrict` filters the nodes' facts before we use them.

    A selected node that fails is reported as "no answer". Raises CommandError if a node fails that wasn't selected. We
    log in to such nodes if the `words` select only members without a login, in order to ask about those members.
    """
    file = project.read_trusted()
    inventory = file.inventory
    selection = Selection.parse(inventory, words, waived)

    with project.open_session() as session:
        session.log_in(selection.logins)
        facts = restrict(inventory, session.survey(with_statements=True))
        nodes = census.list_running(facts)
        members = check_members(session, file, facts, selection)
        running = [name for name in selection.chosen if name in nodes]
        health = session.each("checking its health", _read_health, running)
        endpoints = _check_hubs(session, inventory, selection, members)

        owners = _find_expected_owners(inventory, nodes.values())
        history = GuestHistory.pool(facts, project.list_revoked_guests(inventory))
        reports = []
        for name in selection.chosen:
            if name in session.failures:
                failure = session.failures.pop(name)  # the report shows it, so the session needn't
                reports.append(NodeReport(name, "no answer", problems=failure.lines))
            elif name in health:
                reports.append(_report_node(file, facts[name], owners, health[name], history))
            else:
                reports.append(_report_stopped(file, facts[name], nodes))

        # The loop has removed the failures of the selected nodes, so this only raises for the other nodes.
        session.require(selection.logins, "the status is incomplete")

    return Survey(
        file=file,
        facts=facts,
        health=health,
        members=members,
        reports=reports,
        others=_report_members(members, nodes.values(), inventory),
        endpoints=endpoints,
    )


def _read_health(host: Host) -> Health:
    return host.ask(GetHealth(), Health, TEST_TIMEOUT_S)


def _find_expected_owners(inventory: Inventory, nodes: Iterable[Running]) -> set[bytes]:
    """Return the keys of the file's owners or, if it has none, of those that most nodes have."""
    if inventory.owner_keys:
        return set(inventory.owner_keys)

    counts = Counter(frozenset(node.owners) for node in nodes)
    if not counts:
        return set()
    usual_owners, _ = counts.most_common(1)[0]
    return set(usual_owners)


def _check_hubs(
    session: Session, inventory: Inventory, selection: Selection, members: MemberCheck
) -> dict[str, EndpointCheck]:
    """Test the endpoints of the selected nodes that serve guests, and return the results by node.

    A node that was revoked keeps its guests in the file, so it gets a result too, which says that it is missing.
    """
    hubs = [name for name in inventory.guest_nets if matches(selection.patterns, name)]
    checks = check_endpoints(session, inventory, hubs)

    names_in_mesh = set(inventory.nodes)
    names_in_mesh.update(finding.member.name.raw for finding in members.findings)
    for name in checks.keys() - names_in_mesh:
        checks[name] = report_missing_hub(inventory, name)
    return checks


def status(project: Project, words: Sequence[str], waived: Sequence[str], *, as_json: bool) -> None:
    """Show the state of each node. Raises ProblemFound if one is unhealthy or differs from the file."""
    survey = _diagnose(take_survey(project, words, waived))
    waiting = _list_waiting(survey.facts)
    patterns = Selection.parse(survey.file.inventory, words).patterns
    guests = overview.list_guest_reports(survey.file, survey.facts, patterns)

    if as_json:
        _show_json(survey, guests, waiting)
    else:
        _show_tables(survey, guests, waiting)
        _quote_problems(survey)
        _explain_other_endpoints(survey)
        _warn_of_deviations(survey)
        for warning in list_missing_copies(project.key, survey.file.inventory, survey.facts):
            terminal.warn(warning)

    has_problems = any(report.problems for report in survey.all_reports)
    if has_problems or survey.has_dead_endpoint or _differs_from_file(survey, guests):
        raise ProblemFound


def _diagnose(survey: Survey) -> Survey:
    """Return the survey with reports that point to the causes of their problems, and say what those mean for guests."""
    down = survey.find_down()
    firewalled = survey.find_firewalled()

    reports = []
    for report in survey.reports:
        attributed = _attribute_problems(report, survey.find_subjects(report.name), firewalled, down)
        reports.append(_add_guest_findings(attributed, survey, down))
    member_reports = [_add_guest_findings(report, survey, down) for report in survey.others]
    return replace(survey, reports=reports, others=member_reports)


def _list_waiting(facts: Mapping[str, Facts]) -> list[str]:
    """Return the names of the machines that have asked any node for approval, sorted and safe to show."""
    names: set[str] = set()
    for node in census.list_running(facts).values():
        names.update(str(applicant.name) for applicant in node.applicants)
    return sorted(names)


def _differs_from_file(survey: Survey, guests: Sequence[overview.GuestReport]) -> bool:
    """Return whether a node or a member fails its comparison with the file, or the file has a revoked guest."""
    if any(report.drift for report in survey.reports):
        return True
    if any(finding.is_failure for finding in survey.members.findings):
        return True
    return any(guest.file == "revoked" for guest in guests)


def _show_json(survey: Survey, guests: Sequence[overview.GuestReport], waiting: Sequence[str]) -> None:
    terminal.show_json(
        {
            "nodes": [asdict(report) for report in survey.all_reports],
            "members": survey.members.to_json(),
            "guests": [guest._asdict() for guest in guests],
            "guest_endpoints": _list_endpoints(survey),
            "waiting": waiting,
        }
    )


def _show_tables(survey: Survey, guests: Sequence[overview.GuestReport], waiting: Sequence[str]) -> None:
    """Show the nodes, the members without a login, the guests, their endpoints, and who is waiting for approval."""
    headings = ("NODE", "STATE", "ADDRESS", "VERSION", "PEERS", "RULES", "FILE")
    node_table = terminal.Table(headings, [report.row for report in survey.reports])
    terminal.show(node_table, *_describe_members(survey.members))

    if guests:
        terminal.show("", terminal.Table(overview.HEADINGS, [guest.row for guest in guests]))
    terminal.show(*_describe_endpoints(survey))
    terminal.show(*_describe_waiting(waiting))


def _warn_of_deviations(survey: Survey) -> None:
    for name, node in census.list_running(survey.facts).items():
        for text in find_deviations(survey.file.inventory, name, node).values():
            terminal.warn(text)


def _add_guest_findings(report: NodeReport, survey: Survey, down: Set[str]) -> NodeReport:
    """Return a node's report, with whatever keeps its guests from connecting."""
    check = survey.endpoints.get(report.name)  # our test of the endpoint that the node's guests connect to
    if check is None:  # the node serves no guests
        return report

    guests = name_guests(survey.file.inventory, report.name)
    if report.name in down:
        problem = (
            f"it is down, which cuts off {guests}; to replace it, see docs/guides/phones.md#when-the-hub-is-gone in "
            "wesher's source"
        )
        return replace(report, problems=[problem, *report.problems])
    if report.state == "no answer":
        return replace(report, problems=[*report.problems, f"if it is down, that cuts off {guests}"])
    if check.is_failure:
        state = "problem" if report.state in ("ok", "affected") else report.state
        return replace(report, state=state, problems=[check.text, *report.problems])
    if check.result is Result.SILENT:
        return replace(report, warnings=[check.text, *report.warnings])
    return report


def _list_endpoints(survey: Survey) -> list[dict[str, str]]:
    """Return the results of the handshakes, for --json."""
    served = survey.file.inventory.guest_nets
    return [
        {"endpoint": str(served[name].endpoint), "via": name, "result": check.result, "text": check.text}
        for name, check in survey.endpoints.items()
    ]


def _describe_endpoints(survey: Survey) -> list[terminal.Shown]:
    rows = []
    for name, check in survey.endpoints.items():
        result = Span(check.result, _ENDPOINT_COLOURS.get(check.result, Colour.WRONG))
        rows.append((survey.file.inventory.guest_nets[name].endpoint, name, result))
    if not rows:
        return []
    return ["", terminal.Table(("GUEST ENDPOINT", "VIA", "HANDSHAKE TEST"), rows)]


def _explain_other_endpoints(survey: Survey) -> None:
    """Explain the results that no node's report covers: the node isn't in the mesh, or the test was impossible."""
    states = {report.name: report.state for report in survey.all_reports}
    for name, check in survey.endpoints.items():
        if name not in states:
            terminal.warn(check.text)
        elif check.result is Result.UNCHECKED and states[name] != "no answer":
            terminal.quote(name, [check.text, *check.remarks])


def _quote_problems(survey: Survey) -> None:
    """Quote each node's problems and warnings, starting with the nodes whose firewall is closed.

    When a node is down, all the others complain about it in slightly different words. So we skip a problem if it is
    only about nodes that are down, and an earlier node has already complained about each of them.
    """
    down = survey.find_down()
    firewalled = survey.find_firewalled()
    firewalled_reports = [report for report in survey.all_reports if report.name in firewalled]
    other_reports = [report for report in survey.all_reports if report.name not in firewalled]

    reported_as_down: set[str] = set()
    for report in firewalled_reports + other_reports:
        peers_by_problem = survey.find_subjects(report.name)  # lacks the problems that are about no other node
        new_problems = []
        for problem in report.problems:
            is_repetition = problem in peers_by_problem and peers_by_problem[problem].issubset(reported_as_down)
            if not is_repetition:
                new_problems.append(problem)

        warnings = [f"warning: {text}" for text in report.warnings]
        terminal.quote(report.name, new_problems + warnings)

        for problem in new_problems:
            for peer in peers_by_problem.get(problem, ()):
                if peer in down:
                    reported_as_down.add(peer)


def _describe_members(members: MemberCheck) -> list[terminal.Shown]:
    return members.describe(("STATE", "ADDRESS", "VERSION"), _list_member_cells)


def _list_member_cells(label: str, members: Sequence[Member]) -> tuple[object, ...]:
    """Return the state, address and version for one row: that of a single member, or of all that a token admits."""
    versions = {member.version for member in members if member.version}
    version_cell = abbreviate_list(sorted(versions), 2)
    if label.endswith("*"):
        alive_count = sum(member.is_live for member in members)
        return f"{alive_count} alive", "", version_cell

    member = members[0]
    return member.state, member.address or "", version_cell


def _describe_waiting(names: Sequence[str]) -> Iterator[str]:
    """Yield the lines about the machines that are waiting for approval, if there are any.

    Their fingerprints are left out on purpose. One that was copied from here would approve whoever has asked.
    """
    if names:
        yield ""
        yield f"Waiting for approval: {abbreviate_list(names, 32)}"
        yield "Anyone with a token can ask, so get the fingerprint from the machine itself, and run:"
        yield "    wesher-owner approve NAME FINGERPRINT"


def _report_stopped(file: MeshFile, facts: Facts, nodes: Mapping[str, Running]) -> NodeReport:
    """Return the report of a node on which wesher isn't running. It has the state in which the other `nodes` see it."""
    seen_states: set[str] = set()
    for node in nodes.values():
        seen_states.update(member.state for member in node.members if member.name == facts.name)

    return NodeReport(
        name=facts.name.raw,
        state="failed" if seen_states & {"suspect", "failed"} else "left",
        version=facts.version,
        drift=list_drift(file, facts),
        problems=["wesher is not running"],
    )


def _report_node(
    file: MeshFile, facts: Facts, owners: Collection[bytes], health: Health, history: GuestHistory
) -> NodeReport:
    """Return the report of a running node. `owners` are the owner keys that the node should have."""
    name = facts.name.raw
    node = require_running(facts)
    drift = list_drift(file, facts)
    deviations = find_deviations(file.inventory, name, node)
    has_other_owners = set(node.owners) != owners

    problems = []
    if has_other_owners and not file.inventory.owners:  # if the file has owners, `deviations` covers this
        problems.append("its owners differ from those of most nodes")
    problems += health.problems[: terminal.MAX_REMARKS]
    problems += _list_guest_problems(file.inventory, facts, history)

    if has_other_owners:
        state = "other owners"
    elif problems:
        state = "problem"
    else:
        state = "ok"

    peers = [member for member in census.list_members(node) if member.is_expected]
    rules = parse_rules(node.allow)
    return NodeReport(
        name=name,
        state=state,
        address=str(node.address),
        version=facts.version,
        peers_alive=sum(peer.state == "alive" for peer in peers),
        peers=len(peers),
        rules=sum(bool(rule.pattern) for rule in rules),
        wide_open=is_wide_open(rules),
        drift=[*drift, *deviations],
        problems=problems,
        warnings=health.warnings[: terminal.MAX_REMARKS],
    )


def _list_guest_problems(inventory: Inventory, facts: Facts, history: GuestHistory) -> list[str]:
    """Return a text if the node can't enforce its guests' expiry, and one if its guest-key has been retired."""
    name = facts.name.raw
    problems = []
    if expiry_problem := find_expiry_problem(inventory, facts):
        problems.append(expiry_problem)
    if key_problem := find_retired_key(inventory, name, {name: facts}, history):
        problems.append(key_problem)
    return problems


def _attribute_problems(
    report: NodeReport, peers_by_problem: Mapping[str, Set[str]], firewalled: Set[str], down: Set[str]
) -> NodeReport:
    """Return the report with the state "affected" if other nodes are the cause of all its problems, or else unchanged.

    `peers_by_problem` has the other nodes that each problem is about, and lacks the problems that are about none.
    """
    if report.state != "problem":
        return report
    if report.name in firewalled:  # the node is a cause itself
        return report
    has_local_problem = any(problem not in peers_by_problem for problem in report.problems)
    if has_local_problem:
        return report

    # One possible cause is that all the peers in question are down.
    involved_peers: set[str] = set()
    for peers in peers_by_problem.values():
        involved_peers.update(peers)
    if involved_peers.issubset(down):
        return replace(report, state="affected")

    # The other is that each problem involves a firewalled peer. Such a peer blocks incoming traffic but can still send,
    # so the symptoms show up here. The problems are then replaced with a hint.
    culprits: set[str] = set()
    for peers in peers_by_problem.values():
        firewalled_peers = firewalled & peers
        if not firewalled_peers:
            return report
        culprits.update(firewalled_peers)
    hint = f"its problems all involve {abbreviate_list(sorted(culprits))}, so fix the firewall there first"
    return replace(report, state="affected", problems=[hint])


def _report_members(members: MemberCheck, nodes: Iterable[Running], inventory: Inventory) -> list[NodeReport]:
    """Return the reports of the members without a login."""
    unlisted = {member.name for member in census.list_unlisted(nodes, inventory)}
    return [_report_member(finding, is_unlisted=finding.member.name in unlisted) for finding in members.findings]


def _report_member(finding: Finding, *, is_unlisted: bool) -> NodeReport:
    """Return the report of a member without a login. Its rules and its drift are unknown unless it has answered."""
    problems = []
    if is_unlisted:
        problems.append(
            "the mesh file has no login for it; pull the latest, add one, or write ssh = false in its section"
        )

    member = finding.member
    report = NodeReport(
        name=str(member.name),
        state=member.state,
        login=False,
        address=None if member.address is None else str(member.address),
        version=member.version,
        problems=problems,
    )
    has_reported_rules = finding.silence is None  # `silence` is the reason why a member hasn't
    if not has_reported_rules:
        return report
    return replace(report, wide_open=finding.verdict is Verdict.WIDE_OPEN, drift=finding.drift)
