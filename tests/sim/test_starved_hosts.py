"""Gossip on hosts that are paused or overloaded, or whose clock is set."""

from __future__ import annotations

import pytest

from tests.sim import network as sim
from tests.sim.network import START, Host, VirtualNetwork
from wesher.agent.swim.config import SwimConfig
from wesher.agent.swim.event import MemberGone, MemberSuspected
from wesher.common.wire.messages import NodeState


def mesh(size: int, seed: int = 1) -> tuple[VirtualNetwork, list[Host]]:
    """Return a complete mesh."""
    network = VirtualNetwork(seed, config=SwimConfig.mesh())
    hosts = network.start_mesh(size)
    network.run(5)
    return network, hosts


def suspects_after_waking(seeds: range) -> int:
    """Return how often a host suspects a member after a pause that began just after a ping."""
    found = 0
    for seed in seeds:
        network, hosts = mesh(4, seed)
        network.until(lambda host=hosts[0]: host.node._prober._probes, within=2)
        network.pause(hosts[0], 1.6)
        network.run(1.7)
        found += len(hosts[0].events(MemberSuspected))
    return found


def test_a_host_reads_waiting_acks_before_it_suspects_a_member(monkeypatch):
    """The acks of its probes are in the buffer. Without this rule, the host would suspect members that have
    answered."""
    assert suspects_after_waking(range(20)) == 0
    monkeypatch.setattr(sim, "BACKLOG", 0)
    assert suspects_after_waking(range(20)) > 0


def test_a_member_refutes_its_death_after_a_long_pause():
    """The member learns of its death with its first full exchange, after at most 15 s."""
    network, hosts = mesh(4)
    network.pause(hosts[0], 20)
    network.run(19)
    assert all(host.state_of("n1") is NodeState.DEAD for host in hosts[1:])
    network.run(1 + SwimConfig.mesh().push_pull_interval + 5)
    assert all(host.live() == {"n1", "n2", "n3", "n4"} for host in hosts)


def test_an_overloaded_host_recovers_when_it_is_fast_again():
    """Its inputs take longer than the time between them. When it is fast again, it reads all that waits."""
    network, hosts = mesh(5)
    network.slow(hosts[0], 1.0)
    network.run(30)
    assert len(hosts[0].buffer) > 20
    network.slow(hosts[0], 0.0)
    network.run(60)
    assert all(len(host.live()) == 5 for host in hosts)


def test_setting_a_clock_moves_no_deadline():
    """No member is suspected. The new time counts for incarnations from the next timer on."""
    network, hosts = mesh(3)
    network.step_clock(hosts[0], -86_400 * 365 * 20)
    network.step_clock(hosts[1], 3600)
    network.run(30)
    assert all(host.events(MemberSuspected, MemberGone) == [] for host in hosts)
    assert hosts[1].node._membership._seconds_since_2020(network.now) == pytest.approx(
        sim.TODAY + (network.now - START) + 3600, abs=1.5
    )
