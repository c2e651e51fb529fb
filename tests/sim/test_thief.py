"""A revoked node's best tricks, one by one. The scenario `a_thief_lies` mixes them at random."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from ipaddress import IPv4Network
from itertools import count

import pytest

from privhelper.bounds import Address, Network
from tests.lab.owner import Owner
from tests.sim.cluster import Cluster, Fault
from tests.sim.virtual_system import virtual_system
from tests.sim.world.internet import Kind
from tests.sim.world.owned import OwnedWorld
from tests.sim.world.second_day import World
from tests.sim.world.thief import Proxy, Tactics, Thief, expect_revocation, restart, steal
from tests.sim.world.traffic import Traffic
from wesher.agent.mesh.keys.revocation_sources import RevocationSources
from wesher.common.wire.extensions import AddressReport
from wesher.warden.addressing import derive

pytestmark = pytest.mark.covers("T-69")


@pytest.fixture
def world() -> Iterator[World]:
    """A hub, the server that will be stolen, and two laptops. Nobody has --join."""
    with virtual_system(level=logging.INFO, report=print):
        cluster = Cluster("thief", report=print)
        cluster.owner = Owner(net=cluster.overlay_net)
        made = World(cluster, Kind.PUBLIC, (4,))
        for kind in (Kind.PUBLIC, Kind.HOME, Kind.HOME):
            made.add_computer(made.add_site(kind, (4,)))
        made.set_up()
        for computer in made.computers:
            computer.contacts = []
        yield made
        cluster.end()


def lie_until_revoked(world: World, tactics: Tactics) -> None:
    """The laptop hears the lies both before and after a restart."""
    _, stolen, laptop, _ = world.computers
    steal(world, stolen, laptop, tactics)
    world.cluster.run(20)
    restart(world, laptop)
    world.cluster.run(30)
    world.mend()
    expect_revocation(world, stolen, laptop)


def test_a_laptop_that_believes_all_members_at_the_thiefs_addresses_finds_them_again(world: World) -> None:
    lie_until_revoked(world, Tactics([Thief.move_to_his_address], 1000, ()))
    world.expect_healing()


def test_without_revocation_sources_it_never_hears_of_the_revocation(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(RevocationSources, "take_next", lambda *_: [])
    with pytest.raises(Fault, match="the revocation arrives"):
        lie_until_revoked(world, Tactics([Thief.move_to_his_address], 1000, ()))


def test_members_get_their_addresses_back_even_if_the_thief_forwards_their_pings(world: World) -> None:
    lie_until_revoked(world, Tactics([Thief.move_to_his_address], 1000, ("udp",)))
    world.expect_healing()
    world.expect_calm()


def test_a_laptop_finds_another_one_that_the_thief_has_made_it_forget(world: World) -> None:
    """The other one has to refute that, and can't be told without a tunnel."""
    lie_until_revoked(world, Tactics([Thief.have_forgotten], 1000, ()))
    world.expect_healing()


def test_a_member_that_misleads_the_hub_about_its_address_does_not_replace_its_source(world: World) -> None:
    """He reports that the hub is reached at his proxy, and closes that once he has been revoked."""
    hub, stolen, laptop, _ = world.computers
    proxy = Proxy(world, hub.node.me.endpoint.ip, ("udp", "tcp"))
    server, lie = stolen.node._server, AddressReport(proxy.address, is_reached=True)
    send = server.send_address_report
    server.send_address_report = lambda check, _: send(check, lie)
    hub.life.loop.call_soon(hub.agent.addresses.nat_detector.ask_soon)
    hub.life.loop.wake()

    def has_the_proxy_as_a_source() -> bool:
        return proxy.address in {source.endpoint.ip for source in laptop.disk.load().revocation_sources}

    world.cluster.until(has_the_proxy_as_a_source, within=300, what="the laptop believes the hub")
    world.cluster.run(120)
    proxy._protocols = ()
    lie_until_revoked(world, Tactics([Thief.move_to_his_address], 1000, ()))


def test_nobody_asks_a_revoked_contact_for_its_address(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    hub, stolen, laptop, _ = world.computers
    laptop.contacts = [str(one.node.me.endpoint.ip) for one in (stolen, hub)]
    world.cluster.publish(hub, world.cluster.owner.revoke(stolen.node_key))
    world.cluster.run(30)
    restart(world, laptop)
    world.cluster.run(30)
    asked, query = set(), laptop.node.start_view_query
    monkeypatch.setattr(laptop.node, "start_view_query", lambda to, *rest: asked.add(to) or query(to, *rest))
    Traffic(laptop, hub)  # a dozing laptop would ask nobody
    world.cluster.run(700)
    assert asked == {hub.node.me.endpoint}


def find_instance_name(net: Network, address: Address) -> str:
    """Return the first of the names web-0, web-1 … that leads to this overlay address."""
    names = (f"web-{number}" for number in count())
    return next(name for name in names if derive(net, name.encode(), 0) == address)


def test_a_tokens_node_that_plays_dead_gives_up_an_address_once_it_is_approved_for_another(world: World) -> None:
    """A failed node keeps its tunnel for a while, and its address too as long as that tunnel works."""
    cluster = world.cluster
    hub = world.hub
    net = world.cluster.overlay_net
    wanted = derive(net, b"db3", 0)
    token = Owner(b"t" * 32, net)
    name = find_instance_name(net, wanted)

    squatter = world.add_computer(world.add_site(Kind.PUBLIC, (4,)), name=name)
    rightful = world.add_computer(world.add_site(Kind.PUBLIC, (4,)), name="db3")
    squatter.contacts = rightful.contacts = [str(hub.node.me.endpoint.ip)]
    squatter.use_token(cluster.owner, token, "web-", net)
    squatter.power_on()
    cluster.run(10)
    squatter.agent.core.gossip._perform = lambda _: None
    cluster.run(20)

    def list_holders() -> list[str]:
        return [peer.name for peer in hub.agent.tunnels.peer_sync.active_peers.values() if peer.overlay_addr == wanted]

    assert list_holders() == [name]
    cluster.publish(hub, rightful.get_certificate(cluster.owner))
    cluster.until(lambda: not list_holders(), within=5, what="the address is free")
    rightful.power_on()
    cluster.until(lambda: list_holders() == ["db3"], within=30, what="db3 has its address")


def test_a_tokens_node_gets_no_route_for_the_address_at_which_a_member_is_reached() -> None:
    """The overlay net covers the underlay here, as the default 10.0.0.0/8 covers many clouds."""
    with virtual_system():
        cluster = Cluster("squat")
        cluster.overlay_net = IPv4Network("44.0.0.0/20")
        world = OwnedWorld(cluster, Kind.PUBLIC, (4,))
        victim = world.add_computer(world.add_site(Kind.PUBLIC, (4,)))
        world.set_up()
        cluster.run(70)
        cluster.forged, door = True, world.hub.host.addresses[4]
        name = next(name for n in count() if derive(cluster.overlay_net, (name := f"web-{n}").encode(), 0) == door)
        thief = world.add_computer(world.add_site(Kind.PUBLIC, (4,)), name=name)
        thief.use_token(world.owner, world.token, "web-", cluster.overlay_net)
        thief.contacts = [str(victim.host.addresses[4])]
        thief.power_on()
        cluster.until(lambda: name in {one.name for one in victim.node.members()}, within=30, what="he is a member")
        cluster.run(30)
        cluster.publish(world.hub, world.owner.revoke(world.token.public_key))
        cluster.until(lambda: world.token.public_key in victim.revoked_in_helper, within=30, what="it is revoked")


def test_a_revoked_nodes_last_address_locks_no_instance_out(world: World) -> None:
    hub, stolen, *_ = world.computers
    world.cluster.publish(hub, world.cluster.owner.revoke(stolen.node_key))
    world.cluster.run(20)
    protected = hub.agent.tunnels.peer_sync._list_underlay_addresses()
    assert hub.agent.core.known_nodes.get(stolen.name).gossip_addr not in protected
