"""This node: its name, overlay address, WireGuard key and cluster keys, and the format of its metadata.

Members get these values with the metadata, and the next run gets them from the state file. Both are made here and
nowhere else. A change is saved first and announced then, because members rely on what is on this node's disk.

The format depends on the Go members (mesh/metadata_format_selection.py). If no format is known yet, the node looks at
the members before it joins them, because a Go member logs an error for metadata that it cannot read.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import replace
from typing import Final

from privhelper.addressing import Address
from wesher.agent.state import StateFile
from wesher.agent.transport import GossipTransport
from wesher.agent.tunnels.session import HelperSession
from wesher.agent.waiting import wait_for_event
from wesher.faults import Fault, list_names
from wesher.host.bind_address import encode_address
from wesher.host.clock import monotonic, seconds_since_2020
from wesher.mesh.advertised_subnets import AdvertisedSubnet
from wesher.mesh.cluster_keys import ClusterKeys, fingerprint
from wesher.mesh.known_nodes import KnownNodes
from wesher.mesh.metadata import (
    CHOOSY_FLAG,
    MAX_ANNOUNCED_KEYS,
    MAX_VERSION_CHARS,
    RELAY_FLAG,
    MetaFormat,
    NodeMeta,
    encode,
    has_claim,
)
from wesher.mesh.metadata_format_selection import MetaFormatSelector
from wesher.mesh.ownership import Ownership
from wesher.mesh.saved_state import SavedLocalNode, SavedState
from wesher.swim.event import PushPullFinished
from wesher.swim.io import Endpoint
from wesher.swim.member import Member
from wesher.swim.node import Node
from wesher.version import VERSION

MIN_SAVE_INTERVAL_S: Final = 1.0
"""Seconds between two writes while membership changes quickly."""

RETRY_INTERVAL_S: Final = 10.0
"""Seconds until the next try after a failed write."""

MAX_SAVE_INTERVAL_S: Final = 3600.0
"""Seconds between two writes if nothing happens. The file also has the time when each member was last seen."""

log = logging.getLogger("agent")


def encode_own_metadata(
    session: HelperSession,
    meta_format: MetaFormat,
    fingerprints: Sequence[bytes],
    certificate: bytes | None,
    local_ip: Address | None = None,
    networks: Sequence[AdvertisedSubnet] = (),
    alternate_ip: Address | None = None,
    *,
    is_relay: bool,
) -> bytes:
    """Return this node's metadata with as many of the keys' `fingerprints` as have room.

    The first fingerprints are the most important: those of the primary key and of a new key.
    """
    keys = tuple(fingerprints[:MAX_ANNOUNCED_KEYS])
    version = VERSION[:MAX_VERSION_CHARS]
    claim = replace(session.claim, flags=RELAY_FLAG * is_relay | CHOOSY_FLAG * session.pinned.chooses_peers)
    own = session.address, session.pinned.public_key, meta_format, claim
    return encode(NodeMeta(*own, keys, version, certificate, local_ip, tuple(networks), alternate_ip))


class LocalNode:
    """This node's present values.

    session      the name, the WireGuard key, and the overlay address with the claim
    keys         the cluster keys
    ownership    this node's certificate, and the statements of the owners
    networks     the networks behind this node

    `node` and `gossip` announce all this. `file` stores it, together with `known_nodes`. In a mesh with an
    owner, `fetch_key` asks a node for the newest cluster key and returns whether it got one (keys/exchange.py).
    """

    def __init__(
        self,
        node: Node,
        gossip: GossipTransport,
        file: StateFile,
        known_nodes: KnownNodes,
        session: HelperSession,
        keys: ClusterKeys,
        meta_format: MetaFormatSelector,
        ownership: Ownership,
        fetch_key: Callable[[Endpoint], Awaitable[bool]],
    ) -> None:
        self.session = session
        self.ownership = ownership
        self.keys = keys
        self.networks: Sequence[AdvertisedSubnet] = ()
        self._announced_fingerprints = keys.fingerprints
        self._meta_format = meta_format
        self._node = node
        self._gossip = gossip
        self._file = file
        self._fetch_key = fetch_key
        self._known_nodes = known_nodes
        self._recorded: set[tuple[str, Address]] = set()
        self._changed = asyncio.Event()
        self._format_timer: asyncio.TimerHandle | None = None
        self._set_keys(keys, keys.open_keys)
        node.set_reply_deferred(is_deferred=not meta_format.is_known)

    @property
    def members_unable_to_read(self) -> list[str]:
        """The names of the live members that cannot read the announced metadata."""
        return self._meta_format.get_members_unable_to_read(self._node.members())

    @property
    def problems(self) -> list[str]:
        """The faults of the metadata and of the state file."""
        unread_by, path, error = self.members_unable_to_read, self._file.path, self._file.write_error
        found = [Fault.UNREAD_BY.encode(list_names(unread_by))] if unread_by else []
        return found if error is None else [*found, Fault.STATE_NOT_WRITTEN.encode(path, error)]

    async def change(
        self, *, session: HelperSession | None = None, keys: ClusterKeys | None = None, encryption_key: bytes = b""
    ) -> bool:
        """Save a new `session` or new `keys`, and then announce them. Return whether they are saved. If the ring has
        `encryption_key`, this key encrypts, else the primary key.

        A new overlay address is announced even if the disk is full, because the helper uses it already. New keys are
        then used, but not announced.
        """
        self.session = session or self.session
        raw_keys = sorted(keys.open_keys, key=lambda key: key != encryption_key) if keys is not None else []
        fingerprints = tuple(map(fingerprint, raw_keys))
        is_saved = (keys is not None and fingerprints == self._announced_fingerprints) or await self.save(keys)
        if keys is not None:
            self._set_keys(keys, raw_keys)
            if is_saved:
                self._announced_fingerprints = fingerprints
        if self._node.identity.is_hidden and self._node.identity.endpoint.ip != self.session.address:
            self.change_address(self.session.address, local_ip=self._node.identity.local_ip, is_hidden=True)
        self.announce()
        return is_saved

    def change_address(self, address: Address, *, local_ip: Address | None = None, is_hidden: bool = False) -> None:
        """Announce another gossip address. `local_ip` is this host's own address if `address` is not one of it."""
        self._node.change_address(
            encode_address(address),
            monotonic(),
            meta=self._encode_metadata(local_ip, is_hidden=is_hidden),
            local_ip=local_ip,
            is_hidden=is_hidden,
            direct_recipients={member.name for member in self._node.members() if has_claim(member.meta)},
        )
        self._gossip.process_output()

    def save_soon(self) -> None:
        self._changed.set()

    def _set_keys(self, keys: ClusterKeys, open_keys: Sequence[bytes]) -> None:
        """Let the node use the keys. In a mesh with an owner, no member gets a record of a key."""
        self._node.set_keys(open_keys, () if self.ownership.has_owner else keys.records, keys.closed_keys)

    async def save(self, keys: ClusterKeys | None = None) -> bool:
        """Write the state file, with new `keys` or with the present ones. Return whether this succeeded."""
        keys = keys or self.keys
        self._known_nodes.observe(self._node.members(), seconds_since_2020(), self._node.get_answered_keys())
        # An address that still counts as working must not replace one at which the member has answered since.
        working = set(self._node.working_addresses.items())
        self._known_nodes.record_addresses(dict(working - self._recorded))
        self._recorded = working
        self._known_nodes.evict(self.ownership.revoked)
        me, claim = self._node.me, self.session.claim
        identity = self._node.identity
        address = str(me.endpoint.ip) if identity.is_reached and identity.local_ip is None else ""
        translated = "" if identity.local_ip is None or identity.is_hidden else str(identity.endpoint.ip)
        own = SavedLocalNode(
            me.name, me.incarnation, claim.attempt, claim.claim_time, address, translated, identity.is_hidden
        )
        state = SavedState(
            cluster_key=keys.primary.key,
            nodes=self._known_nodes.nodes,
            local_node=own,
            meta_format=self._meta_format.requested_format,
            keys=keys,
            ended_incarnations=tuple(self._node.get_ended_incarnations()),
            certificate=self.ownership.saved_certificate,
            statements=self.ownership.saved_statements,
        )
        return await self._write(state)

    async def _write(self, state: SavedState) -> bool:
        """Write `state` in a worker thread, because a slow disk must not delay an ack. Return whether this succeeded.
        An error is logged once, not with each try."""
        file, former_error = self._file, self._file.write_error
        try:
            backup_path = await asyncio.get_running_loop().run_in_executor(None, file.save, state)
        except OSError as error:
            if error.errno != former_error:
                log.error("state file %s: cannot be written: %s; wesher will try again", file.path, error.strerror)
            return False
        if former_error is not None and file.write_error is None:
            log.warning("state file %s: can be written again", file.path)
        if backup_path is not None:
            log.warning("state file %s: the former file is kept as %s", file.path, backup_path)
        return True

    async def keep_saving(self) -> None:
        """Save soon after each change of the members, but not too often. Never return."""
        while True:
            interval = RETRY_INTERVAL_S if self._file.write_error else MAX_SAVE_INTERVAL_S
            await wait_for_event(self._changed, interval)
            self._changed.clear()
            await self.save()
            await asyncio.sleep(MIN_SAVE_INTERVAL_S)

    async def join(self, endpoint: Endpoint) -> PushPullFinished:
        """Do a push/pull with the node at `endpoint`, and return its result.

        If the other node cannot read the request, it may have missed a change of the cluster key. Then the request is
        repeated with each other key of this node. In a mesh with an owner, this node may have missed the change.

        A node that waits for its certificate first looks for its own name among the members. An attacker may announce
        it there with this certificate, and then the members do not pass that on any more.
        """
        if not self._meta_format.is_known or self.ownership.needs_approval:
            view = await self._gossip.query_view(endpoint, request=None)
            if view.failure and not view.is_unreadable:
                return PushPullFinished(endpoint, join=True, failure=view.failure)
            self._choose_format([self._node.me, *map(Member.from_push_pull_entry, view.nodes)])
            own = next((entry.meta for entry in view.nodes if entry.name == self._node.me.name), b"")
            self.ownership.recover_certificate(own)
            self.announce()
        result = await self._gossip.push_pull(endpoint)
        for key in self._node.keyring.keys()[1:]:
            if not result.is_unreadable:
                break
            result = await self._gossip.push_pull(endpoint, key)
        if result.is_unreadable and self.ownership.has_owner and await self._fetch_key(endpoint):
            result = await self._gossip.push_pull(endpoint, self.keys.primary.key)
        return result

    def on_members_changed(self) -> None:
        """Save soon, and check the format of the metadata. Many changes at the same time cause only one check."""
        self._changed.set()
        self._check_format_in(0.0)

    def _check_format_in(self, seconds: float) -> None:
        if self._format_timer is not None:
            self._format_timer.cancel()
        self._format_timer = asyncio.get_running_loop().call_later(seconds, self._check_format)

    def _check_format(self) -> None:
        """Use the format that the Go members can read. If a change must wait, check again when it is due."""
        self._choose_format(self._node.members())
        due = self._meta_format.next_change()
        if due is not None:
            self._check_format_in(max(0.0, due - monotonic()))

    def _choose_format(self, members: Iterable[Member]) -> None:
        before = self._meta_format.requested_format
        if self._meta_format.observe(members, monotonic()):
            log.info("announcing metadata in the format of Go wesher %s", self._meta_format.current.value)
            self.announce()
        self._node.set_reply_deferred(is_deferred=not self._meta_format.is_known)
        self._gossip.process_output()
        if before is not self._meta_format.requested_format:
            self._changed.set()

    def set_networks(self, networks: Sequence[AdvertisedSubnet]) -> None:
        """Announce the networks behind this node."""
        self.networks = networks
        self.announce()

    def announce(self) -> None:
        """Announce the metadata if a part of them has changed."""
        identity = self._node.identity
        meta = self._encode_metadata(identity.local_ip, is_hidden=identity.is_hidden)
        if meta != self._node.me.meta:
            self._node.update_meta(meta)
            self._gossip.process_output()

    def _encode_metadata(self, local_ip: Address | None, *, is_hidden: bool) -> bytes:
        return encode_own_metadata(
            self.session,
            self._meta_format.current,
            self._announced_fingerprints,
            self.ownership.certificate,
            local_ip,
            self.networks,
            None if is_hidden else self._node.identity.alternate_ip,
            is_relay=self._gossip.relay is not None and not is_hidden,
        )
