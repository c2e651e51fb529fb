"""The part of a change of settings that only takes access away.

Closing must always work, so this part gets special treatment at both ends. wesher-owner applies it even if it has to
leave the rest of a change undone, and a node keeps it whatever its agent says. Settings are mappings by variable, in
which an empty value means the default.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from privhelper.addressing import Network
from privhelper.options import AccessRule
from privhelper.rules import matches_name
from wesher.common.access.policy import allows_all, list_gains
from wesher.common.access.rules import Rules, intersect_ports
from wesher.common.config.changes import SETTABLE
from wesher.common.config.guests import select_guest_nets
from wesher.common.config.options import NO_RULES, NOBODY, describe_value

_ACCESS_SETTINGS: Final = ("allow", "guests", "routes", "accept-routes")


def only_closes(old: Mapping[str, str], new: Mapping[str, str]) -> bool:
    """Return whether going from the `old` settings to the `new` ones does nothing but take access away.

    Dropping an accepted subnet doesn't count, unless it is the guests' network, because this node's own packets for it
    would then take another route. Raises ValueError if a setting is invalid.
    """
    for name, option in SETTABLE.items():
        if name not in _ACCESS_SETTINGS and old.get(option.env_var, "") != new.get(option.env_var, ""):
            return False

    old_rules = _read(old, "allow")
    new_rules = _read(new, "allow")
    if old_rules and (not new_rules or any(list_gains(old_rules, new_rules))):
        return False

    for name in ("guests", "routes", "accept-routes"):
        if not set(_read(new, name)) <= set(_read(old, name)):
            return False

    dropped = [route.network for route in _read(old, "accept-routes") if route not in _read(new, "accept-routes")]
    return select_guest_nets(dropped, _read(old, "guests")) == dropped


def narrow(present: Mapping[str, str], wanted: Mapping[str, str]) -> dict[str, str]:
    """Return the changes that take away whatever the `present` settings allow and the `wanted` ones don't.

    They grant nothing, and leave all other differences alone. Raises ValueError if a setting is invalid.
    """
    wanted_guests = set(_read(wanted, "guests"))
    guests = [guest for guest in _read(present, "guests") if guest in wanted_guests]

    # A network that merely changes its size stays, or it would take the remaining guests with it.
    routes = [route for route in _read(present, "routes") if _overlaps(route.network, _read(wanted, "routes"))]
    accepted = []
    for route in _read(present, "accept-routes"):
        has_guests = select_guest_nets([route.network], _read(present, "guests"))
        if not has_guests or _overlaps(route.network, _read(wanted, "accept-routes")):
            accepted.append(route)

    changes = _keep(present, "guests", guests) | _keep(present, "routes", routes)
    changes |= _keep(present, "accept-routes", accepted)

    present_rules = _read(present, "allow")
    rules = intersect_rules(present_rules, _read(wanted, "allow"))
    usable = [rule for rule in rules if _is_routed(rule, routes)]
    if rules and (not present_rules or len(usable) < len(rules) or any(list_gains(rules, present_rules))):
        changes[SETTABLE["allow"].env_var] = describe_value(tuple(usable)) or NO_RULES
    return changes


def leaves_open(narrowed: Mapping[str, str], wanted: Mapping[str, str]) -> bool:
    """Return whether settings that `narrow` has produced still allow more than the `wanted` ones, because a subnet
    should shrink, or the guests' network should come from another node. Raises ValueError if a setting is invalid."""
    for route in _read(narrowed, "routes"):
        if not _is_routed(AccessRule("", (), route.network), _read(wanted, "routes")):
            return True
    gateways = {tuple(route.gateways) for route in _read(wanted, "accept-routes")}
    for route in _read(narrowed, "accept-routes"):
        if select_guest_nets([route.network], _read(narrowed, "guests")) and tuple(route.gateways) not in gateways:
            return True
    return False


def intersect_rules(first: Rules, second: Rules) -> Rules:
    """Return rules that allow exactly what both do. Those of the `second` keep their form as far as possible."""
    if not first or not second:
        return first or second

    rules = []
    for rule in second:
        if rule == NOBODY:
            continue
        covered = [name for name in rule.names if allows_all(first, name, rule)]
        if covered:
            rules.append(rule._replace(pattern="+".join(covered)))
        others = [name for name in rule.names if name not in covered]
        for other_rule in first:
            if others and other_rule != NOBODY:
                rules += _intersect_pair(rule._replace(pattern="+".join(others)), other_rule)
    return [*dict.fromkeys(rules)] or [NOBODY]


def _intersect_pair(first: AccessRule, second: AccessRule) -> Iterator[AccessRule]:
    """Yield the rule for what both allow, if there is anything. Patterns and networks either nest or are disjoint."""
    names = [name for name in first.names if matches_name(second.names, name)]
    names += [name for name in second.names if matches_name(first.names, name) and name not in names]
    if not names:
        return

    ports = first.ports or second.ports
    if first.ports and second.ports:
        ports = intersect_ports(first.ports, second.ports)
        if not ports:
            return

    destination = first.destination or second.destination
    if first.destination and second.destination:
        if not first.destination.overlaps(second.destination):
            return
        destination = max(first.destination, second.destination, key=lambda network: network.prefixlen)
    yield AccessRule("+".join(names), ports, destination)


def _keep(settings: Mapping[str, str], name: str, kept: Sequence[Any]) -> dict[str, str]:
    """Return the change, if any, that leaves only these items in a list, spelled as they are."""
    items = _read(settings, name)
    if len(kept) == len(items):
        return {}
    variable = SETTABLE[name].env_var
    remaining = set(kept)
    texts = [text.strip() for text, item in zip(settings[variable].split(","), items, strict=True) if item in remaining]
    return {variable: ",".join(texts)}


def _is_routed(rule: AccessRule, routes: Sequence[Any]) -> bool:
    """A node refuses a rule for a subnet that it doesn't advertise."""
    subnet = rule.destination
    return subnet is None or any(subnet[0] in route.network and subnet[-1] in route.network for route in routes)


def _overlaps(network: Network, routes: Sequence[Any]) -> bool:
    return any(network.overlaps(route.network) for route in routes)


def _read(settings: Mapping[str, str], name: str) -> Sequence[Any]:
    """Return the items of a list. Raises ValueError."""
    option = SETTABLE[name]
    text = settings.get(option.env_var, "")
    items: Sequence[Any] = option.parse(text) if text else ()
    return items
