"""Moving this node to another overlay address when a live member has a better claim to the current one.

A node's possible addresses are derived from its name, and an *attempt* is the number of one of them.
mesh/peers/address_claims.py decides which claim is better. A move takes three steps:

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

from privhelper.bounds import Address, Network
from wesher.agent.helper.client import HelperClient, HelperRefused
from wesher.agent.local_node import LocalNode
from wesher.agent.mesh.address.own_address import MoveBackoff, find_better_claimant, find_free_attempts
from wesher.agent.mesh.discovery.known_nodes import KnownNodes
from wesher.agent.swim.members import Subset
from wesher.agent.swim.node import Node
from wesher.agent.tunnels.peer_sync import PeerSync
from wesher.agent.waiting import wait_for_event
from wesher.common.host.clock import monotonic, seconds_since_2020
from wesher.common.metadata.node import PINNED_ATTEMPT, AddressClaim, read_overlay_addr
from wesher.common.wording.faults import Fault, read_fault
from wesher.common.wording.text import escape_name
from wesher.warden.addressing import MAX_ATTEMPT, derive
from wesher.warden.rules import own_address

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
            must_retry = bool(self.problem) or self._is_at_unsigned_address
            await wait_for_event(self._changed, RETRY_INTERVAL_S if must_retry else None)
            self._changed.clear()

            is_about_to_move = self._find_rival() is not None and bool(self._list_free_attempts())
            if is_about_to_move:
                await asyncio.sleep(self._backoff.get_delay(monotonic()))  # the conflict may resolve itself meanwhile

            rival = self._find_rival()  # look again, because the claims may have changed during the wait
            if rival is not None:
                await self._give_way_to(rival)
            else:
                self.problem = ""
                if self._is_at_unsigned_address:
                    await self._move_to_signed_address()
            await asyncio.sleep(MIN_CHECK_INTERVAL_S)

    @property
    def _is_at_unsigned_address(self) -> bool:
        """Whether this node has certificates, but none for its current address."""
        ownership = self._local_node.ownership
        return bool(ownership.signed_addresses) and not ownership.chain

    def _find_rival(self) -> str | None:
        """Return the name of a node with a better claim to this node's overlay address, or None."""
        session = self._local_node.session
        ownership = self._local_node.ownership
        policy = session.build_policy(ownership.revoked)
        members = self._possible_rivals.get().values()
        return ownership.find_address_holder() or find_better_claimant(members, policy, session.claim)

    def _list_free_attempts(self) -> list[int]:
        """Return the attempts that this node could move to, the best first. An attempt is a number from which, together
        with the node's name, an overlay address is derived."""
        session = self._local_node.session
        if session.claim.attempt == PINNED_ATTEMPT:
            return []  # `--address` fixes the address

        net = session.pinned.own_range
        name = session.pinned.node_name
        taken = self._list_taken_addresses()
        absent = self._known_nodes.get_overlay_addrs()  # these are tried later, because their nodes may come back
        attempts = find_free_attempts(net, name, session.claim.attempt, taken, absent, self._own_subnets)

        signed_addresses = self._local_node.ownership.signed_addresses
        if not signed_addresses:
            return attempts
        # An approved node can only move to an address in one of its certificates.
        return [attempt for attempt in attempts if derive(net, name.encode("ascii"), attempt) in signed_addresses]

    def _list_taken_addresses(self) -> set[Address]:
        """Return the overlay addresses of live members and active peers. If a token has admitted this node, add those
        that an owner has signed for any node."""
        advertised = (read_overlay_addr(member.meta) for member in self._node.get_live_others())
        taken = {address for address in advertised if address is not None}
        taken |= {peer.overlay_addr for peer in self._peer_sync.active_peers.values()}

        ownership = self._local_node.ownership
        if ownership.has_token:
            taken |= {certificate.address for certificate in ownership.statements.certificates}
        return taken

    async def _give_way_to(self, rival: str) -> None:
        """Move to the first free address that the helper accepts, or set `problem` if there is none."""
        former_session = self._local_node.session
        attempts = self._list_free_attempts()
        if attempts:
            self._backoff.record_move(monotonic())  # even if every attempt fails, to limit requests to the helper

        address = await self._move(attempts)
        if address is not None:
            self.problem = ""
            log.warning(
                "overlay address %s belongs to %s, which claimed it first; this node has moved to %s",
                former_session.address,
                rival,
                address,
            )
            return

        if former_session.claim.attempt == PINNED_ATTEMPT:
            fault = Fault.GIVEN_ADDRESS_TAKEN
        elif self._local_node.ownership.chain:
            fault = Fault.SIGNED_ADDRESS_TAKEN
        else:
            fault = Fault.ADDRESS_TAKEN
        self._set_and_log_problem(fault.encode(former_session.address, escape_name(rival)))

    async def _move_to_signed_address(self) -> None:
        address = await self._move(self._list_free_attempts())
        if address is not None:
            log.info("this node has moved to %s, the overlay address in its certificate", address)

    async def _move(self, attempts: Iterable[int]) -> Address | None:
        """Take the address of the first attempt that the helper accepts, and return it, or None if it accepts none."""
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
