"""What `wesher why` adds for a host on one of this host's own networks.

The guard (launcher/firewall/guard.py) keeps such a host and the mesh apart on purpose. That is no fault, so no step is
broken for it, but the user may well be asking because of it.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from ipaddress import ip_address

from wesher.admin.control.answers import NodeStatus
from wesher.admin.control.daemon import Daemon
from wesher.admin.diagnosis.examiner import resolve
from wesher.admin.diagnosis.targets import split_port
from wesher.common.host.addresses import find_guest_interfaces, is_of_this_host
from wesher.common.wording.faults import Diagnosis, Fault
from wesher.gateway.kernel_routes import find_route
from wesher.launcher.firewall.trusted_links import TRUSTED_GROUP, is_trusted
from wesher.launcher.routing.local_use import list_parts_in_use
from wesher.warden.rules import covers


def find_barriers(daemon: Daemon, status: NodeStatus, target: str) -> Iterator[Diagnosis]:
    """Yield what the guard drops between the mesh and `target`, which is HOST[:PORT], each with the setting that admits
    it. There is nothing for a public address, whose neighbours are usually strangers."""
    host, _ = split_port(target)
    resolved = resolve(host)
    if resolved is None:
        return
    address = ip_address(resolved)
    if address.is_global or address.version != status.node.overlay_addr.version or is_of_this_host(address):
        return

    if covers(list_parts_in_use(), address):  # root has only borrowed it from a stranger's network
        return

    route = find_route(address)
    if route is None or route.out_interface.name == daemon.interface:
        return
    link = route.out_interface.name
    if is_trusted(link) or find_guest_interfaces().get(link):  # these count as the host
        return

    if not covers(daemon.settings.recall_all().forward_from, address):
        yield Fault.OUTSIDERS_DROPPED(link=shlex.quote(link), network=route.destination, group=TRUSTED_GROUP)
    if not covers([advertised.subnet for advertised in status.routes], address):
        yield Fault.NOT_A_GATEWAY(network=route.destination)
