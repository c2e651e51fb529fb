"""The address that gossip announces, if the user has not given one: the address of this host that leads to the members.

The running agent can change it only if gossip is bound to all addresses, because the sandbox forbids bind(2). Otherwise
the agent ends, and the next start binds the new address.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from ipaddress import ip_address
from random import Random
from typing import Final

from privhelper.addressing import Address
from wesher.agent.address.choice import Host, choose_address
from wesher.agent.config import AgentConfig
from wesher.agent.discovery import resolve
from wesher.agent.local_node import LocalNode
from wesher.agent.transport import GossipTransport
from wesher.faults import Fault
from wesher.host.addresses import InterfaceReader, find_default_route_sources, find_source_address, is_of_this_host
from wesher.host.bind_address import encode_address, find_vpn_interfaces, is_private, list_usable
from wesher.host.clock import monotonic
from wesher.mesh.backoff import MAX_DELAY_AFTER_LEAVE_S, Backoff
from wesher.mesh.known_nodes import KnownNodes
from wesher.mesh.metadata import is_hidden
from wesher.mesh.saved_state import SavedNode, SavedState
from wesher.swim.io import Endpoint, make_endpoint
from wesher.swim.member import Identity
from wesher.swim.node import Node

MIN_CHECK_INTERVAL_S: Final = 1.0  # seconds between two checks of the address

ALTERNATE_CHECK_INTERVAL_S: Final = 10.0

MAX_CONFIRMATIONS: Final = 6  # checks before a node gives up an address at which members reach it

RESOLVE_TIMEOUT_S: Final = 2.0
"""Seconds in which a start resolves its contacts. Then it continues without the missing ones."""

log = logging.getLogger("agent")


class AddressGone(Exception):
    """This host has lost the address that gossip is bound to, and has another. So the agent must start again."""


async def replace_advertised_address(
    config: AgentConfig, interfaces: InterfaceReader, saved: SavedState
) -> AgentConfig:
    """Return the configuration with the address to announce at the start. This may wait 2 s for a resolver."""
    announced, _ = find_fixed_address(config, interfaces, saved) or choose_advertised_address(
        config, interfaces, saved, await resolve_contacts(config)
    )
    return replace(config, advertised_addr=announced)


def find_fixed_address(config: AgentConfig, interfaces: InterfaceReader, saved: SavedState) -> tuple[bytes, str] | None:
    """Return the address to announce and the reason, if the choice does not depend on the members; else None. This is
    the address that the user gave, with an empty reason. Or it is the last one, if the host still has it, because the
    members know this node by it. Go 0.2.6 members refuse another one for a minute, even after a leave."""
    if not config.is_advertised_addr_automatic or config.bind_iface:
        return config.advertised_addr, ""
    if saved.local_node is None and saved.meta_format:  # a Go wesher's state; it chose its address by the same rules
        return config.advertised_addr, "the Go wesher announced this address"
    if saved.local_node is None or not saved.local_node.gossip_addr:
        return None
    last = Identity("", encode_address(ip_address(saved.local_node.gossip_addr)), 0, is_reached=True)
    is_replaced = find_better_address(config, interfaces, last, (), ()) is not None
    return None if is_replaced else (last.addr, "the members know this address")


async def resolve_contacts(config: AgentConfig) -> list[Endpoint]:
    """Return the addresses of the contacts in --join that are resolved in time, with port 0."""
    found: list[Endpoint] = []
    with suppress(TimeoutError):
        async with asyncio.timeout(RESOLVE_TIMEOUT_S):
            for contact in config.join:
                with suppress(OSError, UnicodeError):
                    found += await resolve(contact.host, 0)
    return found


def choose_advertised_address(
    config: AgentConfig, interfaces: InterfaceReader, saved: SavedState, contacts: Sequence[Endpoint]
) -> tuple[bytes, str]:
    """Return this host's address that leads to the contacts, or else to the saved members, and the reason. If the
    address in `config` is as good, return that one with an empty reason."""
    guess = Identity("", config.advertised_addr, 0)
    found = find_better_address(config, interfaces, guess, contacts, saved.nodes)
    return (guess.addr, "") if found is None else (encode_address(found), "it leads to the members")


def find_better_address(
    config: AgentConfig,
    interfaces: InterfaceReader,
    identity: Identity,
    live: Sequence[Endpoint],
    remembered: Sequence[SavedNode],
) -> Address | None:
    """Return the address to announce in place of that of `identity`; None if that one stays, or if there is no other.
    `live` are the endpoints of live members, or at the start those of --join."""
    announced = identity.endpoint.ip
    found, ways = interfaces.read(), find_default_route_sources()
    is_held = announced in [entry.address for entry in found]
    entries = list_usable(found, ways, config.bind_iface or None, wants_private=is_private(announced))
    if config.bind_iface:  # the agent must end to bind another address, so a short loss of IPv4 is no reason for IPv6
        entries = [entry for entry in entries if entry.address.version == announced.version]
        if announced in [entry.address for entry in entries]:
            return None
    usable, vpns = [entry.address for entry in entries], find_vpn_interfaces(found)
    direct = [entry.address for entry in entries if entry.interface not in vpns or entry.address not in ways]
    host = Host(usable, direct or usable, find_source_address)
    others = [make_endpoint(ip_address(node.gossip_addr).packed, 0) for node in remembered]
    better = choose_address(identity, host, live, others, is_held=is_held)
    return None if better == announced else better


class AddressAdvertiser:
    """Changes the announced gossip address of `node` when the host's addresses or the routes to the members change. If
    the node announces another address than its own, only its local address changes. `on_changed` is called after each
    change. `problem` is the text for `wesher status` if this host has no address to announce; else empty."""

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
        self._replacement: Address | None = None
        self._confirmations = 0
        self._patience = rng.randint(2, MAX_CONFIRMATIONS)
        self._backoff = Backoff(rng, MAX_DELAY_AFTER_LEAVE_S)
        self._search_at = monotonic()
        # The address of --advertise-addr may belong to a router.
        self._is_own = config.is_advertised_addr_automatic or is_of_this_host(node.identity.endpoint.ip)
        self._check_alternate()

    async def run(self) -> None:
        """Check the address whenever gossip's timer runs, but at most every second, because an idle node should wake up
        rarely. Replace the address if necessary. Raise AddressGone if gossip must bind again."""
        due = monotonic() + MIN_CHECK_INTERVAL_S
        while True:
            await self._gossip.wait_for_timer()
            if monotonic() >= due:
                self._check()
                if monotonic() >= self._alternate_checked_at + ALTERNATE_CHECK_INTERVAL_S:
                    self._check_alternate()
                self._search_link()
                due = monotonic() + MIN_CHECK_INTERVAL_S

    def _check(self) -> None:
        """Check the address once. Replace it if several checks in a row find the same new one, because an address may
        come back. While members still reach the old one, the number of checks varies. Otherwise all members of a
        network with a new prefix would move in the same second."""
        identity, config = self._node.identity, self._config
        if identity.local_ip is not None:
            identity = Identity("", encode_address(identity.local_ip), identity.port, is_reached=True)
        announced = identity.endpoint.ip
        is_held = is_of_this_host(announced)
        is_reached = is_held and identity.is_reached
        found = None
        # A reached IPv4 address stays. While nothing changes, only every third check compares all addresses.
        is_final = is_reached and announced.version == 4 and not announced.is_link_local
        is_due = not is_held or self._replacement is not None or self._confirmations % 3 == 0
        if config.is_advertised_addr_automatic and is_due and not is_final:
            others = self._node.get_live_others()
            live = [one.endpoint for one in others if not is_hidden(one.endpoint.ip, one.meta)]
            found = find_better_address(config, self._interfaces, identity, live, self._known_nodes.nodes)
        self.problem = Fault.ADDRESS_LOST.encode(announced) if self._is_own and not (is_held or found) else ""
        self._confirmations = self._confirmations + 1 if found == self._replacement else 1
        self._replacement = found
        if found is not None and self._confirmations >= (self._patience if is_reached else 2):
            self._confirmations = 0
            self._announce(found, is_held=is_held)

    def _check_alternate(self) -> None:
        """Advertise this host's public address in the other IP version. Only members can tell a translated one
        (agent/address/outer.py), so that stays as long as the host has a private one."""
        identity, self._alternate_checked_at = self._node.identity, monotonic()
        if not self._config.is_advertised_addr_automatic or self._config.bind_iface:
            return
        found = next((ip for ip in find_default_route_sources() if ip.version != identity.own_ip.version), None)
        known = identity.alternate_ip
        if found is not None and is_private(found):
            is_translated = known is not None and known.version == found.version == 4
            found = known if is_translated else None
        if found != known:
            identity.alternate_ip = found
            self._local_node.announce()

    def _search_link(self) -> None:
        """Look for members on this node's link, if none is live. They may all have new addresses."""
        if self._node.get_live_others():
            self._backoff.reset()
            self._search_at = monotonic()
        elif self._known_nodes.nodes and monotonic() >= self._search_at:
            self._search_at = monotonic() + self._backoff.get_next_delay()
            self._choose_link(self._node.identity.own_ip)
            self._node.announce_on_link()
            self._gossip.process_output()

    def _choose_link(self, address: Address) -> None:
        """Let packets for a whole link leave through the interface that has `address`."""
        self._gossip.link_index = next((own.index for own in self._interfaces.read() if own.address == address), 0)

    def _announce(self, address: Address, *, is_held: bool) -> None:
        """Leave at the old address, and announce the new one. Raise AddressGone if gossip is bound to the old one."""
        identity = self._node.identity
        before = identity.own_ip
        if self._config.bind_iface:
            raise AddressGone(
                f"this host has lost address {before}, and has {address} now; the agent ends, and its next start uses "
                "the new address"
            )
        if not is_held:
            log.warning("this host has lost address %s; it announces %s now", before, address)
        elif identity.is_reached:
            log.warning("address %s ends soon, or is of no use to some members; it announces %s now", before, address)
        else:
            log.warning("members do not reach this node at %s; it announces %s now", before, address)
        self._choose_link(address)
        if identity.local_ip is None:
            self._local_node.change_address(address)
        else:
            identity.local_ip = address
            self._local_node.announce()
        self._check_alternate()
        self._on_changed()
