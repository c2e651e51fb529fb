"""How a new cluster key reaches the members of a mesh with an owner: they ask for it, and receive it in a sealed box.

    this node knows an order but lacks its key     it keeps asking members that advertise the key
    a node that it joins doesn't understand it     it asks that node under each of its keys, even the closed ones
    a member asks this node                        it gets the owners' statements, and the key unless it is revoked
    a member with a newer key asks this node       this node asks back, since it may not know that member's address

The revocations travel with the key, so a node that has the key also knows whom to refuse. A box has no sender and
anyone can make one, so its key counts only if the highest order names it (mesh/ordered_keys.py).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address
from random import Random
from typing import Final

from wesher.agent.keys.rotation import PENDING_KEY_WARNING_DELAY_S, KeyRotation
from wesher.agent.local_node import LocalNode
from wesher.agent.transport import GossipTransport
from wesher.agent.tunnels.helper_client import HelperClient, HelperRefused
from wesher.agent.waiting import wait_for_event
from wesher.faults import Fault
from wesher.host.clock import monotonic
from wesher.mesh.key_holders import find_key_holders
from wesher.mesh.metadata import FINGERPRINT_SIZE
from wesher.mesh.ordered_keys import find_ordered_key, find_recipient, may_evicted_node_have_key
from wesher.mesh.statements import KeyOrder
from wesher.swim.io import Endpoint, make_endpoint
from wesher.swim.node import Node
from wesher.wire.extensions import KeyRequest, SealedKey, SignedStatement

REQUEST_INTERVAL_S: Final = 1.0
"""Seconds between two requests for a key that has just been ordered."""

FAST_REQUESTS_S: Final = 60.0
"""Seconds after which the requests become slow, because the members with the key may be gone."""

SLOW_REQUEST_INTERVAL_S: Final = 30.0


class KeyExchange:
    """Fetches the key that an owner has ordered and hands it to members. `add_statements` takes what comes with it."""

    def __init__(
        self,
        node: Node,
        gossip: GossipTransport,
        local_node: LocalNode,
        helper: HelperClient,
        key_rotation: KeyRotation,
        add_statements: Callable[[Sequence[SignedStatement]], None],
        rng: Random,
    ) -> None:
        self._node = node
        self._gossip = gossip
        self._local_node = local_node
        self._ownership = local_node.ownership
        self._helper = helper
        self._key_rotation = key_rotation
        self._add_statements = add_statements
        self._rng = rng
        self._order = self._ownership.statements.order
        self._order_seen_at = monotonic()
        self._newer_holders = asyncio.Queue[Endpoint](maxsize=1)  # an attacker can pretend to have a newer key
        self._changed = asyncio.Event()

    @property
    def problem(self) -> str:
        """An encoded fault if a revoked node may have the key in use or the ordered key is overdue, else ""."""
        order = self._order_without_key
        if order is not None and monotonic() - self._order_seen_at > PENDING_KEY_WARNING_DELAY_S:
            return Fault.KEY_UNUSED.encode(order.digest[:FINGERPRINT_SIZE].hex())
        is_unsafe = may_evicted_node_have_key(self._ownership.statements) and not self._ownership.is_evicted
        return Fault.KEY_BEFORE_EVICTION.encode() if is_unsafe else ""

    @property
    def _order_without_key(self) -> KeyOrder | None:
        """The owner's highest order for a cluster key, or None if there is none or this node has that key."""
        order = self._ownership.statements.order
        return order if find_ordered_key(self._local_node.keys, order) is None else None

    def on_statements_changed(self) -> None:
        """If the owner has ordered another key, wake the tasks that fetch it and switch to it."""
        if self._order != self._ownership.statements.order:
            self._order, self._order_seen_at = self._ownership.statements.order, monotonic()
            self._key_rotation.on_order_changed()
            self._changed.set()

    def on_key_requested(self, request: KeyRequest, source: IPv4Address | IPv6Address | None = None) -> None:
        """Reply with the sealed key if the sender may have it, else without. If it has a newer key, ask it in turn."""
        statements = self._ownership.statements
        key = find_ordered_key(self._local_node.keys, statements.order)
        recipient = find_recipient(request, statements, self._ownership.is_signed)
        self._node.send_report(request, [] if key is None or recipient is None else [_seal(key.key, recipient)])
        self._gossip.process_output()
        if source is not None and request.epoch > self._make_request().epoch and self._newer_holders.empty():
            self._newer_holders.put_nowait(make_endpoint(source.packed, self._node.identity.port))

    async def run(self) -> None:
        """Ask members for newer keys. Never return. Raise HelperGone."""
        await asyncio.gather(self._ask_for_ordered_key(), self._fetch_from_newer_holders())

    async def _fetch_from_newer_holders(self) -> None:
        """Keep asking requesters that claim a newer key. This is its own task, so a silent attacker delays nothing."""
        while True:
            await self.fetch_key(await self._newer_holders.get())

    async def _ask_for_ordered_key(self) -> None:
        """Ask members for the ordered key whenever this node lacks it. Never return."""
        while True:
            self._changed.clear()
            interval = None
            if (order := self._order_without_key) is not None:
                await self._ask_holder(order)
                is_fast = monotonic() - self._order_seen_at < FAST_REQUESTS_S
                interval = REQUEST_INTERVAL_S if is_fast else SLOW_REQUEST_INTERVAL_S
            await wait_for_event(self._changed, interval)

    async def _ask_holder(self, order: KeyOrder) -> None:
        """Ask a random one of the members that advertise the ordered key."""
        others = self._node.get_live_others()
        keys = find_key_holders(others, ()).fingerprints
        if holders := [one for one in others if order.digest[:FINGERPRINT_SIZE] in keys.get(one.name, ())]:
            await self._request_key(self._rng.choice(holders).endpoint, None)

    async def fetch_key(self, endpoint: Endpoint) -> bool:
        """Ask the node at `endpoint` for the ordered key under each key held here, since it may accept only a closed
        one. Return whether a new key was installed. Raise HelperGone."""
        for key in self._local_node.keys.raw_keys:
            if await self._request_key(endpoint, key):
                return True
        return False

    async def _request_key(self, endpoint: Endpoint, key: bytes | None) -> bool:
        """Request the ordered key, encrypting with `key` or the primary one, and return whether it was installed. Merge
        the statements in the answer, and ask again if they include a new order or this node's certificate."""
        previous = None
        while (request := self._make_request()) != previous:
            answer = await self._gossip.query_view(endpoint, request, key)
            if answer.failure:
                return False
            self._add_statements(answer.statements)
            if answer.sealed_key is not None:
                with suppress(HelperRefused):
                    if await self._key_rotation.add_ordered_key(await self._helper.open_box(answer.sealed_key)):
                        return True
            previous = request
        return False

    def _make_request(self) -> KeyRequest:
        """Return a request with this node's certificate and the ordered key's epoch, or 0 if it lacks that key."""
        order = self._ownership.statements.order
        has_key = order is not None and self._order_without_key is None
        return KeyRequest(order.epoch if order is not None and has_key else 0, self._ownership.signed_certificate)


def _seal(key: bytes, recipient: bytes) -> SealedKey:
    """Return the key in a box that only the node with the public WireGuard key `recipient` can open."""
    from nacl.bindings import crypto_box_seal  # noqa: PLC0415 - a mesh without an owner does not need PyNaCl

    return SealedKey(crypto_box_seal(key, recipient))
