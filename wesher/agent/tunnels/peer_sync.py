"""The task that keeps the helper's peers in step with the membership.

Changes are coalesced: a hundred joins that arrive while one set is being installed cause just one more. A slow helper
delays peers, but never probes.

A sync selects the peers, chooses their paths, assigns the subnets, and installs the result. Each step is given only the
names that there is news about, and adds those that it finds affected. Now and then a *full sync* passes all names. That
catches changes that nothing reports, such as a new route on this host, and would undo any drift."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import replace
from errno import ESTALE
from ipaddress import ip_network
from math import inf
from typing import Final

from privhelper.bounds import Address, Network
from wesher.agent.events import LogRateLimit
from wesher.agent.helper.client import HelperClient, HelperRefused, NameReport
from wesher.agent.local_node import LocalNode
from wesher.agent.mesh.discovery.known_nodes import KnownNodes
from wesher.agent.mesh.peers.doubted_peers import TEST_INTERVAL_S, DoubtedPeers
from wesher.agent.mesh.peers.new_names import NewNames
from wesher.agent.mesh.peers.peer_selection import PeerSelector, Refusal, find_double_names, make_refusal
from wesher.agent.mesh.peers.retention import RetainedPeers
from wesher.agent.swim.member import Member
from wesher.agent.swim.node import Node
from wesher.agent.transport import GossipTransport
from wesher.agent.tunnels.first_packets import schedule_first_packets, send_into_tunnel
from wesher.agent.tunnels.gateways import SubnetGateways
from wesher.agent.tunnels.path_monitor import PathMonitor
from wesher.agent.tunnels.peer_installer import PeerInstaller
from wesher.agent.waiting import wait_for_event
from wesher.common.config.timing import MAX_HANDSHAKE_AGE_S
from wesher.common.host.clock import EPOCH_2020, monotonic, seconds_since_2020
from wesher.common.host.peer_status import PeerStatus
from wesher.common.metadata.node import is_revoked, is_transient
from wesher.common.wording.faults import Fault, read_fault
from wesher.warden.protocol import Op, Peer
from wesher.warden.rules import HostsVerdict, PeerVerdict, covers, needs_certificate

RETRY_INTERVAL_S: Final = 5.0
"""The wait before resending a set that the kernel has refused in part."""

CONTEST_CHECK_INTERVAL_S: Final = 10.0
"""How often the handshakes are read while they may decide which of two members gets an address."""

CAPACITY_CHECK_INTERVAL_S: Final = 5.0
"""How often peers are reselected while members exceed `--max-peers`, as probes reveal which of them respond."""

MAX_NAME_WAIT_S: Final = 1.0
"""How long `read_status` waits for the helper to write a name."""

AUDIT_INTERVAL_S: Final = 30.0
"""How often WireGuard's peers are compared with ours, since it reports no changes, and refused peers are retried."""

PEERS_PER_AUDIT: Final = 400  # more stretch that interval in proportion, as they do for the helper's own checks

FULL_SYNC_INTERVAL_PER_MEMBER_S: Final = 0.5
"""What each member adds to the time between two syncs of all names, so that these take the same small share of the
CPU time in any mesh. Every push/pull is an occasion for one."""

MAX_OVERLAPS: Final = 8
"""The most networks that are reported for overlapping the mesh. A stranger on the LAN can advertise thousands."""

_Change = tuple[Peer | None, Peer | None]
"""The active peer of some name as it was, and as it is now. None means that the name has no peer."""

log = logging.getLogger("agent")


class PeerSync:
    """Chooses the peers and sends them to the helper. Its attributes hold the latest outcome:

    active_peers      the peers that the helper has accepted, by name
    refused           the members that got no tunnel, or no line in the hosts file
    failed_requests   the errors of the requests that the helper couldn't carry out
    names             the names that the helper holds or has refused
    path_monitor      chooses each peer's endpoint
    gateways          chooses the gateway for each accepted subnet"""

    def __init__(
        self,
        helper: HelperClient,
        node: Node,
        local_node: LocalNode,
        retention: RetainedPeers,
        gossip: GossipTransport,
        gateways: SubnetGateways,
        known_nodes: KnownNodes,
    ) -> None:
        self.active_peers: dict[str, Peer] = dict(local_node.session.active_peers)
        self.refused: tuple[Refusal, ...] = ()
        self.failed_requests: tuple[HelperRefused, ...] = ()
        self.names: dict[str, NameReport] = {}
        self.synced = asyncio.Event()  # set when a whole set has been applied for the first time
        self.path_monitor = PathMonitor(node, local_node, helper, gossip, known_nodes, self.request_sync)
        self.gateways = gateways

        self._helper = helper
        self._installer = PeerInstaller(helper, local_node.session, self.path_monitor.reopen)
        self._node = node
        self._local_node = local_node
        self._known_nodes = known_nodes
        self._retention = retention
        self._log_limit = LogRateLimit()

        # The names in the hosts file.
        self._new_names = NewNames(_list_established_names(known_nodes, self.active_peers))
        self._names_written = asyncio.Event()  # clear while a name whose deferral has ended is still to be written
        self._names_written.set()
        self._is_hosts_file_replaced = False
        self._forgotten_names: set[str] = set()  # which the helper is still to release

        # Selecting the peers.
        self._retained_peers: tuple[Peer, ...] = ()
        self._doubted = DoubtedPeers(node.get_lag)
        self._changed_names = node.watch_members()
        self._selector = PeerSelector(node.get_member, node.rank_members, self._list_underlay_addresses)
        self._wanted: dict[str, Peer] = {}
        self._marked_names: set[str] = set()  # the gateways in use, and the peers whose name is deferred
        self._own_addresses: object = None  # this node's, at the last full sync; only compared to notice a change
        self._full_sync_at = -inf  # when the next sync of all names is due
        self._keys_with_handshake: frozenset[bytes] = frozenset()
        self._handshakes_read_at = -inf

        # What the helper has reported.
        self._rejected_names: frozenset[str] = frozenset()
        self._helper_refusals: tuple[Refusal, ...] = ()
        self._lans: Sequence[Network] = ()

        # What the tasks wait for. Both events start out set, so that the tasks begin at once.
        self._must_resend = True
        self._changed = asyncio.Event()  # wakes `run`
        self._changed.set()
        self._helper_changed = asyncio.Event()  # wakes `watch_helper`
        self._helper_changed.set()
        self._audit_at = monotonic() + AUDIT_INTERVAL_S

    @property
    def problems(self) -> list[str]:
        """The encoded faults: requests that failed in the last sync, trouble with the hosts file, and networks from
        DHCP or a router that contain a peer's overlay address."""
        faults = []
        for failure in self.failed_requests:
            if failure.op is Op.WRITE_HOSTS:
                faults.append(Fault.HOSTS_NOT_WRITTEN.encode(failure.errno))
            else:
                faults.append(Fault.KERNEL_REFUSED.encode(failure.op.name.lower(), failure.errno))

        pinned = self._local_node.session.pinned
        if self._is_hosts_file_replaced:
            faults.append(Fault.HOSTS_REPLACED.encode())
        if pinned.etc_hosts and not pinned.has_hosts_file:
            faults.append(Fault.HOSTS_NOT_OPENED.encode())

        peer_addresses = [peer.overlay_addr for peer in self.active_peers.values()]
        overlaps = _select_occupied(self._lans, peer_addresses)
        faults += [Fault.NETWORK_OVERLAPS.encode(network) for network in overlaps[:MAX_OVERLAPS]]
        return faults

    @property
    def retained(self) -> list[Peer]:
        """The active peers that are kept although their member isn't live."""
        active = {peer.public_key for peer in self.active_peers.values()}
        return [peer for peer in self._retained_peers if peer.public_key in active]

    def request_sync(self, *, resend: bool = False) -> None:
        """Wake the task to choose the peers again. With `resend`, it installs them even if the choice is the same."""
        self._must_resend |= resend
        self._changed.set()

    def request_full_sync(self) -> None:
        """Like `request_sync`, but for a change that can affect any member."""
        self._full_sync_at = -inf
        self.request_sync()

    def on_helper_changed(self) -> None:
        """Find out which peers the helper has dropped by itself, and whether its verdicts have changed."""
        self._helper_changed.set()

    def on_interface_repaired(self) -> None:
        """Audit and resend all peers, because the helper has had to repair the WireGuard interface."""
        self.path_monitor.reopen()  # if WireGuard was on another port meanwhile, the peers have learned that one
        self._audit_at = self._full_sync_at = -inf
        self._helper_changed.set()
        self.request_sync(resend=True)

    def release_name(self, name: str) -> None:
        """Have the helper release a forgotten node's name once it has no tunnel. It does so only without an owner."""
        may_be_written = name in self.active_peers or name in self.names or not self.synced.is_set()
        if may_be_written and not self._local_node.session.pinned.owners:
            self._forgotten_names.add(name)
        self.request_sync()

    def on_member_suspected(self, member: Member) -> None:
        """Test the member's tunnel, and choose again if it may be one of this node's relays or gateways."""
        self.path_monitor.on_member_suspected(member)
        if self.gateways.accepted:
            self.request_sync()

    async def run(self) -> None:
        """Send the wanted peers to the helper after each change, until cancelled. Raises HelperGone."""
        while True:
            await wait_for_event(self._changed, self._compute_timeout())
            self._changed.clear()
            async with self.path_monitor.lock:
                await self._sync()
            if not self._changed.is_set():
                self._names_written.set()

    async def watch_helper(self) -> None:
        """Install the peers again whenever the helper or WireGuard no longer has them as we left them, until cancelled.
        Other programs' changes are undone once per AUDIT_INTERVAL_S, or as often as the helper's own repairs."""
        while True:
            await wait_for_event(self._helper_changed, max(0.0, self._audit_at - monotonic()))
            self._helper_changed.clear()
            async with self.path_monitor.lock:
                with suppress(HelperRefused):
                    if await self._look_for_differences():
                        self.request_sync(resend=True)

    async def _look_for_differences(self) -> bool:
        """Return whether installing the same peers again might have a different outcome."""
        is_audit_due = monotonic() >= self._audit_at
        if is_audit_due:
            stretch = max(1.0, len(self.active_peers) / PEERS_PER_AUDIT)
            self._audit_at = monotonic() + AUDIT_INTERVAL_S * stretch
        self._lans = await self._helper.read_lans()

        # Each check runs whatever the others have found, because the first two also update the installer.
        has_dropped_peers = await self._installer.notice_drops()
        needs_repair = is_audit_due and await self._installer.audit()
        have_names_changed = await self._helper.read_names() != self.names
        has_refused_peers = any(refusal.peer_reason for refusal in self._helper_refusals)
        return has_dropped_peers or needs_repair or have_names_changed or has_refused_peers

    async def watch_counters(self) -> None:
        """Act on each reading of WireGuard's counters, until cancelled.

        A deferred name (mesh/peers/new_names.py) is written as soon as its tunnel works, and a doubted peer
        (mesh/peers/doubted_peers.py) is removed as soon as its tunnel doesn't."""
        while True:
            within_s = TEST_INTERVAL_S if self._doubted.peers else inf
            statuses = await self.path_monitor.read_counters(within_s=within_s)
            self._end_deferrals(statuses)

            if self._doubted.observe(statuses, monotonic()):
                self.request_sync()
            for peer in self._doubted.peers:
                send_into_tunnel(peer.overlay_addr, self._local_node.session.address)

    async def read_status(self) -> list[PeerStatus]:
        """Return what WireGuard reports about each peer, once the names of those with a handshake are written. Whoever
        has seen in `wesher status` that a tunnel works can then use its name. Raises HelperGone."""
        statuses = await self._helper.read_status()
        self._end_deferrals({status.public_key: status for status in statuses})
        await wait_for_event(self._names_written, MAX_NAME_WAIT_S)
        return statuses

    def _end_deferrals(self, statuses: Mapping[bytes, PeerStatus]) -> None:
        """Stop deferring the names whose tunnels have had a handshake, and request a sync that writes them."""
        if self._new_names.observe(statuses):
            self._names_written.clear()
            self.request_sync()

    def _compute_timeout(self) -> float | None:
        """Return the seconds until a retry is due or the selection may change by itself, or None if neither will."""
        changes = self._retention.next_change(), self.gateways.next_change(), self._new_names.next_change()
        times = [at for at in changes if at is not None]
        if self.failed_requests:
            times.append(monotonic() + RETRY_INTERVAL_S)
        if self._selector.is_contested:
            times.append(self._handshakes_read_at + CONTEST_CHECK_INTERVAL_S)
        if self._selector.is_over_limit:
            times.append(monotonic() + CAPACITY_CHECK_INTERVAL_S)

        if not times:
            return None
        return max(0.05, min(times) - monotonic())

    async def _sync(self) -> None:
        """Choose the peers, their paths and gateways, and apply them unless the helper has them already."""
        began_at = monotonic()
        former_peers = self.active_peers
        # A name that is forgotten during this sync waits for the next one, because this one may still select its peer.
        forgotten_names = set(self._forgotten_names)
        must_resend = self._must_resend
        self._must_resend = False

        selected = await self._select_with_handshakes()
        routed = await self.path_monitor.choose(selected, self._rejected_names)
        has_news = self._update_wanted(routed)

        if has_news or must_resend or forgotten_names:
            await self._apply(forgotten_names, must_write_hosts=must_resend)
            self.path_monitor.setup_times_s.append(monotonic() - began_at)
            if self.failed_requests:
                self._must_resend = True
            else:
                self.synced.set()
                self._forgotten_names -= forgotten_names

        changed_names = {*routed, *_list_differences(former_peers, self.active_peers)}
        self.path_monitor.on_applied(self.active_peers, sorted(changed_names))
        self._record_refusals()

    async def _select_with_handshakes(self) -> dict[str, Peer | None]:
        """Select the wanted peers. If an address is contested and the known handshakes are stale, reread them and
        select again."""
        changes = self._select_peers()
        if self._selector.is_contested and monotonic() - self._handshakes_read_at >= CONTEST_CHECK_INTERVAL_S:
            statuses = await self._helper.read_status()
            self._handshakes_read_at = monotonic()
            self._keys_with_handshake = frozenset(
                status.public_key for status in statuses if _is_recent(status.last_handshake)
            )
            changes |= self._select_peers()
        return changes

    def _select_peers(self) -> dict[str, Peer | None]:
        """Update which absent members keep their tunnel, and run the selector. Return the wanted peer, or None, for
        each name whose outcome may have changed since the last call."""
        now = monotonic()
        identity = self._node.identity
        own_addresses = identity.addr, identity.local_ip, identity.is_hidden
        if now >= self._full_sync_at or own_addresses != self._own_addresses:
            self._selector.start_over()  # which makes this a full sync
            self._own_addresses = own_addresses
            self._full_sync_at = now + FULL_SYNC_INTERVAL_PER_MEMBER_S * len(self._node.members())

        self._update_retained_peers(now)
        changes = self._selector.select(
            self._changed_names,
            self._local_node.session.build_policy(self._local_node.ownership.revoked),
            self.active_peers,
            self._retained_peers,
            self._keys_with_handshake,
            self._rejected_names,
        )
        self._changed_names.clear()
        return changes

    def _update_retained_peers(self, now: float) -> None:
        """Set `_retained_peers` to the peers that keep their tunnel although their member isn't live: those in a grace
        period (mesh/peers/retention.py), and those whose tunnel still works (mesh/peers/doubted_peers.py)."""
        peers_in_grace = self._update_grace_periods(now)
        self._update_doubted_peers(names_in_grace={peer.name for peer in peers_in_grace})

        ownership = self._local_node.ownership
        admitted_peers = []
        for peer in (*peers_in_grace, *self._doubted.peers):
            # A peer is displaced if a token admitted it, and an owner has since signed its name, key or address.
            has_lost_admission = ownership.is_displaced(peer) or ownership.has_expired(peer)
            if not has_lost_admission:
                admitted_peers.append(peer)

        if ownership.is_revoked:  # this node itself is revoked, so no peer would answer it
            self._retained_peers = ()
        else:
            self._retained_peers = tuple(admitted_peers)

    def _update_grace_periods(self, now: float) -> Sequence[Peer]:
        """Start and end the grace periods of absent members, and return the peers that are in one now."""
        members = list(self._node.get_gone())

        # Add the members that are already retained, so that `_retention` notices if one of them is live again.
        for name in self._retention.list_names():
            member = self._node.get_member(name)
            if member is not None:
                members.append(member)
        return self._retention.update(members, self.active_peers, now)

    def _update_doubted_peers(self, names_in_grace: Set[str]) -> None:
        """Set `_doubted` to the peers that gossip says are gone but whose tunnel still works, and test those tunnels.

        Only peers with a certificate qualify, because gossip alone must not remove them (mesh/peers/doubted_peers.py).
        The `names_in_grace` are skipped, because their grace period keeps their tunnel anyway."""
        pinned = self._local_node.session.pinned

        # To avoid checking every peer, look only at members that have changed, or weren't live at the last sync.
        formerly_retained_names = (peer.name for peer in self._retained_peers)
        candidate_names = {*self._changed_names, *formerly_retained_names, *self._doubted.names}

        doubted_peers = []
        for name in sorted(candidate_names - names_in_grace):
            peer = self.active_peers.get(name)
            if peer is None or not needs_certificate(pinned, name):
                continue
            member = self._node.get_member(name)
            is_live = member is not None and member.is_live
            if not is_live and self.path_monitor.is_working(peer.public_key):
                doubted_peers.append(peer)

        was_testing = bool(self._doubted.peers)
        self._doubted.update(doubted_peers)
        if self._doubted.peers and not was_testing:
            self.path_monitor.request_reading()  # after the reading, `watch_counters` sends the test packets

    def _update_wanted(self, routed: Mapping[str, Peer | None]) -> bool:
        """Merge the `routed` peers into the wanted ones, where None removes a peer. Then assign the subnets, and defer
        new names. Return whether any of that is news for the helper."""
        replaced_peers = {name: self._wanted.pop(name, None) for name in routed}
        is_any_removed = False
        for name, peer in routed.items():
            if peer is not None:
                self._wanted[name] = peer
            elif replaced_peers[name] is not None:
                is_any_removed = True

        subnets = self.gateways.choose(self._wanted, self.active_peers, self._rejected_names)
        deferred_names = self._defer_names()
        is_any_changed = self._mark_peers(replaced_peers, subnets, deferred_names)
        return is_any_removed or is_any_changed

    def _defer_names(self) -> set[str]:
        """Return the names of the wanted peers that must not get a line in the hosts file for now."""
        if not self._local_node.session.pinned.etc_hosts:
            return set()
        new_names = self._new_names.defer(self._wanted, self._known_nodes.get, monotonic())
        return new_names | self._find_double_names()

    def _mark_peers(
        self, replaced_peers: Mapping[str, Peer | None], subnets: Mapping[str, int], deferred_names: Set[str]
    ) -> bool:
        """Set the two "marks" of the peers in `_wanted`: the fields `subnets` and `is_name_deferred`. Return whether
        the helper needs an update, because a peer is new, has changed or is to be reset.

        replaced_peers    for each name that this sync has updated, the former peer or None
        subnets           for each gateway's name, the new value of `Peer.subnets`
        deferred_names    the names that stay out of the hosts file for now, which sets `Peer.is_name_deferred`
        """
        formerly_marked_names = self._marked_names
        self._marked_names = {*subnets, *deferred_names}

        # A peer needs a look if it was replaced, may lose a mark, or may gain one.
        has_news = False
        for name in {*replaced_peers, *formerly_marked_names, *self._marked_names}:
            peer = self._wanted.get(name)
            if peer is None:
                continue
            marked_peer = _apply_marks(peer, subnets=subnets.get(name, 0), is_name_deferred=name in deferred_names)
            former_peer = replaced_peers.get(name, peer)  # if it wasn't replaced, `peer` is still the former version
            has_news |= self._store_wanted(name, marked_peer, former_peer)
        return has_news

    def _store_wanted(self, name: str, peer: Peer, former_peer: Peer | None) -> bool:
        """Put `peer` into `_wanted`, and return whether it is new, differs from `former_peer` or is to be reset."""
        if former_peer is None or peer != former_peer or peer.is_reset:  # `!=` ignores `is_reset`
            self._wanted[name] = peer
            return True

        # The peer is unchanged. Reuse the former object if possible, because `_list_differences` compares by identity.
        if former_peer.is_reset:
            self._wanted[name] = peer  # the former object would reset the tunnel again
        else:
            self._wanted[name] = former_peer
        return False

    def _list_underlay_addresses(self) -> set[str]:
        """Return the addresses that no token's node may take as its overlay address, because its route would cut this
        node off from them. They are those of the revocation sources, and of the nodes that no token has admitted."""
        addresses = {str(source.endpoint.ip) for source in self._local_node.revocation_sources.sources}
        addresses |= {str(member.endpoint.ip) for member in self._node.members() if not is_transient(member.meta)}

        # An absent node's address counts only if it has answered there, or a member's lie would lock an instance out
        # for days.
        revoked = self._local_node.ownership.statements.revoked
        for saved in self._known_nodes.nodes:
            if not is_transient(saved.meta) and not is_revoked(saved.meta, revoked):
                addresses.add(saved.proven_addr)
        return addresses

    async def _apply(self, forgotten_names: Collection[str], *, must_write_hosts: bool) -> None:
        """Install the wanted peers, update the hosts file, and process the helper's verdicts. Set `failed_requests`.

        If installing fails, `active_peers` stays as it is, but the hosts file is still written."""
        try:
            accepted_peers, negative_verdicts = await self._install_wanted()
        except HelperRefused as install_error:
            hosts_errors = await self._update_hosts_file(forgotten_names, must_write=True)
            self._record_failed_requests([install_error, *hosts_errors])
            return

        changed_names = _list_differences(self.active_peers, accepted_peers)
        changes = [(self.active_peers.get(name), accepted_peers.get(name)) for name in changed_names]
        must_write = must_write_hosts or _affects_hosts_file(changes)
        hosts_errors = await self._update_hosts_file(forgotten_names, must_write=must_write)
        self._record_failed_requests(hosts_errors)

        self.active_peers = accepted_peers  # not earlier, so that it never runs ahead of the hosts file
        self._schedule_first_packets(changes)
        self._update_rejected_names(negative_verdicts)
        self._helper_refusals = self._explain_helper_refusals(negative_verdicts)

    async def _install_wanted(self) -> tuple[dict[str, Peer], dict[str, PeerVerdict]]:
        """Install the wanted peers. Return those that the helper has accepted, and its verdicts on the others, both by
        name. Raises HelperRefused if a request fails."""
        peers = [self._wanted[name] for name in sorted(self._wanted)]
        verdicts = await self._installer.install(peers)

        accepted_peers = {}
        negative_verdicts: dict[str, PeerVerdict] = {}
        for peer, verdict in zip(peers, verdicts, strict=True):
            if verdict is PeerVerdict.ACCEPTED:
                accepted_peers[peer.name] = peer
            else:
                negative_verdicts[peer.name] = verdict
        return accepted_peers, negative_verdicts

    async def _update_hosts_file(self, forgotten_names: Collection[str], *, must_write: bool) -> list[HelperRefused]:
        """Write the hosts file if `must_write`, and again if any of the `forgotten_names` is released. Return the
        errors. There is at most one, because the first failed request ends the update."""
        try:
            if must_write:
                await self._write_hosts()
            if await self._release_held_names(forgotten_names):
                await self._write_hosts()
        except HelperRefused as error:
            return [error]
        return []

    def _record_failed_requests(self, errors: Sequence[HelperRefused]) -> None:
        self.failed_requests = tuple(errors)
        for error in errors:
            log.error("the kernel refused %s: %s", error.op.name.lower(), error)

    async def _write_hosts(self) -> None:
        """Have the helper write the hosts file, read its verdicts on names, and log once if the file was replaced."""
        try:
            await self._helper.write_hosts()
        except HelperRefused as error:
            if error.errno != ESTALE:
                raise
            if not self._is_hosts_file_replaced:
                log.error("%s", Fault.HOSTS_REPLACED())
            self._is_hosts_file_replaced = True
        else:
            self._is_hosts_file_replaced = False
        self.names = await self._helper.read_names()

    async def _release_held_names(self, names: Collection[str]) -> bool:
        """Have the helper release the names that it holds for these forgotten nodes, and return whether there were any.
        A node that has a tunnel again has come back, and keeps its name."""
        keys = [self.names[name].public_key for name in sorted(names) if name in self.names]
        keys = [key for key in keys if not self._installer.is_active(key)]
        for key in keys:
            await self._helper.drop_peer(key, is_forgotten=True)
        return bool(keys)

    def _schedule_first_packets(self, changes: Collection[_Change]) -> None:
        """Schedule a packet that starts the handshake in each tunnel that is new or has been reset.

        Skip the tunnels marked as urgent, because the path monitor is about to send a packet into those. A second one
        would look like a program's traffic (mesh/traversal/demand.py)."""
        former_tunnels = {(old.public_key, old.overlay_addr) for old, _ in changes if old is not None}
        new_peers = []
        reset_peers = []
        for _, peer in changes:
            if peer is None or self.path_monitor.is_urgent(peer.public_key):
                continue
            if (peer.public_key, peer.overlay_addr) not in former_tunnels:
                new_peers.append(peer)
            if peer.is_reset:
                reset_peers.append(peer)

        peer_count = len(self.active_peers)
        schedule_first_packets(self._local_node, new_peers, peer_count, reset_peers, self.path_monitor.is_working)

    def _update_rejected_names(self, negative_verdicts: Mapping[str, PeerVerdict]) -> None:
        """Record which peers the helper has rejected, and request another sync if that set has changed. A peer that
        merely exceeds a limit doesn't count as rejected."""
        rejected_names = frozenset(
            name for name, verdict in negative_verdicts.items() if verdict is not PeerVerdict.TOO_MANY
        )
        if rejected_names != self._rejected_names:
            self._changed_names |= rejected_names.symmetric_difference(self._rejected_names)
            self.request_sync()  # other members may take over as peers, gateways or relays
        self._rejected_names = rejected_names

    def _explain_helper_refusals(self, negative_verdicts: Mapping[str, PeerVerdict]) -> tuple[Refusal, ...]:
        """Return a Refusal for each wanted peer that has got no tunnel, or is refused a line in the hosts file."""
        double_names = self._find_double_names()
        refusals = []
        for name in sorted({*negative_verdicts, *double_names, *self.names}):
            peer = self._wanted.get(name)
            if peer is None:
                continue
            if name in negative_verdicts:
                refusals.append(self._explain_refused_peer(peer, negative_verdicts[name]))
                continue
            name_refusal = self._explain_missing_name(peer, double_names)
            if name_refusal is not None:
                refusals.append(name_refusal)
        return tuple(refusals)

    def _find_double_names(self) -> set[str]:
        """Return each wanted name that --hosts-suffix would turn into the full name of another peer. A peer that the
        helper has refused gets no line in the hosts file, so it must not cost another node its own."""
        names = self._wanted.keys() - self._rejected_names if self._rejected_names else self._wanted
        return find_double_names(names, self._local_node.session.pinned)

    def _explain_refused_peer(self, peer: Peer, verdict: PeerVerdict) -> Refusal:
        """Return why the helper has given the peer no tunnel. It reports an accepted subnet as a local network, so that
        case is told apart here."""
        refusal = make_refusal(peer.name, verdict)
        accepted_subnets = [subnet.network for subnet in self.gateways.accepted]
        if verdict == PeerVerdict.LOCAL_NETWORK and covers(accepted_subnets, peer.overlay_addr):
            return replace(refusal, peer_reason=Fault.IN_ACCEPTED_NETWORK.encode())
        return refusal

    def _explain_missing_name(self, peer: Peer, double_names: Collection[str]) -> Refusal | None:
        """Return why a peer with a tunnel is refused a line in the hosts file, or None if it isn't."""
        if peer.is_name_deferred and peer.name in double_names:
            return Refusal(peer.name, hosts_reason=Fault.HOSTS_DOUBLE.encode())
        report = self.names.get(peer.name)
        if report is None or report.verdict is HostsVerdict.HELD:
            return None
        return make_refusal(peer.name, report.verdict)

    def _record_refusals(self) -> None:
        """Collect the selector's and the helper's refusals in `refused`, and log those that are new and unexpected."""
        # A retained peer's refusal isn't reported. It stays in `_helper_refusals` all the same, so that it can be
        # reported without asking the helper again when the member is back.
        retained_names = {peer.name for peer in self._retained_peers}
        helper_refusals = [refusal for refusal in self._helper_refusals if refusal.name not in retained_names]
        refusals = (*self._selector.refused, *helper_refusals)

        known_refusals = set(self.refused)
        for refusal in refusals:
            if refusal in known_refusals or refusal.is_expected:
                continue
            if self._log_limit.allow(refusal, monotonic()):
                _log_refusal(refusal)
        self.refused = refusals


def _log_refusal(refusal: Refusal) -> None:
    """Log why a member has no tunnel or, if it has one, why it has no line in the hosts file."""
    prefix = "" if refusal.peer_reason else "no hosts line: "
    reason = read_fault(refusal.peer_reason or refusal.hosts_reason)
    log.warning("node %s: %s%s", ascii(refusal.name), prefix, reason.cause)


def _list_established_names(known_nodes: KnownNodes, active_peers: Mapping[str, Peer]) -> tuple[str, ...]:
    """Return the names that may go into the hosts file at once when the agent starts.

    Any other name is new, and is deferred: it stays out of the file until its first handshake or a timeout."""
    # `wesher join` saves its contacts without metadata. This host has never had a tunnel to them, so they are new.
    saved_names = (saved.name for saved in known_nodes.nodes if saved.meta is not None)
    written_names = (peer.name for peer in active_peers.values() if not peer.is_name_deferred)
    return (*saved_names, *written_names)


def _apply_marks(peer: Peer, *, subnets: int, is_name_deferred: bool) -> Peer:
    """Return `peer` with these two fields set. It is copied only if one of them changes."""
    if peer.subnets != subnets or peer.is_name_deferred != is_name_deferred:
        return replace(peer, subnets=subnets, is_name_deferred=is_name_deferred)
    return peer


def _list_differences(before: Mapping[str, Peer], after: Mapping[str, Peer]) -> list[str]:
    """Return the names whose peer has been added, replaced or removed."""
    if before is after:
        return []
    added_or_replaced = [name for name, peer in after.items() if before.get(name) is not peer]
    removed = before.keys() - after.keys()
    return [*added_or_replaced, *removed]


def _affects_hosts_file(changes: Collection[_Change]) -> bool:
    """Return whether the hosts file must be written after these changes. With many peers that is costly, and neither a
    change of path nor a deferred newcomer calls for it."""
    return any(_describe_name(old) != _describe_name(new) for old, new in changes)


def _describe_name(peer: Peer | None) -> object:
    """Return what a peer's line in the hosts file depends on, or None if it has no line."""
    if peer is None or peer.is_name_deferred:
        return None
    return peer.public_key, peer.overlay_addr, peer.certificate


def _is_recent(last_handshake: int) -> bool:
    """Return whether a handshake, in Unix time, is recent. The clock may since have been set forward or back."""
    return abs(EPOCH_2020 + seconds_since_2020() - last_handshake) < MAX_HANDSHAKE_AGE_S


def _select_occupied(networks: Collection[Network], addresses: Collection[Address]) -> list[Network]:
    """Return the `networks` that contain one of `addresses`, widest first.

    There may be thousands of each, so this looks up every address once per prefix length, not once per network.
    """
    occupied: set[Network] = set()
    for length in {network.prefixlen for network in networks}:
        occupied.update(ip_network((address, length), strict=False) for address in addresses)
    return sorted((network for network in networks if network in occupied), key=lambda network: network.prefixlen)
