"""How long an agent with a separate helper takes to exit for a restart."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.sim.cluster import Cluster
from tests.sim.machine import SimulatedMachine
from tests.sim.scenarios import start_mesh
from tests.sim.virtual_system import virtual_system
from wesher.agent.agent import HELPER_STOP_TIMEOUT_S


@pytest.mark.parametrize("stops_first", [False, True])
def test_an_agent_only_waits_for_a_helper_that_may_be_stopping_too(
    stops_first: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_config = SimulatedMachine._config
    monkeypatch.setattr(
        SimulatedMachine, "_config", lambda *args: replace(make_config(*args), stops_before_helper=stops_first)
    )
    with virtual_system():
        cluster = Cluster("a restart")
        _, machine = start_mesh(cluster, 2, split=True)
        machine.stop_agent()
        cluster.run(0.9 * HELPER_STOP_TIMEOUT_S)
        assert (machine.life is None) is stops_first
        cluster.until(lambda: machine.life is None, within=2 * HELPER_STOP_TIMEOUT_S, what="the agent's exit")
        cluster.end()
