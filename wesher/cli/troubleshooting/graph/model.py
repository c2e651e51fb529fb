"""Which nodes see each other, derived from the daemon's answer to GET /graph.

A node sees another if its gossip considers it alive or suspect. That needn't be mutual, so each node reports its own
view. A WireGuard handshake does involve both ends, so either end's report holds for the pair, and the more recent wins.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from wesher.admin.control.command_answers import GraphReport
from wesher.common.config.timing import MAX_HANDSHAKE_AGE_S
from wesher.common.wording.text import Name

ALIVE: Final = "alive"
SUSPECT: Final = "suspect"
_LIVE: Final = (ALIVE, SUSPECT)


@dataclass(frozen=True, slots=True)
class Pair:
    """Two nodes, of which at least `one` has reported its view."""

    one: Name
    other: Name
    one_sees: bool
    other_sees: bool | None  # None if `other` has not reported
    has_handshake_report: bool  # at least one of the two has reported its handshakes
    handshake_age_s: float | None  # None if there was no handshake

    @property
    def has_recent_handshake(self) -> bool:
        """Whether the last handshake proves that the tunnel works. This is also False for an idle tunnel."""
        return self.handshake_age_s is not None and self.handshake_age_s <= MAX_HANDSHAKE_AGE_S

    @property
    def has_no_handshake(self) -> bool:
        """Whether the two see each other but have never had a handshake. wesher sends a packet into every new tunnel,
        so after a few seconds this means that the tunnel is broken."""
        return (
            self.one_sees
            and self.other_sees is not False
            and self.has_handshake_report
            and self.handshake_age_s is None
        )


class Graph:
    """`names` lists all nodes in order, `views` those that were asked, and `reporting_names` those that answered."""

    def __init__(self, report: GraphReport) -> None:
        self.names = report.names
        self.views = {observer.name: observer for observer in report.observers}
        self.reporting_names = [name for name in self.names if name in self.views and self.views[name].sees is not None]

    def pairs(self) -> Iterator[Pair]:
        """Yield, once, each pair in which at least one node has reported."""
        column = {name: number for number, name in enumerate(self.names)}
        reporting = self.reporting_names
        reporting_set = set(reporting)
        for one in reporting:
            for other in self.names:
                if other == one or (other in reporting_set and other < one):
                    continue
                here, there = column[one], column[other]
                ages = [
                    row.handshakes[at]
                    for row, at in ((self.views[one], there), (self.views.get(other), here))
                    if row is not None and row.handshakes is not None
                ]
                yield Pair(
                    one,
                    other,
                    self.get_reported_state(one, there) in _LIVE,
                    self.get_reported_state(other, here) in _LIVE if other in reporting_set else None,
                    bool(ages),
                    min((age for age in ages if age is not None), default=None),
                )

    def find_partitions(self) -> list[set[Name]]:
        """Group the nodes so that none sees a node in another group. The last group, which may be empty, collects all
        the isolated nodes."""
        groups = {name: {name} for name in self.names}
        for pair in self.pairs():
            if (pair.one_sees or pair.other_sees) and groups[pair.one] is not groups[pair.other]:
                merged = groups[pair.one] | groups[pair.other]
                groups.update(dict.fromkeys(merged, merged))
        found = {id(group): group for group in groups.values()}.values()
        return [group for group in found if len(group) > 1] + [{name for name in self.names if len(groups[name]) == 1}]

    def get_reported_state(self, name: Name, column: int) -> str | None:
        """Return the state in which `name`, a key of `views`, sees the node `names[column]`, or None."""
        sees = self.views[name].sees
        return None if sees is None else sees[column]
