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
from wesher.common.access.ingress import Ingress
from wesher.common.access.policy import describe_target, parse_rules
from wesher.common.access.rules import Rules
from wesher.common.config.guests import GuestAddress, list_admitted
from wesher.common.config.options import is_open_to
from wesher.common.wording.faults import Fault
from wesher.common.wording.steps import Step, broken, good, unknown
from wesher.common.wording.text import Name


def examine_guest(
    daemon: Daemon, status: NodeStatus, guest: GuestAddress, port: int, ingress: Ingress
) -> dict[str, Step]:
    """Return the steps from a guest to this node. `port` is one of this node's, or 0. Raises CommandError."""
    steps = {"guest": good(f"{guest.name} is a guest with the address {guest.address}")}
    members = daemon.get(MemberList).members
    steps |= examine_subnet_route(TunnelExaminer(daemon, status), status, members, guest.address)
    if any(guest.address in route.subnet for route in status.routes):
        steps["device"] = examine_device(status, Name(guest.name))
    elif hub := next((accepted.gateway for accepted in status.subnets if guest.address in accepted.subnet), None):
        steps["device"] = unknown(
            f"only {hub} sees whether it is connected; run this there: sudo wesher why {guest.name}"
        )

    rules = parse_rules(daemon.settings.get_text("allow"))
    steps["rules"] = _examine_rules(rules, status.node.name, guest, port)
    for firewall, fault in zip(ingress.against_guests, ingress.find_closed_to_guests(rules), strict=True):
        is_about_port = not port or any(first <= port <= last for first, last in firewall.tcp)
        if is_about_port and firewall.source is not None and guest.address in firewall.source:
            steps["firewall"] = broken(fault)
    return steps


def _examine_rules(rules: Rules, node: Name, guest: GuestAddress, port: int) -> Step:
    if not rules:
        return good(f"{node} has no access rules, so every port is open to it")
    own = [rule for rule in rules if list_admitted([rule], [guest])]
    if port and not any(is_open_to(rule, None, port) for rule in own):
        rule = shlex.quote(f"{guest.name}:{port}")
        return broken(Fault.NOT_ALLOWED(name=node, other_name=Name(guest.name), target=f"port {port}", rule=rule))
    opened = "; ".join(dict.fromkeys(map(describe_target, own))) or "nothing, but other nodes have their own rules"
    return good(f"open to it on {node}: {opened}")
