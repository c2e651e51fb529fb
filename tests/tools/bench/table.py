"""The results as rows for JSON, and as a table in Markdown."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from statistics import median
from typing import Any, Final, NamedTuple

OURS: Final = "ours"
REFERENCE: Final = "reference"
"""The titles of the two columns that a ratio compares."""

GO_WESHER: Final = "the Go wesher"

NEBULA: Final = "Nebula"
TAILSCALE: Final = "Tailscale"
"""Their titles go on with the version, and a variant's with a comma."""

NO_TUNNEL: Final = "no tunnel"
OVER: Final = "over "  # followed by the time at which a measurement gave up

ROUNDS: Final = "rounds"  # the key of a row's single values, which only the JSON has


class Result(NamedTuple):
    """One measured value. `what` ends with the unit. `size` is the number of members. A text in place of a value says
    why there is none. The benchmark fails if our value is above `limit`."""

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
    nebula = next((column for column in columns if column.startswith(NEBULA)), NEBULA)
    rows: list[Row] = []
    for (what, size), values in found.items():
        medians = {column: summarize(values[column]) for column in columns}
        ratio = divide(medians[OURS], medians.get(REFERENCE))
        compared = {"ratio": ratio, "ratio to Nebula": divide(medians[OURS], medians.get(nebula))}
        rows.append({"what": what, "members": size, **medians, **compared, **goals[what, size], ROUNDS: dict(values)})
    return rows


def summarize(values: Sequence[Any]) -> float | str | None:
    """Return the median, unless a round has had no value. A round that was given up counts as the slowest."""
    texts = [value for value in values if isinstance(value, str)]
    if not texts:
        return median(values) if values else None
    ranked = [*sorted(filter(is_number, values)), *texts]
    return next((text for text in texts if not text.startswith(OVER)), ranked[len(ranked) // 2])


def divide(ours: float | str | None, reference: float | str | None) -> float | None:
    return ours / reference if is_number(ours) and is_number(reference) and reference else None


def is_number(cell: object) -> bool:
    return isinstance(cell, int | float)


def list_violations(rows: Iterable[Row]) -> Iterator[str]:
    """Describe each value that is beyond its limit. A missing value counts too, since it can't be said to meet one."""
    for row in rows:
        value = row[OURS]
        limit = row["limit"]
        if limit is not None and not (is_number(value) and value <= limit):
            yield f"{row['what']}: ours is {show(value) or 'missing'}, and the limit is {show(limit)}"


def make_table(rows: Sequence[Row]) -> str:
    """Return the rows as a table in Markdown. Columns without a value are left out."""
    if not rows:
        return "Nothing was measured."

    titles = [title for title in rows[0] if title != ROUNDS and _has_value(rows, title)]
    cells = [titles, ["---"] * len(titles)]
    for row in rows:
        cells.append([show(row[title]) for title in titles])

    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    return "\n".join(f"| {' | '.join(map(str.ljust, row, widths))} |" for row in cells)


def _has_value(rows: Sequence[Row], title: str) -> bool:
    return any(row[title] is not None for row in rows)


def show(cell: str | float | None) -> str:
    """Return a text without a change, and a number with three significant digits."""
    if isinstance(cell, str):
        return cell
    if cell is None:
        return ""
    rounded = float(f"{cell:.3g}")
    return f"{rounded:g}"
