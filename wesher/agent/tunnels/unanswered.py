"""The task that gets handshakes accepted again after a node's clock has gone back.

It advertises which peers ignore this node's handshakes, and resets the peers that say the same of this node.
mesh/paths/unanswered.py has the reason and the rules."""

from __future__ import annotations

from math import inf
from typing import Final

from wesher.agent.local_node import LocalNode
from wesher.agent.mesh.paths.unanswered import RequestedResets, UnansweredPeers, make_bitmap
from wesher.agent.swim.member import Member
from wesher.agent.swim.node import Node
from wesher.agent.tunnels.path_monitor import PathMonitor
from wesher.common.host.clock import monotonic
from wesher.common.metadata.node import decode, decode_or_none

MIN_ADVERTISING_INTERVAL_S: Final = 5.0  # each change is gossiped to the whole mesh


class HandshakeRecovery:
    """The task itself. It needs no readings of WireGuard's counters beyond those that `path_monitor` takes anyway."""

    def __init__(self, node: Node, local_node: LocalNode, path_monitor: PathMonitor) -> None:
        self.unanswered = UnansweredPeers()
        self._local_node = local_node
        self._monitor = path_monitor
        self._own_bit = make_bitmap([local_node.session.pinned.public_key])
        self._requesters = node.make_subset(self._lists_this_node)
        self._resets = RequestedResets(path_monitor.get_quiet_since)
        self._advertised: set[bytes] = set()
        self._advertised_at = -inf

    async def run(self) -> None:
        """Update the list of unanswered peers and carry out requested resets at each reading, until cancelled."""
        while True:
            statuses = await self._monitor.read_counters(within_s=inf)
            self.unanswered.observe(statuses, lambda key: self._monitor.get_reach(key).is_live, monotonic())
            self._advertise()

            requesters = self._requesters.get().values()
            requests = {decode(member.meta).public_key: member.incarnation for member in requesters}
            for key in self._resets.take_due(requests, statuses, monotonic()):
                self._monitor.forget_timestamp(key)

    def _advertise(self) -> None:
        keys = {key for key in self.unanswered.public_keys if not self._monitor.get_reach(key).is_go_node}
        if keys != self._advertised and monotonic() >= self._advertised_at + MIN_ADVERTISING_INTERVAL_S:
            self._advertised = keys
            self._advertised_at = monotonic()
            self._local_node.advertise_unanswered(make_bitmap(keys))

    def _lists_this_node(self, member: Member) -> bool:
        meta = decode_or_none(member.meta)
        return meta is not None and bool(meta.unanswered & self._own_bit)
