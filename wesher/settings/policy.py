"""Reasoning about access rules without a node: what they allow, and what a change opens.

A node's rules are a sequence of `AccessRule`. The empty one means that it doesn't filter. A source is a name, or a
pattern that stands for all the names it matches.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from privhelper.options import AccessRule
from privhelper.rules import matches_name
from wesher.options import NOBODY, join_ports, parse_access_rules

Rules = Sequence[AccessRule]

_ALL_PORTS: Final = ((1, 65535),)


def parse_rules(text: str) -> Rules:
    """Raises ValueError."""
    return parse_access_rules(text) if text else ()


def is_wide_open(rules: Rules) -> bool:
    """A rule such as `*` opens as much as having no rules does."""
    return allows_all(rules, "*", AccessRule("", _ALL_PORTS))


def turns_filtering_off(old: Rules, new: Rules) -> bool:
    """Even the rule `*` keeps out the hosts that go around the tunnels."""
    return bool(old) and (not new or (is_wide_open(new) and not is_wide_open(old)))


def allows_all(rules: Rules, source: str, wanted: AccessRule) -> bool:
    """Return whether `source` reaches all of the ports and the destination in `wanted`."""
    own = [rule for rule in rules if matches_name(rule.names, source) and _contains(rule, wanted)]
    if not rules or any(not rule.ports for rule in own):
        return True
    ranges = sorted(ports for rule in own for ports in rule.ports)
    return bool(wanted.ports) and all(_is_covered(first, last, ranges) for first, last in wanted.ports)


def allows_any(rules: Rules, source: str, wanted: AccessRule) -> bool:
    """Return whether `source` reaches any of them."""
    own = (rule for rule in rules if matches_name(rule.names, source) and _overlaps(rule, wanted))
    ranges = [ports for rule in own for ports in rule.ports or _ALL_PORTS]
    asked = wanted.ports or _ALL_PORTS
    return not rules or any(low <= last and first <= high for low, high in ranges for first, last in asked)


def list_gains(old: Rules, new: Rules) -> Iterator[AccessRule]:
    """Yield the `new` rules that allow something that the `old` ones didn't, each with only the names that gain."""
    for rule in new:
        if rule != NOBODY and (names := [name for name in rule.names if not allows_all(old, name, rule)]):
            yield rule._replace(pattern="+".join(names))


def describe_target(rule: AccessRule) -> str:
    """Return words such as `ports 80, 443 of 192.168.7.0/24`."""
    ports = join_ports(rule.ports).replace("+", ", ")
    text = f"port{'' if ports.isdigit() else 's'} {ports}" if ports else "every port"
    return text if rule.destination is None else f"{text} of {rule.destination}"


def _contains(rule: AccessRule, wanted: AccessRule) -> bool:
    outer, inner = rule.destination, wanted.destination
    return outer is None or (inner is not None and inner[0] in outer and inner[-1] in outer)


def _overlaps(rule: AccessRule, wanted: AccessRule) -> bool:
    one, other = rule.destination, wanted.destination
    return one is None or other is None or (one.version == other.version and one.overlaps(other))


def _is_covered(first: int, last: int, ranges: Sequence[tuple[int, int]]) -> bool:
    """`ranges` are sorted."""
    for low, high in ranges:
        if low <= first <= high:
            first = high + 1
    return first > last
