"""The part of a change of settings that only takes access away.

Taking access away must always work, so this part gets special treatment at both ends. wesher-owner applies it even if
it has to leave the rest of a change undone, and a node keeps it whatever its agent says. Settings are mappings from
environment variables to their values, in which an empty value means the default.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from privhelper.addressing import Network
from privhelper.options import AccessRule, intersect
from privhelper.rules import matches_name
from wesher.common.access.policy import allows_all, list_gains
from wesher.common.access.rules import Rules, intersect_ports
from wesher.common.config.changes import SETTABLE
from wesher.common.config.guests import GuestAddress, leave_out_guests, select_guest_nets
from wesher.common.config.options import NO_RULES, NOBODY, describe_value

_ACCESS_SETTINGS: Final = ("allow", "guests", "routes", "accept-routes", "forward-from")


def only_closes(old: Mapping[str, str], new: Mapping[str, str]) -> bool:
    """Return whether going from the `old` settings to the `new` ones does nothing but take access away.

    Raises ValueError if a setting is invalid.
    """
    for name, option in SETTABLE.items():
        is_changed = old.get(option.env_var, "") != new.get(option.env_var, "")
        if is_changed and name not in _ACCESS_SETTINGS:
            return False

    old_rules = _read(old, "allow")
    new_rules = _read(new, "allow")
    if old_rules and not new_rules:  # a node without rules doesn't filter
        return False
    if old_rules and _allows_more(new_rules, than=old_rules):
        return False

    for name in ("guests", "routes", "accept-routes"):
        added_items = set(_read(new, name)) - set(_read(old, name))
        if added_items:
            return False
    entering = _read(new, "forward-from")
    if not set(entering) <= set(intersect(entering, _read(old, "forward-from"))):
        return False

    return _drops_only_guest_nets(old, new)


def _drops_only_guest_nets(old: Mapping[str, str], new: Mapping[str, str]) -> bool:
    """Return whether every subnet that the `new` settings stop accepting contains guests.

    Dropping any other subnet does more than take access away: this node's own packets for that subnet would then take
    another route.
    """
    dropped = [route.network for route in _read(old, "accept-routes") if route not in _read(new, "accept-routes")]
    dropped_guest_nets = select_guest_nets(dropped, _read(old, "guests"))
    return all(network in dropped_guest_nets for network in dropped)


def narrow(present: Mapping[str, str], wanted: Mapping[str, str]) -> dict[str, str]:
    """Return the changes that take away whatever the `present` settings allow and the `wanted` ones don't.

    They grant nothing, and leave all other differences alone. Raises ValueError if a setting is invalid.
    """
    wanted_guests = set(_read(wanted, "guests"))
    guests = [guest for guest in _read(present, "guests") if guest in wanted_guests]

    # A route that overlaps a wanted one is being resized rather than removed. Keep it, because the remaining guests
    # still need it.
    routes = [route for route in _read(present, "routes") if _overlaps(route.network, _read(wanted, "routes"))]

    # Keep a guests' network only if it is still wanted. Keep every other accepted subnet, because dropping one would
    # reroute this node's own packets.
    accepted = []
    for route in _read(present, "accept-routes"):
        is_guest_net = _has_guests(route.network, present)
        if not is_guest_net or _overlaps(route.network, _read(wanted, "accept-routes")):
            accepted.append(route)

    changes = _make_removal(present, "guests", guests)
    changes |= _make_removal(present, "routes", routes)
    changes |= _make_removal(present, "accept-routes", accepted)
    wanted_rules = _read(wanted, "allow") or _read(present, "allow")
    dropped_guests = [guest for guest in _read(present, "guests") if guest not in wanted_guests]
    changes |= _narrow_rules(_read(present, "allow"), _strike_guests(wanted_rules, dropped_guests), routes)

    entering = intersect(_read(present, "forward-from"), _read(wanted, "forward-from"))
    if set(entering) != set(_read(present, "forward-from")):
        changes[SETTABLE["forward-from"].env_var] = ",".join(map(str, entering))
    return changes


def _strike_guests(rules: Rules, guests: Sequence[GuestAddress]) -> Rules:
    """Return the rules without these guests' names. Once a name is no guest's, it would admit a node of that name."""
    if not rules:
        return rules
    return [rule for rule in leave_out_guests(rules, guests) if rule.pattern] or [NOBODY]


def _narrow_rules(present_rules: Rules, wanted_rules: Rules, routes: Sequence[Any]) -> dict[str, str]:
    """Return the change to `allow`, if any, that leaves only what both sets of rules allow.

    Rules for a subnet outside the remaining `routes` are dropped too, because a node refuses a rule for a subnet that
    it doesn't advertise.
    """
    common_rules = intersect_rules(present_rules, wanted_rules)
    if not common_rules:  # neither of them filters
        return {}

    usable_rules = [rule for rule in common_rules if rule.destination is None or _is_routed(rule.destination, routes)]
    starts_filtering = not present_rules  # a node without rules admits everyone
    loses_subnet = len(usable_rules) < len(common_rules)
    takes_access_away = starts_filtering or loses_subnet or _allows_more(present_rules, than=common_rules)
    if not takes_access_away:
        return {}

    # If no rule remains, write "none", which admits nobody. An empty value would turn filtering off.
    new_value = describe_value(tuple(usable_rules)) or NO_RULES
    return {SETTABLE["allow"].env_var: new_value}


def _allows_more(rules: Rules, *, than: Rules) -> bool:
    """Return whether the `rules` allow something that the other rules don't. Neither set may be empty."""
    return any(list_gains(old=than, new=rules))


def leaves_open(narrowed: Mapping[str, str], wanted: Mapping[str, str]) -> bool:
    """Return whether settings that `narrow` has produced still allow more than the `wanted` ones.

    That happens in two cases that `narrow` leaves alone: an advertised subnet is larger than the wanted one, or the
    guests' network is accepted from other gateways than the wanted ones. Raises ValueError if a setting is invalid.
    """
    for route in _read(narrowed, "routes"):
        if not _is_routed(route.network, _read(wanted, "routes")):
            return True

    wanted_gateways = {tuple(route.gateways) for route in _read(wanted, "accept-routes")}
    for route in _read(narrowed, "accept-routes"):
        if _has_guests(route.network, narrowed) and tuple(route.gateways) not in wanted_gateways:
            return True
    return False


def intersect_rules(first: Rules, second: Rules) -> Rules:
    """Return rules that allow exactly what both do. Those of the `second` keep their form as far as possible."""
    if not first:
        return second
    if not second:
        return first

    common_rules: list[AccessRule] = []
    for rule in second:
        if rule != NOBODY:
            common_rules += _restrict_rule(rule, first)
    if not common_rules:
        return [NOBODY]
    return list(dict.fromkeys(common_rules))


def _restrict_rule(rule: AccessRule, limits: Rules) -> Iterator[AccessRule]:
    """Yield the parts of `rule` that the `limits` allow too. Names that lose nothing stay together in one rule."""
    covered_names = [name for name in rule.names if allows_all(limits, name, rule)]
    if covered_names:
        yield rule._replace(pattern="+".join(covered_names))

    other_names = [name for name in rule.names if name not in covered_names]
    if not other_names:
        return
    remainder = rule._replace(pattern="+".join(other_names))
    for limit in limits:
        if limit != NOBODY:
            yield from _intersect_pair(remainder, limit)


def _intersect_pair(first: AccessRule, second: AccessRule) -> Iterator[AccessRule]:
    """Yield the rule for what both rules allow, if there is anything."""
    # If two name patterns overlap, one contains the other. So keep each pattern that the other rule covers.
    names = [name for name in first.names if matches_name(second.names, name)]
    names += [name for name in second.names if matches_name(first.names, name) and name not in names]
    if not names:
        return

    if first.ports and second.ports:
        ports = intersect_ports(first.ports, second.ports)
        if not ports:
            return
    else:
        ports = first.ports or second.ports  # a rule without ports allows them all

    destination: Network | None
    if first.destination and second.destination:
        if not first.destination.overlaps(second.destination):
            return
        # Here too, one contains the other. Keep the smaller network, which has the longer prefix.
        destination = max(first.destination, second.destination, key=lambda network: network.prefixlen)
    else:
        destination = first.destination or second.destination  # a rule without a destination allows them all
    yield AccessRule("+".join(names), ports, destination)


def _make_removal(settings: Mapping[str, str], name: str, kept_items: Sequence[Any]) -> dict[str, str]:
    """Return the change, if any, that leaves only the `kept_items` in the setting `name`, spelled as they are now."""
    items = _read(settings, name)
    if len(kept_items) == len(items):
        return {}

    variable = SETTABLE[name].env_var
    texts = settings[variable].split(",")
    remaining = set(kept_items)
    kept_texts = [text.strip() for text, item in zip(texts, items, strict=True) if item in remaining]
    return {variable: ",".join(kept_texts)}


def _has_guests(network: Network, settings: Mapping[str, str]) -> bool:
    return bool(select_guest_nets([network], _read(settings, "guests")))


def _is_routed(subnet: Network, routes: Sequence[Any]) -> bool:
    """Return whether the whole `subnet` lies within one of the `routes`."""
    return any(subnet[0] in route.network and subnet[-1] in route.network for route in routes)


def _overlaps(network: Network, routes: Sequence[Any]) -> bool:
    return any(network.overlaps(route.network) for route in routes)


def _read(settings: Mapping[str, str], name: str) -> Sequence[Any]:
    """Return the items of the setting `name`, which is a list. Raises ValueError if it is invalid."""
    option = SETTABLE[name]
    text = settings.get(option.env_var, "")
    items: Sequence[Any] = option.parse(text) if text else ()
    return items
