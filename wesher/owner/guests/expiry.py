"""Whether a serving node can be relied on to end its guests' access on time."""

from __future__ import annotations

from typing import Final

from wesher.common.mesh_file.inventory import Inventory
from wesher.common.rpc.protocol import Facts
from wesher.common.wording.text import abbreviate_list, format_duration

MAX_CLOCK_SKEW_S: Final = 300
"""The measurement includes the time that the request takes to get there, which can be long on a busy host."""


def find_expiry_problem(inventory: Inventory, node: Facts) -> str:
    """Return why the file's guests wouldn't expire on time on this node, with the fix, or "" if they would."""
    guests = inventory.list_guests_of(node.name.raw)
    expiring = abbreviate_list([name for name, entry in guests.items() if entry.expires_at is not None])
    if not expiring:
        return ""

    if not node.can_expire_guests:
        return (
            f"{node.name} cannot make {expiring} expire, which takes nftables 0.9.3 and Linux 5.4; "
            "upgrade those, or delete the expires line, and revoke the guest when its time is up"
        )
    if node.clock_skew_s > MAX_CLOCK_SKEW_S:
        return (
            f"the clocks of {node.name} and this computer differ by {format_duration(node.clock_skew_s)}, so "
            f"{expiring} may expire at the wrong time; set the one that is wrong"
        )
    return ""
