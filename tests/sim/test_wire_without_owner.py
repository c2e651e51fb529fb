"""The gossip of a mesh without an owner never changes by accident: it sends the same bytes, at the same times.

Record new fingerprints only for a change that is meant to alter the gossip of every mesh, and run tests/interop against
it first. The members count as Go nodes here, so the hidden one gets no watcher and no brief push/pull, and the one
that leaves gets no more gossip.
"""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.sim.network import HIDDEN, KEY, VirtualNetwork, endpoint
from wesher.agent.swim.config import SwimConfig
from wesher.common.wire.extensions import AddressRequest, KeyPhase, KeyRecord

NEW_KEY = b"k" * 32


def lose_members(network: VirtualNetwork) -> None:
    network.crash("n2")
    network.leave(network.hosts["n3"])
    network.run(25)
    network.forget(network.hosts["n1"], "n2")


def move_members(network: VirtualNetwork) -> None:
    first, public, hidden = (network.hosts[name] for name in ("n1", "n4", "n5"))
    network.move(public, endpoint(40), confidants=list(network.hosts))
    hidden.node.start_view_query(first.at, network.now, AddressRequest(hidden.at.ip, "n5"))
    hidden.node.change_address(endpoint(41).ip.packed, network.now, meta=HIDDEN, local_ip=hidden.at.ip, is_hidden=True)
    hidden.node.announce_on_link()
    network.settle(hidden)


def split_in_two(network: VirtualNetwork) -> None:
    network.weather.cut = lambda _, source, to: int(source.ip) % 2 != int(to.ip) % 2
    network.run(40)
    network.weather.cut = lambda *_: False
    network.join(network.hosts["n1"], network.hosts["n6"])


def rotate_key(network: VirtualNetwork) -> None:
    for phase, keys in ((KeyPhase.INSTALLED, [KEY, NEW_KEY]), (KeyPhase.USED, [NEW_KEY, KEY])):
        for host in (host for host in network.hosts.values() if host.up):
            host.node.set_keys(keys, [KeyRecord(NEW_KEY, 5, 60, phase)])
            network.settle(host)
            network.run(0.7)


@pytest.mark.parametrize(
    ("make_config", "packets", "fingerprint"),
    [
        (SwimConfig.lan, 9_163, "d9013d02508743849e4b8f0e0d3bff9c"),
        (SwimConfig.mesh, 11_391, "6339953031e72d013a72801633b05b41"),
    ],
    ids=["lan", "mesh"],
)
def test_a_mesh_without_an_owner_sends_exactly_the_recorded_packets(
    make_config: Callable[[], SwimConfig], packets: int, fingerprint: str
) -> None:
    network = VirtualNetwork(1, config=make_config(), checked=False, keep_trace=False)
    network.start_mesh(12)
    network.weather.loss, network.weather.duplicate = 0.08, 0.02
    for event in (lose_members, move_members, split_in_two, rotate_key):
        event(network)
        network.run(10)
    assert (network.sent, network.digest) == (packets, fingerprint)
