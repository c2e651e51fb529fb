"""Reconnecting to remembered members that have gone missing.

Each is tried at all its known addresses until it answers or is forgotten. One answer is enough to heal the whole mesh,
because a member that was wrongly declared failed refutes that by gossip.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from math import inf
from typing import Final

from privhelper.addressing import Address
from wesher.agent.local_node import LocalNode
from wesher.agent.mesh.backoff import MAX_DELAY_AFTER_LEAVE_S, MAX_DELAY_S, RetrySchedule
from wesher.agent.mesh.known_nodes import KnownNodes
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
        self._attempts: dict[Endpoint, asyncio.Task[None]] = {}
        self._changed = asyncio.Event()
        self._changed_names = node.watch_members()
        self._live = node.make_subset(lambda member: member.is_live)

    def on_members_changed(self) -> None:
        self._changed.set()

    def retry_now(self) -> None:
        """Try all missing members now, and reset their backoff. Running attempts start again, because the kernel may
        be waiting for seconds to repeat a SYN that was lost while the network was down."""
        self._cancel_attempts()
        self._schedule.retry_now(monotonic())
        self._changed.set()

    async def run(self) -> None:
        """Keep `known_nodes` in step with gossip, and try the missing members when they are due. Never return."""
        try:
            while True:
                self._changed.clear()
                count = len(self._known_nodes.nodes)
                answered = self._node.get_answered_keys(self._changed_names)
                self._known_nodes.observe(
                    self._node.members(), self._seconds_since_2020(), answered, self._changed_names
                )
                self._changed_names.clear()
                if len(self._known_nodes.nodes) < count:
                    self._local_node.save_eventually()
                room = MAX_CONCURRENT_EXCHANGES - len(self._attempts)
                for to in self._schedule.take_due(self._find_targets(), self._attempts, room, monotonic()):
                    self._attempts[to] = asyncio.create_task(self._attempt_join(to))
                await self._wait_until_due()
                await asyncio.sleep(MIN_CHECK_INTERVAL_S)
        finally:
            self._cancel_attempts()

    def _cancel_attempts(self) -> None:
        for task in self._attempts.values():
            task.cancel()
        self._attempts.clear()

    def _find_targets(self) -> dict[Endpoint, float]:
        """Return the endpoints of the missing nodes, each with its longest delay between attempts in seconds.

        Endpoints that now belong to a live member or to this node are skipped. A revoked node looks for nobody, and
        nobody looks for it unless it may have a new key.
        """
        if self._local_node.ownership.is_revoked:
            return {}
        live = self._live.get()
        missing = self._known_nodes.list_except(live)
        seeks_revoked = any(node.last_state is LastState.REVOKED for node in missing) and self._is_successor_missing()
        targets: dict[Endpoint, float] = {}
        for node in missing:
            if node.last_state is not LastState.REVOKED or seeks_revoked:
                for to in (make_endpoint(ip.packed, self._node.identity.port) for ip in self._list_addresses(node)):
                    targets[to] = min(targets.get(to, inf), self._get_longest_delay(node))
        endings = {to.ip.packed[-4:] for to in targets}  # a quick test that suits every form of an address
        taken = {member.endpoint for member in live.values() if member.addr[-4:] in endings} if targets else ()
        return {to: delay_s for to, delay_s in targets.items() if to not in taken}

    def _is_successor_missing(self) -> bool:
        """Return whether a revoked node's address may be the only way back into the mesh. A node that is renamed gets a
        new key, and if it is the only public one, it can't call this node to say so."""
        if any(not is_hidden(member.endpoint.ip, member.meta) for member in self._node.get_live_others()):
            return False
        ownership = self._local_node.ownership
        met = {ownership.public_key, *(read_public_key(node.meta) for node in self._known_nodes.nodes)}
        return any(one.public_key not in met for one in ownership.statements.certificates)

    def _get_longest_delay(self, node: SavedNode) -> float:
        """Return the backoff limit in seconds. It is higher for a node that left, as it will call when it is back.

        A hidden node can't be called, however, so it has to keep trying.
        """
        will_call = node.last_state is LastState.LEFT and not self._node.identity.is_hidden
        return MAX_DELAY_AFTER_LEAVE_S if will_call else MAX_DELAY_S

    async def _attempt_join(self, to: Endpoint) -> None:
        await self._local_node.join(to)
        del self._attempts[to]
        self._changed.set()

    async def _wait_until_due(self) -> None:
        """Wait until a node is due or something changes. At the concurrency limit, wait for an attempt to finish."""
        due = (
            self._schedule.get_next_due_time(self._attempts) if len(self._attempts) < MAX_CONCURRENT_EXCHANGES else inf
        )
        await wait_for_event(self._changed, None if due == inf else max(0.0, due - monotonic()))
