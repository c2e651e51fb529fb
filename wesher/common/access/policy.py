"""Reasoning about access rules without a node: what they allow, and what a change opens.

rules.py defines the terms.
"""

from __future__ import annotations

from collections.abc import Iterator

from privhelper.addressing import Network
from privhelper.options import AccessRule
from privhelper.rules import matches_name
from wesher.common.access.rules import Rules, find_closed_ports, is_wide_open
from wesher.common.config.options import NOBODY, parse_access_rules
from wesher.common.policy.ports import ALL_PORTS, ALL_TRAFFIC, Ports, describe_ports


def parse_rules(text: str) -> Rules:
    """Parse the value of --allow, which is empty if there are no rules. Raises ValueError if a rule is invalid."""
    return parse_access_rules(text) if text else ()


def turns_filtering_off(old: Rules, new: Rules) -> bool:
    """Return whether the change removes the last rule, or opens every port to every node.

    Removing the rule `*` counts too, because even that keeps out the hosts that go around the tunnels.
    """
    if not old:
        return False
    if not new:
        return True
    return is_wide_open(new) and not is_wide_open(old)


def allows_all(rules: Rules, source: str, wanted: AccessRule) -> bool:
    """Return whether `source` reaches all of the ports and the destination in `wanted`."""
    return not find_closed_ports(rules, source, wanted)


def allows_any(rules: Rules, source: str, wanted: AccessRule) -> bool:
    """Return whether `source` reaches at least one of the ports in `wanted`, at some address of its destination."""
    if not rules:
        return True

    open_ranges: list[tuple[int, int]] = []
    for rule in rules:
        if matches_name(rule.names, source) and _overlaps(rule, wanted):
            open_ranges += rule.ports or ALL_PORTS

    for wanted_first, wanted_last in wanted.ports or ALL_PORTS:
        if any(first <= wanted_last and wanted_first <= last for first, last in open_ranges):
            return True
    return False


def list_gains(old: Rules, new: Rules) -> Iterator[AccessRule]:
    """Yield what the `new` rules allow and the `old` ones didn't, as rules with only those names and ports."""
    for rule in new:
        if rule == NOBODY:
            continue

        names_by_gained_ports: dict[Ports, list[str]] = {}
        for name in rule.names:
            gained_ports = find_closed_ports(old, name, rule)
            if gained_ports:
                names_by_gained_ports.setdefault(gained_ports, []).append(name)

        for gained_ports, names in names_by_gained_ports.items():
            yield AccessRule("+".join(names), gained_ports, rule.destination)


def restrict_to_subnet(rules: Rules, subnet: Network) -> list[AccessRule]:
    """Return what a gateway with these rules lets into `subnet`, as rules whose destinations lie within it."""
    if not rules:
        rules = [AccessRule("*")]

    whole_subnet = AccessRule("", (), subnet)
    restricted_rules = []
    for rule in rules:
        if rule == NOBODY or not _overlaps(rule, whole_subnet):
            continue
        if rule.destination is not None and rule.destination.prefixlen > subnet.prefixlen:
            restricted_rules.append(rule)
        else:
            restricted_rules.append(rule._replace(destination=subnet))
    return restricted_rules


def describe_target(rule: AccessRule) -> str:
    """Return words such as `ports 80, 443 of 192.168.7.0/24`."""
    text = describe_ports(rule.ports or ALL_TRAFFIC)
    return text if rule.destination is None else f"{text} of {rule.destination}"


def _overlaps(rule: AccessRule, wanted: AccessRule) -> bool:
    """Return whether the two destinations have an address in common. A missing one means everywhere."""
    if rule.destination is None or wanted.destination is None:
        return True
    return rule.destination.version == wanted.destination.version and rule.destination.overlaps(wanted.destination)
