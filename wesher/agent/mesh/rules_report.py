"""What a node says about its access rules when another member asks, on behalf of wesher-owner."""

from __future__ import annotations

from privhelper.options import Pinned
from wesher.common.access.rules import digest_rules, is_wide_open
from wesher.common.config.guests import GuestAddress
from wesher.common.wire.extensions import AcceptedRoute, RulesReport


def make_rules_report(pinned: Pinned, guests: tuple[GuestAddress, ...]) -> RulesReport:
    """Return the report of a node whose helper runs with these settings.

    Any new setting that affects who has access belongs in it. Otherwise wesher-owner would say that a member matches
    the mesh file without having checked that setting."""
    return RulesReport(
        digest=digest_rules(pinned.allow, guests),
        is_wide_open=is_wide_open(pinned.allow),
        has_guests=bool(guests),
        owners=pinned.owners,
        unsigned=("all",) if "" in pinned.unsigned else pinned.unsigned,
        accept_routes=tuple(AcceptedRoute(route.network, tuple(route.gateways)) for route in pinned.accept_routes),
    )
