"""`wesher why` for a guest of the mesh file.

Nothing can connect to a guest, so the steps follow its path to this node:

    guest     this node knows its name and address
    ...       those for the guests' network, as for any subnet (targets.py)
    device    its access has not expired, and its packets reach the node that serves it, which alone can tell
    rules     what this node's access rules open to it
    firewall  only if another firewall on this host is known to drop its connections
"""

from __future__ import annotations

import shlex

from wesher.admin.control.answers import NodeStatus
from wesher.admin.control.command_answers import MemberList
from wesher.admin.control.daemon import Daemon
from wesher.admin.diagnosis.device import examine_device
from wesher.admin.diagnosis.examiner import TunnelExaminer
from wesher.admin.diagnosis.targets import examine_subnet_route
from wesher.common.config.guests import GuestAddress
from wesher.common.findings import Finding, broken, ok, unknown
from wesher.common.firewalls.ingress import Ingress
from wesher.common.policy.grants import FromGuest, Target
from wesher.common.policy.policy import Policy
from wesher.common.wording.faults import Diagnosis, Fault
from wesher.common.wording.text import Name


def examine_guest(
    daemon: Daemon, status: NodeStatus, guest: GuestAddress, port: int, ingress: Ingress
) -> dict[str, Finding]:
    """Return the steps from a guest to this node. `port` is one of this node's, or 0. Raises CommandError if a test
    cannot run."""
    steps = {"guest": ok(f"{guest.name} is a guest with the address {guest.address}")}
    members = daemon.get(MemberList).members
    steps |= examine_subnet_route(TunnelExaminer(daemon, status), status, members, guest.address)

    device_step = _examine_guest_device(status, guest)
    if device_step is not None:
        steps["device"] = device_step

    policy = Policy.of(daemon.settings.recall_all())
    steps["rules"] = _examine_rules(policy, status.node.name, guest, port)

    firewall_fault = _find_firewall_fault(ingress, policy, guest, port)
    if firewall_fault is not None:
        steps["firewall"] = broken(firewall_fault)
    return steps


def _find_firewall_fault(ingress: Ingress, policy: Policy, guest: GuestAddress, port: int) -> Diagnosis | None:
    """Return the fault of the last of this host's other firewalls that closes `port` to the guest, or None. If `port`
    is 0, any closed port counts."""
    last_fault = None
    faults = ingress.find_closed_to_guests(policy)  # one for each firewall in `against_guests`
    for firewall, fault in zip(ingress.against_guests, faults, strict=True):
        is_about_port = not port or any(first <= port <= last for first, last in firewall.tcp)
        is_about_guest = firewall.source is not None and guest.address in firewall.source
        if is_about_port and is_about_guest:
            last_fault = fault
    return last_fault


def _examine_guest_device(status: NodeStatus, guest: GuestAddress) -> Finding | None:
    """Return the step "device" if this node serves the guest, or else a step that names the node to ask. Return None if
    no such node is known."""
    if any(guest.address in route.subnet for route in status.routes):
        return examine_device(status, Name(guest.name))

    gateways = (accepted.gateway for accepted in status.subnets if guest.address in accepted.subnet)
    gateway = next(gateways, None)
    if gateway is None:
        return None
    return unknown(
        f"only {gateway} sees whether it is connected; run this there: sudo wesher why {shlex.quote(guest.name)}"
    )


def _examine_rules(policy: Policy, node: Name, guest: GuestAddress, port: int) -> Finding:
    """Return the step that lists what this node's rules open to the guest. It is broken if they close `port`."""
    if not policy.is_filtering:
        return ok(f"{node} has no access rules, so every port is open to it")

    source = FromGuest(guest.name)
    if port and not policy.allows(source, Target.at(port)):
        needed_rule = shlex.quote(f"{guest.name}:{port}")
        fault = Fault.NOT_ALLOWED(name=node, other_name=Name(guest.name), target=f"port {port}", rule=needed_rule)
        return broken(fault)

    opened = "; ".join(map(str, policy.list_targets(source))) or "nothing, but other nodes have their own rules"
    return ok(f"open to it on {node}: {opened}")
