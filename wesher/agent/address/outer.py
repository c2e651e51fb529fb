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
member that sees a translated address counts before one that does not. An answer over the other IP version says little
about the advertised address, but it reveals the node's alternate one.

The node asks again when a farther member appears, after a suspicion or missed pings, after a change of its own address,
and if it is hidden, every few minutes. It remembers the result across reboots, because there may be nobody to ask then:
a server whose members are all hidden learns its address only from their requests, and those need the address.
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
from wesher.agent.address.advertised import resolve_contacts
from wesher.agent.address.choice import is_same_link
from wesher.agent.config import AgentConfig
from wesher.agent.discovery import list_endpoints
from wesher.agent.local_node import LocalNode
from wesher.agent.transport import GossipTransport
from wesher.agent.waiting import wait_for_event
from wesher.host.addresses import find_source_address, is_of_this_host
from wesher.host.bind_address import is_private
from wesher.host.clock import monotonic
from wesher.mesh.known_nodes import KnownNodes
from wesher.mesh.metadata import has_claim, is_hidden
from wesher.mesh.saved_state import LastState, SavedLocalNode
from wesher.swim.io import Endpoint
from wesher.swim.member import Identity, Member
from wesher.swim.node import Node
from wesher.swim.view_query import CALLBACK_TIMEOUT_S
from wesher.wire.extensions import AddressReport, AddressRequest
from wesher.wire.messages import PushNodeState

MAX_ASKED: Final = 3  # members that are asked at the same time


MIN_INTERVAL_S: Final = 10.0  # seconds between two questions
MIN_INTERVAL_FOR_NEWS_S: Final = 1.0  # the same, if there is an address that has not been asked yet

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
        self._is_automatic = config.is_advertised_addr_automatic and not config.bind_iface
        self._witness: Address | None = None  # the member whose answer counts
        self._is_dialled = False  # a request from the Internet has arrived at the advertised address
        self._asked: set[Address] = set()  # the addresses of live members that have had the question
        self._new: Address | None = None  # an address to ask first
        self._asked_at = -inf
        self._is_wanted = False
        self._changed = asyncio.Event()

    def restore(self, saved: SavedLocalNode | None) -> None:
        """Advertise what the last run had learned, until a member says otherwise."""
        own = self._node.identity.own_ip
        if saved is None or not self._is_automatic:
            return
        translated = ip_address(saved.translated_addr) if saved.translated_addr else None
        if saved.is_hidden:
            self._local_node.change_address(self._local_node.session.address, local_ip=own, is_hidden=True)
        elif translated is not None and translated.version == own.version and is_private(own):
            self._local_node.change_address(translated, local_ip=own)

    async def ask_before_join(self) -> None:
        """Ask the contacts of --join and some remembered members, unless a member has answered already. If only Go
        members respond, ask the members they know, because they may refuse a later change of address for a minute."""
        if not self._is_automatic or self._witness is not None or self._node.identity.is_hidden:
            return  # a hidden node's address works in any case, so it need not wait
        found = [contact.ip for contact in await resolve_contacts(self._config)]
        known = [(ip_address(node.gossip_addr), node) for node in self._known_nodes.nodes]
        known.sort(key=lambda one: one[1].last_state is not LastState.ALIVE)
        found += [at for ip, node in known if not is_hidden(ip, node.meta) for at in (ip, node.proven_ip) if at]
        others = [ip for ip in dict.fromkeys(found) if not is_of_this_host(ip) and self._has_route(ip)]
        referrals = await self._ask(others[:MAX_ASKED]) if others else []
        if referrals and self._witness is None:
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
        if not member.is_live:
            self._asked.difference_update(at.ip for at in list_endpoints(member))
        for ip in filter(self._is_farther, self._list_addresses(member)):
            self._new = self._new if ip in self._asked else ip
            self.ask_soon()

    def on_joined(self, ip: Address) -> None:
        """Ask the member that has answered at `ip` if nobody advertises that address, because it may not know it."""
        if not is_private(ip) and not self._is_advertised(ip):
            self._new = ip
            self.ask_soon()

    def ask_soon(self) -> None:
        """Ask soon, because a member suspects this node, or because this host has another address."""
        self._is_wanted = self._is_automatic
        self._changed.set()

    def on_address_request(self, request: AddressRequest) -> None:
        """Learn this node's address from a member that has reached it there. The request may be a lie, so it counts
        only while no member on the Internet can be asked instead."""
        identity, dialled, witness = self._node.identity, request.dialled, self._witness
        if not self._is_automatic or dialled.version != identity.own_ip.version:
            return
        is_public = not is_private(dialled) and not is_same_link(request.source or dialled, identity.own_ip)
        self._is_dialled |= is_public
        if dialled == identity.endpoint.ip:
            return
        if witness and witness.version == dialled.version and not is_private(witness) and self._is_advertised(witness):
            if is_public:
                self.ask_soon()
            return
        is_plausible = is_public if is_of_this_host(dialled) else is_private(identity.own_ip)
        if is_plausible and (is_public or not identity.is_hidden):
            self._witness = None
            self._announce(dialled, is_reached=True)

    def _get_next_question(self) -> float:
        """Return when to ask again, or infinity."""
        if self._is_wanted:
            return self._asked_at + (MIN_INTERVAL_S if self._new is None else MIN_INTERVAL_FOR_NEWS_S)
        return self._asked_at + HIDDEN_INTERVAL_S if self._node.identity.is_hidden else inf

    async def _choose_members(self) -> list[Address]:
        """Return the addresses of some members to ask, the farthest first. They are chosen at random, so that this node
        does not ask a member that lies again and again. A public contact of --join is among them: if somebody has lied
        to that member about its address, it learns the right one from the question."""
        found = [ip for member in self._node.get_live_others() for ip in self._list_addresses(member)]
        self._asked.intersection_update(found)
        self._rng.shuffle(found)
        contacts = [contact.ip for contact in await resolve_contacts(self._config)]
        found[:0] = [ip for ip in contacts if not (is_private(ip) or is_of_this_host(ip)) and self._has_route(ip)][:1]
        found.sort(key=self._rank, reverse=True)
        own_version, new, self._new = self._node.identity.own_ip.version, self._new, None
        chosen = [*dict.fromkeys([new, *found] if new else found)][:MAX_ASKED]
        # Only IPv4 is translated, so a node that advertises IPv6 needs an answer to learn its other public address.
        return [*dict.fromkeys([*chosen, *[ip for ip in found if ip.version == 4][: own_version == 6]])]

    async def _ask(self, members: Sequence[Address]) -> list[Address]:
        """Ask `members`, and announce the address that follows from their answers. Go members reply with their member
        list instead; return the addresses in it that could answer."""
        self._asked_at, identity, port = monotonic(), self._node.identity, self._config.cluster_port
        if not members:
            return []
        self._asked.update(members)
        farthest = max(map(self._measure_distance, members))
        queries = [self._gossip.query_view(Endpoint(ip, port), AddressRequest(ip, identity.name)) for ip in members]
        answers: list[AddressAnswer] = []
        referrals: list[Address] = []
        tasks = [asyncio.ensure_future(query) for query in queries]
        try:
            for task in asyncio.as_completed(tasks, timeout=CALLBACK_TIMEOUT_S):
                found = await task
                referrals += self._list_referrals(found.nodes)
                if found.address is None or not is_conclusive(found.endpoint.ip, found.address, identity):
                    continue
                answers.append(AddressAnswer(found.endpoint.ip, found.address))
                is_best = rank_answer(answers[-1], identity.own_ip) == (farthest, farthest == _ROUTED, True)
                if is_best and answers[-1].asked.version == identity.own_ip.version == 4:
                    break  # no other answer can count more
        except TimeoutError:
            pass
        finally:
            for each in tasks:
                each.cancel()
        self._conclude(members, answers)
        return referrals

    def _conclude(self, asked: Sequence[Address], answers: Sequence[AddressAnswer]) -> None:
        identity = self._node.identity
        is_translated = identity.local_ip is not None and not identity.is_hidden
        crossed = [answer for answer in answers if answer.asked.version != identity.own_ip.version]
        answers = [answer for answer in answers if answer not in crossed]
        if reached := [report.source for _, report in crossed if report.is_reached and not is_private(report.source)]:
            identity.alternate_ip = reached[0]
            self._local_node.announce()
        if answers:
            decisive = choose_answer(answers, identity.own_ip)
            self._witness = decisive.asked
            # A neighbour sees neither the public address, nor the router that keeps the Internet out.
            is_settled = is_translated or (identity.is_hidden and self._knows_public_member())
            if not (is_private(decisive.asked) and is_settled):
                self._announce(decisive.report.source, is_reached=decisive.report.is_reached)
        elif crossed:
            self._witness = self._witness or crossed[0].asked
            if not (reached or is_translated or self._is_dialled):
                self._announce(identity.own_ip, is_reached=False)
        if is_private(identity.endpoint.ip) and any(map(self._is_translated_neighbour, asked)):
            self._announce(identity.own_ip, is_reached=False)

    def _is_translated_neighbour(self, ip: Address) -> bool:
        """Return whether the member at this public address shares a private network with this node. Then the mesh
        spans the Internet, where this node's private address is of no use, even if the router keeps the two from
        finding that out by not turning their packets around."""
        members = (member for member in self._node.get_live_others() if member.endpoint.ip == ip)
        return not is_private(ip) and any(is_private(self._node.locate(member).ip) for member in members)

    def _knows_public_member(self) -> bool:
        known = ((ip_address(node.gossip_addr), node.meta) for node in self._known_nodes.nodes)
        return any(not is_private(ip) and not is_hidden(ip, meta) for ip, meta in known)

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
        self._is_dialled &= is_reached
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

    def _list_addresses(self, member: Member) -> list[Address]:
        """Return the addresses at which a member can be asked."""
        endpoints = list_endpoints(member) if member.is_live and self._can_answer(member) else []
        return [at.ip for at in endpoints if self._has_route(at.ip)]

    def _has_route(self, ip: Address) -> bool:
        return ip.version == self._node.identity.own_ip.version or find_source_address(ip) is not None

    def _is_advertised(self, ip: Address) -> bool:
        return any(at.ip == ip for member in self._node.get_live_others() for at in list_endpoints(member))

    def _is_farther(self, ip: Address) -> bool:
        return self._witness is None or self._rank(ip) > self._rank(self._witness)

    def _rank(self, ip: Address) -> tuple[bool, bool, bool]:
        is_on_internet, is_on_other_link = self._measure_distance(ip)
        return is_on_internet, ip.version == self._node.identity.own_ip.version, is_on_other_link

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
    return not (is_refused or is_private_path(asked, report))


def is_private_path(asked: Address, report: AddressReport) -> bool:
    """Return whether the request to a public address has come from a private one. Then the member is a neighbour, and
    does not see the address that a cloud translates."""
    return is_private(report.source) and not is_private(asked)
