"""The graph of members that see each other, parsed from the daemon's answer to GET /graph.

A member sees another one if its gossip considers it alive or suspect. The other may not see it. So each member reports
which others it sees. A WireGuard handshake needs both ends, so the report of one end holds for the pair. If both ends
report a handshake, the later one counts.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from wesher.control.answers import GraphReport
from wesher.mesh.address_claims import MAX_HANDSHAKE_AGE_S
from wesher.text import Name

ALIVE: Final = "alive"
SUSPECT: Final = "suspect"
_LIVE: Final = (ALIVE, SUSPECT)


@dataclass(frozen=True, slots=True)
class Pair:
    """Two members, of which `one` has reported what it sees."""

    one: Name
    other: Name
    one_sees: bool
    other_sees: bool | None  # None if `other` has not reported
    has_handshake_report: bool  # at least one of the two has reported its handshakes
    handshake_age_s: float | None  # None if there was no handshake
    may_be_left_out: bool  # one of the two has --peers

    @property
    def has_recent_handshake(self) -> bool:
        """Whether the last handshake shows that the tunnel works. For an idle tunnel this is False, too."""
        return self.handshake_age_s is not None and self.handshake_age_s <= MAX_HANDSHAKE_AGE_S

    @property
    def has_no_handshake(self) -> bool:
        """Whether the two see each other, as far as they have reported, and no handshake was reported.

        wesher sends a packet into each new tunnel. So after a few seconds, this means that the tunnel does not work.
        """
        return (
            self.one_sees
            and self.other_sees is not False
            and self.has_handshake_report
            and self.handshake_age_s is None
            and not self.may_be_left_out
        )


class Graph:
    """The daemon's answer: the sorted `names` of all members, and the `views` of those that were asked, by name. Those
    with `reporting_names` have reported what they see."""

    def __init__(self, report: GraphReport) -> None:
        self.names = report.names
        self._choosing = {*report.choosing}
        self.views = {observer.name: observer for observer in report.observers}
        self.reporting_names = [name for name in self.names if name in self.views and self.views[name].sees is not None]

    def pairs(self) -> Iterator[Pair]:
        """Yield each pair once, if at least one of its members has reported."""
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
                    not self._choosing.isdisjoint((one, other)),
                )

    def find_groups(self) -> list[set[Name]]:
        """Return the members in groups. No member of a group sees one of another group. The last group has all members
        that are alone. It may be empty."""
        groups = {name: {name} for name in self.names}
        for pair in self.pairs():
            if (pair.one_sees or pair.other_sees) and groups[pair.one] is not groups[pair.other]:
                merged = groups[pair.one] | groups[pair.other]
                groups.update(dict.fromkeys(merged, merged))
        found = {id(group): group for group in groups.values()}.values()
        return [group for group in found if len(group) > 1] + [{name for name in self.names if len(groups[name]) == 1}]

    def get_reported_state(self, name: Name, column: int) -> str | None:
        """Return the state that `name` reports for the member at `column` in `names`; None if it reports none.
        `name` must be in `views`."""
        sees = self.views[name].sees
        return None if sees is None else sees[column]
