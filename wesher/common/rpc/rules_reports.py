"""An agent's answer about the access rules of other members, which `wesher rpc` passes on to wesher-owner."""

from dataclasses import dataclass
from typing import ClassVar

from wesher.common.parsing.fields import Bytes32, MemberName, Subnet


@dataclass(frozen=True, slots=True, kw_only=True)
class ReportedRoute:
    """`AcceptedRoute` in wesher/common/wire/extensions.py."""

    subnet: Subnet
    gateways: tuple[MemberName, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class ReportedRules:
    """`RulesReport` in wesher/common/wire/extensions.py."""

    digest: Bytes32
    is_wide_open: bool
    has_guests: bool
    owners: tuple[Bytes32, ...]
    unsigned: tuple[MemberName, ...]
    accept_routes: tuple[ReportedRoute, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class AskedMember:
    """A member that was asked for its rules. `rules` is None if it hasn't answered. `is_live` is what gossip says after
    the attempt."""

    name: MemberName
    is_live: bool
    rules: ReportedRules | None


@dataclass(frozen=True, slots=True, kw_only=True)
class RulesReports:
    """What other members say about their access rules, for wesher-owner."""

    PATH: ClassVar = "/rules"

    members: tuple[AskedMember, ...]
