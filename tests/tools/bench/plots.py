"""The picture of the results that depend on the number of members."""

from collections.abc import Sequence
from pathlib import Path

import matplotlib as mpl
from matplotlib.figure import Figure

from tests.tools.bench.table import OURS, REFERENCE, Row
from tests.tools.timing.plots import COLOURS, INK, STYLE, save

COLUMNS = {OURS: ("wesher", COLOURS["mesh"]), REFERENCE: ("the reference", COLOURS["lan"])}


def draw_by_size(rows: Sequence[Row], file: Path) -> None:
    """Draw one panel for each value that was measured in meshes of several sizes."""
    names = [row["what"] for row in rows if row["members"] is not None]
    names = [what for what in dict.fromkeys(names) if names.count(what) > 1]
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
