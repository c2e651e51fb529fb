"""The access rules that apply to guests are those of the running helper, which may have got them from a drop-in, the
command line or a reload."""

from __future__ import annotations

from dataclasses import replace

from wesher.common.config.options import NOBODY, parse_access_rules
from wesher.common.service.running_helper import find_helper
from wesher.gateway.rules import Forwarding
from wesher.warden.options import AccessRule


def adopt_running_rules(plan: Forwarding) -> Forwarding:
    """Return the plan with the access rules of each mesh whose helper is running. Only guests need them."""
    if not plan.guests:
        return plan

    overlays = []
    for overlay in plan.overlays:
        helper = find_helper(overlay.interface)
        if helper is None:
            overlays.append(overlay)
        else:
            rules = parse_rules(helper.settings.get("allow", ""))
            overlays.append(overlay._replace(access_rules=rules))
    return replace(plan, overlays=overlays)


def parse_rules(text: str) -> tuple[AccessRule, ...]:
    """Parse the value of --allow. An invalid one fails closed: it allows nobody."""
    try:
        return parse_access_rules(text) if text else ()
    except ValueError:
        return (NOBODY,)
