"""The benchmark's charts: the results by the number of members, and wesher next to Nebula and Tailscale."""

from collections.abc import Sequence
from pathlib import Path

import matplotlib as mpl
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from tests.tools.bench.table import NEBULA, OURS, REFERENCE, TAILSCALE, Row, is_number, show
from tests.tools.timing.plots import COLOURS, INK, STYLE, save

COLUMNS = {OURS: ("wesher", COLOURS["mesh"]), REFERENCE: ("the reference", COLOURS["lan"])}
BAR_COLOURS = {OURS: COLOURS["mesh"], NEBULA: COLOURS["lan"], TAILSCALE: "#5b84c4"}

MORE, LESS = "more is better", "less is better"
PANELS = {
    "direct TCP, Mbit/s": ("Direct TCP", f"Mbit/s, {MORE}"),
    "relayed TCP, Mbit/s": ("Relayed TCP", f"Mbit/s, {MORE}"),
    "TCP with UDP blocked, Mbit/s": ("TCP with UDP blocked", f"Mbit/s, {MORE}"),
    "traffic of an idle node behind NAT, with an owner, MB/h": ("Idle traffic, with an owner", f"MB/h, {LESS}"),
    "waking to first ping of a node behind NAT, s": ("Waking to first ping", f"seconds, {LESS}"),
    "move to first ping of a node behind NAT, s": ("New network to first ping", f"seconds, {LESS}"),
    "reboot to first ping of a node behind NAT, s": ("Reboot to first ping", f"seconds, {LESS}"),
    "start behind NAT to first ping of a node behind NAT, s": ("First start to first ping", f"seconds, {LESS}"),
    "pairs of routers that are direct when busy, of 21": ("Direct tunnels", f"of 21 pairs of routers, {MORE}"),
    "pause when a direct path is cut, s": ("Pause when a direct path fails", f"seconds, {LESS}"),
}


def draw_by_size(rows: Sequence[Row], file: Path) -> None:
    """Draw one panel for each value that was measured in meshes of three or more sizes."""
    names = [row["what"] for row in rows if row["members"] is not None]
    names = [what for what in dict.fromkeys(names) if names.count(what) > 2]
    if not names:
        return

    with mpl.rc_context(STYLE):
        figure = Figure(figsize=(7.6, 2.6 * -(-len(names) // 2)), layout="constrained")
        for what, axes in zip(names, figure.subplots(-(-len(names) // 2), 2, squeeze=False).flat, strict=False):
            for column, (label, colour) in COLUMNS.items():
                points = [(row["members"], row[column]) for row in rows if row["what"] == what and row.get(column)]
                if points:
                    axes.plot(*zip(*sorted(points), strict=True), marker="o", markersize=4, color=colour, label=label)
            axes.set_title(what, fontsize=9, color=INK)
            sizes = sorted({row["members"] for row in rows if row["what"] == what})
            axes.set(xlabel="members", xticks=sizes, ylim=(0, 1.08 * axes.get_ylim()[1]))
            axes.grid(visible=True)

        for axes in figure.axes[len(names) :]:
            axes.remove()
        figure.axes[0].legend(fontsize=8)
        save(figure, file)


def draw_comparison(rows: Sequence[Row], file: Path) -> None:
    """Draw each of the `PANELS` that has a value for wesher and a rival."""
    cells = {row["what"]: _select_bars(row) for row in rows}
    names = [what for what in PANELS if OURS in cells.get(what, ()) and len(cells[what]) > 1]
    if not names:
        return

    with mpl.rc_context(STYLE):
        lines = -(-len(names) // 2)
        figure = Figure(figsize=(8.6, 1.55 * lines), layout="constrained")
        grid = figure.add_gridspec(lines, 2, hspace=0.15)
        for place, what in enumerate(names):
            title, unit = PANELS[what]
            _draw_bars(figure.add_subplot(grid[place]), cells[what], title, unit)
        save(figure, file)


def _select_bars(row: Row) -> Row:
    """Return the cells of a row that get a bar: those of wesher and its rivals that aren't empty."""
    return {key: cell for key, cell in row.items() if key.split()[0] in BAR_COLOURS and cell is not None}


def _draw_bars(axes: Axes, cells: Row, title: str, unit: str) -> None:
    """Draw a panel with a bar for each cell. A cell with a text instead of a number gets only its label."""
    programs = ["wesher" if key == OURS else key for key in cells]
    lengths = [cell if is_number(cell) else 0 for cell in cells.values()]
    colours = [BAR_COLOURS[key.split()[0]] for key in cells]
    bars = axes.barh(programs, lengths, color=colours)
    axes.bar_label(bars, list(map(show, cells.values())), padding=4)

    axes.set_title(title, loc="left", fontsize=10, fontweight="bold", color=INK)
    axes.set_xlabel(unit, loc="left", fontsize=9)
    axes.set(xticks=[], xmargin=0.2)
    axes.invert_yaxis()
    axes.tick_params(length=0)
    axes.spines["bottom"].set_visible(False)
