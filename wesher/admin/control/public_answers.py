"""What the commands read from the public file, which follows the same rules as the answers in answers.py."""

from dataclasses import dataclass
from typing import Literal

from wesher.admin.control.answers import ListedRoute, ListedSubnet, MeshCounts, NamedMember, RefusedMember
from wesher.common.parsing.fields import Address, MemberName, Port, Problem, Subnet, Version, Word
from wesher.common.wording.paths import PathReason


@dataclass(frozen=True, slots=True, kw_only=True)
class PublicNode:
    """The public part of an OwnNode. The other `Public` classes also keep the names and types of root's fields."""

    name: MemberName
    overlay_addr: Address
    hidden: bool
    interface: MemberName
    wireguard_port: Port
    backend: Word
    uptime_s: float
    approved: bool | None


@dataclass(frozen=True, slots=True, kw_only=True)
class PublicPeer(NamedMember):
    relay: MemberName | None
    path: Literal["direct", "relayed"] | None
    path_reason: PathReason | None
    last_handshake_s: float | None
    rtt_ms: float | None


@dataclass(frozen=True, slots=True, kw_only=True)
class PublicMember(NamedMember):
    subnets: tuple[Subnet, ...]
    token: MemberName | None
    last_seen_s: float | None


@dataclass(frozen=True, slots=True, kw_only=True)
class PublicStatus:
    version: Version
    node: PublicNode
    mesh: MeshCounts
    problems: tuple[Problem, ...]
    refused: tuple[RefusedMember, ...]
    subnets: tuple[ListedSubnet, ...]
    routes: tuple[ListedRoute, ...]
    peers: tuple[PublicPeer, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class PublicView:
    """What every local user can read (wesher/agent/api/public.py)."""

    status: PublicStatus
    members: tuple[PublicMember, ...]
