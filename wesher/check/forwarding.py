"""Whether this host forwards what members send to the networks behind it (`wesher gateway`)."""

from __future__ import annotations

import os
from collections.abc import Sequence

from privhelper.addressing import Network
from wesher.check.finding import CheckOutput, warning
from wesher.check.planned_start import PlannedStart
from wesher.gateway.health import judge, read_plan_exits
from wesher.gateway.rules import Forwarding, Overlay
from wesher.gateway.settings import read_overlays
from wesher.gateway.system import has_rule_for, is_forwarding


def join(networks: Sequence[Network]) -> str:
    """Return the networks as a list with commas."""
    return ",".join(map(str, networks))


def check_forwarding(start: PlannedStart) -> CheckOutput:
    """Warn if members do not reach the networks of --routes. The service that forwards starts with the daemon, so
    without a running daemon there is nothing to check."""
    networks = [route.network for route in start.values["routes"] or ()]
    if not networks or start.is_running is False:
        return
    interface = start.pinned.interface
    is_root = os.geteuid() == 0  # others may not read the rules
    missing = [one for one in networks if not is_forwarding(one.version) or (is_root and not has_rule_for(one))]
    if missing:
        configured = [one for overlay in read_overlays() if overlay.interface == interface for one in overlay.networks]
        given = "" if {*missing} <= {*configured} else f" --interface {interface} --routes {join(networks)}"
        yield warning(f"the members' packets to {join(missing)} are not forwarded; run: sudo wesher gateway{given}")
        return
    if is_root:
        plan = Forwarding([Overlay(interface, start.pinned.overlay_net, networks)])
        _, warnings = judge(plan, read_plan_exits(plan))
        yield from map(warning, warnings)
