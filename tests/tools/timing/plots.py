"""The pictures for __main__.py: how soon a crash is known, and how many healthy members seem failed.

They are SVG files with real text and without a background. Their colours are clear on white and on black. The same runs
and the same version of matplotlib give the same bytes. Only this file needs matplotlib, from the extra `figures`.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from statistics import fmean, median
from typing import Any, Final

import matplotlib as mpl
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from tests.tools.timing.measurements import FASTER, measure_by_size

INK: Final = "#808080"
COLOURS: Final = {"mesh": "#2a9d5c", "lan": "#d9822b"}

STYLE: Final = {
    "svg.hashsalt": "wesher",
    "svg.fonttype": "none",
    "font.family": "sans-serif",
    "font.size": 10,
    "text.color": INK,
    "axes.edgecolor": INK,
    "axes.labelcolor": INK,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "xtick.color": INK,
    "ytick.color": INK,
    "grid.color": INK,
    "grid.alpha": 0.25,
    "legend.frameon": False,
}

PROFILES: Final = {
    "mesh": ("mesh", COLOURS["mesh"]),
    "lan": ("lan", COLOURS["lan"]),
    f"{FASTER} suspicion_mult=4": ("mesh, 2 s suspicion", "#8172c3"),
}
PANELS: Final = {
    "false_deaths": "deaths of healthy members",
    "false_suspicions": "suspicions of healthy members",
    "starved_deaths": "deaths of the starved one",
}

KINDS: Final = ("stopped", "halting", "late")

Row = dict[str, Any]


def draw(rows: list[Row], folder: Path) -> None:
    """Write the three pictures."""
    with mpl.rc_context(STYLE):
        save(death(rows), folder / "timing-death.svg")
        save(starved(rows), folder / "timing-starved.svg")
        save(by_size(rows), folder / "timing-by-size.svg")


def save(figure: Figure, file: Path) -> None:
    """Save a figure without its date and without spaces at line ends, so that equal pictures give equal files."""
    figure.savefig(file, transparent=True, metadata={"Date": None, "Creator": None})
    file.write_text("".join(f"{line.rstrip()}\n" for line in file.read_text().splitlines()))


def death(rows: list[Row]) -> Figure:
    """Draw the share of runs in which all 100 nodes know of the crash, by time."""
    figure = Figure(figsize=(7, 3.6), layout="constrained")
    axes = figure.subplots()
    for name, colour in COLOURS.items():
        plain = [row["all"] for row in rows if is_in_picture(row, name, ("death",))]
        starving = [row["all"] for row in rows if is_in_picture(row, name, KINDS)]
        draw_distribution(axes, plain, color=colour, label=f"{name}, {len(plain)} runs")
        draw_distribution(
            axes, starving, color=colour, linestyle="--", label=f"{name}, a tenth starved, {len(starving)} runs"
        )
    axes.axvline(10, color=INK, linewidth=0.8, linestyle=":")
    axes.set(xlim=(0, None), ylim=(0, 1.02), xlabel="seconds since the crash", ylabel="share of runs: all nodes know")
    axes.grid(visible=True)
    axes.legend(loc="upper left", fontsize=9)
    return figure


def starved(rows: list[Row]) -> Figure:
    """Draw the effect of one starved node on 3, 5 and 10 members: on the healthy ones, and on itself."""
    figure = Figure(figsize=(7.6, 3.2), layout="constrained")
    for axes, (what, title) in zip(figure.subplots(1, 3), PANELS.items(), strict=True):
        for at, (name, (label, colour)) in enumerate(PROFILES.items()):
            small = [row for row in rows if row["profile"] == name and row["size"] <= 10]
            heights = [fmean(row[what] for row in small if row["measure"] == kind) for kind in KINDS]
            bars = axes.bar([place + (at - 1) * 0.28 for place in range(3)], heights, 0.26, color=colour, label=label)
            axes.bar_label(bars, [f"{height:.2g}" for height in heights], fontsize=7, color=INK)
        axes.set_xticks(range(3), KINDS)
        axes.set_title(title, fontsize=9, color=INK)
        axes.margins(y=0.12)
    figure.axes[0].legend(loc="upper left", fontsize=8)
    return figure


def by_size(rows: list[Row]) -> Figure:
    """Draw how long news need in growing meshes, and the traffic of an idle node."""
    figure = Figure(figsize=(7.6, 3.2), layout="constrained")
    found = measure_by_size(rows)
    panels = {
        "seconds until all nodes know": {"arrival": "a new node", "death": "a crash"},
        "bytes per second that an idle node sends": {"datagram_bytes": "UDP", "stream_bytes": "TCP"},
    }
    for axes, (title, lines) in zip(figure.subplots(1, 2), panels.items(), strict=True):
        for (key, label), colour in zip(lines.items(), COLOURS.values(), strict=True):
            heights = [median(results[key]) for results in found.values()]
            axes.plot(list(found), heights, marker="o", markersize=4, color=colour, label=label)
        axes.set_title(title, fontsize=9, color=INK)
        axes.set(xscale="log", xlabel="members", ylim=(0, 1.08 * axes.get_ylim()[1]))
        axes.set_xticks(list(found), [str(size) for size in found])
        axes.minorticks_off()
        axes.grid(visible=True)
        axes.legend(fontsize=8)
    return figure


def is_in_picture(row: Row, name: str, measures: Iterable[str]) -> bool:
    """Return whether a run is one of 100 nodes with this profile and one of these measures."""
    return row["profile"] == name and row["measure"] in measures and row["size"] == 100


def draw_distribution(axes: Axes, times: list[float], **style: object) -> None:
    """Draw a cumulative distribution."""
    shares = [number / len(times) for number in range(len(times) + 1)]
    axes.step([0, *sorted(times)], shares, where="post", **style)
