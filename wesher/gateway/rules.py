"""The rules for packets that this node forwards, as the text of one table for nft(8). tables.py loads it.

    chain      what it does
    arriving   Drops what other nodes and guests send, unless it is for this host, for one of its subnets, or for
               something the guest may reach. Within the overlay net, a guest only reaches nodes, and whatever root has
               named. Also drops packets that have a node's or guest's source address but didn't come from its tunnel,
               and marks the guests' traffic, which the kernel refuses otherwise (gateway/interlock.py).
               Before all that, it drops whatever an expired guest sends.
    access_N   Applies the access rules of a mesh to the guests, by their names. `arriving` sends it all their packets
               but DNS queries and those for the exit or for a tunnel, whose far end has rules of its own.
    public     Limits what guests reach through the exit at the other nodes' public addresses.
    queries    Limits the rate of each guest's DNS queries.
    naming     Redirects the guests' DNS queries to their name server.
    returning  Completes the translation of this node's public address that `arriving` has begun, see `_list_web_rules`.
    crossing   Drops what other hosts send, unless this host forwarded their packets before wesher or --forward-from
               lets them into the mesh. Drops whatever would leave for a subnet through the wrong interface. Also
               clamps the MSS.
    bouncing   Drops what `crossing` couldn't tell from a bridge's own traffic; see `_list_bouncing_rules`.
    keeping    Exempts the mesh file's guests from all masquerading into a tunnel, including that of other programs.
    leaving    Masquerades, so that replies come back through this node.
    vouching   Has the last word on those guests, whom other nodes admit by their addresses; see `_list_vouching_rules`.
    answering  Sends the answers to the guests through `access_N_answers` and `public_answers`, the mirror images.

`arriving` runs before the DNAT that publishes container ports, and so needs no exception for them. It assumes nothing
about what a node or guest sends, because their users can modify their software.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from hashlib import sha256
from ipaddress import IPv4Network, IPv6Network, collapse_addresses
from itertools import pairwise
from typing import Final, NamedTuple

from privhelper.bounds import Address, Network
from wesher.common.config.guests import GUESTS_INTERFACE
from wesher.common.config.patterns import NameIndex
from wesher.common.config.ports import ALL_TRAFFIC, PROTOCOLS, Ports
from wesher.common.policy.exit_filter import ExitFilter
from wesher.common.policy.grants import Grant
from wesher.common.policy.policy import Policy
from wesher.gateway.guests import Guest
from wesher.warden.options import AccessRule

TABLE: Final = "wesher"

_GENERATION: Final = "<the generation>"
"""Stands for the suffix of every chain's and set's name until `Table.format` replaces it. Because of the space, no
interface can have this in its name."""

FILTERED_MARK: Final = 0x1000
"""The bit of a packet's mark that says it has passed `arriving`. Kubernetes, Podman and Tailscale use higher ones."""

NAMES_PORT: Final = 653
"""The port of the guests' name server. Port 53 may belong to dnsmasq, BIND or a container on every address of the host.
This one is privileged too, so no user can take the server's place, and it is below those that NFS clients pick."""

NOT_PUBLIC: Final = tuple(
    IPv4Network(network)
    for network in (
        *("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16"),  # private
        "100.64.0.0/10",  # carrier-grade NAT, Tailscale, and Alibaba Cloud's metadata service
        "169.254.0.0/16",  # link-local, with most clouds' metadata services
        "168.63.129.16/32",  # Azure's WireServer, which hands out the machine's configuration
        "192.0.0.0/24",  # protocol assignments, with the metadata service of Oracle's older cloud
        *("192.0.2.0/24", "198.51.100.0/24", "203.0.113.0/24", "198.18.0.0/15"),  # documentation and benchmarks
        *("0.0.0.0/8", "127.0.0.0/8", "224.0.0.0/3"),  # this host, multicast, and reserved
    )
)
"""The networks that a guest never reaches through the exit, its access to the Internet (RFC 6890)."""

WEB_PORTS: Final = (80, 443)
"""The ports that a guest with an exit reaches at this node's own public address. A cloud's firewall may be all that
protects the other ports."""

_REQUEST_FIELDS: Final = ("saddr", "daddr", "dport", "echo-request")
_ANSWER_FIELDS: Final = ("daddr", "saddr", "sport", "echo-reply")
"""nft's words for the guest's address, the server's address and port, and a ping, in each direction."""

_QUERY_LIMIT: Final = "limit rate over 100/second burst 150 packets"
"""For each guest. All share the name server's socket, which has room for a few hundred queries."""

_IS_WIREGUARD: Final = "@th,64,32 { 0x1000000, 0x2000000, 0x3000000, 0x4000000 }"
"""Matches a UDP payload that begins like a WireGuard message, with a type from 1 to 4 and three zero bytes. The port
doesn't tell, because it may be that of DNS or HTTP/3. Nor does the address, because a router may send the packet back
to this node."""

_MASQUERADE: Final = (
    ("tcp sport 665-1023 tcp dport { 111, 635, 892, 2049, 20048 } ", ""),
    ("meta l4proto tcp ", " to :61000-65535"),
    ("meta l4proto udp ", " to :61000-65535"),
    ("", ""),
)
"""The match and the port range of each masquerade rule, in order. If a packet kept the port of a service here, others'
packets for the service would go to the sender of this packet (CVE-2021-3773). This node's own connections have ports
below 61000. NFS servers insist on a privileged source port, so that is kept towards portmapper, nfsd and the usual
ports of mountd. No client connects from those, so there is no connection to take over.

TCP and UDP have a rule each, because Linux 7 rejects what nft 1.0.6 generates for `meta l4proto . th sport`."""

_DSTNAT: Final = -100
_SRCNAT: Final = 100
"""The priorities at which NAT usually happens."""

_IS_SYN: Final = "tcp flags & (syn | rst) == syn"

_CLAMP_MSS: Final = "tcp option maxseg size set rt mtu"
"""Hosts on either side don't know the tunnel's MTU, and firewalls often drop the ICMP errors that would tell them."""

_MAX_GUESTS_IN_RULE: Final = 16  # more of them get a named set


class Overlay(NamedTuple):
    """A mesh that this host belongs to: its overlay `net`, the subnets that its nodes may reach through it, this
    node's access rules there, and the local networks whose hosts may enter it."""

    interface: str
    net: Network
    subnets: Sequence[Network] = ()
    access_rules: Sequence[AccessRule] = ()
    forward_from: Sequence[Network] = ()


@dataclass(frozen=True, slots=True)
class Forwarding:
    """The meshes and guests for which this host forwards packets.

    guests_port      the UDP port of the guests' link
    guests_address   this host's address on that link, which is only known if a guest may use the name server
    guests_net       the network of that link
    guests_mesh      the interface of the mesh whose file has claimed that link, if any
    exit_filter      what the guests reach through the exit at the other nodes' public addresses
    """

    overlays: Sequence[Overlay] = ()
    guests: Sequence[Guest] = ()
    guests_port: int = 0
    guests_address: Address | None = None
    guests_net: Network | None = None
    guests_mesh: str = ""
    exit_filter: ExitFilter = field(default_factory=ExitFilter)

    @property
    def guest_overlays(self) -> list[Overlay]:
        """The meshes that the guests belong to. Without a mesh file, they belong to the host, and so to all."""
        if self.guests_mesh == "":
            return list(self.overlays)
        return [overlay for overlay in self.overlays if overlay.interface == self.guests_mesh]

    def select(self, version: int) -> Forwarding:
        """Return only the subnets and guests of this IP version."""
        overlays = []
        for overlay in self.overlays:
            subnets = [subnet for subnet in overlay.subnets if subnet.version == version]
            forward_from = [net for net in overlay.forward_from if net.version == version]
            overlays.append(overlay._replace(subnets=subnets, forward_from=forward_from))

        guests = [guest for guest in self.guests if guest.address.version == version]
        guests_net = None
        if self.guests_net and self.guests_net.version == version:
            guests_net = self.guests_net
        return replace(self, overlays=overlays, guests=guests, guests_net=guests_net)

    def is_empty(self) -> bool:
        """Return whether there is nothing to forward."""
        return not any(overlay.subnets or overlay.forward_from for overlay in self.overlays) and not self.guests

    def list_interfaces(self) -> set[str]:
        """Return the interfaces that have rules of their own."""
        return {GUESTS_INTERFACE, *(overlay.interface for overlay in self.overlays)}


class Hook(NamedTuple):
    """Where a base chain sees packets, in nft's words."""

    type: str
    name: str
    priority: int


class _Chain(NamedTuple):
    """A chain of the table. One without a `hook` is only jumped to."""

    name: str
    rules: Iterable[str]
    hook: Hook | None = None


class Table(NamedTuple):
    """The table's sets and chains as `text`, in which no chain has a hook, and the `hooks` by the chains' names."""

    text: str
    hooks: Mapping[str, Hook]

    def format(self, suffix: str) -> str:
        """Return the commands that add the sets and chains, with this suffix at the end of each name."""
        return self.text.replace(_GENERATION, suffix)


def build_table(
    version: int,
    forwarding: Forwarding,
    closed_interfaces: Collection[str],
    out_interfaces: Mapping[Network, Collection[str]],
    own_addresses: Collection[Address] = (),
    translated: Mapping[Address, Address] | None = None,
    bridges: Collection[str] = (),
) -> Table:
    """Return the table for this IP version.

    closed_interfaces   packets that arrive on these are only forwarded if they are replies, or for a published port
    out_interfaces      the interfaces through which this host reaches each subnet
    own_addresses       this host's addresses, other than its address in a mesh
    translated          if this host is behind NAT, maps each of its public addresses to its own address behind it
    bridges             those of the closed interfaces that may be bridges, which go on switching between their ports

    Raises ValueError for an interface name that nft can't express.
    """
    family = get_family(version)
    forwarding = forwarding.select(version)
    tunnels = forwarding.list_interfaces()  # these have rules of their own, so they are never closed
    closed_other_than_tunnels = sorted(set(closed_interfaces) - tunnels)
    closed_bridges = [name for name in closed_other_than_tunnels if name in bridges]
    translated = translated or {}

    arriving = _list_arriving_rules(family, forwarding, own_addresses, translated)
    crossing = _list_crossing_rules(family, forwarding, closed_other_than_tunnels, closed_bridges, out_interfaces)
    leaving = _list_leaving_rules(family, forwarding)
    chains = [
        *_list_jump_targets(family, forwarding, translated),
        # This comes after the priority `mangle`, at which wg-quick and others overwrite marks.
        _Chain("arriving", arriving, Hook("filter", "prerouting", _DSTNAT - 10)),
        _Chain("crossing", crossing, Hook("filter", "forward", 0)),
        # Only the first SNAT counts, and another program's would keep the source port (see _MASQUERADE).
        _Chain("leaving", leaving, Hook("nat", "postrouting", _SRCNAT - 1)),
        *_list_optional_chains(family, forwarding, translated),
    ]
    if closed_bridges:
        chains.append(_Chain("bouncing", _list_bouncing_rules(closed_bridges), Hook("filter", "postrouting", 0)))

    hooks = {chain.name: chain.hook for chain in chains if chain.hook}
    return Table(_format_table(family, chains, _list_shared_sets(family, forwarding)), hooks)


def build_table_removal(version: int) -> str:
    """Return the commands that remove the table. They also work if there is none."""
    name = f"{get_family(version)} {TABLE}"
    return f"table {name}\ndelete table {name}\n"


def get_family(version: int) -> str:
    """Return the name of this IP version in nftables."""
    return "ip" if version == 4 else "ip6"


def _list_jump_targets(family: str, forwarding: Forwarding, translated: Collection[Address]) -> Iterator[_Chain]:
    """Yield the chains to which `arriving` jumps: `access_N`, `public` and `queries`."""
    for name, access_rules in _name_access_chains(forwarding).items():
        yield _Chain(name, _list_access_rules(family, forwarding.guests, access_rules, translated))
    if _has_exit_filter(forwarding):
        yield _Chain("public", _list_exit_filter_rules(forwarding))
    if _match_queries(family, forwarding):
        limits = [f"{family} saddr {guest.address} {_QUERY_LIMIT} drop" for guest in forwarding.guests]
        yield _Chain("queries", limits)


def _list_optional_chains(
    family: str, forwarding: Forwarding, translated: Mapping[Address, Address]
) -> Iterator[_Chain]:
    """Yield the chains that only some hosts need.

    naming      redirects the guests' DNS queries to their name server
    returning   completes the translation of this node's public address (see `_list_web_rules`)
    keeping     keeps the source addresses of the mesh file's guests from being masqueraded
    vouching    lets other nodes trust those addresses
    answering   ends a stream to a guest that has lost its right to it
    """
    queries = _match_queries(family, forwarding)
    if queries:
        # This comes before Docker's rules, in case a container has port 53.
        naming = [f"{queries} redirect to :{NAMES_PORT}"]
        yield _Chain("naming", naming, Hook("nat", "prerouting", _DSTNAT - 5))

    if translated:
        # `arriving` has already overwritten the destination with `inner`. This DNAT to the same address makes the
        # kernel translate the replies. It comes after the rules of Docker, Podman, Kubernetes and firewalld.
        returning = [
            f"ct original ip daddr {outer} ip daddr {inner} dnat to {inner}" for outer, inner in translated.items()
        ]
        yield _Chain("returning", returning, Hook("nat", "prerouting", _DSTNAT + 50))

    file_guests = [guest for guest in forwarding.guests if guest.is_from_file]
    if file_guests:
        # Translate each address to itself, because only the first SNAT counts. After a mere `accept`, a later chain
        # could still masquerade the packet.
        keeping = [f"{_match_guests(file_guests)} oifname {_format_tunnels(forwarding.overlays)} snat to ip saddr"]
        yield _Chain("keeping", keeping, Hook("nat", "postrouting", _SRCNAT - 10))

    if forwarding.guests_mesh and forwarding.guests_net:
        vouching = _list_vouching_rules(forwarding, file_guests)
        yield _Chain("vouching", vouching, Hook("filter", "postrouting", _SRCNAT + 100))

    access_chains = _name_access_chains(forwarding)
    for name, access_rules in access_chains.items():
        answers = _list_access_rules(family, forwarding.guests, access_rules, translated, is_answer=True)
        yield _Chain(f"{name}_answers", answers)
    if _has_exit_filter(forwarding):
        yield _Chain("public_answers", _list_exit_filter_rules(forwarding, is_answer=True))
    if access_chains or _has_exit_filter(forwarding):
        # This comes after a container's answer has been given the published port again.
        answering = _list_answering_rules(family, forwarding)
        yield _Chain("answering", answering, Hook("filter", "postrouting", _SRCNAT + 100))


def _list_answering_rules(family: str, forwarding: Forwarding) -> Iterator[str]:
    """Yield the chain `answering`, which judges the answers to what a guest has sent through `access_N` or `public`."""
    yield f"oifname != {_quote(GUESTS_INTERFACE)} accept"
    yield "ct direction original accept"
    yield "ct state { invalid, related, untracked } accept"
    yield f"iifname {_format_tunnels(forwarding.guest_overlays)} accept"
    if any(guest.names for guest in forwarding.guests):
        yield f"{family} saddr {forwarding.guests_address} meta l4proto {{ tcp, udp }} th sport 53 accept"

    exit_guests = [guest for guest in forwarding.guests if guest.has_exit]
    if exit_guests:
        to_guests = f"ip daddr {_format_addresses(exit_guests)} fib saddr type unicast"
        if _has_exit_filter(forwarding):
            from_filtered = f"ip saddr {_format_set(_list_filtered_addresses(forwarding))}"
            yield f"{from_filtered} {to_guests} {_jump('public_answers')}"
        yield f"{to_guests} {_match_public(forwarding, _list_subnets(forwarding.overlays), side='saddr')} accept"

    for chain in _name_access_chains(forwarding):
        yield _jump(f"{chain}_answers")


def _jump(chain: str) -> str:
    return f"jump {chain}{_GENERATION}"


def _format_table(family: str, chains: Iterable[_Chain], sets: Iterable[str]) -> str:
    """Return the table with these chains and definitions of sets in nft's syntax."""
    lines = [f"table {family} {TABLE} {{", *(f"  {definition}" for definition in sets)]
    for chain in chains:
        lines.append(f"  chain {chain.name}{_GENERATION} {{")
        for rule in chain.rules:
            lines.append(f"    {rule}")
        lines.append("  }")
    lines.append("}")
    return "\n".join(lines) + "\n"


def _list_arriving_rules(
    family: str, forwarding: Forwarding, own_addresses: Collection[Address], translated: Mapping[Address, Address]
) -> Iterator[str]:
    """Yield the chain `arriving`: first the checks that every packet must pass, then those of its destination."""
    # Drop packets from expired guests, abusive packets, and packets with a forged source address.
    yield from _list_expiry_rules(f"iifname {_quote(GUESTS_INTERFACE)} {family} saddr", forwarding.guests)
    if forwarding.guests:
        yield from _list_guest_screening_rules(family, forwarding)
    for overlay in forwarding.overlays:
        if get_family(overlay.net.version) == family:
            yield _make_rpf_rule(family, overlay.interface, str(overlay.net))

    # Accept replies. Otherwise, the nodes may only reach this host and its subnets.
    yield "ct direction reply accept"
    for overlay in forwarding.overlays:
        yield from _list_node_rules(family, overlay)

    # Accept the guests' DNS queries, protect the guests' network, and limit where the guests may connect.
    dns_queries = _match_queries(family, forwarding)
    if dns_queries:
        yield f"{dns_queries} accept"
    if forwarding.guests_net:
        yield _make_guests_net_rule(family, forwarding)
    yield from _list_guest_rules(family, forwarding, own_addresses, translated)


def _make_guests_net_rule(family: str, forwarding: Forwarding) -> str:
    """Return the rule that drops new connections to the guests' network. Replies have been accepted before it.

    Without this rule, `_list_node_rules` would let the nodes reach:
    - this host's address on the guests' link
    - the guests, if their network is advertised as a subnet (which is done to give replies a route back)
    """
    has_mesh_file = bool(forwarding.guests_mesh)
    if has_mesh_file:  # then nobody but this host may connect
        return f'iifname != "lo" {family} daddr {forwarding.guests_net} drop'
    return f"iifname {_format_tunnels(forwarding.overlays)} {family} daddr {forwarding.guests_net} drop"


def _list_guest_screening_rules(family: str, forwarding: Forwarding) -> Iterator[str]:
    """Yield the rules that mark the guests' traffic for the interlock, and drop packets that are forged or abusive."""
    link = _quote(GUESTS_INTERFACE)
    addresses = _format_addresses(forwarding.guests)
    set_mark = f"meta mark set meta mark | {FILTERED_MARK:#x}"
    yield f"iifname {link} {set_mark}"
    yield f"ct direction reply ct original {family} saddr {addresses} {set_mark}"

    yield from _list_loop_rules(family, forwarding)
    # An ICMP error about another host's connection would pass as a reply, and an untracked packet skips all NAT.
    yield f"iifname {link} ct state invalid,related,untracked drop"
    if family == "ip":  # with a source route among the options, the destination is only the first hop
        yield f"iifname {link} ip hdrlength > 5 drop"
    yield _make_rpf_rule(family, GUESTS_INTERFACE, addresses)
    yield from _list_query_limits(family, forwarding)


def _list_node_rules(family: str, overlay: Overlay) -> Iterator[str]:
    """Yield the rules that drop what the nodes of a mesh send, unless it is for this host or one of its subnets.

    Each `fib` looks up a route for every packet that gets to it, so the condition that fails most often comes first.
    """
    tunnel = _quote(overlay.interface)
    for_other_host = "fib daddr type != { local, broadcast, multicast }"
    if not overlay.subnets:
        yield f"iifname {tunnel} {for_other_host} drop"
        return

    yield f"iifname {tunnel} {family} daddr != {_format_set(overlay.subnets)} {for_other_host} drop"
    # Another node can have an address in one of the subnets, so nothing may go back into the tunnel.
    yield f"iifname {tunnel} fib daddr oifname {tunnel} fib daddr type unicast drop"


def _list_loop_rules(family: str, forwarding: Forwarding) -> Iterator[str]:
    """Yield the rules that keep WireGuard's packets out of their own tunnel, which would then loop.

    The payload only decides for other destinations, because a rule sees just the first of several datagrams that the
    kernel has merged. DNS queries are redirected before WireGuard could get them.
    """
    to_port = f"iifname {_quote(GUESTS_INTERFACE)} udp dport {forwarding.guests_port}"
    if forwarding.guests_port == 53 and _match_queries(family, forwarding):
        yield f"{to_port} {family} daddr != {forwarding.guests_address} fib daddr type local drop"
    else:
        yield f"{to_port} fib daddr type local drop"
    yield f"{to_port} {_IS_WIREGUARD} drop"


def _list_expiry_rules(match: str, guests: Sequence[Guest]) -> Iterator[str]:
    """Yield a rule for each guest with an expiry, which from then on drops the packets whose `match` is its address."""
    for guest in guests:
        if guest.expires_at is not None:
            yield f"{match} {guest.address} {_match_time_from(guest.expires_at)} drop"


def _match_time_from(seconds: int) -> str:
    """Match from this time on. It is given as a number, because nft would read a date in the host's time zone."""
    return f"meta time >= {seconds:d}"


def _list_guest_rules(
    family: str, forwarding: Forwarding, own_addresses: Collection[Address], translated: Mapping[Address, Address]
) -> Iterator[str]:
    """Yield the rules that decide which destinations each guest may reach.

    They apply in this order:
    1. Accept packets for the Internet from guests that have an *exit*, which means Internet access, unless the
       exit's filter drops them.
    2. Apply the access rules, except to packets for a tunnel, whose far end has rules of its own.
    3. Accept packets for this node's website from guests that have an exit.
    4. Drop packets for anything outside the guest's *reach*, the networks that it may use.
    5. Drop packets for destinations outside the mesh, unless root has named them.
    """
    has_exit = any(guest.has_exit for guest in forwarding.guests)
    tunnels = _format_tunnels(forwarding.guest_overlays)
    if _has_exit_filter(forwarding):
        to_filtered = f"ip daddr {_format_set(_list_filtered_addresses(forwarding))}"
        yield f"{_match_exit(forwarding, to_filtered)} {_jump('public')}"
    if has_exit:
        to_public = _match_public(forwarding, _list_exit_exceptions(forwarding))
        yield f"{_match_exit(forwarding, to_public)} accept"
    for chain in _name_access_chains(forwarding):
        yield f"iifname {_quote(GUESTS_INTERFACE)} fib daddr oifname != {tunnels} {_jump(chain)}"
    if has_exit:
        yield from _list_web_rules(forwarding, translated)

    yield _make_reach_rule(family, {guest.address: guest.reach for guest in forwarding.guests})
    if forwarding.guests:
        yield from _list_outside_mesh_rules(family, forwarding, own_addresses)


def _list_outside_mesh_rules(family: str, forwarding: Forwarding, own_addresses: Collection[Address]) -> Iterator[str]:
    """Yield the rules that drop the guests' packets for destinations outside the mesh, unless root has named them.

    A guest's reach alone would allow too much. The overlay net in it stands for the nodes, but a host outside the
    tunnels, or another interface of this host, can have an address in that net too.
    """
    tunnels = _format_tunnels(forwarding.guest_overlays)
    named_networks = {guest.address: _list_named_networks(guest, forwarding) for guest in forwarding.guests}
    to_host_outside_tunnels = f"fib daddr type != local fib daddr oifname != {tunnels}"
    yield _make_reach_rule(family, named_networks, to_host_outside_tunnels)

    own_addresses_in_overlay = _select_in_overlay_nets(family, own_addresses, forwarding.overlays)
    if own_addresses_in_overlay:
        to_other_interface = f"{family} daddr {_format_set(own_addresses_in_overlay)}"
        yield _make_reach_rule(family, named_networks, to_other_interface)


def _list_named_networks(guest: Guest, forwarding: Forwarding) -> list[Network]:
    """Return the networks in which the guest's packets may bypass the tunnels, because root has named them.

    They are this node's subnets and, for a guest that was added by hand, its reach other than the overlay nets. The
    mesh file's guests reach another gateway's subnet only through that gateway, which has the rules for it.
    """
    networks = _list_subnets(forwarding.guest_overlays)
    if not guest.is_from_file:
        overlay_nets = [overlay.net for overlay in forwarding.overlays]
        networks += [network for network in guest.reach if network not in overlay_nets]
    return networks


def _select_in_overlay_nets(family: str, addresses: Collection[Address], overlays: Sequence[Overlay]) -> list[Address]:
    """Return those of the `addresses` that lie in an overlay net of this `family`, in ascending order."""
    nets = [overlay.net for overlay in overlays if get_family(overlay.net.version) == family]
    selected = []
    for address in addresses:
        if any(address in net for net in nets):
            selected.append(address)
    return sorted(selected, key=int)


def _list_subnets(overlays: Sequence[Overlay]) -> list[Network]:
    subnets: list[Network] = []
    for overlay in overlays:
        subnets += overlay.subnets
    return subnets


def _name_access_chains(forwarding: Forwarding) -> dict[str, Sequence[AccessRule]]:
    """Return the access rules of each mesh that has any, by the name of their chain. A guest has to pass the rules of
    each mesh that it belongs to."""
    if not forwarding.guests:
        return {}
    rule_sets = [overlay.access_rules for overlay in forwarding.guest_overlays if overlay.access_rules]
    return {f"access_{number}": rules for number, rules in enumerate(rule_sets)}


def _list_access_rules(
    family: str,
    guests: Sequence[Guest],
    access_rules: Sequence[AccessRule],
    translated: Collection[Address],
    *,
    is_answer: bool = False,
) -> Iterator[str]:
    """Yield a chain that applies the `access_rules` to each guest as if it were a node of that name.

    A packet that a rule allows, or a ping to this host, returns to `arriving`, which still checks the guest's reach.
    A rule without a destination is for this host's addresses, including the public ones that are `translated` to them.
    With `is_answer`, the chain is for the packets in the other direction.
    """
    guest_address, server_address, server_port, ping = _ANSWER_FIELDS if is_answer else _REQUEST_FIELDS
    icmp = "icmp" if family == "ip" else "icmpv6"
    yield f"fib {server_address} type local {icmp} type {ping} return"

    to_this_host = [f" fib {server_address} type local"]
    if translated:
        to_this_host.append(f" {family} {server_address} {_format_set(list(translated))}")

    for grant, named_guests in _list_admitted_guests(guests, access_rules):
        destination = grant.target.destination
        if not named_guests or (destination is not None and get_family(destination.version) != family):
            continue

        is_shared = len(named_guests) > _MAX_GUESTS_IN_RULE
        addresses = f"@{_name_shared_set(grant)}" if is_shared else _format_addresses(named_guests)
        match = f"{family} {guest_address} {addresses}"
        places = to_this_host if destination is None else [f" {family} {server_address} {destination}"]
        for ports_match in _match_ports(grant.target.ports, server_port):
            for place in places:
                yield f"{match}{ports_match}{place} return"
    yield "drop"


def _match_ports(ports: Ports, field: str) -> Iterator[str]:
    """Yield the matches that together select the `ports`, each with a space in front. `field` is sport or dport."""
    if ports == ALL_TRAFFIC:
        yield ""
        return
    for protocol, some_ports in ports.group_by_protocol().items():
        numbers = _format_set([port_range.numbers for port_range in some_ports])
        yield f" meta l4proto {protocol or _format_set(PROTOCOLS)} th {field} {numbers}"


def _list_admitted_guests(
    guests: Sequence[Guest], access_rules: Sequence[AccessRule]
) -> Iterator[tuple[Grant, list[Guest]]]:
    """Yield each grant of the rules, with the guests that it admits. Root on this node has chosen their names, so
    nobody has to sign those."""
    policy = Policy(tuple(access_rules))
    guests_by_name: dict[str, list[Guest]] = {}
    for guest in guests:
        guests_by_name.setdefault(guest.name, []).append(guest)

    for grant, names in zip(policy.grants, policy.list_admitted_guests(NameIndex(guests_by_name)), strict=True):
        yield grant, [guest for name in names for guest in guests_by_name[name]]


def _list_shared_sets(family: str, forwarding: Forwarding) -> Iterator[str]:
    """Yield the definition of a set for each list of names with many guests, so that its rules needn't list them."""
    shared_sets = {}
    for access_rules in _name_access_chains(forwarding).values():
        for grant, guests in _list_admitted_guests(forwarding.guests, access_rules):
            if len(guests) > _MAX_GUESTS_IN_RULE:
                shared_sets[_name_shared_set(grant)] = guests

    address_type = "ipv4_addr" if family == "ip" else "ipv6_addr"
    for name, guests in shared_sets.items():
        yield f"set {name} {{ type {address_type}; elements = {_format_addresses(guests)}; }}"


def _name_shared_set(grant: Grant) -> str:
    return f"guests_{sha256('+'.join(grant.names).encode()).hexdigest()}{_GENERATION}"


def _list_query_limits(family: str, forwarding: Forwarding) -> Iterator[str]:
    """Yield the rules that keep anyone from flooding the name server, whether or not it would answer them."""
    if any(guest.names for guest in forwarding.guests):
        link = _quote(GUESTS_INTERFACE)
        to_server = f"{family} daddr {forwarding.guests_address} meta l4proto {{ tcp, udp }} th dport"
        yield f'iifname != {{ "lo", {link} }} {to_server} {NAMES_PORT} drop'
        yield f"iifname {link} {to_server} {{ 53, {NAMES_PORT} }} {_jump('queries')}"


def _match_queries(family: str, forwarding: Forwarding) -> str:
    """Return the match for DNS queries from the guests that may use the name server, or "" if none may."""
    askers = [guest for guest in forwarding.guests if guest.names]
    if not askers:
        return ""
    addresses = f"{family} saddr {_format_addresses(askers)} {family} daddr {forwarding.guests_address}"
    return f"iifname {_quote(GUESTS_INTERFACE)} {addresses} meta l4proto {{ tcp, udp }} th dport 53"


def _match_exit(forwarding: Forwarding, to_public: str) -> str:
    """Return the match for the guests' packets to the Internet, given one for their public destinations. This host and
    whatever lies behind a tunnel may have public addresses too, which only the routes can tell."""
    guests = [guest for guest in forwarding.guests if guest.has_exit]
    tunnels = _format_interfaces(sorted(forwarding.list_interfaces()))
    is_routed_outside = f"fib daddr type unicast fib daddr oif != 0 fib daddr oifname != {tunnels}"
    return f"{_match_guests(guests)} {to_public} {is_routed_outside}"


def _list_exit_exceptions(forwarding: Forwarding) -> list[Network]:
    """Return the networks to which the exit doesn't lead, even if their addresses are public."""
    excepted = [network for guest in forwarding.guests if guest.has_exit for network in guest.excepted]
    return [*_list_subnets(forwarding.overlays), *excepted]


def _has_exit_filter(forwarding: Forwarding) -> bool:
    return any(guest.has_exit for guest in forwarding.guests) and bool(_list_filtered_addresses(forwarding))


def _list_filtered_addresses(forwarding: Forwarding) -> list[Address]:
    """Return the filter's addresses to which the exit leads.

    A rule can't pick those out with `_match_public`, because it would skip the filter while that set seems empty.
    """
    barred_networks = _list_barred_networks(forwarding, _list_exit_exceptions(forwarding))
    addresses = sorted({entry.address for entry in forwarding.exit_filter.entries})
    return [address for address in addresses if not any(address in network for network in barred_networks)]


def _list_exit_filter_rules(forwarding: Forwarding, *, is_answer: bool = False) -> Iterator[str]:
    """Yield the chain `public`, which lets through pings, and the ports that the exit's filter leaves open. With
    `is_answer`, yield the same for the opposite direction."""
    guest_address, server_address, server_port, ping = _ANSWER_FIELDS if is_answer else _REQUEST_FIELDS

    guests_by_access: dict[tuple[Ports, tuple[Address, ...]], list[Guest]] = {}
    for guest in forwarding.guests:
        if not guest.has_exit:
            continue
        addresses_by_ports: dict[Ports, list[Address]] = {}
        for address, ports in forwarding.exit_filter.find_open_ports(guest.name).items():
            if ports:
                addresses_by_ports.setdefault(ports, []).append(address)
        for ports, addresses in addresses_by_ports.items():
            guests_by_access.setdefault((ports, tuple(addresses)), []).append(guest)

    yield f"icmp type {ping} return"
    for (ports, destinations), guests in guests_by_access.items():
        match = f"ip {guest_address} {_format_addresses(guests)} ip {server_address} {_format_set(destinations)}"
        for ports_match in _match_ports(ports, server_port):
            yield f"{match}{ports_match} return"
    yield "drop"


def _list_web_rules(forwarding: Forwarding, translated: Mapping[Address, Address]) -> Iterator[str]:
    """Yield the rules that let guests with an exit reach a website at this node's own public address.

    If this host is behind NAT, `translated` maps each public (outer) address to this host's own (inner) one.
    """
    guests = [guest for guest in forwarding.guests if guest.has_exit]
    to_web = f"meta l4proto {{ tcp, udp }} th dport {_format_set(WEB_PORTS)}"

    # Without NAT, the public address is one of this host's own.
    yield f"{_match_guests(guests)} {_match_public(forwarding)} {to_web} fib daddr type local accept"

    # Behind NAT, the packets must not go out to the outer address: some clouds drop them, and a router may answer with
    # its own settings page. So overwrite their destination with the inner address.
    #
    # A DNAT won't do here. The kernel only applies a connection's first DNAT, so ours would disable the later one that
    # publishes a container's port. The replies do need a DNAT to get the outer address back, so the chain `returning`
    # adds one if no container's has matched.
    for outer, inner in translated.items():
        redirected_guests = [guest for guest in guests if not _is_in_reach(outer, guest)]
        if redirected_guests:
            yield f"{_match_guests(redirected_guests)} ip daddr {outer} {to_web} ip daddr set {inner} accept"


def _is_in_reach(address: Address, guest: Guest) -> bool:
    return any(address in network for network in guest.reach)


def _match_guests(guests: Sequence[Guest]) -> str:
    return f"iifname {_quote(GUESTS_INTERFACE)} ip saddr {_format_addresses(guests)}"


def _list_barred_networks(forwarding: Forwarding, excluded: Sequence[Network]) -> list[Network]:
    """Return the IPv4 networks that aren't public, the overlay nets and `excluded`, merged and in ascending order."""
    overlay_nets = [overlay.net for overlay in forwarding.overlays]
    return [network for network in _merge([*NOT_PUBLIC, *overlay_nets, *excluded]) if network.version == 4]


def _match_public(forwarding: Forwarding, excluded: Sequence[Network] = (), side: str = "daddr") -> str:
    """Return the match for public IPv4 addresses on one `side`, other than the overlay nets and `excluded`.

    It lists the public ranges, not the barred ones, because a set seems empty for a moment while a saved ruleset loads
    (see tables.py). So only use it in rules that accept.
    """
    public_ranges = []
    for lower, higher in pairwise(_list_barred_networks(forwarding, excluded)):  # NOT_PUBLIC covers both ends
        if lower[-1] + 1 != higher[0]:
            public_ranges.append(f"{lower[-1] + 1}-{higher[0] - 1}")
    if not public_ranges:  # nft has no empty set
        return f"ip {side} != 0.0.0.0/0"
    return f"ip {side} {_format_set(public_ranges)}"


def _make_rpf_rule(family: str, tunnel: str, sources: str) -> str:
    """Return a reverse path filter for one tunnel. The route decides, because `sources` may overlap a local network."""
    return f"iifname != {_quote(tunnel)} {family} saddr {sources} fib saddr oifname {_quote(tunnel)} drop"


def _make_reach_rule(family: str, reach: Mapping[Address, Sequence[Network]], condition: str = "") -> str:
    """Return the rule that drops each guest's packets, unless they are for one of its networks in `reach`.

    A `condition` limits the rule to the packets that match it.
    """
    allowed_pairs = []
    for address, networks in reach.items():
        for network in _merge(networks):
            allowed_pairs.append(f"{address} . {network}")

    rule = f"iifname {_quote(GUESTS_INTERFACE)}"
    if condition:
        rule += f" {condition}"
    if allowed_pairs:
        rule += f" {family} saddr . {family} daddr != {_format_set(allowed_pairs)}"
    return f"{rule} drop"


def _list_crossing_rules(
    family: str,
    forwarding: Forwarding,
    closed_interfaces: Sequence[str],
    closed_bridges: Sequence[str],
    out_interfaces: Mapping[Network, Collection[str]],
) -> Iterator[str]:
    """Yield the chain `crossing`, which clamps the MSS, and drops packets that leave or arrive by a wrong interface."""
    tunnels = _format_interfaces(sorted(forwarding.list_interfaces()))
    yield f"{_IS_SYN} iifname {tunnels} {_CLAMP_MSS}"
    yield f"{_IS_SYN} oifname {tunnels} {_CLAMP_MSS}"
    yield "ct direction reply accept"
    yield "ct status dnat accept"
    for overlay in forwarding.overlays:
        if overlay.forward_from:
            yield f"{_match_entering(family, overlay)} accept"

    for subnet in dict.fromkeys(_list_subnets(forwarding.overlays)):
        allowed = sorted(
            {*out_interfaces[subnet], *forwarding.list_interfaces()}
        )  # a node can have an address in the subnet
        yield f"iifname {tunnels} {family} daddr {subnet} oifname != {_format_interfaces(allowed)} drop"
    if closed_bridges:
        yield f"{_match_same_interface(closed_bridges)} accept"
    if closed_interfaces:
        yield f"iifname {_format_interfaces(closed_interfaces)} drop"


def _list_bouncing_rules(closed_bridges: Sequence[str]) -> Iterator[str]:
    """Yield the chain `bouncing`, which keeps this host from routing a packet back onto the closed bridge it came from.

    With br_netfilter, a packet that a bridge merely switches looks just like that in the forward hook. After routing,
    only the routed one still has an input interface (`br_nf_post_routing` in net/bridge/br_netfilter_hooks.c). Some of
    the kernel's own packets have one too, such as those of neighbour discovery, but they have no Ethernet header yet.
    """
    yield "ct direction reply accept"
    yield "ct status dnat accept"
    yield f"{_match_same_interface(closed_bridges)} ether daddr != ff:ff:ff:ff:ff:ff drop"


def _match_same_interface(interfaces: Sequence[str]) -> str:
    """Match the packets that arrive on one of the `interfaces`, and leave through the same one."""
    pairs = [f"{_quote(name)} . {_quote(name)}" for name in interfaces]
    return f"iifname . oifname {_format_set(pairs)}"


def _list_leaving_rules(family: str, forwarding: Forwarding) -> Iterator[str]:
    """Yield the chain `leaving`, which masquerades the nodes' packets for the subnets, and the packets of the guests
    and of the networks in --forward-from."""
    for condition, ports in _MASQUERADE:
        for overlay in forwarding.overlays:
            if overlay.subnets:
                target = f"ct original {family} daddr {_format_set(overlay.subnets)}"
                yield f"iifname {_quote(overlay.interface)} {condition}{target} masquerade{ports}"
            if overlay.forward_from:
                yield f"{_match_entering(family, overlay)} fib saddr type != local {condition}masquerade{ports}"
        if forwarding.guests:
            yield f"iifname {_quote(GUESTS_INTERFACE)} {condition}masquerade{ports}"


def _match_entering(family: str, overlay: Overlay) -> str:
    """Match what the networks in --forward-from send into the mesh. The guard has checked the source addresses."""
    return f"oifname {_quote(overlay.interface)} {family} saddr {_format_set(list(_merge(overlay.forward_from)))}"


def _list_vouching_rules(forwarding: Forwarding, guests: Sequence[Guest]) -> Iterator[str]:
    """Yield the chain `vouching`, which lets other nodes trust the addresses of the mesh file's `guests`.

    The chain runs after all NAT, and sees this host's own packets too. It ensures that:
    - a guest's packets enter no mesh but the guest's own, and keep their source address there
    - nobody else sends packets into a mesh with a guest's source address
    - the guests receive nothing but replies
    """
    link = _quote(GUESTS_INTERFACE)
    tunnels = _format_tunnels(forwarding.overlays)
    # `arriving` drops what an expired guest sends. Drop what it would receive too, even from this host.
    yield from _list_expiry_rules(f"oifname {link} ip daddr", guests)

    if guests:
        addresses = _format_addresses(guests)
        # Root may have added a guest by hand, and later moved it into the mesh file. The connections that the guest
        # opened before the move are still masqueraded as this node, so drop them in both directions.
        for direction in ("iifname", "oifname"):
            yield f"{direction} {tunnels} ct status snat ct original ip saddr {addresses} drop"

        yield f"{_match_guests(guests)} oifname {_quote(forwarding.guests_mesh)} accept"

        # While the guests' link is down, packets for them would leave unencrypted through another interface.
        yield f"oifname != {link} ip daddr {addresses} drop"

    # Apart from what was accepted above, nothing enters a mesh with a source address in the guests' network.
    yield f"oifname {tunnels} ip saddr {forwarding.guests_net} drop"
    yield f"oifname {link} ct direction reply accept"
    yield f"oifname {link} drop"


def _format_tunnels(overlays: Sequence[Overlay]) -> str:
    return _format_interfaces([overlay.interface for overlay in overlays])


def _format_interfaces(interfaces: Sequence[str]) -> str:
    return _format_set([_quote(interface) for interface in interfaces])


def _format_addresses(guests: Sequence[Guest]) -> str:
    return _format_set([guest.address for guest in guests])


def _merge(networks: Sequence[Network]) -> Iterator[Network]:
    """Collapse the networks, because nft refuses a set in which one contains another."""
    yield from collapse_addresses([network for network in networks if isinstance(network, IPv4Network)])
    yield from collapse_addresses([network for network in networks if isinstance(network, IPv6Network)])


def _format_set(elements: Sequence[object]) -> str:
    return "{ " + ", ".join(map(str, elements)) + " }"


def _quote(interface: str) -> str:
    """Quote an interface name for nft, which would take a trailing `*` as a wildcard. Linux allows a quotation mark
    in a name, but nft has no escape for it, and would read the rest as commands."""
    if '"' in interface:
        raise ValueError(f"nft cannot match the interface {interface!a}, because its name has a quotation mark")
    return '"' + interface.replace("*", "\\*") + '"'
