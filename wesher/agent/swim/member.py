"""This node's identity, and the members as this node knows them."""

from __future__ import annotations

from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv6Address
from typing import Final

from wesher.agent.swim.io import ALL_ON_LINK
from wesher.common.caches import cache_per_node
from wesher.common.wire.endpoint import Endpoint, make_endpoint
from wesher.common.wire.limits import VSN
from wesher.common.wire.messages import Alive, Dead, NodeState, Ping, PushNodeState

MAX_FORMER_ENDPOINTS: Final = 64
"""A host may get a new address every day for years, but no member lags this many addresses behind."""

_recall_endpoint = cache_per_node(make_endpoint)  # every scan of the members needs theirs


@dataclass(slots=True)
class Identity:
    """The name, addresses and protocol version of this node."""

    name: str
    addr: bytes
    """The advertised address, 4 or 16 bytes. It stays the same byte for byte until the host gets a new address."""
    port: int
    vsn: bytes = VSN
    """The protocol versions of this node and its application. Nodes of other applications are ignored."""
    former_endpoints: list[Endpoint] = field(default_factory=list)
    """Earlier endpoints of this node, which other members may still use. The latest comes last."""
    is_reached: bool = False  # a member has reached this node at `addr`
    other_reached_ip: IPv4Address | IPv6Address | None = None
    """The last other address of this host at which a member has reached this node."""
    local_ip: IPv4Address | IPv6Address | None = None
    """This host's own address, if it advertises a different one: a cloud translates `addr`, or the node is hidden."""
    alternate_ip: IPv4Address | IPv6Address | None = None  # its public address in the other IP version
    is_hidden: bool = False  # others cannot open a connection to this host, so `addr` is the overlay address
    has_refusing_router: bool = False  # such connections are refused, and not just ignored
    is_moving: bool = False  # members may still check whether this node has left its former address

    @property
    def endpoint(self) -> Endpoint:
        """The endpoint at which gossip reaches this node."""
        return _recall_endpoint(self.addr, self.port)

    @property
    def link(self) -> Endpoint:
        """The broadcast or multicast endpoint that reaches all nodes on this node's link."""
        return Endpoint(ALL_ON_LINK[self.own_ip.version], self.port)

    @property
    def own_ip(self) -> IPv4Address | IPv6Address:
        """The address of this host at which packets from its own network arrive."""
        return self.local_ip or self.endpoint.ip

    def change_address(
        self, addr: bytes, local_ip: IPv4Address | IPv6Address | None = None, *, is_hidden: bool = False
    ) -> None:
        """Switch to `addr`, remember the old endpoint, and forget where members have reached this node."""
        used_endpoints = [*self.former_endpoints, self.endpoint]
        self.addr = addr
        self.local_ip = local_ip
        self.is_hidden = is_hidden

        former_endpoints = [endpoint for endpoint in used_endpoints if endpoint != self.endpoint]
        self.former_endpoints = former_endpoints[-MAX_FORMER_ENDPOINTS:]
        self.is_reached = False
        self.other_reached_ip = None

    def record_reached_at(self, local_ip: IPv4Address | IPv6Address | None) -> None:
        """Set `is_reached` if a member's message arrived at an expected address, and `other_reached_ip` otherwise, so
        that the agent can detect a wrong advertised address. An unknown address (None) is ignored."""
        if self.is_reached or local_ip is None:
            return
        if local_ip in (self.endpoint.ip, self.local_ip):
            self.is_reached = True
        else:
            self.other_reached_ip = local_ip

    def is_former_ip(self, ip: IPv4Address | IPv6Address | None) -> bool:
        return ip is not None and Endpoint(ip, self.port) in self.former_endpoints

    def is_for_former_address(
        self, ping: Ping, source_ip: IPv4Address | IPv6Address | None, arrival_ip: IPv4Address | IPv6Address | None
    ) -> bool:
        """Return whether a ping is meant for a former address of this node, where it must no longer answer.

        The ping came from `source_ip`, and arrived at this host's address `arrival_ip` (None if unknown)."""
        if not ping.node:
            return False  # it names no receiver, so it is for whoever is there

        # A *detour* is a ping that was deliberately sent to an address that this node doesn't advertise
        # (address_book.py). It may be answered at any current address. Its sender marks it by omitting `source_node`.
        is_detour = not ping.source_node
        if is_detour and self._is_alternate_version(arrival_ip):
            return False  # it may be for `alternate_ip`, which NAT can translate to any address of that IP version

        # The ordinary case: the arrival address alone decides.
        if arrival_ip is None or arrival_ip != self.local_ip:
            return self.is_former_ip(arrival_ip)

        # The ping has arrived at `self.local_ip`. That is the host's own address, and is set only while this node
        # advertises a different one, because it is hidden or a cloud server. It may have advertised `local_ip` before.
        if is_detour:
            return False
        if self.is_hidden:
            return True  # a ping for its advertised address would have arrived at the overlay address

        # This is a cloud server, whose NAT also delivers the pings for the advertised address to `local_ip`. Only a
        # private source can have pinged `local_ip` itself. Ignore such a source just while members are checking that
        # this node has left its former address (`is_moving`).
        is_from_inside = source_ip is not None and source_ip.is_private
        return self.is_moving and is_from_inside

    def _is_alternate_version(self, ip: IPv4Address | IPv6Address | None) -> bool:
        """Return whether this node has an `alternate_ip`, and `ip` is of the same IP version."""
        return ip is not None and self.alternate_ip is not None and ip.version == self.alternate_ip.version

    def get_source_fields(self) -> tuple[bytes, int, str]:
        """Return the address, port and name for a ping's source fields, to which memberlist 0.2.0 and later send the
        ack. A hidden node gives only its name, because the ack must follow the ping's path back through the NAT."""
        return (b"", 0, self.name) if self.is_hidden else (self.addr, self.port, self.name)


@dataclass(frozen=True, slots=True)
class Member:
    """One member as this node knows it. `addr` and `meta` are kept byte for byte as announced."""

    name: str
    addr: bytes
    port: int
    meta: bytes
    incarnation: int
    state: NodeState
    state_changed_at: float  # the time at which `state` began, on the node's clock
    vsn: bytes = VSN

    @classmethod
    def from_alive(cls, message: Alive, state_changed_at: float) -> Member:
        return cls(
            name=message.node,
            addr=message.addr,
            port=message.port,
            meta=message.meta,
            incarnation=message.incarnation,
            state=NodeState.ALIVE,
            state_changed_at=state_changed_at,
            vsn=message.vsn,
        )

    @classmethod
    def from_push_pull_entry(cls, entry: PushNodeState) -> Member:
        """Return the member as another node lists it, which doesn't say when its state began."""
        return cls(entry.name, entry.addr, entry.port, entry.meta, entry.incarnation, entry.state, 0.0, entry.vsn)

    @property
    def endpoint(self) -> Endpoint:
        """The endpoint at which gossip reaches this member."""
        return _recall_endpoint(self.addr, self.port)

    @property
    def is_live(self) -> bool:
        """True if the member is alive or suspect. A suspect member keeps its tunnel."""
        return self.state in (NodeState.ALIVE, NodeState.SUSPECT)

    def as_alive(self) -> Alive:
        return Alive(self.incarnation, self.name, self.addr, self.port, self.meta, self.vsn)

    def as_dead(self, accuser: str) -> Dead:
        """Return a dead message about this member from `accuser`, or the member's own leave if it has left."""
        if self.state is NodeState.LEFT:
            return Dead(self.incarnation, self.name, self.name)
        return Dead(self.incarnation, self.name, accuser)

    def as_push_pull_entry(self) -> PushNodeState:
        return PushNodeState(self.name, self.addr, self.port, self.meta, self.incarnation, self.state, self.vsn)
