"""The second day on slow links, as by satellite: a round trip takes up to a second, and twice that through a relay."""

from __future__ import annotations

from typing import Final

from tests.sim.cluster import Cluster
from tests.sim.world.internet import Kind, Site
from tests.sim.world.second_day import World, live_a_day

MAX_DELAY_S: Final = 0.48
"""With the Internet's own latency, this makes a round trip of about a second."""


class SlowWorld(World):
    """A world in which most sites have a slow link."""

    heal_within_s = 60.0
    heal_after_clock_within_s = 90.0
    ping_timeout_s = 2.5

    def add_site(self, kind: Kind, versions: tuple[int, ...]) -> Site:
        site = super().add_site(kind, versions)
        site.delay_s = self.rng.choice([0.0, self.rng.uniform(0.2, MAX_DELAY_S), MAX_DELAY_S])
        self.cluster.report(f"its link adds {site.delay_s:.2f} s each way")
        return site


def slow_second_day(cluster: Cluster) -> None:
    """A mesh with slow links goes through the events of `second_day`."""
    live_a_day(SlowWorld.draw(cluster))
