"""Joining the cluster: resolve the contacts, do a push/pull with each, and repeat this until one has answered.

Each attempt resolves the names again, and uses all their addresses. The node never gives up, because its peers may
start later.

If another node joins this one, the attempts continue until a contact has answered, but log no errors. Otherwise nodes
that start next to a slow contact could found a cluster of their own.

After the join, contacts of --join that are not members are still tried. A cut may end, or a member may start there.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Awaitable, Callable, Collection, Sequence
from ipaddress import ip_address
from random import Random
from typing import Final

from wesher.agent.clock import monotonic, wait_for_event
from wesher.agent.local_node import LocalNode
from wesher.agent.statement_exchange import REQUEST_INTERVAL_S
from wesher.faults import Fault
from wesher.mesh.backoff import Backoff
from wesher.mesh.metadata import decode_or_none
from wesher.options import Contact
from wesher.swim.event import PushPullFinished
from wesher.swim.io import Endpoint, make_endpoint
from wesher.swim.member import Member
from wesher.swim.node import Node
from wesher.text import abbreviate_list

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
                log.debug("the members ignore this node, retrying in %.1fs", wait)  # statement_exchange.py says why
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
