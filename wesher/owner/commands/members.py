"""Whether the file is in force on the members that have no login: laptops, instances and pods.

A node that we are logged in to asks them for a digest of their rules. Either of the two could lie, so this finds a
machine that was forgotten, and not one that is hostile.
"""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from wesher.common.access.policy import parse_rules
from wesher.common.access.rules import digest_rules, is_wide_open
from wesher.common.admission.statements import Statements
from wesher.common.config.changes import SETTABLE
from wesher.common.config.options import describe_value
from wesher.common.mesh_file.inventory import Inventory, OwnerEntry, matches, overlaps
from wesher.common.mesh_file.parser import ALLOW, GUESTS, MeshFile
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import MAX_ASKED_MEMBERS, AskMembers, Facts, Member, Running
from wesher.common.rpc.rules_reports import AskedMember, ReportedRules, RulesReports
from wesher.common.wording.text import Colour, Name, Span, abbreviate_list
from wesher.owner import terminal
from wesher.owner.commands import census
from wesher.owner.commands.signing import pool_statements
from wesher.owner.local.project import Selection, list_logins
from wesher.owner.remote.session import Session, retry
from wesher.owner.remote.ssh import TEST_TIMEOUT_S, Host

SILENCE_TIMEOUT_S: Final = 30.0
"""Long enough for gossip to notice that a member which doesn't answer has gone offline."""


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
    GO = "Go node"
    NO_ANSWER = "online, but does not answer"


@dataclass(frozen=True, slots=True)
class Finding:
    """`drift` are the settings that differ from the file. A member may be wide open and have none."""

    member: Member
    verdict: Verdict
    silence: Silence | None = None
    drift: Sequence[str] = ()
    other_owners: Sequence[bytes] = ()
    missing_owners: Sequence[OwnerEntry] = ()
    is_waived: bool = False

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
        owners = "other owners" * ("owner" in self.drift)
        notes = self.silence, "as in the file" * is_meant, owners, "waived" * (self.is_doubtful and self.is_waived)
        return f"{self.verdict} ({'; '.join(filter(None, notes))})" if any(notes) else self.verdict


@dataclass(frozen=True, slots=True)
class MemberCheck:
    """`tokens` are patterns such as `web-*`, including those that have no node at the moment. If the mesh
    `has_had_guests`, a member may still admit some, even if the file no longer has any."""

    file: MeshFile
    findings: Sequence[Finding] = ()
    tokens: Sequence[str] = ()
    has_had_guests: bool = False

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
            for fix in _list_fixes(self.file, one, with_guests=self.has_had_guests):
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
    has_had_guests = bool(inventory.guest_nets) or any(
        own.retired.keys or any(guest.is_from_file for guest in own.guests) for own in facts.values()
    )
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

    def judge(member: Member) -> Finding:
        name, answer = member.name.raw, answers.get(member.name)
        wanted, is_waived = tuple(file.select_rules(name)), matches(selection.waived, name)
        if not has_owner and member.is_live and not member.is_go:  # it can't have any rules
            return Finding(member, Verdict.WIDE_OPEN, drift=["allow"] * bool(wanted), is_waived=is_waived)
        if answer is None or (rules := answer.rules) is None:
            is_live = member.is_live and answer is None
            silence = Silence.GO if member.is_go else Silence.NO_ANSWER if is_live else Silence.OFFLINE
            return Finding(member, Verdict.UNKNOWN, silence, is_waived=is_waived)
        others = [key for key in rules.owners if inventory.owners and key not in inventory.owner_keys]
        missing = [one for one in current if one.key not in rules.owners]
        drift = _compare_rules(file, name, rules, with_guests=has_had_guests) + ["owner"] * bool(others or missing)
        verdict = Verdict.WIDE_OPEN if rules.is_wide_open else Verdict.DIFFERING if drift else Verdict.MATCHING
        return Finding(member, verdict, None, drift, others, missing, is_waived and not others)

    selected_tokens = [one for one in tokens if overlaps(selection.patterns, one)]
    return MemberCheck(file, [*map(judge, members)], selected_tokens, has_had_guests)


def _compare_rules(file: MeshFile, name: str, reported: ReportedRules, *, with_guests: bool) -> list[str]:
    """One digest covers both the rules and the guests, so `allow` may stand for either."""
    rules, guests = tuple(file.select_rules(name)), tuple(file.select_guests(name))
    if reported.digest == digest_rules(rules, guests):
        return []
    is_open_as_meant = with_guests and reported.is_wide_open and not rules
    return ["guests" if is_open_as_meant or reported.digest == digest_rules(rules) else "allow"]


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
            for start in range(0, len(own), MAX_ASKED_MEMBERS):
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


def _list_assignments(file: MeshFile, name: str, *, with_guests: bool) -> Iterator[tuple[str, str, str]]:
    """Yield the setting, operator and value for all that the digest covers. The member may accept other routes too."""
    selected = file.select(name)
    yield "allow", "=", selected.get(ALLOW, "")
    if with_guests:
        yield "guests", "=", selected.get(GUESTS, "")
    if GUESTS in selected and (routes := selected.get(SETTABLE["accept-routes"].env_var)):
        yield "accept-routes", "+=", routes


def _list_fixes(file: MeshFile, finding: Finding, *, with_guests: bool) -> Iterator[tuple[str, ...]]:
    """Yield each as a sentence, followed by its commands."""
    rules, is_replaceable = file.select(finding.member.name.raw).get(ALLOW), bool(finding.member.token)
    if finding.silence:
        yield (
            "its wesher may be too old, or its firewall may drop the question; to see that, run there:",
            "sudo wesher status --check",
        )
    if "allow" in finding.drift and rules is None:
        yield ('the file says nothing about the rules there; add them, or write allow = "" if there should be none',)
    elif {"allow", "guests"}.intersection(finding.drift):
        aim = (
            "to open EVERY port, as the file says"
            if is_wide_open(parse_rules(rules or ""))
            else "to set the file's rules"
        )
        aim = aim if "allow" in finding.drift else "to admit exactly the file's guests"
        assignments = [*_list_assignments(file, finding.member.name.raw, with_guests=with_guests)]
        words = (f"{name}{operator}{shlex.quote(value)}" for name, operator, value in assignments)
        yield f"{aim}, run this there:", f"sudo wesher set {' '.join(words)}"
        if is_replaceable:
            yield (
                "for new instances, put the current mesh file into the user data. For pods, set this in wesher's "
                "ConfigMap instead, and restart them:",
                *(f"{SETTABLE[name].env_var}={value}" for name, _, value in assignments),
            )
    action = "update the user data or ConfigMap, and run this there:" if is_replaceable else "run this there:"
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
