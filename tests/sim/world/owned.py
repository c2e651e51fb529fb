"""The second day of a mesh with an owner, who approves and revokes while instances of a token come and go.

These changes happen both in quiet times and in the midst of the events of second_day.py, on whichever member the owner
can log in to. Its invariants hold as they are, and so do these:

    a revocation is final    Within HEAL_WITHIN_S of the last fault, no member has a tunnel to a revoked node, and
                             checkers.py sees to it that none ever gets one again
    it tells the truth       A node that is revoked or not yet approved says so. In the end, `status --check` has
                             nothing to report on any member, however the instances have ended
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import count
from typing import Any, Final

from tests.lab.owner import Owner
from tests.sim.cluster import Cluster, Fault
from tests.sim.world.computer import Computer
from tests.sim.world.internet import Kind
from tests.sim.world.second_day import HEAL_WITHIN_S, World, draw_event
from wesher.common.wire.extensions import SignedStatement

PREFIX: Final = "web-"

MAX_COMPUTERS: Final = 7  # the CPU time of a run grows with the square of this

_REVOKED: Final = {"KEY_REVOKED_HERE", "TOKEN_REVOKED_HERE"}


class OwnedWorld(World):
    """A world whose `computers` are the admitted ones.

    instances    those that `token` has admitted
    revoked      former members, which keep running
    busy         the computer that an event is happening to
    """

    def __init__(self, cluster: Cluster, *arguments: Any, **options: Any) -> None:
        self.owner = cluster.owner = Owner(net=cluster.overlay_net)
        super().__init__(cluster, *arguments, **options)
        self.token = self.make_token()
        self.instances: list[Computer] = []
        self.revoked: list[Computer] = []
        self.busy: Computer | None = None
        self._numbers = count(1)

    def make_token(self) -> Owner:
        return Owner(self.rng.randbytes(32), self.owner.net)

    def sign(self, statement: SignedStatement) -> None:
        """Hand a statement to a random member, even if that is cut off."""
        member = self.rng.choice(self._list_logins())
        self.cluster.report(f"the owner is logged in to {member.name}")
        self.cluster.publish(member, statement)

    def _list_logins(self) -> list[Computer]:
        return [computer for computer in self.running if computer not in self.instances and _is_approved(computer)]

    def launch(self, name: str = "") -> Computer:
        """Start an instance that admits itself with the token."""
        instance = self.draw_computer(name or f"{PREFIX}{next(self._numbers)}")
        instance.use_token(self.owner, self.token, PREFIX)
        self.instances.append(instance)
        self.join(instance)
        return instance

    def terminate(self, instance: Computer) -> None:
        is_clean = self.rng.random() < 0.5
        self.cluster.report(f"{instance.name} is {'shut down' if is_clean else 'destroyed'}")
        self.stop(instance) if is_clean else instance.power_off()
        self.remove(instance)

    def remove(self, computer: Computer) -> None:
        self.computers.remove(computer)
        if computer in self.instances:
            self.instances.remove(computer)

    def draw_computer(self, name: str = "") -> Computer:
        computer = super().draw_computer(name)
        computer.accepted = next((other.accepted for other in self.computers if other.accepted), ())
        return computer

    def draw_site(self) -> tuple[Kind, tuple[int, ...]]:
        """A hub behind NAT whose first member has only IPv6 gives up its IPv4 address, with or without an owner, and
        later members that have only IPv4 then lack a relay."""
        kind, versions = super().draw_site()
        return kind, versions if self.sites[0].kind is Kind.PUBLIC else tuple(sorted({4, *versions}))

    def list_dispensable(self) -> list[Computer]:
        """Return the computers that the mesh can do without, and that no event is using."""
        needed = {self.hub, self.busy, *(computer for pair in self.blocked for computer in pair)}
        return [
            computer
            for computer in self.computers
            if computer not in needed and not computer.routes and len(self.computers) > 3
        ]

    def change(self) -> None:
        """Make one of the CHANGES."""
        can_sign = len(self._list_logins()) > 1  # it may be one of them that is revoked
        if possible := [change for change, is_possible in CHANGES.items() if can_sign and is_possible(self)]:
            change = self.rng.choice(possible)
            self.cluster.report(change.__name__.replace("_", " "))
            change(self)

    def wait(self) -> None:
        self.cluster.run(self.rng.uniform(0, 10))
        self.change()
        super().wait()

    def expect_healing(self) -> None:
        began_at = self.cluster.now
        super().expect_healing()
        while leftovers := list(self._list_leftovers()):
            if self.cluster.now >= began_at + HEAL_WITHIN_S:
                raise Fault(f"{self.cluster.now:.3f}: not revoked: {'; '.join(leftovers)}")
            self.cluster.run(0.5)

    def _list_leftovers(self) -> Iterator[str]:
        """Yield what remains of revoked nodes. Only while the hub runs is there a path for all news."""
        if not self.hub.host.is_on:
            return
        for revoked in self.revoked:
            for computer in self.running:
                if computer.helper is None or revoked.node_key in computer.helper.device.peers:
                    yield f"{computer.name} has a tunnel to {revoked.name}"
            if revoked.host.is_on and _REVOKED.isdisjoint(revoked.list_problems()):
                yield f"{revoked.name} reports {revoked.list_problems()}"

    def _list_blemishes(self) -> Iterator[str]:
        yield from super()._list_blemishes()
        # A node that nobody can tell its public address may advertise a stale one, which looks like a closed port.
        is_port_blamed = not all(map(self._can_learn_address, self.computers))
        for computer in self.computers:
            if computer.list_problems():  # problems are judged above
                continue
            for line in computer.check_status():
                if not (is_port_blamed and "open its gossip port" in line):
                    yield f"{computer.name} reports: {line}"


def _is_approved(computer: Computer) -> bool:
    return computer.agent is not None and bool(computer.agent.core.local_node.ownership.chain)


def approve_a_newcomer(world: OwnedWorld) -> None:
    computer = world.draw_computer()
    world.join(computer)
    world.cluster.run(world.rng.uniform(0, 20))
    if computer.agent is not None and "NOT_SIGNED_HERE" not in computer.list_problems():
        raise Fault(f"{computer.name} is not approved, but reports {computer.list_problems()}")
    world.sign(computer.get_certificate(world.owner))


def revoke_a_node(world: OwnedWorld) -> None:
    computer = world.rng.choice(world.list_dispensable())
    world.cluster.report(f"the owner revokes {computer.name}")
    world.remove(computer)
    world.revoked.append(computer)
    world.sign(world.owner.revoke(computer.node_key))


def readmit_a_node(world: OwnedWorld) -> None:
    """A revoked machine is wiped, and joins under its old name with a new key."""
    old = world.rng.choice(_list_readmittable(world))
    old.power_off()
    computer = world.draw_computer(old.name)
    world.join(computer)
    world.sign(computer.get_certificate(world.owner))


def _list_readmittable(world: OwnedWorld) -> list[Computer]:
    return [computer for computer in world.revoked if computer.host.is_on and not computer.name.startswith(PREFIX)]


def scale_out(world: OwnedWorld) -> None:
    for _ in range(min(world.rng.randint(1, 2), MAX_COMPUTERS - len(world.computers))):
        world.launch()


def scale_in(world: OwnedWorld) -> Computer:
    instance = world.rng.choice([computer for computer in world.list_dispensable() if computer in world.instances])
    world.terminate(instance)
    return instance


def replace_an_instance(world: OwnedWorld) -> None:
    name = scale_in(world).name
    world.cluster.run(world.rng.uniform(1, 20))
    world.launch(name)


def revoke_the_token(world: OwnedWorld) -> None:
    for instance in list(world.instances):
        world.remove(instance)
        world.revoked.append(instance)
    world.sign(world.owner.revoke(world.token.public_key))
    world.token = world.make_token()


def _has_room(world: OwnedWorld) -> bool:
    return len(world.computers) < MAX_COMPUTERS


def _can_end_an_instance(world: OwnedWorld) -> bool:
    return any(computer in world.instances for computer in world.list_dispensable())


CHANGES: Final[dict[Callable[[OwnedWorld], object], Callable[[OwnedWorld], bool]]] = {
    approve_a_newcomer: _has_room,
    revoke_a_node: lambda world: bool(world.list_dispensable()),
    readmit_a_node: lambda world: _has_room(world) and bool(_list_readmittable(world)),
    scale_out: _has_room,
    scale_in: _can_end_an_instance,
    replace_an_instance: _can_end_an_instance,
    revoke_the_token: lambda world: (
        0 < len(world.instances) <= len(world.computers) - 3 and set(world.instances) <= set(world.list_dispensable())
    ),
}
"""Each change of the membership, and when it is possible."""


def owned_second_day(cluster: Cluster) -> None:
    """A mesh across clouds and homes goes through everyday events while its owner changes who belongs to it."""
    live_an_owned_day(OwnedWorld.draw(cluster))


def live_an_owned_day(world: OwnedWorld) -> None:
    world.set_up()
    if _has_room(world):
        world.launch()
        world.expect_healing()
    for _ in range(4):
        world.work()
        if world.rng.random() < 0.3:
            world.change()
        else:
            event, world.busy = draw_event(world)
            event(world, world.busy)
            world.busy = None
        world.expect_healing()
    world.expect_calm()
