"""The *guard*: the nftables chains that keep the mesh's traffic inside the tunnels, on every node.

Linux accepts a packet for any of its addresses on any interface, and a host that forwards does so between all of them.
The guard sees each packet before any NAT, and the first row that fits decides:

    a packet from a tunnel that is                                        is
    subject to access rules whose table is missing                        dropped
    for one of this host's addresses, including a published port          accepted
    for a subnet in --routes                                              accepted
    anything else                                                         dropped

    any other packet that                                                 is
    has the source address of a node, or of another node's guest          dropped
    comes from this host, its guests, containers or virtual machines      accepted (trusted_links.py)
    comes from a network in --forward-from                                accepted
    answers a caller who has an address in an accepted subnet             accepted (answers.py)
    is for the overlay address, or would be routed into a tunnel          dropped
    has nothing to do with the mesh                                       accepted

"Accepted" leaves the packet to the other tables. No rule tracks connections, unless access rules already do. That isn't
needed for replies, because whatever is forwarded is also masqueraded, and so its replies are addressed to this host.

Routes decide which addresses are the mesh's, because the overlay net and the subnets may overlap a local network.

A bridge may lead to containers, to the LAN, or to both, and its name doesn't tell. So a table of the bridge family
marks each packet according to the port on which it came in. One that it hasn't recognised, such as the content of an
IPsec packet, has no mark and is a stranger's.

The same tables have the chains of answers.py, which keep what this host sends to an accepted subnet in the tunnels.
"""

from __future__ import annotations

import socket
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from ipaddress import ip_network
from typing import Final

from privhelper.bounds import Network
from privhelper.netlink import Netlink, connect
from wesher.common.config.guests import GuestAddress, select_guest_nets
from wesher.common.host import nftables as nft
from wesher.common.host.nftables import Chain, Comparison, Direction, Hook, RouteKey, State
from wesher.launcher.firewall import answers
from wesher.launcher.firewall.trusted_links import (
    OUTSIDE_PORT_PREFIXES,
    TRUSTED_GROUP,
    TRUSTED_PORT_KINDS,
    TRUSTED_PREFIXES,
    is_lookalike,
)
from wesher.warden.addressing import MAX_ATTEMPT
from wesher.warden.dumps import read_addresses, read_links
from wesher.warden.options import Pinned
from wesher.warden.rules import own_address

_BRIDGE_PRIORITY: Final = -300  # before br_netfilter shows a bridged packet to the other chains
_SOURCE_PRIORITY: Final = -450  # before a packet can leave a fragment behind, or change a tracked connection
_DESTINATION_PRIORITY: Final = -162  # after connection tracking, and before other firewalls set marks or translate

_FROM_INSIDE_MARK: Final = 1 << 24
"""The packet came in on the bridge port of a container or virtual machine."""

_FROM_OUTSIDE_MARK: Final = 1 << 26
"""The packet came in on a bridge port that leads to other hosts. One that has crossed two bridges can have both marks,
and then this one counts."""

_ORIGIN_MARKS: Final = _FROM_INSIDE_MARK | _FROM_OUTSIDE_MARK

FILTERED_MARK: Final = _FROM_INSIDE_MARK
"""On a packet from a tunnel, which is no bridge, the same bit shows that the table of the access rules is there. That
sets it at MARKING_PRIORITY, and clears it right after the guard.

Before Linux 6.9, that table vanishes with its socket, and a hostile warden can make both the helper and systemd close
theirs. The lasting copy of the guard then closes the tunnels."""

MARKING_PRIORITY: Final = _DESTINATION_PRIORITY - 1

_PASSING_MARK: Final = 1 << 25
"""The packet is addressed to another machine on the bridge. We only see it if br_netfilter is loaded, as by Docker."""

# The trailing spaces make a saved copy harmless; see `nft.add_twins`.
_CHECK_SOURCE: Final = "check_source "
_FROM_TUNNEL: Final = "from_tunnel "
_TO_MESH: Final = "to_mesh "
_FROM_OUTSIDE: Final = "from_outside "
_CHECK_PORT: Final = "check_port "


@dataclass(frozen=True, slots=True)
class Guard:
    """The settings that the guard enforces. `routes` are the subnets that this node advertises, and `agent_uid` is
    None unless the agent has a user of its own."""

    pinned: Pinned
    routes: Sequence[Network] = ()
    forward_from: Sequence[Network] = ()
    guests: Sequence[GuestAddress] = ()
    agent_uid: int | None = None

    @property
    def guarded_sources(self) -> list[Network]:
        """The networks that contain the addresses of the nodes, and of their guests."""
        return [self.pinned.overlay_net, *select_guest_nets(self.pinned.accepted_subnets, self.guests)]


def list_own_addresses(pinned: Pinned) -> list[Network]:
    """Return every address that the node can move to, and the one that it may still have from other settings."""
    with closing(Netlink(connect(socket.NETLINK_ROUTE))) as routing:
        tunnels = {link.index for link in read_links(routing) if link.name == pinned.interface}
        present = {address.local for address in read_addresses(routing) if address.index in tunnels}
    possible = {own_address(pinned, attempt) for attempt in range(MAX_ATTEMPT + 1)}
    return sorted(map(ip_network, present | possible), key=str)


def list_chains(guard: Guard, own_addresses: Sequence[Network], *, has_bridge_table: bool) -> list[Chain]:
    """Return the chains for the family `inet`. Without the table of `list_bridge_chains`, a bridge is only trusted if
    its name is."""
    sources = [nft.match_source(net) + nft.go_to(_CHECK_SOURCE) for net in guard.guarded_sources]

    destinations = [nft.match_input(guard.pinned.interface) + nft.go_to(_FROM_TUNNEL)]
    for net in _list_destinations(guard.pinned, own_addresses):
        destinations.append(nft.match_destination(net) + nft.go_to(_TO_MESH))

    from_tunnel = []
    if guard.pinned.allow:
        from_tunnel.append(nft.match_without_mark(FILTERED_MARK) + nft.count_and_drop())
    from_tunnel += [nft.match_destination(subnet) + nft.accept() for subnet in guard.routes]
    from_tunnel.append(nft.match_local_route(RouteKey.DESTINATION) + nft.accept())  # slower, so it comes second
    from_tunnel.append(nft.count_and_drop())

    chains = [
        Chain(_CHECK_SOURCE, list(_list_source_rules(guard.pinned, has_bridge_table=has_bridge_table))),
        Chain(_FROM_TUNNEL, from_tunnel),
        Chain(_TO_MESH, list(_list_trust_rules(guard, has_bridge_table=has_bridge_table))),
        Chain(_FROM_OUTSIDE, list(_list_outside_rules(guard, own_addresses, has_bridge_table=has_bridge_table))),
        Chain("guard_sources", sources, Hook.PREROUTING, _SOURCE_PRIORITY),
        Chain("guard_destinations", destinations, Hook.PREROUTING, _DESTINATION_PRIORITY),
    ]
    if has_bridge_table:
        # A passing packet keeps its marks, because it may be on its way to another of this host's bridges.
        unmark = nft.match_without_mark(_PASSING_MARK) + nft.change_mark(_ORIGIN_MARKS, is_set=False)
        rules = [_match_bridge_mark(origin) + unmark for origin in (_FROM_INSIDE_MARK, _FROM_OUTSIDE_MARK)]
        chains.append(Chain("guard_marks", rules, Hook.PREROUTING, _DESTINATION_PRIORITY + 1))
    chains += answers.list_chains(answers.Answers(guard.pinned, guard.routes, own_addresses, guard.agent_uid))
    return nft.add_twins(chains)


def list_bridge_chains(guard: Guard, own_addresses: Sequence[Network]) -> list[Chain]:
    """Return the chains for the family `bridge`, which mark the packets that the other chains will judge."""
    selection = []
    for net in guard.guarded_sources:
        selection.append(nft.match_ethertype(net) + nft.load_source(net) + nft.compare_network(net))
    for net in _list_destinations(guard.pinned, own_addresses):
        selection.append(nft.match_ethertype(net) + nft.load_destination(net) + nft.compare_network(net))
    # A frame with stacked tags hides its addresses from us, but Linux may strip them all before the next bridge.
    selection += map(nft.match_vlan_tag, nft.VLAN_ETHERTYPES)

    mark_as_inside = nft.change_mark(_FROM_INSIDE_MARK, is_set=True)
    mark_as_outside = nft.change_mark(_FROM_OUTSIDE_MARK, is_set=True)
    check_port = [
        nft.change_mark(_PASSING_MARK, is_set=False),
        nft.match_for_other_host() + nft.change_mark(_PASSING_MARK, is_set=True),
        nft.match_input_group(TRUSTED_GROUP) + mark_as_inside + nft.accept(),
        *(nft.match_input_prefix(prefix) + mark_as_outside + nft.accept() for prefix in OUTSIDE_PORT_PREFIXES),
        *(nft.match_input_kind(kind) + mark_as_inside + nft.accept() for kind in TRUSTED_PORT_KINDS),
        mark_as_outside,
    ]

    go_to_check = [conditions + nft.go_to(_CHECK_PORT) for conditions in selection]
    return nft.add_twins(
        [Chain(_CHECK_PORT, check_port), Chain("guard_ports", go_to_check, Hook.PREROUTING, _BRIDGE_PRIORITY)]
    )


def _list_destinations(pinned: Pinned, own_addresses: Sequence[Network]) -> list[Network]:
    """Return the networks that contain the overlay address, and all that can be routed into a tunnel."""
    from_former_net = [address for address in own_addresses if address[0] not in pinned.overlay_net]
    return [pinned.overlay_net, *from_former_net, *pinned.accepted_subnets]


def _list_source_rules(pinned: Pinned, *, has_bridge_table: bool) -> Iterator[bytes]:
    """Yield a reverse path filter for packets whose source address may be a node's or a guest's."""
    yield nft.match_input(pinned.interface) + nft.accept()
    yield nft.match_input("lo") + nft.accept()

    is_for_host = nft.match_local_route(RouteKey.DESTINATION)
    is_tunnelled = nft.match_route_through(RouteKey.SOURCE, pinned.interface)
    yield is_tunnelled + is_for_host + nft.count_and_drop()
    is_blocked = nft.match_route_exists(RouteKey.SOURCE, exists=False)  # or it is this node's own address
    yield is_blocked + is_for_host + nft.count_and_drop()

    if has_bridge_table:
        yield _match_bridge_mark(_PASSING_MARK) + nft.accept()
    yield is_tunnelled + nft.count_and_drop()


def _list_trust_rules(guard: Guard, *, has_bridge_table: bool) -> Iterator[bytes]:
    """Yield the rules that accept a packet that isn't for the mesh after all, or whose sender may enter it."""
    # The destination belongs to the receiving interface, or to a host that is reached without a tunnel.
    yield nft.match_input("lo") + nft.accept()
    yield nft.match_local_route(RouteKey.DESTINATION | RouteKey.INPUT_INTERFACE) + nft.accept()
    is_elsewhere = nft.match_route_through(RouteKey.DESTINATION, guard.pinned.interface, Comparison.NOT_EQUAL)
    yield nft.match_route_exists(RouteKey.DESTINATION, exists=True) + is_elsewhere + nft.accept()

    if guard.pinned.allow:  # the access rules judge these, and have turned on connection tracking anyway
        yield nft.match_state(State.ESTABLISHED) + nft.match_direction(Direction.REPLY) + nft.accept()

    # A neighbour on another link could forge an address in one of these networks.
    is_on_its_link = nft.match_route_exists(RouteKey.SOURCE | RouteKey.INPUT_INTERFACE, exists=True)
    for net in guard.forward_from:
        yield nft.match_source(net) + is_on_its_link + nft.accept()

    yield nft.match_input_group(TRUSTED_GROUP) + nft.accept()
    if has_bridge_table:
        yield _match_bridge_mark(_FROM_INSIDE_MARK) + nft.match_without_mark(_FROM_OUTSIDE_MARK) + nft.accept()
        yield nft.match_input_kind("bridge") + nft.go_to(_FROM_OUTSIDE)
    for _, name in socket.if_nameindex():
        if is_lookalike(name):
            yield nft.match_input(name) + nft.go_to(_FROM_OUTSIDE)
    for prefix in TRUSTED_PREFIXES:
        yield nft.match_input_prefix(prefix) + nft.accept()
    yield nft.go_to(_FROM_OUTSIDE)


def _list_outside_rules(guard: Guard, own_addresses: Sequence[Network], *, has_bridge_table: bool) -> Iterator[bytes]:
    """Yield the rules that drop what other hosts send to the overlay address, or into a tunnel.

    They cover addresses that the node doesn't have right now, because a container's port stays published on them.
    """
    for address in own_addresses:
        yield nft.match_destination(address) + nft.count_and_drop()
    if has_bridge_table:
        yield _match_bridge_mark(_PASSING_MARK) + nft.accept()
    yield from answers.list_passing_rules(answers.Answers(guard.pinned))
    yield nft.match_route_through(RouteKey.DESTINATION, guard.pinned.interface) + nft.count_and_drop()


def _match_bridge_mark(bit: int) -> bytes:
    """Match one of our marks. On other interfaces, the same bit may be another program's, such as Cilium's."""
    return nft.match_mark(bit) + nft.match_input_kind("bridge")
