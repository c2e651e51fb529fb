"""The second day of a mesh that nobody uses: a quiet spell comes before each event, so that it hits dozing nodes."""

from __future__ import annotations

from typing import Final

from tests.sim.cluster import Cluster
from tests.sim.world.owned import OwnedWorld, live_an_owned_day
from tests.sim.world.second_day import World, live_a_day
from tests.sim.world.thief import suffer_a_theft
from wesher.agent.swim.probing.dozing import MAX_SILENCE_S

UNTIL_DOZING_S: Final = 180.0
"""Enough for the last use to be over, and for gossip to forget a member that has failed."""


class DozingWorld(World):
    """A world without users, which may lose some of the packets between its sites."""

    def work(self) -> None:
        self.internet.loss = self.rng.choice([0.0, 0.01, 0.03])
        self.cluster.run(UNTIL_DOZING_S + self.rng.uniform(0, MAX_SILENCE_S))
        dozing = [computer.name for computer in self.running if computer.node and computer.node.dozing_with]
        self.cluster.report(f"{self.internet.loss:.0%} of the packets are lost, and these nodes doze: {dozing}")

    def expect_calm(self) -> None:
        self.internet.loss = 0.0
        super().expect_calm()


class DozingOwnedWorld(DozingWorld, OwnedWorld):
    """The same with an owner."""


def dozing_day(cluster: Cluster) -> None:
    """A mesh whose nodes behind NAT doze goes through the events of `second_day`, with packet loss."""
    live_a_day(DozingWorld.draw(cluster))


def owned_dozing_day(cluster: Cluster) -> None:
    """The same for the events, approvals and revocations of `owned_second_day`."""
    live_an_owned_day(DozingOwnedWorld.draw(cluster))


def a_thief_finds_them_dozing(cluster: Cluster) -> None:
    """The theft of `a_thief_lies` comes after a quiet spell."""
    suffer_a_theft(cluster, quiet_s=UNTIL_DOZING_S)
