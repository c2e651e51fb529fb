"""Moving this node to another overlay address when a live member has a better claim to the current one.

mesh/address_claims.py decides which claim is better. A move takes three steps:

    1   Wait (see MoveBackoff), because the conflict may resolve itself.
    2   Ask the helper for the next of this node's possible addresses that no known member has. If a local network
        covers that address, the helper refuses it, and the one after it is tried.
    3   Save the new claim, and only then advertise it: once members know it, a restart must not forget it.

Other nodes keep their tunnels to the old address until they hear of the new one.

A certificate is valid for one address, so an approved node moves only to an address that has been signed for it. It
does so even without a conflict if its current address isn't one of those."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field, replace
from typing import Final

from privhelper.addressing import MAX_ATTEMPT, Address, Network, derive
from privhelper.rules import own_address
from wesher.agent.local_node import LocalNode
from wesher.agent.mesh.known_nodes import KnownNodes
from wesher.agent.mesh.own_address import MoveBackoff, find_better_claimant, find_free_attempts
from wesher.agent.swim.members import Subset
from wesher.agent.swim.node import Node
from wesher.agent.tunnels.helper_client import HelperClient, HelperRefused
from wesher.agent.tunnels.peer_sync import PeerSync
from wesher.agent.waiting import wait_for_event
from wesher.common.host.clock import monotonic, seconds_since_2020
from wesher.common.metadata.node import PINNED_ATTEMPT, AddressClaim, read_overlay_addr
from wesher.common.wording.faults import Fault, read_fault
from wesher.common.wording.text import escape_name

MIN_CHECK_INTERVAL_S: Final = 0.1
"""Each check goes through all members, so checks are this far apart however often the membership changes."""

RETRY_INTERVAL_S: Final = 30.0
"""How often a node that is stuck on someone else's address looks for a free one."""

log = logging.getLogger("agent")


@dataclass(eq=False)
class AddressConflictResolver:
    """The task that moves this node. If it can't, `problem` holds the encoded fault."""

    _helper: HelperClient
    _node: Node
    _local_node: LocalNode
    _peer_sync: PeerSync
    _known_nodes: KnownNodes
    _backoff: MoveBackoff
    _own_subnets: Collection[Network]
    _changed: asyncio.Event = field(default_factory=asyncio.Event, init=False)
    _possible_rivals: Subset = field(init=False)
    problem: str = field(default="", init=False)

    def __post_init__(self) -> None:
        possible = {own_address(self._local_node.session.pinned, attempt) for attempt in range(MAX_ATTEMPT + 1)}
        self._possible_rivals = self._node.make_subset(lambda member: read_overlay_addr(member.meta) in possible)

    def on_members_changed(self) -> None:
        self._changed.set()

    async def run(self) -> None:
        """Check the claims after each membership change, and move if necessary. Raises HelperGone."""
        while True:
            await wait_for_event(self._changed, RETRY_INTERVAL_S if self.problem or self._is_misplaced else None)
            self._changed.clear()
            if self._find_rival() is not None and self._list_free_attempts():
                await asyncio.sleep(self._backoff.get_delay(monotonic()))
            rival = self._find_rival()
            if rival is not None:
                await self._give_way_to(rival)
            else:
                self.problem = ""
                if self._is_misplaced and (address := await self._move(self._list_free_attempts())):
                    log.info("this node has moved to %s, the overlay address in its certificate", address)
            await asyncio.sleep(MIN_CHECK_INTERVAL_S)

    @property
    def _is_misplaced(self) -> bool:
        """Whether this node has certificates, but none for its current address."""
        ownership = self._local_node.ownership
        return bool(ownership.signed_addresses) and not ownership.chain

    def _find_rival(self) -> str | None:
        """Return the name of a node with a better claim to this node's overlay address, or None."""
        session, ownership = self._local_node.session, self._local_node.ownership
        policy = session.build_policy(ownership.revoked)
        members = self._possible_rivals.get().values()
        return ownership.find_address_holder() or find_better_claimant(members, policy, session.claim)

    def _list_free_attempts(self) -> list[int]:
        """Return the attempts whose addresses no known member has, or none if `--address` fixes the address."""
        pinned, attempt = self._local_node.session.pinned, self._local_node.session.claim.attempt
        if attempt == PINNED_ATTEMPT:
            return []
        live = (read_overlay_addr(member.meta) for member in self._node.get_live_others())
        taken = {address for address in live if address is not None}
        taken |= {peer.overlay_addr for peer in self._peer_sync.active_peers.values()}
        if self._local_node.ownership.has_token:
            taken |= {one.address for one in self._local_node.ownership.statements.certificates}
        absent = self._known_nodes.get_overlay_addrs()
        net, name, signed = pinned.own_range, pinned.node_name, self._local_node.ownership.signed_addresses
        free = find_free_attempts(net, name, attempt, taken, absent, self._own_subnets)
        return [other for other in free if not signed or derive(net, name.encode("ascii"), other) in signed]

    async def _give_way_to(self, rival: str) -> None:
        """Move to the first free address that the helper accepts, or set `problem` if there is none."""
        before, free = self._local_node.session, self._list_free_attempts()
        if free:
            self._backoff.record_move(monotonic())  # even if every attempt fails, to limit requests to the helper
        if address := await self._move(free):
            self.problem = ""
            log.warning(
                "overlay address %s belongs to %s, which claimed it first; this node has moved to %s",
                before.address,
                rival,
                address,
            )
            return
        fault = Fault.SIGNED_ADDRESS_TAKEN if self._local_node.ownership.chain else Fault.ADDRESS_TAKEN
        if before.claim.attempt == PINNED_ATTEMPT:
            fault = Fault.GIVEN_ADDRESS_TAKEN
        self._set_and_log_problem(fault.encode(before.address, escape_name(rival)))

    async def _move(self, attempts: Iterable[int]) -> Address | None:
        """Take the address of the first attempt that the helper accepts, and return it."""
        for attempt in attempts:
            try:
                address = await self._helper.set_address(attempt)
            except HelperRefused:
                continue
            self._peer_sync.request_sync(resend=True)  # with a suffix, the hosts file has this node's address too
            claim = AddressClaim(attempt, seconds_since_2020())
            await self._local_node.change(session=replace(self._local_node.session, address=address, claim=claim))
            return address
        return None

    def _set_and_log_problem(self, problem: str) -> None:
        if problem != self.problem:
            log.error("%s", read_fault(problem))
        self.problem = problem
