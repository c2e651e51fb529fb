"""Opening the session with the helper: learn the pinned options, and set this node's overlay address.

The agent also takes over any peers that an earlier agent left behind, so that a restart interrupts no tunnel."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
from collections.abc import Collection
from dataclasses import dataclass
from errno import EADDRNOTAVAIL
from typing import Final

from privhelper.bounds import Address
from wesher.agent.helper.client import HelperClient, HelperGone, HelperRefused, PinnedPolicy
from wesher.agent.mesh.address.own_address import order_first_attempts, restore_address_claim
from wesher.agent.mesh.peers.peer_selection import Policy
from wesher.common.config.agent import AgentConfig
from wesher.common.config.options import describe_value
from wesher.common.host.clock import seconds_since_2020
from wesher.common.metadata.node import AddressClaim
from wesher.common.state.saved_state import SavedState
from wesher.warden.protocol import Peer

HELPER_WARNING_DELAY_S: Final = 5.0
"""How long to wait for the helper's greeting before logging a warning. The agent keeps waiting afterwards."""

log = logging.getLogger("agent")


class SessionError(Exception):
    """The session can't be opened. `is_usage_error` is set if agent and helper were started with different options."""

    def __init__(self, reason: str, *, is_usage_error: bool = False) -> None:
        super().__init__(reason)
        self.is_usage_error = is_usage_error


@dataclass(frozen=True, slots=True)
class HelperSession:
    """The pinned options, this node's overlay address and claim, and the peers that were active at startup."""

    pinned: PinnedPolicy
    address: Address
    claim: AddressClaim
    active_peers: dict[str, Peer]
    keys_on_device: frozenset[bytes] = frozenset()  # also those of the peers that the previous helper has left

    def build_policy(self, revoked: Collection[bytes]) -> Policy:
        """Return the helper's rules for peers, except for this host's own networks, which only the helper knows.
        `revoked` holds the public keys that an owner has revoked."""
        return Policy(self.pinned, self.address, self.pinned.public_key, revoked=revoked)


async def open_session(config: AgentConfig, saved: SavedState, helper: HelperClient) -> HelperSession:
    """Read the helper's options, check them, read its peers and set the address. Raises SessionError if the helper
    can't be used, has other options or accepts no address, and HelperGone if the connection is lost."""
    pinned = await _read_greeting(config, helper)
    _check_options(config, pinned)
    active_peers = {peer.name: peer for peer in await helper.read_active_peers()}
    keys_on_device = frozenset(status.public_key for status in await helper.read_status())
    address, claim = await _set_own_address(config, saved, helper, pinned)
    return HelperSession(pinned, address, claim, active_peers, keys_on_device)


async def _set_own_address(
    config: AgentConfig, saved: SavedState, helper: HelperClient, pinned: PinnedPolicy
) -> tuple[Address, AddressClaim]:
    """Take the address set by `--address`, or else a derived one, and return it with this node's claim to it. Raises
    SessionError if the helper refuses that address, or all the derived ones."""
    is_fixed = pinned.address is not None
    claim = restore_address_claim(saved, pinned.node_name, seconds_since_2020(), is_fixed=is_fixed)
    if not is_fixed:
        return await _set_derived_address(config, helper, pinned, claim)

    try:
        address = await helper.set_address(claim.attempt)
    except HelperRefused as refusal:
        raise SessionError(
            f"the helper's --address cannot be used here: {refusal}; choose one outside this host's local networks"
        ) from None
    return address, claim


async def _set_derived_address(
    config: AgentConfig, helper: HelperClient, pinned: PinnedPolicy, saved_claim: AddressClaim
) -> tuple[Address, AddressClaim]:
    """Have the helper set the first usable address of those derived from this node's name. Return it and its claim.

    The derived addresses are numbered by `attempt`, and the search starts with the one in `saved_claim`. Raises
    SessionError if none is usable.
    """
    failure_reason = "each is inside a local network, or is the first or last address of the net"
    own_subnets = [route.network for route in config.routes]
    for attempt in order_first_attempts(pinned.own_range, pinned.node_name, saved_claim.attempt, own_subnets):
        try:
            address = await helper.set_address(attempt)
        except HelperRefused as refusal:
            if refusal.errno == EADDRNOTAVAIL:
                continue  # only this address is unusable
            failure_reason = str(refusal)  # any other refusal ends the search
            break

        if attempt == saved_claim.attempt:
            return address, saved_claim
        new_claim = AddressClaim(attempt, seconds_since_2020())
        log.warning("switching to overlay address %s, because the previous one cannot be used here", address)
        return address, new_claim

    fix = "set a different --overlay-net" if pinned.address_range is None else "use a token with a different --range"
    raise SessionError(
        f"none of the overlay addresses for {pinned.node_name} in {pinned.own_range} can be used here: "
        f"{failure_reason}; {fix}"
    )


async def _read_greeting(config: AgentConfig, helper: HelperClient) -> PinnedPolicy:
    """Return the helper's greeting, logging a warning if it is slow.

    Raises SessionError if the helper has another version. If the helper closes the connection, raises SessionError if
    it is a separate service, and HelperGone otherwise.
    """
    reply = asyncio.ensure_future(helper.read_greeting())
    await asyncio.wait({reply}, timeout=HELPER_WARNING_DELAY_S)
    if not reply.done():  # the service manager may be holding the socket for a helper that keeps failing
        log.warning("the helper is not responding: it may be failing to start, or serving another agent; see its log")

    try:
        return await reply
    except HelperRefused:
        raise SessionError("the helper is running a different version; restart wesher-privhelper") from None
    except HelperGone:
        if not config.has_separate_helper:
            raise
        raise SessionError(
            f"the helper closed the connection: it is stopping, or does not accept uid {os.getuid()}; "
            "check its log and its --agent-uid"
        ) from None


def _check_options(config: AgentConfig, pinned: PinnedPolicy) -> None:
    """Raise SessionError if an option that was passed to the agent has a different value in the helper.

    Also warn if a separate helper gives the node another name than the host's. In a mesh with an owner that is normal,
    because a node keeps its name when its host is renamed.
    """
    helper_options = {
        "interface": pinned.interface,
        "overlay-net": pinned.overlay_net,
        "wireguard-port": pinned.wireguard_port,
        "mtu": pinned.mtu,
        "max-peers": pinned.max_peers,
        "keepalive": pinned.keepalive,
        "hosts-suffix": pinned.hosts_suffix,
        "no-etc-hosts": not pinned.etc_hosts,
        "static-addresses": pinned.static_addresses,
        "owner": pinned.owners,
        "unsigned": pinned.unsigned,
        "accept-routes": pinned.accept_routes,
    }
    for name, agent_value in config.expected_pinned_options:
        helper_value = describe_value(helper_options[name])
        if agent_value != helper_value:
            raise SessionError(_describe_difference(name, agent_value, helper_value), is_usage_error=True)

    if config.has_separate_helper and not pinned.owners and socket.gethostname() != pinned.node_name:
        log.warning(
            "this node is named %s in the mesh, not %s, because the helper sets the name; see its --node-name",
            pinned.node_name,
            ascii(socket.gethostname()),
        )


def _describe_difference(name: str, agent_value: str, helper_value: str) -> str:
    """Return the error for an option on which the agent and the helper disagree. An empty value means that the option
    isn't set."""
    fix = "set the same value for both, then restart them"
    if not helper_value:
        return f"--{name} is set for the agent but not for the helper; {fix}"
    if not agent_value:
        return f"--{name} is set for the helper but not for the agent; {fix}"
    return f"--{name} is {agent_value} for the agent but {helper_value} for the helper; {fix}"
