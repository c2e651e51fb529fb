"""Check whether the mesh file is in force on the members that have no login: laptops, instances and pods.

A node that we are logged in to asks them for a report on their rules. No third node can answer for a member, but the
member or the asking node could lie, so this finds a machine that was forgotten, and not one that is hostile.
"""

from __future__ import annotations

import shlex
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from functools import partial
from typing import Final, NamedTuple

from privhelper.addressing import Network
from privhelper.options import AcceptedSubnet
from wesher.common.access.policy import parse_rules
from wesher.common.access.rules import is_wide_open
from wesher.common.config.changes import SETTABLE
from wesher.common.config.guests import GuestAddress
from wesher.common.config.options import describe_value, parse_accepted_routes
from wesher.common.mesh_file.inventory import Inventory, OwnerEntry, matches, overlaps
from wesher.common.mesh_file.parser import ACCEPT_ROUTES, ALLOW, GUESTS, MeshFile
from wesher.common.output.messages import CommandError
from wesher.common.policy.digest import digest_policy
from wesher.common.policy.policy import Policy
from wesher.common.rpc.protocol import MAX_ASKED_MEMBERS, AskMembers, Facts, Member, Running
from wesher.common.rpc.rules_reports import AskedMember, ReportedRules, RulesReports
from wesher.common.wording.text import Colour, Name, Span, abbreviate_list
from wesher.owner import terminal
from wesher.owner.fleet import census
from wesher.owner.fleet.census import list_tokens
from wesher.owner.local.project import Selection, list_logins
from wesher.owner.remote.session import Session, retry
from wesher.owner.remote.ssh import TEST_TIMEOUT_S, Host, HostError

SILENCE_TIMEOUT_S: Final = 30.0
"""Long enough for gossip to notice that a member which doesn't answer has gone offline."""

_DRIFT_NOTES: Final = {
    "owner": "other owners",
    "unsigned": "admits names without approval",
    "accept-routes": "other routes for the guests",
}

MAX_ASKING_S: Final = 180.0
"""How long one node may take to ask all of its members. It could otherwise invent thousands, and hold up a change for
hours."""


class NotInForce(CommandError):
    """Some members without a login may differ from the file, and only somebody else can bring them into line."""

    exit_status = 6


class Verdict(StrEnum):
    MATCHING = "matching"
    DIFFERING = "differing"
    WIDE_OPEN = "wide open"
    UNKNOWN = "unknown"


class Silence(StrEnum):
    """Why a member has reported no rules."""

    OFFLINE = "offline"
    UNASKED = "no node could be asked"
    GO = "Go node"
    NO_ANSWER = "online, but does not answer"


class Assignment(NamedTuple):
    """An argument of `wesher set`. The `operator` is =, += or -=."""

    setting: str
    operator: str
    value: str

    def __str__(self) -> str:
        return f"{self.setting}{self.operator}{shlex.quote(self.value)}"


class _Fix(NamedTuple):
    """A sentence that says what to do about a member, and the lines to paste."""

    text: str
    commands: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Finding:
    """How one member compares with the file.

    drift             the settings that differ; a member that is wide open on purpose has none
    other_owners      the owners that it has and the file lacks
    missing_owners    the file's owners that it lacks
    is_waived         whether --allow-drift excuses it
    unsigned_fix      the arguments of `wesher set` that repair its `unsigned`
    assignments       those that repair its access rules, and the settings that follow from the guests
    """

    member: Member
    verdict: Verdict
    silence: Silence | None = None
    drift: Sequence[str] = ()
    other_owners: Sequence[bytes] = ()
    missing_owners: Sequence[OwnerEntry] = ()
    is_waived: bool = False
    unsigned_fix: str = ""
    assignments: Sequence[Assignment] = ()

    @property
    def label(self) -> str:
        """The pattern of the token that has admitted the member, or else its name."""
        token = self.member.token
        return f"{Name(token.raw[:-1])}*" if token else str(self.member.name)

    @property
    def is_doubtful(self) -> bool:
        return bool(self.drift) or self.silence is Silence.NO_ANSWER

    @property
    def is_failure(self) -> bool:
        return self.is_doubtful and not self.is_waived

    def to_json(self) -> dict[str, object]:
        return {
            "name": str(self.member.name),
            "token": self.label if self.member.token else None,
            "rules": self.verdict,
            "reason": self.silence,
            "drift": None if self.silence else self.drift,
            "waived": self.is_waived,
        }

    def __str__(self) -> str:
        notes: list[str] = []
        if self.silence:
            notes.append(self.silence)
        if self.verdict is Verdict.WIDE_OPEN and not self.drift:
            notes.append("as in the file")
        notes += [text for setting, text in _DRIFT_NOTES.items() if setting in self.drift]
        if self.is_doubtful and self.is_waived:
            notes.append("waived")

        if not notes:
            return self.verdict
        return f"{self.verdict} ({'; '.join(notes)})"


@dataclass(frozen=True, slots=True)
class MemberCheck:
    """The result of `check_members`. `tokens` are patterns such as `web-*`, including those that have no node at the
    moment."""

    file: MeshFile
    findings: Sequence[Finding] = ()
    tokens: Sequence[str] = ()

    def describe(
        self, headings: Sequence[str] = (), list_cells: Callable[[str, list[Member]], Sequence[object]] = lambda *_: ()
    ) -> list[terminal.Shown]:
        """Return a table with one row for each member or token, followed by the fixes.

        The table has a further column for each of the `headings`. Given a row's label and members, `list_cells` returns
        its cells in those columns.
        """
        findings_by_label: dict[str, list[Finding]] = {token: [] for token in self.tokens}
        for finding in self.findings:
            findings_by_label.setdefault(finding.label, []).append(finding)
        if not findings_by_label:
            return []

        rows = []
        for label, findings in sorted(findings_by_label.items()):
            members = [finding.member for finding in findings]
            rows.append((label, *list_cells(label, members), self._summarise(label, findings)))
        table = terminal.Table(("NO LOGIN", *headings, "RULES, BY THEIR OWN WORD"), rows)
        return ["", table, *self._describe_fixes()]

    def _summarise(self, label: str, findings: Sequence[Finding]) -> Span:
        """Return the last cell of a row: a member's verdict, or how many of a token's nodes have each verdict."""
        if not findings:
            if is_wide_open(self.file.select_rules(label)):
                return Span("no nodes; the file leaves them wide open")
            return Span("no nodes")

        has_failure = any(finding.is_failure for finding in findings)
        colour = Colour.WRONG if has_failure else None
        is_token = label.endswith("*")
        if not is_token:
            return Span(str(findings[0]), colour)

        names_by_verdict: dict[str, list[Name]] = {}
        for finding in findings:
            names_by_verdict.setdefault(str(finding), []).append(finding.member.name)
        counts = [f"{len(names)} {verdict}: {abbreviate_list(names, 3)}" for verdict, names in names_by_verdict.items()]
        return Span("; ".join(counts), colour)

    def _describe_fixes(self) -> Iterator[str]:
        """Yield the lines that show each fix once, after the names of all the members that need it."""
        names_by_fix: dict[_Fix, list[Name]] = {}
        for finding in self.findings:
            if finding.is_failure:
                for fix in _list_fixes(self.file, finding):
                    names_by_fix.setdefault(fix, []).append(finding.member.name)

        for fix, names in names_by_fix.items():
            yield ""
            yield f"{abbreviate_list(names)}: {fix.text}"
            for command in fix.commands:
                yield f"    {command}"

    def to_json(self) -> list[dict[str, object]]:
        return [finding.to_json() for finding in self.findings]

    def require(self) -> None:
        """Raise NotInForce if any finding is a failure."""
        failures = [finding for finding in self.findings if finding.is_failure]
        if not failures:
            return

        labels = sorted({failure.label for failure in failures})
        is_certain = all(failure.drift for failure in failures)
        verb = "is not" if is_certain else "may not be"
        message = f"the file {verb} in force on {abbreviate_list(labels)}; fix that as shown above"

        waivable = [failure.label for failure in failures if not failure.other_owners]
        if waivable:
            message += f", or accept it for now, as in --allow-drift {shlex.quote(waivable[0])}"
        raise NotInForce(message)


def check_members(session: Session, file: MeshFile, facts: Mapping[str, Facts], selection: Selection) -> MemberCheck:
    """Have the running nodes ask the selected members that have no login, and compare the answers with the file.
    Raises CommandError if a word of the `selection` matches nothing."""
    inventory = file.inventory
    logins = list_logins(inventory)
    nodes = census.list_running(facts)
    members = _list_members_without_login(inventory, nodes.values(), logins)
    tokens = list_tokens(nodes.values(), inventory)
    selection.check([*logins, *members, *tokens], inventory.guests)
    census.quote_unsigned(nodes)

    selected_members = [
        member for name, member in members.items() if matches(selection.patterns, name) and selection.is_affected(name)
    ]
    selected_tokens = [token for token in tokens if overlaps(selection.patterns, token)]

    judge = _Judge(file, nodes.values(), selection.waived)
    answers: dict[Name, AskedMember] = {}
    if judge.has_owner:
        asked = {member.name for member in selected_members if _can_answer(member)}
        # A member whose drift the user has waived is asked too, but we don't wait for its answer.
        awaited = {name for name in asked if not matches(selection.waived, name.raw)}
        answers = _Inquiry(session, nodes, asked, awaited).run()

    findings = [judge.assess(member, answers.get(member.name)) for member in selected_members]
    return MemberCheck(file, findings, selected_tokens)


def _list_members_without_login(
    inventory: Inventory, nodes: Iterable[Running], logins: Collection[str]
) -> dict[str, Member]:
    """Return them by name. One that is in the file, but that no node knows, has the state "absent"."""
    members = {name: Member(name=Name(name), state="absent") for name in inventory.nodes if name not in logins}
    for member in census.list_others(nodes, logins):
        members[member.name.raw] = member
    return members


def _can_answer(member: Member) -> bool:
    return member.is_live and not member.is_go


class _Judge:
    """Compares what a member reports with the `file`. `waived` are the patterns of --allow-drift."""

    def __init__(self, file: MeshFile, nodes: Collection[Running], waived: Sequence[str]) -> None:
        inventory = file.inventory
        self._file = file
        self._nodes = nodes
        self._waived = waived
        self._go_names = census.list_go_names(nodes, inventory)
        self.has_owner = bool(inventory.owners) or any(node.owners for node in nodes)

        # An owner that any node lacks may have been removed, so no fix must bring them back.
        self._current_owners = census.list_unanimous_owners(inventory.owners, nodes)

    def assess(self, member: Member, answer: AskedMember | None) -> Finding:
        """Return the finding for a member, whether or not it has answered."""
        name = member.name.raw
        is_waived = matches(self._waived, name)
        if not self.has_owner and _can_answer(member):  # without an owner, it can't have any rules
            drift = ["allow"] if self._file.select_rules(name) else []
            assignments = _list_assignments(self._file, member, None)
            return Finding(member, Verdict.WIDE_OPEN, drift=drift, is_waived=is_waived, assignments=assignments)

        if answer is None or answer.rules is None:
            return Finding(member, Verdict.UNKNOWN, self._explain_silence(member, answer), is_waived=is_waived)
        return self._assess_report(member, answer.rules, is_waived=is_waived)

    def _explain_silence(self, member: Member, answer: AskedMember | None) -> Silence:
        """Return why a member has reported no rules. If there is an `answer`, it says that the member is offline."""
        if not self._nodes:
            return Silence.UNASKED
        if member.is_go:
            return Silence.GO
        if member.is_live and answer is None:
            return Silence.NO_ANSWER
        return Silence.OFFLINE

    def _assess_report(self, member: Member, reported: ReportedRules, *, is_waived: bool) -> Finding:
        """Return the finding for a member that has reported its rules, its owners and its `unsigned`."""
        other_owners = self._list_other_owners(reported)
        missing_owners = [owner for owner in self._current_owners if owner.key not in reported.owners]
        unsigned_fix = census.make_unsigned_fix([name.raw for name in reported.unsigned], self._go_names)

        drift = []
        setting = _find_differing_setting(self._file, member.name.raw, reported)
        if setting:
            drift.append(setting)
        if other_owners or missing_owners:
            drift.append("owner")
        if unsigned_fix:
            drift.append("unsigned")

        if reported.is_wide_open:
            verdict = Verdict.WIDE_OPEN
        elif drift:
            verdict = Verdict.DIFFERING
        else:
            verdict = Verdict.MATCHING

        return Finding(
            member,
            verdict,
            drift=drift,
            other_owners=other_owners,
            missing_owners=missing_owners,
            is_waived=is_waived and not other_owners,  # --allow-drift never excuses an owner that the file lacks
            unsigned_fix=unsigned_fix,
            assignments=_list_assignments(self._file, member, reported),
        )

    def _list_other_owners(self, reported: ReportedRules) -> list[bytes]:
        """Return the member's owners that the file lacks. A file without any owners has no say in this."""
        inventory = self._file.inventory
        if not inventory.owners:
            return []
        return [key for key in reported.owners if key not in inventory.owner_keys]


def _find_differing_setting(file: MeshFile, name: str, reported: ReportedRules) -> str | None:
    """Return the first setting in which a member differs from the file ("allow", "guests" or "accept-routes"), or None
    if all three agree."""
    rules = tuple(file.select_rules(name))
    guests = tuple(file.select_guests(name))

    # The member reports a single digest of its rules and its guests, so a mismatch may be due to either.
    if reported.digest != digest_policy(Policy(rules, guests)):
        has_right_rules_but_no_guests = reported.digest == digest_policy(Policy(rules))
        if has_right_rules_but_no_guests:
            return "guests"

        # If the file has no rules and the member opens every port, the two agree on the rules.
        are_both_wide_open = reported.is_wide_open and not rules
        if are_both_wide_open and reported.has_guests:
            return "guests"
        return "allow"  # we can't tell which of the two differs, so we name the rules

    # Of the accepted routes, only those that lead to the member's guests are compared.
    wanted_gateways = _find_guest_gateways(_list_file_routes(file, name), guests)
    actual_gateways = _find_guest_gateways(_list_reported_routes(reported), guests)
    if actual_gateways != wanted_gateways:
        return "accept-routes"
    return None


def _list_file_routes(file: MeshFile, name: str) -> Sequence[AcceptedSubnet]:
    text = file.select(name).get(ACCEPT_ROUTES)
    return parse_accepted_routes(text) if text else ()


def _list_reported_routes(reported: ReportedRules) -> Sequence[AcceptedSubnet]:
    routes = []
    for route in reported.accept_routes:
        gateways = tuple(name.raw for name in route.gateways)
        routes.append(AcceptedSubnet(route.subnet, gateways))
    return routes


def _find_guest_gateways(routes: Iterable[AcceptedSubnet], guests: Sequence[GuestAddress]) -> dict[Network, set[str]]:
    """Return the accepted subnets that hold any of these guests, each with the nodes that can send as them."""
    gateways_by_subnet = {}
    for subnet, gateways in routes:
        if any(guest.address in subnet for guest in guests):
            gateways_by_subnet[subnet] = {name.lower() for name in gateways}
    return gateways_by_subnet


def list_ignoring(session: Session, nodes: Mapping[str, Running], owner: bytes, skipped: Collection[str]) -> list[Name]:
    """Return the members that say they don't have this `owner`, apart from the `nodes` and the `skipped` names. Each is
    asked only once."""
    members = census.list_others(nodes.values(), {*nodes, *skipped})
    asked = {member.name for member in members if _can_answer(member)}
    answers = _Inquiry(session, nodes, asked, awaited=set()).run()
    return [name for name, answer in answers.items() if answer.rules and owner not in answer.rules.owners]


class _Inquiry:
    """Has the `nodes` ask the `asked` members for their rules.

    A member's witnesses are the nodes that see it live. In each round, the next witness of every silent member asks it,
    public ones first. The rounds go on until the `awaited` members have answered or gone offline, or time is up.
    """

    def __init__(self, session: Session, nodes: Mapping[str, Running], asked: set[Name], awaited: set[Name]) -> None:
        self._session = session
        self._awaited = awaited
        self._answers: dict[Name, AskedMember] = {}
        self._tries: Counter[Name] = Counter()

        self._witnesses: dict[Name, list[str]] = {name: [] for name in sorted(asked)}
        public_first = sorted(nodes, key=lambda name: nodes[name].is_hidden)
        for witness in public_first:
            for member in nodes[witness].members:
                if member.is_live and member.name in asked:
                    self._witnesses[member.name].append(witness)

    def run(self) -> dict[Name, AskedMember]:
        """Return each member's report, or word that it has gone offline. Those that stay silent are left out."""
        if self._witnesses:
            with terminal.step("members without a login", "asking for their rules"):
                retry(SILENCE_TIMEOUT_S, self._run_round)
        return self._answers

    def _run_round(self) -> bool:
        """Have each silent member asked once more, and return whether all the awaited answers are there."""
        turns: dict[Name, str] = {}
        for name, witnesses in self._witnesses.items():
            if name not in self._answers:
                turns[name] = witnesses[self._tries[name] % len(witnesses)]
                self._tries[name] += 1

        _, failures = self._session.try_each(partial(self._ask_through, turns=turns), set(turns.values()))
        for witness, error in failures.items():
            terminal.quote(witness, error.lines)
        return self._awaited <= self._answers.keys()

    def _ask_through(self, host: Host, turns: Mapping[Name, str]) -> None:
        """Have one witness ask the members that `turns` assigns to it, in batches. Raises HostError if it fails, or
        takes too long."""
        names = [name for name, witness in turns.items() if witness == host.name]
        deadline = time.monotonic() + MAX_ASKING_S
        for start in range(0, len(names), MAX_ASKED_MEMBERS):
            if time.monotonic() > deadline:
                raise HostError("it takes too long to ask the members that it lists")

            batch = tuple(names[start : start + MAX_ASKED_MEMBERS])
            reports = host.ask(AskMembers(names=batch), RulesReports, TEST_TIMEOUT_S)
            for answer in reports.members:
                is_conclusive = answer.rules is not None or not answer.is_live
                if is_conclusive and answer.name in names:
                    self._answers[answer.name] = answer


def _list_assignments(file: MeshFile, member: Member, reported: ReportedRules | None) -> list[Assignment]:
    """Return the arguments of `wesher set` that give a member the file's rules and guests.

    What is set or added comes from the file alone, so a node that lies about the member can't open anything."""
    settings = file.select(member.name.raw)
    assignments = [Assignment("allow", "=", settings.get(ALLOW, ""))]
    if GUESTS in settings:
        assignments.append(Assignment("guests", "=", settings[GUESTS]))
        assignments += _list_route_assignments(file, member, reported)
    elif reported and reported.has_guests:
        assignments.append(Assignment("guests", "=", ""))
    return assignments


def _list_route_assignments(file: MeshFile, member: Member, reported: ReportedRules | None) -> Iterator[Assignment]:
    """Yield the arguments of `wesher set` that make a member accept the file's routes.

    The routes that the member already advertises or accepts are only removed if they conflict with the file's.
    """
    name = member.name.raw
    wanted_routes = _list_file_routes(file, name)
    if not wanted_routes:
        return

    # Stop advertising the guests' networks. `wesher set` refuses guests whose network is both advertised and accepted.
    guest_nets = _find_guest_gateways(wanted_routes, file.select_guests(name)).keys()
    for subnet in member.subnets:
        if any(subnet.overlaps(net) for net in guest_nets):
            yield Assignment("routes", "-=", str(subnet))

    # Stop accepting other routes that overlap the file's, because `wesher set` refuses that too.
    if reported:
        for route in _list_reported_routes(reported):
            if route not in wanted_routes and any(route.network.overlaps(wanted.network) for wanted in wanted_routes):
                yield Assignment("accept-routes", "-=", str(route.network))

    yield Assignment("accept-routes", "+=", file.select(name)[ACCEPT_ROUTES])


def _list_fixes(file: MeshFile, finding: Finding) -> Iterator[_Fix]:
    """Yield a fix for each thing that is wrong with a member, in the order in which to apply them."""
    action = "run this there:"
    if finding.member.token:  # such a node may be replaced at any time, so its template must change too
        action = "update the user data or ConfigMap, and run this there:"

    has_not_reported_rules = finding.silence is not None
    if has_not_reported_rules:
        yield _Fix(
            "it may not be approved, its firewall may drop the question, or another node may have "
            "advertised a false address for it; to learn more, run there:",
            ("sudo wesher status --check",),
        )

    # This comes before the rules, because `wesher set` refuses rules and gateways that `unsigned` would undermine.
    if finding.unsigned_fix:
        yield _Fix(
            f"anyone with the cluster key can connect under a name that is not a Go node's; {action}",
            (f"sudo wesher set {finding.unsigned_fix}",),
        )
    yield from _list_rule_fixes(file, finding)

    for owner in finding.missing_owners:
        yield _Fix(
            f"the revocations and approvals of {owner} are ignored; {action}",
            (f"sudo wesher set owner+={describe_value((owner.key,))}",),
        )
    for key in finding.other_owners:
        yield _Fix(
            f"the owner {OwnerEntry(key)} is not in the file; if your copy is up to date, {action}",
            (f"sudo wesher set --force owner-={describe_value((key,))}",),
        )


def _list_rule_fixes(file: MeshFile, finding: Finding) -> Iterator[_Fix]:
    """Yield the fixes for a member whose rules, guests or accepted routes differ from the file."""
    if not any(setting in finding.drift for setting in ("allow", "guests", "accept-routes")):
        return

    file_rules = file.select(finding.member.name.raw).get(ALLOW)
    have_rules_drifted = "allow" in finding.drift
    if have_rules_drifted and file_rules is None:
        yield _Fix('the file says nothing about the rules there; add them, or write allow = "" if there should be none')
        return

    if not have_rules_drifted:
        aim = "to admit exactly the file's guests"
    elif is_wide_open(parse_rules(file_rules or "")):
        aim = "to open EVERY port, as the file says"
    else:
        aim = "to set the file's rules"
    arguments = " ".join(map(str, finding.assignments))
    yield _Fix(f"{aim}, run this there:", (f"sudo wesher set {arguments}",))

    if finding.member.token:  # such a node may be replaced at any time, so its template must change too
        # A variable holds a setting's whole value, so it needs no removals.
        values = {setting: value for setting, operator, value in finding.assignments if operator != "-="}
        variables = tuple(f"{SETTABLE[setting].env_var}={value}" for setting, value in values.items())
        yield _Fix(
            "for new instances, put the current mesh file into the user data. For pods, set this in wesher's "
            "ConfigMap instead, and restart them:",
            variables,
        )
