"""The tables of `wesher status` and `wesher members`, whose rows are sorted and coloured by urgency.

On a terminal, the least useful columns are dropped until a table fits. Anywhere else it keeps all of them, because
scripts and bug reports need them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from wesher.admin.guests.listing import ListedGuest
from wesher.common.wording.text import (
    Colour,
    Line,
    Span,
    colour_lines,
    drop_columns,
    format_duration,
    format_table,
    shorten,
)

_MAX_NAME_CHARS: Final = 32
"""Names are truncated to this if the table is too wide, which always leaves room for a few more columns."""

URGENCY: Final = {"failed": 0, "suspect": 1, "alive": 3, "left": 4, "revoked": 4, "absent": 4}
DEGRADED_URGENCY: Final = 2
"""Rows are sorted by urgency, lowest number first. A live node with a problem comes before the healthy ones."""

_COLOURS: Final = {0: Colour.WRONG, 1: Colour.DOUBTFUL, DEGRADED_URGENCY: Colour.DOUBTFUL}


def format_ranked_table(
    columns: Sequence[str],
    by_priority: Sequence[str],
    ranked_rows: Iterable[tuple[int, tuple[str, ...]]],
    max_width: int | None,
) -> Iterator[Line]:
    """Yield a table from pairs of urgency and row, sorted and coloured by urgency.

    If there is a `max_width`, columns are dropped until the table fits. `by_priority` lists them, most useful first.
    """
    ordered = sorted(ranked_rows)
    rows: Sequence[Sequence[str]] = [columns, *(row for _, row in ordered)]
    if max_width is not None:
        by_priority = [column for column in by_priority if column in columns]
        is_fitting = all(len(line) <= max_width for line in format_table(rows))
        shortened = rows if is_fitting else [(shorten(name, _MAX_NAME_CHARS), *cells) for name, *cells in rows]
        rows = drop_columns(shortened, by_priority, max_width)

    heading, *lines = format_table(rows)
    yield [Span(heading, Colour.HEADING)]
    for line, (urgency, _) in zip(lines, ordered, strict=True):
        yield from colour_lines([line], _COLOURS.get(urgency))


def format_age(age_s: float | None) -> str:
    """Return a cell such as `5m ago`, or `-` for None."""
    return "-" if age_s is None else f"{format_duration(age_s)} ago"


def tabulate_guests(guests: Iterable[ListedGuest]) -> list[tuple[str, ...]]:
    """Return the rows of the guests' table, starting with its headings."""
    rows: list[tuple[str, ...]] = [("GUEST", "ADDRESS", "HANDSHAKE", "ENDPOINT", "MAY REACH")]
    for guest in guests:
        name = f"{guest.name} (expired)" if guest.expired else guest.name
        handshake = format_age(guest.last_handshake_s)
        rows.append((name, guest.address, handshake, guest.endpoint or "-", guest.reach_text or "-"))
    return rows
