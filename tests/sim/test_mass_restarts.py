"""A turn of `wesher-owner apply` restarts dozens of agents and helpers at once."""

from __future__ import annotations

from functools import partial

import pytest

from tests.lab.owner import Owner
from tests.sim.cluster import Cluster
from tests.sim.world.computer import Computer
from tests.sim.world.internet import Kind
from tests.sim.world.second_day import World
from tests.sim.world.traffic import Traffic, list_all_pauses
from wesher.admin.settings.baseline import WAIT_S
from wesher.owner.changes.turns import TURN_SIZES

MAX_RESTART_S = 5.0
MAX_RELAYED_PAUSE_S = MAX_RESTART_S + 3  # a relay is part of the agent


def restart_services(computer: Computer, took_s: float) -> None:
    """Restart both processes as `wesher set` does. The next helper inherits the tunnels."""

    def replace_processes() -> None:
        computer.kill_agent()
        computer.kill_helper()
        computer.power_on()

    computer.stop_agent()
    computer.host.internet.clock.after(took_s, replace_processes)


@pytest.mark.parametrize(("public", "hidden"), [(9, 9), pytest.param(42, 12, marks=pytest.mark.nightly)])
def test_a_whole_turn_restarts_without_interrupting_direct_tunnels(cluster: Cluster, public: int, hidden: int) -> None:
    cluster.owner = Owner(net=cluster.overlay_net)
    world = World(cluster, Kind.PUBLIC, (4,))
    for kind in [Kind.PUBLIC] * (public - 1) + [Kind.HOME] * hidden:
        world.add_computer(world.add_site(kind, (4,)))
    for computer in world.computers:
        computer.split = True
    world.set_up()

    rng = world.rng
    servers = world.computers[:public]
    laptops = world.computers[public:]
    direct = [Traffic(laptop, rng.choice(servers)) for laptop in laptops]
    direct += [Traffic(*rng.sample(servers, 2)) for _ in range(public)]
    others = [Traffic(*rng.sample(laptops, 2)) for _ in range(hidden)]
    cluster.run(30)
    for traffic in (*direct, *others):
        traffic.forget()

    candidates = [*servers[:-1], *laptops[:-1]]  # a turn never has all relays
    for computer in rng.sample(candidates, min(len(candidates), TURN_SIZES[-1])):
        cluster.underlay.after(rng.uniform(0, 2), partial(restart_services, computer, rng.uniform(1, MAX_RESTART_S)))
    cluster.run(WAIT_S)

    assert [problem for computer in world.computers for problem in computer.list_problems()] == [], "it would roll back"
    world.expect_healing()
    cluster.run(60)
    assert list_all_pauses(direct) == []
    assert list_all_pauses(others, MAX_RELAYED_PAUSE_S) == []
