"""NAT detection: learning the address at which others see this node, and whether they can connect to it.

A cloud server sees only the private address that its public one is translated to, and a node behind NAT or a firewall
can't accept connections at all. Neither can tell that by itself, so unless its address is configured, a node asks a few
members to call it back before it joins them (address requests in wire/extensions.py). mesh/address/nat.py decides what
follows from the answers.

The node asks again when a farther member appears, after a suspicion or missed pings, when its own address changes, and
every ten minutes while it is hidden, or less often while it dozes (probing/dozing.py). The result is saved across
reboots, because there may be nobody to ask afterwards: a server whose peers are all hidden learns its address only from
their requests, and they need that address to send one.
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

from privhelper.bounds import Address
from wesher.agent.address.advertised import resolve_contacts
from wesher.agent.discovery.join import list_endpoints
from wesher.agent.local_node import LocalNode
from wesher.agent.mesh.address.nat import (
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
from wesher.agent.mesh.discovery.known_nodes import KnownNodes
from wesher.agent.swim.event import ViewQueryFinished
from wesher.agent.swim.member import Member
from wesher.agent.swim.node import Node
from wesher.agent.swim.probing.dozing import DOZING_CHECK_S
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
        self._asked_member_ips: set[Address] = set()  # the addresses of live members that have already been asked
        self._urgent_ip: Address | None = None  # an address to ask first
        self._asked_at = -inf
        self._has_asked_without_certificate = False  # the last query went out while this node had no certificate
        self._is_wanted = False  # whether `ask_soon` has requested a query
        self._changed = asyncio.Event()

    def restore(self, saved: SavedLocalNode | None) -> None:
        """Advertise what the last run had learned, until a member says otherwise."""
        if saved is None or self._config.is_address_fixed:
            return
        last = recall_advertisement(saved, self._node.identity.own_ip, self._local_node.session.address)
        if last is not None:
            self._local_node.change_address(last.address, local_ip=last.local_ip, is_hidden=last.is_hidden)

    async def ask_before_join(self) -> None:
        """Detect NAT by asking the contacts and some remembered members, unless there is no need.

        A Go member can't answer the request, and sends its member list instead. If no member has answered, ask the
        members in those lists (the referrals). They must be asked before the join: once Go nodes know this node's
        address, they may refuse a change of it for a minute.
        """
        if self._config.is_address_fixed or self._can_join_without_asking:
            return

        contacts = await self._resolve_contacts()
        candidates = self._drop_revoked(contacts + self._list_remembered_addresses())
        addresses = [ip for ip in candidates if not is_of_this_host(ip) and self._has_route(ip)]
        if not addresses:
            return
        referrals = await self._ask_and_advertise(addresses[:MAX_ASKED])

        if referrals and not self._has_answer:
            # If answers differ, the farthest member's answer counts, so prefer the far ones.
            self._rng.shuffle(referrals)  # for a random order among those that are equally far
            farthest_first = sorted(dict.fromkeys(referrals), key=self._measure_distance, reverse=True)
            await self._ask_and_advertise(farthest_first[:MAX_ASKED])

    @property
    def _has_answer(self) -> bool:
        """Whether this node has a member's answer to go by. The findings call that member the witness."""
        return self._findings.witness is not None

    @property
    def _can_join_without_asking(self) -> bool:
        """Whether there is no need to ask before a join: a member has answered, or this node is hidden.

        A node that has just been approved asks again, because a cloud server learns its own public address only from a
        member's request, and should advertise it by the time this node joins.
        """
        is_newly_approved = self._has_asked_without_certificate and bool(self._local_node.ownership.chain)
        if is_newly_approved:
            return False
        return self._has_answer or self._node.identity.is_hidden  # a hidden address always works

    def _list_remembered_addresses(self) -> list[Address]:
        """Return the addresses of the remembered public nodes, starting with the nodes that were last seen alive."""
        addresses = []
        for node in sorted(self._known_nodes.nodes, key=lambda node: node.last_state is not LastState.ALIVE):
            advertised = ip_address(node.gossip_addr)
            if is_hidden(advertised, node.meta):
                continue
            addresses.append(advertised)
            if node.proven_ip is not None:
                addresses.append(node.proven_ip)
        return addresses

    async def run(self) -> None:
        """Ask again whenever a query is due, until cancelled."""
        while True:
            due = self._get_next_query_time()
            timeout_s = None if due == inf else max(0.0, due - monotonic())
            await wait_for_event(self._changed, timeout_s)
            self._changed.clear()
            if monotonic() >= self._get_next_query_time():
                self._is_wanted = False
                addresses = await self._take_addresses_to_ask()
                await self._ask_and_advertise(addresses)

    def on_member_changed(self, member: Member) -> None:
        """Schedule a query if the member is farther away than any that has answered, or forget it if it is gone."""
        if not member.is_live:
            self._asked_member_ips.difference_update(endpoint.ip for endpoint in list_endpoints(member))

        for ip in self._list_askable_addresses(member):
            if self._outranks_witness(ip):
                if ip not in self._asked_member_ips:
                    self._urgent_ip = ip
                self.ask_soon()

    def on_push_pull_answered(self, ip: Address) -> None:
        """Schedule a query to the member that has answered at `ip` if that is a public address which nobody advertises,
        because the member may not know that it has it."""
        if is_private(ip) or self._is_advertised_by_member(ip):
            return
        if ip in self._drop_revoked([ip]):
            self._urgent_ip = ip
            self.ask_soon()

    def ask_soon(self) -> None:
        """Schedule a query for as soon as the rate limit allows. Does nothing if the user has fixed the address."""
        self._is_wanted = not self._config.is_address_fixed
        self._changed.set()

    def on_doze_ended(self) -> None:
        """Make up for a query that this node has put off."""
        self._changed.set()

    def on_address_request(self, request: AddressRequest) -> None:
        """Learn this node's address from a member that has reached it there."""
        if not self._config.is_address_fixed:
            self._apply(judge_request(self._node.identity, self._findings, request, self._gather_facts()))

    def _get_next_query_time(self) -> float:
        """Return the monotonic time of the next query, or infinity."""
        if self._is_wanted:
            interval_s = MIN_INTERVAL_S if self._urgent_ip is None else MIN_INTERVAL_FOR_NEWS_S
            return self._asked_at + interval_s
        if self._node.is_dozing(monotonic()):
            return self._asked_at + DOZING_CHECK_S
        if self._node.identity.is_hidden:
            return self._asked_at + HIDDEN_INTERVAL_S
        return inf

    async def _take_addresses_to_ask(self) -> list[Address]:
        """Return the few best addresses to ask. `_urgent_ip` comes first if it is set, and is then cleared."""
        candidates = await self._rank_candidates()

        addresses = candidates
        if self._urgent_ip is not None:
            addresses = [self._urgent_ip, *candidates]
            self._urgent_ip = None
        chosen = list(dict.fromkeys(addresses))[:MAX_ASKED]

        # A node that advertises IPv6 also asks over IPv4. NAT may translate its IPv4 address, and only a member that is
        # asked over IPv4 can tell it the public one.
        if self._node.identity.own_ip.version == 6:
            best_ipv4 = next((ip for ip in candidates if ip.version == 4), None)
            if best_ipv4 is not None and best_ipv4 not in chosen:
                chosen.append(best_ipv4)
        return chosen

    async def _rank_candidates(self) -> list[Address]:
        """Return all addresses that could be asked, best first: those of the live members, and one public contact.

        Also remove from `_asked_member_ips` the addresses at which no live member can be asked any more.
        """
        candidates = []
        for member in self._node.get_live_others():
            candidates += self._list_askable_addresses(member)
        self._asked_member_ips.intersection_update(candidates)

        # Equally good addresses stay in this random order, so this node doesn't keep asking a member that lies.
        self._rng.shuffle(candidates)

        # Put one public contact first among its equals. That is for the contact's sake:
        # 1. A hostile member lies to the contact about the contact's public address.
        # 2. The contact advertises that wrong address.
        # 3. Our request names the address that we have dialled, so the contact learns the right one again.
        public_contacts = await self._list_public_contacts()
        if public_contacts:
            candidates.insert(0, public_contacts[0])
        return sorted(candidates, key=self._rank, reverse=True)

    async def _list_public_contacts(self) -> list[Address]:
        """Return the public addresses of the contacts from --join that this node can ask."""
        contacts = self._drop_revoked(await self._resolve_contacts())
        return [ip for ip in contacts if not is_private(ip) and not is_of_this_host(ip) and self._has_route(ip)]

    async def _resolve_contacts(self) -> list[Address]:
        return [contact.ip for contact in await resolve_contacts(self._config, self._gossip.dialler)]

    async def _ask_and_advertise(self, addresses: Sequence[Address]) -> list[Address]:
        """Ask the nodes at `addresses` how they reach this node, advertise accordingly, and return their referrals.

        A Go node replies with its member list instead of an answer. The referrals are the addresses in those lists
        that can be asked next.
        """
        self._asked_at = monotonic()
        if not addresses:
            return []

        # Only live members are marked as asked. Any other node may not be up yet, so it must be asked again later.
        self._asked_member_ips.update(ip for ip in addresses if self._is_advertised_by_member(ip))

        # A node that isn't approved yet must ask again once it has its certificate (see `_can_join_without_asking`).
        has_certificate = bool(self._local_node.ownership.chain)
        self._has_asked_without_certificate = not has_certificate

        answers, referrals = await self._collect_answers(addresses)

        identity = self._node.identity
        facts = self._gather_facts()
        self._apply(judge_answers(identity, self._findings, answers, facts))
        # Whatever the answers say, hide a private address if the asked addresses show that the mesh spans the Internet.
        self._apply(judge_neighbours(identity, self._findings, addresses, facts))
        return referrals

    async def _collect_answers(self, addresses: Sequence[Address]) -> tuple[list[AddressAnswer], list[Address]]:
        """Ask all `addresses` at once to call this node back. Return the conclusive answers, and the referrals (the
        addresses in the member lists that Go nodes send instead of an answer).

        If answers differ, the farthest member's answer counts. Stop waiting once no outstanding answer could overrule
        the latest one.
        """
        identity = self._node.identity
        farthest = max(self._measure_distance(ip) for ip in addresses)
        tasks = []
        for ip in addresses:
            query = self._gossip.query_view(Endpoint(ip, self._config.cluster_port), AddressRequest(ip, identity.name))
            tasks.append(asyncio.ensure_future(query))

        answers: list[AddressAnswer] = []
        referrals: list[Address] = []
        pending = set(addresses)
        try:
            for finished in asyncio.as_completed(tasks):  # wire/view_query.py has the timeouts
                view = await finished
                pending.discard(view.endpoint.ip)
                referrals += self._list_referrals(view.nodes)

                answer = self._read_conclusive_answer(view)
                if answer is None:
                    continue
                answers.append(answer)
                if is_final(answer, farthest, identity.own_ip, is_of_this_host):
                    break  # one of the farthest members has reached this node
                if outranks_all(answer, pending, identity.own_ip):
                    break  # reached or not, the members that have yet to answer are all nearer than this one
        finally:
            for task in tasks:
                task.cancel()
        return answers, referrals

    def _read_conclusive_answer(self, view: ViewQueryFinished) -> AddressAnswer | None:
        """Return a member's answer to an address request, or None if it doesn't show how others reach this node."""
        if view.address is None:
            return None
        asked = view.endpoint.ip
        has_other_port = asked in self._gossip.dialler.other_ports
        if not is_conclusive(asked, view.address, self._node.identity, has_other_port=has_other_port):
            return None
        return AddressAnswer(asked, view.address)

    def _apply(self, decision: Decision) -> None:
        """Keep the findings of a `decision` from mesh/address/nat.py, and carry it out."""
        self._findings = decision.findings
        self._node.identity.has_refusing_router = decision.findings.has_refusing_router
        if decision.alternate_ip is not None:
            self._local_node.advertise_alternate_address(decision.alternate_ip)
        if decision.advertisement is not None:
            self._advertise(decision.advertisement)
        if decision.needs_query:
            self.ask_soon()

    def _advertise(self, advertisement: Advertisement) -> None:
        """Switch to the gossip address in `advertisement` and log that, unless it is the current one."""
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
            overlay_addr=self._local_node.session.address,
            is_of_this_host=is_of_this_host,
            is_advertised_by_member=self._is_advertised_by_member,
            is_reached_privately=self._is_reached_privately,
            knows_member_on_internet=self._knows_member_on_internet,
        )

    def _is_reached_privately(self, ip: Address) -> bool:
        """Return whether gossip reaches a live member that advertises `ip` at a private address."""
        members = (member for member in self._node.get_live_others() if member.endpoint.ip == ip)
        return any(is_private(self._node.locate(member).ip) for member in members)

    def _knows_member_on_internet(self) -> bool:
        for node in self._known_nodes.nodes:
            ip = ip_address(node.gossip_addr)
            if not is_private(ip) and not is_hidden(ip, node.meta):
                return True
        return False

    def _list_referrals(self, entries: Iterable[PushNodeState]) -> list[Address]:
        """Return the addresses of the live, approved members among `entries` that can answer."""
        ownership = self._local_node.ownership
        referrals = []
        for entry in entries:
            if entry.name == self._node.identity.name:
                continue
            member = Member.from_push_pull_entry(entry)
            if member.is_live and self._can_answer(member) and ownership.is_admitted(member.name, member.meta):
                referrals.append(member.endpoint.ip)
        return referrals

    @staticmethod
    def _can_answer(member: Member) -> bool:
        """Return whether a member can be asked. Hidden members can't be dialled, and Go members ignore the request."""
        return has_claim(member.meta) and not is_hidden(member.endpoint.ip, member.meta)

    def _list_askable_addresses(self, member: Member) -> list[Address]:
        """Return the addresses at which a member can be asked."""
        if not member.is_live or not self._can_answer(member):
            return []
        return [endpoint.ip for endpoint in list_endpoints(member) if self._has_route(endpoint.ip)]

    def _drop_revoked(self, addresses: Iterable[Address]) -> list[Address]:
        """Return the addresses without duplicates, and without those that only a revoked node is known to have.

        An attacker may control the revoked node. If this node asked there, the attacker could forward the request to a
        real member. Both that member and this node would then mistake the attacker's host for their NAT.
        """
        unique_addresses = list(dict.fromkeys(addresses))
        revoked_keys = self._local_node.ownership.statements.revoked
        if not revoked_keys:
            return unique_addresses

        revoked_addresses = set()
        honest_addresses = set()  # a revoked node may share its address with one that isn't
        for node in self._known_nodes.nodes:
            if is_revoked(node.meta, revoked_keys):
                revoked_addresses.add(node.gossip_addr)
            else:
                honest_addresses.add(node.gossip_addr)
        shunned_addresses = revoked_addresses - honest_addresses
        return [ip for ip in unique_addresses if str(ip) not in shunned_addresses]

    def _has_route(self, ip: Address) -> bool:
        return ip.version == self._node.identity.own_ip.version or find_source_address(ip) is not None

    def _is_advertised_by_member(self, ip: Address) -> bool:
        for member in self._node.get_live_others():
            for endpoint in list_endpoints(member):
                if endpoint.ip == ip:
                    return True
        return False

    def _outranks_witness(self, ip: Address) -> bool:
        """Return whether `ip` is a better address to ask than that of the witness, the member whose answer counts."""
        witness = self._findings.witness
        return witness is None or self._rank(ip) > self._rank(witness)

    def _rank(self, ip: Address) -> tuple[bool, bool, Distance]:
        """Return a sort key for whom to ask: at a public address, then in this node's IP version, then farthest."""
        return not is_private(ip), ip.version == self._node.identity.own_ip.version, self._measure_distance(ip)

    def _measure_distance(self, ip: Address) -> Distance:
        return measure_distance(ip, self._node.identity.own_ip)
