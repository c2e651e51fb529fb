"""The daemon's answers to all commands but `wesher status`. answers.py has the rules for their types."""

import re
from calendar import monthrange
from dataclasses import dataclass, field
from typing import Annotated, ClassVar, Final, Literal

from privhelper.bounds import Network
from wesher.admin.control.answers import KnownMember, NodeStatus
from wesher.common.config.options import (
    Contact,
    is_dns_name,
    parse_cluster_key,
    parse_overlay_net,
    parse_owners,
    parse_shared_contact,
)
from wesher.common.parsing.fields import (
    Address,
    Base64,
    GossipAddress,
    MemberName,
    Port,
    Problem,
    Reason,
    State,
    Subnet,
    Word,
    make_pattern_validator,
    read_base64,
)
from wesher.common.wire.extensions import SignedStatement

_read_errno: Final = range(134).index
_read_gossip_time: Final = range(1 << 32).index
"""Each of these returns a number within its range unchanged, and raises ValueError for any other."""


def _validate_dns_name(text: str) -> str:
    if not is_dns_name(text):
        raise ValueError("not a DNS name")
    return text


def _validate_owners(text: str) -> str:
    if text:
        parse_owners(text)
    return text


def _read_statement(text: str) -> SignedStatement:
    return SignedStatement.from_bytes(read_base64(text))


def _validate_time(text: str) -> str:
    if re.fullmatch(r"2[0-9]{3}(?:-[0-9]{2}){2}T(?:[01][0-9]|2[0-3])(?::[0-5][0-9]){2}Z", text) is None:
        raise ValueError("not a valid time")
    year = int(text[:4])
    month = int(text[5:7])
    day = int(text[8:10])
    if day < 1 or day > monthrange(year, month)[1]:  # the number of days in that month
        raise ValueError("not a valid day")
    return text


Fingerprint = Annotated[str, make_pattern_validator("[0-9a-f]{8}")]
ClusterKey = Annotated[bytes, parse_cluster_key]
Time = Annotated[str, _validate_time]
ErrorNumber = Annotated[int, _read_errno]


@dataclass(frozen=True, slots=True, kw_only=True)
class StatusAfterTraversal(NodeStatus):
    """The answer to a request for a direct path."""

    PATH: ClassVar = "/direct"


@dataclass(frozen=True, slots=True, kw_only=True)
class ListedMember(KnownMember):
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
class Observer:
    """One member's report. `sees` and `handshakes` have an entry for each of the graph's `names`."""

    name: MemberName
    failure: Reason
    sees: tuple[State | None, ...] | None
    handshakes: tuple[float | None, ...] | None


@dataclass(frozen=True, slots=True, kw_only=True)
class GraphReport:
    """The answer to `wesher graph`. Invalid fields raise ValueError."""

    PATH: ClassVar = "/graph"

    from_: MemberName
    names: tuple[MemberName, ...]
    observers: tuple[Observer, ...]
    not_asked: int
    names_left_out: int

    def __post_init__(self) -> None:
        if not self._is_consistent():
            raise ValueError("an inconsistent graph")

    def _is_consistent(self) -> bool:
        """Return whether `names` are sorted and unique, include every observer, and match the length of each row."""
        names = set(self.names)
        if sorted(names) != list(self.names):
            return False
        for observer in self.observers:
            if observer.name not in names:
                return False
            for row in (observer.sees, observer.handshakes):
                if row is not None and len(row) != len(self.names):
                    return False
        return True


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
    """The answer to `wesher invite`. Its settings are never trusted, only compared with the configured ones. Raises
    ValueError if it has no contacts."""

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

    def __post_init__(self) -> None:
        if not self.contacts:  # an honest agent offers at least its own address
            raise ValueError("no contacts")


@dataclass(frozen=True, slots=True, kw_only=True)
class Tunnel:
    """One member's report on its tunnel to another (`TunnelReport` in wesher/common/wire/extensions.py)."""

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
