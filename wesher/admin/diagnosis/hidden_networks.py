"""What `status --check` and `why` say about a local network that an accepted subnet hides."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from wesher.admin.control.answers import NodeStatus
from wesher.common.wording.text import Name
from wesher.launcher.wireguard.overlaps import SubnetSettings, find_overlaps


class Overlaps(NamedTuple):
    """The texts of the overlaps. The `causes` may be why a subnet doesn't work: a network that lets nothing out until
    you have opened its login page looks just like a gateway that is down."""

    causes: list[str]
    others: list[str]


def review_overlaps(status: NodeStatus, blamed: Collection[Name]) -> Overlaps:
    """Return the overlaps of this node, given the nodes that are `blamed` for a problem. Raises OSError."""
    failing = set()
    for accepted in status.subnets:
        if accepted.gateway is None or accepted.gateway in blamed:
            failing.add(accepted.subnet)

    overlaps = Overlaps([], [])
    for overlap in find_overlaps(SubnetSettings.of_helper(str(status.node.interface))):
        if overlap.values["address"] in failing:
            overlaps.causes.append(str(overlap))
        else:
            overlaps.others.append(str(overlap))
    return overlaps
