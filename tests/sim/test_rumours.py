"""In a mesh with an owner, nothing that a member says about another ends a tunnel that works."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from ipaddress import ip_address

import pytest

from tests.sim.cluster import Cluster
from tests.sim.virtual_system import virtual_system
from tests.sim.world.computer import Computer
from tests.sim.world.internet import Kind
from tests.sim.world.owned import OwnedWorld
from tests.sim.world.thief import LIES, Lie, Tactics, Thief
from wesher.agent.swim.member import Member
from wesher.common.metadata import node as metadata

SEED = 1  # its two home routers allow hole punching
PINGS = 200
PING_INTERVAL_S = 0.3

SITES = {
    "two servers": (Kind.PUBLIC, Kind.PUBLIC),
    "home to server": (Kind.HOME, Kind.PUBLIC),
    "server to home": (Kind.PUBLIC, Kind.HOME),
    "two homes": (Kind.HOME, Kind.HOME),
}
"""Those of the node that hears the rumours, and of its peer."""

Rumour = Callable[[Thief, Member], Iterator[Lie]]


def move_to(address: str, _: Thief, member: Member) -> Iterator[Lie]:
    yield replace(member, addr=ip_address(address).packed).as_alive()


def forget_and_move_to(address: str, thief: Thief, member: Member) -> Iterator[Lie]:
    yield from thief.have_forgotten(replace(member, incarnation=member.incarnation - 1))
    yield from move_to(address, thief, member)


def move_into_the_mesh(thief: Thief, member: Member) -> Iterator[Lie]:
    yield from move_to(str(metadata.decode(member.meta).overlay_addr), thief, member)


def erase_metadata(_: Thief, member: Member) -> Iterator[Lie]:
    yield replace(member, meta=b"").as_alive()


ADDRESSES = "127.0.0.2", "224.0.0.1", "44.99.99.99", "2a01:4f8::1"
RUMOURS: dict[str, list[Rumour]] = {
    "unusable addresses": [partial(move_to, address) for address in ADDRESSES],
    "forgotten and moved": [partial(forget_and_move_to, address) for address in ADDRESSES],
    "hidden or without metadata": [move_into_the_mesh, erase_metadata],
    "a thief's lies": LIES,
}


def count_replies(cluster: Cluster, source: Computer, to: Computer) -> int:
    replies: list[None] = []
    for _ in range(PINGS):
        source.host.ping(source.resolve(to.name), lambda: replies.append(None))
        cluster.run(PING_INTERVAL_S)
    return len(replies)


@pytest.mark.parametrize("kinds", SITES.values(), ids=SITES)
@pytest.mark.parametrize("name", RUMOURS)
def test_a_rumour_costs_a_direct_tunnel_no_packet(
    name: str, kinds: tuple[Kind, Kind], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Tactics, "__str__", lambda _: name)
    with virtual_system():
        cluster = Cluster(SEED)
        world = OwnedWorld(cluster, Kind.PUBLIC, (4,))
        victim, other, liar = (world.add_computer(world.add_site(kind, (4,))) for kind in (*kinds, Kind.PUBLIC))
        world.set_up()
        count_replies(cluster, victim, other)  # traffic is what starts hole punching
        assert victim.describe_path(other).startswith("direct")
        cluster.forged = True
        Thief(world, liar, victim, Tactics(RUMOURS[name], 1000, ("udp",)))
        assert count_replies(cluster, victim, other) == PINGS
