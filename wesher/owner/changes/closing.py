"""The fallback of a plan: the part of a node's change that only takes access away (common/policy/narrowing.py)."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from privhelper.bounds import Address
from wesher.common.config.changes import list_changes
from wesher.common.config.guests import select_guest_nets
from wesher.common.config.options import describe_value
from wesher.common.config.settings import Settings
from wesher.common.policy.narrowing import leaves_open, narrow
from wesher.common.policy.policy import Policy
from wesher.common.rpc.protocol import Facts
from wesher.owner.changes.lockout import Lockout, LockoutGuard
from wesher.owner.changes.nodes import NodeChange
from wesher.owner.fleet.gateways import list_implied_on


class Closure(NamedTuple):
    """How one node takes access away.

    stays_open   whether it still allows more than it should afterwards
    lockout      a login of ours that the `change` would cut off, which forbids it
    """

    change: NodeChange
    stays_open: bool
    lockout: Lockout | None


def plan_closure(node: Facts, wanted: Settings, guard: LockoutGuard) -> Closure:
    """Return the part of a node's change to the `wanted` settings that takes access away, and grants nothing.

    Raises ValueError if one of the node's settings about access can't be read.
    """
    present = node.saved_settings
    if present.is_invalid("allow"):  # the node then still runs with its earlier rules
        present = present.with_values({"allow": node.settings_in_force.get_explicit("allow")})

    # If one of our logins comes from a guest that `wanted` drops, keep that guest, or we would lock ourselves out.
    # The node then `stays_open`, because it still allows more than is wanted.
    enforceable = guard.keep_guests(node, wanted)

    closing_values = narrow(present, enforceable)
    narrowed = present | closing_values  # the node's settings afterwards
    return Closure(
        change=NodeChange.of(present, list_changes(present, closing_values)).on(node, guard.fleet.inventory),
        stays_open=(
            leaves_open(narrowed, wanted)
            or enforceable != wanted
            or bool(list_implied_on(node, Policy.of(narrowed), guard.fleet.inventory))
        ),
        lockout=guard.find_lockout(node, new=narrowed, served=node.guests) if closing_values else None,
    )


def leave_out_guests(settings: Settings, names: Collection[str], addresses: Collection[Address]) -> Settings:
    """Return a node's settings without the guests that have these names or addresses.

    A node accepts a route to each network that has guests. If a network loses its last guest, that route goes too.
    """
    remaining = tuple(guest for guest in settings.guests if guest.name not in names and guest.address not in addresses)

    accepted = []
    for route in settings.accept_routes:
        had_guests = select_guest_nets([route.network], settings.guests)
        still_has_guests = select_guest_nets([route.network], remaining)
        if still_has_guests or not had_guests:
            accepted.append(route)
    return settings.with_values({"guests": describe_value(remaining), "accept-routes": describe_value(tuple(accepted))})
