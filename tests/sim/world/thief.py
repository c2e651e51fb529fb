"""A stolen node says anything at any time to a member that was away when the owner revoked it.

The thief keeps the node's agent running, so it answers pings, relays and holds its tunnels, but he makes it deaf to
statements. He has other hosts too, which swallow packets or forward them to honest members. What he says is drawn from
`LIES`, and travels in the node's own envelopes, in datagrams and in push/pulls.

He has the member to himself for a while, and it may restart meanwhile. From the moment when the others are within its
reach again, it must learn of the revocation within REVOKED_WITHIN_S. He never stops, and yet the mesh must then heal
as it does after any other fault.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import count
from random import Random
from typing import Final, NamedTuple

from privhelper.bounds import Address
from tests.lab.owner import Owner
from tests.sim.cluster import Cluster
from tests.sim.network import PORT
from tests.sim.world.computer import Computer
from tests.sim.world.host import Host
from tests.sim.world.internet import Kind, Packet, Site
from tests.sim.world.second_day import World
from wesher.agent.swim.member import Member
from wesher.common.metadata import node as metadata
from wesher.common.wire.codec import encode
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.extensions import ForgetMessage, encode_extensions
from wesher.common.wire.messages import Alive, Dead, Message, NodeState, PushPull, Suspect, UserMessage
from wesher.common.wire.timestamps import MAX_CLOCK_SKEW_S

REVOKED_WITHIN_S: Final = 120.0

Lie = Alive | Suspect | Dead | ForgetMessage


class Proxy(Host):
    """A host of the thief. It forwards the `protocols` to the gossip port at `target`, and drops everything else."""

    def __init__(self, world: World, target: Address, protocols: tuple[str, ...]) -> None:
        super().__init__(world.internet, has_firewall=False)
        Site(world.internet, Kind.PUBLIC, (4, 6)).plug_in(self, 10)
        self.address = self.addresses[target.version]
        self._target = Endpoint(target, PORT)
        self._protocols = protocols
        self._ports: dict[Endpoint, int] = {}
        self._clients: dict[int, Endpoint] = {}
        self._free_ports = count(20_000)

    def receive(self, packet: Packet, interface: int) -> None:
        if packet.protocol not in self._protocols:
            return
        if packet.to.port == PORT:
            if packet.source not in self._ports:
                self._ports[packet.source] = port = next(self._free_ports)
                self._clients[port] = packet.source
            self.send(packet.protocol, self._ports[packet.source], self._target, packet.payload)
        elif packet.to.port in self._clients:
            self.send(packet.protocol, PORT, self._clients[packet.to.port], packet.payload)


class Tactics(NamedTuple):
    """The thief's `lies`, how far their incarnations are ahead, and the protocols that his other hosts forward."""

    lies: Sequence[Callable[[Thief, Member], Iterator[Lie]]]
    lead_s: int
    forwarded: tuple[str, ...]

    @classmethod
    def draw(cls, rng: Random) -> Tactics:
        lies = rng.sample(LIES, rng.choice([1, 2, rng.randint(1, len(LIES))]))
        lies += [Thief.move_to_his_address] * rng.choice([0, 3])
        forwarded = rng.choice([(), (), ("udp",), ("udp", "tcp")])
        return cls(lies, rng.choice([1, 1000, MAX_CLOCK_SKEW_S - 1000]), forwarded)

    def __str__(self) -> str:
        lies = ", ".join(dict.fromkeys(lie.__name__.replace("_", " ") for lie in self.lies))
        return f"the thief forwards {self.forwarded}, adds {self.lead_s} to incarnations, and will: {lies}"


class Thief:
    """The thief of the running computer `stolen`, who lies to `victim` about the other members."""

    def __init__(self, world: World, stolen: Computer, victim: Computer, tactics: Tactics) -> None:
        honest = [computer for computer in world.computers if computer not in (stolen, victim)]
        assert stolen.agent is not None
        assert stolen.life is not None
        self._cluster = world.cluster
        self._stolen = stolen
        self._victim = victim
        self._core = stolen.agent.core
        self._loop = stolen.life.loop
        self._rng = Random(f"thief of {world.cluster.underlay.seed}")
        self._tactics = tactics

        self._honest = [computer.node.me for computer in honest if computer.node is not None]
        self._doors: list[Address] = []
        for computer in honest:
            self._doors += _list_public_addresses(computer)
        self._proxies: dict[str, Proxy] = {}
        for computer in honest:
            targets = _list_public_addresses(computer) or self._doors
            self._proxies[computer.name] = Proxy(world, targets[0], tactics.forwarded)

        world.cluster.report(str(tactics))
        self._take_over_agent()
        self._act()

    def _take_over_agent(self) -> None:
        """Make the stolen agent deaf to statements and to news of the honest members, and let its push/pulls lie."""
        membership = self._core.node._membership
        believe = membership.on_message

        def believe_only_the_victim(
            message: Alive | Suspect | Dead, now: float, source: Endpoint | None = None
        ) -> None:
            if message.node in (self._stolen.name, self._victim.name):  # the rest is an echo of his lies
                believe(message, now, source)

        membership.on_message = believe_only_the_victim  # type: ignore[method-assign]
        membership.on_forget_message = lambda *_: None  # type: ignore[method-assign]
        self._core.local_node.ownership.merge = lambda _: False  # type: ignore[method-assign, assignment]
        self._core.node._outbox.encode_push_pull = self._forge_push_pull  # type: ignore[method-assign]

    def _act(self) -> None:
        self._loop.call_soon(self._send_lies)
        self._loop.wake()
        self._cluster.underlay.after(self._rng.uniform(0.2, 3), self._act)

    def _send_lies(self) -> None:
        for victim in [member for member in self._core.node.members() if member.name == self._victim.name]:
            self._core.node._outbox.send_only(victim, *map(_as_message, self._make_up_lies()))
        self._core.gossip.process_output()

    def _forge_push_pull(self, *, join: bool, user_state: bytes, **_: object) -> bytes:
        lies = self._make_up_lies()
        states = [self._core.node.me, *(_as_member(lie) for lie in lies if not isinstance(lie, ForgetMessage))]
        forgets = [lie for lie in lies if isinstance(lie, ForgetMessage)]
        entries = tuple(member.as_push_pull_entry() for member in states)
        return encode(PushPull(join, entries, encode_extensions(forgets)))

    def _make_up_lies(self) -> list[Lie]:
        """Return one kind of lie, about all honest members or about some."""
        tell = self._rng.choice(self._tactics.lies)
        incarnation = int(self._stolen.calendar()) + self._tactics.lead_s
        members = self._rng.sample(self._honest, self._rng.choice([len(self._honest), 1]))
        return [lie for member in members for lie in tell(self, replace(member, incarnation=incarnation))]

    # --- the lies, each about a member that comes with an incarnation above its own

    def keep_alive(self, member: Member) -> Iterator[Lie]:
        yield member.as_alive()

    def accuse(self, member: Member) -> Iterator[Lie]:
        yield self._rng.choice((Suspect, Dead))(member.incarnation, member.name, self._stolen.name)

    def forge_a_leave(self, member: Member) -> Iterator[Lie]:
        yield Dead(member.incarnation, member.name, member.name)

    def have_forgotten(self, member: Member) -> Iterator[Lie]:
        yield Dead(member.incarnation, member.name, member.name)
        yield ForgetMessage(member.name, member.incarnation)

    def move_to_his_address(self, member: Member) -> Iterator[Lie]:
        """Once it is forgotten, nobody asks at the member's old address."""
        yield from self.have_forgotten(replace(member, incarnation=member.incarnation - 1))
        yield replace(member, addr=self._proxies[member.name].address.packed).as_alive()

    def divert_to_his_address(self, member: Member) -> Iterator[Lie]:
        """The certificate doesn't cover the other addresses in the metadata."""
        meta = metadata.decode_or_none(member.meta)
        proxy = self._proxies[member.name]
        assert meta is not None
        diverted = replace(meta, local_addr=proxy.addresses[4], alternate_addr=proxy.addresses[6])
        yield replace(member, meta=metadata.encode(diverted)).as_alive()

    def claim_a_door(self, member: Member) -> Iterator[Lie]:
        me = replace(self._core.node.me, incarnation=member.incarnation - 1)
        yield from self.have_forgotten(me)
        yield replace(me, addr=self._rng.choice(self._doors).packed, incarnation=member.incarnation).as_alive()

    def accuse_the_victim(self, member: Member) -> Iterator[Lie]:
        yield Suspect(member.incarnation, self._victim.name, member.name)


LIES: Final[list[Callable[[Thief, Member], Iterator[Lie]]]] = [
    Thief.keep_alive,
    Thief.accuse,
    Thief.forge_a_leave,
    Thief.have_forgotten,
    Thief.move_to_his_address,
    Thief.divert_to_his_address,
    Thief.claim_a_door,
    Thief.accuse_the_victim,
]


def _as_message(lie: Lie) -> Message:
    return UserMessage(encode_extensions([lie])) if isinstance(lie, ForgetMessage) else lie


def _as_member(lie: Alive | Suspect | Dead) -> Member:
    """Return the entry of a push/pull that says the same."""
    if isinstance(lie, Alive):
        return Member.from_alive(lie, 0.0)
    state = NodeState.LEFT if lie.accuser == lie.node else NodeState.SUSPECT
    return Member(lie.node, bytes(4), PORT, b"", lie.incarnation, state, 0.0)


def _list_public_addresses(computer: Computer) -> list[Address]:
    assert computer.host.site is not None
    return computer.host.site.list_public_addresses(computer.host)


def a_thief_lies(cluster: Cluster) -> None:
    """A laptop or a server is away while a node is stolen and revoked, and comes back to the thief first."""
    suffer_a_theft(cluster, quiet_s=0.0)


def suffer_a_theft(cluster: Cluster, *, quiet_s: float) -> None:
    """Draw a world, leave it alone for a little over `quiet_s`, and then steal one of its servers."""
    rng = cluster.rng
    cluster.owner = Owner(net=cluster.overlay_net)
    world = World(cluster, rng.choice(list(Kind)), rng.choice([(4,), (4, 6)]))
    stolen = world.add_computer(world.add_site(Kind.PUBLIC, (4,)))
    victim = world.add_computer(world.add_site(rng.choice([Kind.HOME, Kind.HOME, Kind.CLOUD, Kind.PUBLIC]), (4,)))
    for _ in range(rng.randint(0, 2)):
        world.draw_computer()
    world.set_up()
    cluster.run(quiet_s + rng.uniform(5, 40))

    tactics = Tactics.draw(rng)
    steal(world, stolen, victim, tactics)
    if rng.random() < 0.7:
        victim.contacts = []  # it loses --join at its next start
    for _ in range(rng.randint(0, 2)):
        cluster.run(rng.uniform(1, 60))
        restart(world, victim)
    cluster.run(rng.uniform(0, 60))

    world.mend()
    if rng.random() < 0.3:
        cluster.run(rng.uniform(0, 10))
        restart(world, victim)
    expect_revocation(world, stolen, victim)

    if "tcp" in tactics.forwarded and world.sites[0].kind is not Kind.PUBLIC:
        return  # to a hub behind NAT, a proxy that its only member uses looks like its own new public address
    world.expect_healing()
    world.expect_calm()


def steal(world: World, stolen: Computer, victim: Computer, tactics: Tactics) -> None:
    """Have `stolen` revoked while `victim` is away, and let that come back to where it reaches only the thief."""
    cluster = world.cluster
    site = victim.host.site
    assert cluster.owner is not None
    assert site is not None

    cluster.forged = True
    cluster.report(f"{victim.name} is away, and {stolen.name} is stolen and revoked")
    world.cut(lambda sender, receiver, _: victim.host in (sender, receiver))
    world.computers.remove(stolen)
    Thief(world, stolen, victim, tactics)
    cluster.publish(world.hub, cluster.owner.revoke(stolen.node_key))
    cluster.run(world.rng.choice([5, 30, 100]))
    if world.rng.random() < 0.7:  # then the members look for it in vain
        site.renumber()

    cluster.report(f"{victim.name} reaches only the thief")
    honest = {computer.host for computer in world.computers if computer is not victim}
    world.cut(lambda sender, receiver, _: victim.host in (sender, receiver) and bool(honest & {sender, receiver}))


def restart(world: World, computer: Computer) -> None:
    world.cluster.report(f"{computer.name} restarts")
    world.rng.choice([world.stop, Computer.power_off])(computer)
    world.cluster.run(2)
    computer.power_on()


def expect_revocation(world: World, stolen: Computer, victim: Computer) -> None:
    has_arrived = lambda: stolen.node_key in victim.revoked_in_helper  # noqa: E731
    took = world.cluster.until(has_arrived, within=REVOKED_WITHIN_S, what="the revocation arrives")
    world.cluster.report(f"{victim.name} has the revocation after {took:.1f} s")
    world.cluster.recoveries.append((took, REVOKED_WITHIN_S))
