"""`wesher why` for a guest of the mesh file.

Nothing can connect to a guest, so the steps follow its path to this node:

    guest     this node knows its name and address
    expiry    only if this node serves it, and its access has expired
    ...       those for the guests' network, as for any subnet (targets.py)
    device    it has a session with the node that serves it, which only that node can see
    rules     what this node's access rules open to it
    firewall  only if another firewall on this host is known to drop its connections
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping

from wesher.admin.control.answers import NodeStatus
from wesher.admin.control.command_answers import MemberList
from wesher.admin.control.daemon import Daemon
from wesher.admin.diagnosis.examiner import TunnelExaminer
from wesher.admin.diagnosis.health import SESSION_LIFETIME_S
from wesher.admin.diagnosis.targets import examine_gateway, examine_own_route, examine_route
from wesher.common.access.ingress import Ingress
from wesher.common.access.policy import describe_target, parse_rules
from wesher.common.access.rules import Rules
from wesher.common.config.guests import GuestAddress, list_admitted
from wesher.common.config.options import is_open_to
from wesher.common.wording.faults import Fault
from wesher.common.wording.steps import Step, broken, good, unknown
from wesher.common.wording.text import Name, format_duration


def examine_guest(
    daemon: Daemon,
    status: NodeStatus,
    guest: GuestAddress,
    port: int,
    served: Mapping[GuestAddress, float | None],
    ingress: Ingress,
    expired: Mapping[str, str],
) -> dict[str, Step]:
    """`port` is one of this node's, or 0. `served` has this node's own guests, with the seconds since the last
    handshake of each, and `expired` says when those whose access has ended lost it, by their names."""
    steps = {"guest": good(f"{guest.name} is a guest with the address {guest.address}")}
    if guest.name in expired:
        steps["expiry"] = broken(Fault.GUEST_EXPIRED(name=Name(guest.name), since=f" at {expired[guest.name]}"))
    for route in (one for one in status.routes if guest.address in one.subnet):
        steps |= examine_own_route(status, route) | {"device": _examine_device(guest, served)}
    for accepted in (one for one in status.subnets if guest.address in one.subnet):
        steps |= examine_gateway(TunnelExaminer(daemon, status), status, daemon.get(MemberList).members, accepted)
        if accepted.gateway is not None:
            steps["route"] = examine_route(status, guest.address)
            steps["device"] = unknown(
                f"only {accepted.gateway} sees whether it is connected, or has expired; run this there: "
                f"sudo wesher why {guest.name}"
            )
    rules = parse_rules(daemon.settings.get_text("allow"))
    steps["rules"] = _examine_rules(rules, status.node.name, guest, port)
    for firewall, fault in zip(ingress.against_guests, ingress.find_closed_to_guests(rules), strict=True):
        is_about_port = not port or any(first <= port <= last for first, last in firewall.tcp)
        if is_about_port and firewall.source is not None and guest.address in firewall.source:
            steps["firewall"] = broken(fault)
    return steps


def _examine_device(guest: GuestAddress, served: Mapping[GuestAddress, float | None]) -> Step:
    if guest not in served:
        return unknown("not found on the guests' interface; see: sudo wesher guest list")
    if (age_s := served[guest]) is None or age_s > SESSION_LIFETIME_S:
        return broken(Fault.GUEST_SILENT(name=Name(guest.name)))
    return good(f"its last handshake was {format_duration(age_s)} ago")


def _examine_rules(rules: Rules, node: Name, guest: GuestAddress, port: int) -> Step:
    if not rules:
        return good(f"{node} has no access rules, so every port is open to it")
    own = [rule for rule in rules if list_admitted([rule], [guest])]
    if port and not any(is_open_to(rule, None, port) for rule in own):
        rule = shlex.quote(f"{guest.name}:{port}")
        return broken(Fault.NOT_ALLOWED(name=node, other_name=Name(guest.name), target=f"port {port}", rule=rule))
    opened = "; ".join(dict.fromkeys(map(describe_target, own))) or "nothing, but other nodes have their own rules"
    return good(f"open to it on {node}: {opened}")
