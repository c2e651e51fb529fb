"""What a node says about its access rules when another member asks, on behalf of wesher-owner."""

from __future__ import annotations

from functools import lru_cache

from wesher.common.config.guests import GuestAddress
from wesher.common.policy.digest import digest_policy
from wesher.common.policy.policy import Policy
from wesher.common.wire.extensions import AcceptedRoute, RulesReport
from wesher.warden.options import AccessRule, Pinned


@lru_cache(maxsize=1)  # any member can ask, and the policy's indexes take time to build
def make_policy(rules: tuple[AccessRule, ...], guests: tuple[GuestAddress, ...]) -> Policy:
    return Policy(rules, guests)


def make_rules_report(pinned: Pinned, guests: tuple[GuestAddress, ...]) -> RulesReport:
    """Return the report of a node whose helper runs with these settings.

    Any new setting that affects who has access belongs in it. Otherwise wesher-owner would say that a member matches
    the mesh file without having checked that setting."""
    policy = make_policy(pinned.allow, guests)
    return RulesReport(
        digest=digest_policy(policy),
        is_wide_open=policy.is_wide_open,
        has_guests=bool(guests),
        owners=pinned.owners,
        unsigned=("all",) if "" in pinned.unsigned else pinned.unsigned,
        accept_routes=tuple(AcceptedRoute(route.network, tuple(route.gateways)) for route in pinned.accept_routes),
    )
