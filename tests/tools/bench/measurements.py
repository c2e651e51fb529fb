"""The measurements that `--only` chooses from, and the order in which the programs take them.

A new row of the table is a `Result` that a step yields. Its ratio to the reference follows by itself.
"""

import time
import traceback
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import groupby
from multiprocessing.pool import ThreadPool
from typing import Any, Final, NamedTuple

from tests.lab import Kind
from tests.tools.bench.commands import (
    measure_commands,
    measure_commands_in_crowd,
    measure_host_commands,
    measure_owner_start,
)
from tests.tools.bench.events import ABSENCES_S, RETAINED_S, measure_events
from tests.tools.bench.first_ping import measure_first_ping
from tests.tools.bench.fleet import measure_fleet, measure_fleet_model, measure_owner_commands, measure_reading_cost
from tests.tools.bench.helper import measure_helper, measure_helper_start
from tests.tools.bench.idle_traffic import measure_idle_traffic, measure_revocations
from tests.tools.bench.large_mesh import measure_large_join, measure_large_mesh
from tests.tools.bench.modules import measure_modules
from tests.tools.bench.nat_traversal import measure_busy_pairs, measure_quiet_pairs, measure_two_homes
from tests.tools.bench.nebula import Nebula
from tests.tools.bench.node import Contender, Program, measure_mesh, measure_node, measure_public_mesh
from tests.tools.bench.record import measure_record_cost, measure_record_search
from tests.tools.bench.relay import measure_packet_cost
from tests.tools.bench.table import Result
from tests.tools.bench.tailscale import Tailscale
from tests.tools.bench.team import measure_team
from tests.tools.bench.throughput import measure_direct_transfer, measure_relayed_transfer, measure_transfer_without_udp

SMALL: Final = 10  # up to this size, a mesh is measured three times
JOIN_SIZES: Final = (100, 500)
QUICK_MEMBERS: Final = 100
LARGE_FLEET: Final = 200  # the scripted nodes take minutes for this many, and their time grows with its square

GROUPS: Final = {
    "comparison": ("events", "idle-traffic", "idle-public", "throughput", "relay", "no-udp", "first-ping", "node"),
    "all-commands": ("commands", "crowd-commands", "host-commands", "owner-start", "owner-commands", "fleet-reading"),
}
"""The words of `--only` that stand for several measurements."""

Step = Callable[[Any], Iterable[Result]]


def is_wesher(contender: Contender) -> bool:
    return isinstance(contender, Program)


def is_not_go(contender: Contender) -> bool:
    """The Go wesher has no helper, can't work behind NAT, and hangs when it joins more than a hundred members. Its
    tunnels are as fast as the WireGuard that it is given."""
    return not (isinstance(contender, Program) and contender.is_go)


def is_this_wesher(contender: Contender) -> bool:
    return is_wesher(contender) and is_not_go(contender)


def is_installable(contender: Contender) -> bool:
    return isinstance(contender, Program) and contender.installer is not None


def is_ours(contender: Contender) -> bool:
    return isinstance(contender, Program) and contender.is_ours


def has_peer_relay(contender: Contender) -> bool:
    return isinstance(contender, Tailscale) and contender.has_peer_relay


def is_usual(contender: Contender) -> bool:
    """Nebula without its relay differs only in NAT traversal, and Tailscale with a peer relay in relayed speed."""
    return contender.has_relay if isinstance(contender, Nebula) else not has_peer_relay(contender)


def is_wesher_or_nebula(contender: Contender) -> bool:
    return is_usual(contender) and not isinstance(contender, Tailscale)


def can_relay(contender: Contender) -> bool:
    return is_usual(contender) and is_not_go(contender)


def has_any_relay(contender: Contender) -> bool:
    return can_relay(contender) or has_peer_relay(contender)


def is_compared_in_nat_traversal(contender: Contender) -> bool:
    return is_not_go(contender) and not has_peer_relay(contender)


class Measurement(NamedTuple):
    """Short steps are listed several times, for a median. The `quick` ones only show that everything works."""

    is_for: Callable[[Contender], bool]
    steps: Sequence[Step]
    quick: Sequence[Step]
    is_side_by_side: bool = False  # it mostly waits, so all its turns run at once, with those of neighbours like it


def list_measurements(mesh_sizes: Sequence[int], members: int, rounds: int) -> dict[str, Measurement]:
    """Return the measurements by name. `mesh_sizes` count real nodes, `members` those that a crowd plays, and `rounds`
    is for the comparison with other programs."""
    return {
        "commands": Measurement(is_wesher, [partial(measure_commands, runs=3)], [partial(measure_commands, runs=1)]),
        "crowd-commands": Measurement(
            is_this_wesher,
            [partial(measure_commands_in_crowd, size=members)],
            [partial(measure_commands_in_crowd, size=SMALL)],
        ),
        "host-commands": Measurement(is_installable, [measure_host_commands], [measure_host_commands]),
        "owner-start": Measurement(
            is_this_wesher,
            [partial(measure_owner_start, size=size, runs=5) for size in (SMALL, members)],
            [partial(measure_owner_start, size=SMALL, runs=1)],
        ),
        "owner-commands": Measurement(
            is_this_wesher,
            [partial(measure_owner_commands, size=size) for size in (SMALL, LARGE_FLEET)],
            [partial(measure_owner_commands, size=SMALL)],
        ),
        "node": Measurement(is_wesher_or_nebula, [measure_node] * rounds, [measure_node]),
        "throughput": Measurement(
            can_relay,
            [partial(measure_direct_transfer, seconds=5)] * rounds,
            [partial(measure_direct_transfer, seconds=1)],
        ),
        "mesh": _plan_meshes(mesh_sizes),
        "modules": Measurement(is_this_wesher, [measure_modules], [measure_modules]),
        "helper-start": Measurement(is_this_wesher, [measure_helper_start] * 3, [measure_helper_start]),
        "helper": Measurement(
            is_this_wesher,
            [partial(measure_helper, size=members, changes=5)] * 3,
            [partial(measure_helper, size=QUICK_MEMBERS, changes=1)],
        ),
        "large-join": _plan_large_joins(members),
        "fleet": Measurement(
            is_this_wesher, [partial(measure_fleet, size=200, silent=5)], [partial(measure_fleet, size=8, silent=1)]
        ),
        "fleet-model": Measurement(
            is_this_wesher,
            [partial(measure_fleet_model, size=200, guests=100)],
            [partial(measure_fleet_model, size=12, guests=2)],
        ),
        "fleet-reading": Measurement(
            is_this_wesher, [partial(measure_reading_cost, size=1000)], [partial(measure_reading_cost, size=50)]
        ),
        "record": Measurement(
            is_ours,
            [partial(measure_record_cost, rounds=200), partial(measure_record_search, size=200)],
            [partial(measure_record_search, size=8)],
        ),
        "team": Measurement(
            is_installable,
            [partial(measure_team, rounds=3, transfer_s=5)],
            [partial(measure_team, rounds=1, transfer_s=1)],
        ),
        "revocations": Measurement(
            is_this_wesher,
            [partial(measure_revocations, size=4)] * 3,
            [partial(measure_revocations, size=4, settle_s=0, idle_s=20)],
            is_side_by_side=True,
        ),
        "nat-traversal": Measurement(
            is_compared_in_nat_traversal,
            [
                measure_quiet_pairs,
                measure_busy_pairs,
                *(partial(measure_two_homes, kind=kind) for kind in (Kind.KEEP, Kind.RANDOM)),
            ],
            [partial(measure_two_homes, kind=Kind.KEEP, seconds=1)],
        ),
        "first-ping": Measurement(can_relay, [measure_first_ping] * rounds, [measure_first_ping]),
        "events": Measurement(
            can_relay,
            [partial(measure_events, away_s=away_s, asleep_s=RETAINED_S + away_s) for away_s in ABSENCES_S[:rounds]],
            [partial(measure_events, away_s=2, asleep_s=1, use_s=1)],
            is_side_by_side=True,
        ),
        "relay": Measurement(
            has_any_relay,
            [partial(measure_relayed_transfer, seconds=5)] * rounds,
            [partial(measure_relayed_transfer, seconds=1)],
        ),
        "no-udp": Measurement(
            can_relay,
            [partial(measure_transfer_without_udp, seconds=5)] * rounds,
            [partial(measure_transfer_without_udp, seconds=1)],
        ),
        "relay-packet": Measurement(
            is_ours, [partial(measure_packet_cost, rounds=500)] * 3, [partial(measure_packet_cost, rounds=100)]
        ),
        "idle-traffic": _plan_idle_traffic(size=4, rounds=rounds),
        "idle-public": Measurement(
            is_wesher,
            [partial(measure_public_mesh, size=4, idle_s=120)] * rounds,
            [partial(measure_public_mesh, size=4, idle_s=5)],
            is_side_by_side=True,
        ),
        "idle-traffic-14": _plan_idle_traffic(size=14, rounds=1),
        "large-mesh": _plan_large_mesh(members, is_go=False),
        "large-go-mesh": _plan_large_mesh(members, is_go=True),
    }


def _plan_meshes(sizes: Sequence[int]) -> Measurement:
    steps: list[Step] = []
    for size in sizes:
        rounds = 3 if size <= SMALL else 1
        steps += [partial(measure_mesh, size=size, idle_s=30)] * rounds
    return Measurement(is_wesher, steps, [partial(measure_mesh, size=size, idle_s=5) for size in (3, 6)])


def _plan_large_joins(members: int) -> Measurement:
    smaller_sizes = [size for size in JOIN_SIZES if size < members]
    steps: list[Step] = []
    for size in (*smaller_sizes, members):
        steps += [partial(measure_large_join, size=size)] * 3
    return Measurement(is_this_wesher, steps, [partial(measure_large_join, size=QUICK_MEMBERS)])


def _plan_idle_traffic(size: int, rounds: int) -> Measurement:
    return Measurement(
        can_relay,
        [partial(measure_idle_traffic, size=size, has_owner=has_owner) for has_owner in (False, True)] * rounds,
        [partial(measure_idle_traffic, size=4, has_owner=True, settle_s=0, idle_s=5)],
        is_side_by_side=True,
    )


def _plan_large_mesh(members: int, *, is_go: bool) -> Measurement:
    return Measurement(
        is_this_wesher,
        [partial(measure_large_mesh, size=members, restarts=5, is_go=is_go)],
        [partial(measure_large_mesh, size=QUICK_MEMBERS, restarts=1, is_go=is_go, interval_s=8)],
    )


class Turn(NamedTuple):
    name: str
    step: Step
    contender: Contender


def take_turns(name: str, steps: Iterable[Step], contenders: Sequence[Contender]) -> Iterator[Turn]:
    """Have all contenders take a step before the next one, because the speed of a machine changes. Every other step
    goes in reverse order, so that a steady drift favours none of them."""
    for number, step in enumerate(steps):
        order = reversed(contenders) if number % 2 else contenders
        for contender in order:
            yield Turn(name, step, contender)


def plan_batches(
    measurements: Mapping[str, Measurement], contenders: Sequence[Contender], *, is_quick: bool
) -> list[list[Turn]]:
    """Return the turns in the order of the `measurements`, in batches that run at the same time."""
    batches: list[list[Turn]] = []
    for is_side_by_side, neighbours in groupby(measurements.items(), lambda item: item[1].is_side_by_side):
        turns: list[Turn] = []
        for name, (is_for, steps, quick, _) in neighbours:
            turns += take_turns(name, quick if is_quick else steps, list(filter(is_for, contenders)))
        batches += [turns] if is_side_by_side else [[turn] for turn in turns]
    return batches


def run_batch(turns: Sequence[Turn]) -> list[tuple[list[Result], list[str]]]:
    """Run the turns at the same time. Unlike an executor's threads, a pool's don't hold up Ctrl-C."""
    if len(turns) == 1:
        return [run_turn(turns[0])]
    with ThreadPool(len(turns)) as pool:
        return pool.map(run_turn, turns)


def run_turn(turn: Turn) -> tuple[list[Result], list[str]]:
    """Return the results and the failures. A step that fails has no results, not even the ones it had yielded."""
    print(f"--- {time.strftime('%X')} {turn.name}, {turn.contender.title}: {turn.contender.path}")
    try:
        return list(turn.step(turn.contender)), []
    except Exception as error:  # whatever it was, the other turns are still worth taking
        print(traceback.format_exc())
        last_line = str(error).strip().rpartition("\n")[2]
        return [], [f"{turn.name} could not be measured for {turn.contender.title}: {last_line}"]
