"""What a node makes of a member that has gone while the node itself was off."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.sim.cluster import Cluster
from tests.sim.machine import SimulatedMachine
from tests.sim.scenarios import start_mesh
from tests.sim.virtual_system import virtual_system
from wesher.agent.discovery.missed_leaves import CATCH_UP_S
from wesher.agent.swim import forgetting
from wesher.common.state.saved_state import LastState

AWAY_S = 300


@pytest.fixture
def cluster(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    monkeypatch.setattr(forgetting, "FORGET_MESSAGE_TTL_S", AWAY_S // 2)  # so that minutes stand for days
    with virtual_system():
        made = Cluster(request.node.name)
        yield made
        made.end()


def get_last_state(machine: SimulatedMachine, name: str) -> LastState | None:
    """Return None if the node is forgotten."""
    assert machine.agent is not None
    node = machine.agent.core.known_nodes.get(name)
    return None if node is None else node.last_state


@pytest.mark.parametrize(
    ("event", "state"),
    [
        ("stop", LastState.LEFT),
        ("leave", None),
        ("forget", None),
        ("crash", LastState.FAILED),
        ("expire", LastState.FAILED),
    ],
)
@pytest.mark.parametrize("is_suspended", [False, True])
def test_only_a_member_that_nobody_has_taken_out_counts_as_failed(
    cluster: Cluster, event: str, state: LastState | None, is_suspended: bool
) -> None:
    witness, away, gone = start_mesh(cluster, 3, split=True)
    cluster.run(30)
    if is_suspended:
        away.pause(AWAY_S + 200)
    else:
        away.stop()
    cluster.run(30)

    if event == "stop":
        gone.stop()
    elif event == "leave":
        gone.leave()
    else:
        gone.crash()
    cluster.run(120)
    if event == "forget":
        witness.forget(gone.name)
    elif event == "expire":  # as after --forget-after
        assert witness.agent is not None
        witness.agent.core.known_nodes.forget(gone.name)
    cluster.run(AWAY_S)

    witness.stop()  # what it knows must outlast a restart
    cluster.run(15)
    witness.start()
    if not is_suspended:
        away.start()
    cluster.run(away.remaining_pause + CATCH_UP_S)
    last_state = get_last_state(away, gone.name)
    assert (LastState.FAILED if last_state is LastState.ALIVE else last_state) is state


def test_a_stopped_member_that_was_forgotten_meanwhile_is_no_longer_expected_back(cluster: Cluster) -> None:
    witness, away, gone = start_mesh(cluster, 3, split=True)
    cluster.run(30)
    gone.stop()
    cluster.run(30)
    assert get_last_state(away, gone.name) is LastState.LEFT

    away.stop()
    cluster.run(30)
    witness.forget(gone.name)
    cluster.run(AWAY_S)
    away.start()
    cluster.run(CATCH_UP_S)
    assert get_last_state(away, gone.name) is None
