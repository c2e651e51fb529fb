"""What a node's access rules allow, however they are written.

The empty sequence of rules means that the node doesn't filter. A source is a name, or a pattern that stands for all the
names it matches. Port 0, which no rule can name, stands for the protocols other than TCP and UDP.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cache
from hashlib import blake2b
from typing import Final

from privhelper.options import AccessRule
from privhelper.rules import matches_name
from wesher.common.config.guests import GuestAddress, list_admitted
from wesher.common.wire.limits import DIGEST_SIZE

Rules = Sequence[AccessRule]
Ports = tuple[tuple[int, int], ...]
"""Ranges, each as its first and last port."""

ALL_TRAFFIC: Final = ((0, 65535),)
ALL_PORTS: Final = ((1, 65535),)


def is_wide_open(rules: Rules) -> bool:
    """Return whether every node reaches every port. A rule such as `*` opens as much as having no rules does."""
    return not find_closed_ports(rules, "*", AccessRule("", ALL_PORTS))


def find_closed_ports(rules: Rules, source: str, wanted: AccessRule) -> Ports:
    """Return the ports of `wanted` that are closed to `source` at any address of its destination."""
    if not rules:
        return ()
    rules_for_source = [rule for rule in rules if matches_name(rule.names, source)]
    return _find_uncovered(wanted, rules_for_source)


@cache  # any member can ask for it
def digest_rules(rules: tuple[AccessRule, ...], guests: tuple[GuestAddress, ...] = ()) -> bytes:
    """Return a hash of what the rules allow, and of the names and addresses of those `guests` that they admit.

    The hash doesn't depend on the order of the rules, on how names and ports are spread over them, or on whatever a
    broader rule already allows. It is part of the wire format.
    """
    rules_by_name = _group_by_name(rules)
    lines: list[str] = []
    for name, named_rules in rules_by_name.items():
        inherited_rules = _find_inherited_rules(name, rules_by_name)
        lines += _list_digest_lines(name, named_rules, inherited_rules)
    lines += [f"{guest}\n" for guest in list_admitted(rules, guests)]

    text = "".join(sorted(lines))
    if not rules:
        text += "unfiltered"
    return blake2b(text.encode(), digest_size=DIGEST_SIZE).digest()


def _group_by_name(rules: Rules) -> dict[str, list[AccessRule]]:
    """Map each name or pattern to the rules that list it."""
    rules_by_name: dict[str, list[AccessRule]] = {}
    for rule in rules:
        for name in rule.names:
            if name:
                rules_by_name.setdefault(name, []).append(rule)
    return rules_by_name


def _find_inherited_rules(name: str, rules_by_name: Mapping[str, Rules]) -> set[AccessRule]:
    """Return the rules of the broader patterns that match `name`. For `db`, those are `*`, `d*` and `db*`."""
    stem = name.removesuffix("*")
    inherited_rules: set[AccessRule] = set()
    for length in range(len(stem) + 1):
        pattern = f"{stem[:length]}*"
        if pattern != name:
            inherited_rules.update(rules_by_name.get(pattern, ()))
    return inherited_rules


def _list_digest_lines(name: str, named_rules: Rules, inherited_rules: set[AccessRule]) -> Iterator[str]:
    """Yield a line for each destination and range of ports that the `named_rules` open to `name`.

    Ports are left out if an inherited rule, or a rule for a larger destination, opens them anyway.
    """
    for destination in {rule.destination for rule in named_rules}:
        rules_here = [rule for rule in named_rules if rule.destination == destination]
        other_rules = inherited_rules | set(named_rules).difference(rules_here)
        broader_rules = [rule for rule in other_rules if _contains(rule, rules_here[0])]

        target = destination or "*"
        for first, last in subtract_ports(_list_ports(rules_here), _list_ports(broader_rules)):
            yield f"{name} {target} {first}-{last}\n"


def _list_ports(rules: Iterable[AccessRule]) -> Ports:
    """Return the ranges of all the rules, which may overlap. A rule without ports allows all traffic."""
    ranges: list[tuple[int, int]] = []
    for rule in rules:
        ranges += rule.ports or ALL_TRAFFIC
    return tuple(ranges)


def merge_ports(ports: Iterable[tuple[int, int]]) -> Ports:
    """Return the same ports as ranges in ascending order, of which no two overlap or touch."""
    return _invert(_invert(ports))


def subtract_ports(ports: Iterable[tuple[int, int]], others: Iterable[tuple[int, int]]) -> Ports:
    """Return the `ports` that aren't among the `others`. The result is sorted, and none of its ranges touch."""
    return _invert((*_invert(ports), *others))


def intersect_ports(ports: Iterable[tuple[int, int]], others: Iterable[tuple[int, int]]) -> Ports:
    return subtract_ports(ports, _invert(others))


def _invert(ports: Iterable[tuple[int, int]]) -> Ports:
    """Return the ranges from 0 to 65535 that the `ports` leave out."""
    past_the_end = (65536, 65536)  # so that the loop finds the last gap too
    gaps = []
    start = 0
    for first, last in (*sorted(ports), past_the_end):
        if start < first:
            gaps.append((start, first - 1))
        start = max(start, last + 1)
    return tuple(gaps)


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
