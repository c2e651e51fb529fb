"""The report's table of when each access rule was last used. Nodes that say the same about a rule share a row."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import IntEnum, auto
from typing import Final

from wesher.common.config.expiry import to_datetime
from wesher.common.config.options import MAX_ACCESS_RULES
from wesher.common.connections.entries import DAY_S, UNUSED_AFTER_S, RuleUse, RuleUses
from wesher.owner.views.effects import GroupNames
from wesher.owner.views.report.devices import Device, Mesh

MAX_ROWS: Final = 1000


class Usage(IntEnum):
    """What a node can say about a rule, in the order of the table."""

    UNUSED = auto()
    NOT_SEEN = auto()  # it isn't known to have been used, but it is too new, or the record has a gap
    USED = auto()
    OPEN = auto()


@dataclass(frozen=True)
class UsageRow:
    rule: str
    usage: Usage
    nodes: Sequence[Device]
    text: str


def list_usage(mesh: Mesh) -> list[UsageRow]:
    """Return the rows, with the unused rules first."""
    group_names = GroupNames(mesh.inventory)
    groups: dict[tuple[Usage, str], dict[str, RuleUse]] = {}
    for name, answer in mesh.fleet.rule_uses.items():
        for use in answer.uses[:MAX_ACCESS_RULES]:
            groups.setdefault((_judge(answer, use), use.rule), {})[name] = use

    rows = []
    for (usage, rule), uses in sorted(groups.items())[:MAX_ROWS]:
        nodes = [mesh.nodes[name] for name in uses]
        sources, colon, target = rule.partition(":")
        as_written = group_names.describe(sources.split("+")) + colon + target
        rows.append(UsageRow(as_written, usage, nodes, _describe(usage, list(uses.values()))))
    return rows


def list_unrecorded(mesh: Mesh) -> Iterator[Device]:
    """Yield the nodes that have rules, or may have, and haven't said how they are used."""
    for name, device in mesh.nodes.items():
        node = mesh.fleet.nodes.get(name)
        has_no_rules = node is not None and node.in_force is not None and not node.in_force.is_filtering
        if name not in mesh.fleet.rule_uses and not has_no_rules:
            yield device


def _judge(answer: RuleUses, use: RuleUse) -> Usage:
    if use.is_open:
        return Usage.OPEN
    if answer.is_unused(use):
        return Usage.UNUSED
    return Usage.NOT_SEEN if use.last_used is None else Usage.USED


def _describe(usage: Usage, uses: Sequence[RuleUse]) -> str:
    """Return what holds for all the `uses` of one rule."""
    last_used = max(use.last_used or 0 for use in uses)
    if usage is Usage.OPEN:
        return "in use now"
    if usage is Usage.USED:
        return _format_time(last_used)
    if usage is Usage.NOT_SEEN:
        return f"not since {_format_time(max(use.idle_since for use in uses))}; unknown before that"
    text = f"unused for {UNUSED_AFTER_S // DAY_S} days"
    return f"{text}, last on {_format_time(last_used)}" if last_used else text


def _format_time(seconds: int) -> str:
    return f"{to_datetime(seconds):%Y-%m-%d %H:%M} UTC"
