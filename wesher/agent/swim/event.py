"""The events that `Node` (node.py) reports to the agent."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum

from wesher.agent.swim.member import Member
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.extensions import (
    AddressReport,
    Chain,
    Handshake,
    KeyRecord,
    RulesReport,
    SignedStatement,
    TunnelReport,
)
from wesher.common.wire.messages import PushNodeState
from wesher.common.wire.view_query import ReportRequest


@dataclass(frozen=True, slots=True)
class MemberJoined:
    """A member is new, or is back after it was dead or had left."""

    member: Member


@dataclass(frozen=True, slots=True)
class MemberUpdated:
    """A live member has new metadata, or has refuted a suspicion."""

    member: Member


@dataclass(frozen=True, slots=True)
class MemberSuspected:
    """A member has not answered. It keeps its tunnel, and can still refute the suspicion."""

    member: Member


@dataclass(frozen=True, slots=True)
class MemberGone:
    """A member is considered failed, or has left. Its state shows which."""

    member: Member


@dataclass(frozen=True, slots=True)
class MemberEvicted:
    """A member was removed from the table because it is no longer admitted."""

    member: Member


@dataclass(frozen=True, slots=True)
class UnsignedNodeIgnored:
    """A node announced itself with the metadata `meta`, but was not admitted."""

    name: str
    meta: bytes


@dataclass(frozen=True, slots=True)
class UnknownNodeGone:
    """A node that is not in this node's table has left or failed. Go members may have had it in theirs."""

    name: str


@dataclass(frozen=True, slots=True)
class LocalNodeUpdated:
    """This node advertises new metadata or a new address."""


@dataclass(frozen=True, slots=True)
class LocalNodeSuspected:
    """Other members suspect this node, or consider it failed. This node has refuted that."""


@dataclass(frozen=True, slots=True)
class DozeDisturbed:
    """This node dozes (probing/dozing.py), and a member has contacted it or a tunnel has carried a packet."""


@dataclass(frozen=True, slots=True)
class DozeEnded:
    """This node has stopped exchanging heartbeats with the member `watcher` (probing/dozing.py)."""

    watcher: str


@dataclass(frozen=True, slots=True)
class NamesakeRefuted:
    """This node has refuted an announcement with its name and address, but not from itself. That is normal once after
    a crash. Two hidden nodes with one name keep doing it to each other, because both advertise one overlay address."""


@dataclass(frozen=True, slots=True)
class PingsMissed:
    """A live member has missed several direct pings, which may mean that this node's public address has changed."""


@dataclass(frozen=True, slots=True)
class MemberForgotten:
    """An operator ran `wesher forget` on a member that is not alive. It may already be gone from the table."""

    name: str


@dataclass(frozen=True, slots=True)
class NameConflictDetected:
    """Another node, at `rival`, announces the name of `member` (perhaps this node). The member keeps its name."""

    member: Member
    rival: Endpoint


@dataclass(frozen=True, slots=True)
class ClockSkewDetected:
    """A node announces an incarnation that is too far ahead of this node's clock. The announcement is ignored."""

    name: str


class TurnedAway(StrEnum):
    """The failures of an exchange with a node that has the cluster key, but doesn't gossip with this one (door.py)."""

    NOT_ACCEPTED = "it does not accept this node"
    NOT_APPROVED = "none of this node's owners has approved it"
    HAS_OWNER = "it has an owner, and this node has none"
    SAME_KEY = "it shows this node's own certificate"


@dataclass(frozen=True, slots=True)
class PushPullFinished:
    """A push/pull that this node started has finished."""

    endpoint: Endpoint
    join: bool
    failure: str = ""
    """The reason for the failure, or an empty string."""
    is_unreadable: bool = False
    """True if the other side got the request, but no readable answer came. It may have another key."""
    name_owner: Endpoint | None = None
    """The endpoint of a namesake that the answer lists. If there is one, the other side ignores this node."""
    has_other_key: bool = False
    """True if the answer was a well-formed encrypted message that none of this node's keys decrypts. Silence and
    garbage say nothing about keys: a captive portal produces both."""
    responder: str = field(default="", compare=False)
    """The name of the member that seems to have answered a join. This is a hint, not proof."""
    chain: Chain = field(default=(), compare=False)
    """The certificate of the node that has answered, if the answer came in an envelope."""
    first_entry: PushNodeState | None = field(default=None, compare=False)
    """The start of the answer, where a wesher node lists itself."""
    dialled: Endpoint | None = field(default=None, compare=False)
    """The address that was dialled, which may be another one than `endpoint` (address_book.py)."""


@dataclass(frozen=True, slots=True)
class KeyRecordReceived:
    """A member has sent a cluster key record for the agent to handle. Members resend these regularly."""

    record: KeyRecord


@dataclass(frozen=True, slots=True)
class StatementsReceived:
    """Another node has passed on owners' statements, as members do regularly. The agent checks the signatures."""

    statements: tuple[SignedStatement, ...]
    door: Endpoint | None = None
    """The address that this node has dialled, if they come from a door's answer. The first is then its certificate."""


@dataclass(frozen=True, slots=True)
class ViewQueryFinished:
    """A view query (wire/view_query.py) that this node started has finished."""

    endpoint: Endpoint
    failure: str = ""
    """The reason for the failure, or an empty string."""
    nodes: tuple[PushNodeState, ...] = ()
    """The members that the other side knows."""
    handshakes: tuple[Handshake, ...] | None = None
    """The handshakes of the other side's tunnels. None if it does not report them."""
    tunnel: TunnelReport | None = None
    """The other side's report about one tunnel. None if it does not send one."""
    is_unreadable: bool = False
    """The same as in `PushPullFinished`."""
    request: ReportRequest | None = None
    """The report that this node has asked for."""
    address: AddressReport | None = None
    """The answer to an address request. None if the other side does not answer it."""
    rules: RulesReport | None = None
    """Likewise for a rules request."""
    member_name: str = ""
    """The member that was asked, or an empty string if the query was for whoever is at `endpoint`."""


@dataclass(frozen=True, slots=True)
class ReportRequested:
    """A member asks for a report about this node's tunnels or about its own address. The answer waits for
    `Node.send_report`."""

    request: ReportRequest


@dataclass(frozen=True, slots=True)
class AddressesChanged:
    """`Node.working_addresses` has changed, or this node has another address, so that others may be its neighbours."""


@dataclass(frozen=True, slots=True)
class PingMissed:
    """A member has just stopped answering direct pings, although others still reach it."""

    name: str


@dataclass(frozen=True, slots=True)
class LeaveFinished:
    """This node's leave has finished, so the agent can stop: the members know, there are none, or it timed out."""


Event = (
    MemberJoined
    | MemberUpdated
    | MemberSuspected
    | MemberGone
    | MemberEvicted
    | UnsignedNodeIgnored
    | UnknownNodeGone
    | LocalNodeUpdated
    | LocalNodeSuspected
    | DozeDisturbed
    | DozeEnded
    | NamesakeRefuted
    | MemberForgotten
    | NameConflictDetected
    | ClockSkewDetected
    | PushPullFinished
    | KeyRecordReceived
    | StatementsReceived
    | ViewQueryFinished
    | ReportRequested
    | AddressesChanged
    | PingMissed
    | PingsMissed
    | LeaveFinished
)
