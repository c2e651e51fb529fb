"""Joining the cluster: resolve the contacts, do a push/pull with each, and repeat this until one has answered.

Each attempt resolves the names again, and uses all their addresses. The node never gives up, because its peers may
start later.

If another node joins this one, the attempts continue until a contact has answered, but log no errors. Otherwise nodes
that start next to a slow contact could found a cluster of their own.

After the join, contacts of --join that are not members are still tried. A cut may end, or a member may start there.

The search for missing members: each remembered member is tried at all its known addresses, until it
answers or is forgotten.

One answer is enough to heal the whole mesh: a member that is wrongly considered failed refutes that by gossip.

The search for other members: the contacts of --join, and the members that this node remembers.

    with --join      try the contacts for ever, and from the start also each remembered member that is missing
    without --join   the same, with the last known members as the contacts until one of them has answered

The contacts may be gone. Then the remembered members lead to the cluster.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from ipaddress import ip_address
from math import inf
from random import Random
from typing import Final

from privhelper.addressing import Address
from wesher.agent.address.members import MemberAddresses
from wesher.agent.config import AgentConfig
from wesher.agent.core import Core
from wesher.agent.keys.statements import REQUEST_INTERVAL_S
from wesher.agent.local_node import LocalNode
from wesher.agent.waiting import wait_for_event
from wesher.faults import Fault, list_names
from wesher.host.addresses import is_of_this_host
from wesher.host.clock import monotonic, seconds_since_2020
from wesher.mesh.backoff import MAX_DELAY_AFTER_LEAVE_S, MAX_DELAY_S, Backoff, RetrySchedule
from wesher.mesh.known_nodes import KnownNodes
from wesher.mesh.metadata import decode_or_none, is_hidden
from wesher.mesh.saved_state import LastState, SavedNode
from wesher.options import Contact
from wesher.swim.event import (
    Event,
    MemberEvicted,
    MemberForgotten,
    MemberGone,
    MemberJoined,
    MemberUpdated,
    PushPullFinished,
)
from wesher.swim.io import Endpoint, make_endpoint
from wesher.swim.member import Member
from wesher.swim.node import Node
from wesher.text import abbreviate_list, escape_name

log = logging.getLogger("agent")


MAX_CONCURRENT_CONTACTS: Final = 64
"""Half of the streams that a node dials. If there are more contacts, each attempt takes a random sample."""

_MAX_LOGGED_FAILURES: Final = 5  # failures in one line of the log


class ClusterJoin:
    """Joins the cluster of the contacts, which may change.

    is_own            returns whether an endpoint is this node
    ask_address       asks the contacts how they reach this node, before each further attempt
    """

    def __init__(
        self,
        node: Node,
        local_node: LocalNode,
        get_contacts: Callable[[], Sequence[Contact]],
        is_own: Callable[[Endpoint], bool],
        rng: Random,
        backoff: Backoff,
        ask_address: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self._node = node
        self._local_node = local_node
        self._get_contacts = get_contacts
        self._is_own = is_own
        self._ask_address = ask_address
        self._rng = rng
        self._backoff = backoff
        self._has_joined = False
        self._self_contacts: dict[Contact, Endpoint] = {}
        self._missing: dict[Contact, Sequence[Endpoint]] = {}
        self.contact_fault = Fault.ACCEPTED  # what is wrong after the last attempt if this node is still alone
        self.resolved: set[Endpoint] = set()  # the contacts' endpoints as of the last attempt
        self._attempted_at = monotonic()
        self._retry_requested = asyncio.Event()

    @property
    def unanswered_contacts(self) -> list[str]:
        """The hosts of the contacts that do not lead to this node, as long as the cluster has not been found."""
        if self._has_joined or self._list_live_endpoints() or self.contact_fault is Fault.ACCEPTED:
            return []
        return [self._describe(contact) for contact in self._get_contacts() if contact not in self._self_contacts]

    @property
    def self_contacts(self) -> list[str]:
        """The hosts of the contacts, if this node is alone and every contact leads to it. Empty if one of
        several contacts is the announced address, because then all nodes probably have the same list."""
        is_the_list_of_all = (
            len(self._self_contacts) > 1 and self._node.identity.endpoint in self._self_contacts.values()
        )
        if (
            self._list_live_endpoints()
            or is_the_list_of_all
            or any(contact not in self._self_contacts for contact in self._get_contacts())
        ):
            return []
        return [contact.host for contact in self._self_contacts]

    @property
    def missing_contacts(self) -> dict[str, Sequence[Endpoint]]:
        """The contacts that did not answer the last attempt, if the node has found other members. A contact has no
        endpoints if its name cannot be resolved."""
        members = self._list_live_endpoints()
        return {
            contact.host: found for contact, found in self._missing.items() if members and members.isdisjoint(found)
        }

    async def join(self) -> None:
        """Try the contacts until another member is known, and at least one contact has answered or is a member. Also
        return if all contacts lead to this node."""
        self.contact_fault = Fault.NO_ANSWER
        while True:
            answers, unresolved = await self._try_contacts()
            if not answers and not unresolved:
                break  # all contacts lead to this node
            self.contact_fault = _find_contact_fault(answers.values())
            members = self._list_live_endpoints()
            has_answer = any(not answer.failure for answer in answers.values())
            if members and (has_answer or not members.isdisjoint(answers)):
                break
            wait = self._backoff.get_next_delay()
            if has_answer and self._local_node.ownership.needs_approval:
                wait = min(wait, REQUEST_INTERVAL_S)
            if members:
                log.debug("no contact has answered yet, retrying in %.1fs", wait)
            elif has_answer and self._local_node.ownership.is_refused:
                log.debug("the members ignore this node, retrying in %.1fs", wait)  # agent/keys/statements.py says why
            else:
                refusals = [f"{endpoint}: {answer.failure}" for endpoint, answer in answers.items() if answer.failure]
                why = (
                    _summarize((*unresolved, *refusals))
                    or "this node and the hosts that answer do not accept each other"
                )
                log.error("could not join cluster, retrying in %.1fs: %s", wait, why)
            await self._pause(wait)
            if self._ask_address is not None:
                await self._ask_address()
        self._has_joined = True

    async def keep_retrying(self) -> None:
        """Repeat push/pulls with the contacts that are not members. Return only if there are no contacts."""
        while self._get_contacts():
            await self._pause(self._backoff.get_next_delay())
            await self._try_contacts(but_members=True)

    def retry_now(self) -> None:
        """Resolve and try the contacts at once, or directly after the present attempt, and again soon."""
        self._backoff.reset()
        self._retry_requested.set()

    def _describe(self, contact: Contact) -> str:
        """Return the contact as `wesher why` takes it. At the usual port, the same host may run another mesh."""
        has_other_port = contact.port not in (0, self._node.identity.port) and ":" not in contact.host
        return f"{contact.host}:{contact.port}" if has_other_port else contact.host

    async def _pause(self, seconds: float) -> None:
        """Wait until `seconds` after the last attempt began. Otherwise a silent contact would add its timeout."""
        await wait_for_event(self._retry_requested, max(0.0, self._attempted_at + seconds - monotonic()))
        self._retry_requested.clear()

    def _list_live_endpoints(self) -> set[Endpoint]:
        """Return the endpoints of the other live members."""
        members = self._node.get_live_others()
        return {at for member in members for at in (*list_endpoints(member), self._node.locate(member))}

    async def _try_contacts(self, *, but_members: bool = False) -> tuple[dict[Endpoint, PushPullFinished], list[str]]:
        """Resolve the contacts, and do a push/pull with each. `but_members` leaves out those that are live members.
        Return the result for each endpoint, and a line for each contact that was not resolved."""
        self._attempted_at = monotonic()
        resolved: dict[Contact, list[Endpoint]] = {}
        unresolved: dict[Contact, str] = {}
        for contact in self._sample_contacts():
            try:
                resolved[contact] = await resolve(contact.host, contact.port or self._node.identity.port)
            except OSError as error:
                unresolved[contact] = error.strerror or str(error)
            except UnicodeError:  # a label is empty or too long, so no resolver was asked
                unresolved[contact] = "not a host name"
        members = self._list_live_endpoints() if but_members else set()
        others = dict.fromkeys(at for found in resolved.values() for at in found if not self._is_own(at))
        self.resolved = set(others)
        dialled = [at for at in others if at not in members]
        answers = dict(zip(dialled, await asyncio.gather(*map(self._local_node.join, dialled)), strict=True))
        for contact, found in resolved.items():
            self._self_contacts.pop(contact, None)
            self._missing.pop(contact, None)
            if others.keys().isdisjoint(found):
                self._self_contacts[contact] = found[0]
            elif all(at in answers and answers[at].failure for at in found):
                self._missing[contact] = found
        self._missing |= dict.fromkeys(unresolved, ())
        return answers, [f"{contact.host}: {why}" for contact, why in unresolved.items()]

    def _sample_contacts(self) -> Sequence[Contact]:
        contacts = self._get_contacts()
        is_short = len(contacts) <= MAX_CONCURRENT_CONTACTS
        return contacts if is_short else self._rng.sample(contacts, MAX_CONCURRENT_CONTACTS)


def list_endpoints(member: Member) -> list[Endpoint]:
    """Return the public endpoints of a member: one, or one for each IP version."""
    meta = decode_or_none(member.meta)
    alternate = None if meta is None else meta.alternate_addr
    return [member.endpoint] if alternate is None else [member.endpoint, Endpoint(alternate, member.port)]


async def resolve(host: str, port: int) -> list[Endpoint]:
    """Return the endpoints of a host. Raise OSError, or UnicodeError for a text that is no host name."""
    answers = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    return [make_endpoint(ip_address(str(address[0]).partition("%")[0]).packed, port) for *_, address in answers]


def _find_contact_fault(answers: Collection[PushPullFinished]) -> Fault:
    """Return the fault that the best reply shows, if this node has found no member."""
    if any(not answer.failure for answer in answers):
        return Fault.NOT_ACCEPTED
    return Fault.OTHER_KEY if any(answer.has_other_key for answer in answers) else Fault.NO_ANSWER


def _summarize(reasons: Sequence[str]) -> str:
    """Return the first reasons and the number of the others, for one line of the log."""
    return abbreviate_list(reasons, _MAX_LOGGED_FAILURES, separator="; ", last="; and ")


MAX_CONCURRENT_EXCHANGES: Final = 32
"""Attempts at once. They use a quarter of the streams that a node dials, so that they do not block other work."""

MIN_CHECK_INTERVAL_S: Final = 0.2
"""Seconds between two checks. Each goes through all members, and there may be many changes in a second."""


class Reconnector:
    """Updates `known_nodes` from the members of `node`, and tries to reach remembered nodes that are not alive.
    `list_addresses` returns the addresses at which to look for one."""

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
        self._under_way: dict[Endpoint, asyncio.Task[None]] = {}
        self._changed = asyncio.Event()

    def on_members_changed(self) -> None:
        """Wake the search for missing members, because the membership has changed."""
        self._changed.set()

    def retry_now(self) -> None:
        """Try all missing members at once, and again soon."""
        self._schedule.retry_now(monotonic())
        self._changed.set()

    async def run(self) -> None:
        """Try the missing members when they are due. Never return."""
        try:
            while True:
                self._changed.clear()
                self._known_nodes.observe(
                    self._node.members(), self._seconds_since_2020(), self._node.get_answered_keys()
                )
                room = MAX_CONCURRENT_EXCHANGES - len(self._under_way)
                for to in self._schedule.take_due(self._find_targets(), self._under_way, room, monotonic()):
                    self._under_way[to] = asyncio.create_task(self._try(to))
                await self._wait_until_due()
                await asyncio.sleep(MIN_CHECK_INTERVAL_S)
        finally:
            for task in self._under_way.values():
                task.cancel()

    def _find_targets(self) -> dict[Endpoint, float]:
        """Return the endpoints of the absent nodes, each with the longest delay between two tries, in seconds. Skip
        those that this node or a live member has now. Nobody looks for an evicted node, and it looks for nobody."""
        if self._local_node.ownership.is_evicted:
            return {}
        live = [member for member in self._node.members() if member.is_live]
        names, endpoints = {member.name for member in live}, {member.endpoint for member in live}
        targets: dict[Endpoint, float] = {}
        for node in self._known_nodes.nodes:
            if node.last_state is not LastState.EVICTED and node.name not in names:
                for to in (make_endpoint(ip.packed, self._node.identity.port) for ip in self._list_addresses(node)):
                    if to not in endpoints:
                        targets[to] = min(targets.get(to, inf), self._get_longest_delay(node))
        return targets

    def _get_longest_delay(self, node: SavedNode) -> float:
        """A node leaves at every reboot, and calls the others when it is back. But it cannot call a hidden node, which
        therefore has to keep trying."""
        will_call = node.last_state is LastState.LEFT and not self._node.identity.is_hidden
        return MAX_DELAY_AFTER_LEAVE_S if will_call else MAX_DELAY_S

    async def _try(self, to: Endpoint) -> None:
        await self._local_node.join(to)
        del self._under_way[to]
        self._changed.set()

    async def _wait_until_due(self) -> None:
        """Wait until a node is due, or something has changed. With too many attempts, wait until one ends."""
        due = (
            self._schedule.get_next_due_time(self._under_way)
            if len(self._under_way) < MAX_CONCURRENT_EXCHANGES
            else inf
        )
        await wait_for_event(self._changed, None if due == inf else max(0.0, due - monotonic()))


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

    @classmethod
    def from_core(cls, core: Core, ask_address: Callable[[], Awaitable[None]]) -> MemberDiscovery:
        addresses = MemberAddresses(core.node.identity, core.local_node.session.pinned.accepted_subnets)
        return cls(core.config, core.node, core.local_node, core.known_nodes, core.rng, addresses, ask_address)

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

    def on_event(self, event: Event) -> None:
        """Wake the search for missing members after any change of membership."""
        if isinstance(event, MemberJoined | MemberUpdated | MemberGone | MemberEvicted | MemberForgotten):
            self._reconnector.on_members_changed()
        if isinstance(event, MemberGone) and not self._cluster_join.resolved.isdisjoint(list_endpoints(event.member)):
            self._cluster_join.retry_now()  # a contact resolved to this member, and its DNS name may have moved on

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
