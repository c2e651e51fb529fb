"""NAT detection: learning the address at which others see this node, and whether they can connect to it.

A cloud server sees only the private address that its public one is translated to, and a node behind NAT or a firewall
can't accept connections at all. Neither can tell that by itself, so unless its address is configured, a node asks a few
members to call it back before it joins them (address requests in wire/extensions.py). mesh/nat.py decides what
follows from the answers.

The node asks again when a farther member appears, after a suspicion or missed pings, when its own address changes, and
every ten minutes while it is hidden. The result is saved across reboots, because there may be nobody to ask afterwards:
a server whose peers are all hidden learns its address only from their requests, and they need that address to send one.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from ipaddress import ip_address
from math import inf
from random import Random
from typing import Final

from privhelper.addressing import Address
from wesher.agent.address.advertised import resolve_contacts
from wesher.agent.discovery.join import list_endpoints
from wesher.agent.local_node import LocalNode
from wesher.agent.mesh.known_nodes import KnownNodes
from wesher.agent.mesh.nat import (
    Advertisement,
    Decision,
    Facts,
    Findings,
    is_conclusive,
    is_final,
    judge_answers,
    judge_neighbours,
    judge_request,
    outranks_all,
    recall_advertisement,
)
from wesher.agent.swim.member import Member
from wesher.agent.swim.node import Node
from wesher.agent.transport import GossipTransport
from wesher.agent.waiting import wait_for_event
from wesher.common.address.answers import AddressAnswer, Distance, measure_distance
from wesher.common.config.agent import AgentConfig
from wesher.common.host.addresses import find_source_address, is_of_this_host
from wesher.common.host.clock import monotonic
from wesher.common.metadata.node import has_claim, is_hidden, is_revoked
from wesher.common.state.saved_state import LastState, SavedLocalNode
from wesher.common.wire.endpoint import Endpoint, is_private
from wesher.common.wire.extensions import AddressRequest
from wesher.common.wire.messages import PushNodeState

MAX_ASKED: Final = 3  # members that are asked at the same time

MIN_INTERVAL_S: Final = 10.0  # between two queries
MIN_INTERVAL_FOR_NEWS_S: Final = 1.0  # the same, if there is an address that hasn't been asked yet

HIDDEN_INTERVAL_S: Final = 600.0
"""How often a hidden node asks again, in case the router or firewall has started to let connections in."""

log = logging.getLogger("agent")


@dataclass(eq=False)
class NatDetector:
    """Asks members how they reach this node, and advertises the address that their answers call for."""

    _config: AgentConfig
    _node: Node
    _gossip: GossipTransport
    _local_node: LocalNode
    _known_nodes: KnownNodes
    _rng: Random

    def __post_init__(self) -> None:
        self._findings = Findings()
        self._asked: set[Address] = set()  # the addresses of live members that have already been asked
        self._new: Address | None = None  # an address to ask first
        self._asked_at = -inf
        self._has_asked_unsigned = False  # the last query went out while this node had no certificate
        self._is_wanted = False  # whether `ask_soon` has requested a query
        self._changed = asyncio.Event()

    def restore(self, saved: SavedLocalNode | None) -> None:
        """Advertise what the last run had learned, until a member says otherwise."""
        if saved is None or self._config.is_address_fixed:
            return
        if last := recall_advertisement(saved, self._node.identity.own_ip, self._local_node.session.address):
            self._local_node.change_address(last.address, local_ip=last.local_ip, is_hidden=last.is_hidden)

    async def ask_before_join(self) -> None:
        """Detect NAT by asking the contacts and some remembered members, unless that is settled. If only Go members
        respond, ask the members they know, because Go nodes may refuse a later change of address for a minute.

        A node that has just been approved asks again, because a cloud server learns its own public address only from a
        member's request, and should advertise it by the time this node joins."""
        # A hidden address works in any case.
        is_settled = self._findings.witness is not None or self._node.identity.is_hidden
        is_newly_approved = self._has_asked_unsigned and bool(self._local_node.ownership.chain)
        if self._config.is_address_fixed or (is_settled and not is_newly_approved):
            return
        found = await self._resolve_contacts()
        known = [(ip_address(node.gossip_addr), node) for node in self._known_nodes.nodes]
        known.sort(key=lambda one: one[1].last_state is not LastState.ALIVE)
        found += [at for ip, node in known if not is_hidden(ip, node.meta) for at in (ip, node.proven_ip) if at]
        others = [ip for ip in self._drop_revoked(found) if not is_of_this_host(ip) and self._has_route(ip)]
        referrals = await self._ask_and_advertise(others[:MAX_ASKED]) if others else []
        if referrals and self._findings.witness is None:
            self._rng.shuffle(referrals)
            await self._ask_and_advertise(
                sorted(dict.fromkeys(referrals), key=self._measure_distance, reverse=True)[:MAX_ASKED]
            )

    async def run(self) -> None:
        """Ask again whenever a query is due, until cancelled."""
        while True:
            due = self._get_next_query_time()
            await wait_for_event(self._changed, None if due == inf else max(0.0, due - monotonic()))
            self._changed.clear()
            if monotonic() >= self._get_next_query_time():
                self._is_wanted = False
                await self._ask_and_advertise(await self._take_addresses_to_ask())

    def on_member_changed(self, member: Member) -> None:
        """Schedule a query if the member is farther away than any that has answered, or forget it if it is gone."""
        if not member.is_live:
            self._asked.difference_update(at.ip for at in list_endpoints(member))
        for ip in filter(self._outranks_witness, self._list_askable_addresses(member)):
            self._new = self._new if ip in self._asked else ip
            self.ask_soon()

    def on_push_pull_answered(self, ip: Address) -> None:
        """Schedule a query to the member that has answered at `ip` if that is a public address which nobody advertises,
        because the member may not know that it has it."""
        if not is_private(ip) and not self._is_advertised_by_member(ip) and self._drop_revoked([ip]):
            self._new = ip
            self.ask_soon()

    def ask_soon(self) -> None:
        """Schedule a query for as soon as the rate limit allows. Does nothing if the user has fixed the address."""
        self._is_wanted = not self._config.is_address_fixed
        self._changed.set()

    def on_address_request(self, request: AddressRequest) -> None:
        """Learn this node's address from a member that has reached it there."""
        if not self._config.is_address_fixed:
            self._apply(judge_request(self._node.identity, self._findings, request, self._gather_facts()))

    def _get_next_query_time(self) -> float:
        """Return the monotonic time of the next query, or infinity."""
        if self._is_wanted:
            return self._asked_at + (MIN_INTERVAL_S if self._new is None else MIN_INTERVAL_FOR_NEWS_S)
        return self._asked_at + HIDDEN_INTERVAL_S if self._node.identity.is_hidden else inf

    async def _take_addresses_to_ask(self) -> list[Address]:
        """Return the addresses of a few members to ask, farthest first. A pending new address leads, and is cleared.

        The choice is random, so that this node doesn't keep asking a member that lies. It includes a public contact
        from --join: if somebody has lied to that member about its address, it learns the right one from the request."""
        found = [ip for member in self._node.get_live_others() for ip in self._list_askable_addresses(member)]
        self._asked.intersection_update(found)
        self._rng.shuffle(found)
        contacts = self._drop_revoked(await self._resolve_contacts())
        found[:0] = [ip for ip in contacts if not (is_private(ip) or is_of_this_host(ip)) and self._has_route(ip)][:1]
        found.sort(key=self._rank, reverse=True)
        own_version, new, self._new = self._node.identity.own_ip.version, self._new, None
        chosen = [*dict.fromkeys([new, *found] if new else found)][:MAX_ASKED]
        # Only IPv4 is translated, so a node that advertises IPv6 needs an answer to learn its other public address.
        ipv4 = [ip for ip in found if ip.version == 4] if own_version == 6 else []
        return [*dict.fromkeys([*chosen, *ipv4[:1]])]

    async def _resolve_contacts(self) -> list[Address]:
        return [contact.ip for contact in await resolve_contacts(self._config, self._gossip.dialler)]

    async def _ask_and_advertise(self, members: Sequence[Address]) -> list[Address]:
        """Ask `members` how they reach this node, and advertise accordingly. Go members reply with their member list
        instead; return the addresses in it that could answer."""
        self._asked_at, identity, port = monotonic(), self._node.identity, self._config.cluster_port
        if not members:
            return []
        self._asked.update(filter(self._is_advertised_by_member, members))  # a contact may not be up yet
        self._has_asked_unsigned = not self._local_node.ownership.chain
        farthest = max(map(self._measure_distance, members))
        queries = [self._gossip.query_view(Endpoint(ip, port), AddressRequest(ip, identity.name)) for ip in members]
        answers: list[AddressAnswer] = []
        referrals: list[Address] = []
        pending = set(members)
        tasks = [asyncio.ensure_future(query) for query in queries]
        try:
            for task in asyncio.as_completed(tasks):  # wire/view_query.py has the timeouts
                found = await task
                referrals += self._list_referrals(found.nodes)
                asked, report = found.endpoint.ip, found.address
                pending.discard(asked)
                has_other_port = asked in self._gossip.dialler.other_ports
                if report is None or not is_conclusive(asked, report, identity, has_other_port=has_other_port):
                    continue
                answers.append(AddressAnswer(asked, report))
                if is_final(answers[-1], farthest, identity.own_ip, is_of_this_host):
                    break
                if outranks_all(answers[-1], pending, identity.own_ip):
                    break
        finally:
            for each in tasks:
                each.cancel()
        facts = self._gather_facts()
        self._apply(judge_answers(identity, self._findings, answers, facts))
        self._apply(judge_neighbours(identity, self._findings, members, facts))
        return referrals

    def _apply(self, decision: Decision) -> None:
        self._findings = decision.findings
        self._node.identity.has_refusing_router = decision.findings.has_refusing_router
        if decision.alternate_ip is not None:
            self._local_node.advertise_alternate_address(decision.alternate_ip)
        if decision.advertisement is not None:
            self._advertise(decision.advertisement)
        if decision.needs_query:
            self.ask_soon()

    def _advertise(self, advertisement: Advertisement) -> None:
        address, local_ip, is_hidden = advertisement
        if address == self._node.identity.endpoint.ip:
            return
        if is_hidden:
            log.info("%s is behind NAT or a firewall, so this node will gossip through its tunnels", local_ip)
        elif local_ip is None:
            log.info("this node is reachable at its own address %s", address)
        else:
            log.info("this node is reachable at %s, which is translated to %s", address, local_ip)
        self._local_node.change_address(address, local_ip=local_ip, is_hidden=is_hidden)
        self._changed.set()

    def _gather_facts(self) -> Facts:
        return Facts(
            self._local_node.session.address,
            is_of_this_host,
            self._is_advertised_by_member,
            self._is_reached_privately,
            self._knows_member_on_internet,
        )

    def _is_reached_privately(self, ip: Address) -> bool:
        members = (member for member in self._node.get_live_others() if member.endpoint.ip == ip)
        return any(is_private(self._node.locate(member).ip) for member in members)

    def _knows_member_on_internet(self) -> bool:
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

    @staticmethod
    def _can_answer(member: Member) -> bool:
        """Return whether a member can be asked. Hidden members can't be dialled, and Go members ignore the request."""
        return has_claim(member.meta) and not is_hidden(member.endpoint.ip, member.meta)

    def _list_askable_addresses(self, member: Member) -> list[Address]:
        """Return the addresses at which a member can be asked."""
        endpoints = list_endpoints(member) if member.is_live and self._can_answer(member) else []
        return [at.ip for at in endpoints if self._has_route(at.ip)]

    def _drop_revoked(self, addresses: Iterable[Address]) -> list[Address]:
        """Return the addresses without duplicates, and without those that only a revoked node is known to have. It
        could forward a request to a member, and both ends would then take the thief for their NAT."""
        revoked, suspect, honest = self._local_node.ownership.statements.revoked, set[str](), set[str]()
        for node in self._known_nodes.nodes if revoked else ():
            (suspect if is_revoked(node.meta, revoked) else honest).add(node.gossip_addr)
        return [ip for ip in dict.fromkeys(addresses) if str(ip) not in suspect or str(ip) in honest]

    def _has_route(self, ip: Address) -> bool:
        return ip.version == self._node.identity.own_ip.version or find_source_address(ip) is not None

    def _is_advertised_by_member(self, ip: Address) -> bool:
        return any(at.ip == ip for member in self._node.get_live_others() for at in list_endpoints(member))

    def _outranks_witness(self, ip: Address) -> bool:
        witness = self._findings.witness
        return witness is None or self._rank(ip) > self._rank(witness)

    def _rank(self, ip: Address) -> tuple[bool, bool, Distance]:
        """Return a sort key for whom to ask: at a public address, then in this node's IP version, then farthest."""
        return not is_private(ip), ip.version == self._node.identity.own_ip.version, self._measure_distance(ip)

    def _measure_distance(self, ip: Address) -> Distance:
        return measure_distance(ip, self._node.identity.own_ip)
