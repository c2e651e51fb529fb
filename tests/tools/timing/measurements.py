"""Measure a timing profile in virtual time: how soon is a failure known, and how many healthy members seem failed?

    python -m tests.tools.timing run       add the missing runs to docs/internals/figures/timing.json
    python -m tests.tools.timing table     print the results, as the tables of docs/internals/timing.md
    python -m tests.tools.timing plot      draw the pictures for that page; needs the extra `figures`
    python -m tests.tools.timing one MEASURE SEED PROFILE    do one run, such as "late" 3 "mesh suspicion_mult=3"

At the start, the mesh is complete. It has a bad line: a round trip of 300 ms ± 10 %, and 5 % of the datagrams are lost.
These things are measured:

    death     One node crashes. Seconds until the first, half and all of the other nodes consider it failed
    quiet     Nothing happens, so each death is false. The packets and bytes are those of an idle cluster
    udp only  The same without TCP, so a probe has three relays but no ping over a stream
    starved   A tenth of the nodes has almost no processor time for two minutes. After one minute, another node crashes

There are three kinds of *starved* nodes, as in the experiments of the Lifeguard paper (HashiCorp, 2017). Each node has
its own times:

    stopped   The process is stopped for 2 to 16 s, runs for 0.05 to 1 s, and so on
    halting   The same with stops of 0.25 to 2 s. No profile should consider such a node failed
    late      The process runs, and its timers are punctual. But it reads all data 0.5 to 2.5 s late, in order

A stopped process has its datagrams in the socket's buffer, and reads them before its timer runs, as in
`wesher/agent/transport.py`. So it accuses fewer members than a process that reads late while its timers run. wesher
itself never reads late. But its kernel, its hypervisor or its line can cause the same effect.

A death counts once for each member and incarnation, because gossip reports it to all. A *false* death is the death of a
running member that is not starved. It counts for the node that first considered the member failed. Deaths of starved
members are counted separately, because a node that stops for longer than a suspicion looks like a failed one.

With the same seed, all profiles have the same victim and the same stops. `lan` means memberlist's values on a node of
wesher, not memberlist itself.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator
from dataclasses import asdict, replace
from functools import partial
from multiprocessing import Pool
from pathlib import Path
from statistics import fmean, median
from typing import Any, Final

from tests.tools.timing.runs import Arrival, Death, Quiet, Starved, arrival, death, quiet, starved
from wesher.agent.swim.config import SwimConfig

FIGURES: Final = Path(__file__).parents[3] / "docs" / "internals" / "figures"
FILE: Final = FIGURES / "timing.json"

MEASURES: Final[dict[str, Callable[..., Arrival | Death | Quiet | Starved]]] = {
    "arrival": arrival,
    "death": death,
    "quiet": quiet,
    "udp only": partial(quiet, streams=False),
    "stopped": partial(starved, how="stopped"),
    "halting": partial(starved, how="halting"),
    "late": partial(starved, how="late"),
}
"""Everything that is measured, by name. Each function takes a seed, a profile and a size."""

STARVED: Final = ("stopped", "halting", "late")

MAIN: Final = ("mesh", "lan")

FASTER: Final = "mesh probe_interval=0.5 probe_overlap=3 suspicion_max_timeout_mult=6"

VARIANTS: Final = (
    "mesh suspicion_mult=4",
    "mesh suspicion_mult=6",
    "mesh suspicion_max_timeout_mult=6",
    "mesh probe_overlap=1",
    f"{FASTER} suspicion_mult=4",
    f"{FASTER} suspicion_mult=6",
    f"{FASTER} suspicion_mult=7",
)
"""Variants of `mesh`: first with one other value, then with faster probes and different suspicions."""

SPREAD: Final = ("arrival", "death")

TRAFFIC: Final = ("datagram_bytes", "stream_bytes")

SCALE: Final = ((10, 8, 0), (30, 8, 0), (100, 8, 0), (300, 8, 60.0), (1000, 4, 30.0), (3000, 1, 10.0))
"""For each size: the runs, and the seconds of an idle mesh. Smaller meshes are measured above, for both profiles."""

Row = dict[str, Any]
"""One run: its settings and its results."""

WHICH: Final = ("measure", "profile", "size", "seed", "seconds")
"""The columns that identify a run."""


def profile(name: str) -> SwimConfig:
    """Return the profile in `name`, such as "mesh suspicion_mult=3". Raise ValueError or AttributeError if it is
    wrong."""
    base, *changes = name.split()
    config = SwimConfig.profile(base)
    values: Row = {}
    for change in changes:
        key, _, value = change.partition("=")
        values[key] = type(getattr(config, key))(value)
    return replace(config, **values)


def measure(which: Row) -> Row:
    """Do one run. The results have four significant digits."""
    run = partial(MEASURES[which["measure"]], which["seed"], profile(which["profile"]), size=which["size"])
    found = asdict(run(seconds=which["seconds"]) if "seconds" in which else run())
    return which | {key: float(f"{v:.4g}") if isinstance(v, float) else int(v) for key, v in found.items()}


# --- the plan


def plan() -> Iterator[Row]:
    """Yield all runs for the tables and pictures: the two profiles in detail, then growing meshes, then variants."""
    for name, times in (("mesh", 40), ("lan", 40)):  # false suspicions need as much time here as in a real network
        yield from runs("death", name, 100, times)
        for what in STARVED:
            yield from runs(what, name, 100, 4, seconds=120.0)
        for size, seconds in ((100, 120.0), (30, 600.0), (10, 2000.0), (3, 6000.0)):
            yield from runs("quiet", name, size, 1, seconds=seconds)
        for size, seconds in ((30, 300.0), (10, 2000.0), (3, 6000.0)):
            yield from runs("udp only", name, size, 1, seconds=seconds)
        for size in (10, 3):
            yield from runs("death", name, size, 20)

    for size, times, seconds in SCALE:
        yield from runs("arrival", "mesh", size, times)
        if seconds:
            yield from runs("death", "mesh", size, times)
            yield from runs("quiet", "mesh", size, 1, seconds=seconds)

    for name in (*MAIN, *VARIANTS):
        yield from runs("death", name, 30, 8)
        for what in STARVED:
            for size, times in ((10, 12), (5, 16), (3, 16)):
                yield from runs(what, name, size, times, seconds=60.0)


def runs(what: str, name: str, size: int, times: int, **more: float) -> Iterator[Row]:
    """Yield the same run with the seeds from 0 on."""
    for seed in range(times):
        yield {"measure": what, "profile": name, "size": size, "seed": seed, **more}


def identity(row: Row) -> tuple[Any, ...]:
    """Return the values that identify a run."""
    return tuple(row.get(key) for key in WHICH)


# --- the file: the values of the profiles, and one line for all runs that differ only in their seed


def load(file: Path = FILE) -> list[Row]:
    """Return the runs in the file, if the profiles still have the same values. Without a file, there are none."""
    if not file.exists():
        return []

    content = json.loads(file.read_text())
    rows: list[Row] = []
    for line in content["runs"]:
        base = line["profile"].split()[0]
        if content["profiles"].get(base) == asdict(SwimConfig.profile(base)):
            rows += _split_line(line)
    return rows


def _split_line(line: Row) -> Iterator[Row]:
    """Yield the runs in a line of the file. A list has a value for each run, and any other value is shared."""
    for at in range(len(line["seed"])):
        yield {key: value[at] if isinstance(value, list) else value for key, value in line.items()}


def save(rows: Iterable[Row], file: Path = FILE) -> None:
    """Write all runs, and the values of the profiles."""
    numbers = {name: asdict(SwimConfig.profile(name)) for name in MAIN}
    lines = [_join_runs(case, group) for case, group in cases(rows, *MEASURES)]
    text = ",\n".join(json.dumps(line, separators=(",", ":")) for line in lines)
    temporary = file.with_suffix(".new")
    temporary.write_text(f'{{"profiles": {json.dumps(numbers)},\n"runs": [\n{text}\n]}}\n')
    temporary.replace(file)


def _join_runs(case: Row, group: list[Row]) -> Row:
    """Return the file's line for a group of runs: their shared settings, and lists of their seeds and results."""
    line = {}
    for key, value in case.items():
        is_shared = key in WHICH and key != "seed"
        line[key] = value if is_shared else _list_column(group, key)
    return line


def _list_column(rows: Iterable[Row], key: str) -> list[Any]:
    return [row[key] for row in rows]


def fill(jobs: int, file: Path = FILE) -> None:
    """Do the planned runs that are missing in the file. The user can interrupt this and continue later."""
    wanted = {identity(which): which for which in plan()}
    done = {identity(row): row for row in load(file) if identity(row) in wanted}
    todo = [which for key, which in wanted.items() if key not in done]
    print(f"{len(todo)} runs to do")
    with Pool(jobs) as pool:
        for row in pool.imap(measure, todo):
            done[identity(row)] = row
            save((done[key] for key in wanted if key in done), file)
            print(json.dumps(row), flush=True)
    save((done[key] for key in wanted), file)


# --- tables


def table(rows: list[Row]) -> Iterator[str]:
    """Yield the results as Markdown tables."""
    yield from death_table([row for row in rows if row["profile"] in MAIN])
    yield from quiet_table(rows)
    yield from starved_table([row for row in rows if row["profile"] in MAIN])
    yield from sweep_table(rows)
    yield from size_table(rows)


def cells(*values: object) -> str:
    """Return a row of a table."""
    return "| " + " | ".join(f"{value:.1f}" if isinstance(value, float) else str(value) for value in values) + " |"


def cases(rows: Iterable[Row], *measures: str) -> Iterator[tuple[Row, list[Row]]]:
    """Yield groups of runs that differ only in their seed, with the settings of each group."""
    alike: dict[tuple[Any, ...], list[Row]] = {}
    for row in rows:
        if row["measure"] in measures:
            alike.setdefault(identity(row | {"seed": 0}), []).append(row)
    for group in alike.values():
        yield group[0], group


def death_table(rows: list[Row]) -> Iterator[str]:
    """Yield the table of the times until a crash is known."""
    yield cells("profile", "members", "runs", "first", "half", "all", "all, longest", "false deaths")
    yield cells(*["---"] * 8)
    for case, group in cases(rows, "death"):
        times = [median(row[key] for row in group) for key in ("first", "median", "all")]
        longest = max(row["all"] for row in group)
        false = sum(row["false_deaths"] for row in group)
        yield cells(case["profile"], case["size"], len(group), *times, longest, false)
    yield ""


def quiet_table(rows: list[Row]) -> Iterator[str]:
    """Yield the table of idle clusters."""
    yield cells(
        "profile", "members", "", "node hours", "suspicions", "false deaths", "packets/s", "bytes/s, UDP", "TCP"
    )
    yield cells(*["---"] * 9)
    for case, group in cases(rows, "quiet", "udp only"):
        hours = sum(row["node_seconds"] for row in group) / 3600
        counts = [sum(row[key] for row in group) for key in ("suspicions", "false_deaths")]
        rates = [fmean(row[key] for row in group) for key in ("packets", "datagram_bytes", "stream_bytes")]
        yield cells(case["profile"], case["size"], case["measure"], hours, *counts, *rates)
    yield ""


def starved_table(rows: list[Row]) -> Iterator[str]:
    """Yield the table of clusters with starved nodes. Their deaths are per starved node and minute."""
    yield cells(
        "profile", "members", "starved", "runs", "false deaths", "by starved", "runs with any", "false suspicions",
        "starved deaths", "crash known to all", "longest", "packets/s", "bytes/s", "mended",
    )  # fmt: skip
    yield cells(*["---"] * 14)
    for case, group in cases(rows, *STARVED):
        column = partial(_list_column, group)
        minutes = len(group) * case["size"] / 10 * case["seconds"] / 60
        starved_deaths_per_minute = sum(column("starved_deaths")) / minutes
        runs_with_false_deaths = sum(row["false_deaths"] > 0 for row in group)
        yield cells(
            case["profile"],
            case["size"],
            case["measure"],
            len(group),
            sum(column("false_deaths")),
            sum(column("by_starved")),
            runs_with_false_deaths,
            sum(column("false_suspicions")) / len(group),
            f"{starved_deaths_per_minute:.2f}",
            median(column("all")),
            max(column("all")),
            fmean(column("packets")),
            fmean(column("datagram_bytes")),
            sum(column("mended")),
        )
    yield ""


def sweep_table(rows: list[Row]) -> Iterator[str]:
    """Yield the table of all variants: a crash among 30 members, and starved nodes among 3, 5 and 10."""
    yield cells("profile", "all of 30", "longest", "runs", "false deaths", "false suspicions", *STARVED, "packets/s")
    yield cells(*["---"] * 10)
    for name in (*MAIN, *VARIANTS):
        yield _make_sweep_row(name, [row for row in rows if row["profile"] == name])
    yield ""


def _make_sweep_row(name: str, rows: list[Row]) -> str:
    """Return the row of `sweep_table` for one variant, from that variant's runs."""
    known = _list_column(_select_runs(rows, "death", 30), "all")
    small = [row for row in rows if row["measure"] in STARVED and row["size"] <= 10]

    rates = []
    for what in STARVED:
        deaths = [row["starved_deaths"] for row in small if row["measure"] == what]
        rates.append(f"{sum(deaths) / len(deaths):.2f}")

    false_deaths = sum(_list_column(small, "false_deaths"))
    suspicions = fmean(_list_column(small, "false_suspicions"))
    packets = fmean(_list_column(small, "packets"))
    return cells(name, median(known), max(known), len(small), false_deaths, suspicions, *rates, packets)


def _select_runs(rows: list[Row], what: str, size: int) -> list[Row]:
    return [row for row in rows if row["measure"] == what and row["size"] == size]


def size_table(rows: list[Row]) -> Iterator[str]:
    """Yield the table of growing meshes. The two times are the median and the longest run."""
    yield cells("members", "runs", "new node known to all", "crash known to all", "bytes/s, UDP", "TCP")
    yield cells(*["---"] * 6)
    for size, found in measure_by_size(rows).items():
        done = ", ".join(str(len(found[what])) for what in SPREAD)
        times = [f"{median(found[what]):.1f}, {max(found[what]):.1f}" for what in SPREAD]
        yield cells(size, done, *times, *(f"{found[what][0]:.0f}" for what in TRAFFIC))
    yield ""


def measure_by_size(rows: list[Row]) -> dict[int, dict[str, list[float]]]:
    """Return the results of `mesh` for each size: all times until all nodes know, and the traffic of an idle node."""
    mesh = [row for row in rows if row["profile"] == "mesh"]
    by_size = {}
    for size, _, _ in SCALE:
        times = {what: _list_column(_select_runs(mesh, what, size), "all") for what in SPREAD}
        traffic = {key: _list_column(_select_runs(mesh, "quiet", size), key) for key in TRAFFIC}
        by_size[size] = times | traffic
    return by_size
