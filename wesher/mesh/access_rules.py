"""What a node's access rules allow, however they are written.

The empty sequence of rules means that the node doesn't filter. A source is a name, or a pattern that stands for all the
names it matches. Port 0, which no rule can name, stands for the protocols other than TCP and UDP.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from privhelper.options import AccessRule
from privhelper.rules import matches_name

Rules = Sequence[AccessRule]
Ports = tuple[tuple[int, int], ...]
"""Ranges, each as its first and last port."""

ALL_TRAFFIC: Final = ((0, 65535),)
ALL_PORTS: Final = ((1, 65535),)


def is_wide_open(rules: Rules) -> bool:
    """A rule such as `*` opens as much as having no rules does."""
    return not find_closed_ports(rules, "*", AccessRule("", ALL_PORTS))


def find_closed_ports(rules: Rules, source: str, wanted: AccessRule) -> Ports:
    """Return the ports of `wanted` that are closed to `source` at any address of its destination."""
    return _find_uncovered(wanted, [one for one in rules if matches_name(one.names, source)]) if rules else ()


def subtract_ports(ports: Iterable[tuple[int, int]], others: Iterable[tuple[int, int]]) -> Ports:
    """The result is sorted, and none of its ranges touch."""
    return _invert((*_invert(ports), *others))


def _invert(ports: Iterable[tuple[int, int]]) -> Ports:
    gaps, start = [], 0
    for first, last in (*sorted(ports), (65536, 65536)):
        if start < first:
            gaps.append((start, first - 1))
        start = max(start, last + 1)
    return tuple(gaps)


def _find_uncovered(wanted: AccessRule, rules: Rules) -> Ports:
    """This ignores the names. Rules for the parts of a subnet may cover it together."""
    covered = (ports for one in rules if _contains(one, wanted) for ports in one.ports or ALL_TRAFFIC)
    ports = subtract_ports(wanted.ports or ALL_TRAFFIC, covered)
    narrower = [one for one in rules if _contains(wanted, one) and not _contains(one, wanted)]
    if not ports or not narrower or wanted.destination is None:
        return ports
    halves = (AccessRule("", ports, half) for half in wanted.destination.subnets())
    return subtract_ports((one for half in halves for one in _find_uncovered(half, narrower)), ())


def _contains(rule: AccessRule, other: AccessRule) -> bool:
    outer, inner = rule.destination, other.destination
    return outer is None or (inner is not None and inner[0] in outer and inner[-1] in outer)
