"""Whether the file is in force on the members that have no login: laptops, instances and pods.

A node that we are logged in to asks them for a report on their rules. No third node can answer for a member, but either
of the two could lie, so this finds a machine that was forgotten, and not one that is hostile.
"""

from __future__ import annotations

import shlex
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final, NamedTuple

from privhelper.addressing import Network
from privhelper.options import AcceptedSubnet
from wesher.common.access.policy import parse_rules
from wesher.common.access.rules import digest_rules, is_wide_open
from wesher.common.admission.statements import Statements
from wesher.common.config.changes import SETTABLE
from wesher.common.config.guests import GuestAddress
from wesher.common.config.options import describe_value, parse_accepted_routes
from wesher.common.mesh_file.inventory import Inventory, OwnerEntry, matches, overlaps
from wesher.common.mesh_file.parser import ACCEPT_ROUTES, ALLOW, GUESTS, MeshFile
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import MAX_ASKED_MEMBERS, AskMembers, Facts, Member, Running
from wesher.common.rpc.rules_reports import AskedMember, ReportedRules, RulesReports
from wesher.common.wording.text import Colour, Name, Span, abbreviate_list
from wesher.owner import terminal
from wesher.owner.commands import census
from wesher.owner.commands.signing import pool_statements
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
"""For all the members that one node asks. It could otherwise invent thousands, and hold up a change for hours."""


class NotInForce(CommandError):
    """Only somebody else can bring these members into line with the file."""

    exit_status = 6


class Verdict(StrEnum):
    MATCHING = "matching"
    DIFFERING = "differing"
    WIDE_OPEN = "wide open"
    UNKNOWN = "unknown"


class Silence(StrEnum):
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


@dataclass(frozen=True, slots=True)
class Finding:
    """`drift` are the settings that differ from the file. A member may be wide open and have none.

    `unsigned_fix` and `assignments` are what `wesher set` needs there to repair `unsigned`, and the access rules with
    all that follows from the guests."""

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
        """Its name, or the pattern of its token."""
        token = self.member.token
        return f"{Name(token.raw[:-1])}*" if token else str(self.member.name)

    @property
    def is_doubtful(self) -> bool:
        return bool(self.drift) or self.silence is Silence.NO_ANSWER

    @property
    def is_failure(self) -> bool:
        return self.is_doubtful and not self.is_waived

    def __str__(self) -> str:
        is_meant = self.verdict is Verdict.WIDE_OPEN and not self.drift
        causes = [text for setting, text in _DRIFT_NOTES.items() if setting in self.drift]
        notes = self.silence, "as in the file" * is_meant, *causes, "waived" * (self.is_doubtful and self.is_waived)
        return f"{self.verdict} ({'; '.join(filter(None, notes))})" if any(notes) else self.verdict


@dataclass(frozen=True, slots=True)
class MemberCheck:
    """`tokens` are patterns such as `web-*`, including those that have no node at the moment."""

    file: MeshFile
    findings: Sequence[Finding] = ()
    tokens: Sequence[str] = ()

    def _summarise(self, label: str, findings: Sequence[Finding]) -> Span:
        if not findings:
            return Span("no nodes" + "; the file leaves them wide open" * is_wide_open(self.file.select_rules(label)))
        names: dict[str, list[Name]] = {}
        for one in findings:
            names.setdefault(str(one), []).append(one.member.name)
        counted = "; ".join(f"{len(own)} {text}: {abbreviate_list(own, 3)}" for text, own in names.items())
        colour = Colour.WRONG if any(one.is_failure for one in findings) else None
        return Span(counted if label.endswith("*") else str(findings[0]), colour)

    def describe(
        self, headings: Sequence[str] = (), list_cells: Callable[[str, list[Member]], Sequence[object]] = lambda *_: ()
    ) -> list[terminal.Shown]:
        """Return a table and the fixes. Given a line's label and members, `list_cells` fills any further `headings`."""
        groups: dict[str, list[Finding]] = {token: [] for token in self.tokens}
        for one in self.findings:
            groups.setdefault(one.label, []).append(one)
        rows = [
            (label, *list_cells(label, [one.member for one in own]), self._summarise(label, own))
            for label, own in sorted(groups.items())
        ]
        table = terminal.Table(("NO LOGIN", *headings, "RULES, BY THEIR OWN WORD"), rows)
        return ["", table, *self._describe_fixes()] if rows else []

    def _describe_fixes(self) -> Iterator[str]:
        """Members share a fix if it is the same."""
        names: dict[tuple[str, ...], list[Name]] = {}
        for one in (one for one in self.findings if one.is_failure):
            for fix in _list_fixes(self.file, one):
                names.setdefault(fix, []).append(one.member.name)
        for (text, *commands), own in names.items():
            yield from ("", f"{abbreviate_list(own)}: {text}", *(f"    {command}" for command in commands))

    def to_json(self) -> list[dict[str, object]]:
        return [
            {
                "name": str(one.member.name),
                "token": one.member.token and one.label,
                "rules": one.verdict,
                "reason": one.silence,
                "drift": None if one.silence else one.drift,
                "waived": one.is_waived,
            }
            for one in self.findings
        ]

    def require(self) -> None:
        """Raise NotInForce if any finding is a failure."""
        if labels := sorted({one.label for one in self.findings if one.is_failure}):
            verb = "is not" if all(one.drift for one in self.findings if one.is_failure) else "may not be"
            waivable = [one.label for one in self.findings if one.is_failure and not one.other_owners]
            waiver = f", or accept it for now, as in --allow-drift {shlex.quote(waivable[0])}" if waivable else ""
            raise NotInForce(f"the file {verb} in force on {abbreviate_list(labels)}; fix that as shown above{waiver}")


def list_tokens(nodes: Iterable[Running], inventory: Inventory) -> list[str]:
    """Return the patterns of the tokens that aren't revoked. The `nodes` must have been asked for their statements."""
    signed = pool_statements(nodes, inventory.owner_keys, inventory.net) if inventory.net else ()
    return sorted({f"{Name(one.prefix)}*" for one in Statements(signed).tokens})


def check_members(session: Session, file: MeshFile, facts: Mapping[str, Facts], selection: Selection) -> MemberCheck:
    """Have the running nodes ask the selected members that have no login. Raises CommandError if a word of the
    `selection` matches nothing."""
    inventory, logins, nodes = file.inventory, list_logins(file.inventory), census.list_running(facts)
    known = {name: Member(name=Name(name), state="absent") for name in inventory.nodes if name not in logins}
    known |= {one.name.raw: one for one in census.list_others(nodes.values(), logins)}
    tokens = list_tokens(nodes.values(), inventory)
    selection.check([*logins, *known, *tokens], inventory.guests)
    census.quote_unsigned(nodes)
    members = [one for name, one in known.items() if matches(selection.patterns, name) and selection.is_affected(name)]
    has_owner = bool(inventory.owners) or any(node.owners for node in nodes.values())
    asked = {one.name for one in members if has_owner and one.is_live and not one.is_go}
    answers = _ask(session, nodes, asked, {name for name in asked if not matches(selection.waived, name.raw)})
    # An owner that any node lacks may have been removed, so no fix must bring them back.
    current = [one for one in inventory.owners if all(one.key in node.owners for node in nodes.values())]
    go_names = census.list_go_names(nodes.values(), inventory)

    def judge(member: Member) -> Finding:
        name, answer = member.name.raw, answers.get(member.name)
        wanted, is_waived = tuple(file.select_rules(name)), matches(selection.waived, name)
        if not has_owner and member.is_live and not member.is_go:  # it can't have any rules
            drift = ["allow"] if wanted else []
            assignments = _list_assignments(file, member, None)
            return Finding(member, Verdict.WIDE_OPEN, drift=drift, is_waived=is_waived, assignments=assignments)
        if not nodes:
            return Finding(member, Verdict.UNKNOWN, Silence.UNASKED, is_waived=is_waived)
        if answer is None or (rules := answer.rules) is None:
            is_live = member.is_live and answer is None
            silence = Silence.GO if member.is_go else Silence.NO_ANSWER if is_live else Silence.OFFLINE
            return Finding(member, Verdict.UNKNOWN, silence, is_waived=is_waived)
        others = [key for key in rules.owners if inventory.owners and key not in inventory.owner_keys]
        missing = [one for one in current if one.key not in rules.owners]
        unsigned_fix = census.make_unsigned_fix([unsigned.raw for unsigned in rules.unsigned], go_names)
        drift = _compare_rules(file, name, rules)
        if others or missing:
            drift.append("owner")
        if unsigned_fix:
            drift.append("unsigned")
        verdict = Verdict.WIDE_OPEN if rules.is_wide_open else Verdict.DIFFERING if drift else Verdict.MATCHING
        return Finding(
            member,
            verdict,
            drift=drift,
            other_owners=others,
            missing_owners=missing,
            is_waived=is_waived and not others,
            unsigned_fix=unsigned_fix,
            assignments=_list_assignments(file, member, rules),
        )

    selected_tokens = [one for one in tokens if overlaps(selection.patterns, one)]
    return MemberCheck(file, [*map(judge, members)], selected_tokens)


def _compare_rules(file: MeshFile, name: str, reported: ReportedRules) -> list[str]:
    """Return the first of a member's allow, guests and accept-routes that differs from the file, as a list. One digest
    covers both the rules and the guests, so `allow` may stand for either."""
    rules, guests = tuple(file.select_rules(name)), tuple(file.select_guests(name))
    if reported.digest == digest_rules(rules, guests):
        wanted = _find_guest_gateways(_list_file_routes(file, name), guests)
        actual = _find_guest_gateways(_list_reported_routes(reported), guests)
        return [] if actual == wanted else ["accept-routes"]
    is_open_as_meant = reported.has_guests and reported.is_wide_open and not rules
    return ["guests" if is_open_as_meant or reported.digest == digest_rules(rules) else "allow"]


def _list_file_routes(file: MeshFile, name: str) -> Sequence[AcceptedSubnet]:
    text = file.select(name).get(ACCEPT_ROUTES)
    return parse_accepted_routes(text) if text else ()


def _list_reported_routes(reported: ReportedRules) -> Sequence[AcceptedSubnet]:
    return [
        AcceptedSubnet(route.subnet, tuple(name.raw for name in route.gateways)) for route in reported.accept_routes
    ]


def _find_guest_gateways(routes: Iterable[AcceptedSubnet], guests: Sequence[GuestAddress]) -> dict[Network, set[str]]:
    """Return the accepted subnets that hold any of these guests, each with the nodes that can send as them."""
    return {
        subnet: {name.lower() for name in gateways}
        for subnet, gateways in routes
        if any(guest.address in subnet for guest in guests)
    }


def list_ignoring(session: Session, nodes: Mapping[str, Running], owner: bytes, skipped: Collection[str]) -> list[Name]:
    """Return the other members that say they don't have this `owner`. Each is asked only once."""
    others = census.list_others(nodes.values(), {*nodes, *skipped})
    answers = _ask(session, nodes, {one.name for one in others if one.is_live and not one.is_go}, awaited=set())
    return [name for name, one in answers.items() if one.rules and owner not in one.rules.owners]


def _ask(
    session: Session, nodes: Mapping[str, Running], names: set[Name], awaited: set[Name]
) -> dict[Name, AskedMember]:
    """Return each member's report, or word that it has gone offline. Until the `awaited` ones have either, every node
    that sees a silent member takes its turn, public ones first."""
    witnesses: dict[Name, list[str]] = {name: [] for name in sorted(names)}
    for witness in sorted(nodes, key=lambda name: nodes[name].is_hidden):
        for member in (one for one in nodes[witness].members if one.is_live and one.name in names):
            witnesses[member.name].append(witness)
    answers, tries = dict[Name, AskedMember](), Counter[Name]()

    def ask_once() -> bool:
        turns = {name: own[tries[name] % len(own)] for name, own in witnesses.items() if name not in answers}
        tries.update(turns.keys())

        def ask(host: Host) -> None:
            own = [name for name, witness in turns.items() if witness == host.name]
            deadline = time.monotonic() + MAX_ASKING_S
            for start in range(0, len(own), MAX_ASKED_MEMBERS):
                if time.monotonic() > deadline:
                    raise HostError("it takes too long to ask the members that it lists")
                request = AskMembers(names=tuple(own[start : start + MAX_ASKED_MEMBERS]))
                found = host.ask(request, RulesReports, TEST_TIMEOUT_S).members
                answers.update({one.name: one for one in found if one.name in own and (one.rules or not one.is_live)})

        for witness, error in session.try_each(ask, {*turns.values()})[1].items():
            terminal.quote(witness, error.lines)
        return awaited <= answers.keys()

    if names:
        with terminal.step("members without a login", "asking for their rules"):
            retry(SILENCE_TIMEOUT_S, ask_once)
    return answers


def _list_assignments(file: MeshFile, member: Member, reported: ReportedRules | None) -> list[Assignment]:
    """Return what gives a member the file's rules and guests. It keeps any other routes that aren't in their way.

    What is set or added comes from the file alone, so a node that lies about the member can't open anything."""
    name = member.name.raw
    selected = file.select(name)
    assignments = [Assignment("allow", "=", selected.get(ALLOW, ""))]
    if GUESTS in selected or (reported and reported.has_guests):
        assignments.append(Assignment("guests", "=", selected.get(GUESTS, "")))
    wanted = _list_file_routes(file, name)
    if GUESTS not in selected or not wanted:
        return assignments

    # `wesher set` refuses routes that overlap, and guests in a subnet that the node both advertises and accepts.
    accepted = _list_reported_routes(reported) if reported else []
    guest_nets = _find_guest_gateways(wanted, file.select_guests(name))
    for subnet in member.subnets:
        if any(subnet.overlaps(net) for net in guest_nets):
            assignments.append(Assignment("routes", "-=", str(subnet)))
    for route in accepted:
        if route not in wanted and any(route.network.overlaps(other.network) for other in wanted):
            assignments.append(Assignment("accept-routes", "-=", str(route.network)))
    assignments.append(Assignment("accept-routes", "+=", selected[ACCEPT_ROUTES]))
    return assignments


def _list_fixes(file: MeshFile, finding: Finding) -> Iterator[tuple[str, ...]]:
    """Yield each as a sentence, followed by its commands."""
    rules, is_replaceable = file.select(finding.member.name.raw).get(ALLOW), bool(finding.member.token)
    action = "update the user data or ConfigMap, and run this there:" if is_replaceable else "run this there:"
    if finding.silence:
        yield (
            "its wesher may be too old or not approved, its firewall may drop the question, or another node may have "
            "advertised a false address for it; to learn more, run there:",
            "sudo wesher status --check",
        )
    if finding.unsigned_fix:  # first, because `wesher set` refuses rules and gateways that `unsigned` would undermine
        yield (
            f"anyone with the cluster key can connect under a name that is not a Go node's; {action}",
            f"sudo wesher set {finding.unsigned_fix}",
        )
    if "allow" in finding.drift and rules is None:
        yield ('the file says nothing about the rules there; add them, or write allow = "" if there should be none',)
    elif {"allow", "guests", "accept-routes"}.intersection(finding.drift):
        aim = (
            "to open EVERY port, as the file says"
            if is_wide_open(parse_rules(rules or ""))
            else "to set the file's rules"
        )
        aim = aim if "allow" in finding.drift else "to admit exactly the file's guests"
        yield f"{aim}, run this there:", f"sudo wesher set {' '.join(map(str, finding.assignments))}"
        if is_replaceable:
            values = {name: value for name, operator, value in finding.assignments if operator != "-="}
            yield (
                "for new instances, put the current mesh file into the user data. For pods, set this in wesher's "
                "ConfigMap instead, and restart them:",
                *(f"{SETTABLE[name].env_var}={value}" for name, value in values.items()),
            )
    for owner in finding.missing_owners:
        yield (
            f"the revocations and approvals of {owner} are ignored; {action}",
            f"sudo wesher set owner+={describe_value((owner.key,))}",
        )
    for key in finding.other_owners:
        yield (
            f"the owner {OwnerEntry(key)} is not in the file; if your copy is up to date, {action}",
            f"sudo wesher set --force owner-={describe_value((key,))}",
        )
