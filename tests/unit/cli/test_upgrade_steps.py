"""What `wesher upgrade tunnels` tells wesher-owner about the paths of a node's tunnels."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from tests.unit.cli.shown import read
from tests.unit.cli.status_answers import peer, status
from wesher.admin.control.answers import NodeStatus
from wesher.admin.diagnosis.proof import Proof
from wesher.cli.internal import upgrade
from wesher.owner.process import Outcome
from wesher.owner.rollout.tunnels import read_tunnels

HIDDEN = {"gossip_addr": "10.1.2.3:7946", "overlay_addr": "10.1.2.3"}


@pytest.mark.parametrize(("is_hidden", "independent"), [(False, {"server", "punched"}), (True, {"server"})])
def test_only_a_direct_tunnel_with_a_public_end_needs_no_third_node(
    monkeypatch: pytest.MonkeyPatch, is_hidden: bool, independent: set[str]
) -> None:
    answer = status(
        peer(name="server"),
        peer(name="punched", **HIDDEN),
        peer(name="far", path="relayed", relay="server", **HIDDEN),
        peer(name="broken"),
    )
    answer["node"]["hidden"] = is_hidden
    node = read(NodeStatus, answer)

    def get(kind: type) -> object:
        return node if kind is NodeStatus else SimpleNamespace(members=())

    daemon = SimpleNamespace(get=get)
    proofs = {other.name: Proof(None if other.name.raw == "broken" else 1.0) for other in node.peers}
    monkeypatch.setattr(upgrade, "prove_tunnels", lambda *_: proofs)

    with CliRunner().isolation() as (output, *_):
        upgrade.tunnels.callback.__wrapped__(daemon)
        printed = Outcome(0, output.getvalue(), "")
    tunnels = read_tunnels(SimpleNamespace(run_ok=lambda *_, **__: printed))

    assert tunnels.working == {"server", "punched", "far"}
    assert (tunnels.independent, tunnels.relays) == (independent, {"far": "server"})
