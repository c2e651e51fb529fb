"""The search for an original, which keeps a copy of a node's disk from disturbing that node.

With an owner, a node keeps its key and its name when its host gets a new name (launcher/identity/node_name.py). A copy
of the disk looks exactly the same from the inside, and its first handshake would take over the original's tunnels. So
under a new host name, the agent sets no peers and answers nobody until it has asked where else its key is in use:

    the members that answer                      this node
    don't list the key as live                   is the original, and carries on
    list it, but there is no proof of life       asks again, since that may be its own last run, which ended in a crash
    list it, and there is proof                  is a copy, and stays out for the rest of this run
    nobody answers                               asks again, and eventually carries on

The proof is that a member keeps receiving tunnel traffic with this key, or that a node's door (swim/door.py) shows this
node's certificate at an address where the original would be. It takes two rounds, by which time any door that has
answered has also told this node which keys are revoked. Members that list the key are ignored if more members don't, or
a single liar could keep this node out.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Iterator, Mapping
from ipaddress import ip_address
from typing import Final

from privhelper.bounds import Address
from wesher.agent.address.advertised import resolve_contacts
from wesher.agent.core import Core
from wesher.agent.discovery.member_addresses import MemberAddresses
from wesher.agent.helper.client import HelperClient
from wesher.agent.swim.event import TurnedAway, ViewQueryFinished
from wesher.agent.swim.member import Member
from wesher.common.host.addresses import is_of_this_host
from wesher.common.host.clock import monotonic
from wesher.common.metadata.node import is_hidden, read_public_key
from wesher.common.state.saved_state import LastState, SavedLocalNode
from wesher.common.wire.endpoint import Endpoint, make_endpoint
from wesher.common.wire.extensions import TunnelRequest
from wesher.common.wording.faults import Fault, read_fault
from wesher.common.wording.text import escape_name

MAX_ASKED: Final = 8  # addresses of remembered nodes per round

ROUND_TIMEOUT_S: Final = 7.0
"""Enough for a knock and a request on a slow link, and for a member to give up on dialling the original."""

ROUND_INTERVAL_S: Final = 1.5
"""Longer than a member caches the counters of its tunnels."""

PUBLIC_PATIENCE_S: Final = 8.0
"""How long a public node waits for any answer: two rounds. The others may be unable to find each other without it."""

HIDDEN_PATIENCE_S: Final = 300.0
"""The same for a hidden node, which loses little by waiting, because it needs a public one anyway."""

log = logging.getLogger("agent")

_Answers = Mapping[Address, ViewQueryFinished]


class OriginalSearch:
    """Decides whether this node may use its key. `saved` is what the last run knew about this node.

    `problem` is the encoded fault that keeps the node out of the mesh for now, and is empty once it may take part.
    """

    def __init__(self, core: Core, helper: HelperClient, saved: SavedLocalNode | None) -> None:
        self._core = core
        self._helper = helper
        self._saved = saved
        self._name = core.node.identity.name
        self._ownership = core.local_node.ownership
        self._addresses = MemberAddresses(core.node.identity, core.local_node.session.pinned.accepted_subnets)
        self._original_addresses = self._list_former_addresses()
        self.is_settled = asyncio.Event()  # set once asking again would change nothing
        self.problem = self._describe_doubt()

    def _describe_doubt(self) -> str:
        """Return the encoded fault that keeps this node out of the mesh when it starts, or "" if there is none."""
        ownership = self._ownership
        if ownership.needs_approval:
            approved_name = ownership.find_other_name()
            if approved_name:
                return Fault.APPROVED_AS_OTHER.encode(escape_name(approved_name))

        last_host_name = self._core.local_node.host_name or self._name
        is_renamed = self._core.config.host_name != last_host_name
        # A node without saved state may yet be handed its certificate.
        may_be_approved = bool(ownership.chain) or (ownership.has_owner and self._saved is None)
        if is_renamed and may_be_approved:
            return Fault.SEEKING_ORIGINAL.encode(escape_name(self._name))
        return ""

    async def run(self) -> None:
        """Search if there is any doubt. Return once this node may take part, which for a copy is never."""
        if read_fault(self.problem).fault is Fault.SEEKING_ORIGINAL:
            is_copy = await self._find_original()
            self.problem = Fault.IS_COPY.encode(escape_name(self._name)) if is_copy else ""
        self.is_settled.set()

        if self.problem:
            log.error("%s", read_fault(self.problem))
            await asyncio.Future()  # until cancelled

    async def _find_original(self) -> bool:
        """Return whether another host is running with this node's key, which makes this node a copy of that original.

        Other nodes are asked in rounds until that is clear. The rules are in this module's docstring.
        """
        # A copy has just booted, so it has no tunnels. If there are any from the last run, this host is the original.
        # Asking would even mislead: members would report the traffic in those tunnels, as if another host had sent it.
        if await self._helper.read_status():
            return False

        log.info("%s", read_fault(self.problem).cause)
        is_hidden_node = self._saved is not None and self._saved.is_hidden
        patience_s = HIDDEN_PATIENCE_S if is_hidden_node else PUBLIC_PATIENCE_S
        give_up_at = monotonic() + patience_s
        previous: _Answers = {}

        # Go on only while there is somebody to ask.
        while self._core.config.join or self._core.known_nodes.nodes:
            chain_before = self._ownership.chain
            answers = self._drop_outvoted(await self._ask(previous))
            answered_twice = answers.keys() & previous.keys()
            if any(self._proves_original_runs(ip, previous[ip], answers[ip]) for ip in answered_twice):
                return True

            self._add_original_addresses(answers)

            # Keep asking while there is a hint of an original, or this node has a new certificate to ask with.
            has_new_certificate = self._ownership.chain != chain_before
            if has_new_certificate or self._hints_at_original(answers):
                give_up_at = monotonic() + patience_s
            elif answers or monotonic() >= give_up_at:
                break  # the answers show no sign of an original, or nobody has answered for too long

            previous = answers
            await asyncio.sleep(ROUND_INTERVAL_S)
        return False

    def _add_original_addresses(self, answers: _Answers) -> None:
        """Remember the addresses at which the `answers` list a live member with this node's name and key."""
        for view in answers.values():
            for member in self._list_key_holders(view):
                self._original_addresses.update(self._addresses.list(member.endpoint.ip, member.meta, None))

    def _hints_at_original(self, answers: _Answers) -> bool:
        """Return whether an answer lists this node's key as live, or shows its certificate where the original would
        be. One such answer is no proof yet, but a reason to ask again."""
        return any(self._lists_key(view) or self._shows_original(ip, view) for ip, view in answers.items())

    async def _ask(self, previous: Collection[Address]) -> _Answers:
        """Ask several nodes for their member list, and for the state of their tunnel to the node with our name.

        The nodes that answered in the `previous` round are asked again. Return the answers that arrive in time. A node
        that turns this one away has answered too.
        """
        config = self._core.config
        contacts = [contact.ip for contact in await resolve_contacts(config, self._core.gossip.dialler)]
        addresses = dict.fromkeys((*previous, *self._original_addresses, *contacts, *self._sample_remembered()))

        request = TunnelRequest(self._name)
        queries = {}
        for ip in addresses:
            if not is_of_this_host(ip):
                endpoint = Endpoint(ip, config.cluster_port)
                queries[ip] = asyncio.create_task(self._core.gossip.query_view(endpoint, request))
        if not queries:
            return {}

        try:
            await asyncio.wait(queries.values(), timeout=ROUND_TIMEOUT_S)
            views = {ip: query.result() for ip, query in queries.items() if query.done()}
        finally:
            for query in queries.values():
                query.cancel()
        return {ip: view for ip, view in views.items() if not view.failure or isinstance(view.failure, TurnedAway)}

    def _drop_outvoted(self, answers: _Answers) -> _Answers:
        """Return `answers` without those that list this node's key as live, if more member lists don't have it."""
        listing = {ip for ip, view in answers.items() if self._lists_key(view)}
        denying = {ip for ip, view in answers.items() if view.nodes and ip not in listing}
        if len(denying) <= len(listing):
            return answers
        return {ip: view for ip, view in answers.items() if ip not in listing}

    def _sample_remembered(self) -> list[Address]:
        """Return some addresses of remembered nodes, preferring the public ones that were alive."""
        nodes = [node for node in self._core.known_nodes.nodes if node.last_state is not LastState.REVOKED]
        self._core.rng.shuffle(nodes)
        nodes.sort(key=lambda node: node.last_state is not LastState.ALIVE)
        nodes.sort(key=lambda node: is_hidden(ip_address(node.gossip_addr), node.meta))

        addresses = []
        for node in nodes:
            addresses += self._addresses.list(ip_address(node.gossip_addr), node.meta, node.proven_ip)
        return addresses[:MAX_ASKED]

    def _list_former_addresses(self) -> set[Address]:
        """Return this node's address and the public ones of its last run, which is where the original would be. If all
        the other nodes are hidden, there is nowhere else to ask."""
        addresses = {make_endpoint(self._core.config.advertised_addr, 0).ip}
        if self._saved is not None:
            for text in (self._saved.gossip_addr, self._saved.translated_addr):
                if text:
                    addresses.add(ip_address(text))
        return addresses

    def _list_key_holders(self, view: ViewQueryFinished) -> Iterator[Member]:
        """Yield the live members in `view` that have this node's name and key."""
        for entry in view.nodes:
            if entry.name != self._name:
                continue
            member = Member.from_push_pull_entry(entry)
            if member.is_live and read_public_key(member.meta) == self._ownership.public_key:
                yield member

    def _lists_key(self, view: ViewQueryFinished) -> bool:
        return any(self._list_key_holders(view))

    def _shows_original(self, ip: Address, view: ViewQueryFinished) -> bool:
        """Return whether the node at `ip` has shown this node's certificate. Anybody with the cluster key can show a
        certificate, so that only counts where the original would be."""
        return view.failure is TurnedAway.SAME_KEY and ip in self._original_addresses

    def _proves_original_runs(self, ip: Address, earlier: ViewQueryFinished, later: ViewQueryFinished) -> bool:
        """Return whether two successive answers from `ip` prove that the original is running: both come from the
        original itself, or the member there has received more traffic with this node's key in between."""
        if earlier.tunnel is None or later.tunnel is None:
            return self._shows_original(ip, earlier) and self._shows_original(ip, later)
        return self._lists_key(later) and later.tunnel.rx_bytes > earlier.tunnel.rx_bytes
