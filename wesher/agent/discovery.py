"""The search for other members: the contacts of --join, and the members that this node remembers.

    with --join      try the contacts for ever, and from the start also each remembered member that is missing
    without --join   the same, with the last known members as the contacts until one of them has answered

The contacts may be gone. Then the remembered members lead to the cluster.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from ipaddress import ip_address
from random import Random

from privhelper.addressing import Address
from wesher.agent.clock import seconds_since_2020
from wesher.agent.join import ClusterJoin, list_endpoints
from wesher.agent.local_node import LocalNode
from wesher.agent.member_addresses import MemberAddresses
from wesher.agent.reconnect import Reconnector
from wesher.agent.source_addr import is_of_this_host
from wesher.agent_config import AgentConfig
from wesher.faults import Fault, list_names
from wesher.mesh.backoff import Backoff, RetrySchedule
from wesher.mesh.known_nodes import KnownNodes
from wesher.mesh.metadata import decode_or_none, is_hidden
from wesher.mesh.saved_state import LastState, SavedNode
from wesher.options import Contact
from wesher.swim.io import Endpoint
from wesher.swim.member import Member
from wesher.swim.node import Node
from wesher.text import escape_name


class MemberDiscovery:
    """Joins the cluster with `node`, and finds missing members again."""

    def __init__(
        self,
        config: AgentConfig,
        node: Node,
        local_node: LocalNode,
        known_nodes: KnownNodes,
        rng: Random,
        addresses: MemberAddresses,
        ask_address: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self._is_bound_to_all = ip_address(config.bind_addr).is_unspecified
        self._has_join_contacts = bool(config.join)
        self._node = node
        self._known_nodes = known_nodes
        self._cluster_join = ClusterJoin(
            node,
            local_node,
            lambda: config.join or list_last_known_contacts(known_nodes),
            self._is_own,
            rng,
            Backoff(rng),
            ask_address,
        )
        self._addresses = addresses
        self._reconnector = Reconnector(
            node, local_node, known_nodes, RetrySchedule(rng), seconds_since_2020, self._list_addresses
        )

    def list_problems(self, *, is_refusal_explained: bool) -> list[str]:
        """Return the faults of the contacts. `is_refusal_explained`: another fault is the reason why the members do not
        accept this node."""
        joining = self._cluster_join
        found = []
        # Hidden members have to call this node, so it means nothing that they don't answer.
        can_call = self._has_join_contacts or not all(map(_is_hidden_node, self._known_nodes.nodes))
        is_explained = is_refusal_explained and joining.contact_fault is Fault.NOT_ACCEPTED
        if joining.unanswered_contacts and can_call and not is_explained:
            found.append(joining.contact_fault.encode(list_names(joining.unanswered_contacts)))
        if self._has_join_contacts:
            if joining.self_contacts:
                found.append(Fault.JOINS_ITSELF.encode(list_names(joining.self_contacts)))
            # A remembered member with the address of a contact is shown as failed or left. A token for containers has
            # also the private address of a member in a cloud, which may lead nowhere from here.
            nodes = self._known_nodes.nodes
            metas = [meta for node in nodes if (meta := decode_or_none(node.meta)) is not None]
            known = {address for node in nodes for address in (node.gossip_addr, node.proven_addr)}
            known |= {str(address) for meta in metas for address in (meta.local_addr, meta.alternate_addr)}
            for host, ends in joining.missing_contacts.items():
                if known.isdisjoint(str(end.ip) for end in ends):
                    found.append(Fault.CONTACT_MISSING.encode(escape_name(host)))
        return found

    def on_members_changed(self) -> None:
        """Wake the search for missing members, because the membership has changed."""
        self._reconnector.on_members_changed()

    def on_member_gone(self, member: Member) -> None:
        """Resolve the contacts again soon if one of them led to `member`, because its DNS name may have moved on."""
        if not self._cluster_join.resolved.isdisjoint(list_endpoints(member)):
            self._cluster_join.retry_now()

    def retry_now(self) -> None:
        """Try all contacts and missing members at once, and again soon."""
        self._cluster_join.retry_now()
        self._reconnector.retry_now()

    async def run(self) -> None:
        """Join the cluster, and look for missing members. Never return."""
        await asyncio.gather(self._join_contacts(), self._reconnector.run())

    async def _join_contacts(self) -> None:
        await self._cluster_join.join()
        if self._has_join_contacts:
            await self._cluster_join.keep_retrying()

    def _list_addresses(self, node: SavedNode) -> list[Address]:
        """Return where to look for a missing node. A hidden one may still be reached through its tunnel."""
        advertised = ip_address(node.gossip_addr)
        found = self._addresses.list(advertised, node.meta, node.proven_ip)
        return [advertised, *found] if is_hidden(advertised, node.meta) else found

    def _is_own(self, endpoint: Endpoint) -> bool:
        """Return whether `endpoint` is this node, at any address to which gossip is bound."""
        own = self._node.identity
        if endpoint.port != own.port or not self._is_bound_to_all:
            return endpoint == own.endpoint
        return endpoint == own.endpoint or is_of_this_host(endpoint.ip)


def list_last_known_contacts(known_nodes: KnownNodes) -> Sequence[Contact]:
    """Return the remembered members as contacts at this node's port; those that left only if there are no others, and
    hidden ones likewise, because they join this node themselves."""
    nodes = [node for node in known_nodes.nodes if node.last_state is not LastState.EVICTED]
    public = [node for node in nodes if not _is_hidden_node(node)]
    stayed = [node for node in public if node.last_state is not LastState.LEFT]
    addresses = (address for node in stayed or public or nodes for address in (node.gossip_addr, node.proven_addr))
    return [Contact(address, 0) for address in dict.fromkeys(addresses) if address]


def _is_hidden_node(node: SavedNode) -> bool:
    return is_hidden(ip_address(node.gossip_addr), node.meta)
