"""However long nodes keep coming and going, the memory of those that stay levels off."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterator
from itertools import count, pairwise
from typing import Final

import pytest

from tests.sim.cluster import Cluster
from tests.sim.reachable import count_references
from tests.sim.virtual_system import virtual_system
from tests.sim.world.computer import Computer
from tests.sim.world.internet import Kind
from tests.sim.world.owned import PREFIX, OwnedWorld
from tests.sim.world.second_day import World
from tests.sim.world.traffic import Traffic
from wesher.agent.core import TRIM_INTERVAL_S
from wesher.common.caches import MAX_ENTRIES_PER_NODE
from wesher.common.wire import codec

WEEKS: Final = 5  # with fewer, a count that merely fluctuates too often rises every week
WEEK_S: Final = 7 * 86_400  # longer than anything is remembered on purpose

MIN_GROWTH: Final = 3
"""References per week that count as growth. Each week has four visitors, and an entry in a dict has two."""

MAX_PEERS: Final = 3  # the limits of several tables follow from this

LIMITS: Final = (
    "agent.events.MAX_REMEMBERED_FAILURES",
    "agent.swim.member.MAX_FORMER_ENDPOINTS",
    "agent.swim.rate_limit.MAX_SOURCES",
)
"""These tables only stop growing when they are full. Here they are so small that this takes less than a week."""


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    for limit in LIMITS:
        monkeypatch.setattr(f"wesher.{limit}", 2)
    with virtual_system():
        cluster = Cluster("growth")
        yield cluster
        cluster.end()


def receive_visitors(world: World, names: Iterator[str]) -> None:
    """Let four new nodes visit, each with its own key and address, while things go wrong for them and the others."""
    cluster, (_, server, laptop) = world.cluster, world.computers
    for number, kind in enumerate((Kind.PUBLIC, Kind.HOME) * 2):
        site = world.add_site(kind, (4,))
        site.blocks_udp = number == 3
        visitor = world.add_computer(site, name=next(names))
        if isinstance(world, OwnedWorld):
            visitor.use_token(world.owner, world.token, PREFIX)
        world.join(visitor)
        world.expect_healing()
        Traffic(laptop, visitor, ends_at=cluster.underlay.now + 10)
        cluster.run(10)
        if kind is Kind.PUBLIC:
            world.stop(visitor)
            visitor.power_on()
            server.host.site.renumber()
        else:
            world.cut(lambda sender, receiver, _: laptop.host in (sender, receiver))
            laptop.host.site.renumber()
            cluster.run(10)
            world.mend()
        world.expect_healing()
        (world.stop if number == 0 else Computer.power_off)(visitor)
        world.computers.remove(visitor)
        cluster.run(10)


def skip_time(world: World, seconds: float) -> None:
    """Suspend all machines, which is much quicker to simulate than idle ones, and let them recover."""
    for computer in world.computers:
        computer.pause(seconds)
    world.cluster.run(seconds + 70)


def measure(world: World) -> Counter[str]:
    """Count what each agent and helper holds, with their timers and tasks, and what the modules hold."""
    modules = [module for name, module in sys.modules.items() if name.startswith(("wesher.", "privhelper."))]
    counts = count_references({f"{one.__name__}.{name}": value for one in modules for name, value in vars(one).items()})
    for one in world.computers:
        roots = {"agent": one.agent, "helper": one.helper.mesh, "timers and tasks": one.life.loop.list_pending()}
        counts.update({f"{one.name}: {holder}": number for holder, number in count_references(roots).items()})
    return counts


@pytest.mark.parametrize("kind", [pytest.param(World, marks=pytest.mark.nightly), OwnedWorld])
def test_nothing_keeps_growing_from_week_to_week(cluster: Cluster, kind: type[World]) -> None:
    world = kind(cluster, Kind.PUBLIC, (4,))
    for site in (Kind.PUBLIC, Kind.HOME):
        world.add_computer(world.add_site(site, (4,)))
    for computer in world.computers:
        computer.max_peers = MAX_PEERS
    world.set_up()
    names = (f"{PREFIX}{number}" for number in count())
    weeks = []
    for _ in range(WEEKS):
        receive_visitors(world, names)
        cluster.run(70)  # gossip forgets them
        skip_time(world, WEEK_S)
        skip_time(world, 2 * 3600)  # for whatever has been cached or logged while they were being forgotten
        weeks.append(measure(world))

    series = {holder: [week[holder] for week in weeks] for holder in weeks[-1]}
    assert {holder: sizes for holder, sizes in series.items() if is_growing(sizes)} == {}


def is_growing(sizes: list[int]) -> bool:
    return all(later >= earlier + MIN_GROWTH for earlier, later in pairwise(sizes))


def test_names_that_have_left_gossip_do_not_stay_in_the_caches_of_push_pulls(cluster: Cluster) -> None:
    """The agents still remember these names, and will for days."""
    world = World(cluster, Kind.PUBLIC, (4,))
    world.add_computer(world.add_site(Kind.PUBLIC, (4,)))
    world.set_up()
    for _ in range(12):
        visitor = world.add_computer(world.add_site(Kind.PUBLIC, (4,)))
        world.join(visitor)
        world.expect_healing()
        visitor.power_off()
        world.computers.remove(visitor)

    cluster.run(2 * TRIM_INTERVAL_S)

    assert len(world.hub.agent.core.known_nodes.nodes) == 13
    for cache in (codec._recall_node_state, codec._write_node_state):
        assert cache.cache_info().currsize <= MAX_ENTRIES_PER_NODE * len(world.computers)
