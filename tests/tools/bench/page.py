"""`python -m tests.tools.bench.page RESULTS.json`: put a run's figures into performance.md and the README.

A comment such as `<!-- bench: idle -->` marks each paragraph that this writes. A table for which the run has nothing
stays as it is, and one for which it has only some figures is an error, so that no table mixes two runs. It needs
matplotlib for the chart, which dist/bench.sh has installed in /var/cache/wesher/bench.
"""

import json
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from tests.tools.bench.machine import MachineSpecs
from tests.tools.bench.releases import CHECKOUT
from tests.tools.bench.table import GO_WESHER, NEBULA, OURS, REFERENCE, TAILSCALE, Row, is_number

PAGE: Final = CHECKOUT / "docs/internals/performance.md"
README: Final = CHECKOUT / "README.md"


class Column(NamedTuple):
    """The values of the `program`, for the results whose names end in `unit`. Without a `size`, the first counts."""

    heading: str
    program: str = OURS
    unit: str = ""
    size: int | None = None


class Table(NamedTuple):
    """`lines` has the names of the results by their labels. Without `columns`, each program gets one."""

    heading: str
    lines: Mapping[str, str | tuple[str, ...]]
    columns: Sequence[Column] = ()


def _both_pings(event: str, where: str = "") -> tuple[str, ...]:
    return tuple(f"{event} to first ping of {whom}{where}, s" for whom in ("a public node", "a node behind NAT"))


def _label_commands(program: str, *commands: str) -> dict[str, str]:
    return {f"`{command}`": f"{program} {command}" for command in commands}


TABLES: Final = {
    "throughput": Table(
        "one TCP connection",
        {
            "direct, Mbit/s": "direct TCP, Mbit/s",
            "through a relay, Mbit/s": "relayed TCP, Mbit/s",
            "with UDP blocked, Mbit/s": "TCP with UDP blocked, Mbit/s",
            "peak memory of the process that encrypts, MB": "  peak memory of the tunnel's process, direct, MB",
        },
    ),
    "laptop": Table(
        "after",
        {
            "waking": _both_pings("waking"),
            "half a minute offline": _both_pings("back online"),
            "a move to another network": _both_pings("move"),
            "a reboot": _both_pings("reboot"),
            "its first start": _both_pings("start behind NAT"),
            "its first start, with UDP blocked": _both_pings("start behind NAT", ", UDP blocked"),
        },
    ),
    "server": Table(
        "seconds until a public node",
        {
            "starts and pings another": "a new node starts and pings a member by name, s",
            "restarts and pings another": "a node restarts and pings a member by name, s",
            "is killed and the others notice": "a node is killed and all others notice, s",
        },
    ),
    "idle": Table(
        "an idle node",
        {
            "behind NAT, MB of traffic per hour": "traffic of an idle node behind NAT, with an owner, MB/h",
            "the same without an owner": "traffic of an idle node behind NAT, MB/h",
            "public, kB sent per minute": "sent by an idle node in a minute, kB",
            "public, CPU seconds per minute": "CPU time of an idle node in a minute, s",
            "public, MB of memory without wireguard-go": "memory of an idle node without wireguard-go, MB",
        },
    ),
    "commands": Table(
        "CPU ms of `wesher`",
        {
            "Tab for a command": "Tab for a command of wesher",
            "Tab for a node": "Tab for a node of wesher",
            **_label_commands("wesher", "version", "status", "status --check", "why NODE", "graph --format dot"),
        },
        [Column("2 nodes", unit=", CPU ms", size=2), Column("1,000 nodes", unit=", CPU ms", size=1000)],
    ),
    "owner-start": Table(
        "CPU ms of `wesher-owner`",
        {
            "Tab for a command": "Tab for a command of wesher-owner",
            "Tab for a node": "Tab for a node of wesher-owner",
            "the start of `apply`": "start of wesher-owner apply",
        },
        [Column("10 nodes", unit=", CPU ms", size=10), Column("1,000 nodes", unit=", CPU ms", size=1000)],
    ),
    "owner-commands": Table(
        "`wesher-owner`",
        _label_commands("wesher-owner", "status", "plan", "guest add", "apply", "init", "upgrade", "owners replace"),
        [
            Column("CPU s for 10 nodes", unit=", CPU s", size=10),
            Column("for 200", unit=", CPU s", size=200),
            Column("MB for 200", unit=", peak MB", size=200),
        ],
    ),
    "reading": Table(
        "1,000 nodes and 1,000 guests",
        _label_commands("wesher-owner", "why", "plan --against", "status", "plan", "access", "report"),
        [Column("CPU s", unit=" with as many guests, CPU s"), Column("MB", unit=" with as many guests, MB")],
    ),
    "model": Table(
        "200 servers, seconds",
        _label_commands("modelled wait of wesher-owner", "plan", "apply", "guest add"),
        [Column("**modelled**", unit=", s")],
    ),
}
COMPARED: Final = {name for name, table in TABLES.items() if not table.columns}
HEADLINE: Final = Table(
    "in [our benchmark](docs/internals/performance.md)",
    {
        "a direct tunnel, Mbit/s": "direct TCP, Mbit/s",
        "a laptop is back after waking, seconds": "waking to first ping of a node behind NAT, s",
        "traffic of an idle laptop, MB per hour": "traffic of an idle node behind NAT, with an owner, MB/h",
        "memory of a node without wireguard-go, MB": "memory of an idle node without wireguard-go, MB",
    },
)


def make_paragraphs(run: Mapping[str, Any]) -> dict[str, str]:
    """Return what this run has figures for, by name. Raises ValueError if they can't be published or are incomplete."""
    if run["caveat"]:
        raise ValueError(f"these figures can't be published: {run['caveat']}")

    programs = [Column("wesher")]
    for title in run["results"][0]:
        if title.startswith((NEBULA, TAILSCALE)) and not title.endswith("no relay"):
            programs.append(Column(title, title))
    if run["reference"] == GO_WESHER:
        programs.append(Column(GO_WESHER, REFERENCE))

    paragraphs = {}
    for name, table in TABLES.items():
        columns = table.columns or programs
        is_comparison_without_rivals = not table.columns and len(programs) == 1
        if not is_comparison_without_rivals and (paragraph := _format_table(table, columns, run["results"])):
            paragraphs[name] = paragraph

    if paragraphs.keys() & COMPARED:
        nebula = next((column for column in programs if column.program.startswith(NEBULA)), None)
        if nebula is None or run["reference"] != GO_WESHER or not paragraphs.keys() >= COMPARED:
            raise ValueError("the comparison must be one whole run with both Nebula and the Go wesher")
        paragraphs["machine"] = MachineSpecs(**run["machine"]).describe()
        paragraphs["headline"] = _write_headline(run["results"], nebula)
    return paragraphs


def insert_paragraphs(text: str, paragraphs: Mapping[str, str]) -> str:
    """Return the text with these paragraphs in place of those that are marked with their names."""
    for name, paragraph in paragraphs.items():
        before, marker, rest = text.partition(f"<!-- bench: {name} -->\n")
        if marker:
            _, _, after = rest.partition("\n\n")
            text = f"{before}{marker}{paragraph}\n\n{after}"
    return text


def _write_headline(rows: Sequence[Row], nebula: Column) -> str:
    """Return the README's table. Raises ValueError if Nebula lacks one of its figures."""
    for line in HEADLINE.lines.values():
        if not _format_cell(list_names(line), nebula, rows):
            raise ValueError(f"{nebula.heading} has no figure for: {line}")
    return _format_table(HEADLINE, [Column("wesher"), nebula], rows)


def _format_table(table: Table, columns: Sequence[Column], rows: Sequence[Row]) -> str:
    """Return the table in Markdown, or "" if the run has none of our figures. Raises ValueError if it lacks some."""
    names = [name for line in table.lines.values() for name in list_names(line)]
    columns = [column for column in columns if column.program == OURS or _format_cell(names, column, rows)]
    lines = [[table.heading, *(column.heading for column in columns)], ["---"] * (1 + len(columns))]
    missing = []
    for label, line in table.lines.items():
        cells = [_format_cell(list_names(line), column, rows) for column in columns]
        missing += [label for cell, column in zip(cells, columns, strict=True) if column.program == OURS and not cell]
        lines.append([label, *cells])

    if len(missing) == len(table.lines) * sum(column.program == OURS for column in columns):
        return ""
    if missing:
        raise ValueError(f"the run has only a part of the table {table.heading!r}; it lacks: {'; '.join(missing)}")
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def list_names(line: str | tuple[str, ...]) -> Sequence[str]:
    return [line] if isinstance(line, str) else line


def _format_cell(names: Sequence[str], column: Column, rows: Sequence[Row]) -> str:
    """Return the values of these results with two significant digits, which is as many as a run can repeat."""
    texts = []
    for name in names:
        matching = [row for row in rows if row["what"] == name + column.unit and column.size in (None, row["members"])]
        value = matching[0][column.program] if matching else None
        if is_number(value):
            texts.append(f"{float(f'{value:.2g}'):,g}")
        elif value is not None:
            texts.append(value)
    return ", ".join(texts)


def main() -> str | None:
    from tests.tools.bench.plots import draw_comparison

    (file,) = sys.argv[1:]
    run = json.loads(Path(file).read_text())
    try:
        paragraphs = make_paragraphs(run)
    except ValueError as error:
        return str(error)

    for page in (PAGE, README):
        page.write_text(insert_paragraphs(page.read_text(), paragraphs))
    if "headline" in paragraphs:
        draw_comparison(run["results"], PAGE.parent / "figures/comparison.svg")
    print(f"updated: {', '.join(paragraphs) or 'nothing'}")
    return None


if __name__ == "__main__":
    sys.exit(main())
