"""This host's part of the mesh: its own address, the peers with their tunnels and routes, and the hosts lines.

The *wanted set* has the peers of the agent's last SET_PEERS. `_converge` makes this host match it, and changes only the
difference. It also handles changes by others, networks that come or go, and changes that failed half way.

One `Tunnels` serves all agents, one after the other. Methods raise OSError if a change is refused, and `Lost` if the
link or its key is gone.

An address that had a tunnel is closed: it leads through a tunnel or nowhere (link.py). No request of an agent opens
it. It is opened when

    the administrator leaves the mesh, stops a helper that was started by hand, or configures a network there
    it had no tunnel for CLOSED_FOR_S
    no packet ever came through its tunnel, and more than --max-peers later ones are closed for the same reason

So members that somebody has invented cannot fill the routing table, and cannot open the address of a real member.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Final, TypeAlias

from privhelper import policy
from privhelper.addressing import Address, Network
from privhelper.policy import AllowedIps, HostsVerdict, PeerVerdict, Pinned, Policy, Surroundings, Verdicts
from privhelper.protocol import LEARNED, HostsResult, Peer, PeerStatus

if TYPE_CHECKING:
    from privhelper.hosts import HostsFile
    from privhelper.link import Link
    from privhelper.wireguard_kernel import KernelDevice
    from privhelper.wireguard_userspace import UserspaceDevice

CLOSED_FOR_S: Final = 3 * 86400.0
"""The seconds for which an address stays closed after its tunnel has ended. Programs have forgotten it by then."""

Line: TypeAlias = "tuple[Address, str]"  # an overlay address, and its name in the hosts file


class Lost(Exception):
    """The link or its key is gone, so this process cannot go on. The text gives the reason in one line."""


@dataclass(eq=False)
class Tunnels:
    """The active peers on `device` and `link`, and their lines in `hosts`, None if there is no file to write. `clock`
    returns seconds, and is never set back."""

    pinned: Pinned
    public_key: bytes
    device: KernelDevice | UserspaceDevice
    link: Link
    hosts: HostsFile | None
    clock: Callable[[], float]
    revoked: frozenset[bytes] = frozenset()  # the public keys that an owner has revoked
    append: Callable[[bytes], int] = len  # adds bytes to the file of revoked keys, and returns how many
    failures: list[OSError] = field(default_factory=list)  # the errors of `take_down`
    _unsaved: bytes = b""  # the lines that this file still lacks
    _is_down: bool = False
    _own_address: Address | None = None
    _wanted: Sequence[Peer] = ()
    _resets: Collection[bytes] = ()  # the public keys of the peers whose sessions have yet to be ended
    _has_set: bool = False  # an agent has sent a wanted set
    _in_force: dict[bytes, Peer] = field(default_factory=dict)  # the active peers by public key
    _held: Mapping[bytes, AllowedIps] | None = None
    """The allowed IPs of each peer on the device. None at the start and after a failed change, until the device is
    read again."""
    _readings: Mapping[bytes, PeerStatus] = field(default_factory=dict)  # the last ones, by public key
    placed: dict[bytes, tuple[Address, int] | None] = field(default_factory=dict)
    """The endpoint and relay port that the device was given for each peer. WireGuard may have learned a newer endpoint
    since. None: it is from the last helper, and the first set does not change it."""
    _former: dict[bytes, Address] = field(default_factory=dict)
    """The endpoint of each peer before that. A late packet from there makes WireGuard return to it. LEARNED: the peer
    is behind a relay now, and WireGuard may return to any other way, because it works."""
    _lines: list[Line] = field(default_factory=list)
    _writes_names: bool = False  # the agent has asked for the names of the last set
    _idle_since: dict[Address, float] = field(default_factory=dict)
    """When each closed address lost its tunnel, by `clock`."""
    _unused: dict[Address, int] = field(default_factory=dict)
    """The addresses that this run has closed, and whose peers have sent nothing yet. The number has the bytes that the
    peer had sent before, at another address. Its tunnel still works after a move, without a new handshake."""
    _around: Surroundings = field(default_factory=Surroundings)
    _settled: tuple[Sequence[Peer], list[Verdicts], Surroundings] | None = None
    """The last set that was applied completely, its verdicts, and the host's networks they were based on."""
    _policy: Policy | None = None
    _known: dict[Peer, Verdicts] = field(default_factory=dict)  # verdicts of `_policy` on single peers

    @property
    def in_force(self) -> list[Peer]:
        """The active peers, in the order of the wanted set."""
        return list(self._in_force.values())

    # --- what an agent asks for

    def set_address(self, attempt: int) -> Address:
        """Give this node the overlay address for `attempt` (addressing.py), and return it. Raises OSError
        (EADDRNOTAVAIL) if it cannot be used on this host."""
        address = policy.own_address(self.pinned, attempt)
        if address not in policy.possible_addresses(self.pinned, self.link.surroundings()):
            raise OSError(errno.EADDRNOTAVAIL, "this node's overlay address cannot be used on this host")
        self.link.assign(address)
        self._own_address = address
        return address

    def set_peers(self, wanted: Sequence[Peer]) -> list[Verdicts]:
        """Make tunnels to the acceptable peers of `wanted`, and to no others. Return both verdicts on each of
        `wanted`."""
        self._resets = {peer.public_key for peer in wanted if peer.is_reset}
        self._wanted = [replace(peer, is_reset=False) if peer.is_reset else peer for peer in wanted]
        self._has_set, self._writes_names = True, False
        return self._converge()

    def write_hosts(self) -> HostsResult:
        """Write the names of the accepted peers to the hosts file, and remove our other lines."""
        if self.hosts is None:
            return HostsResult.DISABLED
        self._writes_names = True
        return self.hosts.write(self._safe_lines())

    def status(self) -> list[PeerStatus]:
        """Return the status of every peer except one with the key zero, whose record would mean a network."""
        return [status for status in self.device.read() or () if any(status.public_key)]

    def revoke(self, key: bytes, signature: bytes) -> None:
        """Refuse the public key `key` from now on, and after a restart. Raises OSError (EBADMSG) if no owner has signed
        that. If the kernel refuses to end the tunnel, the key is still saved, and `check` tries again. If the disk is
        full, the tunnel still ends, and the next call saves the key."""
        if not policy.is_signed(self.pinned, policy.revocation(key), signature):
            raise OSError(errno.EBADMSG, "no owner has signed this revocation")
        try:
            if key not in self.revoked:
                self.revoked |= {key}
                self._unsaved += key.hex().encode("ascii") + b"\n"
                self.judge_again()
        finally:
            while self._unsaved:  # a disk that becomes full takes only a part
                self._unsaved = self._unsaved[self.append(self._unsaved) :]

    def overlaps(self) -> list[Network]:
        """Return the networks from DHCP or a router that cover closed addresses, widest first, as of the last check."""
        found = policy.covering((*self._around.doubtful, *self._around.lans), self.link.closed)
        return sorted(found, key=lambda network: network.prefixlen)

    # --- what others do

    def check(self) -> list[str]:
        """Compare this host with the wanted set, and repair the differences. Return words for the log about them. If a
        step fails, the others still run. Raises Lost, and the first OSError."""
        if self._is_down:
            return []
        self._settled = None
        found, failed = _try_each(
            [
                self._check_link,
                self._check_device,
                self._check_loops,
                self._check_port,
                self.judge_again,
                self._check_names,
            ]
        )
        if failed:
            raise failed[0]
        return found

    def judge_again(self) -> list[str]:
        """Judge the wanted peers again by this host's networks, and adapt the tunnels. Return words for the log."""
        if self._is_down or not self._has_set:
            return []
        before, lines = self._in_force.keys(), self._lines
        self._converge()
        now, addresses = self._in_force.keys(), self._addresses()
        found = {
            "peers now refused": before - now,
            "peers accepted again": now - before,
            "names now refused": [line for line in lines if line not in self._lines and line[0] in addresses],
        }
        return [what for what, changed in found.items() if changed]

    def _check_link(self) -> Sequence[str]:
        found = self.link.check()
        if found is None:
            raise Lost(f"interface {self.pinned.interface} was deleted")
        return found

    def _check_device(self) -> list[str]:
        readings = self.device.read()
        if readings is None:
            raise Lost(f"another program changed the key of interface {self.pinned.interface}")
        self._readings = {status.public_key: status for status in readings}
        self._former = {key: endpoint for key, endpoint in self._former.items() if key in self._in_force}
        if not self._has_set:
            self.placed = dict.fromkeys(self._readings)
        without_tunnel = set(self.link.closed) - self._addresses()  # a relay that is gone had such an address
        for key, status in self._readings.items():
            if status.endpoint in without_tunnel or (key, status.endpoint) in self._former.items():
                self.placed.pop(key, None)  # so the peer gets its new endpoint again
        allowed = [(status.rx_bytes, ip) for status, ips in readings.items() for ip, _ in ips]
        for address in [ip for rx_bytes, ip in allowed if rx_bytes > self._unused.get(ip, rx_bytes)]:
            del self._unused[address]
        before, self._held = self._held, {status.public_key: ips for status, ips in readings.items()}
        return [] if before in (None, self._held) else ["peers"]

    def _check_loops(self) -> list[str]:
        """Remove the peers whose endpoint leads back into their own tunnel, so that `judge_again` adds them afresh.

        WireGuard roams to the source of any authentic packet, even one that came through a tunnel. Only removing a peer
        makes it forget the endpoint, and discards the keys of the packets that are circling."""
        owners = {peer.overlay_addr: key for key, peer in self._in_force.items()}
        carriers = {key: owners[status.endpoint] for key, status in self._readings.items() if status.endpoint in owners}
        looping = _find_cycles(carriers)
        if not looping:
            return []
        self._held = None
        self.placed = {key: endpoint for key, endpoint in self.placed.items() if key not in looping}
        self.device.apply(list(looping), [])
        return ["tunnel loop"]

    def _check_port(self) -> list[str]:
        if self.device.port == self.pinned.wireguard_port:
            return []
        self.device.listen()
        return ["port"]

    def _check_names(self) -> list[str]:
        """Repair our lines in the hosts file, and return words for the log. Before the first wanted set, do nothing,
        because most lines of an earlier run are correct."""
        if self.hosts is None or not self._has_set or self._taken_names() is None:
            return []
        self.hosts.keep(lines := self._safe_lines())
        is_lacking = self._writes_names and self.hosts.lacks(lines)
        return ["names"] if is_lacking and self.hosts.write(lines) is HostsResult.WRITTEN else []

    # --- the steps

    def _safe_lines(self) -> list[Line]:
        """Return the hosts lines. After a failed change, leave out those whose address is not closed yet, because
        packets to it could leave in clear."""
        return [line for line in self._lines if line[0] in self.link.closed]

    def _converge(self) -> list[Verdicts]:
        """Make this host match the wanted set. Return both verdicts on each of its records, in order."""
        assert self._own_address is not None  # noqa: S101 - SET_PEERS comes only after SET_ADDR
        self.link.assign(self._own_address)
        around = self.link.surroundings()  # read again, because a network may have come since the last set
        verdicts = self._judge(around)
        settled = self._wanted, verdicts, around
        if settled == self._settled and not self._resets:
            return verdicts
        self._settled = None
        judged = list(zip(self._wanted, verdicts, strict=True))
        before = set(self._lines)
        self._lines = [
            self._line(peer)
            for peer, (_, verdict) in judged
            if verdict is HostsVerdict.ACCEPTED or (verdict is HostsVerdict.UNREADABLE and self._line(peer) in before)
        ]
        if self.hosts is not None:
            # Remove names before their tunnels, or their traffic leaves in clear. If this fails, `check` tries again.
            with suppress(OSError):
                self.hosts.keep(self._lines)
        self._apply([peer for peer, (verdict, _) in judged if verdict is PeerVerdict.ACCEPTED])
        self._open_needless(around)
        if not self._around.addresses <= around.addresses:
            self.device.listen()
        self._around, self._settled = around, settled
        return verdicts

    def _apply(self, accepted: Sequence[Peer]) -> None:
        """Make `accepted` the only peers, with their routes."""
        peers = self._in_force = {peer.public_key: peer for peer in accepted}
        ips = {key: self.pinned.allowed_ips(peer) for key, peer in peers.items()}
        if self._held is None or self._resets or any(ips.get(key) != held for key, held in self._held.items()):
            self._check_device()  # with a peer, WireGuard forgets its numbers
        held = self._held or {}
        # The only way to end a session is to remove the peer and add it again.
        gone = [key for key in held if key not in peers or key in self._resets]
        current = {key: held[key] for key in held.keys() - gone}
        changed = [p for k, p in peers.items() if current.get(k) != ips[k] or self._moved(p)]
        placed = [p.public_key for p in changed if p.public_key in current and not self._moved(p)]
        for peer in changed:
            key, address = peer.public_key, peer.overlay_addr
            if (address, address.max_prefixlen) not in current.get(key, ()) and (
                address not in self.link.closed or address in self._unused
            ):
                self._unused[address] = self._readings[key].rx_bytes if key in current else 0
            # If this fails, its endpoint is unknown.
            if key not in placed and (former := self.placed.pop(key, None)) is not None:
                self._former[key] = LEARNED if peer.relay_port or former[0] == peer.endpoint else former[0]
        # The routes come first. Otherwise packets to a new relay's overlay address could leave outside of its tunnel.
        self.link.route(self._addresses())
        if gone or changed:
            self._held = None
            self.device.apply(gone, changed, placed)
            self._held = ips
        self._resets = ()
        self.placed = {key: (peer.endpoint, peer.relay_port) for key, peer in peers.items()}

    def _moved(self, peer: Peer) -> bool:
        """Return whether the device must be given the peer's endpoint, because it is new or has changed."""
        given = self.placed.get(peer.public_key, ())
        return peer.endpoint != LEARNED and given not in (None, (peer.endpoint, peer.relay_port))

    def _addresses(self) -> set[Address]:
        return {peer.overlay_addr for peer in self._in_force.values()}

    def _open_needless(self, around: Surroundings) -> None:
        """Open the closed addresses that need not stay closed, as the module's docstring describes."""
        now, in_force = self.clock(), self._addresses()
        self._idle_since = {ip: self._idle_since.get(ip, now) for ip in self.link.closed if ip not in in_force}
        needless = {ip for ip, since in self._idle_since.items() if now - since > CLOSED_FOR_S}
        needless.update([ip for ip in self._idle_since if ip in self._unused][: -self.pinned.max_peers])
        needless -= {status.endpoint for status in self._readings.values()}  # or its packets would leave in clear
        self.link.open([ip for ip in self._idle_since if ip in needless or policy.covers(around.networks, ip)])
        self._unused = {ip: rx_bytes for ip, rx_bytes in self._unused.items() if ip in self.link.closed}

    def _judge(self, around: Surroundings) -> list[Verdicts]:
        """Return both verdicts on each wanted peer. Use those on single peers again while the policy stays the same."""
        refused = self.link.refused_endpoints({peer.endpoint for peer in self._wanted} - {LEARNED})
        own = self._own_address, self.public_key
        now = Policy(self.pinned, *own, around, self.link.closed, refused, self._taken_names(), self.revoked)
        known = self._known if now == self._policy else {}
        verdicts = now.judge(self._wanted, self._in_force, known)
        self._policy, self._known = now, {peer: known[peer] for peer in self._wanted}
        return verdicts

    def _line(self, peer: Peer) -> Line:
        return peer.overlay_addr, policy.line_name(peer.name, self.pinned) or peer.name

    def _taken_names(self) -> frozenset[str] | None:
        """Return the names that no peer may have; None if the hosts file cannot be read. New names must then wait."""
        try:
            return self.hosts.taken_names() if self.hosts is not None else frozenset()
        except OSError:
            return None

    # --- the end

    def take_down(self, *, opens: bool = False) -> None:
        """Remove the hosts lines, then peers and key, then the link. Errors are not raised, but stored in `failures`.
        Closed addresses are opened only with `opens`. A later call repeats the other steps only if one has failed."""
        steps: list[Callable[[], Sequence[str] | None]] = [partial(self.device.reset, bytes(32)), self.link.delete]
        steps[:0] = [] if self.hosts is None else [self.hosts.clear]
        steps = steps if self.failures or not self._is_down else []
        steps += [self.link.open_all] if opens else []
        self._in_force, self._is_down = {}, True
        _, failed = _try_each(steps)
        self.failures = [error for error in failed if error.errno != errno.ENODEV]  # a link that is gone has no peers


def _find_cycles(successors: Mapping[bytes, bytes]) -> set[bytes]:
    """Return the keys that lead back to themselves, without those that merely lead into a cycle."""
    keys = set(successors)
    while (reached := {successors[key] for key in keys} & keys) != keys:
        keys = reached
    return keys


def _try_each(steps: Sequence[Callable[[], Sequence[str] | None]]) -> tuple[list[str], list[OSError]]:
    """Run all `steps`, even if one raises OSError. Return their results as one list, and these errors."""
    found: list[str] = []
    failed = []
    for step in steps:
        try:
            found += step() or ()
        except OSError as error:
            failed.append(error)
    return found, failed
