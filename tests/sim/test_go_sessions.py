"""A Go member discards its WireGuard sessions on every change that it sees, including those that are none for us."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from ipaddress import ip_network

import pytest

from tests.lab.owner import Owner
from tests.sim import machine
from tests.sim.cluster import Cluster
from tests.sim.virtual_system import virtual_system
from wesher.agent import local_node
from wesher.common.metadata.advertised_subnets import AdvertisedSubnet
from wesher.common.metadata.node import NodeMeta, encode
from wesher.warden.options import Pinned


class MixedMesh:
    """Our node has an owner. The Go member is played by an agent without one, which advertises a Go node's metadata."""

    def __init__(self) -> None:
        self.cluster = Cluster("go sessions")
        self.go, self.unapproved = self.cluster.add("go"), self.cluster.add("unapproved")
        self.cluster.owner = owner = Owner(net=self.cluster.overlay_net)
        self.ours = self.cluster.add("ours")
        self.go.start()
        self.ours.start(self.go)
        self.cluster.run(5)
        self.ours.publish(self.ours.get_certificate(owner))

    def count_requests(self, seconds: float) -> int:
        """Run, and return how often the Go member is asked for a ping. Its stand-in refuses, and counts that."""
        before = self.go.node.counters["relay refused"]
        self.cluster.run(seconds)
        return self.go.node.counters["relay refused"] - before

    def assert_renewed_after(self, change: Callable[[], None]) -> None:
        """Check that there are requests soon after `change`, and none in the quiet time before it."""
        self.cluster.run(30)
        assert self.count_requests(60) == 0
        change()
        assert self.count_requests(3) > 0


@pytest.fixture
def mesh(monkeypatch: pytest.MonkeyPatch) -> Iterator[MixedMesh]:
    def encode_like_go_without_owner(meta: NodeMeta) -> bytes:
        as_go = NodeMeta(meta.overlay_addr, meta.public_key, meta.meta_format, claim=None)
        return encode(as_go if meta.certificate is None else meta)

    monkeypatch.setattr(local_node, "encode", encode_like_go_without_owner)
    monkeypatch.setattr(machine, "Pinned", partial(Pinned, unsigned=("go",)))
    with virtual_system():
        made = MixedMesh()
        yield made
        made.cluster.end()


@pytest.mark.covers("C-95")
def test_sessions_are_renewed_when_this_gateways_health_changes(mesh: MixedMesh) -> None:
    office = AdvertisedSubnet(ip_network("192.168.7.0/24"))
    for health in (office, office._replace(is_silent=True)):
        set_health = partial(mesh.ours.agent.core.local_node.advertise_subnets, [health])
        mesh.assert_renewed_after(partial(mesh.ours.life.loop.call_later, 0.1, set_health))


@pytest.mark.covers("C-95")
def test_sessions_are_renewed_when_an_unapproved_node_joins_or_leaves(mesh: MixedMesh) -> None:
    mesh.assert_renewed_after(partial(mesh.unapproved.start, mesh.go))
    mesh.assert_renewed_after(mesh.unapproved.stop)
