"""The soak passes on a correct mesh. It is run by hand, so nothing else notices when its checks fall behind."""

import pytest

from tests.lab import Lab
from tests.lab.backends import USERSPACE
from tests.tools.soak import soak as soak_module
from tests.tools.soak.events import EVENTS
from tests.tools.soak.soak import Soak

EVENTS_BY_NAME = {event.name: event for event in EVENTS}


@pytest.fixture
def lab():
    with Lab(3, backend=USERSPACE) as made:
        yield made


@pytest.mark.root
def test_the_soak_passes_after_a_machine_has_changed_its_name_and_then_its_address(lab, tmp_path, monkeypatch):
    """The move frees the gossip address of the former name, which then looks like a node that is switched off."""
    pending = ["collide", "move"]

    def draw_next(soak):
        machine = soak.machines[-1]
        if not pending or not machine.is_up:
            return None
        return EVENTS_BY_NAME[pending.pop(0)], machine

    monkeypatch.setattr(soak_module, "draw", draw_next)
    soak = Soak(lab, seed=1, every=2, minutes=0.4, directory=tmp_path, has_nat=False, has_owner=False, say=print)
    monkeypatch.setattr(soak.rng, "uniform", lambda low, high: 0.0)  # a stopped machine comes back at once
    try:
        assert soak.run() == []
    finally:
        soak.close()
    assert not pending
