"""An upgrade's trial has the same verdict as a setting's."""

from __future__ import annotations

from collections.abc import Callable, Iterable

import pytest

from tests.unit.cli.shown import read
from tests.unit.cli.status_answers import peer, status
from tests.unit.clock import use_virtual_time
from wesher.admin.control.answers import ListedPeer, NodeStatus
from wesher.admin.control.daemon import Daemon
from wesher.admin.diagnosis.proof import Proof
from wesher.admin.installer import baselines
from wesher.admin.settings import verdict
from wesher.admin.settings.baseline import await_recovery
from wesher.common.wording.text import Name


@pytest.mark.parametrize(
    ("is_silent", "fault"),
    [
        pytest.param(lambda _: False, "", id="never"),
        pytest.param(lambda now_s: now_s < 40, "", id="until it finds another path"),
        pytest.param(lambda _: True, "the tunnel to hotel does not work", id="for good"),
        pytest.param(lambda now_s: now_s > 9, "the tunnel to hotel does not work", id="after a while"),
    ],
)
def test_a_release_must_keep_every_tunnel_even_if_others_work(
    monkeypatch: pytest.MonkeyPatch, is_silent: Callable[[float], bool], fault: str
) -> None:
    clock = use_virtual_time(monkeypatch)
    is_upgraded = False

    def prove_tunnels(peers: Iterable[ListedPeer], _: Daemon) -> dict[Name, Proof]:
        lost_name = Name("hotel") if is_upgraded and is_silent(clock.now_s) else None
        return {other.name: Proof(None if other.name == lost_name else 1.0) for other in peers}

    monkeypatch.setattr(baselines, "list_daemons", lambda: [(Daemon("/none", "none"), "7946")])
    monkeypatch.setattr(baselines, "list_clients", list)
    monkeypatch.setattr(Daemon, "get", lambda *_: read(NodeStatus, status(peer(name="web"), peer(name="hotel"))))
    monkeypatch.setattr(verdict, "prove_tunnels", prove_tunnels)

    before = baselines.take_baselines()
    is_upgraded = True
    assert await_recovery(before, steady_s=10) == fault
