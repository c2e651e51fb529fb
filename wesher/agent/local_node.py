"""What this node says about itself: its name, overlay address, WireGuard key, cluster keys and subnets.

Members learn these values from its metadata, and the next run reads them from the state file. Both are produced here
and nowhere else. A change is saved before it is advertised, because members rely on it surviving a restart.

The format of the metadata depends on the Go nodes in the mesh (mesh/reports/metadata_format_selection.py). They log
an error for metadata they can't read, so a node that doesn't know the format yet looks at the members before it joins.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Sequence
from dataclasses import replace
from math import inf
from typing import Final

from privhelper.bounds import Address
from wesher.agent.helper.session import HelperSession
from wesher.agent.mesh.discovery.known_nodes import KnownNodes
from wesher.agent.mesh.keys.ownership import Ownership
from wesher.agent.mesh.keys.revocation_sources import RevocationSources
from wesher.agent.mesh.reports.metadata_format_selection import MetaFormatSelector, read_go_format
from wesher.agent.swim.event import PushPullFinished, ViewQueryFinished
from wesher.agent.swim.member import Member
from wesher.agent.swim.node import Node
from wesher.agent.transport import GossipTransport
from wesher.agent.waiting import wait_for_event
from wesher.common.address.bind import encode_address
from wesher.common.admission.statements import is_valid_peer_name
from wesher.common.host.clock import monotonic, seconds_since_2020
from wesher.common.metadata.advertised_subnets import AdvertisedSubnet
from wesher.common.metadata.node import (
    CARRIER_FLAG,
    MAX_ANNOUNCED_KEYS,
    MAX_VERSION_CHARS,
    RELAY_FLAG,
    MetaFormat,
    NodeMeta,
    encode,
    has_claim,
)
from wesher.common.state.cluster_keys import ClusterKeys, fingerprint
from wesher.common.state.file import StateFile
from wesher.common.state.saved_state import LastState, SavedLocalNode, SavedState
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.limits import MAX_SENT_META_BYTES
from wesher.common.wording.faults import Fault, encode_names
from wesher.version import VERSION

MIN_SAVE_INTERVAL_S: Final = 1.0
"""Limits the writes while the membership changes quickly."""

SAVE_INTERVAL_PER_NODE_S: Final = 0.25
"""What each saved node adds to the time that news about other nodes may wait. Every write includes them all, and after
a crash, gossip supplies what the file lacks."""

RETRY_INTERVAL_S: Final = 10.0
"""The delay after a failed write."""

MAX_SAVE_INTERVAL_S: Final = 3600.0
"""The file is written even if nothing happens, because it records when each member was last seen."""

GO_START_DELAYS_S: Final = (0.25, 0.5, 1.0, 2.0, 4.0)
"""The pauses between looks at a Go node that is starting. They end, because a plain memberlist node looks the same."""

log = logging.getLogger("agent")


def encode_own_metadata(
    session: HelperSession,
    meta_format: MetaFormat,
    fingerprints: Sequence[bytes],
    certificate: bytes | None,
    local_ip: Address | None = None,
    subnets: Sequence[AdvertisedSubnet] = (),
    alternate_ip: Address | None = None,
    *,
    is_relay: bool,
    unanswered: int = 0,
) -> bytes:
    """Return this node's metadata, with as many of the keys' `fingerprints` as fit.

    Pass the most important fingerprints first: those of the primary key and of a pending one. `unanswered` is the
    bitmap of the peers that don't answer this node's handshakes (mesh/paths/unanswered.py).
    """
    flags = (RELAY_FLAG | CARRIER_FLAG) if is_relay else 0
    meta = NodeMeta(
        overlay_addr=session.address,
        public_key=session.pinned.public_key,
        meta_format=meta_format,
        claim=replace(session.claim, flags=flags),
        key_fingerprints=tuple(fingerprints[:MAX_ANNOUNCED_KEYS]),
        version=VERSION[:MAX_VERSION_CHARS],
        certificate=certificate,
        local_addr=local_ip,
        networks=tuple(subnets),
        alternate_addr=alternate_ip,
        unanswered=unanswered,
        overlay_net=None if session.pinned.owners else session.pinned.overlay_net,
    )
    encoded = encode(meta)
    if len(encoded) <= MAX_SENT_META_BYTES:
        return encoded
    # The subnets in --routes are limited so that the metadata fits, but that limit doesn't allow for `unanswered`. If
    # the metadata is too long because of it, make room by omitting the version.
    return encode(replace(meta, version=None))


class LocalNode:
    """This node's current values, which `node` and `gossip` advertise and `file` stores along with `known_nodes`.

    session      the name, the WireGuard key, and the overlay address with its claim
    keys         the cluster keys
    ownership    this node's certificate, and the owners' statements
    subnets      the subnets that this node is a gateway for
    host_name    see SavedLocalNode; a copy of the disk never gets to update it (keys/original.py)

    In a mesh with an owner, `revocation_sources` are the addresses at which members have answered this node.

    `address_before_option` is None unless an option sets the advertised address. It is then the address that the node
    last chose by itself, or "". That stays in the state file, so that removing the option also undoes its effect.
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
        revocation_sources: RevocationSources,
        address_before_option: str | None = None,
        host_name: str = "",
    ) -> None:
        self.host_name = host_name
        self.session = session
        self.ownership = ownership
        self.revocation_sources = revocation_sources
        self.keys = keys
        self.subnets: Sequence[AdvertisedSubnet] = ()
        self._advertised_fingerprints = keys.fingerprints
        self._unanswered = 0  # the peers that don't answer handshakes, for `NodeMeta.unanswered`

        self._node = node
        self._gossip = gossip

        self._meta_format = meta_format
        self._go_members = node.make_subset(lambda member: read_go_format(member) is not None)
        self._format_timer: asyncio.TimerHandle | None = None

        self._file = file
        # While an option sets the advertised address, this keeps the one that the node last chose by itself.
        self._address_before_option = address_before_option
        self._known_nodes = known_nodes
        self._recorded_addresses: set[tuple[str, Address]] = set()  # where members answered, at the last save
        self._changed = asyncio.Event()
        self._save_timer: asyncio.TimerHandle | None = None
        self._routine_save_at = -inf  # `save_eventually` waits until then

        self._give_keys_to_gossip(keys, keys.raw_keys)
        # An answer to a push/pull includes this node's metadata, so it has to wait until the format is chosen.
        node.set_reply_deferred(is_deferred=not meta_format.is_known)

    @property
    def members_unable_to_read(self) -> list[str]:
        """The names of the live members that can't read the format of this node's metadata."""
        return self._meta_format.get_members_unable_to_read(self._go_members.get().values())

    @property
    def problems(self) -> list[str]:
        """The encoded faults of the metadata and the state file."""
        problems = []
        unread_by = self.members_unable_to_read
        if unread_by:
            problems.append(Fault.UNREAD_BY.encode(encode_names(unread_by)))
        error = self._file.write_error
        if error is not None:
            problems.append(Fault.STATE_NOT_WRITTEN.encode(self._file.path, error))
        return problems

    async def change(
        self, *, session: HelperSession | None = None, keys: ClusterKeys | None = None, encryption_key: bytes = b""
    ) -> bool:
        """Switch to a new `session` or new `keys`, save the state file and advertise. Return whether they are saved.

        session           Replaces `self.session`. Its overlay address is advertised even if the write fails, because
                          the helper already uses it.
        keys              Are given to gossip, but only advertised once they are saved. The caller sets `self.keys`.
        encryption_key    The one of `keys` with which gossip is to encrypt. The default is their primary key.
        """
        if session is not None:
            self.session = session
        self.ownership.set_address(self.session.address)

        if keys is None:
            is_saved = await self.save()
        else:
            is_saved = await self._save_and_use_keys(keys, encryption_key)

        # A hidden node gossips at its overlay address, which may just have changed.
        identity = self._node.identity
        if identity.is_hidden and identity.endpoint.ip != self.session.address:
            self.change_address(self.session.address, local_ip=identity.local_ip, is_hidden=True)
        self.advertise()
        return is_saved

    async def _save_and_use_keys(self, keys: ClusterKeys, encryption_key: bytes) -> bool:
        """Save `keys` unless they are advertised already, and give them to gossip. Return whether they are on disk,
        which they must be before the metadata lists them."""
        raw_keys = sorted(keys.raw_keys, key=lambda key: key != encryption_key)  # moves that key to the front
        fingerprints = tuple(fingerprint(key) for key in raw_keys)
        is_saved = fingerprints == self._advertised_fingerprints
        if not is_saved:
            is_saved = await self.save(keys)

        self._give_keys_to_gossip(keys, raw_keys)
        if is_saved:
            self._advertised_fingerprints = fingerprints
        return is_saved

    def change_address(self, address: Address, *, local_ip: Address | None = None, is_hidden: bool = False) -> None:
        """Advertise another gossip address. If it isn't one of this host's, `local_ip` is the host's own address."""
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

    def save_eventually(self) -> None:
        """Schedule a save for news about other nodes, which is more frequent the larger the mesh is. Unlike
        `save_soon`, this waits until SAVE_INTERVAL_PER_NODE_S for each saved node has passed since the last save."""
        if monotonic() >= self._routine_save_at:
            self.save_soon()
        elif self._save_timer is None:
            self._save_timer = asyncio.get_running_loop().call_later(
                self._routine_save_at - monotonic(), self.save_soon
            )

    def _give_keys_to_gossip(self, keys: ClusterKeys, raw_keys: Sequence[bytes]) -> None:
        """Have gossip encrypt with the first of `raw_keys`. In a mesh with an owner, it passes on no key records."""
        self._node.set_keys(raw_keys, () if self.ownership.has_owner else keys.records)

    async def save(self, keys: ClusterKeys | None = None) -> bool:
        """Update `known_nodes` from gossip and write the state file, with `keys` if given. Return whether it worked."""
        self._update_known_nodes()
        state = self._build_state(keys or self.keys)

        if self._save_timer is not None:
            self._save_timer.cancel()
        self._save_timer = None
        self._routine_save_at = monotonic() + SAVE_INTERVAL_PER_NODE_S * len(state.nodes)
        return await self._write(state)

    def _update_known_nodes(self) -> None:
        """Record the members' states, the addresses at which they have newly answered, and the revocations."""
        self._known_nodes.observe(self._node.members(), seconds_since_2020(), self._node.get_answered_keys())
        # An address that still counts as working must not replace one at which the member has answered since.
        working = set(self._node.working_addresses.items())
        self._known_nodes.record_addresses(dict(working - self._recorded_addresses))
        self._recorded_addresses = working
        self._known_nodes.mark_revoked(self.ownership.revoked)

    def _build_state(self, keys: ClusterKeys) -> SavedState:
        """Return everything that the next run needs, with these cluster `keys`."""
        local_node = self._build_saved_local_node()
        ended_incarnations = tuple(
            (name, incarnation) for name, incarnation in self._node.get_ended_incarnations() if is_valid_peer_name(name)
        )
        revoked_keys = self.ownership.statements.revoked
        sources = tuple(source for source in self.revocation_sources.sources if source.public_key not in revoked_keys)
        return SavedState(
            cluster_key=keys.primary.key,
            nodes=self._known_nodes.nodes,
            local_node=local_node,
            meta_format=self._meta_format.requested_format,
            keys=keys,
            ended_incarnations=ended_incarnations,
            statements=self.ownership.saved_statements,
            revocation_sources=sources,
        )

    def _build_saved_local_node(self) -> SavedLocalNode:
        """Return this node's own entry in the state file."""
        me = self._node.me
        identity = self._node.identity

        # This node advertises one of three addresses: the host's own, one that a NAT translates to the host's own, or,
        # if it is hidden, its overlay address. `local_ip` is only set in the last two cases.
        advertises_host_address = identity.local_ip is None
        advertises_nat_address = not advertises_host_address and not identity.is_hidden

        if self._address_before_option is not None:
            # An option sets the address. Keep the one from before that, so that removing the option undoes its effect.
            gossip_addr = self._address_before_option
        elif identity.is_reached and advertises_host_address:
            gossip_addr = str(me.endpoint.ip)
        else:
            gossip_addr = ""  # no address of this host is known to work

        return SavedLocalNode(
            node_name=me.name,
            incarnation=me.incarnation,
            attempt=self.session.claim.attempt,
            claim_time=self.session.claim.claim_time,
            gossip_addr=gossip_addr,
            translated_addr=str(identity.endpoint.ip) if advertises_nat_address else "",
            is_hidden=identity.is_hidden,
            host_name=self.host_name,
        )

    async def _write(self, state: SavedState) -> bool:
        """Write `state` in the worker thread, because a slow disk must not delay an ack. Return whether that succeeded.

        An error is logged once, not on every retry.
        """
        file = self._file
        previous_error = file.write_error  # an errno or None, which `file.save` updates
        try:
            backup_path = await asyncio.get_running_loop().run_in_executor(None, file.save, state)
        except OSError as error:
            if error.errno != previous_error:
                log.error("state file %s: cannot be written: %s; will retry", file.path, error.strerror)
            return False

        if previous_error is not None and file.write_error is None:
            log.warning("state file %s: writable again", file.path)
        if backup_path is not None:
            log.warning("state file %s: the previous file was backed up to %s", file.path, backup_path)
        return True

    async def keep_saving(self) -> None:
        """Save soon after every change, at a limited rate, as well as hourly and after a failed write. Never return."""
        while True:
            interval = RETRY_INTERVAL_S if self._file.write_error else MAX_SAVE_INTERVAL_S
            await wait_for_event(self._changed, interval)
            self._changed.clear()
            await self.save()
            await asyncio.sleep(MIN_SAVE_INTERVAL_S)

    async def join(self, endpoint: Endpoint) -> PushPullFinished:
        """Do a push/pull with the node at `endpoint`, and return the result.

        In two cases, that node is first asked for its member list:

        - This node has yet to choose its metadata format, which depends on the members.
        - That node may be a Go node, which must have finished starting before this one joins.
        """
        needs_format = not self._meta_format.is_known
        if needs_format or self._may_be_go_node(endpoint):
            view = await self._query_view_once_started(endpoint)
            may_have_other_key = view.is_unreadable  # then go on, because the push/pull tries all of this node's keys
            if view.failure and not may_have_other_key:
                return PushPullFinished(endpoint, join=True, failure=view.failure)
            if needs_format:
                members = [Member.from_push_pull_entry(entry) for entry in view.nodes]
                self._adopt_format_for([self._node.me, *members])
                self.advertise()

        return await self._push_pull_with_any_key(endpoint)

    async def _push_pull_with_any_key(self, endpoint: Endpoint) -> PushPullFinished:
        """Do a push/pull with the node at `endpoint`. If that node can't decrypt it, it may have missed a key rotation,
        so try this node's other keys too. Return the last result."""
        result = await self._gossip.push_pull(endpoint)
        other_keys = self._node.keyring.keys()[1:]  # the first is the one that has just been tried
        for key in other_keys:
            if not result.is_unreadable:
                break
            result = await self._gossip.push_pull(endpoint, key)
        return result

    def _may_be_go_node(self, endpoint: Endpoint) -> bool:
        """Return whether the node at `endpoint` may run the Go wesher.

        Even one of our own nodes may return as a Go node once it has left, because uninstalling restores the Go wesher.
        """
        if self.ownership.has_owner and not self.ownership.admits_unsigned:
            return False

        address = str(endpoint.ip)
        nodes_there = [node for node in self._known_nodes.nodes if address in (node.gossip_addr, node.proven_addr)]
        if not nodes_there:
            return True
        return any(node.last_state is LastState.LEFT or not has_claim(node.meta or b"") for node in nodes_there)

    async def _query_view_once_started(self, endpoint: Endpoint) -> ViewQueryFinished:
        """Ask for the members at `endpoint`, and repeat that for as long as a Go node there is still starting.

        The Go wesher listens before it subscribes to membership events. If it learns of all members in between, it has
        no tunnels until the mesh next changes. It only publishes its metadata after it has subscribed.
        """
        view = await self._gossip.query_view(endpoint, request=None)
        for delay_s in GO_START_DELAYS_S:
            if view.failure or any(entry.meta for entry in view.nodes):
                break
            await asyncio.sleep(delay_s)
            view = await self._gossip.query_view(endpoint, request=None)
        return view

    def on_members_changed(self) -> None:
        """Schedule a save, and update the metadata format. A burst of changes causes only one update."""
        self.save_eventually()
        self._schedule_format_update(0.0)

    def _schedule_format_update(self, seconds: float) -> None:
        if self._format_timer is not None:
            self._format_timer.cancel()
        self._format_timer = asyncio.get_running_loop().call_later(seconds, self._update_format)

    def _update_format(self) -> None:
        """Switch to the format that the Go nodes can read. If the switch has to wait, check again when it is due."""
        go_members = self._go_members.get().values()
        if self._meta_format.has_met_members:
            self._adopt_format_for(go_members)
        else:
            self._adopt_format_for(self._node.members())

        due = self._meta_format.next_change()
        if due is not None:
            self._schedule_format_update(max(0.0, due - monotonic()))

    def _adopt_format_for(self, members: Iterable[Member]) -> None:
        """Advertise and save the format that `members` need. Push/pull replies are deferred until it is known."""
        before = self._meta_format.requested_format
        if self._meta_format.observe(members, monotonic()):
            log.info("advertising metadata in the format of Go wesher %s", self._meta_format.current.value)
            self.advertise()
        self._node.set_reply_deferred(is_deferred=not self._meta_format.is_known)
        self._gossip.process_output()
        if before is not self._meta_format.requested_format:
            self._changed.set()

    def advertise_subnets(self, subnets: Sequence[AdvertisedSubnet]) -> None:
        self.subnets = subnets
        self.advertise()

    def advertise_alternate_address(self, address: Address | None) -> None:
        """Advertise this node's public address in the other IP version, or that it has none."""
        self._node.identity.alternate_ip = address
        self.advertise()

    def advertise_unanswered(self, bitmap: int) -> None:
        """Advertise other peers as not answering. That takes a new incarnation even if their bitmap is the same."""
        self._unanswered = bitmap
        self.advertise(is_forced=True)

    def advertise(self, *, is_forced: bool = False) -> None:
        """Advertise the metadata again if any of it has changed."""
        identity = self._node.identity
        meta = self._encode_metadata(identity.local_ip, is_hidden=identity.is_hidden)
        if is_forced or meta != self._node.me.meta:
            self._node.update_meta(meta)
            self._gossip.process_output()

    def _encode_metadata(self, local_ip: Address | None, *, is_hidden: bool) -> bytes:
        return encode_own_metadata(
            self.session,
            self._meta_format.current,
            self._advertised_fingerprints,
            self.ownership.certificate,
            local_ip,
            self.subnets,
            None if is_hidden else self._node.identity.alternate_ip,
            is_relay=self._gossip.relay is not None and not is_hidden,
            unanswered=self._unanswered,
        )
