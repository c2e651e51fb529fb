"""The ways in which a node takes new settings."""

from __future__ import annotations

from enum import StrEnum

from wesher.common.config.guests import select_guest_nets
from wesher.common.policy.policy import Policy


class Method(StrEnum):
    SAVE = "save"  # only the file changes, because no value does or no service is running
    IN_PLACE = "in-place"  # the running helper takes the new rules and guests
    NARROW = "close"  # a restart that only takes access away, and is kept whatever the agent says
    TRIAL = "trial"  # a restart that is rolled back if it does harm

    @property
    def restarts(self) -> bool:
        return self in (Method.NARROW, Method.TRIAL)


def can_change_in_place(before: Policy, after: Policy) -> bool:
    """Return whether a helper that enforces one policy can go over to the other without a restart.

    It can replace the rules of its table, but can't add or remove that, or change its routes. Nor can it change the
    guard (launcher/firewall/guard.py), which depends on whether the node filters, and on the guests' networks.
    """
    if before.subnets != after.subnets or before.accepted != after.accepted:
        return False
    if before.is_filtering != after.is_filtering:
        return False
    accepted = [route.network for route in after.accepted]
    return select_guest_nets(accepted, before.guests) == select_guest_nets(accepted, after.guests)
