"""Decide which of the peers that the agent asks for are acceptable under the pinned options. No I/O happens here.

Each peer gets two verdicts: the *peer verdict* decides on its tunnel and route, the *hosts verdict* only on its line in
the hosts file. A refusal is not a `Violation`, because a hostile node can provoke one through an honest agent.

The agent has no say in a peer's allowed IPs, which are its overlay address and those subnets of --accept-routes for
which it is the gateway. The endpoint's port is the pinned one, except at the overlay address of a relay, and at the
public address of a NAT (`is_nat_endpoint`).
"""

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from typing import Any, Final, NamedTuple, TypeAlias

from privhelper.addressing import MAX_ATTEMPT, Address, Network, derive, is_derived, is_edge
from privhelper.certificates import get_prefix_length, is_certified, list_revocable_keys
from privhelper.protocol import LEARNED, Peer


class PeerVerdict(IntEnum):
    """Whether a wanted peer gets its tunnel and route, or why not. The numbers are part of the helper protocol."""

    ACCEPTED = 0
    OUTSIDE_NET = 1  # its overlay address is outside the overlay net
    OWN_ADDRESS = 2  # its overlay address is this node's
    NOT_DERIVED = 3  # its overlay address isn't derived from its name
    LOCAL_NETWORK = 4  # its overlay address is in use on this host, or in one of the host's networks
    ENDPOINT_CLASS = 5  # its endpoint isn't a unicast address of another host, or can't be a NAT's
    ENDPOINT_LOCAL = 6  # its endpoint is an address of this host
    ENDPOINT_OVERLAY = 7  # its endpoint is a node's overlay address, or its relay can't be one
    OWN_KEY = 8  # its public key is this node's
    WEAK_KEY = 9  # its public key has a low order, or isn't in canonical form
    TOO_MANY = 10  # it would exceed --max-peers or MAX_BLOCKED
    ENDPOINT_TUNNELLED = 11  # the route to its endpoint goes through the mesh's own interface
    NOT_SIGNED = 12  # no owner has approved it
    REVOKED = 13  # an owner has revoked its key, or the token that admitted it


class HostsVerdict(IntEnum):
    """Whether a wanted peer gets its line in the hosts file, or why not. The numbers are part of the protocol too."""

    ACCEPTED = 0
    NO_PEER = 1  # it has no tunnel
    NOT_A_HOST_NAME = 2  # its name is not a valid host name
    ADDRESS_LITERAL = 3  # its name could be read as an IP address
    RESERVED = 4  # its name has a special meaning, like `localhost`
    OWN_NAME = 5  # its name is this node's
    TAKEN = 6  # its name is in one of the operator's lines, or is this host's
    DISABLED = 7  # the hosts file isn't managed
    UNREADABLE = 8  # the hosts file can't be read, so the name may be taken
    OTHER_DOMAIN = 9  # its name is in another domain
    DOUBLE = 10  # with the suffix appended, its name is another peer's


Verdicts: TypeAlias = tuple[PeerVerdict, HostsVerdict]
AllowedIps: TypeAlias = frozenset[tuple[Address, int]]  # networks, each as its first address and prefix length

MAX_BLOCKED: Final = 1 << 16
"""The limit on blocked addresses (routes.py), which take about 500 bytes each. Once it is reached, only peers whose
address is already blocked are accepted. An honest mesh doesn't go through that many addresses in three days."""

LAN_PART: Final = 8
"""Networks that came from DHCP or a router keep new peers out only as long as they fill at most 1/8 of the overlay net.
Cloud networks in 10.0.0.0/8 have a prefix length of 16 or more, so each of them fills 1/256 or less."""

NOT_HOSTS: Final[dict[int, tuple[Network, ...]]] = {
    4: (
        IPv4Network("0.0.0.0/8"),  # "this network"
        IPv4Network("127.0.0.0/8"),  # loopback
        IPv4Network("224.0.0.0/3"),  # multicast and reserved
    ),
    6: (
        IPv6Network("::/96"),  # unspecified, loopback and IPv4-compatible
        IPv6Network("::ffff:0:0/96"),  # IPv4-mapped
        IPv6Network("fe80::/10"),  # link-local
        IPv6Network("ff00::/8"),  # multicast
    ),
}
"""The ranges that can't contain an endpoint, by IP version. 169.254.0.0/16 is not among them, because two hosts joined
by a cable use it.
"""

MIN_NAT_PORT: Final = 1024
_GLOBAL_UNICAST: Final = IPv6Network("2000::/3")
_6TO4: Final = IPv6Network("2002::/16")  # embeds any IPv4 address; only recent Pythons know that it isn't global

_PRIME: Final = 2**255 - 19
_LOW_ORDER: Final = (
    0,
    1,
    _PRIME - 1,
    _PRIME,
    _PRIME + 1,
    0x00B8495F16056286FDB1329CEB8D09DA6AC49FF1FAE35616AEB8413B7C7AEBE0,
    0x57119FD0DD4E22D8868E1C58C45C44045BEF839C55B1D0B1248C50A3BC959C5F,
)
"""Public keys whose shared secret is the same for every private key (RFC 7748 section 6.1; the seven encodings below
2**255 that Curve25519's small subgroup has). Anybody could read the traffic to a peer with such a key."""

_LABEL: Final = re.compile(r"(?!-)[a-z0-9_-]{1,63}(?<!-)")
"""A label as glibc accepts it in the hosts file. RFC 952 doesn't allow the underscore, but many hosts have one."""
_MAX_HOST_NAME: Final = 253

_RESERVED: Final = re.compile(
    r"localhost[46]?|localdomain|broadcasthost|wpad|isatap|loopback|(ip[46]-|_).*"
    r"|.*\.(localhost|localdomain[46]?|onion|invalid|(?<!\.home\.)arpa)"
)
"""Names that no peer gets a line for. systemd resolves `_gateway`, `_outbound` and the like itself, but the hosts file
would take priority. `home.arpa` is allowed, because it is the domain for home networks (RFC 8375)."""


class AcceptedSubnet(NamedTuple):
    """A subnet of --accept-routes. Only nodes whose names match `gateways` may route to it (see `matches_name`)."""

    network: Network
    gateways: Sequence[str] = ()


class AccessRule(NamedTuple):
    """A rule of --allow. Nodes whose names match `pattern` (see `matches_name`) may connect to `ports`, which are
    ranges of TCP and UDP ports, each as its first and last. Without any, they may send everything."""

    pattern: str
    ports: tuple[tuple[int, int], ...] = ()

    def covers(self, port: int) -> bool:
        return not self.ports or any(first <= port <= last for first, last in self.ports)


@dataclass(frozen=True, slots=True)
class Pinned:
    """The options that the administrator fixed before the agent started. No message can change any of them."""

    node_name: str
    overlay_net: Network
    interface: str
    wireguard_port: int
    mtu: int
    max_peers: int
    keepalive: int  # seconds between keepalive packets to an idle peer; 0 for none
    etc_hosts: bool
    hosts_file: str = ""
    hosts_suffix: str = ""
    static_addresses: bool = False  # nodes may have addresses that aren't derived from their names
    address: Address | None = None
    """This node's overlay address if `--address` is set. It requires `static_addresses`, and is never the net's first
    or last address."""
    owners: tuple[bytes, ...] = ()  # their public Ed25519 keys; without an owner, no peer needs a certificate
    unsigned: tuple[str, ...] = ()  # the names of peers that need no certificate; an empty name stands for all peers
    accept_routes: tuple[AcceptedSubnet, ...] = ()  # the subnets that this host reaches through gateways
    allow: tuple[AccessRule, ...] = ()  # without any, nothing that comes from a tunnel is filtered

    @property
    def accepted_subnets(self) -> list[Network]:
        """The subnets of --accept-routes, without the names of their gateways."""
        return [subnet.network for subnet in self.accept_routes]

    def allowed_ips(self, peer: Peer) -> AllowedIps:
        """Return the addresses that WireGuard may send to `peer`, and accept from it."""
        allowed: set[tuple[Address, int]] = {(peer.overlay_addr, peer.overlay_addr.max_prefixlen)}
        for bit, (subnet, _) in enumerate(self.accept_routes):
            if peer.subnets & (1 << bit):
                allowed.add((subnet.network_address, subnet.prefixlen))
        return frozenset(allowed)


def parse_pinned(values: dict[str, Any]) -> dict[str, Any]:
    """Given `Pinned` as parsed JSON, return its fields with their real types. Other keys are passed through."""
    return values | {
        "overlay_net": ip_network(values["overlay_net"]),
        "address": None if values["address"] is None else ip_address(values["address"]),
        "owners": tuple(map(bytes.fromhex, values["owners"])),
        "unsigned": tuple(values["unsigned"]),
        "accept_routes": tuple(
            AcceptedSubnet(ip_network(subnet), tuple(gateways)) for subnet, gateways in values["accept_routes"]
        ),
        "allow": tuple(AccessRule(pattern, tuple(map(tuple, ports))) for pattern, ports in values["allow"]),
    }


@dataclass(frozen=True, slots=True)
class Surroundings:
    """The networks and addresses of this host that concern the overlay. No network is wider than the overlay net."""

    networks: tuple[Network, ...] = ()  # configured by the administrator: routes, their gateways, and addresses
    taken: frozenset[Address] = frozenset()  # routed or used by other instances of wesher
    needed: frozenset[Address] = frozenset()  # not configured, but in use: own addresses, gateways and resolvers
    lans: tuple[Network, ...] = ()  # learned from DHCP or a router, not configured by the administrator
    doubtful: tuple[Network, ...] = ()  # the same, but too wide to be trusted (see `select_plausible_lans`)
    addresses: frozenset[Address] = frozenset()  # this host's own, in any network, except its overlay address

    def uses(self, address: Address) -> bool:
        """Return whether this host uses `address`, so that no peer may have it as its overlay address."""
        if address in self.taken or address in self.needed or address in self.addresses:
            return True
        return covers(self.networks, address)


@dataclass(frozen=True, slots=True)
class Policy:
    """Everything that a verdict depends on, apart from the wanted set itself."""

    pinned: Pinned
    own_address: Address | None
    own_key: bytes
    surroundings: Surroundings = Surroundings()
    blocked: Collection[Address] = field(default=frozenset(), compare=False)
    """The blocked addresses (routes.py). Peers may keep using them even if a LAN appears that covers them."""
    refused_endpoints: Mapping[Address, PeerVerdict] = field(default_factory=dict)
    """Endpoints that no peer may have, each with the resulting verdict (`Link.refused_endpoints`)."""
    taken_names: Collection[str] | None = frozenset()
    """The names in the operator's lines of the hosts file, in lower case, or None if the file couldn't be read."""
    revoked: Collection[bytes] = frozenset()  # the public keys that an owner has revoked

    def judge(
        self, wanted: Sequence[Peer], active: Collection[bytes], cache: dict[Peer, Verdicts] | None = None
    ) -> list[Verdicts]:
        """Return both verdicts for each wanted peer, in order.

        The monitor has checked that the keys, addresses and names in `wanted` are unique. `active` holds the public
        keys of the peers that have a tunnel now. This policy's verdicts on individual peers are kept in `cache`,
        because usually just one of a thousand peers has changed.
        """
        if cache is None:
            cache = {}
        tunnels: dict[Peer, PeerVerdict] = {}
        names: dict[Peer, HostsVerdict] = {}
        for peer in wanted:
            if peer not in cache:
                cache[peer] = self.peer_verdict(peer), self.hosts_verdict(peer, PeerVerdict.ACCEPTED)
            tunnels[peer], names[peer] = cache[peer]

        # Each rule sees only the peers that have passed the earlier ones. The limits come before the endpoints, so that
        # a fake node beyond the limit can't disqualify another node's endpoint.
        for peer in self._find_new_on_lans(_select_accepted(tunnels)):
            tunnels[peer] = PeerVerdict.LOCAL_NETWORK
        for peer in self._find_excess(_select_accepted(tunnels), active):
            tunnels[peer] = PeerVerdict.TOO_MANY
        for peer in _find_bad_overlay_endpoints(_select_accepted(tunnels)):
            tunnels[peer] = PeerVerdict.ENDPOINT_OVERLAY

        for peer, verdict in tunnels.items():
            if verdict is not PeerVerdict.ACCEPTED:
                names[peer] = self.hosts_verdict(peer, verdict)
        for peer in self._find_double_names(names):
            names[peer] = HostsVerdict.DOUBLE
        return [(tunnels[peer], names[peer]) for peer in wanted]

    def peer_verdict(self, peer: Peer) -> PeerVerdict:
        """Return the first reason to refuse `peer` that doesn't depend on other peers, or ACCEPTED."""
        pinned = self.pinned
        admission = admission_verdict(pinned, self.revoked, peer)
        if admission is not PeerVerdict.ACCEPTED:
            return admission
        address = peer.overlay_addr
        endpoint = peer.endpoint
        fits_name = pinned.static_addresses or is_derived(pinned.overlay_net, peer.name.encode("ascii"), address)
        route_verdict = self.refused_endpoints.get(endpoint)
        refusals = (
            (PeerVerdict.ENDPOINT_CLASS, endpoint != LEARNED and not is_foreign_unicast(endpoint)),
            (PeerVerdict.ENDPOINT_CLASS, peer.nat_port and not is_nat_endpoint(pinned, endpoint, peer.nat_port)),
            (PeerVerdict.OUTSIDE_NET, address not in pinned.overlay_net),
            (PeerVerdict.OWN_ADDRESS, address == self.own_address),
            (PeerVerdict.NOT_DERIVED, not fits_name),
            (PeerVerdict.LOCAL_NETWORK, self.surroundings.uses(address)),
            (PeerVerdict.ENDPOINT_OVERLAY, endpoint == self.own_address),
            (PeerVerdict.ENDPOINT_LOCAL, route_verdict is PeerVerdict.ENDPOINT_LOCAL),
            (PeerVerdict.ENDPOINT_TUNNELLED, route_verdict is PeerVerdict.ENDPOINT_TUNNELLED),
            (PeerVerdict.OWN_KEY, peer.public_key == self.own_key),
            (PeerVerdict.WEAK_KEY, _has_top_bit(peer.public_key) or is_low_order(peer.public_key)),
        )
        for verdict, applies in refusals:
            if applies:
                return verdict
        return PeerVerdict.ACCEPTED

    def hosts_verdict(self, peer: Peer, verdict: PeerVerdict) -> HostsVerdict:
        """Return the verdict on one peer's hosts line, given its peer verdict."""
        if not self.pinned.etc_hosts:
            return HostsVerdict.DISABLED
        if verdict is not PeerVerdict.ACCEPTED:
            return HostsVerdict.NO_PEER
        if self.taken_names is None:
            return HostsVerdict.UNREADABLE
        node_name = self.pinned.node_name
        name = hosts_name(peer.name, self.pinned)
        own_name = hosts_name(node_name, self.pinned) or node_name  # as the other nodes write it
        if name is not None and name.lower() == own_name.lower():
            return HostsVerdict.OWN_NAME
        found = name_verdict(name or peer.name, node_name, self.taken_names)
        if found is HostsVerdict.ACCEPTED and name is None:
            return HostsVerdict.OTHER_DOMAIN
        return found

    def _find_new_on_lans(self, peers: Sequence[Peer]) -> list[Peer]:
        """Return the peers whose address lies in a network from DHCP or a router, unless it is blocked already."""
        new = [peer for peer in peers if peer.overlay_addr not in self.blocked]
        return [peer for peer in new if covers(self.surroundings.lans, peer.overlay_addr)]

    def _find_excess(self, peers: Sequence[Peer], active: Collection[bytes]) -> list[Peer]:
        """Return the peers beyond --max-peers or MAX_BLOCKED. Active peers count first, then the agent's order."""
        ranked = [peer for peer in peers if peer.public_key in active]
        ranked += [peer for peer in peers if peer.public_key not in active]
        to_block = [peer for peer in ranked if peer.overlay_addr not in self.blocked]
        room_to_block = max(0, MAX_BLOCKED - len(self.blocked))
        return ranked[self.pinned.max_peers :] + to_block[room_to_block:]

    def _find_double_names(self, verdicts: Mapping[Peer, HostsVerdict]) -> list[Peer]:
        """Return each peer `a` that the suffix would turn into `a.suffix`, if that is another peer's full name."""
        suffix = self.pinned.hosts_suffix
        if not suffix:
            return []
        named = [peer for peer, verdict in verdicts.items() if verdict is HostsVerdict.ACCEPTED]
        full_names = {peer.name.lower() for peer in named}
        return [peer for peer in named if "." not in peer.name and f"{peer.name}.{suffix}".lower() in full_names]


def _select_accepted(verdicts: Mapping[Peer, PeerVerdict]) -> list[Peer]:
    return [peer for peer, verdict in verdicts.items() if verdict is PeerVerdict.ACCEPTED]


def _find_bad_overlay_endpoints(peers: Sequence[Peer]) -> list[Peer]:
    """Return the peers whose endpoint could make a loop of tunnels.

    A relayed peer's endpoint must be the overlay address of one of `peers` that has its own endpoint outside the
    overlay, so a relay is never behind another relay. No other endpoint may be the overlay address of one of `peers`.
    """
    peer_at = {peer.overlay_addr: peer for peer in peers}

    def can_relay(peer: Peer | None) -> bool:
        return peer is not None and not peer.relay_port and peer.endpoint != LEARNED and peer.endpoint not in peer_at

    without_relay = [peer for peer in peers if peer.relay_port and not can_relay(peer_at.get(peer.endpoint))]
    into_overlay = [peer for peer in peers if not peer.relay_port and peer.endpoint in peer_at]
    return without_relay + into_overlay


# --- who is admitted -------------------------------------------------------------------------------------------------


def admission_verdict(pinned: Pinned, revoked: Collection[bytes], peer: Peer) -> PeerVerdict:
    """Return whether the mesh's owners admit `peer`: ACCEPTED, REVOKED or NOT_SIGNED. `revoked` holds the keys of the
    nodes and tokens that an owner has revoked."""
    if any(key in revoked for key in list_revocable_keys(peer.public_key, peer.certificate)):
        return PeerVerdict.REVOKED
    if not needs_certificate(pinned, peer.name) or is_certified(pinned.owners, pinned.overlay_net, peer):
        return PeerVerdict.ACCEPTED
    return PeerVerdict.NOT_SIGNED


def needs_certificate(pinned: Pinned, name: str) -> bool:
    """Return whether a node with this name is admitted only after an owner has approved it."""
    return bool(pinned.owners) and "" not in pinned.unsigned and name not in pinned.unsigned


def matches_name(patterns: Collection[str], name: str, prefix_length: int = 0) -> bool:
    """Return whether `name` matches one of `patterns`, or there are none. Case is ignored, and `*` matches any text.

    A token-admitted node chooses all but the first `prefix_length` characters of its name. The chosen part counts only
    for patterns that start with the token's prefix; otherwise a token for `web-*` could obtain whatever `*-admin`
    allows.
    """
    if not patterns:
        return True
    prefix = name[:prefix_length].lower()
    for pattern in patterns:
        expression = ".*".join(re.escape(literal) for literal in pattern.split("*"))
        vouched = name if pattern.lower().startswith(prefix) else prefix + "\0"  # only a * matches the NUL
        if re.fullmatch(expression, vouched, re.IGNORECASE):
            return True
    return False


def select_access_rules(rules: Iterable[AccessRule], peer: Peer) -> list[AccessRule]:
    """Return the rules that match `peer`, which must have been admitted."""
    prefix_length = get_prefix_length(peer)
    return [rule for rule in rules if matches_name([rule.pattern], peer.name, prefix_length)]


def is_low_order(public_key: bytes) -> bool:
    """Return whether everybody knows the shared secret for `public_key`. Like X25519, this ignores the top bit."""
    return int.from_bytes(public_key, "little") % 2**255 in _LOW_ORDER


def _has_top_bit(public_key: bytes) -> bool:
    """No real key has this bit. X25519 ignores it, so allowing it would give every key a second form."""
    return bool(public_key[31] & 0x80)


# --- addresses -------------------------------------------------------------------------------------------------------


def own_address(pinned: Pinned, attempt: int) -> Address:
    """Return this node's overlay address: the pinned one if there is one, or else the one derived for `attempt`."""
    if pinned.address is not None:
        return pinned.address
    return derive(pinned.overlay_net, pinned.node_name.encode("ascii"), attempt)


def possible_addresses(pinned: Pinned, around: Surroundings) -> Collection[Address]:
    """Return the overlay addresses that this node may take. Those in `around.lans` are only a last resort."""
    candidates = {own_address(pinned, attempt) for attempt in range(MAX_ATTEMPT + 1)} - around.needed
    free = {ip for ip in candidates if not is_edge(pinned.overlay_net, ip) and not covers(around.networks, ip)}
    outside_lans = {ip for ip in free if not covers(around.lans, ip)}
    return outside_lans or free


def select_plausible_lans(networks: Iterable[Network], overlay_net: Network) -> list[Network]:
    """Of the `networks` that came from DHCP or a router, return those that new peers must stay out of.

    A new peer must not take the address of a neighbour on the LAN. But a stranger on the LAN can advertise any network,
    and no peer could join if we believed them all. So we believe the narrowest, up to 1/LAN_PART of `overlay_net`.
    """
    room = overlay_net.num_addresses // LAN_PART
    plausible = []
    for network in sorted(networks, key=lambda network: (-network.prefixlen, network.network_address)):
        room -= network.num_addresses
        if room < 0:
            break
        plausible.append(network)
    return plausible


def covers(networks: Iterable[Network], address: Address) -> bool:
    """Return whether `address` lies in one of `networks`."""
    return any(address in network for network in networks)


def covering(networks: Collection[Network], addresses: Collection[Address]) -> list[Network]:
    """Return the `networks` that contain one of `addresses`. All must have the same IP version.

    There may be thousands of each, so this looks up every address once per prefix length, not once per network.
    """
    occupied: set[Network] = set()
    for length in {network.prefixlen for network in networks}:
        occupied.update(ip_network((address, length), strict=False) for address in addresses)
    return [network for network in networks if network in occupied]


def is_foreign_unicast(address: Address) -> bool:
    """Return whether `address` could be another host's unicast address."""
    return not covers(NOT_HOSTS[address.version], address)


def is_nat_endpoint(pinned: Pinned, address: Address, port: int) -> bool:
    """Return whether a peer's NAT may be at this endpoint: an unprivileged port on the Internet.

    The agent chooses both, so this keeps it from aiming WireGuard's socket at services that trust this host, which are
    in private networks, in the mesh, or at a cloud's metadata address.
    """
    if address.version == 6 and (address not in _GLOBAL_UNICAST or address in _6TO4):
        return False
    is_public = is_foreign_unicast(address) and address.is_global
    return is_public and address not in pinned.overlay_net and port >= MIN_NAT_PORT


# --- names -----------------------------------------------------------------------------------------------------------


def hosts_name(name: str, pinned: Pinned) -> str | None:
    """Return the name that the node `name` has in the hosts file. With a suffix, `a` becomes `a.suffix`.

    A name in another domain gives None, because such a node could impersonate a server that this host uses.
    """
    suffix = pinned.hosts_suffix
    if "." not in name:
        return f"{name}.{suffix}" if suffix else name
    if suffix:
        return name if name.lower().endswith(f".{suffix.lower()}") else None
    return name if _domain(name) == _domain(pinned.node_name) else None


def _domain(name: str) -> str:
    _, _, domain = name.partition(".")
    return domain.lower()


def name_verdict(name: str, node_name: str, taken_names: Collection[str]) -> HostsVerdict:
    """Return the verdict on a hosts line for `name`. `taken_names` are those of the operator's lines, in lower case."""
    folded = name.lower()
    labels = folded.split(".")
    if not name.isascii() or len(folded) > _MAX_HOST_NAME or not all(_LABEL.fullmatch(label) for label in labels):
        return HostsVerdict.NOT_A_HOST_NAME
    if _looks_like_an_address(labels):
        return HostsVerdict.ADDRESS_LITERAL
    if _RESERVED.fullmatch(folded):
        return HostsVerdict.RESERVED
    own = node_name.lower()
    if folded in (own, own.split(".")[0]):
        return HostsVerdict.OWN_NAME
    if folded in taken_names:
        return HostsVerdict.TAKEN
    return HostsVerdict.ACCEPTED


def _looks_like_an_address(labels: Sequence[str]) -> bool:
    """Return whether inet_aton could parse the name: 1 to 4 decimal, octal or hex parts, such as `0x7f.1` or `10`."""
    return len(labels) <= 4 and all(re.fullmatch(r"[0-9]+|0x[0-9a-f]*", label) for label in labels)
