"""Keeping the advertised gossip address current, unless the user has set one. address/choice.py has the rules.

A running agent can switch addresses only if gossip is bound to the wildcard address, because the sandbox forbids
bind(2). Otherwise the agent exits, and binds the new address when it is restarted."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from random import Random
from typing import Final

from privhelper.bounds import Address
from wesher.agent.dialler import Dialler
from wesher.agent.discovery.join import resolve
from wesher.agent.local_node import LocalNode
from wesher.agent.mesh.discovery.backoff import MAX_DELAY_AFTER_LEAVE_S, Backoff
from wesher.agent.mesh.discovery.known_nodes import KnownNodes
from wesher.agent.swim.member import Identity
from wesher.agent.swim.node import Node
from wesher.agent.transport import GossipTransport
from wesher.common.address.choice import CurrentAddress
from wesher.common.address.lookup import choose_advertised_address, find_better_address, find_fixed_address
from wesher.common.config.agent import AgentConfig
from wesher.common.host.addresses import InterfaceReader, find_default_route_sources, is_of_this_host
from wesher.common.host.clock import monotonic
from wesher.common.metadata.node import is_hidden
from wesher.common.state.saved_state import SavedState
from wesher.common.wire.endpoint import Endpoint, is_private
from wesher.common.wording.faults import Fault

MIN_CHECK_INTERVAL_S: Final = 1.0

ALTERNATE_CHECK_INTERVAL_S: Final = 10.0

MIN_CONFIRMATIONS: Final = 2
"""How many checks in a row must find the same better address before this node switches to it."""

MAX_CONFIRMATIONS: Final = 6
"""The most checks in a row that it can take to give up an address at which members still reach this node."""

RESOLVE_TIMEOUT_S: Final = 2.0
"""The time allowed for resolving all of --join. Names that haven't resolved by then are skipped."""

log = logging.getLogger("agent")


class AddressGone(Exception):
    """The address that gossip is bound to is gone and the host has another, so the agent must be restarted."""


async def with_advertised_address(config: AgentConfig, interfaces: InterfaceReader, saved: SavedState) -> AgentConfig:
    """Return `config` with the address to advertise at startup. This may wait up to RESOLVE_TIMEOUT_S for DNS."""
    choice = find_fixed_address(config, interfaces, saved)
    if choice is None:
        contacts = await resolve_contacts(config)
        choice = choose_advertised_address(config, interfaces, saved, contacts)
    address, _ = choice
    return replace(config, advertised_addr=address)


async def resolve_contacts(config: AgentConfig, dialler: Dialler | None = None) -> list[Endpoint]:
    """Return the addresses in --join that resolve in time, with port 0, and tell `dialler` about them."""
    resolved: list[Endpoint] = []
    with suppress(TimeoutError):
        async with asyncio.timeout(RESOLVE_TIMEOUT_S):
            for contact in config.join:
                with suppress(OSError, UnicodeError):
                    endpoints = await resolve(contact.host, 0, config.interface, config.split_domains)
                    resolved += endpoints
                    if dialler is not None:
                        dialler.on_contact_resolved(contact, endpoints)
    return resolved


def describe_address(identity: Identity) -> CurrentAddress:
    """Return the current address as the rules in address/choice.py need it. Behind NAT, that is the local address,
    because the rules choose no other."""
    if identity.local_ip is not None:
        return CurrentAddress(identity.local_ip, is_reached=True)
    former_ips = [endpoint.ip for endpoint in identity.former_endpoints]
    return CurrentAddress(identity.endpoint.ip, identity.is_reached, identity.other_reached_ip, former_ips)


class AddressAdvertiser:
    """Switches the advertised gossip address when the host's addresses or its routes to the members change.

    If the node advertises a translated or overlay address, only its local address is switched. `on_changed` is called
    after each switch. `problem` holds the encoded fault while the host has no address to advertise."""

    def __init__(
        self,
        config: AgentConfig,
        interfaces: InterfaceReader,
        node: Node,
        gossip: GossipTransport,
        local_node: LocalNode,
        known_nodes: KnownNodes,
        on_changed: Callable[[], None],
        rng: Random,
    ) -> None:
        self.problem = ""
        self._local_node = local_node
        self._on_changed = on_changed
        self._config = config
        self._interfaces = interfaces
        self._node = node
        self._gossip = gossip
        self._known_nodes = known_nodes

        self._replacement: Address | None = None  # the better address that the last check has found, if any
        self._same_result_count = 0  # how many checks in a row have had that result, even if it is None
        # How many checks must agree before this node gives up an address at which members still reach it.
        self._checks_needed_if_reached = rng.randint(MIN_CONFIRMATIONS, MAX_CONFIRMATIONS)

        # When to search the local link for members next, while none is live.
        self._backoff = Backoff(rng, MAX_DELAY_AFTER_LEAVE_S)
        self._discover_at = monotonic()

        # Whether to report a problem if the host lacks the advertised address. An address from --advertise-addr that
        # the host lacks from the start is no problem, because it may belong to a router.
        self._should_have_address = config.is_advertised_addr_automatic or is_of_this_host(node.identity.endpoint.ip)
        self._update_alternate()

    async def run(self) -> None:
        """Keep the address and its alternate current, and search the local link while alone, until cancelled.

        The checks follow gossip's timer, at most once per second, so that an idle node rarely wakes up. Raise
        AddressGone if the address must change while gossip is bound to it.
        """
        due = monotonic() + MIN_CHECK_INTERVAL_S
        while True:
            await self._gossip.wait_for_timer()
            if monotonic() >= due:
                self._switch_address_if_due()
                if monotonic() >= self._alternate_checked_at + ALTERNATE_CHECK_INTERVAL_S:
                    self._update_alternate()
                self._discover_on_link()
                due = monotonic() + MIN_CHECK_INTERVAL_S

    def _switch_address_if_due(self) -> None:
        """Look for a better address, update `problem`, and switch once several checks in a row have found the same one.

        One check isn't enough, since the current address may come back.
        """
        current = describe_address(self._node.identity)
        is_on_host = is_of_this_host(current.ip)
        is_reached = is_on_host and current.is_reached  # members can still reach this node at the current address

        replacement = None
        if self._should_compare_addresses(current.ip, is_on_host=is_on_host, is_reached=is_reached):
            replacement = self._find_replacement(current)

        has_lost_address = self._should_have_address and not is_on_host
        if has_lost_address and replacement is None:
            self.problem = Fault.ADDRESS_LOST.encode(current.ip)
        else:
            self.problem = ""

        self._record_check_result(replacement)
        if replacement is None:
            return

        checks_needed = MIN_CONFIRMATIONS
        if is_reached:
            # There is no hurry, because members still reach the current address. Each node waits for its own random
            # number of checks, so that the nodes on a renumbered network don't all move in the same second.
            checks_needed = self._checks_needed_if_reached
        if self._same_result_count >= checks_needed:
            self._same_result_count = 0
            self._switch_to(replacement, is_on_host=is_on_host)

    def _record_check_result(self, replacement: Address | None) -> None:
        """Remember the better address that a check has found, or None, and how many checks in a row have agreed."""
        if replacement == self._replacement:
            self._same_result_count += 1
        else:
            self._same_result_count = 1
        self._replacement = replacement

    def _should_compare_addresses(self, advertised: Address, *, is_on_host: bool, is_reached: bool) -> bool:
        """Return whether this check should look for a better address than `advertised`.

        `is_on_host` says that the host still has that address, and `is_reached` that members also reach it there.
        """
        if not self._config.is_advertised_addr_automatic:
            return False
        if is_reached and advertised.version == 4 and not advertised.is_link_local:
            return False  # a reachable IPv4 address is kept
        if not is_on_host or self._replacement is not None:
            return True
        return self._same_result_count % 3 == 0  # while nothing changes, only every third check compares all addresses

    def _find_replacement(self, current: CurrentAddress) -> Address | None:
        members = self._node.get_live_others()
        public_endpoints = [member.endpoint for member in members if not is_hidden(member.endpoint.ip, member.meta)]
        return find_better_address(self._config, self._interfaces, current, public_endpoints, self._known_nodes.nodes)

    def _update_alternate(self) -> None:
        """Advertise this host's public address in the other IP version, if that has changed."""
        self._alternate_checked_at = monotonic()
        if self._config.is_address_fixed:
            return
        alternate = self._find_alternate()
        if alternate != self._node.identity.alternate_ip:
            self._local_node.advertise_alternate_address(alternate)

    def _find_alternate(self) -> Address | None:
        """Return this host's public address in the other IP version, or None if it has none."""
        identity = self._node.identity
        source = next((ip for ip in find_default_route_sources() if ip.version != identity.own_ip.version), None)
        if source is None:
            return None
        if not is_private(source):
            return source

        # Only members can see a translated address (nat_detection.py), so one that they have reported is kept for as
        # long as the host has a private one.
        reported = identity.alternate_ip
        is_translated = reported is not None and reported.version == 4 and source.version == 4
        return reported if is_translated else None

    def _discover_on_link(self) -> None:
        """While no member is live, look for some on the local link, with backoff. They may all have new addresses."""
        if self._node.has_live_others():
            self._backoff.reset()
            self._discover_at = monotonic()
        elif self._known_nodes.nodes and monotonic() >= self._discover_at:
            self._discover_at = monotonic() + self._backoff.take_next_delay()
            self._set_link_interface(self._node.identity.own_ip)
            self._node.announce_on_link()
            self._gossip.process_output()

    def _set_link_interface(self, address: Address) -> None:
        """Have packets that address the whole link leave through the interface that has `address`."""
        indexes = (entry.index for entry in self._interfaces.read() if entry.address == address)
        self._gossip.link_index = next(indexes, 0)

    def _switch_to(self, address: Address, *, is_on_host: bool) -> None:
        """Advertise `address` in place of this host's old address, and log why.

        `is_on_host` says whether the host still has the old address. With --bind-iface, gossip is bound to the old
        address and can't move, so raise AddressGone instead.
        """
        identity = self._node.identity
        before = identity.own_ip
        if self._config.bind_iface:
            raise AddressGone(
                f"this host has lost address {before} and now has {address}; the agent is exiting, "
                "and will use the new address when it restarts"
            )

        if not is_on_host:
            log.warning("this host has lost address %s; now advertising %s", before, address)
        elif identity.is_reached:
            log.warning("address %s is expiring, or some nodes cannot use it; now advertising %s", before, address)
        else:
            log.warning("no other node has reached this one at %s; now advertising %s", before, address)

        self._set_link_interface(address)
        is_behind_nat_or_firewall = identity.local_ip is not None
        if is_behind_nat_or_firewall:  # the gossip address is a translated or overlay address, and stays the same
            identity.local_ip = address
            self._local_node.advertise()
        else:
            self._local_node.change_address(address)
        self._update_alternate()
        self._on_changed()
