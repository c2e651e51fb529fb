"""The nftables table that enforces --allow. This writes its rules; the helper fills its sets (privhelper/access.py).

    a packet from a tunnel that is                                        is
    a reply, in a flow that this side is known to have started            accepted
    an ICMP error about the sender's own flow, or one with a subnet       accepted
    a ping for this host                                                  accepted
    from a guest that a rule names, for its ports and destination if any  accepted
    anything else from the network of such a guest                        dropped
    gossip, relayed WireGuard or a tunnel test, for this host             accepted
    from a node that a rule names, for its ports and destination if any   accepted
    anything else, including packets for containers and subnets           dropped

A rule without a destination only matches packets for this host's own addresses, which include its published ports.

A server's packets into a tunnel go through the same rules with their ends swapped, so that a stream stops when its
client loses its rights. Flows that this side has started aren't filtered.

The guard (firewall/guard.py) keeps other hosts from going around the tunnels. This table adds that only containers and
virtual machines whose interface has a trusted name reach the overlay address (trusted_links.py), apart from replies.

The guests of --guests have sets of their own, which are filled here and which the helper knows nothing of. WireGuard
vouches for their addresses, because it takes an accepted subnet's packets only from its gateway. This node's own guests
don't come through a tunnel, so gateway/rules.py filters them instead.

The table belongs to one netlink socket, so `nft flush ruleset` leaves it alone. It must also outlive the helper, as the
tunnels do. For that, systemd keeps the socket in its file descriptor store, and from Linux 6.9 on, the kernel keeps the
table even without its socket. With neither, the start is refused. SELinux may keep systemd from taking the
socket, so only one that it is known to have counts. If the table vanishes all the same, the guard closes the tunnels.

tests/contract/access_table.nft has a sample of the result, as nft lists it.
"""

from __future__ import annotations

import socket
from collections.abc import Iterator, Mapping, Sequence
from hashlib import sha256
from typing import Final, NamedTuple

from privhelper.access import commit
from privhelper.bounds import Address, Network
from privhelper.netlink import Change, Netlink, connect
from wesher.common.config.guests import GuestAddress
from wesher.common.config.patterns import NameIndex
from wesher.common.config.ports import Ports
from wesher.common.host import nftables as nft
from wesher.common.host.netfilter import NETLINK_NETFILTER
from wesher.common.host.nftables import Chain, Comparison, Direction, Hook, RouteKey, State, TableFlag
from wesher.common.policy.grants import Target
from wesher.common.policy.policy import Policy
from wesher.common.ranges import Ranges, merge_ranges
from wesher.launcher.firewall import untracked_flows
from wesher.launcher.firewall.access_matches import (
    ANSWERS,
    MAYBE_INBOUND,
    REQUESTS,
    Leg,
    list_own_ports,
    match_ping,
    match_reply,
)
from wesher.launcher.firewall.access_names import name_guest_set, name_set, name_table
from wesher.launcher.firewall.guard import FILTERED_MARK, MARKING_PRIORITY, list_own_addresses
from wesher.launcher.firewall.trusted_links import TRUSTED_GROUP, TRUSTED_PREFIXES, is_lookalike
from wesher.launcher.spawn import LaunchError
from wesher.warden.options import Pinned

_PRIORITY: Final = -160  # after connection tracking, and before a container's published port is translated
_LATE_PRIORITY: Final = 300  # after a container's answer has been given the published port again

_OWN_ADDRESS_CHAIN: Final = "to_overlay_address"

_IF_COPY_CHAIN: Final = "accept_if_copy "
"""An empty chain, to which the chains that drop or label packets jump first. In a saved copy of the table, it
accepts everything; see `nft.add_twins`."""

_SEND_BUFFER_BYTES: Final = 1 << 20
"""A transaction is one message, and the largest needs more than the default. The kernel grants at most twice
net.core.wmem_max, which is usually 416 KiB."""

_MAX_RULES_PER_CHAIN: Final = 32
"""Beyond that, the rules for nodes or for guests go into chains of this size, which each fit into a transaction."""

_MAX_PORTS_IN_NAME: Final = 8

_PAIR_TIMEOUT_MS: Final = 10_000


def open_access_table(
    pinned: Pinned, cluster_port: int, stored: socket.socket | None, guests: Sequence[GuestAddress] = ()
) -> socket.socket:
    """Write the table for the rules of --allow, and return the socket that owns it. Raises LaunchError.

    `stored` is the socket that the service manager keeps for the next helper, if it does. That one is then used.
    """
    table = name_table(pinned.interface)
    nft.delete_if_present(nft.name_saved_copy(table))

    flags = choose_table_flags(has_store=stored is not None)
    try:
        owner = stored or connect(NETLINK_NETFILTER)
        owner.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SEND_BUFFER_BYTES)
        for changes in list_transactions(pinned, cluster_port, guests):
            commit(Netlink(owner), [nft.add_table(table, flags), *changes])
    except OSError as error:
        raise _make_nftables_error(error) from None
    return owner


def remove_access_table(interface: str, stored: socket.socket | None) -> None:
    """Remove what an earlier run with --allow has left, if anything."""
    table = name_table(interface)
    nft.delete_if_present(nft.name_saved_copy(table))
    nft.delete_if_present(table, stored)


def empty_sets(owner: socket.socket, pinned: Pinned) -> None:
    """Withdraw the rights that an earlier helper has granted, if none of its peers is left. Raises OSError."""
    names = {name_set(pinned, pattern) for pattern in Policy(pinned.allow).node_patterns}
    commit(Netlink(owner), [nft.flush_set(name_table(pinned.interface), name) for name in names])


def choose_table_flags(*, has_store: bool) -> TableFlag:
    """Return the flags that make a table outlive the helper on this kernel, by trying them. Raises LaunchError if none
    do. `has_store` means that systemd will keep the table's socket open, so the kernel needn't keep the table."""
    try:
        if nft.has_table_flags(TableFlag.OWNER | TableFlag.PERSIST):
            return TableFlag.OWNER | TableFlag.PERSIST
        if has_store and nft.has_table_flags(TableFlag.OWNER):
            return TableFlag.OWNER
    except OSError as error:
        raise _make_nftables_error(error) from None

    raise LaunchError(
        "--allow needs nftables in Linux 6.9, or in Linux 5.12 with a systemd that keeps wesher's netfilter socket, "
        "which SELinux may forbid; its rules would otherwise vanish in a crash, so upgrade the kernel"
    )


def _make_nftables_error(error: OSError) -> LaunchError:
    return LaunchError(
        f"the kernel refuses the rules of --allow: {error.strerror}; it needs the modules nf_tables, nft_ct and "
        "nft_fib_inet"
    )


def list_transactions(pinned: Pinned, cluster_port: int, guests: Sequence[GuestAddress]) -> Iterator[list[Change]]:
    """Yield the transactions that fill a new table, or replace the rules of an existing one. Raises OSError.

    Only the last changes any rule that packets pass, so the rules change all at once. The others each add a set or a
    chain that it refers to, because all of those together wouldn't fit into a message. A set that is still needed keeps
    its addresses, so that none of their packets is lost.
    """
    table = name_table(pinned.interface)
    yield from untracked_flows.list_server_batches(table)

    admissions = _compile(pinned, Policy(pinned.allow, tuple(guests), accepted=pinned.accept_routes))
    parts: list[Chain] = []
    chains = _list_chains(pinned, cluster_port, admissions, parts)

    sets = _describe_sets(table, pinned, admissions)
    present_sets = nft.read_set_names(table) - untracked_flows.SET_NAMES
    for name in sorted(sets.keys() - present_sets):
        yield sets[name]

    parts_by_name = {part.name: part for part in parts}
    present_chains = nft.read_chain_names(table)
    for name, part in parts_by_name.items():
        if name not in present_chains:
            yield [nft.add_chain(table, name), *(nft.add_rule(table, name, rule) for rule in part.rules)]

    switch = []
    for chain in chains:
        switch.append(nft.add_chain(table, chain.name, chain.hook, chain.priority))
        switch.append(nft.flush_chain(table, chain.name))
    obsolete_chains = present_chains - parts_by_name.keys() - {chain.name for chain in chains}
    switch += [nft.delete_chain(table, name) for name in obsolete_chains]
    switch += [nft.delete_set(table, name) for name in present_sets - sets.keys()]
    for chain in chains:
        switch += [nft.add_rule(table, chain.name, rule) for rule in chain.rules]
    yield switch


class _Admissions(NamedTuple):
    """A policy in terms of sets of addresses. Each opening is the name of a set, and what its addresses may reach."""

    node_openings: Sequence[tuple[str, Target]]
    node_sets: Sequence[str]  # which the helper fills
    guest_openings: Sequence[tuple[str, Target]]
    guest_sets: Mapping[str, Sequence[Address]]
    guest_nets: Sequence[Network]


def _compile(pinned: Pinned, policy: Policy) -> _Admissions:
    """Return the policy's grants to nodes, and to the guests of other nodes."""
    addresses: dict[str, list[Address]] = {}  # a guest has one for each of its hubs
    for guest in policy.guests:
        if policy.accepts(guest.address):
            addresses.setdefault(guest.name, []).append(guest.address)

    admitted_guests = list(map(tuple, policy.list_admitted_guests(NameIndex(addresses))))
    members = {}
    for names in set(admitted_guests) - {()}:
        members[names] = [address for name in names for address in addresses[name]]
    set_names = {names: name_guest_set(guests) for names, guests in members.items()}

    guest_openings = []
    for grant, names in zip(policy.grants, admitted_guests, strict=True):
        if names:
            guest_openings.append((set_names[names], grant.target))

    return _Admissions(
        node_openings=[(name_set(pinned, "+".join(grant.names)), grant.target) for grant in policy.node_grants],
        node_sets=[name_set(pinned, pattern) for pattern in policy.node_patterns],
        guest_openings=guest_openings,
        guest_sets={set_names[names]: guests for names, guests in members.items()},
        guest_nets=policy.guest_nets,
    )


def _describe_sets(table: str, pinned: Pinned, admissions: _Admissions) -> dict[str, list[Change]]:
    """Return the transaction that adds each of the sets that the rules need, by its name."""
    overlay = pinned.overlay_net
    pair_set = _name_pair_set(pinned)  # the set with which `_list_icmp_errors` compares two addresses
    sets = {pair_set: [nft.add_pair_set(table, pair_set, overlay, 0, _PAIR_TIMEOUT_MS)]}

    for name, addresses in admissions.guest_sets.items():
        sets[name] = [nft.add_address_set(table, name, overlay, 0), nft.fill_set(table, name, addresses)]
    for name in admissions.node_sets:
        sets[name] = [nft.add_address_set(table, name, overlay, 0)]
    for _, target in admissions.node_openings:  # there is one for every grant, even if it only names guests
        if not target.has_all_ports:
            for ranges in _list_port_ranges(target).values():
                name = _name_port_set(ranges)
                sets[name] = nft.add_port_ranges(table, name, merge_ranges(ranges), 0)
    return sets


def _list_chains(
    pinned: Pinned,
    cluster_port: int,
    admissions: _Admissions,
    parts: list[Chain],
) -> list[Chain]:
    """Return the chains that every table has, with their rules. Those to which they jump are added to `parts`."""
    incoming_rules = [
        *_list_reply_rules(pinned),
        *_list_admission_rules(REQUESTS, pinned, cluster_port, admissions, parts),
    ]
    outgoing_rules = [
        *_list_exemptions_from_answers(pinned),
        *_list_admission_rules(ANSWERS, pinned, cluster_port, admissions, parts),
    ]
    labelling_rules = [
        nft.match_output(pinned.interface) + conditions + nft.set_label(MAYBE_INBOUND)
        for conditions in untracked_flows.list_server_conditions()
    ]
    announcement = nft.match_input(pinned.interface) + nft.change_mark(FILTERED_MARK, is_set=True)
    accept_if_copy = nft.jump(_IF_COPY_CHAIN)
    chains = [
        Chain("announce_filter ", [announcement], Hook.PREROUTING, MARKING_PRIORITY),
        Chain("from_tunnels", [accept_if_copy, *incoming_rules], Hook.PREROUTING, _PRIORITY),
        Chain("to_tunnels", [accept_if_copy, *labelling_rules], Hook.POSTROUTING, _PRIORITY),
        # This has a twin of its own. A rollback to 1.0.0 deletes the chains that it doesn't know in any order, which
        # fails if one jumps to another.
        Chain("answers ", outgoing_rules, Hook.POSTROUTING, _LATE_PRIORITY),
        Chain("from_outside", _list_outside_rules(pinned), Hook.PREROUTING, _PRIORITY),
        Chain(_OWN_ADDRESS_CHAIN, [accept_if_copy, *_list_own_address_rules(pinned)]),
        Chain(_IF_COPY_CHAIN, []),
        # A rollback to 1.0.0 needs this. It would add the chain in the transaction in which it adopts a table that has
        # lost its socket, which the kernel refuses (`nf_tables_addchain`).
        Chain("forged_sources", [], Hook.PREROUTING, -450),
    ]
    return nft.add_twins(chains)


def _name_pair_set(pinned: Pinned) -> str:
    """Return the name of a set of pairs `A . A`. nftables can't compare two fields, but it can look them up there."""
    return f"twins_ipv{pinned.overlay_net.version}"


def _list_reply_rules(pinned: Pinned) -> Iterator[bytes]:
    """Yield the rules that accept a tunnel's replies and ICMP errors, from anybody."""
    yield nft.match_input(pinned.interface, Comparison.NOT_EQUAL) + nft.accept()  # other chains filter these packets
    yield nft.change_mark(FILTERED_MARK, is_set=False)  # the guard has seen it

    # Label the flows that start in a tunnel, so that `match_reply` never matches them. Without the label, a hostile
    # peer and our own compromised agent could reach our SSH port together:
    # 1. The peer has address A, and we have B. The peer sends from A:22 to B's gossip port, as any node may.
    # 2. Our agent swaps the addresses, so that we have A, and the peer has B.
    # 3. The peer sends from B's gossip port to A:22. The kernel takes that for a reply to step 1, and lets it in.
    yield nft.match_state(State.NEW) + nft.set_label(MAYBE_INBOUND)

    yield match_reply() + nft.accept()
    for conditions in _list_icmp_errors(pinned):
        yield conditions + nft.accept()


def _list_exemptions_from_answers(pinned: Pinned) -> list[bytes]:
    """Return the rules that accept every outgoing packet but a server's answers into a tunnel."""
    is_own_flow = nft.match_direction(Direction.ORIGINAL) + nft.match_without_label(MAYBE_INBOUND)
    return [
        nft.match_output(pinned.interface, Comparison.NOT_EQUAL) + nft.accept(),
        is_own_flow + nft.accept(),
        # This spares ICMP errors, and a flow's first packet: the kernel forgets a flow if that is dropped, and its
        # label with it.
        nft.match_other_state(State.ESTABLISHED) + nft.accept(),
    ]


def _list_admission_rules(
    leg: Leg,
    pinned: Pinned,
    cluster_port: int,
    admissions: _Admissions,
    parts: list[Chain],
) -> Iterator[bytes]:
    """Yield the rules that accept one `leg` of the flows that peers may start, and drop all else. The chains to which
    they jump are added to `parts`."""
    overlay = pinned.overlay_net
    is_served_here = nft.match_local_route(leg.server_route)  # the slowest condition, so it comes last

    yield match_ping(overlay, leg) + is_served_here + nft.accept()

    # Guests get what the access rules grant them. Everything else from their networks is dropped.
    for_guests: list[bytes] = []
    for set_name, target in admissions.guest_openings:
        for_guests += _admit(leg, pinned, set_name, target)
    yield from _split_up(for_guests, parts)
    for net in admissions.guest_nets:
        yield nft.match_family(net) + leg.load_client(net) + nft.compare_network(net) + nft.count_and_drop()

    # Every node may reach wesher's own ports. Anything more takes an access rule.
    for conditions in list_own_ports(cluster_port, pinned.wireguard_port, leg):
        yield conditions + is_served_here + nft.accept()
    for_nodes: list[bytes] = []
    for set_name, target in admissions.node_openings:
        for_nodes += _admit(leg, pinned, set_name, target)
    yield from _split_up(for_nodes, parts)
    yield nft.count_and_drop()


def _split_up(rules: Sequence[bytes], parts: list[Chain]) -> Iterator[bytes]:
    """Yield the `rules` or, if they are many, jumps to chains that hold them, which are added to `parts`.

    Such a chain is named after its rules, so it never changes, and can be written before the table switches to it.
    """
    if len(rules) <= _MAX_RULES_PER_CHAIN:
        yield from rules
        return
    for start in range(0, len(rules), _MAX_RULES_PER_CHAIN):
        some_rules = rules[start : start + _MAX_RULES_PER_CHAIN]
        name = f"rules_{sha256(b''.join(some_rules)).hexdigest()}"
        parts.append(Chain(name, some_rules))
        yield nft.jump(name)


def _list_icmp_errors(pinned: Pinned) -> Iterator[bytes]:
    """Yield the conditions under which an ICMP error is accepted.

    An ICMP error is about a flow, whose *far end* is the address beyond the tunnel. The error is accepted if:
    1. Its sender is the far end. Otherwise a hostile node A could send an error about our flow with node B, and so
       lower our path MTU to B.
    2. Or the far end is in an accepted subnet, because any router on the way there may report an error.
    """
    overlay = pinned.overlay_net
    sender = nft.load_source(overlay)
    is_icmp_from_overlay = nft.match_family(overlay) + nft.match_icmp(overlay) + sender + nft.compare_network(overlay)

    # nftables can't compare two fields. So the rule adds the pair (sender, sender) to a set, and then looks up the
    # pair (sender, far end), which it only finds if the two are equal.
    pair_set = _name_pair_set(pinned)
    add_sender_pair = sender + nft.load_source(overlay, is_second=True) + nft.update_set(pair_set)

    # The error travels in the flow's original direction if the far end started the flow, and in its reply direction
    # if we did. Either way, the source address that the kernel tracks for the error's direction is the far end.
    for direction in Direction:
        is_related = nft.match_state(State.RELATED) + nft.match_direction(direction)

        # Case 1: the sender is the far end.
        sender_and_far_end = sender + nft.load_tracked_source(overlay, direction, is_second=True)
        is_sender_far_end = sender_and_far_end + nft.look_up(pair_set)
        yield is_related + is_icmp_from_overlay + add_sender_pair + is_sender_far_end

        # Case 2: the far end is in an accepted subnet, and outside the overlay net.
        for subnet in pinned.accepted_subnets:
            far_end = nft.load_tracked_source(subnet, direction)
            is_in_subnet = far_end + nft.compare_network(subnet)
            if subnet.version == overlay.version:  # the subnet may overlap the overlay net
                is_in_subnet += far_end + nft.compare_network(overlay, Comparison.NOT_EQUAL)
            yield is_related + nft.match_icmp(subnet) + is_in_subnet


def _admit(leg: Leg, pinned: Pinned, set_name: str, target: Target) -> Iterator[bytes]:
    """Yield the nftables rules that let the addresses in a set reach the `target`."""
    overlay = pinned.overlay_net
    conditions = nft.match_family(overlay) + leg.load_client(overlay) + nft.look_up(set_name)
    verdict = nft.accept()
    if target.destination is not None:
        conditions += leg.load_server(overlay) + nft.compare_network(target.destination)
    elif pinned.advertised:  # on any other node, the guard has dropped the packets for other hosts
        verdict = nft.match_local_route(leg.server_route) + verdict  # the slowest condition comes last

    if target.has_all_ports:
        yield conditions + verdict
        return
    for protocol, ranges in _list_port_ranges(target).items():
        is_to_port = nft.match_field_in_set(leg.server_port, _name_port_set(ranges))
        yield nft.match_protocol(protocol) + conditions + is_to_port + verdict


def _list_port_ranges(target: Target) -> dict[int, Ranges]:
    """Return the target's ports by the number of their protocol. A protocol without any is left out."""
    ranges = {socket.IPPROTO_TCP: target.ports.select("tcp"), socket.IPPROTO_UDP: target.ports.select("udp")}
    return {protocol: some for protocol, some in ranges.items() if some}


def _name_port_set(ports: Ranges) -> str:
    text = str(Ports.of(ports)).replace("+", "_")
    if len(ports) > _MAX_PORTS_IN_NAME:  # a name has at most 255 bytes
        text = sha256(text.encode()).hexdigest()
    return f"ports_{text}"


def _list_outside_rules(pinned: Pinned) -> list[bytes]:
    """Return the rules that pick out the packets for the overlay address that didn't come through a tunnel."""
    rules = [nft.match_input(name) + nft.accept() for name in (pinned.interface, "lo")]
    for address in list_own_addresses(pinned):
        is_for_address = nft.load_destination(address) + nft.compare(address.network_address.packed)
        rules.append(nft.match_family(address) + is_for_address + nft.go_to(_OWN_ADDRESS_CHAIN))
    return rules


def _list_own_address_rules(pinned: Pinned) -> Iterator[bytes]:
    """Yield the rules for packets that are sent to this node's overlay address, but arrive outside the tunnels.

    Packets for addresses that the node may have had earlier come here too, because a container's port stays published
    on an address that the node has given up.
    """
    # Accept the packet if its destination isn't our overlay address, but a peer's or that of the receiving interface.
    yield nft.match_route_through(RouteKey.DESTINATION, pinned.interface) + nft.accept()
    yield nft.match_local_route(RouteKey.DESTINATION | RouteKey.INPUT_INTERFACE) + nft.accept()

    # Accept a reply, unless its source is routed through a tunnel, in which case it should have arrived there.
    is_from_outside = nft.match_route_through(RouteKey.SOURCE, pinned.interface, Comparison.NOT_EQUAL)
    yield match_reply() + is_from_outside + nft.accept()

    # Accept packets from trusted interfaces (trusted_links.py), which are known by their group or by the prefix of
    # their name. A lookalike has such a prefix without being trusted, so its packets are dropped first.
    yield nft.match_input_group(TRUSTED_GROUP) + nft.accept()
    for _, name in socket.if_nameindex():
        if is_lookalike(name):
            yield nft.match_input(name) + nft.count_and_drop()
    for prefix in TRUSTED_PREFIXES:
        yield nft.match_input_prefix(prefix) + nft.accept()
    yield nft.count_and_drop()
