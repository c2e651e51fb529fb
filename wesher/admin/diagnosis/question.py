"""Work out what the words after `wesher why` name (a node, a guest, a host or a pair), and examine that path."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from ipaddress import IPv4Address, ip_address
from typing import Final, NamedTuple

from privhelper.bounds import Network
from wesher.admin.control.answers import NodeStatus
from wesher.admin.control.daemon import Daemon, drop_root
from wesher.admin.diagnosis.examiner import TunnelExaminer, find_hosts_name
from wesher.admin.diagnosis.guests import examine_guest
from wesher.admin.diagnosis.hidden_networks import review_overlaps
from wesher.admin.diagnosis.host.ingress_rules import read_configured_ingress
from wesher.admin.diagnosis.outsiders import find_barriers
from wesher.admin.diagnosis.split_domains import examine_split_name, inspect_split_dns
from wesher.admin.diagnosis.steps import find_cause
from wesher.admin.diagnosis.targets import examine_pair, examine_target, split_port, try_direct_path
from wesher.admin.guests.listing import read_guest_list
from wesher.common.config.guests import GuestAddress, select_guest_nets
from wesher.common.dns.files import find_own_line
from wesher.common.findings import Finding
from wesher.common.firewalls.ingress import Ingress
from wesher.common.host.addresses import find_source_address
from wesher.common.host.reader import delegate
from wesher.common.host.root_calls import FOR_DEVICES, RootCall
from wesher.common.output.messages import CommandError
from wesher.common.output.screen import progress
from wesher.common.wording.faults import Fault
from wesher.common.wording.text import Name
from wesher.warden.rules import covers

_UNKNOWN_DEVICE: Final = (Fault.NO_SUCH_MACHINE, Fault.NO_NODE_THERE, Fault.STRANGER)


class Examination(NamedTuple):
    """The two ends of a path, and the result of each step between them, by the step's name. `notes` follow the fix."""

    near: Name
    far: Name
    steps: dict[str, Finding]
    notes: Sequence[str] = ()


def examine_path(daemon: Daemon, node: str, other: str | None) -> Examination:
    """Test the path between `node` and `other` or, without `other`, between this node and `node`, which may be a guest.

    This drops root. Raises CommandError if there is an `other`, and either of the two is a guest or has a port.
    """
    split_dns = inspect_split_dns(daemon, node)
    read_ingress = delegate(RootCall.READ_INGRESS, _read_ingress, daemon)
    drop_root(daemon, RootCall.READ_INGRESS, RootCall.LIST_GUESTS, *FOR_DEVICES)

    status = daemon.get(NodeStatus)
    is_port = other and other.isdecimal() and Name(other) != status.node.name and not _is_peer(Name(other), status)
    if is_port:  # NODE PORT, as for nc or telnet
        is_ipv6 = node.count(":") > 1
        node = f"[{node}]:{other}" if is_ipv6 else f"{node}:{other}"
        other = None

    with progress("testing each step"):
        guests = [*_list_own_guests(status), *daemon.settings.recall_all().guests]
        guest = _find_guest(status, guests, node)
        if other is not None:
            guest = guest or _find_guest(status, guests, other)
            if guest is not None:
                raise CommandError(
                    f"{guest.name} is a guest; on the node that it should reach, run: "
                    f"sudo wesher why {shlex.quote(guest.name)}"
                )
            if any(word.count(":") == 1 and not _is_peer(Name(word), status) for word in (node, other)):
                raise CommandError(
                    "a port can only be tested from this node; run `sudo wesher why NODE:PORT` on the other"
                )
            near = Name(node)
            far = Name(other)
            steps = examine_pair(TunnelExaminer(daemon, status), near, far)
        elif guest is not None:
            near = Name(guest.name)
            far = status.node.name
            _, port = split_port(node)
            steps = examine_guest(daemon, status, guest, port, read_ingress())
        else:
            near = status.node.name
            far = Name(node)
            steps = examine_split_name(split_dns, daemon, status, node)
            if find_cause(steps) is None:
                far, path_steps = examine_target(daemon, try_direct_path(daemon, status, Name(node)), node)
                steps |= path_steps

    notes = []
    if guest is not None:
        for address in {same.address for same in guests if same.name == guest.name} - {guest.address}:
            notes.append(f"{guest.name} has another hub; to test that tunnel, name its address there, {address}")

    cause = find_cause(steps)
    if cause is not None and other is None and guest is None:
        notes += _describe_held_name(daemon, status, far)
    if other is None and guest is None and not _is_peer(far, status):
        notes += [f"Note: {barrier}" for barrier in find_barriers(daemon, status, node)]
    if cause is not None and other is None and _is_peer(far, status):
        notes += [f"Note: {overlap}" for overlap in review_overlaps(status, blamed=[far]).causes]
    if cause is not None and cause.fault in _UNKNOWN_DEVICE and status.node.approved:
        notes.append("If it is a guest, this node neither serves nor admits it; run: wesher-owner why NAME NODE:PORT")
    return Examination(near, far, steps, notes)


def _read_ingress(daemon: Daemon) -> Ingress:
    return read_configured_ingress(daemon.settings.recall_all())


def _is_peer(name: Name, status: NodeStatus) -> bool:
    return any(peer.name == name for peer in status.peers)


def _list_own_guests(status: NodeStatus) -> list[GuestAddress]:
    """Return this node's guests in a network that it advertises."""
    guests = []
    for entry in read_guest_list().guests or ():
        address = ip_address(entry.address)
        if isinstance(address, IPv4Address) and any(address in route.subnet for route in status.routes):
            guests.append(GuestAddress(entry.name, address))
    return guests


def _find_guest(status: NodeStatus, guests: list[GuestAddress], target: str) -> GuestAddress | None:
    """Return the one of `guests` that `target`, which is HOST[:PORT], refers to by name or address. Return None if
    there is no such guest, or if HOST is a peer.

    Raises CommandError if HOST is not among `guests`, but is a guest of this node or an address in a guests' network.
    """
    host = target.partition(":")[0]
    if _is_peer(Name(host), status):
        return None
    matching = [guest for guest in guests if host.lower() in (guest.name, str(guest.address))]
    if matching:  # of a guest's two addresses, prefer one whose hub is there
        lost_nets = [accepted.subnet for accepted in status.subnets if accepted.gateway is None]
        return min(matching, key=lambda guest: covers(lost_nets, guest.address))

    if any(host in (entry.name, entry.address) for entry in read_guest_list().guests or ()):
        raise CommandError(f"{Name(host)} is a guest, not a node; for its last handshake, run: sudo wesher guest list")

    guest_net = _find_guest_net(host, status, guests)
    if guest_net is not None:
        raise CommandError(f"{guest_net} is for guests, and this node admits none at {host}; see: wesher-owner access")
    return None


def _find_guest_net(host: str, status: NodeStatus, guests: list[GuestAddress]) -> Network | None:
    """Return the accepted subnet that contains both `host` and one of the `guests`, or None if there is none."""
    try:
        address = ip_address(host)
    except ValueError:  # `host` is a name
        return None

    accepted_subnets = [accepted.subnet for accepted in status.subnets]
    for net in select_guest_nets(accepted_subnets, guests):
        if address in net:
            return net
    return None


def _describe_held_name(daemon: Daemon, status: NodeStatus, node: Name) -> list[str]:
    """Return a line that says how to log in to `node` from outside the mesh, if the hosts file points its name into
    the mesh. Otherwise return no line."""
    hosts_name = find_hosts_name(daemon, node)
    address = find_own_line(hosts_name.raw, daemon.interface)
    if address is None:
        return []

    advice = f"The name {hosts_name} points into the mesh, so to log in from outside it, use the host's own address"
    is_held = find_source_address(address) != status.node.overlay_addr
    if is_held:  # the name is kept for a node that has no tunnel
        return [f"{advice}, or run: sudo wesher release-name {node.argument}"]
    return [f"{advice}."]
