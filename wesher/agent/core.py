"""What every part of the agent builds on: the gossip node, its transport, and what is known about each node."""

from __future__ import annotations

import asyncio
import random
import secrets
import socket
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from wesher.agent.helper.session import HelperSession
from wesher.agent.local_node import LocalNode, encode_own_metadata
from wesher.agent.mesh.address.own_address import choose_first_incarnation
from wesher.agent.mesh.discovery.known_nodes import KnownNodes
from wesher.agent.mesh.keys.ownership import Ownership
from wesher.agent.mesh.keys.revocation_sources import RevocationSources
from wesher.agent.mesh.reports.metadata_format_selection import MetaFormatSelector
from wesher.agent.swim.config import SwimConfig
from wesher.agent.swim.event import (
    AddressesChanged,
    Event,
    LocalNodeUpdated,
    MemberEvicted,
    MemberForgotten,
    MemberGone,
    MemberJoined,
    MemberUpdated,
    PushPullFinished,
)
from wesher.agent.swim.member import Identity
from wesher.agent.swim.node import Node
from wesher.agent.transport import GossipTransport
from wesher.common.caches import trim_caches
from wesher.common.config.agent import AgentConfig
from wesher.common.host.clock import monotonic, seconds_since_2020
from wesher.common.metadata.node import (
    AddressClaim,
    MetaFormat,
    check_room_for_token,
    has_claim,
    is_gateway,
    is_hidden,
    is_same_node,
    is_transient,
)
from wesher.common.state.cluster_keys import ClusterKeys
from wesher.common.state.file import StartError, StateFile
from wesher.common.state.saved_state import SavedState
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.limits import NONCE_SIZE
from wesher.warden.owner import is_signed

if TYPE_CHECKING:
    from wesher.agent.swim.door import Door

TRIM_INTERVAL_S: Final = 300.0  # too short for much to accumulate


class Core:
    """The objects that all parts share, restored from the `saved` state.

    node          the SWIM state machine, which does no I/O
    gossip        runs `node` on the UDP and TCP `sockets`, and passes its events to `on_event`
    local_node    what this node advertises and saves
    known_nodes   the other nodes, including those that gossip has dropped
    """

    def __init__(
        self,
        config: AgentConfig,
        file: StateFile,
        saved: SavedState,
        session: HelperSession,
        sockets: tuple[socket.socket, socket.socket],
        on_event: Callable[[Event], None],
    ) -> None:
        """Set up gossip, the known nodes and this node's own state, from the `config` and what the last run `saved`.

        A node that a token has admitted must fit both its subnets and the token's certificate into its metadata. Raise
        StartError if they don't fit.
        """
        assert saved.cluster_key is not None  # noqa: S101 - prepare_state sets it
        name = session.pinned.node_name
        today = seconds_since_2020()

        # Leave room for this node, for `max_peers` members with a tunnel, and for as many without one. Those are
        # tracked so that `wesher status` can name them.
        max_members = 1 + 2 * session.pinned.max_peers

        keys = saved.keys or ClusterKeys.from_key(saved.cluster_key)
        fixed_format = None if config.meta_format == "auto" else MetaFormat(config.meta_format)
        meta_format = MetaFormatSelector(fixed_format, saved.meta_format)
        ownership, door = _restore_ownership(session, saved)  # the door keeps unapproved nodes out of gossip
        if ownership.has_token:
            _require_room_for_token(config)
        meta = encode_own_metadata(
            session, meta_format.current, keys.fingerprints, ownership.certificate, is_relay=config.is_relay
        )

        # `save_new_identity` needs to know which claim to the overlay address and which host name are on disk.
        last_run = saved.get_local_node(name)
        if last_run is None:
            self._is_claim_saved = False
            saved_host_name = ""
        else:
            self._is_claim_saved = AddressClaim(last_run.attempt, last_run.claim_time) == session.claim
            saved_host_name = last_run.host_name

        self.config = config
        self.rng = random.Random(secrets.randbits(128))  # noqa: S311 - it picks members and delays, never a secret
        self.known_nodes = KnownNodes(
            saved.nodes, own_name=name, forget_after=config.forget_after, max_nodes=max_members, now=today
        )
        self.node = Node(
            replace(SwimConfig.profile(config.profile), max_members=max_members),
            Keyring(keys.raw_keys),
            Identity(name, config.advertised_addr, config.cluster_port),
            meta=meta,
            incarnation=choose_first_incarnation(saved, name, today),
            now=monotonic(),
            seconds_since_2020=today,
            rng=self.rng,
            nonce=_make_nonce,
            ended_incarnations=saved.ended_incarnations,
            seniority=self.known_nodes.seniority,
            is_admitted=ownership.is_admitted,
            is_hidden=is_hidden,
            is_go_node=lambda meta: not has_claim(meta),
            is_gateway=is_gateway,
            is_same_node=is_same_node,
            is_transient=is_transient,
            door=door,
        )
        self.gossip = GossipTransport(self.node, *sockets, on_event)
        self.local_node = LocalNode(
            self.node,
            self.gossip,
            file,
            self.known_nodes,
            session,
            keys,
            meta_format,
            ownership,
            RevocationSources(saved.revocation_sources),
            address_before_option=_recall_chosen_address(config, saved),
            host_name=saved_host_name,
        )

    async def save_new_identity(self) -> None:
        """Save the host name, and the claim to the overlay address, if either is new. The claim must be on disk before
        gossip advertises it."""
        local_node = self.local_node
        former_host_name = local_node.host_name
        if local_node.ownership.has_owner and self.config.host_name != self.node.me.name:
            local_node.host_name = self.config.host_name
        else:
            local_node.host_name = ""

        if not self._is_claim_saved or local_node.host_name != former_host_name:
            await local_node.save()

    async def keep_trimming_caches(self) -> None:
        """Trim the caches of per-node results every TRIM_INTERVAL_S. Never return."""
        while True:
            await asyncio.sleep(TRIM_INTERVAL_S)
            members = self.node.members()
            self.local_node.ownership.keep_verified(self.known_nodes.get_metadata(members))
            trim_caches(len(members), is_signed)

    def on_event(self, event: Event) -> None:
        """Keep the known nodes and the state file up to date with a gossip event."""
        match event:
            case MemberJoined() | MemberUpdated() | MemberGone() | MemberEvicted():
                self.local_node.on_members_changed()  # schedules a save and a check of the metadata format
            case MemberForgotten(name):
                self.known_nodes.forget(name)
                self.local_node.on_members_changed()
                self.local_node.save_soon()
            # The next two events cause no save while this node is alone, because members are then about to join. Saves
            # are rate-limited, so a save now would postpone the more important one that records those members.
            case AddressesChanged() if self.node.has_live_others():
                self.local_node.save_eventually()
            case LocalNodeUpdated() if self.node.has_live_others():
                self.local_node.save_soon()
            case PushPullFinished() if not event.failure and event.responder:
                self.known_nodes.record_addresses({event.responder: event.endpoint.ip})


def _make_nonce() -> bytes:
    return secrets.token_bytes(NONCE_SIZE)


def _require_room_for_token(config: AgentConfig) -> None:
    """Raise StartError if this node's subnets leave no room in its metadata for a token's certificate."""
    try:
        check_room_for_token([route.network for route in config.routes])
    except ValueError as error:
        raise StartError(str(error)) from None


def _recall_chosen_address(config: AgentConfig, saved: SavedState) -> str | None:
    """Return the gossip address that this node last chose by itself, or "" if it has none. Return None if no option
    sets the address, so that the node still chooses it."""
    if not config.is_address_fixed:
        return None
    return saved.local_node.gossip_addr if saved.local_node else ""


def _restore_ownership(session: HelperSession, saved: SavedState) -> tuple[Ownership, Door | None]:
    """Return the owners' decisions, and the door (swim/door.py) that applies them to gossip if there is an owner."""
    pinned = session.pinned
    if not pinned.owners:
        return Ownership(pinned, pinned.public_key, b"", session.address, saved.statements), None

    from wesher.agent.swim.door import Door  # noqa: PLC0415 - a mesh without an owner doesn't load PyNaCl
    from wesher.common.wire.envelope import GossipKey  # noqa: PLC0415

    key = GossipKey(pinned.private_gossip_key)
    ownership = Ownership(pinned, pinned.public_key, key.public_key, session.address, saved.statements)
    ownership.set_wall_clock(seconds_since_2020())
    return ownership, Door(ownership, key, _make_nonce)
