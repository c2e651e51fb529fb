"""The address at which others reach this node, and whether they do. Only they know that, so the node asks them.

A cloud translates the public address of a server, and the server sees only a private one. A router or a firewall lets
no connection in. So a node that chooses its address itself asks members before it joins them (address requests in
wire/extensions.py). It announces then:

    the answer                                 the node is            it announces
    reached at an address of this host         public                 this host's own address
    reached at another address                 public                 that address, and its own as its local address
    not reached                                hidden                 its overlay address, and its own as its local one
    none, or only from Go members              public                 this host's own address

The answer of the farthest member counts: one on the Internet before one in another network, and one on this link last.
The host of a virtual machine reaches the machine, but translates its address for all others. So in private networks, a
member that sees a translated address counts before one that does not.
The node asks again when a farther member appears, after a suspicion or missed pings, after a change of its own address,
and if it is hidden, every few minutes. The first server of a mesh has nobody to ask. It learns its address from the
requests of the others.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Sequence
from ipaddress import ip_address
from math import inf
from random import Random
from typing import Final, NamedTuple

from privhelper.addressing import Address
from wesher.agent.announced_addr import resolve_contacts
from wesher.agent.announced_addr_choice import is_same_link
from wesher.agent.bind_addr import is_private
from wesher.agent.clock import monotonic, wait_for_event
from wesher.agent.local_node import LocalNode
from wesher.agent.source_addr import is_of_this_host
from wesher.agent.transport import GossipTransport
from wesher.agent_config import AgentConfig
from wesher.mesh.known_nodes import KnownNodes
from wesher.mesh.metadata import has_claim, is_hidden
from wesher.mesh.saved_state import LastState
from wesher.swim.io import Endpoint
from wesher.swim.member import Identity, Member
from wesher.swim.node import Node
from wesher.wire.extensions import AddressReport, AddressRequest
from wesher.wire.messages import PushNodeState

MAX_ASKED: Final = 3  # members that are asked at the same time

ANSWER_TIMEOUT_S: Final = 2.0  # a member needs up to 1.2 s to find out that it does not reach this node

MIN_INTERVAL_S: Final = 10.0  # seconds between two questions

HIDDEN_INTERVAL_S: Final = 600.0
"""Seconds until a hidden node asks again. The router or the firewall may let connections in by then."""

_ROUTED: Final = (False, True)
"""The distance of a member with a private address on another link (`measure_distance`)."""

log = logging.getLogger("agent")


class AddressAnswer(NamedTuple):
    """The report of the member that this node has asked at `asked`."""

    asked: Address
    report: AddressReport


class OuterAddress:
    """Asks members how they reach this node, and lets `local_node` announce the right address."""

    def __init__(
        self,
        config: AgentConfig,
        node: Node,
        gossip: GossipTransport,
        local_node: LocalNode,
        known_nodes: KnownNodes,
        rng: Random,
    ) -> None:
        self._config = config
        self._node = node
        self._gossip = gossip
        self._local_node = local_node
        self._known_nodes = known_nodes
        self._rng = rng
        self._is_automatic = config.is_announced_addr_automatic and not config.bind_iface
        self._distance: tuple[bool, bool] | None = None  # of the farthest member that has answered
        self._asked_at = -inf
        self._is_wanted = False
        self._changed = asyncio.Event()

    async def ask_before_join(self) -> None:
        """Ask the contacts of --join and some remembered members, unless a member has answered already. If only Go
        members respond, ask the members they know, because they may refuse a later change of address for a minute."""
        if not self._is_automatic or self._distance is not None:
            return
        found = [contact.ip for contact in await resolve_contacts(self._config)]
        known = [(ip_address(node.gossip_addr), node) for node in self._known_nodes.nodes]
        known.sort(key=lambda one: one[1].last_state is not LastState.ALIVE)
        found += [ip for ip, node in known if not is_hidden(ip, node.meta)]
        others = [ip for ip in dict.fromkeys(found) if not is_of_this_host(ip)]
        referrals = await self._ask(others[:MAX_ASKED]) if others else []
        if referrals and self._distance is None:
            self._rng.shuffle(referrals)
            await self._ask(sorted(dict.fromkeys(referrals), key=self._measure_distance, reverse=True)[:MAX_ASKED])

    async def run(self) -> None:
        """Ask again when it is necessary. Never return."""
        while True:
            due = self._get_next_question()
            await wait_for_event(self._changed, None if due == inf else max(0.0, due - monotonic()))
            self._changed.clear()
            if monotonic() >= self._get_next_question():
                self._is_wanted = False
                await self._ask(await self._choose_members())

    def on_member_changed(self, member: Member) -> None:
        """Ask soon if a member is farther away than all that have answered."""
        if member.is_live and self._can_answer(member) and self._is_farther(member.endpoint.ip):
            self.ask_soon()

    def ask_soon(self) -> None:
        """Ask soon, because a member suspects this node, or because this host has another address."""
        self._is_wanted = self._is_automatic
        self._changed.set()

    def on_address_request(self, request: AddressRequest) -> None:
        """Learn this node's address from a member that has reached it there. The request may be a lie. So it counts
        only if this host has no public address, and only until a member on the Internet has answered."""
        identity = self._node.identity
        is_known = identity.is_hidden or (self._distance is not None and self._distance[0])
        if self._is_automatic and not is_known and is_private(identity.own_ip) and not is_of_this_host(request.dialled):
            self._announce(request.dialled, is_reached=True)

    def _get_next_question(self) -> float:
        """Return when to ask again, or infinity."""
        if self._is_wanted:
            return self._asked_at + MIN_INTERVAL_S
        return self._asked_at + HIDDEN_INTERVAL_S if self._node.identity.is_hidden else inf

    async def _choose_members(self) -> list[Address]:
        """Return the addresses of some members to ask, the farthest first. They are chosen at random, so that this node
        does not ask a member that lies again and again. A public contact of --join is among them: if somebody has lied
        to that member about its address, it learns the right one from the question."""
        found = [member.endpoint.ip for member in self._node.get_live_others() if self._can_answer(member)]
        self._rng.shuffle(found)
        contacts = [contact.ip for contact in await resolve_contacts(self._config)]
        found[:0] = [ip for ip in contacts if not (is_private(ip) or is_of_this_host(ip))][:1]
        return sorted(dict.fromkeys(found), key=self._measure_distance, reverse=True)[:MAX_ASKED]

    async def _ask(self, members: Sequence[Address]) -> list[Address]:
        """Ask `members`, and announce the address that follows from their answers. Go members reply with their member
        list instead; return the addresses in it that could answer."""
        self._asked_at, name, port = monotonic(), self._node.identity.name, self._config.cluster_port
        if not members:
            return []
        farthest = max(map(self._measure_distance, members))
        queries = [self._gossip.query_view(Endpoint(ip, port), AddressRequest(ip, name)) for ip in members]
        answers: list[AddressAnswer] = []
        referrals: list[Address] = []
        tasks = [asyncio.ensure_future(query) for query in queries]
        try:
            for task in asyncio.as_completed(tasks, timeout=ANSWER_TIMEOUT_S):
                found = await task
                referrals += self._list_referrals(found.nodes)
                if found.address is None or not is_conclusive(found.endpoint.ip, found.address, self._node.identity):
                    continue
                answers.append(AddressAnswer(found.endpoint.ip, found.address))
                if rank_answer(answers[-1], self._node.identity.own_ip) == (farthest, farthest == _ROUTED, True):
                    break  # no other answer can count more
        except TimeoutError:
            pass
        finally:
            for each in tasks:
                each.cancel()
        if answers:
            decisive = choose_answer(answers, self._node.identity.own_ip)
            self._distance = self._measure_distance(decisive.asked)
            identity = self._node.identity
            is_translated = identity.local_ip is not None and not identity.is_hidden
            if self._distance[0] or not is_translated:  # a neighbour does not see the public address
                self._announce(decisive.report.source, is_reached=decisive.report.is_reached)
        return referrals

    def _list_referrals(self, entries: Iterable[PushNodeState]) -> list[Address]:
        """Return the addresses of the live, approved members among `entries` that can answer."""
        members = (Member.from_push_pull_entry(entry) for entry in entries if entry.name != self._node.identity.name)
        return [
            member.endpoint.ip
            for member in members
            if member.is_live
            and self._can_answer(member)
            and self._local_node.ownership.is_admitted(member.name, member.meta)
        ]

    def _announce(self, seen: Address, *, is_reached: bool) -> None:
        """Announce the address for this answer (see the table in this module's docstring), if that is a change."""
        identity = self._node.identity
        own, is_own = identity.own_ip, is_of_this_host(seen)
        address = self._local_node.session.address if not is_reached else own if is_own else seen
        if address == identity.endpoint.ip:
            return
        if not is_reached:
            log.info("members cannot open connections to %s, so this node takes part through its tunnels", own)
        elif is_own:
            log.info("members reach this node at its own address %s", own)
        else:
            log.info("members reach this node at %s, which is translated to %s", seen, own)
        local_ip = None if address == own else own
        self._local_node.change_address(address, local_ip=local_ip, is_hidden=not is_reached)
        self._changed.set()

    @staticmethod
    def _can_answer(member: Member) -> bool:
        """Return whether a member may answer. Go members ignore the question."""
        return has_claim(member.meta) and not is_hidden(member.endpoint.ip, member.meta)

    def _is_farther(self, ip: Address) -> bool:
        return self._distance is None or self._measure_distance(ip) > self._distance

    def _measure_distance(self, ip: Address) -> tuple[bool, bool]:
        return measure_distance(ip, self._node.identity.own_ip)


def choose_answer(answers: Iterable[AddressAnswer], own: Address) -> AddressAnswer:
    """Return the answer that counts for a host with the address `own`."""
    return max(answers, key=lambda one: rank_answer(one, own))


def rank_answer(answer: AddressAnswer, own: Address) -> tuple[tuple[bool, bool], bool, bool]:
    """Return how much an answer counts for a host with the address `own`. The distance of the member comes first. In
    private networks, the next is whether it sees a translated address. The last is whether it reaches this node."""
    distance = measure_distance(answer.asked, own)
    is_translated = distance == _ROUTED and not is_of_this_host(answer.report.source)
    return distance, is_translated, answer.report.is_reached


def measure_distance(ip: Address, own: Address) -> tuple[bool, bool]:
    """Return how far away a member is: whether it is on the Internet, and whether it is on another link."""
    return not is_private(ip), not is_same_link(ip, own)


def is_conclusive(asked: Address, report: AddressReport, identity: Identity) -> bool:
    """Return whether the report of the member at `asked` says how others reach this node. At a former address, this
    node refuses the question whether it is there."""
    is_refused = not report.is_reached and report.source != identity.own_ip and identity.is_former_ip(report.source)
    return not (is_refused or is_private_way(asked, report))


def is_private_way(asked: Address, report: AddressReport) -> bool:
    """Return whether the request to a public address has come from a private one. Then the member is a neighbour, and
    does not see the address that a cloud translates."""
    return is_private(report.source) and not is_private(asked)
