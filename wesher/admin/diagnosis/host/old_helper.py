"""Notice a gateway whose helper has outlasted the upgrade from wesher 1.0, as one that was started by hand does."""

from __future__ import annotations

from collections.abc import Iterator

from wesher.common.config.settings import Settings
from wesher.common.policy.implied import describe_grants, list_implied
from wesher.common.service.running_helper import find_helper
from wesher.common.wording.faults import Diagnosis, Fault
from wesher.gateway.state import read_plan


def find_implied_rules(interface: str) -> Iterator[Diagnosis]:
    """Yield a fault if that helper opens more of its subnets than the rules say. It publishes no version."""
    helper = find_helper(interface)
    if helper is None or "version" in helper.settings:
        return

    texts = {"allow": helper.settings.get("allow", ""), "routes": helper.settings.get("guard-routes", "")}
    settings = Settings().with_values(texts)
    forwarding = read_plan()
    guests_net = forwarding.guests_net if forwarding else None
    subnets = [subnet for subnet in settings.list_subnets("routes") if subnet != guests_net]
    if implied := list_implied(settings.allow, subnets):
        yield Fault.IMPLIED_RULES(target=describe_grants(implied))
