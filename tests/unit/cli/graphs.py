"""Answers to /graph. tests/unit/agent/api/test_topology_json.py compares them with the real ones."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

A, S, F, L = "alive", "suspect", "failed", "left"


def row(
    name: str, sees: Sequence[str | None] | None, ages: Sequence[float | None] | None = None, failure: str = ""
) -> dict[str, Any]:
    """Return the report of one member."""
    return {
        "name": name,
        "failure": failure,
        "sees": None if sees is None else list(sees),
        "handshakes": None if ages is None else list(ages),
    }


def graph(names: Sequence[str], *rows: Mapping[str, Any], not_asked: int = 0, left_out: int = 0) -> dict[str, Any]:
    """Return a whole answer."""
    return {
        "from": names[0],
        "names": list(names),
        "observers": [dict(row) for row in rows],
        "not_asked": not_asked,
        "names_left_out": left_out,
    }


def complete_mesh(size: int, age: float | None = 5) -> dict[str, Any]:
    """Return the answer for a mesh of this size in which each member sees all others."""
    names = [f"n{number:04}" for number in range(size)]
    rows = []
    for name in names:
        ages = [None if name == other else age for other in names]
        rows.append(row(name, [A] * size, ages))
    return graph(names, *rows)


MIXED = graph(
    ["alpha", "bravo", "charlie", "delta", "echo", "go"],
    row("alpha", [A, A, A, A, F, A], [None, 12, 200, None, 30, 4]),
    row("bravo", [A, A, S, A, F, A], [11, None, None, 7, None, 9]),
    row("charlie", [A, A, A, None, None, A], [210, None, None, None, None, 2]),
    row("delta", [A, L, A, A, None, A], [None, 7, None, None, None, 100]),
    row("echo", None, None, "NO_REPORT"),
    row("go", [A, A, A, A, F, A]),
    not_asked=2,
    left_out=1,
)
"""A mesh with each kind of pair. For example, bravo sees delta, but delta does not see bravo, and echo does not
answer."""

EVIL = graph(
    sorted(["me", 'x"; evil [label="', "</text><script>alert(1)</script>", "\x1b[2J\n&lt;\\N", "\udc80", "z" * 255]),
    *(row(name, [A] * 6, [3] * 6) for name in ("me", "</text><script>alert(1)</script>")),
    row("z" * 255, None, None, "\x1b[2J refused by\nme"),
)
"""Names that a terminal, DOT or SVG could take for commands."""
