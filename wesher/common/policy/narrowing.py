"""The part of a change of settings that only takes access away.

Taking access away must always work, so this part gets special treatment at both ends. wesher-owner applies it even if
it has to leave the rest of a change undone, and a node keeps it whatever its agent says.

The functions raise ValueError if one of the settings that decide about access is invalid.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final

from privhelper.bounds import Network
from wesher.common.config.changes import SETTABLE
from wesher.common.config.settings import Settings
from wesher.common.policy.grants import contains
from wesher.common.policy.policy import Policy
from wesher.warden.options import intersect

ACCESS_SETTINGS: Final = ("allow", "guests", "routes", "accept-routes", "forward-from")


def check_access_settings(*all_settings: Settings) -> None:
    """Raise ValueError if one of the ACCESS_SETTINGS is invalid."""
    for settings in all_settings:
        for name in ACCESS_SETTINGS:
            settings.parse(name)


def only_narrows(old: Settings, new: Settings) -> bool:
    """Return whether going from the `old` settings to the `new` ones does nothing but take access away."""
    if any(change.option.name not in ACCESS_SETTINGS for change in old.diff(new)):
        return False
    check_access_settings(old, new)

    before = Policy.of(old)
    after = Policy.of(new)
    if after.turns_filtering_off(before) or after.list_gains(before):
        return False
    if not set(new.guests) <= set(old.guests):
        return False
    if not set(new.routes) <= set(old.routes) or not set(new.accept_routes) <= set(old.accept_routes):
        return False
    if not set(new.forward_from) <= set(intersect(new.forward_from, old.forward_from)):
        return False

    # If the node stops accepting any subnet but one of guests, its own packets for that subnet take another route.
    dropped_routes = set(old.accept_routes) - set(new.accept_routes)
    return all(route.network in before.guest_nets for route in dropped_routes)


def narrow(present: Settings, wanted: Settings) -> dict[str, str]:
    """Return the changes that take away whatever the `present` settings allow and the `wanted` ones don't.

    They grant nothing, and leave all other differences alone.
    """
    check_access_settings(present, wanted)
    before = Policy.of(present)
    after = Policy.of(wanted)

    # A route that overlaps a wanted one is being resized rather than removed. Keep it, because the remaining guests
    # still need it.
    routes = [route for route in present.routes if _overlaps(route.network, after.subnets)]

    # Keep a guests' network only if it is still wanted. Keep every other accepted subnet, because dropping one would
    # reroute this node's own packets.
    wanted_subnets = wanted.list_subnets("accept-routes")
    accepted = []
    for route in present.accept_routes:
        if route.network not in before.guest_nets or _overlaps(route.network, wanted_subnets):
            accepted.append(route)

    # A node refuses a guest that it has no route to, as when it starts or stops being that guest's hub.
    routed_nets = [route.network for route in routes] + [route.network for route in accepted]
    routed_guests = tuple(guest for guest in after.guests if any(guest.address in net for net in routed_nets))
    if len(routed_guests) < len(after.guests):
        after = replace(after, guests=routed_guests)
    common = before.intersect(after)

    changes = _keep_only(present, "guests", common.guests)
    changes |= _keep_only(present, "routes", routes)
    changes |= _keep_only(present, "accept-routes", accepted)

    if common.is_filtering:
        # A node refuses a rule for a subnet that it doesn't advertise.
        subnets = [route.network for route in routes]
        usable_grants = [grant for grant in common.grants if _is_within(grant.target.destination, subnets)]
        starts_filtering = not before.is_filtering
        if starts_filtering or len(usable_grants) < len(common.grants) or before.list_gains(since=common):
            changes[SETTABLE["allow"].env_var] = Policy.granting(usable_grants).format_rules()

    entering = intersect(present.forward_from, wanted.forward_from)
    if set(entering) != set(present.forward_from):
        changes[SETTABLE["forward-from"].env_var] = ",".join(map(str, entering))
    return changes


def leaves_open(narrowed: Settings, wanted: Settings) -> bool:
    """Return whether settings that `narrow` has produced still allow more than the `wanted` ones.

    That happens in two cases that `narrow` leaves alone: an advertised subnet is larger than the wanted one, or the
    guests' network is accepted from other gateways than the wanted ones.
    """
    check_access_settings(narrowed, wanted)
    policy = Policy.of(narrowed)
    if not all(_is_within(subnet, wanted.list_subnets("routes")) for subnet in policy.subnets):
        return True

    wanted_gateways = {route.gateways for route in wanted.accept_routes}
    return any(
        route.network in policy.guest_nets and route.gateways not in wanted_gateways for route in policy.accepted
    )


def _keep_only(settings: Settings, name: str, kept_items: Sequence[object]) -> dict[str, str]:
    """Return the change, if any, that leaves only the `kept_items` in the list `name`, spelled as they are now."""
    items = settings.parse(name) or ()
    if len(kept_items) == len(items):
        return {}

    texts = settings.get_explicit(name).split(",")
    remaining = set(kept_items)
    kept_texts = [text.strip() for text, item in zip(texts, items, strict=True) if item in remaining]
    return {SETTABLE[name].env_var: ",".join(kept_texts)}


def _is_within(destination: Network | None, subnets: Iterable[Network]) -> bool:
    """Return whether `destination` is the node itself, or lies within one of the `subnets`."""
    return destination is None or any(contains(subnet, destination) for subnet in subnets)


def _overlaps(network: Network, subnets: Iterable[Network]) -> bool:
    return any(network.overlaps(subnet) for subnet in subnets)
