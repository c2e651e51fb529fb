"""Ask the nodes for their records of who connected."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

from wesher.common.connections.entries import MAX_CLOCK_ERROR_S, Excerpt, Gap, GetRuleUses, RuleUses, SearchRecord
from wesher.common.rpc.protocol import Facts
from wesher.owner.fleet.fleet import Fleet
from wesher.owner.remote.session import Session
from wesher.owner.remote.ssh import TEST_TIMEOUT_S, Host, TooOld


def search_records(
    session: Session, question: SearchRecord, names: Iterable[str], facts: Mapping[str, Facts], now: int
) -> dict[str, Excerpt]:
    """Return the answer of each of these nodes. For one that gives none, it is a gap that says why, and a node that
    fails is also set aside."""

    def make_gap(reason: str) -> Excerpt:
        return Excerpt(gaps=(Gap(first=question.since, last=now, reason=reason),))

    def ask(host: Host) -> Excerpt:
        try:
            excerpt = host.ask(question, Excerpt, TEST_TIMEOUT_S)
        except TooOld:
            return make_gap("old")
        if facts[host.name].clock_skew_s > MAX_CLOCK_ERROR_S:  # it has searched another period than we mean
            return replace(excerpt, gaps=(*make_gap("skew").gaps, *excerpt.gaps))
        return excerpt

    names = list(names)
    answers = session.each("searching its record", ask, [name for name in names if name in facts])
    return {
        name: answers.get(name) or make_gap("unreachable" if name in session.hosts else "nologin") for name in names
    }


def add_rule_uses(session: Session, fleet: Fleet) -> Fleet:
    """Return the fleet with the use of the rules, from the nodes with a login that have rules and can tell."""
    filtering = [name for name, node in fleet.running.items() if node.allow and name not in session.failures]
    uses, _ = session.try_each(lambda host: host.ask(GetRuleUses(), RuleUses, TEST_TIMEOUT_S), filtering)
    return replace(fleet, rule_uses=uses)
