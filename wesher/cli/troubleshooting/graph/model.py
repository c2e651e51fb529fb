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
    """Two nodes, of which at least the first has reported its view."""

    first: Name
    second: Name
    first_sees_second: bool
    second_sees_first: bool | None  # None if the second has not reported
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
            self.first_sees_second
            and self.second_sees_first is not False
            and self.has_handshake_report
            and self.handshake_age_s is None
        )


class Graph:
    """The nodes' reports of each other.

    `names` lists all nodes in order, `views` has those that were asked, and `reporting_names` those that answered. A
    view has one entry for each of `names`, and a node's position in it is called its column.
    """

    def __init__(self, report: GraphReport) -> None:
        self.names = report.names
        self.views = {observer.name: observer for observer in report.observers}
        self.reporting_names = [name for name in self.names if name in self.views and self.views[name].sees is not None]
        self.column_by_name = {name: column for column, name in enumerate(self.names)}
        self._reporting = set(self.reporting_names)

    def pairs(self) -> Iterator[Pair]:
        """Yield, once, each pair in which at least one node has reported."""
        for first in self.reporting_names:
            for second in self.names:
                has_been_yielded = second in self._reporting and second < first
                if second != first and not has_been_yielded:
                    yield self._make_pair(first, second)

    def _make_pair(self, first: Name, second: Name) -> Pair:
        """Combine what two nodes say about each other. The first must have reported."""
        first_column = self.column_by_name[first]
        second_column = self.column_by_name[second]
        first_sees_second = self.get_reported_state(first, second_column) in _LIVE
        second_sees_first = None
        if second in self._reporting:
            second_sees_first = self.get_reported_state(second, first_column) in _LIVE

        reported_ages_s = []
        for name, peer_column in ((first, second_column), (second, first_column)):
            view = self.views.get(name)
            if view is not None and view.handshakes is not None:
                reported_ages_s.append(view.handshakes[peer_column])
        known_ages_s = [age_s for age_s in reported_ages_s if age_s is not None]

        return Pair(
            first=first,
            second=second,
            first_sees_second=first_sees_second,
            second_sees_first=second_sees_first,
            has_handshake_report=bool(reported_ages_s),
            handshake_age_s=min(known_ages_s, default=None),
        )

    def find_partitions(self) -> list[set[Name]]:
        """Return each group of two or more linked nodes, followed by one set of all the nodes that have no link.

        That last set is always there, even if it is empty."""
        partitions = []
        isolated: set[Name] = set()
        for group in self._group_linked_nodes().values():  # a group comes up once for each of its nodes
            if len(group) == 1:
                isolated |= group
            elif group not in partitions:
                partitions.append(group)
        return [*partitions, isolated]

    def _group_linked_nodes(self) -> dict[Name, set[Name]]:
        """Map each node to its group: itself and the nodes that are linked to it, directly or through others.

        Two nodes are linked if either sees the other."""
        group_by_name = {name: {name} for name in self.names}
        for pair in self.pairs():
            is_linked = pair.first_sees_second or pair.second_sees_first
            if is_linked and group_by_name[pair.first] is not group_by_name[pair.second]:
                merged = group_by_name[pair.first] | group_by_name[pair.second]
                for name in merged:
                    group_by_name[name] = merged
        return group_by_name

    def get_reported_state(self, name: Name, column: int) -> str | None:
        """Return the state in which `name`, a key of `views`, sees the node `names[column]`, or None."""
        sees = self.views[name].sees
        return None if sees is None else sees[column]
