"""Reconnecting to remembered members that have gone missing.

Each is tried at all its known addresses until it answers or is forgotten. One answer is enough to heal the whole mesh,
because a member that was wrongly declared failed refutes that by gossip.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable, Sequence
from ipaddress import ip_address
from math import inf
from typing import Final

from privhelper.bounds import Address
from wesher.agent.local_node import LocalNode
from wesher.agent.mesh.discovery.backoff import MAX_DELAY_AFTER_LEAVE_S, MAX_DELAY_S, RetrySchedule
from wesher.agent.mesh.discovery.known_nodes import KnownNodes
from wesher.agent.swim.member import Member
from wesher.agent.swim.node import Node
from wesher.agent.waiting import wait_for_event
from wesher.common.host.clock import monotonic
from wesher.common.metadata.node import is_hidden, read_public_key
from wesher.common.state.saved_state import LastState, SavedNode
from wesher.common.wire.endpoint import Endpoint, make_endpoint

MAX_CONCURRENT_EXCHANGES: Final = 32
"""A quarter of the streams that a node may dial at once, which leaves room for other work."""

MIN_CHECK_INTERVAL_S: Final = 0.2
"""Each check walks through all members, and the membership may change many times per second."""


class Reconnector:
    """Keeps `known_nodes` up to date, and tries the missing ones at the addresses from `list_addresses`."""

    def __init__(
        self,
        node: Node,
        local_node: LocalNode,
        known_nodes: KnownNodes,
        schedule: RetrySchedule[Endpoint],
        seconds_since_2020: Callable[[], int],
        list_addresses: Callable[[SavedNode], Iterable[Address]],
    ) -> None:
        self._node = node
        self._local_node = local_node
        self._known_nodes = known_nodes
        self._schedule = schedule
        self._seconds_since_2020 = seconds_since_2020
        self._list_addresses = list_addresses

        self._attempts: dict[Endpoint, asyncio.Task[None]] = {}  # the joins that are running
        self._wake_up = asyncio.Event()  # set to have `run` check again
        self._changed_names = node.watch_members()  # `node` adds the name of each member that changes to this set
        self._live_members = node.make_subset(lambda member: member.is_live)

    def on_members_changed(self) -> None:
        self._wake_up.set()

    def retry_now(self) -> None:
        """Try all missing members now, and reset their backoff. Running attempts start again, because the kernel may
        be waiting for seconds to repeat a SYN that was lost while the network was down."""
        self._cancel_attempts()
        self._schedule.retry_now(monotonic())
        self._wake_up.set()

    async def run(self) -> None:
        """Keep `known_nodes` in step with gossip, and try the missing members when they are due. Never return."""
        try:
            while True:
                self._wake_up.clear()
                self._update_known_nodes()
                self._start_due_attempts()
                await self._wait_until_due()
                await asyncio.sleep(MIN_CHECK_INTERVAL_S)
        finally:
            self._cancel_attempts()

    def _update_known_nodes(self) -> None:
        """Record the members that have changed, and schedule a save if that leaves fewer known nodes."""
        count_before = len(self._known_nodes.nodes)
        answered_keys = self._node.get_answered_keys(self._changed_names)
        self._known_nodes.observe(self._node.members(), self._seconds_since_2020(), answered_keys, self._changed_names)
        self._changed_names.clear()
        if len(self._known_nodes.nodes) < count_before:
            self._local_node.save_eventually()

    def _start_due_attempts(self) -> None:
        room = MAX_CONCURRENT_EXCHANGES - len(self._attempts)
        for to in self._schedule.take_due(self._find_targets(), self._attempts, room, monotonic()):
            self._attempts[to] = asyncio.create_task(self._attempt_join(to))

    def _cancel_attempts(self) -> None:
        for task in self._attempts.values():
            task.cancel()
        self._attempts.clear()

    def _find_targets(self) -> dict[Endpoint, float]:
        """Return the endpoints of the missing nodes, each with its backoff limit in seconds.

        Endpoints that now belong to a live member or to this node are skipped. If this node is revoked, the result is
        empty.
        """
        if self._local_node.ownership.is_revoked:
            return {}

        live_members = self._live_members.get()
        targets: dict[Endpoint, float] = {}
        for node in self._list_nodes_to_seek(live_members):
            for ip in self._list_addresses(node):
                to = make_endpoint(ip.packed, self._node.identity.port)
                limit_s = self._get_longest_delay(node)
                targets[to] = min(limit_s, targets.get(to, inf))  # if nodes share an endpoint, the lowest limit wins
        if not targets:
            return {}

        self._remove_member_endpoints(targets, live_members.values())  # this node is one of the live members
        return targets

    @staticmethod
    def _remove_member_endpoints(targets: dict[Endpoint, float], members: Iterable[Member]) -> None:
        """Remove the endpoints of `members` from `targets`."""
        # Building every member's `endpoint` would be slow, so first rule out most members by their raw address. An IPv4
        # address may be stored in 4 bytes or in 16, so compare the last four, which are the same in both forms.
        target_suffixes = {to.ip.packed[-4:] for to in targets}
        for member in members:
            may_be_target = member.addr[-4:] in target_suffixes
            if may_be_target:
                targets.pop(member.endpoint, None)

    def _list_nodes_to_seek(self, live_names: Collection[str]) -> Sequence[SavedNode]:
        """Return the known nodes that aren't live. Revoked ones are left out, unless this node may need them. A dozing
        node also leaves out hidden ones, which will call a public node when they are back."""
        missing_nodes = self._known_nodes.list_except(live_names)
        if self._node.is_dozing(monotonic()):
            missing_nodes = [node for node in missing_nodes if not is_hidden(ip_address(node.gossip_addr), node.meta)]

        unrevoked_nodes = [node for node in missing_nodes if node.last_state is not LastState.REVOKED]
        has_revoked = len(unrevoked_nodes) < len(missing_nodes)
        if has_revoked and self._may_need_revoked_nodes():
            return missing_nodes
        return unrevoked_nodes

    def _may_need_revoked_nodes(self) -> bool:
        """Return whether a revoked node's address may be the only way back into the mesh. That is so if no public
        member is live, and an owner has approved a key that this node has never met.

        A node that is renamed gets a new key, and if it is the only public one, it can't call this node to say so.
        """
        if any(not is_hidden(member.endpoint.ip, member.meta) for member in self._node.get_live_others()):
            return False
        ownership = self._local_node.ownership
        known_keys = {read_public_key(node.meta) for node in self._known_nodes.nodes}
        known_keys.add(ownership.public_key)
        return any(certificate.public_key not in known_keys for certificate in ownership.statements.certificates)

    def _get_longest_delay(self, node: SavedNode) -> float:
        """Return the backoff limit in seconds. It is higher for a node that left, as it will call when it is back.

        A hidden node can't be called, however, so it has to keep trying.
        """
        will_call = node.last_state is LastState.LEFT and not self._node.identity.is_hidden
        return MAX_DELAY_AFTER_LEAVE_S if will_call else MAX_DELAY_S

    async def _attempt_join(self, to: Endpoint) -> None:
        await self._local_node.join(to)
        del self._attempts[to]
        self._wake_up.set()

    async def _wait_until_due(self) -> None:
        """Wait until a node is due or something changes. At the concurrency limit, wait for an attempt to finish."""
        timeout_s = None
        if len(self._attempts) < MAX_CONCURRENT_EXCHANGES:
            due = self._schedule.get_next_due_time(self._attempts)
            if due != inf:
                timeout_s = max(0.0, due - monotonic())
        await wait_for_event(self._wake_up, timeout_s)
