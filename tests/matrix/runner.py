"""Runs the rows of one guide. They share one mesh, which is only set up again after a row has left it broken."""

from __future__ import annotations

import time
import traceback
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, redirect_stdout

from tests.matrix.checks import Checks
from tests.matrix.events import EVENTS, GUIDE_EVENTS, MESH_EVENTS
from tests.matrix.guides import GUIDES, Guide
from tests.matrix.image import Image
from tests.matrix.rows import ALL_MACHINES, Result, Results, Row
from tests.matrix.world import World, make_world


@contextmanager
def set_up(image: Image, guide: Guide) -> Iterator[World]:
    """Follow a guide on new machines. Raise AssertionError unless that gives a healthy mesh."""
    with make_world(image, guide.layout) as world:
        try:
            guide.follow(world)
            world.direct_pair = guide.direct_pair
            checks = Checks(world)
            checks.check_recovery(time.monotonic())
            assert not checks.violations, "; ".join(checks.violations)
        except Exception:
            print(world.describe())
            raise
        yield world


def run_guide(image: Image, rows: Sequence[Row], results: Results) -> None:
    """Run rows of one guide, and save and print their results. If the guide itself fails, the rest are left out."""
    with ExitStack() as stack:
        world = None
        for row in rows:
            with results.get_log_path(row).open("w", buffering=1) as log, redirect_stdout(log):
                try:
                    world = world or stack.enter_context(set_up(image, GUIDES[row.guide]))
                    result = _run_row(world, row)
                except Exception as error:
                    traceback.print_exc(file=log)
                    stage = "the event" if world else "following the guide"
                    result = Result(None, [f"{stage} failed: {type(error).__name__}: {error!s:.200}"])
                if world and result.violations:
                    print(world.describe())

            results.save(row, result)
            print(results.describe(row), flush=True)
            if world is None:
                return
            if result.heal_s is None:
                stack.close()
                world = None


def _run_row(world: World, row: Row) -> Result:
    print(f"===== {row} starts at {time.strftime('%T', time.gmtime())}")
    checks = Checks(world)
    if row.machine == ALL_MACHINES:
        ended_at = MESH_EVENTS[row.event](world)
    else:
        ended_at = (EVENTS | GUIDE_EVENTS)[row.event](world, world.computers[row.machine], checks)
    checks.check_recovery(ended_at)
    return Result(checks.heal_s if checks.has_healed else None, checks.violations)
