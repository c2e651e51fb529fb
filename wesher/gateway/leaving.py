"""Stop forwarding for a mesh that this host has left."""

from __future__ import annotations

import os
from dataclasses import replace

from wesher.common.host.programs import run_program
from wesher.common.output.messages import warn
from wesher.common.service.systemd import has_systemd
from wesher.gateway import state, upkeep


def stop_forwarding_for(interface: str) -> bool:
    """Take the subnets of the mesh on `interface` out of the plan in force. If nothing else is in it, the table and its
    watcher go, and forwarding is as it was before wesher.

    Return True if forwarding has to stay on for another program. Raises UserError if the rules can't be changed.
    """
    try:
        plan = state.read_plan()
    except ValueError as error:  # it is damaged
        warn(str(error))
        return False
    if plan is None:
        return False

    overlays = []
    for overlay in plan.overlays:
        is_left = overlay.interface == interface
        overlays.append(overlay._replace(subnets=(), forward_from=()) if is_left else overlay)
    outcome = upkeep.apply(replace(plan, overlays=overlays))

    if has_systemd() and not os.path.exists(state.PLAN_FILE):  # the watcher would exit anyway, but only in a while
        run_program("systemctl", "stop", "wesher-gateway-watch.service")
    return outcome.is_left_on_for_others
