"""Joining the mesh: resolve the contacts, do a push/pull with each, and repeat until one of them answers.

Every attempt resolves the names afresh and tries all their addresses. The node never gives up, because its contacts may
simply start later.

If another node joins this one first, the attempts go on quietly until a contact answers. Otherwise, nodes that start
while their contact is slow could form a separate mesh among themselves. Even after the join, contacts from --join that
aren't members are retried, since a partition may heal or a node may start there.

A contact with another port than this node's is tried at both, because its own may just be a redirect (dialler.py).
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from ipaddress import ip_address
from random import Random
from typing import Any, Final

from wesher.agent.local_node import LocalNode
from wesher.agent.mesh.discovery.backoff import Backoff
from wesher.agent.swim.event import (
    PushPullFinished,
    TurnedAway,
)
from wesher.agent.swim.member import Member
from wesher.agent.swim.node import Node
from wesher.agent.waiting import wait_for_event
from wesher.common.config.names import is_in_domain
from wesher.common.config.options import Contact
from wesher.common.host.clock import monotonic
from wesher.common.metadata.node import decode_or_none
from wesher.common.wire.endpoint import Endpoint, make_endpoint
from wesher.common.wording.faults import Fault
from wesher.common.wording.text import abbreviate_list

MAX_CONCURRENT_CONTACTS: Final = 64
"""Half of the streams that a node may dial at once. With more contacts, each attempt takes a random sample."""

KNOCK_INTERVAL_S: Final = 3.0
"""How often a node that awaits approval asks its contacts for its certificate."""

_MAX_LOGGED_FAILURES: Final = 5  # per log line

log = logging.getLogger("agent")


class ClusterJoin:
    """Joins the mesh through the contacts that `get_contacts` returns, which may change between attempts.

    is_own         tells whether an endpoint is this node
    ask_address    asks the contacts how they reach this node; called before every attempt but the first
    interface      the mesh's interface, whose lines in the hosts file are ignored when resolving a contact
    on_resolved    called with each contact that resolves, before it is dialled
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
        interface: str = "",
        on_resolved: Callable[[Contact, Sequence[Endpoint]], None] = lambda *_: None,
        split_domains: Sequence[str] = (),
    ) -> None:
        self._node = node
        self._local_node = local_node
        self._get_contacts = get_contacts
        self._is_own = is_own
        self._rng = rng
        self._backoff = backoff
        self._ask_address = ask_address
        self._interface = interface
        self._on_resolved = on_resolved
        self._split_domains = split_domains

        self._has_joined = False
        self._attempted_at = monotonic()
        self._retry_requested = asyncio.Event()

        self.contact_fault = Fault.NO_ANSWER if local_node.ownership.needs_approval else Fault.ACCEPTED
        """Why the last attempt to join has failed. ACCEPTED means that there is no fault.

        A node that needs approval starts with NO_ANSWER. If it reported no fault, it would seem that a contact had
        already received its request for approval."""

        self.contact_endpoints: set[Endpoint] = set()  # as of the last attempt, and without this node's own
        self._skipped_members: dict[Endpoint, str] = {}  # the contacts that were live members, and so not dialled
        self._self_contacts: dict[Contact, Endpoint] = {}  # the contacts that resolve only to this node
        self._missing: dict[Contact, Sequence[Endpoint]] = {}  # the contacts that didn't answer or didn't resolve

    @property
    def unanswered_contacts(self) -> list[str]:
        """The contacts other than this node itself, for as long as the attempts to join fail."""
        if self._has_joined or self._node.has_live_others() or self.contact_fault is Fault.ACCEPTED:
            return []
        return [self._format_contact(contact) for contact in self._get_contacts() if contact not in self._self_contacts]

    @property
    def self_contacts(self) -> list[str]:
        """The contacts' hosts, if this node is alone and all of them resolve to it.

        Empty if one of several contacts is the advertised address, because then all nodes probably share one list.
        """
        is_shared_list = len(self._self_contacts) > 1 and self._node.identity.endpoint in self._self_contacts.values()
        if is_shared_list or self._node.has_live_others():
            return []
        if any(contact not in self._self_contacts for contact in self._get_contacts()):
            return []
        return [contact.host for contact in self._self_contacts]

    @property
    def missing_contacts(self) -> dict[str, Sequence[Endpoint]]:
        """The contacts that didn't answer the last attempt although the mesh was found, each with its endpoints.

        A contact whose name doesn't resolve has none.
        """
        if not self._missing:
            return {}
        member_endpoints = self._list_live_endpoints()
        if not member_endpoints:
            return {}
        return {
            contact.host: endpoints
            for contact, endpoints in self._missing.items()
            if member_endpoints.isdisjoint(endpoints)
        }

    async def join(self) -> None:
        """Try the contacts until this node has joined their mesh, or until all of them turn out to be this node.

        It has joined once it knows another live member, and one of the contacts has answered or is a live member.
        Until then, `contact_fault` says why the last attempt has failed.
        """
        self.contact_fault = Fault.NO_ANSWER
        while True:
            was_unapproved = self._local_node.ownership.needs_approval  # read first: the attempt may bring the approval
            answers, unresolved = await self._try_contacts()
            if not answers and not unresolved:
                break  # every contact is this node

            self.contact_fault = _find_contact_fault(answers.values())
            member_endpoints = self._list_live_endpoints()
            if member_endpoints and _has_found_contact(answers, member_endpoints):
                break

            delay_s = self._take_retry_delay(was_unapproved=was_unapproved)
            is_joined_by_others = bool(member_endpoints)
            if is_joined_by_others:
                log.debug("no contact has answered yet, retrying in %.1fs", delay_s)
            else:
                self._log_failed_attempt(answers, unresolved, delay_s, was_unapproved=was_unapproved)

            await self._wait_for_next_attempt(delay_s)
            if self._ask_address is not None:
                await self._ask_address()
        self._has_joined = True

    def _take_retry_delay(self, *, was_unapproved: bool) -> float:
        """Advance the backoff and return its delay, but at most KNOCK_INTERVAL_S while this node awaits approval."""
        delay_s = self._backoff.take_next_delay()
        is_turned_away = self.contact_fault is Fault.NOT_ACCEPTED
        is_awaiting_approval = is_turned_away and was_unapproved and not self._local_node.ownership.is_revoked
        if is_awaiting_approval:
            return min(delay_s, KNOCK_INTERVAL_S)  # an owner may approve this node at any moment
        return delay_s

    def _log_failed_attempt(
        self,
        answers: Mapping[Endpoint, PushPullFinished],
        unresolved: Sequence[str],
        delay_s: float,
        *,
        was_unapproved: bool,
    ) -> None:
        """Log that an attempt has left this node alone, and that the next one follows in `delay_s`."""
        is_turned_away = self.contact_fault is Fault.NOT_ACCEPTED
        is_unapproved_or_revoked = was_unapproved or self._local_node.ownership.is_refused
        if is_turned_away and is_unapproved_or_revoked:  # no error, because keys/statements.py logs the cause
            log.debug("the other nodes ignore this one, retrying in %.1fs", delay_s)
        else:
            reasons = _describe_failures(answers, unresolved)
            log.error("could not join cluster, retrying in %.1fs: %s", delay_s, reasons)

    async def keep_retrying(self) -> None:
        """Keep trying the contacts that aren't members. Return only if there are no contacts."""
        while self._get_contacts():
            await self._wait_for_next_attempt(self._backoff.take_next_delay())
            await self._try_contacts(skip_members=True)

    def retry_now(self) -> None:
        """Start the next attempt as soon as the current one is over, and reset the backoff."""
        self._backoff.reset()
        self._retry_requested.set()

    def _format_contact(self, contact: Contact) -> str:
        """Format the contact as an argument for `wesher why`.

        An unusual port is kept, because the same host may run another mesh on the usual one.
        """
        has_other_port = contact.port not in (0, self._node.identity.port) and ":" not in contact.host
        if has_other_port:
            return f"{contact.host}:{contact.port}"
        return contact.host

    async def _wait_for_next_attempt(self, seconds: float) -> None:
        """Wait for `retry_now`, or until `seconds` after the last attempt began, so that its timeout counts too."""
        await wait_for_event(self._retry_requested, max(0.0, self._attempted_at + seconds - monotonic()))
        self._retry_requested.clear()

    def _list_live_endpoints(self) -> set[Endpoint]:
        """Return the endpoints of the other live members."""
        return set(self._map_endpoints(self._node.get_live_others()))

    def _map_endpoints(self, members: Iterable[Member]) -> dict[Endpoint, str]:
        """Return the names of the live `members`, by each endpoint that they advertise or that gossip uses for them."""
        names = {}
        for member in members:
            if member.is_live:
                for endpoint in (*list_endpoints(member), self._node.locate(member)):
                    names[endpoint] = member.name
        return names

    def _find_members_at(self, endpoints: Collection[Endpoint]) -> dict[Endpoint, str]:
        """Return the name of the live member at each of `endpoints` that has one."""
        # Usually they are the same members as last time, which saves a search through all of them.
        previous_members = []
        for name in self._skipped_members.values():
            member = self._node.get_member(name)
            if member is not None:
                previous_members.append(member)
        names = self._match_members(endpoints, previous_members)
        if len(names) == len(endpoints):
            return names
        return self._match_members(endpoints, self._node.get_live_others())

    def _match_members(self, endpoints: Iterable[Endpoint], members: Iterable[Member]) -> dict[Endpoint, str]:
        """Return the name for each of `endpoints` that has a live one of `members`, there or at the cluster port."""
        names = self._map_endpoints(members)
        matches = {}
        for endpoint in endpoints:
            name = names.get(endpoint) or names.get(self._with_cluster_port(endpoint))
            if name:
                matches[endpoint] = name
        return matches

    async def _try_contacts(self, *, skip_members: bool = False) -> tuple[dict[Endpoint, PushPullFinished], list[str]]:
        """Resolve the contacts, push/pull with each (except live members if `skip_members`), and record the outcome.

        Return the result for each endpoint, and an error message for each contact that didn't resolve.
        """
        self._attempted_at = monotonic()
        resolved, unresolved = await self._resolve_contacts()

        endpoints = self._list_other_endpoints(resolved)
        self.contact_endpoints = set(endpoints)
        self._skipped_members = self._find_members_at(endpoints) if skip_members else {}
        dialled = [endpoint for endpoint in endpoints if endpoint not in self._skipped_members]

        if self._local_node.ownership.needs_approval and not self._has_joined:
            answers = await self._join_while_unapproved(dialled)
        else:
            joins = [self._local_node.join(endpoint) for endpoint in dialled]
            answers = dict(zip(dialled, await asyncio.gather(*joins), strict=True))

        self._record_outcomes(resolved, unresolved, self.contact_endpoints, answers)
        return answers, [f"{contact.host}: {reason}" for contact, reason in unresolved.items()]

    async def _resolve_contacts(self) -> tuple[dict[Contact, list[Endpoint]], dict[Contact, str]]:
        """Return the endpoints of each contact that resolves, and the reason for each that doesn't."""
        resolved: dict[Contact, list[Endpoint]] = {}
        unresolved: dict[Contact, str] = {}
        for contact in self._sample_contacts():
            try:
                resolved[contact] = await self._resolve_contact(contact)
            except OSError as error:
                unresolved[contact] = error.strerror or str(error)
            except UnicodeError:  # a label is empty or too long, so no resolver was asked
                unresolved[contact] = "not a valid host name"
        return resolved, unresolved

    def _list_other_endpoints(self, resolved: Mapping[Contact, Sequence[Endpoint]]) -> list[Endpoint]:
        """Return the contacts' endpoints, without duplicates and without those of this node."""
        other_endpoints = []
        for endpoints in resolved.values():
            other_endpoints += [endpoint for endpoint in endpoints if not self._is_this_node(endpoint)]
        return list(dict.fromkeys(other_endpoints))

    def _record_outcomes(
        self,
        resolved: Mapping[Contact, Sequence[Endpoint]],
        unresolved: Iterable[Contact],
        endpoints_of_others: Collection[Endpoint],
        answers: Mapping[Endpoint, PushPullFinished],
    ) -> None:
        """Record which contacts of an attempt have turned out to be this node, and which are missing.

        A contact is missing if its name didn't resolve, or if all its endpoints were tried and have failed.
        `endpoints_of_others` are all endpoints in `resolved` that aren't this node's.
        """
        for contact, endpoints in resolved.items():
            self._self_contacts.pop(contact, None)
            self._missing.pop(contact, None)
            leads_to_other_node = any(endpoint in endpoints_of_others for endpoint in endpoints)
            if not leads_to_other_node:
                self._self_contacts[contact] = endpoints[0]
            elif all(endpoint in answers and answers[endpoint].failure for endpoint in endpoints):
                self._missing[contact] = endpoints

        for contact in unresolved:
            self._missing[contact] = ()  # it has no endpoints

    async def _join_while_unapproved(self, endpoints: Sequence[Endpoint]) -> dict[Endpoint, PushPullFinished]:
        """Try to join at all `endpoints` at once, and return the result for each one that has finished.

        A silent contact takes a whole timeout to fail, and must not hold things up. So as soon as any other contact has
        answered, this method sets `contact_fault`, and lets `retry_now` cancel the unfinished joins. `retry_now` is
        called when an owner approves this node.
        """
        joins = {endpoint: asyncio.create_task(self._local_node.join(endpoint)) for endpoint in endpoints}
        retry_request = asyncio.create_task(self._retry_requested.wait())
        results: dict[Endpoint, PushPullFinished] = {}
        is_interruptible = False  # whether `retry_now` may end the wait
        try:
            while len(results) < len(joins):
                awaited: list[asyncio.Task[Any]] = [task for endpoint, task in joins.items() if endpoint not in results]
                if is_interruptible:
                    if retry_request.done():
                        break
                    awaited.append(retry_request)
                await asyncio.wait(awaited, return_when=asyncio.FIRST_COMPLETED)

                results = {endpoint: task.result() for endpoint, task in joins.items() if task.done()}
                if _has_any_answered(results.values()):
                    is_interruptible = True
                    self.contact_fault = Fault.NOT_ACCEPTED  # the contact is up, but this node isn't approved yet
        finally:
            for task in (*joins.values(), retry_request):
                task.cancel()
        return results

    async def _resolve_contact(self, contact: Contact) -> list[Endpoint]:
        """Return a contact's endpoints, at its own port and at this node's. Raise as `resolve` does."""
        port = contact.port or self._node.identity.port
        endpoints = await resolve(contact.host, port, self._interface, self._split_domains)
        self._on_resolved(contact, endpoints)
        at_cluster_port = [self._with_cluster_port(endpoint) for endpoint in endpoints]
        return list(dict.fromkeys(endpoints + at_cluster_port))

    def _is_this_node(self, endpoint: Endpoint) -> bool:
        """Return whether `endpoint` is this node. Any port at this node's address counts as its own, except on
        loopback, where it may be an ssh tunnel."""
        if endpoint.ip.is_loopback:
            return self._is_own(endpoint)
        return self._is_own(self._with_cluster_port(endpoint))

    def _with_cluster_port(self, endpoint: Endpoint) -> Endpoint:
        return Endpoint(endpoint.ip, self._node.identity.port)

    def _sample_contacts(self) -> Sequence[Contact]:
        contacts = self._get_contacts()
        if len(contacts) <= MAX_CONCURRENT_CONTACTS:
            return contacts
        return self._rng.sample(contacts, MAX_CONCURRENT_CONTACTS)


def list_endpoints(member: Member) -> list[Endpoint]:
    """Return a member's public endpoints: one, or one for each IP version."""
    meta = decode_or_none(member.meta)
    if meta is None or meta.alternate_addr is None:
        return [member.endpoint]
    return [member.endpoint, Endpoint(meta.alternate_addr, member.port)]


async def resolve(host: str, port: int, interface: str, split_domains: Sequence[str] = ()) -> list[Endpoint]:
    """Return the endpoints of `host`, preferring its addresses outside the mesh. `interface` is the mesh's interface.

    Raise OSError if it doesn't resolve, or UnicodeError if it is not a valid host name.
    """
    loop = asyncio.get_running_loop()
    if is_host_name(host):
        from wesher.common.dns.contacts import ask_name_servers  # noqa: PLC0415 - see process.py
        from wesher.common.dns.files import find_own_line  # noqa: PLC0415

        # If the helper has written this name to the hosts file, the resolver would return the overlay address. So
        # ask the name servers directly, and fall back on the resolver if they know no other address. For a name in one
        # of the `split_domains`, the resolver would need a tunnel.
        overlay_addr = find_own_line(host, interface)
        is_split = any(is_in_domain(host.lower().rstrip("."), domain) for domain in split_domains)
        if overlay_addr is not None or is_split:
            addresses = await loop.run_in_executor(None, partial(ask_name_servers, host, ignored=overlay_addr))
            if addresses:
                return [make_endpoint(address.packed, port) for address in addresses]

    endpoints = []
    for *_, socket_address in await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM):
        without_zone = str(socket_address[0]).partition("%")[0]
        endpoints.append(make_endpoint(ip_address(without_zone).packed, port))
    return endpoints


def is_host_name(host: str) -> bool:
    """Return whether a contact's `host` is anything but an IP address."""
    with suppress(ValueError):
        ip_address(host)
        return False
    return True


def _has_any_answered(results: Iterable[PushPullFinished]) -> bool:
    """Return whether any contact has answered, even if it has turned this node away."""
    return any(not result.failure or isinstance(result.failure, TurnedAway) for result in results)


def _find_contact_fault(answers: Collection[PushPullFinished]) -> Fault:
    """Return why this node is still alone, judging by the most promising answer."""
    if _has_any_answered(answers):
        return Fault.NOT_ACCEPTED
    if any(answer.has_other_key for answer in answers):
        return Fault.OTHER_KEY
    return Fault.NO_ANSWER


def _has_found_contact(answers: Mapping[Endpoint, PushPullFinished], member_endpoints: set[Endpoint]) -> bool:
    """Return whether a push/pull with a contact has succeeded, or one of the dialled contacts is a live member."""
    if any(not answer.failure for answer in answers.values()):
        return True
    return not member_endpoints.isdisjoint(answers)


def _describe_failures(answers: Mapping[Endpoint, PushPullFinished], unresolved: Sequence[str]) -> str:
    """Return why an attempt has left this node alone, for the log. `unresolved` are the resolver's errors."""
    refusals = [f"{endpoint}: {answer.failure}" for endpoint, answer in answers.items() if answer.failure]
    reasons = abbreviate_list((*unresolved, *refusals), _MAX_LOGGED_FAILURES, separator="; ", last="; and ")
    return reasons or "this node and the hosts that answer do not accept each other"
