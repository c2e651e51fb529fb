"""An answer that is shown under a member's name is that member's own, whatever others say about its address."""

from __future__ import annotations

from collections.abc import Coroutine, Iterator
from dataclasses import replace
from typing import Any

import pytest

from tests.lab.owner import Owner
from tests.sim.cluster import Cluster
from tests.sim.machine import SimulatedMachine
from tests.sim.scenarios import start_mesh
from tests.sim.virtual_system import virtual_system
from wesher.agent.tunnels import reports
from wesher.common.wire.extensions import RulesRequest


class Scene:
    """Three approved nodes. The `witness` asks the questions, and the `liar` answers those for the `laptop`."""

    def __init__(self) -> None:
        self.cluster = Cluster("member answers")
        self.cluster.owner = Owner(net=self.cluster.overlay_net)
        self.cluster.approves_machines = True
        self.witness, self.laptop, self.liar = start_mesh(self.cluster, 3)

    def move_laptop_to(self, machine: SimulatedMachine) -> None:
        """Have the witness believe that the laptop is at this machine's address, which takes only a rumour."""
        self.cluster.forged = True
        self.laptop.pause(60)  # or it would refute the rumour
        known = self.witness.node.get_member(self.laptop.name)
        moved = replace(known, addr=machine.node.me.addr, incarnation=known.incarnation + 1)

        async def spread_rumour() -> None:
            self.liar.node._outbox.send_only(self.witness.node.me, moved.as_alive())
            self.liar.agent.core.gossip.process_output()

        self._run(self.liar, spread_rumour())
        self.cluster.until(
            lambda: self.witness.node.get_member(self.laptop.name).endpoint == moved.endpoint,
            within=1,
            what="the witness believes the rumour",
        )

    def _run(self, machine: SimulatedMachine, work: Coroutine[Any, Any, Any]) -> Any:
        """Run `work` in the machine's agent, and return its result."""
        task = machine.life.loop.create_task(work)
        machine.life.loop.wake()
        self.cluster.until(task.done, within=10, what=f"{machine.name} is done")
        return task.result()

    def has_rules(self, name: str) -> bool:
        (member,) = self._run(self.witness, self.witness.agent.api.query_rules({"names": [name]}))["members"]
        return member["rules"] is not None

    def has_tunnel_report(self, name: str) -> bool:
        ends = self._run(self.witness, self.witness.agent.api.get_commands()["/tunnel"]({"name": name}))["ends"]
        return any(end["name"] == name and end["tunnel"] for end in ends)

    def has_view(self, name: str) -> bool:
        observers = self._run(self.witness, self.witness.agent.api.query_graph())["observers"]
        return any(observer["name"] == name and observer["sees"] for observer in observers)


@pytest.fixture
def scene(monkeypatch: pytest.MonkeyPatch) -> Iterator[Scene]:
    """Its nodes answer a request for rules even if it has another node's name."""
    report_rules = reports._report_rules
    monkeypatch.setattr(
        reports, "_report_rules", lambda pinned, _: report_rules(pinned, RulesRequest(pinned.node_name))
    )
    with virtual_system():
        yield Scene()


@pytest.mark.parametrize("has_answer", [Scene.has_rules, Scene.has_tunnel_report, Scene.has_view])
def test_a_node_cannot_answer_for_a_member_by_claiming_that_it_has_moved_in(scene: Scene, has_answer: Any) -> None:
    assert has_answer(scene, scene.laptop.name)
    scene.move_laptop_to(scene.liar)
    assert not has_answer(scene, scene.laptop.name)
    assert has_answer(scene, scene.liar.name)
