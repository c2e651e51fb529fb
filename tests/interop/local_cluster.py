"""A cluster on one machine: Go peers, wesher's nodes and scripted peers, each with its own address.

All have the same key and short timers, so a test does not wait long. At the end, the Go peers stop first. Otherwise
they would complain about the end of the others.
"""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from ipaddress import IPv6Address, ip_address
from types import TracebackType
from typing import Any, Final, Self

from tests.interop.go import GoPeer, GoPeers
from tests.interop.loopback import Loopback
from tests.interop.our_peers import KEY, QUICK, OurNode, RawPeer, get_loop
from tests.lab import until
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.messages import NodeState, PushNodeState
from wesher.launcher.sockets import bind

GO_QUICK: Final = {
    "preset": "lan",
    "probe_interval": QUICK.probe_interval,
    "probe_timeout": QUICK.probe_timeout,
    "gossip_interval": QUICK.gossip_interval,
    "push_pull_interval": QUICK.push_pull_interval,
    "gossip_to_the_dead": QUICK.gossip_to_the_dead,
    "suspicion_mult": QUICK.suspicion_mult,
    "tcp_timeout": QUICK.stream_timeout,
}
"""The timers of QUICK for a Go peer."""

GOSSIP_ONLY: Final = {"probe_interval": 600.0, "push_pull_interval": 600.0}
"""Timings without probes and full exchanges. So a silent member stays alive, and only gossip carries messages."""

Peer = GoPeer | OurNode
"""A peer that a test can ask. The functions below work for both kinds."""


class LocalCluster:
    """All peers of a test. They end when the block ends."""

    def __init__(self, peers: GoPeers, loopback: Loopback) -> None:
        self.peers = peers
        self._loopback = loopback
        self.nodes: list[OurNode] = []
        self._raw: list[RawPeer] = []
        self._ports6 = iter(range(loopback.port, loopback.port + 1000))

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for peer in self.peers.all:  # stop all first, otherwise the last would complain about the first
            if peer.alive():
                peer.signal(signal.SIGSTOP)
        for peer in self.peers.all:
            peer.close()
        for node in self.nodes:
            node.kill()
        for raw in self._raw:
            raw.close()
        faults = get_loop().take_faults()
        if kind is None:
            assert faults == [], "unhandled exceptions in a node of wesher"

    def new_endpoint(self) -> Endpoint:
        """Return an endpoint that no other peer has."""
        return Endpoint(ip_address(self._loopback.address()), self._loopback.port)

    def new_ipv6_endpoint(self) -> Endpoint:
        """Return an endpoint with the only IPv6 loopback address, and a port that no other peer has."""
        for port in self._ports6:
            try:
                opened = bind(IPv6Address("::1"), port)
            except OSError:
                continue
            for each in opened:
                each.close()
            return Endpoint(IPv6Address("::1"), port)
        raise AssertionError("no port of ::1 is free")

    def start_go(self, name: str, endpoint: Endpoint | None = None, **settings: Any) -> GoPeer:
        """Start a Go peer with short timers. `settings` are those of GoPeer."""
        endpoint = endpoint or self.new_endpoint()
        return self.peers.start(name, str(endpoint.ip), endpoint.port, **{"key": KEY, **GO_QUICK, **settings})

    def start_ours(self, name: str, endpoint: Endpoint | None = None, **settings: Any) -> OurNode:
        """Start a node of wesher. `settings` are those of OurNode."""
        node = OurNode(name, endpoint or self.new_endpoint(), **{"meta": f"of {name}".encode(), **settings})
        self.nodes.append(node)
        return node

    def start_peer(self, kind: str, name: str, endpoint: Endpoint | None = None, **timings: float) -> Peer:
        """Start a Go peer if `kind` is "go", or else a node of wesher. `timings` are fields of SwimConfig."""
        if kind == "go":
            return self.start_go(name, endpoint, **timings)
        return self.start_ours(name, endpoint, config=replace(QUICK, **timings))

    def start_raw(self, name: str, endpoint: Endpoint | None = None, **settings: Any) -> RawPeer:
        """Start a scripted peer. `settings` are those of RawPeer."""
        peer = RawPeer(name, endpoint or self.new_endpoint(), **settings)
        self._raw.append(peer)
        return peer

    def view(self, of: Peer) -> dict[str, PushNodeState]:
        """Return everything that a peer knows, as it sends it in a push/pull. Its own entry is included."""
        if isinstance(of, OurNode):
            return {name: member.as_push_pull_entry() for name, member in of.members().items()}
        if not self._raw:
            self.start_raw("onlooker")
        return self._raw[0].view(at(of))

    def state(self, of: Peer, name: str) -> NodeState | None:
        """Return the state of a member in the view of a peer. If the peer does not know the member, return None."""
        entry = self.view(of).get(name)
        return None if entry is None else entry.state

    # --- waiting for a common state

    def until_all_know(self, *peers: Peer, within: float = 10) -> None:
        """Wait until every peer sees exactly these peers as alive, with the metadata that they announce."""
        metas = {peer.name: meta(peer) for peer in peers}
        self._until(peers, lambda peer: live(self.view(peer)) == metas, within, f"{len(metas)} are known")

    def until_they_know(self, peers: Iterable[Peer], names: set[str], within: float = 10) -> None:
        """Wait until every peer remembers exactly these members, alive or not."""
        self._until(peers, lambda peer: set(self.view(peer)) == names, within, f"{sorted(names)} are remembered")

    def until_state(self, peers: Iterable[Peer], name: str, state: NodeState, within: float = 10) -> None:
        """Wait until the member has this state in the view of every peer."""
        self._until(peers, lambda peer: self.state(peer, name) is state, within, f"{name} is {state.name}")

    def _until(self, peers: Iterable[Peer], condition: Callable[[Peer], bool], within: float, what: str) -> None:
        for peer in peers:
            until(partial(condition, peer), within, f"at {peer.name}: {what}")


def at(peer: Peer | RawPeer) -> Endpoint:
    """Return the endpoint of a peer."""
    return Endpoint(ip_address(peer.address), peer.port) if isinstance(peer, GoPeer) else peer.at


def meta(peer: Peer) -> bytes:
    """Return the metadata that a peer announces."""
    return bytes.fromhex(peer.local()["meta"]) if isinstance(peer, GoPeer) else peer.members()[peer.name].meta


def events_about(peer: Peer, name: str) -> list[str]:
    """Return the events that a peer has reported about a member: "join", "update", "leave" or "conflict"."""
    if isinstance(peer, OurNode):
        return peer.events_about(name)
    words = ("join", "update", "leave", "conflict")
    return [event["event"] for event in list(peer.events) if event["event"] in words and event["name"] == name]


def until_events(peer: Peer, name: str, *words: str) -> None:
    """Wait until a peer has reported exactly these events about a member. A Go peer's events arrive late, through a
    pipe."""
    until(lambda: events_about(peer, name) == list(words), 10, f"{peer.name} reports of {name}: {', '.join(words)}")


def join(joiner: Peer, contact: Peer | RawPeer) -> None:
    """Let `joiner` join the cluster through `contact`."""
    if isinstance(joiner, GoPeer):
        assert joiner.join(str(at(contact))) == 1
    else:
        assert joiner.join(at(contact)) == ""


def live(view: dict[str, PushNodeState]) -> dict[str, bytes]:
    """Return the metadata of all members that are alive or suspect in a view, by name."""
    return {entry.name: entry.meta for entry in view.values() if entry.state in (NodeState.ALIVE, NodeState.SUSPECT)}
