"""This host's part of the mesh: its own address, its peers with their tunnels and routes, and their hosts lines.

The peers in the agent's last SET_PEERS are the *wanted set*, and `_converge` makes the host match it, changing only
what differs. Because it compares instead of replaying, the same code also copes with interference from other programs,
networks that come and go, and changes that failed halfway.

One `Tunnels` serves all agents, one after another. Its methods raise OSError if a change is refused, and `TunnelsLost`
if the link or its key is gone.

Once an address has had a tunnel it is *blocked*: packets for it go through a tunnel or nowhere (routes.py). No request
from an agent can unblock it. That happens only when:

    - the administrator leaves the mesh, stops a helper that was started by hand, or configures a network that covers it
    - it has been *idle*, without a tunnel, for BLOCKED_FOR_S
    - it is idle and no packet ever came through its tunnel, and there are --max-peers newer addresses like it
    - it is idle and has only ever belonged to token-admitted nodes, and there are --max-peers newer addresses like it

The last two rules keep fake and short-lived nodes from filling the routing table, without letting them push out the
address of a long-lived node.
"""

import errno
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Final, TypeAlias

from privhelper import policy
from privhelper.addressing import Address, Network
from privhelper.certificates import get_prefix_length, is_signed, revocation_statement
from privhelper.policy import AllowedIps, HostsVerdict, PeerVerdict, Pinned, Policy, Surroundings, Verdicts
from privhelper.protocol import LEARNED, HostsResult, Peer, PeerStatus

if TYPE_CHECKING:  # not at run time, so that this module imports nothing that does I/O
    from privhelper.access import AccessSets
    from privhelper.hosts import HostsFile
    from privhelper.link import Link
    from privhelper.wireguard_kernel import KernelDevice
    from privhelper.wireguard_userspace import UserspaceDevice

BLOCKED_FOR_S: Final = 3 * 86400.0
"""How long an address stays blocked after it has lost its tunnel. By then, programs have forgotten it."""

_NO_KEY: Final = bytes(32)  # setting this private key removes WireGuard's

Line: TypeAlias = tuple[Address, str]  # an overlay address and its name in the hosts file


class TunnelsLost(Exception):
    """The tunnels can't be kept up, so the helper must exit. The message gives the reason in one line."""


@dataclass(eq=False)
class Tunnels:
    """The active peers on `device` and `link`, and their lines in `hosts`."""

    pinned: Pinned
    public_key: bytes
    device: "KernelDevice | UserspaceDevice"
    link: "Link"
    hosts: "HostsFile | None"  # None if there is no file to write
    clock: Callable[[], float]  # monotonic, in seconds
    append_revoked: Callable[[bytes], int]  # writes to the file of revoked keys, and returns how many bytes it wrote
    revoked: frozenset[bytes] = frozenset()  # the public keys that an owner has revoked
    private_gossip_key: bytes = field(default=b"", repr=False)  # only passed on to the agent
    transient: set[Address] = field(default_factory=set)  # blocked addresses that only token-admitted nodes have had
    access: "AccessSets | None" = None  # None without --allow
    failures: list[OSError] = field(default_factory=list)  # the errors of the last `take_down`

    # What the agent has asked for.
    _own_address: Address | None = None
    _wanted: Sequence[Peer] = ()
    _has_set: bool = False  # some agent has sent a wanted set
    _resets: Collection[bytes] = ()  # the public keys of the peers whose sessions still have to be dropped
    _writes_names: bool = False  # WRITE_HOSTS has followed the last set
    _unsaved_revocations: bytes = b""  # the lines that the file of revoked keys still lacks
    _is_down: bool = False

    # What the policy has made of it.
    _active: dict[bytes, Peer] = field(default_factory=dict)  # the accepted peers by public key
    _lines: list[Line] = field(default_factory=list)
    _around: Surroundings = field(default_factory=Surroundings)
    _settled: tuple[Sequence[Peer], list[Verdicts], Surroundings] | None = None
    """The last set that was applied completely, with its verdicts and the surroundings that they were based on."""
    _policy: Policy | None = None
    _verdict_cache: dict[Peer, Verdicts] = field(default_factory=dict)  # valid for `_policy` only

    # What WireGuard has, by public key.
    _on_device: Mapping[bytes, AllowedIps] | None = None
    """Each peer's allowed IPs. None at startup and after a failed change, until the device has been read again."""
    _readings: Mapping[bytes, PeerStatus] = field(default_factory=dict)  # as of the last read
    _given_endpoints: dict[bytes, tuple[Address, int] | None] = field(default_factory=dict)
    """The endpoint and port that we last gave each peer; WireGuard may have roamed since. None marks a peer
    inherited from the previous helper, whose endpoint the first set leaves alone."""
    _former_endpoints: dict[bytes, Address] = field(default_factory=dict)
    """The endpoint that each peer had before. A late packet from there makes WireGuard roam back, which we undo.
    LEARNED means that the peer is behind a relay or a NAT now, and WireGuard may roam to any path that works."""

    # What decides when an address is unblocked.
    _idle_since: dict[Address, float] = field(default_factory=dict)  # when each blocked address lost its tunnel
    _unused: dict[Address, int] = field(default_factory=dict)
    """The addresses that this process has blocked and whose peers have sent nothing yet. The value is what the peer had
    already sent from an earlier address, in bytes: its session, and so its counter, survives the move."""

    @property
    def active_peers(self) -> list[Peer]:
        """The peers that have a tunnel, in the order of the wanted set."""
        return list(self._active.values())

    @property
    def has_inherited_peers(self) -> bool:
        """Whether peers that the previous helper left on the device are still waiting to be judged."""
        return None in self._given_endpoints.values()

    # --- the agent's requests

    def set_address(self, attempt: int) -> Address:
        """Assign the overlay address for `attempt` (addressing.py) to this node, and return it. Raises OSError
        (EADDRNOTAVAIL) if this host can't use it."""
        address = policy.own_address(self.pinned, attempt)
        if address not in policy.possible_addresses(self.pinned, self.link.surroundings()):
            raise OSError(errno.EADDRNOTAVAIL, "this node's overlay address cannot be used on this host")
        self.link.assign(address)
        self._own_address = address
        return address

    def set_peers(self, wanted: Sequence[Peer]) -> list[Verdicts]:
        """Give tunnels to the acceptable peers in `wanted`, and to no others. Return both verdicts for each peer."""
        self._resets = {peer.public_key for peer in wanted if peer.is_reset}
        self._wanted = [replace(peer, is_reset=False) if peer.is_reset else peer for peer in wanted]
        self._has_set = True
        self._writes_names = False
        return self._converge()

    def write_hosts(self) -> HostsResult:
        """Write the names of the accepted peers to the hosts file, and remove our other lines."""
        if self.hosts is None:
            return HostsResult.DISABLED
        self._writes_names = True
        return self.hosts.write(self._safe_lines())

    def status(self) -> list[PeerStatus]:
        """Return the status of every peer, or an empty list if another program has replaced the device's key.

        A peer with an all-zero key is left out, because in a STATUS record that key marks an overlap (protocol.py).
        """
        readings = self.device.read() or {}
        return [status for status in readings if any(status.public_key)]

    def overlaps(self) -> list[Network]:
        """Return the networks from DHCP or a router that cover blocked addresses, widest first, as last checked."""
        networks = policy.covering(self._around.doubtful + self._around.lans, self.link.blocked)
        return sorted(networks, key=lambda network: network.prefixlen)

    def revoke(self, key: bytes, signature: bytes) -> None:
        """Refuse the public key `key` from now on, even after a restart.

        Raises OSError (EBADMSG) unless an owner has signed the revocation. If the kernel refuses to remove the tunnel,
        the key is still saved, and `check` tries again. If the disk is full, the tunnel is still removed, and the next
        call saves the key.
        """
        if not is_signed(self.pinned.owners, self.pinned.overlay_net, revocation_statement(key), signature):
            raise OSError(errno.EBADMSG, "no owner has signed this revocation")
        try:
            if key not in self.revoked:
                self.revoked |= {key}
                self._unsaved_revocations += f"{key.hex()} {signature.hex()}\n".encode("ascii")
                self.judge_again()
        finally:
            while self._unsaved_revocations:  # a disk that is filling up takes only a part
                written = self.append_revoked(self._unsaved_revocations)
                self._unsaved_revocations = self._unsaved_revocations[written:]

    def take_down(self, *, unblock: bool = False) -> None:
        """Remove the hosts lines, then the peers and the key, then the link, and with `unblock` the blocking routes.
        The access rules go last, and only if nothing has failed.

        Errors are stored in `failures`, not raised. A second call repeats the first three steps only after a failure.
        """
        steps: list[Callable[[], None]] = []
        if self.failures or not self._is_down:
            if self.hosts is not None:
                steps.append(self.hosts.clear)
            steps.append(partial(self.device.reset, _NO_KEY))
            steps.append(self.link.delete)
        if unblock:
            steps.append(self.link.unblock_all)
        self._active = {}
        self._is_down = True
        self.failures = []
        for step in steps:
            try:
                step()
            except OSError as error:
                if error.errno != errno.ENODEV:  # a link that is gone has no peers to remove
                    self.failures.append(error)
        if self.access is not None and not self.failures:
            with suppress(OSError):  # without tunnels, the table does no harm
                self.access.delete_table()

    # --- making the host match the wanted set

    def _converge(self) -> list[Verdicts]:
        """Judge the wanted set, and update tunnels, routes and blocks to match. Return both verdicts for each peer."""
        assert self._own_address is not None  # noqa: S101 - SET_PEERS is permitted only after SET_ADDR
        self.link.assign(self._own_address)
        around = self.link.surroundings()  # a network may have appeared since the last set
        verdicts = self._judge(around)
        outcome = (self._wanted, verdicts, around)
        if outcome == self._settled and not self._resets:
            return verdicts
        was_settled = self._settled is not None
        self._settled = None
        judged = list(zip(self._wanted, verdicts, strict=True))
        old_lines = self._lines
        self._lines = self._select_lines(judged)
        if self.hosts is not None and not (was_settled and self._lines == old_lines):
            # Names go before their tunnels, or their traffic could be sent unencrypted. On failure, `check` retries.
            with suppress(OSError):
                self.hosts.keep_only(self._lines)
        accepted = [peer for peer, (verdict, _) in judged if verdict is PeerVerdict.ACCEPTED]
        self._apply(accepted, in_place=self._active if was_settled else {})
        self._unblock_needless(around)
        if self._around.addresses - around.addresses:  # WireGuard may still be sending from an address that is gone
            self.device.listen()
        self._around = around
        self._settled = outcome
        return verdicts

    def _judge(self, around: Surroundings) -> list[Verdicts]:
        endpoints = {peer.endpoint for peer in self._wanted} - {LEARNED}
        current = Policy(
            pinned=self.pinned,
            own_address=self._own_address,
            own_key=self.public_key,
            surroundings=around,
            blocked=self.link.blocked,
            refused_endpoints=self.link.refused_endpoints(endpoints),
            taken_names=self._read_taken_names(),
            revoked=self.revoked,
        )
        cache = self._verdict_cache if current == self._policy else {}
        verdicts = current.judge(self._wanted, self._active, cache)
        self._policy = current
        self._verdict_cache = {peer: cache[peer] for peer in self._wanted}
        return verdicts

    def _apply(self, accepted: Sequence[Peer], in_place: Mapping[bytes, Peer]) -> None:
        """Make `accepted` the only peers on the device, and the only ones with a route.

        `in_place` holds the peers that are known to be set up completely, by public key. Those that haven't changed are
        skipped, which in a large mesh is nearly all of them.
        """
        self._active = {peer.public_key: peer for peer in accepted}
        pending: Sequence[Peer] = [peer for peer in accepted if peer != in_place.get(peer.public_key)]
        allowed = {key: ips for key, ips in (self._on_device or {}).items() if key in self._active}
        allowed |= {peer.public_key: self.pinned.allowed_ips(peer) for peer in pending}
        if self._needs_reading(allowed):
            self._refresh_from_device()
            pending = accepted  # the reading may have shown a fault in any of them
        on_device = self._on_device or {}
        roamed = self._find_roamed(pending)

        # The only way to drop a session is to remove the peer and add it again.
        removed = [key for key in on_device if key not in self._active or key in self._resets]
        kept = {key: on_device[key] for key in on_device.keys() - removed}
        changed = []
        keep_endpoint = set()
        for peer in pending:
            key = peer.public_key
            has_endpoint = key in kept and not self._needs_endpoint(peer)
            if key in kept and key in roamed:  # only WireGuard knows which port the peer's router has chosen
                self._retire_endpoint(peer)
                has_endpoint = True
            if has_endpoint and kept[key] == allowed[key]:
                continue
            changed.append(peer)
            self._note_if_unused(peer, kept)
            if has_endpoint:
                keep_endpoint.add(key)
            else:
                self._retire_endpoint(peer)

        for peer in pending:
            if not get_prefix_length(peer):
                self.transient.discard(peer.overlay_addr)
            elif peer.overlay_addr not in self.link.blocked:
                self.transient.add(peer.overlay_addr)

        # Routes come first, or packets for a new relay's overlay address could leave outside its tunnel.
        self.link.route(self._active_addresses())
        if removed or changed:
            if self.access is not None:  # an address loses its rights before another peer can send from it
                self.access.admit([peer for peer in accepted if _has_its_address(peer, on_device)])
            self._on_device = None  # unknown if the next line fails
            self.device.apply(removed, changed, keep_endpoint)
            self._on_device = allowed
        self._resets = ()
        self._given_endpoints = {peer.public_key: (peer.endpoint, peer.port) for peer in accepted}
        if self.access is not None:
            self.access.admit(accepted)

    def _needs_reading(self, allowed: Mapping[bytes, AllowedIps]) -> bool:
        """Return whether the device must be read before its peers get the IPs in `allowed`.

        It must if we don't know its state, or if a peer is about to be removed or readdressed, because that is the last
        chance to see whether its address carried traffic.
        """
        if self._on_device is None or self._resets:
            return True
        return any(allowed.get(key) != ips for key, ips in self._on_device.items())

    def _needs_endpoint(self, peer: Peer) -> bool:
        """Return whether the device must be given the peer's endpoint, because it is new or has changed."""
        if peer.endpoint == LEARNED:
            return False
        if peer.public_key not in self._given_endpoints:
            return True
        given = self._given_endpoints[peer.public_key]
        return given is not None and given != (peer.endpoint, peer.port)

    def _find_roamed(self, peers: Sequence[Peer]) -> set[bytes]:
        """Return the public keys of the peers that have moved to an address which WireGuard is already using."""
        moved = {peer.public_key: peer.endpoint for peer in peers if self._has_moved(peer)}
        if not moved:
            return set()
        readings = self.device.read(only=moved) or {}
        return {status.public_key for status in readings if (status.public_key, status.endpoint) in moved.items()}

    def _has_moved(self, peer: Peer) -> bool:
        """Return whether the peer is to be reached directly, at another address than the one it was last given."""
        given = self._given_endpoints.get(peer.public_key)
        return given is not None and not peer.port and peer.endpoint not in (given[0], LEARNED)

    def _retire_endpoint(self, peer: Peer) -> None:
        """Move the endpoint that the peer was last given to `_former_endpoints`. If setting the new one fails, the peer
        is left without a given endpoint, so the next attempt sets it again."""
        given = self._given_endpoints.pop(peer.public_key, None)
        if given is None:
            return
        former, _ = given
        if peer.port or former == peer.endpoint:
            self._former_endpoints[peer.public_key] = LEARNED
        else:
            self._former_endpoints[peer.public_key] = former

    def _note_if_unused(self, peer: Peer, kept: Mapping[bytes, AllowedIps]) -> None:
        """Add the peer's address to `_unused` if it is new to the peer and has never carried traffic. `kept` holds the
        peers that stay on the device."""
        key = peer.public_key
        address = peer.overlay_addr
        is_new = (address, address.max_prefixlen) not in kept.get(key, ())
        was_used = address in self.link.blocked and address not in self._unused
        if is_new and not was_used:
            self._unused[address] = self._readings[key].rx_bytes if key in kept else 0

    def _unblock_needless(self, around: Surroundings) -> None:
        """Unblock the addresses that no longer need it, by the rules in the module's docstring."""
        now = self.clock()
        active = self._active_addresses()
        idle = [ip for ip in self.link.blocked if ip not in active]  # oldest first
        self._idle_since = {ip: self._idle_since.get(ip, now) for ip in idle}

        needless = {ip for ip in idle if now - self._idle_since[ip] > BLOCKED_FOR_S}
        never_used = [ip for ip in idle if ip in self._unused]
        needless.update(never_used[: -self.pinned.max_peers])  # all but the newest
        needless.update([ip for ip in idle if ip in self.transient][: -self.pinned.max_peers])
        if needless:
            # WireGuard may still be sending to a former relay's address, and those packets must not leave the host.
            needless -= {status.endpoint for status in self._readings.values()}

        self.link.unblock([ip for ip in idle if ip in needless or policy.covers(around.networks, ip)])
        self._unused = {ip: rx_bytes for ip, rx_bytes in self._unused.items() if ip in self.link.blocked}
        self.transient.intersection_update(self.link.blocked)

    def _active_addresses(self) -> set[Address]:
        return {peer.overlay_addr for peer in self._active.values()}

    # --- names

    def _select_lines(self, judged: Sequence[tuple[Peer, Verdicts]]) -> list[Line]:
        """Return the hosts lines of these peers. While the file is unreadable, old lines stay and new ones wait."""
        before = set(self._lines)
        lines = []
        for peer, (_, verdict) in judged:
            if peer.is_name_deferred:
                continue
            line = (peer.overlay_addr, policy.hosts_name(peer.name, self.pinned) or peer.name)
            if verdict is HostsVerdict.ACCEPTED or (verdict is HostsVerdict.UNREADABLE and line in before):
                lines.append(line)
        return lines

    def _safe_lines(self) -> list[Line]:
        """Return the hosts lines whose address is blocked. After a failed change some may not be, and packets for them
        could be sent unencrypted."""
        return [(address, name) for address, name in self._lines if address in self.link.blocked]

    def _read_taken_names(self) -> frozenset[str] | None:
        """Return the names that no peer may have, or None if the hosts file can't be read."""
        if self.hosts is None:
            return frozenset()
        try:
            return self.hosts.taken_names()
        except OSError:
            return None

    # --- repairing what other programs have changed; each method returns short labels for what it found

    def check(self) -> list[str]:
        """Repair whatever differs between the host and the wanted set, and return labels for the log.

        Raises TunnelsLost. If a step fails with OSError, the others still run, and the first such error is raised.
        """
        if self._is_down:
            return []
        self._settled = None
        steps = (
            self._repair_link,
            self._refresh_from_device,
            self._break_loops,
            self._repair_port,
            self.judge_again,
            self._repair_names,
        )
        found: list[str] = []
        errors = []
        for step in steps:
            try:
                found += step()
            except OSError as error:
                errors.append(error)
        if errors:
            raise errors[0]
        return found

    def judge_again(self) -> list[str]:
        """Judge the wanted peers against the host's current networks, apply that, and return labels for the log."""
        if self._is_down or not self._has_set:
            return []
        old_keys = set(self._active)
        old_lines = set(self._lines)
        self._converge()
        found = []
        if old_keys - self._active.keys():
            found.append("peers now refused")
        if self._active.keys() - old_keys:
            found.append("peers accepted again")
        lost_name = {address for address, _ in old_lines.difference(self._lines)}
        if lost_name & self._active_addresses():
            found.append("names now refused")
        return found

    def _repair_link(self) -> list[str]:
        """Repair the link and its routes, and return labels for the log. Raises TunnelsLost if it has been deleted."""
        found = self.link.check()
        if found is None:
            raise TunnelsLost(f"interface {self.pinned.interface} was deleted")
        return found

    def _refresh_from_device(self) -> list[str]:
        """Read the device, so that the next `_apply` starts from what is really there. Return ["peers"] if another
        program has changed them. Raises TunnelsLost if it has changed the key."""
        readings = self.device.read()
        if readings is None:
            raise TunnelsLost(f"another program changed the key of interface {self.pinned.interface}")
        self._readings = {status.public_key: status for status in readings}
        if not self._has_set:
            self._given_endpoints = dict.fromkeys(self._readings, None)  # inherited
        self._note_stale_endpoints()
        self._note_used_addresses(readings)
        expected = self._on_device
        self._on_device = {status.public_key: ips for status, ips in readings.items()}
        if expected is not None and expected != self._on_device:
            return ["peers"]
        return []

    def _note_stale_endpoints(self) -> None:
        """Have `_apply` set a peer's endpoint again if WireGuard has roamed back to the former one, or to a relay that
        is gone."""
        self._former_endpoints = {key: ip for key, ip in self._former_endpoints.items() if key in self._active}
        without_tunnel = set(self.link.blocked) - self._active_addresses()
        for key, status in self._readings.items():
            is_former = key in self._former_endpoints and status.endpoint == self._former_endpoints[key]
            if is_former or status.endpoint in without_tunnel:
                self._given_endpoints.pop(key, None)

    def _note_used_addresses(self, readings: Mapping[PeerStatus, AllowedIps]) -> None:
        for status, allowed_ips in readings.items():
            for address, _ in allowed_ips:
                if address in self._unused and status.rx_bytes > self._unused[address]:
                    del self._unused[address]

    def _break_loops(self) -> list[str]:
        """Remove the peers whose endpoint routes back into their own tunnel, so that `judge_again` adds them afresh.

        WireGuard roams to the source of any authentic packet, even one that came through a tunnel. Only removing a peer
        makes it forget the endpoint, and discards the keys of the packets that are circling.
        """
        key_at = {peer.overlay_addr: key for key, peer in self._active.items()}
        carriers = {key: key_at[status.endpoint] for key, status in self._readings.items() if status.endpoint in key_at}
        looping = _find_cycles(carriers)
        if not looping:
            return []
        self._on_device = None
        for key in looping:
            self._given_endpoints.pop(key, None)
        self.device.apply(list(looping), [])
        return ["tunnel loop"]

    def _repair_port(self) -> list[str]:
        if self.device.port == self.pinned.wireguard_port:
            return []
        self.device.listen()
        return ["port"]

    def _repair_names(self) -> list[str]:
        """Repair our lines in the hosts file. Until the first set, leave those of an earlier run: most are right."""
        if self.hosts is None or not self._has_set or self._read_taken_names() is None:
            return []
        lines = self._safe_lines()
        self.hosts.keep_only(lines)
        if not self._writes_names or not self.hosts.lacks(lines):
            return []
        result = self.hosts.write(lines)
        return ["names"] if result is HostsResult.WRITTEN else []


def _has_its_address(peer: Peer, on_device: Mapping[bytes, AllowedIps]) -> bool:
    return (peer.overlay_addr, peer.overlay_addr.max_prefixlen) in on_device.get(peer.public_key, ())


def _find_cycles(successors: Mapping[bytes, bytes]) -> set[bytes]:
    """Return the keys that lie on a cycle, by dropping those that no remaining key points to until none is left."""
    keys = set(successors)
    while True:
        pointed_to = keys & {successors[key] for key in keys}
        if pointed_to == keys:
            return keys
        keys = pointed_to
