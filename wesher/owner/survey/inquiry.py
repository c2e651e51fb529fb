"""Have the nodes that we are logged in to ask the members without a login for a report on their rules."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import Final

from wesher.common.mesh_file.inventory import matches
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.rpc.protocol import MAX_ASKED_MEMBERS, AskMembers, Member, Running
from wesher.common.rpc.rules_reports import AskedMember, RulesReports
from wesher.common.wording.text import Name
from wesher.owner import terminal
from wesher.owner.fleet import census
from wesher.owner.fleet.members import MemberJudge, MemberState, can_answer
from wesher.owner.remote.session import Session, retry
from wesher.owner.remote.ssh import TEST_TIMEOUT_S, Host, HostError

SILENCE_TIMEOUT_S: Final = 30.0
"""Long enough for gossip to notice that a member which doesn't answer has gone offline."""

MAX_ASKING_S: Final = 180.0
"""How long one node may take to ask all of its members. It could otherwise invent thousands, and hold up a change for
hours."""


def check_members(
    session: Session, file: MeshFile, nodes: Mapping[str, Running], members: Sequence[Member], waived: Sequence[str]
) -> list[MemberState]:
    """Have the running `nodes` ask these `members`, which have no login, for their rules, and compare the answers with
    the file.

    `waived` are the patterns of --allow-drift. A member that matches one is asked too, but we don't wait for its
    answer.
    """
    if not members:
        return []

    judge = MemberJudge(file, nodes.values(), waived)
    answers: dict[Name, AskedMember] = {}
    if judge.has_owner:  # in a mesh without an owner, no member can have rules to ask for
        asked = {member.name for member in members if can_answer(member)}
        awaited = {name for name in asked if not matches(waived, name.raw)}
        answers = _Inquiry(session, nodes, asked, awaited).run()
    return [judge.assess(member, answers.get(member.name)) for member in members]


def list_ignoring(session: Session, nodes: Mapping[str, Running], owner: bytes, skipped: Collection[str]) -> list[Name]:
    """Return the members without a login that say they don't trust this `owner`, and so would ignore what that key
    signs.

    The members named in `skipped` aren't asked. The running `nodes` ask every other member once, and a member that
    doesn't answer isn't returned.
    """
    members = census.list_others(nodes.values(), known={*nodes, *skipped})
    asked = {member.name for member in members if can_answer(member)}
    answers = _Inquiry(session, nodes, asked, awaited=set()).run()  # with nobody awaited, there is only one round
    return [name for name, answer in answers.items() if answer.rules and owner not in answer.rules.owners]


class _Inquiry:
    """Has the `nodes` ask the `asked` members for their rules.

    A member's *witnesses* are the nodes that see it live, with the public nodes before those behind NAT. In each round,
    every member that hasn't answered yet is asked by one of its witnesses, which take turns. The rounds go on until the
    `awaited` members have answered or gone offline, or time is up.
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
        """Ask each member that hasn't answered yet through its next witness. Return whether all the awaited members
        have now answered or gone offline."""
        witness_by_member: dict[Name, str] = {}
        for name, witnesses in self._witnesses.items():
            if name not in self._answers:
                witness_by_member[name] = witnesses[self._tries[name] % len(witnesses)]
                self._tries[name] += 1

        ask = partial(self._ask_through, witness_by_member=witness_by_member)
        _, failures = self._session.try_each(ask, set(witness_by_member.values()))
        for witness, error in failures.items():
            terminal.quote(witness, error.lines)
        return self._awaited <= self._answers.keys()

    def _ask_through(self, host: Host, witness_by_member: Mapping[Name, str]) -> None:
        """Have one witness ask the members that are assigned to it in this round, and store their answers.

        Raises HostError if the witness fails, or takes too long.
        """
        names = [name for name, witness in witness_by_member.items() if witness == host.name]
        deadline = time.monotonic() + MAX_ASKING_S
        for start in range(0, len(names), MAX_ASKED_MEMBERS):
            if time.monotonic() > deadline:
                raise HostError("it takes too long to ask the members that it lists")

            batch = tuple(names[start : start + MAX_ASKED_MEMBERS])
            reports = host.ask(AskMembers(names=batch), RulesReports, TEST_TIMEOUT_S)
            for answer in reports.members:
                # A member that is silent but still live is left for the next round.
                is_conclusive = answer.rules is not None or not answer.is_live
                if is_conclusive and answer.name in names:
                    self._answers[answer.name] = answer
