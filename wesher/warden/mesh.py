"""What each request changes on this host, and the check that keeps the host safe whatever the agent does.

An address is *blocked* before it gets a tunnel or becomes this node's own: from then on, its packets go through a
tunnel or nowhere (routes.py). No request unblocks it. Only time and the administrator do:

    - it has had no tunnel for BLOCKED_FOR_S, or the administrator has configured a network that covers it (`check`)
    - the administrator leaves the mesh (wesher/launcher/routing/unblocking.py)

`Mesh` keeps several tables. They overlap, because WireGuard's peers outlive a helper, a change can fail halfway, and an
address and its name outlive their peer.

    table            by          what it is for
    peers            public key  the peers that we have accepted and given to WireGuard; also indexed by address
    unconfirmed      public key  the other peers that WireGuard may have, so that we can still remove them. The agent
                                 *confirms* one by setting it again
    inherited_ips    public key  the allowed IPs that the previous helper gave a peer, so that confirming it needn't
                                 interrupt its traffic
    _endpoints       public key  the endpoint that we last gave WireGuard, which may differ from the one in `peers` if
                                 that is LEARNED, or the agent has asked us to keep the former one
    blocked          address     the blocked addresses, with the time from which BLOCKED_FOR_S counts
    names.entries    address     the name of the node that has the address, or had it (names.py)

Until `take_down`, these invariants hold between any two requests or checks, even if one has failed:

    1. Every peer that a helper has given to WireGuard, and not removed, is in `peers` or in `unconfirmed`. Only a
       failed batch of changes to wireguard-go can break this, and the helper then exits (helper_client.py).
    2. No key is in both. An address can be, because only accepted peers are dropped to make way for a new one.
    3. Every key in `inherited_ips` is in `unconfirmed`.
    4. Every key in `_endpoints` is in `peers` or in `unconfirmed`.
    5. Every overlay address in `peers` or `unconfirmed` is in `blocked`. So is the one that this helper has last given
       the link; one that was inherited isn't, if it lies outside the overlay net.

Peers and names don't match one to one: a peer may have no name yet, and a name is *held* after its peer is gone. On
disk, `record` has `blocked` as of the last successful `save`, and `confirm_by` if there were unconfirmed peers then.
"""

import errno
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Final

from privhelper.bounds import Address, Network
from wesher.warden import protocol, rules
from wesher.warden.names import Names
from wesher.warden.options import AccessRule, Alias, Pinned
from wesher.warden.owner import is_signed, revocation_statement
from wesher.warden.peer_table import PeerTable
from wesher.warden.protocol import LEARNED, Op, Peer, Topic, Violation
from wesher.warden.rules import PeerVerdict, Surroundings

if TYPE_CHECKING:  # not at run time, so that this module imports nothing that does I/O
    from wesher.warden.helper_client import AccessSets, Device
    from wesher.warden.host_networks import Host
    from wesher.warden.record import Record, RevokedKeys
    from wesher.warden.routes import Routes

BLOCKED_FOR_S: Final = 3 * 86400.0
"""How long an address stays blocked after it has lost its tunnel. By then, programs have forgotten it."""

MAX_BLOCKED: Final = 1 << 16
"""The limit on blocked addresses, which take about 500 bytes each. An honest mesh doesn't go through that many in three
days. Approved nodes are exempt, so that invented ones can't lock them out."""

CONFIRM_BY: Final = "confirm-by "
"""The prefix of the record's line that passes `Mesh.confirm_by` on to the next helper. Without it, an agent could keep
an inherited peer forever by getting one helper after another killed."""


@dataclass(frozen=True, slots=True)
class NewRules:
    """Access rules from root (reload.py). The helper reads their nftables transactions from the same file."""

    allow: tuple[AccessRule, ...]
    sets: Mapping[str, str]  # the name of the set for each of their patterns
    checksum: int  # of that file
    greeting: bytes = field(repr=False)
    aliases: tuple[Alias, ...] = ()


@dataclass(eq=False)
class Mesh:
    """This node's address, peers and names. It serves one agent after another, until one of them sends BYE.

    Methods raise OSError if a change is refused. Each makes its changes in an order that is safe to break off.
    """

    pinned: Pinned
    public_key: bytes  # this node's
    greeting: bytes = field(repr=False)  # for Topic.GREETING
    clock: Callable[[], float]  # monotonic, in seconds

    host: "Host"
    routes: "Routes"
    device: "Device"
    access: "AccessSets | None"  # None without --allow
    names: Names
    revoked: "RevokedKeys"
    record: "Record"  # of the blocked addresses, for the next boot

    blocked: dict[Address, float]  # when each last had a tunnel, counted from our start at the earliest
    unconfirmed: dict[bytes, Address | None]
    """The peers that WireGuard may have although we haven't accepted them, with their addresses, by public key. They
    were inherited from the previous helper, or their SET_PEER has failed halfway."""
    inherited_ips: dict[bytes, tuple[Network, ...]]  # of each inherited peer, until it is set again or dropped
    confirm_by: float  # when `check` stops waiting for an agent to set the inherited peers again

    address: Address | None = None  # this node's; None until an agent has sent SET_ADDR to this helper
    peers: PeerTable = field(default_factory=PeerTable)
    is_down: bool = False  # `take_down` has been called
    has_news: bool = False  # the agent should be sent Event.CHANGED; the server resets this
    failure_count: int = 0  # of requests and checks; each may have left routes behind, which repairs.py looks for
    _endpoints: dict[bytes, Address] = field(default_factory=dict)  # the last that we gave WireGuard, by public key
    _snapshot: bytes = field(default=b"", repr=False)  # what `read` is returning in chunks
    _is_link_deleted: bool = False

    def __post_init__(self) -> None:
        """Adopt the previous helper's deadline for the unconfirmed peers, if it is earlier than ours."""
        for line in self.record.saved:
            with suppress(ValueError):  # a damaged line
                if line.startswith(CONFIRM_BY):
                    self.confirm_by = min(self.confirm_by, float(line.removeprefix(CONFIRM_BY)))

    # --- the requests

    def handle(self, op: Op, arguments: tuple[object, ...]) -> bytes:
        """Carry out a decoded request, and return its result. Raises Violation if no honest agent would send it."""
        if self.is_down:
            raise Violation("request after BYE")

        handlers: dict[Op, Callable[..., bytes | None]] = {
            Op.READ: self.read,
            Op.SET_ADDR: lambda attempt: self.set_address(attempt).packed,
            Op.SET_PEER: self._set_peers,
            Op.DROP_PEER: lambda key, is_forgotten: self.drop_peer(key, is_forgotten=is_forgotten),
            Op.WRITE_HOSTS: self.write_hosts,
            Op.REVOKE: self.revoke,
            Op.BYE: self.take_down,
        }

        try:
            result = handlers[op](*arguments)
        except OSError:
            self.failure_count += 1
            raise
        return result or b""

    def read(self, topic: int, offset: int) -> bytes:
        """Return a chunk of `topic`. Offset 0 takes a snapshot, and other offsets continue in the last one."""
        if offset == 0:
            self._snapshot = self._describe(Topic(topic))
        return self._snapshot[offset : offset + protocol.CHUNK_BYTES]

    def set_address(self, attempt: int) -> Address:
        """Give this node the overlay address for `attempt` (addressing.py), and return it.

        If this moves the node from another address in the overlay net, the peers that conflict with the new address
        are dropped. Raises OSError (EADDRNOTAVAIL) if this host can't use the address.
        """
        address = rules.own_address(self.pinned, attempt)
        if not self._may_take_address(address):
            raise OSError(errno.EADDRNOTAVAIL, "this node's overlay address cannot be used on this host")

        # Our own address gets a blocking route too. That route has no effect while the link has the address,
        # because the kernel looks at local addresses first. But once the address is gone, local programs' packets for
        # it are dropped instead of being sent to the router unencrypted.
        self._block(address)

        # Remove any other node's name from the address, and save that before the link gets the address. Otherwise,
        # after a crash, the next helper could restore the name, which would then point to this node.
        self.names.vacate(address, except_for=self.pinned.node_name)
        self.save()

        former_address = self.routes.assigned
        self.routes.assign(address)
        self.address = address

        # Has the node moved here from another address in the overlay net?
        if former_address is not None and former_address != address and former_address in self.pinned.overlay_net:
            self._block(former_address)  # it stays blocked for BLOCKED_FOR_S from now
            self._drop_refused()  # the rules now refuse any peer whose overlay address or endpoint is our new address
        return address

    def set_peer(self, peer: Peer, around: Surroundings) -> PeerVerdict:
        """Give `peer` a tunnel if the rules allow it, and return the verdict. `around` has the host's networks.

        If the peer is accepted, it replaces its *rivals*, the peers that conflict with it (peer_table.py). If it is
        refused, it loses any tunnel that its key had. Raises Violation if the agent hasn't sent SET_ADDR yet, or if the
        peer may not have the subnets it claims.
        """
        if self.address is None:
            raise Violation("peer before address")

        # The agent sets a new peer twice: first to get its tunnel, and later only to get its name into the hosts file.
        if self._asks_only_for_deferred_name(peer):
            self._grant_deferred_name(peer)
            return PeerVerdict.ACCEPTED

        allowed_ips = rules.list_allowed_ips(self.pinned, peer)  # raises Violation for subnets that it may not have
        rivals = self.peers.find_rivals(peer)
        verdict = self._judge_with_room(peer, around, rivals)
        if verdict is PeerVerdict.ACCEPTED:
            self._drop_and_notify(rivals)
            self._prepare_address(peer)
            self._admit(peer, allowed_ips)
        elif self._is_on_device(peer.public_key):
            self._drop(peer.public_key)
        return verdict

    def drop_peer(self, key: bytes, *, is_forgotten: bool = False) -> None:
        """Remove the peer with `key`, even if another program has added it.

        Its name normally stays in the hosts file for a while (names.py). With `is_forgotten`, the agent asks us to
        release the name now. We do so only in a mesh without an owner, where it could impersonate the node anyway.
        """
        self._drop(key)
        if is_forgotten and not self.pinned.owners:
            addresses = [address for address, entry in self.names.entries.items() if key in entry.keys]
            self.names.release(*addresses)

    def write_hosts(self) -> None:
        """Drop the unconfirmed peers, since the agent has now set all that it wants, and write the names."""
        self._drop_and_notify(self.unconfirmed)
        self.write_names()

    def revoke(self, key: bytes, signature: bytes) -> None:
        """Refuse a node's or a token's `key` from now on, even after a restart, and drop the peers that depend on it.

        Raises OSError (EBADMSG) unless an owner has signed the revocation, and OSError if a later step fails.
        """
        if not is_signed(self.pinned.owners, self.pinned.overlay_net, revocation_statement(key), signature):
            raise OSError(errno.EBADMSG, "no owner has signed this revocation")

        try:
            if key not in self.revoked.keys:
                self.revoked.add(key, signature)
                self._drop_revoked()  # if this fails, `check` tries again
                with suppress(OSError):  # `check` retries this too
                    self.write_names()
        finally:
            # Save the key even if dropping a peer has failed. If saving fails, the next call of `revoke` tries again.
            self.revoked.save()

    def take_down(self) -> None:
        """Save the blocked addresses and the names, and remove the peers, the private key and the link. If all of that
        succeeds, remove the access rules too.

        The addresses stay blocked, and the names stay in the hosts file.
        """
        self.is_down = True
        if self._is_link_deleted:
            return

        try_all(self._update_names, self.save, self.device.clear, partial(self.routes.delete_link, self.blocked))
        self._is_link_deleted = True
        self.peers = PeerTable()

        if self.access is not None:
            with suppress(OSError):  # without tunnels, the table does no harm
                self.access.delete_table()

    # --- what happens without the agent

    def replace_rules(self, new: NewRules) -> None:
        """Put root's new access rules and aliases in force. If this raises OSError, the old ones still are.

        The new sets are filled before the one transaction that switches to them, so each packet is judged either by the
        old rules or by the new ones. An unconfirmed peer has no name, and only joins them once it is set again.
        """
        if self.is_down:
            raise OSError(errno.ENODEV, "the tunnels are gone")
        if bool(new.allow) != bool(self.pinned.allow):
            raise OSError(errno.EINVAL, "turning filtering on or off takes a restart")

        pinned = replace(self.pinned, allow=new.allow, aliases=new.aliases)
        if self.access is not None:
            self.access.prepare(new.sets, new.checksum)
            old_patterns = {rule.pattern for rule in self.pinned.allow}
            for peer in self.peers.by_key.values():
                self.access.grant(peer.overlay_addr, rules.list_access_patterns(pinned, peer) - old_patterns)
            self.access.switch(new.sets, new.checksum)

        self.pinned = pinned
        self.greeting = new.greeting
        self.names.set_aliases(new.aliases)
        with suppress(OSError):  # `check` tries again
            self.write_names()

    def check(self) -> None:
        """Drop the peers that the rules now refuse, and let names and blocked addresses expire. This runs regularly,
        and soon after any change to the host's networks."""
        try:
            try_all(self._drop_refused, self._write_names_and_unblock)
        except OSError:
            self.failure_count += 1
            raise

    def write_names(self) -> bool:
        """Release expired names, write the records and the hosts file, and return whether that file lacked a name."""
        held_addresses = self._update_names()
        self.save()

        # A name must only ever point to a blocked address, and that goes for this node's too.
        own_address = self.routes.assigned if self.routes.assigned in self.blocked else None
        return self.names.write(held=held_addresses, own_address=own_address)

    def close_hosts_file(self, *, is_blocked_at_boot: bool) -> None:
        """Finish a stop that the administrator has asked for, by writing the hosts file for the last time. Call
        `take_down` first.

        The names stay, or programs would ask the DNS and connect unencrypted. But unless a service blocks the recorded
        addresses at boot, the names will then point to open ones. A name with a suffix can't fall back on the DNS, so
        in that case it is safer removed.
        """
        hosts = self.names.hosts
        if hosts is None:
            return

        if self.pinned.hosts_suffix and not is_blocked_at_boot:
            hosts.write({}, at_exit=True)
        elif not hosts.is_replaced():
            # Only the addresses in the record are blocked again at boot.
            unrecorded = [address for address in self.names.entries if str(address) not in self.record.saved]
            self.names.release(*unrecorded)
            self.names.write(held=(), at_exit=True)

    def save(self) -> None:
        """Write the blocked addresses and the names to disk, for the next helper.

        The addresses go first. Otherwise a power cut in between could leave a name whose address isn't blocked.
        """
        lines = set(map(str, self.blocked))
        if self.unconfirmed:
            lines.add(f"{CONFIRM_BY}{self.confirm_by}")
        self.record.save(lines)
        self.names.save()

    # --- setting this node's address and its peers

    def _may_take_address(self, address: Address) -> bool:
        """Return whether this node may have `address`, given the other nodes' names and the host's networks."""
        own_name = self.pinned.node_name
        has_other_name = self.names.is_reserved(address) or not self.names.can_vacate(address, except_for=own_name)
        if has_other_name and self.pinned.address is None:  # the administrator's --address overrides any name
            return False
        return address in rules.possible_addresses(self.pinned, self.host.surroundings())

    def _set_peers(self, *peers: Peer) -> bytes:
        """Set each of `peers`, and return their verdicts, one byte each.

        wireguard-go normally gets all changes in one batch at the end. With access rules, it gets each change at once,
        because a peer must not be granted its rights before WireGuard has the peer.
        """
        around = self.host.surroundings()
        batch = self.device.batch() if self.access is None else nullcontext()
        with batch:
            return bytes(self.set_peer(peer, around) for peer in peers)

    def _asks_only_for_deferred_name(self, peer: Peer) -> bool:
        """Return whether `peer` has been accepted with its name deferred, and now asks for nothing but that name.

        The agent sends such a request for every new peer. If we passed it on, wireguard-go would send the peer a
        handshake, which can block for seconds.
        """
        accepted = self.peers.by_key.get(peer.public_key)
        asks_only_for_name = peer.keeps_endpoint and not peer.is_reset and not peer.is_name_deferred
        return asks_only_for_name and accepted is not None and accepted == replace(peer, is_name_deferred=True)

    def _grant_deferred_name(self, peer: Peer) -> None:
        """Put `peer` in place of its earlier version in `peers`, and let it claim its name. Its tunnel is untouched."""
        self._forget(peer.public_key)
        self.peers.add(peer)
        self.names.claim(peer)

    def _describe(self, topic: Topic) -> bytes:
        """Return the whole content of `topic`, as `Topic` documents it."""
        match topic:
            case Topic.GREETING:
                return self.greeting
            case Topic.PEERS:
                return b"".join(map(protocol.encode_peer, self.peers.by_key.values()))
            case Topic.COUNTERS:
                reading = self.device.read()
                return reading.peers if reading.has_key else b""
            case Topic.NAMES:
                return self.names.report
            case Topic.LANS:
                around = self.host.surroundings()
                return " ".join(map(str, around.lans + around.doubtful)).encode("ascii")

    def _judge(self, peer: Peer, around: Surroundings) -> PeerVerdict:
        """Return the first reason to refuse `peer`, or ACCEPTED. `check` also applies this to the accepted peers."""
        verdict = rules.judge_peer(
            self.pinned, peer, own_key=self.public_key, own_address=self.address, revoked=self.revoked.keys
        )
        if verdict is not PeerVerdict.ACCEPTED:
            return verdict

        address = peer.overlay_addr
        if rules.is_local_address(around, address, is_blocked=address in self.blocked):
            return PeerVerdict.LOCAL_NETWORK
        if self.names.is_reserved(address, peer):
            return PeerVerdict.ADDRESS_RESERVED

        endpoint = peer.endpoint
        peer_at_endpoint = self.peers.by_address.get(endpoint)  # None unless the endpoint is a peer's overlay address
        if not rules.may_use_endpoint(peer, peer_at_endpoint):
            return PeerVerdict.ENDPOINT_OVERLAY

        # Last comes the route to the endpoint. Three kinds of endpoint have none to check: a relay inside the mesh, one
        # that WireGuard has yet to learn, and a local socket from which the agent forwards the packets over TCP.
        if peer.relay_port or endpoint == LEARNED or rules.is_carried(peer):
            return PeerVerdict.ACCEPTED
        return self.host.judge_route(endpoint)

    def _judge_with_room(self, peer: Peer, around: Surroundings, rivals: set[bytes]) -> PeerVerdict:
        """Return ACCEPTED if the rules allow `peer` and there is room for it, or else the first reason to refuse it."""
        verdict = self._judge(peer, around)
        if verdict is not PeerVerdict.ACCEPTED:
            return verdict
        return self._judge_room(peer, rivals)

    def _judge_room(self, peer: Peer, rivals: set[bytes]) -> PeerVerdict:
        """Return ACCEPTED if there is room for `peer` once its `rivals` are gone, or else the reason why not."""
        if not self.names.can_vacate(peer.overlay_addr, except_for=peer.name):  # another name is stuck to the address
            return PeerVerdict.ADDRESS_RESERVED

        # The peer takes the place of its rivals, and of its own earlier self.
        replaced_keys = [key for key in {peer.public_key, *rivals} if key in self.peers.by_key]
        staying_count = len(self.peers.by_key) - len(replaced_keys)
        if staying_count >= self.pinned.max_peers:
            return PeerVerdict.TOO_MANY

        can_block = len(self.blocked) < MAX_BLOCKED or peer.overlay_addr in self.blocked
        if can_block or rules.is_approved(self.pinned, peer):
            return PeerVerdict.ACCEPTED
        return PeerVerdict.TOO_MANY

    def _is_on_device(self, key: bytes) -> bool:
        """Return whether WireGuard may have a peer with `key`."""
        return key in self.peers.by_key or key in self.unconfirmed

    def _block(self, address: Address) -> None:
        """Give `address` a blocking route unless it has one, and start its BLOCKED_FOR_S anew.

        The route is a fallback: it drops packets only while the address has no tunnel and isn't this node's.
        """
        if address not in self.blocked:
            self.routes.block(address)
        self.blocked[address] = self.clock()

    def _prepare_address(self, peer: Peer) -> None:
        """Block the peer's overlay address, remove any other node's name from it, and route it into the tunnel."""
        address = peer.overlay_addr
        was_blocked = address in self.blocked  # only then can it have a tunnel route already
        self._block(address)  # so that its packets are dropped if the tunnel route ever goes away

        may_have_had_name = self.names.vacate(address, except_for=peer.name)
        if may_have_had_name and was_blocked:
            self.save()  # or the next helper could restore the other node's name from the record

        if was_blocked or peer.relay_port:  # the route may exist already, or needs a smaller MTU than the link's
            self.routes.route_peer(address, is_relayed=bool(peer.relay_port))
        else:
            self.routes.add_tunnel(address)

    def _admit(self, peer: Peer, allowed_ips: list[Network]) -> None:
        """Give `peer` to WireGuard, and then give it its name and its access rights. If its key had another address
        before, that one loses its rights and its tunnel route."""
        patterns = rules.list_access_patterns(self.pinned, peer)
        if self.access is not None:  # first, or `peer` could use the rights of a node that had its address before
            self.access.withdraw(peer.overlay_addr, except_for=patterns)

        former_address = self._set_on_device(peer, allowed_ips)
        self.names.claim(peer)
        if self.access is not None:
            self.access.grant(peer.overlay_addr, patterns)

        self.remove_tunnel(former_address)  # this does nothing if the peer is new, or has kept its address

    def _set_on_device(self, peer: Peer, allowed_ips: list[Network]) -> Address | None:
        """Add or update the peer in WireGuard and in `peers`. Return its former overlay address, if it had one."""
        key = peer.public_key
        sets_endpoint = self._must_set_endpoint(peer)
        replaces_ips = self._must_replace_ips(key, allowed_ips)

        # If a call to WireGuard fails, we can't tell whether WireGuard has the peer. So for the duration of the calls,
        # the peer moves to `unconfirmed`. After a failure it stays there, so that we can still remove it later.
        former_address = self._forget(key)
        self.unconfirmed[key] = peer.overlay_addr
        if peer.is_reset:
            self.device.remove_peer(key)  # the agent wants a new session, and only this ends the current one
        self.device.set_peer(peer, allowed_ips, sets_endpoint=sets_endpoint, replaces_ips=replaces_ips)

        del self.unconfirmed[key]
        self.peers.add(peer)
        if sets_endpoint:
            self._endpoints[key] = peer.endpoint
        return former_address

    def _must_set_endpoint(self, peer: Peer) -> bool:
        """Return whether WireGuard must be given the peer's endpoint, instead of keeping or learning one."""
        if peer.endpoint == LEARNED:
            return False
        if not peer.keeps_endpoint or peer.is_reset or not self._is_on_device(peer.public_key):
            return True

        # The agent wants WireGuard to keep its current endpoint, but the rules have only judged `peer.endpoint`. If the
        # one that we last set is a different address inside the mesh, keeping it could make the tunnels form a loop.
        # For a peer of the previous helper we don't know the last endpoint, and assume that it is the same.
        last_endpoint = self._endpoints.get(peer.public_key, peer.endpoint)
        return last_endpoint != peer.endpoint and last_endpoint in self.pinned.overlay_net

    def _must_replace_ips(self, key: bytes, allowed_ips: list[Network]) -> bool:
        """Return whether the peer with `key` may have allowed IPs in WireGuard that aren't among `allowed_ips`.
        Replacing them loses packets, so otherwise we only add to them."""
        accepted = self.peers.by_key.get(key)
        former_ips = self.inherited_ips.get(key) if accepted is None else rules.list_allowed_ips(self.pinned, accepted)
        if former_ips is None:  # we don't know what WireGuard has
            return True
        surplus_ips = set(former_ips) - set(allowed_ips)
        return bool(surplus_ips)

    # --- removing peers

    def _drop(self, key: bytes) -> None:
        """Remove the peer with `key` from WireGuard and from our tables, and then its rights and its tunnel route."""
        self.device.remove_peer(key)
        self._endpoints.pop(key, None)
        address = self._forget(key)
        self.remove_tunnel(address)

    def _drop_and_notify(self, keys: Iterable[bytes]) -> None:
        """Drop peers that the agent hasn't asked us to drop, and set `has_news` so that it learns of that. If one
        can't be dropped, the others still are."""
        drops = [partial(self._drop, key) for key in keys]
        if drops:
            self.has_news = True
        try_all(*drops)

    def _drop_refused(self) -> None:
        """Drop the unconfirmed peers if their time is up, and the accepted ones that the rules now refuse. The relayed
        peers are judged last, because they are refused once their relay is gone."""
        try_all(
            self._drop_overdue,
            partial(self._judge_again, is_relayed=False),
            partial(self._judge_again, is_relayed=True),
        )

    def _drop_revoked(self) -> None:
        """Drop every peer that may depend on a newly revoked key, along with any other that the rules now refuse."""
        # We have no certificates for the `unconfirmed` peers, so any of them may depend on the key. Moving their
        # deadline to now makes `_drop_refused` drop them all.
        self.confirm_by = self.clock()
        self._drop_refused()

    def _drop_overdue(self) -> None:
        if self.clock() >= self.confirm_by:
            self._drop_and_notify(self.unconfirmed)

    def _judge_again(self, *, is_relayed: bool) -> None:
        """Judge either the relayed peers or all the others, and drop those that are refused."""
        peers = [peer for peer in self.peers.by_key.values() if bool(peer.relay_port) == is_relayed]
        around = self.host.surroundings()
        refused_keys = [peer.public_key for peer in peers if self._judge(peer, around) is not PeerVerdict.ACCEPTED]
        self._drop_and_notify(refused_keys)

    def _forget(self, key: bytes) -> Address | None:
        """Remove `key` from `peers`, `unconfirmed` and `inherited_ips`, and return its address if it had one. That
        address stays blocked, and its BLOCKED_FOR_S starts now."""
        peer = self.peers.by_key.get(key)
        if peer is None:
            address = self.unconfirmed.pop(key, None)
        else:
            self.peers.remove(peer)
            address = peer.overlay_addr
        self.inherited_ips.pop(key, None)

        if address is not None and address in self.blocked:
            self.blocked[address] = self.clock()
        return address

    def remove_tunnel(self, address: Address | None) -> None:
        """Remove the access rights and the tunnel route of `address`, unless it is None or an accepted peer's.

        The route goes last. If either step fails, repairs.py then finds the leftover route, and calls this again.
        """
        if address is None or address in self.peers.by_address:
            return
        if self.access is not None:
            self.access.withdraw(address)
        self.routes.remove_tunnel(address)

    # --- releasing names and unblocking addresses

    def _update_names(self) -> Collection[Address]:
        """Release the names that may no longer stay, and let each nameless peer claim its name. This writes no file.

        Return the addresses without a peer to which it is still safe for a name to point.
        """
        around = self.host.surroundings()
        named_addresses = set(self.names.entries)
        peerless_addresses = named_addresses.difference(self.peers.by_address, self.unconfirmed.values())

        # A name may outlive its peer, but only while its address is safe to point to.
        idle_s_by_safe_address = {}  # the seconds since each last had a tunnel
        for address in peerless_addresses:
            if self._may_hold_name(address, around):
                last_tunnel_at = self.blocked[address]
                idle_s_by_safe_address[address] = self.clock() - last_tunnel_at
            else:
                self.names.release(address)

        # Release the revoked names too, and those that exceed the limits on idle time and number.
        self.names.expire(idle_s_by_safe_address, self.revoked.keys)

        self._name_nameless_peers()
        return idle_s_by_safe_address.keys()

    def _name_nameless_peers(self) -> None:
        """Let each accepted peer whose address has no name claim its name, if that is free."""
        nameless_addresses = set(self.peers.by_address).difference(self.names.entries)
        for address in nameless_addresses:
            self.names.claim_if_free(self.peers.by_address[address])

    def _may_hold_name(self, address: Address, around: Surroundings) -> bool:
        """Return whether a name may keep pointing to `address`, which has no tunnel. The address must be blocked and
        stay so, and no other instance of wesher may be using it."""
        return (
            address in self.blocked
            and address not in around.used_by_other_instances
            and not self._is_block_needless(address, around)
        )

    def _write_names_and_unblock(self) -> None:
        """Write the current names to the hosts file, and then unblock the addresses that no longer need a block."""
        # WireGuard may still have peers that we haven't accepted, such as the previous helper's. Nothing is unblocked
        # until the agent has set them again, or they have been dropped.
        if self.unconfirmed:
            self._check_while_unconfirmed()
            return

        around = self.host.surroundings()
        needless_blocks = self._list_needless_blocks(around)

        former_report = self.names.report  # tells the agent which names got no line or have no peer
        try:
            self.write_names()  # this also removes the names that point to `needless_blocks`
        except OSError:  # the agent sees this error at its next WRITE_HOSTS
            # Stale names may still point to `needless_blocks`. So unblock only the addresses in networks that the
            # administrator has configured. A block there cuts off part of a network, which is worse than a stale name.
            to_unblock = [address for address in needless_blocks if rules.covers(around.networks, address)]
        else:
            to_unblock = needless_blocks

        if self.names.report != former_report:
            self.has_news = True
        for address in to_unblock:
            self._unblock(address)

    def _unblock(self, address: Address) -> None:
        """Remove the blocking route of `address`, and anything that is left of its tunnel."""
        # The tunnel route is normally gone. If it isn't, this is the last chance to remove it, because repairs.py looks
        # only at blocked addresses.
        self.remove_tunnel(address)
        self.routes.unblock(address)
        del self.blocked[address]

    def _check_while_unconfirmed(self) -> None:
        """Save the deadline of the unconfirmed peers, and keep the previous helper's names in the hosts file. In a mesh
        with an owner, drop the unconfirmed peers at once if their deadline can't be saved."""
        self.save()

        # Until an agent sends SET_ADDR, all names come from the record, and the hosts file may have lost them.
        if self.address is None and self.names.entries:
            with suppress(OSError):
                self.write_names()

        # A hostile agent could fill the disk and then get us killed. The next helper would find no deadline, and would
        # give these peers a new one.
        if self.pinned.owners and not self._is_deadline_saved():
            self._drop_and_notify(self.unconfirmed)

    def _is_deadline_saved(self) -> bool:
        return any(line.startswith(CONFIRM_BY) for line in self.record.saved)

    def _list_needless_blocks(self, around: Surroundings) -> list[Address]:
        """Return the blocked addresses that nothing uses any more, and that may be unblocked."""
        # An endpoint that is a blocked address belongs to a relay. WireGuard may keep sending to it after the relay is
        # gone, and those packets must not leave the host. So it stays blocked, unless a configured network covers it.
        blocked_endpoints = self.blocked.keys() & self._endpoints.values()
        relay_addresses = [address for address in blocked_endpoints if not rules.covers(around.networks, address)]

        addresses_in_use = {self.routes.assigned, *self.peers.by_address, *relay_addresses}
        unused_addresses = self.blocked.keys() - addresses_in_use
        return [address for address in unused_addresses if self._is_block_needless(address, around)]

    def _is_block_needless(self, address: Address, around: Surroundings) -> bool:
        """Return whether the unused `address` has been blocked long enough, or a configured network now covers it."""
        return self.clock() - self.blocked[address] > BLOCKED_FOR_S or rules.covers(around.networks, address)


def try_all(*steps: Callable[[], object]) -> None:
    """Run every step, and only then raise the first OSError."""
    errors = []
    for step in steps:
        try:
            step()
        except OSError as error:
            errors.append(error)
    if errors:
        raise errors[0]
