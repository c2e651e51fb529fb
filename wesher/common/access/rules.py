"""What a node's access rules allow, however they are written.

The empty sequence of rules means that the node doesn't filter. A source is a name, or a pattern that stands for all the
names it matches. Port 0, which no rule can name, stands for the protocols other than TCP and UDP.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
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
    """A rule such as `*` opens as much as having no rules does."""
    return not find_closed_ports(rules, "*", AccessRule("", ALL_PORTS))


def find_closed_ports(rules: Rules, source: str, wanted: AccessRule) -> Ports:
    """Return the ports of `wanted` that are closed to `source` at any address of its destination."""
    return _find_uncovered(wanted, [one for one in rules if matches_name(one.names, source)]) if rules else ()


@cache  # any member can ask for it
def digest_rules(rules: tuple[AccessRule, ...], guests: tuple[GuestAddress, ...] = ()) -> bytes:
    """Return a hash that doesn't depend on the order of the rules, on how names and ports are spread over them, or on
    whatever a broader rule already allows. It covers the names and addresses of those `guests` that the rules admit.
    It is part of the wire format."""
    by_name: dict[str, list[AccessRule]] = {}
    for rule in rules:
        for name in filter(None, rule.names):
            by_name.setdefault(name, []).append(rule)
    lines = []
    for name, own in by_name.items():
        patterns = {f"{name[:length]}*" for length in range(len(name.removesuffix("*")) + 1)} - {name}
        inherited = {rule for pattern in patterns for rule in by_name.get(pattern, ())}
        for destination in {rule.destination for rule in own}:
            same = [rule for rule in own if rule.destination == destination]
            broader = (rule for rule in (*inherited, *{*own}.difference(same)) if _contains(rule, same[0]))
            ports = subtract_ports(_list_ports(same), _list_ports(broader))
            lines += [f"{name} {destination or '*'} {first}-{last}\n" for first, last in ports]
    lines += [f"{guest}\n" for guest in list_admitted(rules, guests)]
    return blake2b(
        ("".join(sorted(lines)) + ("" if rules else "unfiltered")).encode(), digest_size=DIGEST_SIZE
    ).digest()


def _list_ports(rules: Iterable[AccessRule]) -> Ports:
    return tuple(ports for rule in rules for ports in rule.ports or ALL_TRAFFIC)


def subtract_ports(ports: Iterable[tuple[int, int]], others: Iterable[tuple[int, int]]) -> Ports:
    """The result is sorted, and none of its ranges touch."""
    return _invert((*_invert(ports), *others))


def intersect_ports(ports: Iterable[tuple[int, int]], others: Iterable[tuple[int, int]]) -> Ports:
    return subtract_ports(ports, _invert(others))


def _invert(ports: Iterable[tuple[int, int]]) -> Ports:
    gaps, start = [], 0
    for first, last in (*sorted(ports), (65536, 65536)):
        if start < first:
            gaps.append((start, first - 1))
        start = max(start, last + 1)
    return tuple(gaps)


def _find_uncovered(wanted: AccessRule, rules: Rules) -> Ports:
    """This ignores the names. Rules for the parts of a subnet may cover it together."""
    ports = subtract_ports(_list_ports([wanted]), _list_ports(one for one in rules if _contains(one, wanted)))
    narrower = [one for one in rules if _contains(wanted, one) and not _contains(one, wanted)]
    if not ports or not narrower or wanted.destination is None:
        return ports
    halves = (AccessRule("", ports, half) for half in wanted.destination.subnets())
    return subtract_ports((one for half in halves for one in _find_uncovered(half, narrower)), ())


def _contains(rule: AccessRule, other: AccessRule) -> bool:
    outer, inner = rule.destination, other.destination
    return outer is None or (inner is not None and inner[0] in outer and inner[-1] in outer)
