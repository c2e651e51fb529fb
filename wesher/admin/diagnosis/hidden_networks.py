"""What `status --check` and `why` say about a local network that an accepted subnet hides."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import suppress
from ipaddress import ip_network
from typing import NamedTuple

from wesher.admin.control.answers import NodeStatus
from wesher.common.wording.advice import adapt_commands
from wesher.common.wording.faults import Diagnosis
from wesher.common.wording.text import Name
from wesher.launcher.routing.local_use import list_accepted_subnets
from wesher.launcher.routing.overlaps import SubnetSettings, find_overlaps, find_users_route


class Overlaps(NamedTuple):
    """The overlaps with accepted subnets. The `causes` may be why a subnet doesn't work: a network that lets nothing
    out until you have opened its login page looks just like a gateway that is down."""

    causes: list[Diagnosis]
    others: list[Diagnosis]


def review_overlaps(status: NodeStatus, blamed: Collection[Name]) -> Overlaps:
    """Return the overlaps of this node, given the nodes that are `blamed` for a problem. Raises OSError."""
    failing = set()
    for accepted in status.subnets:
        if accepted.gateway is None or accepted.gateway in blamed:
            failing.add(accepted.subnet)

    overlaps = Overlaps([], [])
    for overlap in find_overlaps(SubnetSettings.of_helper(str(status.node.interface))):
        if overlap.values["address"] in failing:
            overlaps.causes.append(overlap)
        else:
            overlaps.others.append(overlap)
    return overlaps


def describe_blocked_overlaps() -> Iterator[str]:
    """Yield a line for each local network that stays hidden although the daemon isn't running."""
    with suppress(OSError):
        for overlap in find_overlaps(SubnetSettings(list_accepted_subnets())):
            wanted = overlap.values["local_address"]
            addresses = ip_network(str(wanted))
            if not find_users_route(addresses[addresses.num_addresses // 2]):  # or else the host is inside the subnet
                yield adapt_commands(
                    f"{overlap.values['address']} overlaps this host's own network {overlap.values['other_address']}, "
                    f"and stays blocked; to reach the local network for a while, run `sudo wesher use-local {wanted}`"
                )
