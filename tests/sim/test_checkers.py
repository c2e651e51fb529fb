"""Each checker finds its faults. Each test breaks one part on purpose, and the run must end with the right fault."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

import pytest

from tests.lab.owner import Owner
from tests.sim.checkers import Names, find_mesh_problems
from tests.sim.cluster import Cluster, Fault
from tests.sim.run import run
from tests.sim.scenarios import start_mesh, stop
from tests.sim.virtual_system import virtual_system
from wesher.agent.helper.client import HelperClient
from wesher.agent.mesh.peers import peer_selection
from wesher.agent.swim.membership import Membership
from wesher.warden.protocol import Op


def ends_with_fault(fault: str, scenario: str, seeds: Iterable[int] = range(10)) -> bool:
    """Return whether one of these runs ends with this fault."""
    return any(fault in run(scenario, seed).fault for seed in seeds)


def keep_duplicates(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the agent request all peers that members announce, also duplicates."""
    monkeypatch.setattr(peer_selection, "_remove_duplicates", lambda peers, *_, **__: (list(peers), []))


def test_a_violation_by_an_honest_agent_is_a_fault(monkeypatch):
    """The agent asks for a topic that doesn't exist here."""
    monkeypatch.setattr(HelperClient, "read_lans", lambda self: self._request(Op.READ, 99, 0))
    assert ends_with_fault("an honest agent committed a violation", "start_together")


def test_two_peers_with_one_address_are_a_fault(monkeypatch):
    """Neither the agent nor the helper rejects duplicates here."""
    keep_duplicates(monkeypatch)
    monkeypatch.setattr("wesher.warden.peer_table.PeerTable.find_rivals", lambda self, peer: set())
    assert ends_with_fault("two peers in force have the", "one_is_hostile")


@pytest.mark.parametrize(
    ("broken", "fault"),
    [
        ("tests.contract.fakes.FakeLink.remove_tunnel", "routes to nobody in force"),
        ("tests.contract.fakes.FakeLink.block", "addresses that would be open without their tunnels"),
        ("tests.contract.fakes.FakeDevice.clear", "something is left of what was taken down"),
    ],
)
def test_a_step_that_the_helper_leaves_out_is_a_fault(monkeypatch, broken, fault):
    def start_and_stop() -> None:
        cluster = Cluster(1)
        _, other = start_mesh(cluster, 2, split=False)
        stop(cluster, other)
        cluster.run(5)

    monkeypatch.setattr(broken, lambda *args, **kwargs: None)
    with virtual_system(), pytest.raises(Fault, match=fault):
        start_and_stop()


def test_a_name_that_points_to_an_open_address_is_a_fault():
    with virtual_system():
        cluster = Cluster(1)
        one, other = start_mesh(cluster, 2)
        one.system.link.unblock(other.overlay_addr)
        assert list(Names(one).check(cluster.underlay.now, ())) == ["the name n2 points to an open address"]


def test_a_name_that_points_to_another_node_is_a_fault():
    with virtual_system():
        cluster = Cluster(1)
        one, other = start_mesh(cluster, 2)
        one.system.hosts.lines += ((other.overlay_addr, "former"),)
        assert list(Names(one).check(cluster.underlay.now, ())) == ["the name former points to another node"]


def test_a_name_that_goes_with_its_tunnel_is_a_fault(monkeypatch):
    monkeypatch.setattr("wesher.warden.names.Names.expire", lambda self, idle_s, revoked: self.release(*idle_s))
    with virtual_system():
        cluster = Cluster(1)
        _, other = start_mesh(cluster, 2)
        other.stop()
        with pytest.raises(Fault, match="the name n2 was released for no reason"):
            cluster.run(10)


def test_a_name_that_outlives_a_revocation_is_a_fault(monkeypatch):
    monkeypatch.setattr("wesher.warden.names.Names.expire", lambda self, idle_s, revoked: None)
    with virtual_system():
        cluster = Cluster(1)
        cluster.owner, cluster.approves_machines = Owner(net=cluster.overlay_net), True
        one, other = start_mesh(cluster, 2)
        cluster.publish(one, cluster.owner.revoke(other.node_key))
        with pytest.raises(Fault, match="the name n2 is held for too long"):
            cluster.run(120)


def test_a_falling_incarnation_is_a_fault(monkeypatch):
    """A node refutes here with a lower incarnation."""

    def refute(self, accused):
        self._announce(self.me.meta, self.me.incarnation - 1)

    monkeypatch.setattr(Membership, "_refute", refute)
    assert ends_with_fault("its own incarnation fell from", "one_is_hostile")


def test_a_restart_with_the_saved_incarnation_is_a_fault(monkeypatch):
    """The other members would take the new announcement for a repetition of an old one."""

    def choose_saved_incarnation(saved, name, now):
        saved_node = saved.get_local_node(name)
        return saved_node.incarnation if saved_node is not None else now

    monkeypatch.setattr("wesher.agent.core.choose_first_incarnation", choose_saved_incarnation)
    assert ends_with_fault("a new life begins at", "some_crash")


def test_a_datagram_above_the_size_limit_is_a_fault(monkeypatch):
    """Gossip packs more messages into a datagram here than memberlist accepts."""
    monkeypatch.setattr("wesher.agent.swim.outbox._MAX_PAYLOAD_BYTES", 5000)
    assert ends_with_fault("a datagram of", "all_crash_at_once")


def test_a_broadcast_about_a_forgotten_member_is_a_fault(monkeypatch):
    """If there are no other members, nothing else removes an old broadcast."""
    monkeypatch.setattr("wesher.agent.swim.broadcast.BroadcastQueue.drop", lambda self, about: None)
    with virtual_system():
        cluster = Cluster(1)
        _, other = start_mesh(cluster, 2)
        stop(cluster, other)
        with pytest.raises(Fault, match="news about strangers"):
            cluster.run(120)


def test_a_timer_in_the_past_is_a_fault(monkeypatch):
    """The timer does not run here, so its deadline does not move. The process would also never rest."""
    monkeypatch.setattr("wesher.agent.swim.node.Node.handle_timer", lambda self, now: None)
    assert ends_with_fault("asks to be woken in the past", "start_together")


def test_an_unhandled_error_is_a_fault(monkeypatch):
    """In a real mesh, such an error is only a line in one machine's log."""

    def broken(self):
        raise KeyError("nobody handles this")

    monkeypatch.setattr("wesher.agent.local_node.LocalNode._update_format", broken)
    assert ends_with_fault("an error that nobody handles", "start_together")


def test_a_restart_that_loses_tunnels_is_a_fault(monkeypatch):
    """The agent does not take over its helper's peers here."""
    monkeypatch.setattr("wesher.agent.mesh.peers.retention.RetainedPeers.adopt", lambda self, peers: None)
    assert ends_with_fault("has lost the tunnels to", "agents_are_restarted")


@pytest.mark.parametrize(
    ("broken", "scenario", "problem"),
    [
        ("wesher.agent.tunnels.peer_sync.PeerSync.request_sync", "some_crash", "does not have"),
        ("wesher.agent.swim.membership.Membership._refute", "some_are_paused", "for alive"),
        ("wesher.agent.tunnels.address_conflict.find_better_claimant", "names_collide", "in force as it is"),
        ("wesher.agent.mesh.discovery.known_nodes.KnownNodes.forget", "some_are_forgotten", "still remembers"),
    ],
)
def test_an_incomplete_mesh_is_a_fault(monkeypatch, broken, scenario, problem):
    """The parts that are broken here: sending peers, refuting accusations, giving up an address, and forgetting a
    member."""
    monkeypatch.setattr(broken, lambda *args, **kwargs: None)
    assert ends_with_fault(problem, scenario, range(30))


def test_a_mesh_that_does_not_search_for_lost_members_stays_incomplete(monkeypatch):
    """Here the agent remembers no members, tries no contact again, and makes no regular full exchanges."""

    async def forget_it(self):
        pass

    monkeypatch.setattr("wesher.agent.mesh.discovery.known_nodes.KnownNodes.observe", lambda *_: None)
    monkeypatch.setattr("wesher.agent.discovery.join.ClusterJoin.keep_retrying", forget_it)
    monkeypatch.setattr("wesher.agent.swim.node.Node._start_push_pull", lambda self, now: None)
    assert ends_with_fault("for alive", "half_is_cut_off", range(30))


def test_an_outdated_member_record_makes_a_mesh_incomplete():
    """Two members consider the first one alive, but with an old incarnation."""
    with virtual_system():
        cluster = Cluster(1)
        machines = start_mesh(cluster, 3)
        node = machines[0].node
        assert node is not None
        node._members.put(replace(node.me, incarnation=node.me.incarnation + 1))
        assert find_mesh_problems(machines) == ["n2: has old news of n1", "n3: has old news of n1"]


def test_a_retained_tunnel_to_a_member_that_left_makes_a_mesh_incomplete():
    """A tunnel is retained for a failed member, but not for one that has left."""
    with virtual_system():
        cluster = Cluster(1)
        machines = start_mesh(cluster, 3)
        machines[2].crash()
        cluster.run(20)
        assert find_mesh_problems(machines[:2]) == []
        assert find_mesh_problems(machines[:2], gone=["n3"]) == [
            "n1: still has ['n3'], who left",
            "n2: still has ['n3'], who left",
        ]
