"""The daemon's answers, as the commands see them. docs/reference/json.md explains the fields.

The command may be root while the agent is compromised, so every field has a type that can hold neither a shell command
nor a control character (wesher/bounded_json.py). A class with a PATH is the whole answer to the request for that path.
"""

from __future__ import annotations

import re
from base64 import b64decode
from calendar import monthrange
from collections.abc import Callable
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import Annotated, ClassVar, Final, Literal

from privhelper.addressing import Network
from wesher.faults import Diagnosis, Explanation, Fault, read_fault, read_reason
from wesher.options import (
    Contact,
    is_dns_name,
    parse_cluster_key,
    parse_overlay_net,
    parse_owners,
    parse_shared_contact,
)
from wesher.swim.io import Endpoint
from wesher.text import Name
from wesher.wire.extensions import SignedStatement
from wesher.wire.limits import MAX_NAME_BYTES

_read_port: Final = range(1 << 16).index
_read_errno: Final = range(134).index
_read_gossip_time: Final = range(1 << 32).index
"""Each of these returns a number within its range unchanged, and raises ValueError for any other."""


def _read_name(text: str) -> Name:
    if len(text.encode("utf-8", "surrogateescape")) > MAX_NAME_BYTES:
        raise ValueError("a name that is too long")
    return Name(text)


def _read_address(text: str) -> IPv4Address | IPv6Address:
    if "%" in text:  # a zone can be arbitrary text
        raise ValueError("an address with a zone")
    return ip_address(text)


def _read_network(text: str) -> Network:
    network = ip_network(text)
    if "%" in text or str(network) != text:  # a zone can be arbitrary text
        raise ValueError("a subnet with a zone, or not in canonical form")
    return network


def _read_endpoint(text: str) -> Endpoint:
    host, _, port = text.rpartition(":")
    return Endpoint(_read_address(host.strip("[]")), _read_port(int(port)))


def _validate_dns_name(text: str) -> str:
    if not is_dns_name(text):
        raise ValueError("not a DNS name")
    return text


def _validate_owners(text: str) -> str:
    if text:
        parse_owners(text)
    return text


def _make_pattern_validator(pattern: str) -> Callable[[str], str]:
    compiled = re.compile(pattern)

    def read(text: str) -> str:
        if compiled.fullmatch(text) is None:
            raise ValueError(pattern)
        return text

    return read


def _read_base64(text: str) -> bytes:
    return b64decode(text, validate=True)


def _read_statement(text: str) -> SignedStatement:
    return SignedStatement.from_bytes(_read_base64(text))


def _validate_time(text: str) -> str:
    if re.fullmatch(r"2[0-9]{3}(?:-[0-9]{2}){2}T(?:[01][0-9]|2[0-3])(?::[0-5][0-9]){2}Z", text) is None:
        raise ValueError("not a valid time")
    if not 1 <= int(text[8:10]) <= monthrange(int(text[:4]), int(text[5:7]))[1]:
        raise ValueError("not a valid day")
    return text


MemberName = Annotated[Name, _read_name]
Address = Annotated[IPv4Address | IPv6Address, _read_address]
Subnet = Annotated[Network, _read_network]
GossipAddress = Annotated[Endpoint, _read_endpoint]
Problem = Annotated[Diagnosis, read_fault]
Reason = Annotated[Explanation, read_reason]
Word = Annotated[str, _make_pattern_validator("[a-z]{1,16}")]
Version = Annotated[str, _make_pattern_validator("(?:go )?[0-9A-Za-z.+~_-]{1,16}")]
Fingerprint = Annotated[str, _make_pattern_validator("[0-9a-f]{8}")]
PublicKey = Annotated[str, _make_pattern_validator("[0-9A-Za-z+/]{0,43}=?")]
ClusterKey = Annotated[bytes, parse_cluster_key]
Base64 = Annotated[bytes, _read_base64]
Time = Annotated[str, _validate_time]
Port = Annotated[int, _read_port]
ErrorNumber = Annotated[int, _read_errno]
State = Literal["alive", "suspect", "failed", "left", "revoked", "absent"]
PathReason = Literal[
    "over_tcp",  # for the tunnel itself, or the one to its relay
    "reachable", "punched",  # for a direct path; the others are those of mesh/traversal/attempts.py
    "blocked", "narrow", "idle", "trying", "failed", "lost", "disabled", "declined", "peer_over_tcp", "no_address",
    "unanswered",
]  # fmt: skip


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
class _NamedMember:
    """What both root and other users see of a member."""

    name: MemberName
    state: State
    retained: bool
    since_s: float | None
    overlay_addr: Address | None
    version: Version | None
    approved: bool | None  # None without an owner


@dataclass(frozen=True, slots=True, kw_only=True)
class _KnownMember(_NamedMember):
    gossip_addr: GossipAddress | None
    public_key: PublicKey | None
    meta_format: Version | None

    @property
    def is_hidden(self) -> bool:
        """Whether the member is behind NAT or a firewall, and so advertises its overlay address for gossip."""
        return self.gossip_addr is not None and self.gossip_addr.ip == self.overlay_addr


@dataclass(frozen=True, slots=True, kw_only=True)
class ListedPeer(_KnownMember):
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
class StatusAfterTraversal(NodeStatus):
    """The answer to a request for a direct path."""

    PATH: ClassVar = "/direct"


@dataclass(frozen=True, slots=True, kw_only=True)
class ListedMember(_KnownMember):
    """A member that this node remembers, or the node itself. `subnets` are those it advertises."""

    subnets: tuple[Subnet, ...]
    certificate: Base64 | None
    token: MemberName | None = None  # the pattern of the token that has admitted it, such as web-*
    incarnation: int | None
    last_seen_s: float | None
    in_gossip: bool | None


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberList:
    """The answer to `wesher members`."""

    PATH: ClassVar = "/members"

    members: tuple[ListedMember, ...]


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
class PublicPeer(_NamedMember):
    relay: MemberName | None
    path: Literal["direct", "relayed"] | None
    path_reason: PathReason | None
    last_handshake_s: float | None
    rtt_ms: float | None


@dataclass(frozen=True, slots=True, kw_only=True)
class PublicMember(_NamedMember):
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


@dataclass(frozen=True, slots=True, kw_only=True)
class Observer:
    """One member's report. `sees` and `handshakes` have an entry for each of the graph's `names`."""

    name: MemberName
    failure: Reason
    sees: tuple[State | None, ...] | None
    handshakes: tuple[float | None, ...] | None


@dataclass(frozen=True, slots=True, kw_only=True)
class GraphReport:
    """The answer to `wesher graph`."""

    PATH: ClassVar = "/graph"

    from_: MemberName
    names: tuple[MemberName, ...]
    observers: tuple[Observer, ...]
    not_asked: int
    names_left_out: int

    def __post_init__(self) -> None:
        rows = (row for observer in self.observers for row in (observer.sees, observer.handshakes) if row is not None)
        if (
            sorted({*self.names}) != [*self.names]
            or not {observer.name for observer in self.observers} <= {*self.names}
            or any(len(row) != len(self.names) for row in rows)
        ):
            raise ValueError("an inconsistent graph")


@dataclass(frozen=True, slots=True, kw_only=True)
class Event:
    """A line of `wesher events`."""

    PATH: ClassVar = "/events"

    time: Time
    kind: Word
    member: MemberName | None
    address: Address | None
    detail: Problem | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Key:
    """The answer to `wesher key show`."""

    PATH: ClassVar = "/key"

    cluster_key: ClusterKey = field(repr=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class ListedKey:
    """A cluster key that this node holds, and the members that lack it or don't use it."""

    fingerprint: Fingerprint
    state: Literal["in_use", "pending", "replaced"]
    epoch: Annotated[int, _read_gossip_time] | None
    seconds_left: float | None
    without: tuple[MemberName, ...]
    unknown: tuple[MemberName, ...]
    not_using: tuple[MemberName, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Keys:
    """The answer to `wesher key list`."""

    PATH: ClassVar = "/keys"

    size: int
    go_nodes: tuple[MemberName, ...]
    failed: tuple[MemberName, ...]
    keys: tuple[ListedKey, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Rotation:
    """The answer to the first step of `wesher key rotate`."""

    PATH: ClassVar = "/key/rotate"

    new: bool
    fingerprint: Fingerprint | None
    grace: int
    failed: tuple[MemberName, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class UsedKey:
    """The answer to the second step of `wesher key rotate`."""

    PATH: ClassVar = "/key/use"

    fingerprint: Fingerprint


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplacedKey:
    """The answer to `wesher key rotate --key-file`."""

    PATH: ClassVar = "/key/replace"

    fingerprint: Fingerprint


@dataclass(frozen=True, slots=True, kw_only=True)
class StatementSet:
    """The owners' statements, as far as the daemon admits to them. No signature has been checked."""

    PATH: ClassVar = "/signed"

    statements: tuple[Annotated[SignedStatement, _read_statement], ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class AcceptedStatements:
    """The acknowledgement of an owner's signed statements."""

    PATH: ClassVar = "/statements"


@dataclass(frozen=True, slots=True, kw_only=True)
class ContactAnswer:
    """A member through which a new node can join."""

    name: MemberName
    addr: Address


@dataclass(frozen=True, slots=True, kw_only=True)
class InvitationData:
    """The answer to `wesher invite`. Its settings are never trusted, only compared with the configured ones."""

    PATH: ClassVar = "/invitation"

    cluster_key: ClusterKey = field(repr=False)
    contacts: tuple[ContactAnswer, ...]
    overlay_net: Annotated[Network, parse_overlay_net]
    cluster_port: Port
    wireguard_port: Port
    hosts_suffix: MemberName
    owner: Annotated[str, _validate_owners]
    name: MemberName
    hidden: bool
    dns_names: tuple[Annotated[str, _validate_dns_name], ...]
    port_contacts: tuple[Annotated[Contact, parse_shared_contact], ...] = ()  # those in --join with another port


@dataclass(frozen=True, slots=True, kw_only=True)
class Tunnel:
    """One member's report on its tunnel to another (`TunnelReport` in wesher/wire/extensions.py)."""

    last_handshake_s: int | None
    rx_bytes: int
    tx_bytes: int
    missed_pings: int
    is_tcp_open: bool | None
    source_ip: Address | None
    refusal: Reason
    open_ports: tuple[tuple[Port, Port], ...] | None = None

    @property
    def is_over_tcp(self) -> bool:
        return self.source_ip is not None and self.source_ip.is_loopback


@dataclass(frozen=True, slots=True, kw_only=True)
class End:
    """One end of a tunnel (wesher/agent/api/topology.py)."""

    name: MemberName
    addr: GossipAddress | None
    failure: Reason
    state: State | None
    tunnel: Tunnel | None


@dataclass(frozen=True, slots=True, kw_only=True)
class TunnelEnds:
    """The answer to `wesher why`: the near end, and the far one."""

    PATH: ClassVar = "/tunnel"

    ends: tuple[End, End]


@dataclass(frozen=True, slots=True, kw_only=True)
class Left:
    """The answer to `wesher leave`."""

    PATH: ClassVar = "/leave"


@dataclass(frozen=True, slots=True, kw_only=True)
class Forgotten:
    """The answer to `wesher forget`."""

    PATH: ClassVar = "/forget"


@dataclass(frozen=True, slots=True, kw_only=True)
class Failure:
    """The body of an error response."""

    error: Problem
