"""The two searches for other nodes, which run side by side: for the contacts, and for remembered members.

    with --join      try the contacts indefinitely, and from the start every remembered member that is missing
    without --join   the same, with the last known members as contacts until one of them answers

If the contacts are gone for good, the node still finds the mesh through the members it remembers.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from ipaddress import ip_address
from random import Random

from privhelper.bounds import Address
from wesher.agent.core import Core
from wesher.agent.discovery.join import ClusterJoin, list_endpoints
from wesher.agent.discovery.member_addresses import MemberAddresses
from wesher.agent.discovery.reconnect import Reconnector
from wesher.agent.local_node import LocalNode
from wesher.agent.mesh.address.other_net import describe_other_net
from wesher.agent.mesh.discovery.backoff import Backoff, RetrySchedule
from wesher.agent.mesh.discovery.known_nodes import KnownNodes
from wesher.agent.swim.event import (
    DozeEnded,
    Event,
    MemberEvicted,
    MemberForgotten,
    MemberGone,
    MemberJoined,
    MemberUpdated,
)
from wesher.agent.swim.node import Node
from wesher.common.config.agent import AgentConfig
from wesher.common.config.options import Contact
from wesher.common.host.addresses import is_of_this_host
from wesher.common.host.clock import seconds_since_2020
from wesher.common.metadata.node import decode_or_none, is_hidden, is_transient
from wesher.common.state.saved_state import LastState, SavedNode
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wording.faults import Fault, encode_names
from wesher.common.wording.text import escape_name


class MemberDiscovery:
    """Joins the mesh, and finds members again when they go missing."""

    def __init__(
        self,
        config: AgentConfig,
        node: Node,
        local_node: LocalNode,
        known_nodes: KnownNodes,
        rng: Random,
        addresses: MemberAddresses,
        ask_address: Callable[[], Awaitable[None]] | None = None,
        on_resolved: Callable[[Contact, Sequence[Endpoint]], None] = lambda *_: None,
    ) -> None:
        self._is_bound_to_all = ip_address(config.bind_addr).is_unspecified
        self._has_join_contacts = bool(config.join)
        self._node = node
        self._local_node = local_node
        self._known_nodes = known_nodes

        self._cluster_join = ClusterJoin(
            node,
            local_node,
            get_contacts=lambda: config.join or list_last_known_contacts(known_nodes),
            is_own=self._is_own_endpoint,
            rng=rng,
            backoff=Backoff(rng),
            ask_address=ask_address,
            interface=config.interface,
            on_resolved=on_resolved,
            split_domains=config.split_domains,
        )

        self._addresses = addresses
        self._reconnector = Reconnector(
            node, local_node, known_nodes, RetrySchedule(rng), seconds_since_2020, self._list_addresses
        )

    @classmethod
    def from_core(cls, core: Core, ask_address: Callable[[], Awaitable[None]]) -> MemberDiscovery:
        addresses = MemberAddresses(core.node.identity, core.local_node.session.pinned.accepted_subnets)
        on_resolved = core.gossip.dialler.on_contact_resolved
        return cls(
            core.config, core.node, core.local_node, core.known_nodes, core.rng, addresses, ask_address, on_resolved
        )

    @property
    def is_turned_away(self) -> bool:
        """Whether this node is alone although a contact has answered."""
        return self._cluster_join.contact_fault is Fault.NOT_ACCEPTED and not self._node.has_live_others()

    def list_problems(self, *, is_refusal_explained: bool) -> list[str]:
        """Return the encoded faults for contacts that don't answer, don't accept this node, have another overlay net,
        or are this node itself.

        `is_refusal_explained` means that the caller already reports why the contacts don't accept this node. The fault
        NOT_ACCEPTED would add nothing to that, and is left out.
        """
        cluster_join = self._cluster_join
        problems = []
        is_redundant = is_refusal_explained and cluster_join.contact_fault is Fault.NOT_ACCEPTED
        if cluster_join.unanswered_contacts and self._expects_answers() and not is_redundant:
            problems.append(cluster_join.contact_fault.encode(encode_names(cluster_join.unanswered_contacts)))

        if self._has_join_contacts:
            if cluster_join.self_contacts:
                problems.append(Fault.JOINS_ITSELF.encode(encode_names(cluster_join.self_contacts)))
            problems += self._describe_missing_contacts()

            pinned = self._local_node.session.pinned
            others = [member for member in self._node.members() if member.is_live and member.name != pinned.node_name]
            if other_net := describe_other_net(pinned.overlay_net, others, cluster_join.contact_endpoints):
                problems.append(other_net)
        return problems

    def _expects_answers(self) -> bool:
        """Return whether there is anybody that this node can call. Hidden members have to call this node instead, so
        it means nothing that they don't answer."""
        if self._has_join_contacts:
            return True
        return any(not is_transient(node.meta) and not _is_hidden_node(node) for node in self._known_nodes.nodes)

    def _describe_missing_contacts(self) -> list[str]:
        """Return an encoded fault for each contact that doesn't answer or resolve, although the mesh has been found.

        A contact that is a remembered member is skipped, because the status already shows whether that member has
        failed or left. Any of the member's addresses counts, even a private one. A token for containers lists a cloud
        node's private address as a contact, and it is no fault if that address is unreachable from here.
        """
        missing_contacts = self._cluster_join.missing_contacts
        if not missing_contacts:
            return []

        remembered_addresses = self._list_remembered_addresses()
        problems = []
        for host, endpoints in missing_contacts.items():
            if not endpoints:
                problems.append(Fault.CONTACT_UNRESOLVED.encode(escape_name(host)))
                continue
            is_remembered_member = any(str(endpoint.ip) in remembered_addresses for endpoint in endpoints)
            if not is_remembered_member:
                problems.append(Fault.CONTACT_MISSING.encode(escape_name(host)))
        return problems

    def _list_remembered_addresses(self) -> set[str]:
        """Return every underlay address that the remembered members are known to have, as text."""
        addresses: set[str] = set()
        for node in self._known_nodes.nodes:
            addresses.update((node.gossip_addr, node.proven_addr))
            meta = decode_or_none(node.meta)
            if meta is not None:
                addresses.update(str(ip) for ip in (meta.local_addr, meta.alternate_addr) if ip is not None)
        return addresses

    def on_event(self, event: Event) -> None:
        """Wake the search for missing members after any membership change, and retry the contacts if one has gone."""
        if isinstance(event, MemberJoined | MemberUpdated | MemberGone | MemberEvicted | MemberForgotten | DozeEnded):
            self._reconnector.on_members_changed()
        if isinstance(event, MemberGone):
            was_contact = not self._cluster_join.contact_endpoints.isdisjoint(list_endpoints(event.member))
            if was_contact:
                self._cluster_join.retry_now()  # the contact's DNS name may lead to another node by now

    def retry_now(self) -> None:
        """Try all contacts and missing members now, and reset their backoff."""
        self._cluster_join.retry_now()
        self._reconnector.retry_now()

    async def run(self) -> None:
        """Join the mesh, and look for missing members. Never return."""
        await asyncio.gather(self._join_contacts(), self._reconnector.run())

    async def _join_contacts(self) -> None:
        """Join the mesh. With --join, go on retrying the contacts that aren't members, forever."""
        await self._cluster_join.join()
        if self._has_join_contacts:
            await self._cluster_join.keep_retrying()

    def _list_addresses(self, node: SavedNode) -> list[Address]:
        """Return where to look for a missing node. A hidden one may still be reached through its tunnel."""
        advertised = ip_address(node.gossip_addr)
        addresses = self._addresses.list(advertised, node.meta, node.proven_ip)
        if is_hidden(advertised, node.meta):
            return [advertised, *addresses]
        return addresses

    def _is_own_endpoint(self, endpoint: Endpoint) -> bool:
        """Return whether `endpoint` is this node, at any address to which gossip is bound."""
        identity = self._node.identity
        if endpoint == identity.endpoint:
            return True
        return self._is_bound_to_all and endpoint.port == identity.port and is_of_this_host(endpoint.ip)


def list_last_known_contacts(known_nodes: KnownNodes) -> Sequence[Contact]:
    """Return remembered members as contacts, with port 0, which stands for this node's own port.

    Only the first of these groups that isn't empty is used: the public members that haven't left, all public members,
    and the hidden ones. Those come last because they normally have to call this node.

    Revoked members are left out. So are transient (token-admitted) ones: contacts that don't answer are reported as a
    problem, but transient members are expected to vanish. The Reconnector still looks for them.
    """
    nodes = [
        node for node in known_nodes.nodes if node.last_state is not LastState.REVOKED and not is_transient(node.meta)
    ]
    public_nodes = [node for node in nodes if not _is_hidden_node(node)]
    remaining_public_nodes = [node for node in public_nodes if node.last_state is not LastState.LEFT]
    best_nodes = remaining_public_nodes or public_nodes or nodes

    addresses = []
    for node in best_nodes:
        addresses += [node.gossip_addr, node.proven_addr]
    return [Contact(address, port=0) for address in dict.fromkeys(addresses) if address]


def _is_hidden_node(node: SavedNode) -> bool:
    return is_hidden(ip_address(node.gossip_addr), node.meta)
