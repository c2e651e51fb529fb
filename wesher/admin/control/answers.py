"""The daemon's status as the commands see it. docs/reference/json.md explains its fields.

The command may be root while the agent is compromised, so every field has a type that can hold neither a shell command
nor a control character (parsing/fields.py). A class with a PATH is the whole answer to the request for that path.

Each class takes almost a millisecond to create, so those that `wesher status` can do without are in command_answers.py
and public_answers.py.
"""

from dataclasses import dataclass
from typing import ClassVar, Literal

from wesher.common.parsing.fields import (
    Address,
    Base64,
    GossipAddress,
    MemberName,
    Port,
    Problem,
    PublicKey,
    Reason,
    State,
    Subnet,
    Version,
    Word,
)
from wesher.common.wording.faults import Diagnosis, Fault
from wesher.common.wording.paths import PathReason


@dataclass(frozen=True, slots=True, kw_only=True)
class OwnNode:
    name: MemberName
    overlay_addr: Address
    public_key: PublicKey
    gossip_key: PublicKey | None
    gossip_addr: GossipAddress
    local_addr: Address | None
    hidden: bool
    interface: MemberName  # may contain any bytes, like a name
    wireguard_port: Port
    backend: Word
    keepalive_s: int
    uptime_s: float
    approved: bool | None


@dataclass(frozen=True, slots=True, kw_only=True)
class MeshCounts:
    """How many members are in each state."""

    size: int
    alive: int
    suspect: int
    failed: int
    left: int
    health_score: int


@dataclass(frozen=True, slots=True, kw_only=True)
class RefusedMember:
    """A member that gets no tunnel or no hosts entry. The reason for a part that is accepted is empty."""

    name: MemberName
    peer_reason: Reason
    hosts_reason: Reason


@dataclass(frozen=True, slots=True, kw_only=True)
class NamedMember:
    """What both root and other users see of a member."""

    name: MemberName
    state: State
    retained: bool
    since_s: float | None
    overlay_addr: Address | None
    version: Version | None
    approved: bool | None  # None without an owner


@dataclass(frozen=True, slots=True, kw_only=True)
class KnownMember(NamedMember):
    gossip_addr: GossipAddress | None
    public_key: PublicKey | None
    meta_format: Version | None

    @property
    def is_hidden(self) -> bool:
        """Whether the member is behind NAT or a firewall, and so advertises its overlay address for gossip."""
        return self.gossip_addr is not None and self.gossip_addr.ip == self.overlay_addr


@dataclass(frozen=True, slots=True, kw_only=True)
class ListedPeer(KnownMember):
    """Another member, and the tunnel to it."""

    endpoint: Address | None
    relay: MemberName | None
    path: Literal["direct", "relayed"] | None
    path_reason: PathReason | None
    direct_retry_s: float | None
    last_handshake_s: float | None
    rx_bytes: int
    tx_bytes: int
    rtt_ms: float | None
    missed_pings: int
    failed_dials: int
    token: MemberName | None = None  # the pattern of the token that has admitted it, such as web-*

    @property
    def is_carried(self) -> bool:
        """Whether this very tunnel runs over TCP, and not just the one to its relay."""
        return self.path == "direct" and self.path_reason == "over_tcp"


@dataclass(frozen=True, slots=True, kw_only=True)
class ListedGateway:
    """A member that advertises a route to an accepted subnet. It is `unhealthy` while its health check fails."""

    name: MemberName
    unhealthy: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class ListedSubnet:
    """An accepted subnet with the `gateway` in use, and the `others` that could take over. Without one,
    `absent_gateway` is a node that advertised the subnet until it stopped or failed."""

    subnet: Subnet
    gateway: MemberName | None
    unhealthy: bool
    others: tuple[ListedGateway, ...]
    absent_gateway: MemberName | None = None

    def explain_absence(self) -> Diagnosis:
        """Return why there is no gateway, given that no running node advertises the subnet."""
        if self.absent_gateway is None:
            return Fault.NETWORK_MISSING(address=self.subnet)
        return Fault.NETWORK_GATEWAY_DOWN(address=self.subnet, name=self.absent_gateway)


@dataclass(frozen=True, slots=True, kw_only=True)
class ListedRoute:
    """A subnet that this node advertises. `health_check` is the host that it probes."""

    subnet: Subnet
    health_check: Address | None
    failing_for_s: float | None


@dataclass(frozen=True, slots=True, kw_only=True)
class ListedRequest:
    """A request for approval, which anybody with the cluster key may have sent from `source`."""

    name: MemberName
    public_key: Base64
    gossip_key: Base64
    source: Address
    since_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeStatus:
    """The answer to `wesher status`."""

    PATH: ClassVar = "/status"

    version: Version
    node: OwnNode
    mesh: MeshCounts
    problems: tuple[Problem, ...]
    refused: tuple[RefusedMember, ...]
    subnets: tuple[ListedSubnet, ...]
    routes: tuple[ListedRoute, ...]
    peers: tuple[ListedPeer, ...]
    waiting: tuple[ListedRequest, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Failure:
    """The body of an error response."""

    error: Problem
