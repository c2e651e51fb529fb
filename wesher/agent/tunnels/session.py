"""The start of the agent's session with the helper: its pinned policy, this node's address, and the active peers.

The pinned policy has the options that the agent cannot change. Peers that an earlier agent left are taken over, so that
a restart closes no tunnel."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
from collections.abc import Collection
from dataclasses import dataclass
from errno import EADDRNOTAVAIL, EPROTONOSUPPORT
from typing import Final

from privhelper.addressing import Address
from privhelper.policy import Policy
from privhelper.protocol import Peer
from wesher.agent.config import AgentConfig
from wesher.agent.tunnels.helper_client import HelperClient, HelperGone, HelperRefused, PinnedPolicy
from wesher.host.clock import seconds_since_2020
from wesher.mesh.metadata import AddressClaim
from wesher.mesh.own_address import order_first_attempts, restore_address_claim
from wesher.mesh.saved_state import SavedState
from wesher.options import describe_value

HELPER_WARNING_DELAY_S: Final = 5.0
"""Seconds after which the log says that the helper does not reply. The agent continues to wait."""

log = logging.getLogger("agent")


class SessionError(Exception):
    """The reason why agent and helper do not fit together, in one line. `is_usage_error`: their options differ."""

    def __init__(self, reason: str, *, is_usage_error: bool = False) -> None:
        super().__init__(reason)
        self.is_usage_error = is_usage_error


@dataclass(frozen=True, slots=True)
class HelperSession:
    """The pinned policy, this node's overlay address and claim to it, and the peers that were active at the start."""

    pinned: PinnedPolicy
    address: Address
    claim: AddressClaim
    active_peers: dict[str, Peer]

    def build_policy(self, revoked: Collection[bytes]) -> Policy:
        """Return the helper's rules for peers, as far as the agent knows them. Only the helper knows this host's
        networks. `revoked` are the public keys that an owner has revoked."""
        return Policy(self.pinned, self.address, self.pinned.public_key, revoked=revoked)


async def open_session(config: AgentConfig, saved: SavedState, helper: HelperClient) -> HelperSession:
    """Greet the helper, set this node's overlay address, and return the session. Raise SessionError or HelperGone."""
    pinned = await _send_hello(config, helper)
    _check_options(config, pinned)
    active_peers = {peer.name: peer for peer in await helper.read_active_peers()} if pinned.active_peer_count else {}
    is_pinned = pinned.address is not None
    claim = restore_address_claim(saved, pinned.node_name, seconds_since_2020(), pinned=is_pinned)
    first = claim.attempt
    behind = [route.network for route in config.routes]
    attempts = [first] if is_pinned else order_first_attempts(pinned.overlay_net, pinned.node_name, first, behind)
    errno = EADDRNOTAVAIL
    for attempt in attempts:
        try:
            address = await helper.set_address(attempt)
        except HelperRefused as refusal:
            errno = refusal.errno
            if errno == EADDRNOTAVAIL:
                continue
            break
        if attempt != first:
            claim = AddressClaim(attempt, seconds_since_2020())
            log.warning("new overlay address %s, because the former one cannot be used here", address)
        return HelperSession(pinned, address, claim, active_peers)
    reason = os.strerror(errno)
    if is_pinned:
        raise SessionError(
            f"the helper's --address cannot be used here: {reason}; give one that no local network covers"
        )
    if errno == EADDRNOTAVAIL:
        reason = "local networks cover them, or they are the net's first and last"
    raise SessionError(
        f"no overlay address of {pinned.node_name} in {pinned.overlay_net} can be used here: {reason}; "
        "give another --overlay-net"
    )


async def _send_hello(config: AgentConfig, helper: HelperClient) -> PinnedPolicy:
    answer = asyncio.ensure_future(helper.hello())
    await asyncio.wait({answer}, timeout=HELPER_WARNING_DELAY_S)
    if not answer.done():  # perhaps the service manager holds the socket, and the helper fails at each start
        log.warning("the helper does not answer, because it cannot start or serves another agent; see its log")
    try:
        return await answer
    except HelperRefused as refusal:
        raise SessionError(_describe_refusal(refusal, config)) from None
    except HelperGone:
        if not config.has_separate_helper:
            raise
        raise SessionError(
            f"the helper closed the connection, because it stops or expects another uid than {os.getuid()}; see its "
            "log and its --agent-uid"
        ) from None


def _describe_refusal(refusal: HelperRefused, config: AgentConfig) -> str:
    if refusal.errno == EPROTONOSUPPORT:
        return "the helper has another version; restart wesher-privhelper"
    return f"the helper cannot make interface {config.interface}: {refusal}; see its log"


def _check_options(config: AgentConfig, pinned: PinnedPolicy) -> None:
    """Raise SessionError if the user gave the agent an option with another value than the helper's. If only the
    node's name differs from this host's, log a warning."""
    theirs = {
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
    for name, ours in config.expected_pinned_options:
        if ours != (value := describe_value(theirs[name])):
            raise SessionError(_describe_difference(name, ours, value), is_usage_error=True)
    if config.has_separate_helper and socket.gethostname() != pinned.node_name:
        log.warning(
            "the name of this node in the mesh is %s, not %s, because the helper decides; see its --node-name",
            pinned.node_name,
            ascii(socket.gethostname()),
        )


def _describe_difference(name: str, ours: str, theirs: str) -> str:
    """Return the error for an option with the value `ours` here, and `theirs` at the helper. An empty value means that
    the option is not set."""
    if ours and theirs:
        return f"--{name} is {ours} here, but {theirs} at the helper; give both the same value, and restart both"
    places = ("here", "at the helper") if ours else ("at the helper", "here")
    return f"--{name} is set {places[0]}, but not {places[1]}; give agent and helper the same value, and restart both"
