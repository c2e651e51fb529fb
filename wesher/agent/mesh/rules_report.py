"""What a node says about its access rules when another member asks, on behalf of wesher-owner."""

from __future__ import annotations

from privhelper.options import Pinned
from wesher.common.access.rules import digest_rules, is_wide_open
from wesher.common.config.guests import GuestAddress
from wesher.common.wire.extensions import AcceptedRoute, RulesReport


def make_rules_report(pinned: Pinned, guests: tuple[GuestAddress, ...]) -> RulesReport:
    """Return the report of a node whose helper runs with these settings. A new setting that decides who holds a right
    belongs here, or wesher-owner would call a member matching without having checked it."""
    return RulesReport(
        digest=digest_rules(pinned.allow, guests),
        is_wide_open=is_wide_open(pinned.allow),
        has_guests=bool(guests),
        owners=pinned.owners,
        unsigned=("all",) if "" in pinned.unsigned else pinned.unsigned,
        accept_routes=tuple(AcceptedRoute(route.network, tuple(route.gateways)) for route in pinned.accept_routes),
    )
