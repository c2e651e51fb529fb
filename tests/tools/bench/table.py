"""The results as rows for JSON, and as a table in Markdown."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from statistics import median
from typing import Any, NamedTuple


class Result(NamedTuple):
    """One measured value. `what` ends with the unit. `size` is the number of members. The benchmark fails if a value is
    above the `limit`. A text in place of a value says why there is none."""

    what: str
    value: float | str
    size: int | None = None
    aim: float | None = None
    limit: float | None = None


Row = Mapping[str, Any]


def make_rows(columns: Mapping[str, Iterable[Result]]) -> list[Row]:
    """Return one row for each `what` and `size`, with the medians. The value is None if a program was not measured."""
    found: dict[tuple[str, int | None], dict[str, list[Any]]] = defaultdict(lambda: defaultdict(list))
    goals = {}
    for column, results in columns.items():
        for what, value, size, aim, limit in results:
            found[what, size][column].append(value)
            goals[what, size] = {"aim": aim, "limit": limit}
    return [
        {
            "what": what,
            "members": size,
            **{column: median(values[column]) if values[column] else None for column in columns},
            **goals[what, size],
        }
        for (what, size), values in found.items()
    ]


def make_table(rows: Sequence[Row]) -> str:
    """Return the rows as a table in Markdown. Columns without a value are left out."""
    titles = [title for title in rows[0] if any(row[title] is not None for row in rows)]
    cells = [titles, ["---"] * len(titles), *([show(row[title]) for title in titles] for row in rows)]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    return "\n".join(f"| {' | '.join(map(str.ljust, row, widths))} |" for row in cells)


def show(cell: str | float | None) -> str:
    """Return a text without a change, and a number with three significant digits."""
    return cell if isinstance(cell, str) else "" if cell is None else f"{float(f'{cell:.3g}'):g}"
