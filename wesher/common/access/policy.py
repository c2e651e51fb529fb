"""Reasoning about access rules without a node: what they allow, and what a change opens.

rules.py defines the terms.
"""

from __future__ import annotations

from collections.abc import Iterator

from privhelper.addressing import Network
from privhelper.options import AccessRule
from privhelper.rules import matches_name
from wesher.common.access.rules import (
    ALL_PORTS,
    ALL_TRAFFIC,
    Ports,
    Rules,
    find_closed_ports,
    is_wide_open,
    subtract_ports,
)
from wesher.common.config.options import NOBODY, join_ports, parse_access_rules


def parse_rules(text: str) -> Rules:
    """Raises ValueError."""
    return parse_access_rules(text) if text else ()


def turns_filtering_off(old: Rules, new: Rules) -> bool:
    """Even the rule `*` keeps out the hosts that go around the tunnels."""
    return bool(old) and (not new or (is_wide_open(new) and not is_wide_open(old)))


def allows_all(rules: Rules, source: str, wanted: AccessRule) -> bool:
    """Return whether `source` reaches all of the ports and the destination in `wanted`."""
    return not find_closed_ports(rules, source, wanted)


def allows_any(rules: Rules, source: str, wanted: AccessRule) -> bool:
    """Return whether `source` reaches any of them."""
    own = (rule for rule in rules if matches_name(rule.names, source) and _overlaps(rule, wanted))
    ranges = [ports for rule in own for ports in rule.ports or ALL_PORTS]
    asked = wanted.ports or ALL_PORTS
    return not rules or any(low <= last and first <= high for low, high in ranges for first, last in asked)


def list_gains(old: Rules, new: Rules) -> Iterator[AccessRule]:
    """Yield what the `new` rules allow and the `old` ones didn't, as rules with only those names and ports."""
    for rule in (one for one in new if one != NOBODY):
        gaining: dict[Ports, list[str]] = {}
        for name in rule.names:
            if ports := find_closed_ports(old, name, rule):
                gaining.setdefault(ports, []).append(name)
        yield from (AccessRule("+".join(names), ports, rule.destination) for ports, names in gaining.items())


def restrict_to_subnet(rules: Rules, subnet: Network) -> list[AccessRule]:
    """Return what a gateway with these rules lets into `subnet`, each rule with its part of that as the destination."""
    found = (one for one in rules or [AccessRule("*")] if one != NOBODY and _overlaps(one, AccessRule("", (), subnet)))
    return [
        one._replace(destination=max(subnet, one.destination or subnet, key=lambda net: net.prefixlen)) for one in found
    ]


def describe_target(rule: AccessRule) -> str:
    """Return words such as `ports 80, 443 of 192.168.7.0/24`."""
    text = _describe_ports(rule.ports or ALL_TRAFFIC).replace("+", ", ")
    return text if rule.destination is None else f"{text} of {rule.destination}"


def _describe_ports(ports: Ports) -> str:
    if ports[0][0] > 0:
        return f"port {text}" if (text := join_ports(ports)).isdigit() else f"ports {text}"
    if (others := subtract_ports(ALL_TRAFFIC, ports)) == ALL_PORTS:
        return "the protocols other than TCP and UDP"
    return f"every port except {join_ports(others)}" if others else "every port"


def _overlaps(rule: AccessRule, wanted: AccessRule) -> bool:
    one, other = rule.destination, wanted.destination
    return one is None or other is None or (one.version == other.version and one.overlaps(other))
