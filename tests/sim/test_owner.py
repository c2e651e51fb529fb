"""A mesh with an owner, in situations that the random scenarios don't reach."""

from __future__ import annotations

from itertools import permutations

from tests.lab.owner import Owner
from tests.sim.cluster import Cluster
from tests.sim.scenarios import PROBE, RETRY, SPREAD, STREAM, SUSPICION, SYNC, start_mesh
from tests.sim.virtual_system import virtual_system
from tests.sim.world.computer import Computer
from tests.sim.world.internet import Kind
from tests.sim.world.owned import OwnedWorld
from wesher.agent.mesh.discovery.backoff import MAX_DELAY_AFTER_LEAVE_S
from wesher.agent.mesh.discovery.known_nodes import FORGET_TRANSIENT_AFTER_S
from wesher.agent.problems import MIN_SUSPICIONS


def test_halves_that_were_approved_apart_find_each_other():
    """The mesh gets its first owner while it is cut in two. Each half remembers the other one without certificates,
    and no node has a contact to join."""
    with virtual_system():
        cluster = Cluster("approved apart")
        machines = start_mesh(cluster, 4)
        owner = Owner(net=cluster.overlay_net)
        for machine in machines:
            machine.crash()
            machine.owner = owner
        cluster.run(2)
        cluster.cut(*machines[:2])
        for machine in machines:
            machine.start()
        cluster.run(5)
        certificates = [machine.get_certificate(owner) for machine in machines]
        for half in (machines[:2], machines[2:]):
            cluster.publish(half[0], *certificates)
            cluster.converge(half, within=RETRY + SPREAD + SYNC)
        cluster.calm()
        cluster.converge(machines, within=PROBE + RETRY + STREAM + SUSPICION + SPREAD + SYNC)
        cluster.end()


def test_a_server_that_was_down_for_an_approval_gets_it_as_soon_as_it_is_back():
    """It is the newcomer's only contact, and the others are behind NAT, so it answers push/pulls but starts none."""
    with virtual_system():
        cluster = Cluster("approved meanwhile")
        world = OwnedWorld(cluster, Kind.PUBLIC, (4,))
        world.add_computer(world.add_site(Kind.HOME, (4,)))
        world.set_up()
        world.hub.power_off()
        newcomer = world.add_computer(world.add_site(Kind.HOME, (4,)))
        world.join(newcomer)
        cluster.run(20)
        world.sign(newcomer.get_certificate(world.owner))
        cluster.run(20)
        world.hub.power_on()
        world.expect_healing()
        cluster.end()


def test_two_homes_whose_relay_was_revoked_use_the_server_once_it_is_back():
    """The revocation leaves their tunnel without an endpoint, so it sends nothing that could go unanswered."""
    with virtual_system():
        cluster = Cluster("revoked relay")
        world = OwnedWorld(cluster, Kind.PUBLIC, (4,))
        for _ in range(2):
            world.add_computer(world.add_site(Kind.HOME, (4,)))
        relay = world.add_computer(world.add_site(Kind.PUBLIC, (4,)))
        world.set_up()
        world.stop(world.hub)
        world.hub.power_off()
        cluster.run(10)
        world.remove(relay)
        world.sign(world.owner.revoke(relay.node_key))
        cluster.run(40)
        world.hub.power_on()
        world.expect_healing()
        cluster.end()


def test_a_home_finds_the_only_server_again_after_that_has_changed_its_key():
    """That is what a rename does. The home learns of the revocation before it has met the new key, as it would from
    the server's door after a sleep, and then has no other address to call."""
    with virtual_system():
        cluster = Cluster("new key")
        world = OwnedWorld(cluster, Kind.PUBLIC, (4,))
        home = world.add_computer(world.add_site(Kind.HOME, (4,)))
        world.set_up()
        server, revocation = world.hub, world.owner.revoke(world.hub.node_key)
        server.power_off()
        server.replace_node_key()
        server.install(server.get_certificate(world.owner), revocation)
        cluster.publish(home, server.get_certificate(world.owner), revocation)
        cluster.run(60)
        server.power_on()
        world.expect_healing()
        cluster.end()


def test_a_server_and_its_clone_both_report_that_they_share_a_name():
    """Each refutes the other's address, until the clone is gone."""
    with virtual_system():
        cluster = Cluster("clone")
        world = OwnedWorld(cluster, Kind.PUBLIC, (4,))
        server = world.add_computer(world.add_site(Kind.PUBLIC, (4,)))
        world.set_up()
        clone = world.add_computer(world.add_site(Kind.PUBLIC, (4,)), name=server.name)
        clone.copy_disk_from(server)
        clone.power_on()

        def is_reported() -> bool:
            return all(f"KEY_SHARED {server.name}" in one.list_problems() for one in (server, clone))

        # Each must refute the other several times, and may only hear of it again in a push/pull with a random member.
        cluster.until(is_reported, within=MIN_SUSPICIONS * SPREAD, what="both report it")
        for _ in range(5):
            cluster.run(10)
            assert is_reported()
        world.terminate(clone)
        world.expect_healing()
        cluster.end()


def test_instances_that_come_and_go_leave_nothing_behind():
    """Only their addresses stay blocked for a while, as wesher/warden/mesh.py explains."""
    with virtual_system():
        cluster = Cluster("churn")
        world = OwnedWorld(cluster, Kind.PUBLIC, (4,))
        world.add_computer(world.add_site(Kind.HOME, (4,)))
        world.set_up()

        for _ in range(5):
            instance = world.launch()
            world.expect_healing()
            world.terminate(instance)
        cluster.run(30)
        assert [computer.check_status() for computer in world.computers] == [[], []]

        cluster.run(FORGET_TRANSIENT_AFTER_S + 1.5 * MAX_DELAY_AFTER_LEAVE_S)  # until the next attempt, with jitter
        for computer, other in permutations(world.computers):
            assert _list_memories(computer) == {
                "members": {computer.name, other.name},
                "known nodes": [other.name],
                "ended incarnations": [],
                "statements": 3,  # two certificates and the token
                "revocation_sources": [other.node_key] if other is world.hub else [],
                "peers": [other.node_key],
            }
        cluster.end()


def _list_memories(computer: Computer) -> dict[str, object]:
    saved = computer.disk.load()
    members = {member.name for member in computer.node.members()}
    known_nodes = [node.name for node in saved.nodes]
    revocation_sources = [source.public_key for source in saved.revocation_sources]
    return {
        "members": members,
        "known nodes": known_nodes,
        "ended incarnations": list(saved.ended_incarnations),
        "statements": len(saved.statements),
        "revocation_sources": revocation_sources,
        "peers": list(computer.helper.device.peers),
    }
