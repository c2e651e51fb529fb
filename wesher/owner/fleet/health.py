"""A node's `Health` as findings, for `status` and the report.

The words of these findings are the node's own. Their `subjects` are the other nodes that a problem is about, which
tells a node's own trouble from a symptom of another's.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Set

from wesher.common.findings import Finding, Severity
from wesher.common.rpc.protocol import Health


def list_problems(health: Health, limit: int) -> list[Finding]:
    """Return the first `limit` problems. A node may send any number of them, and of subjects."""
    findings = []
    for position, text in enumerate(health.problems[:limit]):
        subjects = health.subjects[position] if position < len(health.subjects) else ()
        findings.append(Finding(Severity.PROBLEM, text, subjects=subjects, is_quoted=True))
    return findings


def list_warnings(health: Health, limit: int) -> list[Finding]:
    return [Finding(Severity.WARNING, text, is_quoted=True) for text in health.warnings[:limit]]


def name_subjects(finding: Finding) -> set[str]:
    return {name.raw for name in finding.subjects}


def is_only_about(finding: Finding, names: Set[str]) -> bool:
    """Return whether the finding is about other nodes, all of which are among `names`."""
    return bool(finding.subjects) and name_subjects(finding) <= names


def drop_repetitions(problems: Mapping[str, Sequence[Finding]], down: Set[str]) -> dict[str, list[Finding]]:
    """Return each node's `problems`, without those that repeat an earlier node's.

    When a node is down, all the others complain about it in slightly different words. So a problem is left out if it is
    only about nodes that are `down`, and an earlier node has already complained about each of them.
    """
    new_problems = {}
    reported_as_down: set[str] = set()
    for name, findings in problems.items():
        new_problems[name] = [finding for finding in findings if not is_only_about(finding, reported_as_down)]
        for finding in new_problems[name]:
            reported_as_down |= name_subjects(finding) & down
    return new_problems
