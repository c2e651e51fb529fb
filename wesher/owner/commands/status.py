"""`status`: one view of the fleet."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence, Set
from dataclasses import asdict, dataclass, field, replace
from typing import Final

from wesher.common.access.policy import parse_rules
from wesher.common.access.rules import is_wide_open
from wesher.common.config.changes import BY_VARIABLE, add_resets, list_differences
from wesher.common.mesh_file.inventory import Inventory, matches
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.output.messages import ProblemFound
from wesher.common.rpc.protocol import Facts, GetHealth, Health, Member, Running
from wesher.common.wording.text import Colour, Span, abbreviate_list
from wesher.owner import terminal
from wesher.owner.commands import census
from wesher.owner.commands.guests.endpoints import (
    EndpointCheck,
    Result,
    check_endpoints,
    name_guests,
    report_missing_hub,
)
from wesher.owner.commands.guests.keys import list_missing_copies
from wesher.owner.commands.members import Finding, MemberCheck, Verdict, check_members
from wesher.owner.guests import overview
from wesher.owner.guests.changes import ServingPlan
from wesher.owner.guests.conflicts import find_retired_key
from wesher.owner.guests.expiry import find_expiry_problem
from wesher.owner.guests.history import GuestHistory
from wesher.owner.guests.rights import read_settings_in_force
from wesher.owner.local.project import Project, Selection
from wesher.owner.remote.session import Session, require_running
from wesher.owner.remote.ssh import TEST_TIMEOUT_S

_COLOURS: Final = {"ok": None, "alive": None, "affected": Colour.DOUBTFUL}
_ENDPOINT_COLOURS: Final = {Result.ANSWERS: None, Result.UNCHECKED: Colour.DOUBTFUL, Result.SILENT: Colour.DOUBTFUL}


@dataclass(frozen=True, slots=True)
class NodeReport:
    """The fields are those of --json (docs/reference/json.md). None means unknown."""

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
        state = Span(self.state, _COLOURS.get(self.state, Colour.WRONG))
        peers = "" if self.peers is None else f"{self.peers_alive}/{self.peers}"
        rules = Span("wide open", Colour.DOUBTFUL) if self.wide_open else "" if self.rules is None else self.rules
        drift = Span(f"differs: {', '.join(self.drift)}", Colour.DOUBTFUL) if self.drift else "matches"
        file = "" if self.drift is None else drift
        return self.name, state, self.address or "", self.version or "", peers, rules, file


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
    def has_dead_endpoint(self) -> bool:
        return any(check.is_failure for check in self.endpoints.values())

    @property
    def has_unchecked_endpoint(self) -> bool:
        return any(check.result is Result.UNCHECKED for check in self.endpoints.values())

    def find_down(self) -> set[str]:
        """Return the nodes that have stopped, and those that we couldn't ask and that the others have lost."""
        nodes = census.list_running(self.facts)
        lost = {one.name.raw for one in census.list_others(nodes.values(), self.facts) if one.state != "alive"}
        return lost | (self.facts.keys() - nodes.keys())

    def find_subjects(self, name: str) -> dict[str, set[str]]:
        """Return the other nodes that each of a node's problems is about. An older node doesn't say."""
        health = self.health.get(name, Health(problems=()))
        pairs = zip(health.problems[: terminal.MAX_REMARKS], health.subjects, strict=False)
        return {text: {one.raw for one in names} for text, names in pairs if names}


def take_survey(
    project: Project,
    words: Sequence[str] = (),
    waived: Sequence[str] = (),
    restrict: Callable[[Inventory, dict[str, Facts]], dict[str, Facts]] = lambda _, facts: facts,
) -> Survey:
    """Log in to the nodes, have them test their tunnels, and test their guest-endpoints. `restrict` may drop facts
    before anything acts on them."""
    file = project.read_trusted()
    selection, inventory = Selection.parse(file.inventory, words, waived), file.inventory
    with project.open_session() as session:
        session.log_in(selection.logins)
        facts = restrict(inventory, session.survey(with_statements=True))
        nodes = census.list_running(facts)
        members = check_members(session, file, facts, selection)
        health = session.each(
            "checking its health",
            lambda host: host.ask(GetHealth(), Health, TEST_TIMEOUT_S),
            [name for name in selection.chosen if name in nodes],
        )
        endpoints = _check_hubs(session, inventory, selection, members)
        usual = Counter(frozenset(node.owners) for node in nodes.values()).most_common(1)
        owners = {*inventory.owner_keys} or {*(usual[0][0] if usual else ())}
        history = GuestHistory.pool(facts, project.list_revoked_guests(inventory))
        reports = [
            NodeReport(name, "no answer", problems=session.failures.pop(name).lines)
            if name in session.failures
            else _report_node(file, facts[name], owners, health[name], history)
            if name in health
            else _report_stopped(file, facts[name], nodes)
            for name in selection.chosen
        ]
        session.require(selection.logins, "the status is incomplete")  # those that were only needed to ask a member
    unlisted = {one.name for one in census.list_unlisted(nodes.values(), inventory)}
    others = [_report_member(one, is_unlisted=one.member.name in unlisted) for one in members.findings]
    return Survey(file, facts, health, members, reports, others, endpoints)


def _check_hubs(
    session: Session, inventory: Inventory, selection: Selection, members: MemberCheck
) -> dict[str, EndpointCheck]:
    """Test the endpoints of the selected nodes that serve guests. One that was revoked keeps its guests in the file."""
    hubs = [name for name in inventory.guest_nets if matches(selection.patterns, name)]
    checks = check_endpoints(session, inventory, hubs)

    known = {*inventory.nodes, *(finding.member.name.raw for finding in members.findings)}
    for name in checks.keys() - known:
        checks[name] = report_missing_hub(inventory, name)
    return checks


def status(project: Project, words: Sequence[str], waived: Sequence[str], *, as_json: bool) -> None:
    """Show the state of each node. Raises ProblemFound if one is unhealthy or differs from the file."""
    survey = take_survey(project, words, waived)
    inventory, facts, members, others = survey.file.inventory, survey.facts, survey.members, survey.others
    nodes, down = census.list_running(facts), survey.find_down()
    firewalled = {name for name, one in survey.health.items() if one.is_firewalled}
    reports = [_attribute(one, survey.find_subjects(one.name), firewalled, down) for one in survey.reports]
    reports = [_add_guest_findings(report, survey, down) for report in reports]
    others = [_add_guest_findings(report, survey, down) for report in others]
    waiting = sorted({str(one.name) for node in nodes.values() for one in node.applicants})
    guests = overview.list_guest_reports(survey.file, facts, Selection.parse(inventory, words).patterns)
    if as_json:
        listed = [*map(asdict, (*reports, *others))]
        terminal.show_json(
            {
                "nodes": listed,
                "members": members.to_json(),
                "guests": [one._asdict() for one in guests],
                "guest_endpoints": _list_endpoints(survey),
                "waiting": waiting,
            }
        )
    else:
        headings = "NODE", "STATE", "ADDRESS", "VERSION", "PEERS", "RULES", "FILE"
        terminal.show(terminal.Table(headings, [one.row for one in reports]), *_describe_members(members))
        terminal.show(*[""] * bool(guests), terminal.Table(overview.HEADINGS, [one.row for one in guests]))
        terminal.show(*_describe_endpoints(survey))
        terminal.show(*_describe_waiting(waiting))
        _quote_problems(survey, sorted((*reports, *others), key=lambda one: one.name not in firewalled), down)
        _explain_other_endpoints(survey)
        for text in (one for name, node in nodes.items() for one in find_deviations(inventory, name, node).values()):
            terminal.warn(text)
        for text in list_missing_copies(project.key, inventory, facts):
            terminal.warn(text)
    has_drift = any(one.drift for one in reports) or any(one.is_failure for one in members.findings)
    has_drift |= any(one.file == "revoked" for one in guests)
    if has_drift or survey.has_dead_endpoint or any(one.problems for one in (*reports, *others)):
        raise ProblemFound


def _add_guest_findings(report: NodeReport, survey: Survey, down: Set[str]) -> NodeReport:
    """Return a node's report, with whatever keeps its guests from connecting."""
    check = survey.endpoints.get(report.name)
    if check is None:
        return report

    guests = name_guests(survey.file.inventory, report.name)
    if report.name in down:
        problem = f"it is down, which cuts off {guests}; to replace it, see docs/guides/phones.md#when-the-hub-is-gone"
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
    states = {report.name: report.state for report in (*survey.reports, *survey.others)}
    for name, check in survey.endpoints.items():
        if name not in states:
            terminal.warn(check.text)
        elif check.result is Result.UNCHECKED and states[name] != "no answer":
            terminal.quote(name, [check.text, *check.remarks])


def _quote_problems(survey: Survey, reports: Sequence[NodeReport], down: Set[str]) -> None:
    """Every node complains about one that is down, each in slightly different words, so only the first is quoted."""
    told: set[str] = set()
    for report in reports:
        subjects = survey.find_subjects(report.name)
        news = [text for text in report.problems if not (text in subjects and subjects[text] <= told)]
        terminal.quote(report.name, (*news, *(f"warning: {text}" for text in report.warnings)))
        told.update(name for text in news for name in down & subjects.get(text, set()))


def _describe_members(members: MemberCheck) -> list[terminal.Shown]:
    def list_cells(label: str, own: Sequence[Member]) -> tuple[object, ...]:
        versions = abbreviate_list(sorted({one.version for one in own if one.version}), 2)
        if label.endswith("*"):
            return f"{sum(one.is_live for one in own)} alive", "", versions
        return own[0].state, own[0].address or "", versions

    return members.describe(("STATE", "ADDRESS", "VERSION"), list_cells)


def _describe_waiting(names: Sequence[str]) -> Iterator[str]:
    """The fingerprints are left out on purpose. One that was copied from here would approve whoever has asked."""
    if names:
        yield from ("", f"Waiting for approval: {abbreviate_list(names, 32)}")
        yield "Anyone with a token can ask, so get the fingerprint from the machine itself, and run:"
        yield "    wesher-owner approve NAME FINGERPRINT"


def list_drift(file: MeshFile, facts: Facts) -> list[str]:
    """Like `list_setting_drift`, but `guests` also stands for those that the node serves."""
    drift, serving = list_setting_drift(file, facts), ServingPlan.of(file, facts)
    return [*dict.fromkeys([*drift, "guests"])] if serving.unlisted or any(serving.list_changes()) else drift


def list_setting_drift(file: MeshFile, facts: Facts) -> list[str]:
    """Return the settings that differ from the file. For those that decide who has access, the ones in force count."""
    wanted = select_changes(file, facts)
    return [one.option.name for one in list_differences(read_settings_in_force(facts), wanted)]


def select_changes(file: MeshFile, facts: Facts) -> dict[str, str]:
    """Return the values that the file gives the node, including the empty ones of the settings that it resets."""
    marked = [variable for variable in facts.from_file if variable in BY_VARIABLE]
    return add_resets(file.select(facts.name.raw), marked)


def _report_stopped(file: MeshFile, facts: Facts, nodes: Mapping[str, Running]) -> NodeReport:
    """Its state is the one that `wesher status` shows on the other nodes."""
    seen = {one.state for node in nodes.values() for one in node.members if one.name == facts.name}
    state = "failed" if seen & {"suspect", "failed"} else "left"
    drift, problems = list_drift(file, facts), ["wesher is not running"]
    return NodeReport(facts.name.raw, state, version=facts.version, drift=drift, problems=problems)


def _report_node(
    file: MeshFile, facts: Facts, owners: Collection[bytes], health: Health, history: GuestHistory
) -> NodeReport:
    name, node, drift = facts.name.raw, require_running(facts), list_drift(file, facts)
    deviations, problems = find_deviations(file.inventory, name, node), [*health.problems[: terminal.MAX_REMARKS]]
    if {*node.owners} != owners and not file.inventory.owners:
        problems.insert(0, "its owners differ from those of most nodes")
    if problem := find_expiry_problem(file.inventory, facts):
        problems.append(problem)
    if problem := find_retired_key(file.inventory, name, {name: facts}, history):
        problems.append(problem)
    expected, rules = [one for one in node.members if one.is_expected], parse_rules(node.allow)
    return NodeReport(
        name=name,
        state="other owners" if {*node.owners} != owners else "problem" if problems else "ok",
        address=str(node.address),
        version=facts.version,
        peers_alive=sum(one.state == "alive" for one in expected),
        peers=len(expected),
        rules=sum(bool(rule.pattern) for rule in rules),
        wide_open=is_wide_open(rules),
        drift=[*drift, *deviations],
        problems=problems,
        warnings=health.warnings[: terminal.MAX_REMARKS],
    )


def _attribute(
    report: NodeReport, subjects: Mapping[str, Set[str]], firewalled: Set[str], down: Set[str]
) -> NodeReport:
    """A node whose firewall has closed still reaches the others, so it is they who see the symptoms, as they do when it
    is down. If that is all that this one reports, point to the cause instead."""
    if report.state != "problem" or report.name in firewalled or not subjects.keys() >= {*report.problems}:
        return report
    if all(names <= down for names in subjects.values()):
        return replace(report, state="affected")
    if not all(named := [firewalled & names for names in subjects.values()]):
        return report
    culprits = abbreviate_list(sorted({name for names in named for name in names}))
    return replace(
        report, state="affected", problems=[f"its problems all involve {culprits}, so fix the firewall there first"]
    )


def find_deviations(inventory: Inventory, name: str, node: Running) -> dict[str, str]:
    """Return the differences that `apply` never touches, by the name of the setting. No text is the node's choice,
    apart from the plain host names that a fix removes from its `unsigned`."""
    found = {}
    if differences := [*census.compare_owners({name: node}, inventory)]:
        found["owner"] = differences[0]
    if node.owners and not node.is_approved:
        found["approval"] = f"{name} is not approved, and may have been revoked; check that your file is up to date"
    if node.unsigned == "all":
        found["unsigned"] = f"{name} admits anyone with the cluster key; to finish closing it, run: wesher-owner init"
    elif node.unsigned and (fix := _make_unsigned_fix(inventory, node)):
        found["unsigned"] = (
            f"{name} admits anyone with the cluster key under a name that is not a Go node's; run: "
            f"wesher-owner run {name} set {fix}"
        )
    if inventory.net not in (None, node.net):
        found["overlay-net"] = f"{name} has the overlay net {node.net}, and the file has {inventory.net}"
    if (fixed := inventory.addresses.get(name.lower(), node.address)) != node.address:
        found["address"] = f"{name} is at {node.address}; to move it, run: wesher-owner address {name} {fixed}"
    return found


def _make_unsigned_fix(inventory: Inventory, node: Running) -> str:
    return census.make_unsigned_fix(node.unsigned.split(","), census.list_go_names([node], inventory))


def _report_member(finding: Finding, *, is_unlisted: bool) -> NodeReport:
    problems = [
        "the mesh file has no login for it; pull the latest, add one, or write ssh = false in its section"
    ] * is_unlisted
    member = finding.member
    return NodeReport(
        name=str(member.name),
        state=member.state,
        login=False,
        address=None if member.address is None else str(member.address),
        version=member.version,
        wide_open=None if finding.silence else finding.verdict is Verdict.WIDE_OPEN,
        drift=None if finding.silence else finding.drift,
        problems=problems,
    )
