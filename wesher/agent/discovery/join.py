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
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import suppress
from functools import partial
from ipaddress import ip_address
from random import Random
from typing import Any, Final

from wesher.agent.local_node import LocalNode
from wesher.agent.mesh.backoff import Backoff
from wesher.agent.swim.event import (
    PushPullFinished,
    TurnedAway,
)
from wesher.agent.swim.member import Member
from wesher.agent.swim.node import Node
from wesher.agent.waiting import wait_for_event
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
    interface      the mesh's, whose lines in the hosts file don't say where a contact is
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
    ) -> None:
        self._on_resolved = on_resolved
        self._interface = interface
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
        self.contact_fault = Fault.NO_ANSWER if local_node.ownership.needs_approval else Fault.ACCEPTED
        """Why the last attempt left this node alone. Without a fault here, a node that lacks approval would seem to
        have asked for it already."""
        self.resolved: set[Endpoint] = set()  # the contacts' endpoints as of the last attempt
        self._members_at: dict[Endpoint, str] = {}  # the live members that were found at those
        self._attempted_at = monotonic()
        self._retry_requested = asyncio.Event()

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
        if (
            self._node.has_live_others()
            or is_shared_list
            or any(contact not in self._self_contacts for contact in self._get_contacts())
        ):
            return []
        return [contact.host for contact in self._self_contacts]

    @property
    def missing_contacts(self) -> dict[str, Sequence[Endpoint]]:
        """The contacts that didn't answer the last attempt although the mesh was found, each with its endpoints.

        A contact whose name doesn't resolve has none.
        """
        members = self._list_live_endpoints() if self._missing else set()
        return {
            contact.host: found for contact, found in self._missing.items() if members and members.isdisjoint(found)
        }

    async def join(self) -> None:
        """Try the contacts until another member is known and a contact has answered or is a member.

        Also return if every contact turns out to be this node.
        """
        self.contact_fault = Fault.NO_ANSWER
        while True:
            ownership = self._local_node.ownership
            was_waiting = ownership.needs_approval  # this attempt may bring the certificate
            answers, unresolved = await self._try_contacts()
            if not answers and not unresolved:
                break  # every contact is this node
            self.contact_fault = _find_contact_fault(answers.values())
            members = self._list_live_endpoints()
            if members and (any(not answer.failure for answer in answers.values()) or not members.isdisjoint(answers)):
                break
            wait = self._backoff.take_next_delay()
            has_answer = self.contact_fault is Fault.NOT_ACCEPTED
            if has_answer and was_waiting and not ownership.is_revoked:
                wait = min(wait, KNOCK_INTERVAL_S)
            if members:
                log.debug("no contact has answered yet, retrying in %.1fs", wait)
            elif has_answer and (was_waiting or ownership.is_refused):
                log.debug("the other nodes ignore this one, retrying in %.1fs", wait)  # keys/statements.py logs why
            else:
                refusals = [f"{endpoint}: {answer.failure}" for endpoint, answer in answers.items() if answer.failure]
                why = (
                    _abbreviate_reasons((*unresolved, *refusals))
                    or "this node and the hosts that answer do not accept each other"
                )
                log.error("could not join cluster, retrying in %.1fs: %s", wait, why)
            await self._wait_for_next_attempt(wait)
            if self._ask_address is not None:
                await self._ask_address()
        self._has_joined = True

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
        return f"{contact.host}:{contact.port}" if has_other_port else contact.host

    async def _wait_for_next_attempt(self, seconds: float) -> None:
        """Wait for `retry_now`, or until `seconds` after the last attempt began, so that its timeout counts too."""
        await wait_for_event(self._retry_requested, max(0.0, self._attempted_at + seconds - monotonic()))
        self._retry_requested.clear()

    def _list_live_endpoints(self) -> set[Endpoint]:
        """Return the endpoints of the other live members."""
        return set(self._map_endpoints(self._node.get_live_others()))

    def _map_endpoints(self, members: Iterable[Member]) -> dict[Endpoint, str]:
        return {at: one.name for one in members if one.is_live for at in (*list_endpoints(one), self._node.locate(one))}

    def _find_members_at(self, endpoints: Collection[Endpoint]) -> dict[Endpoint, str]:
        """Return the live member at each of `endpoints` that has one. Usually it is the same as last time, which saves
        a search through all of them."""

        def find_among(members: Iterable[Member]) -> dict[Endpoint, str]:
            names = self._map_endpoints(members)
            return {at: name for at in endpoints if (name := names.get(at) or names.get(self._with_cluster_port(at)))}

        found = find_among(filter(None, map(self._node.get_member, self._members_at.values())))
        return found if len(found) == len(endpoints) else find_among(self._node.get_live_others())

    async def _try_contacts(self, *, skip_members: bool = False) -> tuple[dict[Endpoint, PushPullFinished], list[str]]:
        """Resolve the contacts, push/pull with each (except live members if `skip_members`), and record the outcome.

        Return the result for each endpoint, and an error message for each contact that didn't resolve.
        """
        self._attempted_at = monotonic()
        resolved: dict[Contact, list[Endpoint]] = {}
        unresolved: dict[Contact, str] = {}
        for contact in self._sample_contacts():
            try:
                resolved[contact] = await self._resolve_contact(contact)
            except OSError as error:
                unresolved[contact] = error.strerror or str(error)
            except UnicodeError:  # a label is empty or too long, so no resolver was asked
                unresolved[contact] = "not a valid host name"
        others = dict.fromkeys(at for found in resolved.values() for at in found if not self._is_this_node(at))
        self.resolved = set(others)
        self._members_at = self._find_members_at(others) if skip_members else {}
        dialed = [at for at in others if at not in self._members_at]
        if self._local_node.ownership.needs_approval and not self._has_joined:
            answers = await self._knock(dialed)
        else:
            answers = dict(zip(dialed, await asyncio.gather(*map(self._local_node.join, dialed)), strict=True))
        for contact, found in resolved.items():
            self._self_contacts.pop(contact, None)
            self._missing.pop(contact, None)
            if others.keys().isdisjoint(found):
                self._self_contacts[contact] = found[0]
            elif all(at in answers and answers[at].failure for at in found):
                self._missing[contact] = found
        self._missing |= dict.fromkeys(unresolved, ())
        return answers, [f"{contact.host}: {why}" for contact, why in unresolved.items()]

    async def _knock(self, endpoints: Sequence[Endpoint]) -> dict[Endpoint, PushPullFinished]:
        """Try to join while this node awaits approval. Once a contact has answered, silent ones hold up neither that
        news nor the retry that follows an approval, and have no result if they are cut short."""
        joins = {at: asyncio.create_task(self._local_node.join(at)) for at in endpoints}
        retry = asyncio.create_task(self._retry_requested.wait())
        answers: dict[Endpoint, PushPullFinished] = {}
        interruptions: list[asyncio.Task[Any]] = []
        try:
            while len(answers) < len(joins) and not (interruptions and retry.done()):
                pending = [task for at, task in joins.items() if at not in answers]
                await asyncio.wait([*pending, *interruptions], return_when=asyncio.FIRST_COMPLETED)
                answers = {at: task.result() for at, task in joins.items() if task.done()}
                if _find_contact_fault(answers.values()) is Fault.NOT_ACCEPTED:
                    self.contact_fault, interruptions = Fault.NOT_ACCEPTED, [retry]
        finally:
            for task in (*joins.values(), retry):
                task.cancel()
        return answers

    async def _resolve_contact(self, contact: Contact) -> list[Endpoint]:
        """Return a contact's endpoints, at its own port and at this node's. Raise as `resolve` does."""
        found = await resolve(contact.host, contact.port or self._node.identity.port, self._interface)
        self._on_resolved(contact, found)
        return [*dict.fromkeys([*found, *map(self._with_cluster_port, found)])]

    def _is_this_node(self, at: Endpoint) -> bool:
        """Any port at this node's address counts as its own, except on loopback, where it may be an ssh tunnel."""
        return self._is_own(at if at.ip.is_loopback else self._with_cluster_port(at))

    def _with_cluster_port(self, endpoint: Endpoint) -> Endpoint:
        return Endpoint(endpoint.ip, self._node.identity.port)

    def _sample_contacts(self) -> Sequence[Contact]:
        contacts = self._get_contacts()
        is_short = len(contacts) <= MAX_CONCURRENT_CONTACTS
        return contacts if is_short else self._rng.sample(contacts, MAX_CONCURRENT_CONTACTS)


def list_endpoints(member: Member) -> list[Endpoint]:
    """Return a member's public endpoints: one, or one for each IP version."""
    meta = decode_or_none(member.meta)
    alternate = None if meta is None else meta.alternate_addr
    return [member.endpoint] if alternate is None else [member.endpoint, Endpoint(alternate, member.port)]


async def resolve(host: str, port: int, interface: str) -> list[Endpoint]:
    """Return the endpoints of `host`, outside the mesh on `interface` if it has any there. Raise OSError, or
    UnicodeError if it is not a valid host name."""
    loop = asyncio.get_running_loop()
    if is_host_name(host):
        from wesher.common.dns.contacts import ask_name_servers  # noqa: PLC0415 - see process.py
        from wesher.common.dns.files import find_own_line  # noqa: PLC0415

        own = find_own_line(host, interface)
        if own and (found := await loop.run_in_executor(None, partial(ask_name_servers, host, ignored=own))):
            return [make_endpoint(address.packed, port) for address in found]
    answers = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    return [make_endpoint(ip_address(str(address[0]).partition("%")[0]).packed, port) for *_, address in answers]


def is_host_name(host: str) -> bool:
    """Return whether a contact's `host` is anything but an IP address."""
    with suppress(ValueError):
        ip_address(host)
        return False
    return True


def _find_contact_fault(answers: Collection[PushPullFinished]) -> Fault:
    """Return why this node is still alone, judging by the most promising answer."""
    if any(not answer.failure or isinstance(answer.failure, TurnedAway) for answer in answers):
        return Fault.NOT_ACCEPTED
    return Fault.OTHER_KEY if any(answer.has_other_key for answer in answers) else Fault.NO_ANSWER


def _abbreviate_reasons(reasons: Sequence[str]) -> str:
    return abbreviate_list(reasons, _MAX_LOGGED_FAILURES, separator="; ", last="; and ")
