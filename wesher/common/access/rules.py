"""What a node's access rules allow, however they are written.

The empty sequence of rules means that the node doesn't filter. A source is a name, or a pattern that stands for all the
names it matches. Port 0, which no rule can name, stands for the protocols other than TCP and UDP.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from privhelper.options import AccessRule
from privhelper.rules import matches_name
from wesher.common.policy.ports import ALL_PORTS, ALL_TRAFFIC, Ports, subtract_ports

Rules = Sequence[AccessRule]


def is_wide_open(rules: Rules) -> bool:
    """Return whether every node reaches every port. A rule such as `*` opens as much as having no rules does."""
    return not find_closed_ports(rules, "*", AccessRule("", ALL_PORTS))


def find_closed_ports(rules: Rules, source: str, wanted: AccessRule) -> Ports:
    """Return the ports of `wanted` that are closed to `source` at any address of its destination."""
    if not rules:
        return ()
    rules_for_source = [rule for rule in rules if matches_name(rule.names, source)]
    return _find_uncovered(wanted, rules_for_source)


def _list_ports(rules: Iterable[AccessRule]) -> Ports:
    """Return the ranges of all the rules, which may overlap. A rule without ports allows all traffic."""
    ranges: list[tuple[int, int]] = []
    for rule in rules:
        ranges += rule.ports or ALL_TRAFFIC
    return tuple(ranges)


def _find_uncovered(wanted: AccessRule, rules: Rules) -> Ports:
    """Return the ports of `wanted` that the `rules` leave closed at any address of its destination, ignoring names."""
    covering_rules = [rule for rule in rules if _contains(rule, wanted)]
    ports = subtract_ports(_list_ports([wanted]), _list_ports(covering_rules))
    narrower_rules = [rule for rule in rules if _contains(wanted, rule) and not _contains(rule, wanted)]
    if not ports or not narrower_rules or wanted.destination is None:
        return ports

    # Rules for the parts of a subnet may cover it together, so try each half on its own.
    uncovered: list[tuple[int, int]] = []
    for half in wanted.destination.subnets():
        uncovered += _find_uncovered(AccessRule("", ports, half), narrower_rules)
    return subtract_ports(uncovered, ())  # which sorts and merges the ranges


def _contains(rule: AccessRule, other: AccessRule) -> bool:
    """Return whether the destination of `rule` includes all of the `other`'s. A missing one means everywhere."""
    if rule.destination is None:
        return True
    if other.destination is None:
        return False
    return other.destination[0] in rule.destination and other.destination[-1] in rule.destination
