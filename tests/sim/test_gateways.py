"""Members change the gateway of a network only if they must, because each change resets connections."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from ipaddress import ip_address, ip_network

import pytest

from tests.sim.cluster import Cluster
from tests.sim.machine import SimulatedMachine
from tests.sim.scenarios import GREETING, SPREAD, SYNC
from tests.sim.virtual_system import virtual_system
from wesher.agent import subnets
from wesher.common.config.options import Route
from wesher.common.host.clock import monotonic
from wesher.warden.options import AcceptedSubnet

OFFICE = ip_network("192.168.7.0/24")
SEEDS = (0, 2)  # these runs fail if a suspicion counts at once

Answers = dict[str, Callable[[float], bool]]


@pytest.fixture
def answers(monkeypatch: pytest.MonkeyPatch) -> Iterator[Answers]:
    """Return a table for the networks behind the gateways: whether the host there answers at this time. Without a
    function it answers."""
    table: Answers = {}

    async def is_answered(_: Route) -> bool:
        loop = asyncio.get_running_loop()
        is_there = table.get(loop.name, lambda _: True)(monotonic())  # type: ignore[attr-defined]
        await asyncio.sleep(0.001 if is_there else 1)
        return is_there

    monkeypatch.setattr(subnets, "_run_health_check", is_answered)
    with virtual_system():
        yield table


class Gateways:
    """Two gateways of OFFICE, and a member that uses it. `used` has the name of each gateway in use, in order."""

    def __init__(self, seed: object) -> None:
        self.cluster = Cluster(f"gateways {seed}")
        self.gateways = [self.cluster.add(name) for name in ("first", "second")]
        self.member = self.cluster.add("member")
        others = [self.cluster.add(f"n{number}") for number in range(3)]
        for gateway in self.gateways:
            gateway.routes = [Route(OFFICE, ip_address("192.168.7.1"))]
        self.member.accepted = [AcceptedSubnet(OFFICE, ())]
        machines = [*self.gateways, self.member, *others]
        for machine in machines:
            machine.start(*machines[: machine is not machines[0]])
        self.used: list[str] = []
        self.cluster.add_check(self._look)
        self.cluster.converge(machines, within=GREETING + SPREAD + SYNC)

    def _look(self) -> Iterator[str]:
        helper = self.member.helper
        if helper is None:
            return
        for peer in helper.peers:
            if peer.subnets and self.used[-1:] != [peer.name]:
                self.used.append(peer.name)
        yield from ()

    @property
    def present(self) -> SimulatedMachine:
        """The gateway in use."""
        return self.cluster.machines[self.used[-1]]


@pytest.mark.parametrize("seed", SEEDS)
def test_a_gateway_that_comes_back_takes_no_network(answers: Answers, seed: int) -> None:
    """While it is cut off, it considers all others failed. When it is back, it reports that to them."""
    mesh = Gateways(seed)
    before, former = list(mesh.used), mesh.present
    mesh.cluster.cut(former)
    took = mesh.cluster.until(lambda: mesh.present is not former, within=8, what="the other gateway is used")
    mesh.cluster.run(12 - took)
    mesh.cluster.calm()
    mesh.cluster.run(60)
    assert len(mesh.used) == len(before) + 1
    mesh.cluster.end()


def test_a_member_that_was_cut_off_keeps_its_gateway(answers: Answers) -> None:
    """Its connections can survive the cut."""
    mesh = Gateways("cut off")
    before = list(mesh.used)
    mesh.cluster.cut(mesh.member)
    mesh.cluster.run(60)
    mesh.cluster.calm()
    mesh.cluster.run(60)
    assert mesh.used == before
    mesh.cluster.end()


def test_a_network_that_flaps_for_two_minutes_causes_one_switch(answers: Answers) -> None:
    """It is there for five seconds, and then away for five."""
    mesh = Gateways("flap")
    before, former = list(mesh.used), mesh.present
    begin = mesh.cluster.underlay.now
    answers[former.name] = lambda now: now > begin + 120 or (now - begin) // 5 % 2 == 1
    mesh.cluster.run(180)
    assert len(mesh.used) == len(before) + 1
    mesh.cluster.end()


def test_a_network_is_used_although_all_its_gateways_are_silent(answers: Answers) -> None:
    """The host that both ask may be the one that is off."""
    mesh = Gateways("silent")
    before = list(mesh.used)
    answers.update(first=lambda _: False, second=lambda _: False)
    mesh.cluster.run(60)
    assert mesh.member.helper is not None
    assert any(peer.subnets for peer in mesh.member.helper.peers)
    assert len(mesh.used) <= len(before) + 2
    mesh.cluster.end()
