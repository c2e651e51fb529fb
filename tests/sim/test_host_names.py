"""Hosts that get a new name, and copies of their disks, in a mesh with an owner."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import count

import pytest

from tests.sim.cluster import Cluster
from tests.sim.scenarios import SPREAD
from tests.sim.virtual_system import virtual_system
from tests.sim.world.computer import Computer
from tests.sim.world.internet import Kind
from tests.sim.world.owned import PREFIX, OwnedWorld
from wesher.agent.problems import MIN_SUSPICIONS
from wesher.agent.transport import GossipTransport
from wesher.common.wire.extensions import TunnelRequest
from wesher.common.wire.messages import NodeState

IPV4 = (4,)


@pytest.fixture
def world() -> Iterator[OwnedWorld]:
    """A server in a cloud, and a laptop behind NAT."""
    with virtual_system():
        cluster = Cluster("host names")
        world = OwnedWorld(cluster, Kind.CLOUD, IPV4)
        world.sites[0].has_hairpin = True
        world.add_computer(world.add_site(Kind.HOME, IPV4))
        world.set_up()
        yield world
        cluster.end()


def add_instance(world: OwnedWorld) -> Computer:
    instance = world.add_computer(world.add_site(Kind.PUBLIC, IPV4), name=f"{PREFIX}1")
    instance.use_token(world.owner, world.token, PREFIX)
    world.join(instance)
    world.expect_healing()
    return instance


NODES: dict[str, Callable[[OwnedWorld], Computer]] = {
    "the only public node": lambda world: world.hub,
    "behind NAT": lambda world: world.computers[1],
    "admitted by a token": add_instance,
}
for_each_kind_of_node = pytest.mark.parametrize("choose", NODES.values(), ids=list(NODES))


def make_copy(world: OwnedWorld, original: Computer, *, is_neighbour: bool = False) -> Computer:
    world.cluster.run(5)
    site = original.host.site if is_neighbour else world.add_site(Kind.HOME, IPV4)
    assert site is not None
    copy = world.add_computer(site, name=original.name)
    world.remove(copy)
    copy.copy_disk_from(original)
    copy.host_name = "copy"
    return copy


def has_tunnels(computer: Computer) -> bool:
    return computer.helper is not None and bool(computer.helper.device.peers)


@for_each_kind_of_node
@pytest.mark.parametrize("is_clean", [True, False], ids=["reboot", "power cut"])
def test_a_renamed_host_does_not_take_its_last_run_for_another_node(world, choose, is_clean):
    computer = choose(world)
    world.stop(computer) if is_clean else computer.power_off()
    computer.host_name = "renamed"
    computer.power_on()
    world.expect_healing()
    world.expect_calm()


def test_servers_that_are_all_renamed_at_once_do_not_wait_for_each_other(world):
    add_instance(world)
    for computer in world.computers:
        computer.power_off()
        computer.host_name = f"{computer.name}.example.com"
    for computer in world.computers:
        computer.power_on()
    world.expect_healing()


def test_one_lying_member_cannot_keep_a_renamed_node_out(monkeypatch):
    with virtual_system():
        world = OwnedWorld(Cluster("a liar"), Kind.PUBLIC, IPV4)
        _, liar, victim = (world.add_computer(world.add_site(Kind.PUBLIC, IPV4)) for _ in range(3))
        world.set_up()
        query_view, rx_bytes, lies = GossipTransport.query_view, count(1), []

        async def forge(transport, endpoint, request):
            view = await query_view(transport, endpoint, request)
            if endpoint.ip != liar.host.addresses[4] or request != TunnelRequest(victim.name):
                return view
            lies.append(view)
            nodes = tuple(replace(entry, state=NodeState.ALIVE) for entry in view.nodes)
            return replace(view, nodes=nodes, tunnel=replace(view.tunnel, rx_bytes=next(rx_bytes)))

        monkeypatch.setattr(GossipTransport, "query_view", forge)
        world.stop(victim)
        victim.host_name = "renamed"
        victim.power_on()
        world.expect_healing()
        assert lies
        world.cluster.end()


def test_a_new_host_name_is_only_checked_once(world):
    laptop = world.computers[1]
    laptop.host_name = "renamed"
    for is_new in (True, False):
        world.stop(laptop)
        laptop.power_on()
        world.cluster.until(lambda: laptop.agent is not None, within=5, what="the agent starts")
        problems = laptop.list_problems()
        world.expect_healing()
        assert (f"SEEKING_ORIGINAL {laptop.name}" in problems) == is_new


@for_each_kind_of_node
@pytest.mark.parametrize("is_neighbour", [False, True], ids=["elsewhere", "next to it"])
def test_a_copy_opens_no_tunnel_and_says_why(world, choose, is_neighbour):
    """Neither the original's reboot nor its own lets it in."""
    original = choose(world)
    copy = make_copy(world, original, is_neighbour=is_neighbour)

    def boot_and_expect_verdict() -> None:
        copy.power_on()
        is_decided = lambda: has_tunnels(copy) or copy.list_problems() == [f"IS_COPY {original.name}"]  # noqa: E731
        world.cluster.until(is_decided, within=20, what="the copy finds the original")
        assert not has_tunnels(copy)

    boot_and_expect_verdict()
    world.stop(original)
    world.cluster.run(120)
    assert not has_tunnels(copy)
    original.power_on()
    world.expect_healing()
    world.expect_calm()
    world.stop(copy)
    boot_and_expect_verdict()


def test_a_copy_of_a_laptop_that_boots_offline_waits_for_the_network(world):
    laptop = world.computers[1]
    copy = make_copy(world, laptop)
    world.cut(lambda sender, receiver, _: copy.host in (sender, receiver))
    copy.power_on()
    world.cluster.run(120)
    world.mend()
    world.cluster.run(20)
    assert (has_tunnels(copy), copy.list_problems()) == (False, [f"IS_COPY {laptop.name}"])


def test_a_copy_replaces_an_original_that_was_stopped(world):
    laptop = world.computers[1]
    copy = make_copy(world, laptop)
    world.stop(laptop)
    world.remove(laptop)
    world.computers.append(copy)
    copy.power_on()
    world.expect_healing()


def test_a_laptop_and_a_copy_that_got_in_while_it_was_off_both_say_so(world):
    laptop = world.computers[1]
    copy = make_copy(world, laptop)
    world.stop(laptop)
    copy.power_on()
    world.cluster.run(20)
    laptop.power_on()
    is_reported = lambda: all(f"KEY_SHARED {laptop.name}" in one.list_problems() for one in (laptop, copy))  # noqa: E731
    world.cluster.until(is_reported, within=MIN_SUSPICIONS * SPREAD, what="both report it")
