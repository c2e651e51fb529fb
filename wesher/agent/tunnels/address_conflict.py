"""The change of this node's overlay address when a live member has the better claim to it.

The rules that compare two claims are in `wesher/mesh/address_claims.py`. The steps of a change are:

    1   wait (see MoveBackoff); the conflict may end by itself
    2   ask the helper for the next of this node's possible addresses that no known member has. If the helper refuses
        it, because a local network covers it, try the next one
    3   save the new claim, and then announce it. Members know it from then on, so a restart must not forget it

Nothing else changes meanwhile. Other nodes keep their tunnels to the old address until they receive the new one."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection
from dataclasses import replace
from typing import Final

from privhelper.addressing import Network
from wesher.agent.local_node import LocalNode
from wesher.agent.tunnels.helper_client import HelperClient, HelperRefused
from wesher.agent.tunnels.peer_sync import PeerSync
from wesher.agent.waiting import wait_for_event
from wesher.faults import Fault, read_fault
from wesher.host.clock import monotonic, seconds_since_2020
from wesher.mesh.known_nodes import KnownNodes
from wesher.mesh.metadata import PINNED_ATTEMPT, AddressClaim, read_overlay_addr
from wesher.mesh.own_address import MoveBackoff, find_better_claimant, find_free_attempts
from wesher.swim.node import Node
from wesher.text import escape_name

MIN_CHECK_INTERVAL_S: Final = 0.1
"""Seconds between two checks of all members, however often members change."""

RETRY_INTERVAL_S: Final = 30.0
"""Seconds between two tries while this node has no right to its address. Another address may have become free."""

log = logging.getLogger("agent")


class AddressConflictResolver:
    """The task that changes this node's overlay address if a member has the better claim to it.
    `problem` is the reason why this node keeps an address without the right to it, or empty."""

    def __init__(
        self,
        helper: HelperClient,
        node: Node,
        local_node: LocalNode,
        peer_sync: PeerSync,
        known_nodes: KnownNodes,
        backoff: MoveBackoff,
        networks_behind: Collection[Network],
    ) -> None:
        self.problem = ""
        self._helper = helper
        self._node = node
        self._local_node = local_node
        self._peer_sync = peer_sync
        self._known_nodes = known_nodes
        self._backoff = backoff
        self._networks_behind = networks_behind
        self._changed = asyncio.Event()

    def on_members_changed(self) -> None:
        """Check again, because a member has come, gone or changed its claim."""
        self._changed.set()

    async def run(self) -> None:
        """Check the claims after each change of the members, and change the address if necessary. Raise HelperGone."""
        while True:
            await wait_for_event(self._changed, RETRY_INTERVAL_S if self.problem else None)
            self._changed.clear()
            if self._find_rival() is not None and self._list_free_attempts():
                await asyncio.sleep(self._backoff.get_delay(monotonic()))
            rival = self._find_rival()
            if rival is not None:
                await self._change_address(rival)
            else:
                self.problem = ""
            await asyncio.sleep(MIN_CHECK_INTERVAL_S)

    def _find_rival(self) -> str | None:
        session, revoked = self._local_node.session, self._local_node.ownership.revoked
        return find_better_claimant(self._node.members(), session.build_policy(revoked), session.claim)

    def _list_free_attempts(self) -> list[int]:
        """Return the attempts with addresses that no known member has. Return none if the address was given."""
        pinned, attempt = self._local_node.session.pinned, self._local_node.session.claim.attempt
        if attempt == PINNED_ATTEMPT:
            return []
        live = (read_overlay_addr(member.meta) for member in self._node.get_live_others())
        taken = {address for address in live if address is not None}
        taken |= {peer.overlay_addr for peer in self._peer_sync.active_peers.values()}
        absent = self._known_nodes.get_overlay_addrs()
        return find_free_attempts(pinned.overlay_net, pinned.node_name, attempt, taken, absent, self._networks_behind)

    async def _change_address(self, rival: str) -> None:
        before, free = self._local_node.session, self._list_free_attempts()
        if free:
            self._backoff.record_move(monotonic())  # even if no try succeeds, to limit the requests to the helper
        for attempt in free:
            try:
                address = await self._helper.set_address(attempt)
            except HelperRefused:
                continue
            log.warning(
                "overlay address %s belongs to %s, which claimed it first; this node has %s now",
                before.address,
                rival,
                address,
            )
            self.problem = ""
            self._peer_sync.request_sync()
            claim = AddressClaim(attempt, seconds_since_2020())
            await self._local_node.change(session=replace(before, address=address, claim=claim))
            return
        fault = Fault.GIVEN_ADDRESS_TAKEN if before.claim.attempt == PINNED_ATTEMPT else Fault.ADDRESS_TAKEN
        self._set_problem(fault.encode(before.address, escape_name(rival)))

    def _set_problem(self, problem: str) -> None:
        if problem != self.problem:
            log.error("%s", read_fault(problem))
        self.problem = problem
