"""The answer of `connections`, as tables or as JSON."""

from __future__ import annotations

from collections.abc import Sequence

from wesher.common.connections import wording
from wesher.common.connections.entries import Connection, Gap, Visit
from wesher.common.wording.text import Name, abbreviate_list
from wesher.owner import terminal
from wesher.owner.fleet.connections import MeshRecord
from wesher.owner.fleet.former_nodes import UNKNOWN_NODE

_Entries = Sequence[tuple[str, Connection | Visit | Gap]]


def describe_record(record: MeshRecord) -> list[terminal.Shown]:
    """Return a table for each type of entry, and a sentence that says what they cover."""
    connections = record.connections
    gaps = record.gaps

    # Many nodes may have the same gap, as when none of them has rules.
    nodes_by_gap: dict[tuple[str, ...], list[str]] = {}
    for node, gap in gaps:
        nodes_by_gap.setdefault(wording.to_row(gap), []).append(node if node == UNKNOWN_NODE else str(Name(node)))
    gap_rows = [(", ".join(nodes), *row) for row, nodes in nodes_by_gap.items()]

    covered = abbreviate_list([Name(node) for node in record.excerpts])
    conclusion = wording.conclude(
        covered, record.since, record.until, [entry for _, entry in connections], [gap for _, gap in gaps]
    )
    return terminal.join_paragraphs(
        [terminal.Table(("NODE", *wording.CONNECTION_HEADINGS), _to_rows(connections))],
        [terminal.Table(("HUB", *wording.VISIT_HEADINGS), _to_rows(record.visits))],
        [terminal.Table(("NODE", *wording.GAP_HEADINGS), gap_rows)],
        [conclusion],
    )


def record_to_json(record: MeshRecord, patterns: Sequence[str] | None) -> dict[str, object]:
    return {
        **wording.to_json_period(record.since, record.until, is_complete=not record.gaps),
        "nodes": list(record.excerpts),
        "sources": None if patterns is None else list(patterns),
        "connections": _to_json(record.connections),
        "visits": _to_json(record.visits),
        "gaps": _to_json(record.gaps),
    }


def _to_rows(entries: _Entries) -> list[tuple[object, ...]]:
    return [(Name(node), *wording.to_row(entry)) for node, entry in entries]


def _to_json(entries: _Entries) -> list[dict[str, object]]:
    return [{"node": node, **wording.to_public_json(entry)} for node, entry in entries]
