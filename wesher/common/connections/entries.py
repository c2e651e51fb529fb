"""The entries in a node's record of connections, and the questions that the record answers.

The same types are stored on the node and sent to wesher-owner, so each field has a type that checks it. Times are
seconds since 1970, by the node's clock.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from enum import StrEnum, auto
from functools import cached_property
from typing import Annotated, ClassVar, Final, Literal, NamedTuple, TypeVar

from wesher.common.config.patterns import PatternIndex
from wesher.common.config.ports import Ports
from wesher.common.parsing.fields import Address, MemberName, Port, Subnet, Word
from wesher.common.wording.text import replace_unprintable, shorten

DAY_S: Final = 86400

UNUSED_AFTER_S: Final = 30 * DAY_S
RECENT_S: Final = 3600  # how far `why` looks back for a refusal

MAX_CLOCK_ERROR_S: Final = 60
"""A clock that jumps by more than this, or differs that much from the asker's, leaves a gap."""

MAX_SENT_ENTRIES: Final = 5000
"""Of each type, in one node's answer to wesher-owner. That many fit into a message."""

_PROTOCOLS: Final[dict[int, str]] = {6: "tcp", 17: "udp"}  # by their IP protocol numbers

_MAX_RULE_CHARS: Final = 200  # a rule may list a large group, or hundreds of ports


def clip_rule(text: str) -> str:
    return replace_unprintable(shorten(text, _MAX_RULE_CHARS))


MAX_TIME: Final = 1 << 33  # in the year 2242

read_time: Final = range(MAX_TIME + 1).index
"""Returns a time up to MAX_TIME unchanged, and raises ValueError for any other."""

Time = Annotated[int, read_time]
RuleText = Annotated[str, clip_rule]
SourceKind = Literal["node", "guest", "other"]

RoutedSince = tuple[tuple[Subnet, Time], ...]
"""Each subnet that a node accepts, and since when. WireGuard drops the packets from any other before the rules."""


class Span(NamedTuple):
    """Something has happened `times` times between `first` and `last`."""

    first: int
    last: int
    times: int = 0


@dataclass(frozen=True, kw_only=True)
class Entry:
    """What all entries have. Two entries are equal if they differ only in their times and counts.

    `address` is where the packets came from, and `source` the name that it had at the time, if that is known.
    """

    MAX_PAUSE_S: ClassVar[float] = 0
    """Equal entries that are further apart than this stay separate."""

    first: Time = field(default=0, compare=False)
    last: Time = field(default=0, compare=False)
    count: int = field(default=0, compare=False)
    source: MemberName | None = None
    address: Address | None = None

    @property
    def span(self) -> Span:
        return Span(self.first, self.last, self.count)


@dataclass(frozen=True, kw_only=True)
class Connection(Entry):
    """`count` connections that the access rules have admitted or refused.

    The count is 0 if packets have only passed through a connection that was opened earlier. `protocol` is an IP
    protocol number, and only TCP and UDP have a `port`. The `kind` "other" is any address outside the overlay net that
    this node doesn't know as a guest's.
    """

    MAX_PAUSE_S: ClassVar[float] = math.inf

    kind: SourceKind
    destination: Address
    protocol: Port
    port: Port = 0
    is_admitted: bool
    rule: RuleText = ""

    @property
    def ports(self) -> Ports:
        """The port as access rules see it, where 0 stands for the other protocols."""
        return Ports.one(self.port, _PROTOCOLS.get(self.protocol, ""))


@dataclass(frozen=True, kw_only=True)
class Visit(Entry):
    """A guest was connected to this hub from the public address `endpoint`. Unless it `is_confined` to private
    networks, it may have gone to places that aren't recorded."""

    MAX_PAUSE_S: ClassVar[float] = 180  # a WireGuard session ends after this much silence

    endpoint: Address
    is_confined: bool = False


@dataclass(frozen=True, kw_only=True)
class Gap(Entry):
    """A period for which the record may be incomplete: about one source if there is an `address`, and otherwise about
    all. wording.py explains each `reason`."""

    reason: Word

    @property
    def may_hide_admissions(self) -> bool:
        return self.reason not in ("refusals", "unrouted", "guests")

    @property
    def may_hide_use_of_rules(self) -> bool:
        return self.may_hide_admissions and self.reason != "exit"


class Seen(StrEnum):
    """The kinds of `Sighting`."""

    NODE = auto()  # another node was in the mesh
    ADDRESS = auto()  # this host had an address outside the mesh
    SUBNET = auto()  # it was a gateway
    GUEST = auto()  # it served a guest that was added by hand
    PUBLIC = auto()  # it recorded what its guests sent to another node's public address


@dataclass(frozen=True, kw_only=True)
class Sighting:
    """Something that a node has seen from `first` to `last`, which is None while it still does. The `kind` is one of
    `Seen`, unless it comes from a later version."""

    kind: Word
    name: MemberName | None = None
    network: Subnet
    first: Time = 0
    last: Time | None = None

    def overlaps(self, first: int, last: int) -> bool:
        """Return whether it may have been so at any time in that period, which may be by another node's clock."""
        has_begun = self.first - MAX_CLOCK_ERROR_S <= last
        return has_begun and (self.last is None or first <= self.last + MAX_CLOCK_ERROR_S)


@dataclass(frozen=True, kw_only=True)
class Surroundings:
    """All that a node has seen from `since` on, as far as it decides in whose record a connection ends up."""

    since: Time
    sightings: tuple[Sighting, ...] = ()

    def select(self, *kinds: Seen) -> list[Sighting]:
        return [sighting for sighting in self.sightings if sighting.kind in kinds]


_E = TypeVar("_E", bound=Entry)


def join_spans(spans: Iterable[Span], max_pause_s: float) -> list[Span]:
    """Return the spans in order, with those joined that overlap or are at most `max_pause_s` apart."""
    joined: list[Span] = []
    for span in sorted(spans):
        if joined and span.first - joined[-1].last <= max_pause_s:
            earlier = joined.pop()
            joined.append(Span(earlier.first, max(earlier.last, span.last), earlier.times + span.times))
        else:
            joined.append(span)
    return joined


def repeat(entry: _E, spans: Iterable[Span]) -> list[_E]:
    """Return a copy of the entry for each of the `spans`, once those that belong together have been joined."""
    joined = join_spans(spans, entry.MAX_PAUSE_S)
    return [replace(entry, first=span.first, last=span.last, count=span.times) for span in joined]


@dataclass(frozen=True, kw_only=True)
class SearchRecord:
    """Ask a node for the entries since some time. The answer is an `Excerpt`.

    sources        names and patterns; None selects everybody, and `addresses` add to them
    destinations   like `destination`, for any one of several. Version 1.0.0 ignores them
    protocol       only counts together with a `port`; 0 means both TCP and UDP
    with_nodes     whether the answer's surroundings list the other nodes, which are many in a large mesh
    """

    since: Time
    sources: tuple[MemberName, ...] | None = None
    addresses: tuple[Address, ...] = ()
    destination: Address | None = None
    destinations: tuple[Address, ...] = ()
    port: Port = 0
    protocol: Port = 0
    with_nodes: bool = False

    @cached_property
    def all_destinations(self) -> frozenset[Address]:
        """The addresses in question, or none if any will do."""
        return frozenset(self.destinations if self.destination is None else [self.destination])

    @cached_property
    def _patterns(self) -> PatternIndex[bool]:
        return PatternIndex([([pattern.raw for pattern in self.sources or ()], True)])

    def selects(self, entry: Entry) -> bool:
        """Return whether the entry is part of the answer, whatever its times are."""
        if isinstance(entry, Visit) and (self.port or self.all_destinations):
            return False
        if isinstance(entry, Connection):
            if self.all_destinations and entry.destination not in self.all_destinations:
                return False
            if self.port and (self.port != entry.port or self.protocol not in (0, entry.protocol)):
                return False

        is_about_all = isinstance(entry, Gap) and entry.address is None
        if is_about_all or self.sources is None or entry.address in self.addresses:
            return True
        if entry.source is not None:
            return bool(self._patterns.find(entry.source.raw))
        # A source whose name is unknown may be any of those that are asked for, unless the rules don't know it either.
        is_outsider = isinstance(entry, Connection) and entry.kind == "other" and not entry.is_admitted
        return bool(self.sources) and not is_outsider


@dataclass(frozen=True, kw_only=True)
class Excerpt:
    """The entries that a search has found, each in the order of time. Apart from the `gaps`, it is complete.

    `routed_since` is None if the node keeps no record, and so is `surroundings`, which version 1.0.0 lacks too.
    """

    connections: tuple[Connection, ...] = ()
    visits: tuple[Visit, ...] = ()
    gaps: tuple[Gap, ...] = ()
    routed_since: RoutedSince | None = None
    surroundings: Surroundings | None = None

    def find_last_refusal(self) -> Connection | None:
        """Return the latest refusal of a source that has a name, or is not a node and so was selected by address."""
        refusals = [entry for entry in self.connections if not entry.is_admitted]
        refusals = [entry for entry in refusals if entry.source or entry.kind == "other"]
        return max(refusals, key=lambda entry: entry.last, default=None)


@dataclass(frozen=True, kw_only=True)
class GetRuleUses:
    """Ask a node when each of its access rules was last used. The answer is `RuleUses`."""


@dataclass(frozen=True, kw_only=True)
class RuleUse:
    """The use of one rule in force.

    last_used     None if the record has no connection that the rule admits
    is_open       such a connection is open now
    idle_since    the rule has certainly been in force and unused from then on; a gap in the record moves this on
    """

    rule: RuleText
    last_used: Time | None = None
    is_open: bool = False
    idle_since: Time


@dataclass(frozen=True, kw_only=True)
class RuleUses:
    now: Time
    uses: tuple[RuleUse, ...] = ()

    def is_unused(self, use: RuleUse) -> bool:
        return not use.is_open and self.now - use.idle_since >= UNUSED_AFTER_S
