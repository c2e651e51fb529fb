"""The ports in an access rule: how they are written, stored and compared, and which protocols they can name."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from functools import reduce
from typing import Any, Final, NamedTuple

from wesher.common.ranges import Ranges, intersect_ranges, merge_ranges, subtract_ranges

PROTOCOLS: Final = ("tcp", "udp")

_LAST_PORT: Final = 65535
MAX_PORT_RANGES: Final = 256  # in one rule

_PROTOCOL: Final = f"(?P<protocol>{'|'.join(PROTOCOLS)})"
_RANGE: Final = re.compile(r"(?:(?P<first>[0-9]{1,10})(?:-(?P<last>[0-9]{1,10}))?|\*(?=/))" + f"(?:/{_PROTOCOL})?")

_HINTS: Final = (
    (r"\*", "* stands for every port, so it needs no others beside it"),
    (r"any|all", "use * for every port"),
    (r"icmp.*|ping", "every node answers pings, so they need no rule"),
    (rf"[0-9-]+/(?!{_PROTOCOL}$).*", "the protocol must be tcp or udp, and a port without one is open for both"),
    (rf"(?![0-9-]+/).*{_PROTOCOL}.*", "put the protocol after each port, as in 5432/tcp+53/udp, or use */tcp"),
    (r"[0-9]+(?::|\.\.)[0-9]+", "use a dash for a range, as in 8000-8099"),
    (r"[a-z0-9]*:[a-f0-9]*:.*", "an IPv6 destination needs brackets, as in ci:[fd00::/64]:443"),
    (
        r"[a-z][^:]*:.*",
        "a rule is NAMES[:DESTINATION]:PORTS, as in @admins:22, and its destination is an address or, in the mesh file "
        "and for `wesher set`, a name from aliases",
    ),
)
"""The fixes for ports as other firewalls have them, by a pattern for all of the text."""


class PortRange(NamedTuple):
    """The ports from `first` to `last` of one of the PROTOCOLS or, if `protocol` is empty, of each."""

    first: int
    last: int
    protocol: str = ""

    @classmethod
    def parse(cls, text: str) -> PortRange:
        """Read `22`, `8000-8099`, `53/udp` or `*/tcp`. Raises ValueError for anything else."""
        if match := _RANGE.fullmatch(text.lower()):
            first = int(match["first"] or 1)
            last = int(match["last"] or match["first"] or _LAST_PORT)
            if 1 <= first <= last <= _LAST_PORT:
                return cls(first, last, match["protocol"] or "")

        hints = (hint for pattern, hint in _HINTS if re.fullmatch(pattern, text.lower()))
        fix = next(hints, "use 1 to 65535, as in 22 or 8000-8099")
        raise ValueError(f"'{text}' is not a valid port or range; {fix}")

    @property
    def numbers(self) -> str:
        """The range without its protocol, as in `22` or `8000-8099`."""
        return str(self.first) if self.first == self.last else f"{self.first}-{self.last}"

    def __str__(self) -> str:
        return f"{self.numbers}/{self.protocol}" if self.protocol else self.numbers


class Ports(tuple[PortRange, ...]):
    """A set of ports. Port 0, which no rule can name, stands for all protocols other than TCP and UDP.

    `parse` keeps the ranges as they were written. The operators |, & and - work as for sets, and return the ranges
    merged and sorted, so that two results with the same ports are equal.
    """

    __slots__ = ()

    @classmethod
    def parse(cls, text: str) -> Ports:
        """Read `22+8000-8099+53/udp`, or `*` for all traffic. Raises ValueError if that is invalid or too long."""
        if text == "*":
            return ALL_TRAFFIC
        ports = cls(map(PortRange.parse, text.split("+")))
        if len(ports) > MAX_PORT_RANGES:
            raise ValueError(
                f"a rule has more than {MAX_PORT_RANGES} ports; use ranges, or a second rule for that name"
            )
        return ports

    @classmethod
    def of(cls, ranges: Iterable[tuple[int, int]], protocol: str = "") -> Ports:
        return cls(PortRange(first, last, protocol) for first, last in ranges)

    @classmethod
    def one(cls, port: int, protocol: str = "") -> Ports:
        return cls([PortRange(port, port, protocol)])

    @classmethod
    def union(cls, sets: Iterable[Ports]) -> Ports:
        """Return the ports that are in any of the `sets`, as | does."""
        ports = cls(port_range for ports in sets for port_range in ports)
        return _combine({protocol: merge_ranges(ports.select(protocol)) for protocol in PROTOCOLS})

    @classmethod
    def decode(cls, stored: Iterable[Sequence[Any]]) -> Ports:
        """Return the ports of an `AccessRule`, which `encode` has made."""
        return cls(PortRange(*fields) for fields in stored) or ALL_TRAFFIC

    def encode(self) -> tuple[tuple[Any, ...], ...]:
        """Return the ports as an `AccessRule` holds them. A range only has a third field if it names a protocol, so a
        release that knows no protocols can read all other rules."""
        if self == ALL_TRAFFIC:
            return ()
        return tuple((first, last, protocol) if protocol else (first, last) for first, last, protocol in self)

    def select(self, protocol: str) -> Ranges:
        """Return the ranges that apply to one of the PROTOCOLS."""
        return tuple((first, last) for first, last, named in self if named in ("", protocol))

    def group_by_protocol(self) -> dict[str, Ports]:
        """Return the ranges by the protocol that they name, which is "" for those that name none."""
        protocols = dict.fromkeys(port_range.protocol for port_range in self)
        return {name: Ports(port_range for port_range in self if port_range.protocol == name) for name in protocols}

    def split(self) -> list[Ports]:
        """Return the ranges in portions that each fit into a rule."""
        return [Ports(self[start : start + MAX_PORT_RANGES]) for start in range(0, len(self), MAX_PORT_RANGES)]

    def __or__(self, other: Ports) -> Ports:
        return Ports.union((self, other))

    def __and__(self, other: Ports) -> Ports:
        return _combine({name: intersect_ranges(self.select(name), other.select(name)) for name in PROTOCOLS})

    def __sub__(self, other: Ports) -> Ports:
        return _combine({name: subtract_ranges(self.select(name), other.select(name)) for name in PROTOCOLS})

    def __str__(self) -> str:
        """Return the ranges as a rule has them: 22+8000-8099+53/udp."""
        return "+".join(map(str, self))

    def describe(self, all_ports: str = "every port") -> str:
        """Return words such as `ports 80, 443`. If these ports include the other protocols, say `all_ports`, and name
        what is left out."""
        if self[0].first > 0:
            is_single = len(self) == 1 and self[0].first == self[0].last
            return f"port {self}" if is_single else f"ports {', '.join(map(str, self))}"

        missing_ports = ALL_TRAFFIC - self
        if missing_ports == ALL_PORTS:
            return "the protocols other than TCP and UDP"
        if missing_ports:
            return f"{all_ports} except {', '.join(map(str, missing_ports))}"
        return all_ports


NO_PORTS: Final = Ports()
ALL_PORTS: Final = Ports.of([(1, _LAST_PORT)])
ALL_TRAFFIC: Final = Ports.of([(0, _LAST_PORT)])


def _combine(by_protocol: Mapping[str, Ranges]) -> Ports:
    """Return the set with these merged ranges. A port that every protocol has is listed once, without a protocol."""
    distinct = set(by_protocol.values())
    if len(distinct) == 1:
        return Ports.of(distinct.pop())

    shared = reduce(intersect_ranges, distinct)
    port_ranges = list(Ports.of(shared))
    for protocol, ranges in by_protocol.items():
        port_ranges += Ports.of(subtract_ranges(ranges, shared), protocol)
    return Ports(sorted(port_ranges))
