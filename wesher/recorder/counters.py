"""The nftables table in which the kernel counts connections. It only watches: none of its rules drops or changes a
packet, so the access rules work the same with or without it.

It has a chain on either side of the tables that filter, which are those of launcher/firewall/access_table.py and
gateway/rules.py. What the first chain has counted and the second hasn't, was refused in between.

    stage       counts
    attempted   the first packet of each flow, before the filters
    admitted    the same, after them
    active      later packets after them, which show that a connection is in use, and not just a scanner's probe

Each stage has four sets, which the kernel fills:

    ports       the TCP and UDP flows: source, destination, protocol and port, with a counter
    others      the same for other protocols, without a port
    quota       a limit for each source on how many elements it may add to those two
    overflow    the sources that have exceeded it, or have found a set full

To read the counts, we switch all rules to fresh sets in one transaction, so no packet is missed. The table belongs to
our netlink socket, which systemd keeps. It therefore survives `nft flush ruleset`, and counts on while we restart.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator, Sequence
from enum import StrEnum, auto
from ipaddress import ip_address
from typing import Final, NamedTuple

from privhelper.access import commit
from privhelper.bounds import Address, Network
from privhelper.netlink import Change, Netlink
from wesher.common.config.guests import GUESTS_INTERFACE
from wesher.common.config.options import DNS_PORT
from wesher.common.host import nftables as nft
from wesher.common.host.nftables import Chain, Hook, RouteKey, State, Status, TableFlag
from wesher.launcher.firewall.access_matches import list_own_ports, match_ping, match_reply

MAX_FLOWS_PER_SOURCE: Final = 1024
"""In each stage, between two readings. A set holds 65,535, so it takes many sources to crowd out another."""

_BEFORE_FILTERS: Final = -161  # after connection tracking
_AFTER_FILTERS: Final = -108  # and before any DNAT, so both chains see the same destination

_MAX_ADDRESSES_PER_MESSAGE: Final = 2048  # a netlink attribute holds 64 KiB

_SET_KINDS: Final = ("quota", "overflow", "ports", "others")


class Stage(StrEnum):
    ATTEMPTED = auto()
    ADMITTED = auto()
    ACTIVE = auto()


class Flow(NamedTuple):
    source: Address
    destination: Address
    protocol: int
    port: int


class Tally(NamedTuple):
    """What one stage has counted, and the sources of which it has missed some packets."""

    counts: dict[Flow, int]
    overflowed: set[Address]


class Scope(NamedTuple):
    """What is counted: all that arrives through the tunnels, and what guests send to this node, its `subnets` or the
    other nodes' `public_addresses`.

    That leaves out the rest of the guests' traffic through the exit, and what they send to other nodes through the
    tunnels, because those keep their own record.
    """

    interface: str
    net: Network
    cluster_port: int
    wireguard_port: int
    counts_guests: bool = True
    subnets: Sequence[Network] = ()
    name_server: Address | None = None
    public_addresses: Sequence[Address] = ()


class Counters:
    """The table for the service `unit`, which the socket `owner` owns. Methods raise OSError if the kernel refuses."""

    def __init__(self, owner: socket.socket, unit: str) -> None:
        self._netfilter = Netlink(owner)
        self._table = f"wesher-connections/{unit.replace('@', '.')} "  # for the space, see firewall/access_names.py
        self._scope: Scope | None = None
        self._suffix = ""  # of the sets that the kernel is filling

    def read_mark(self) -> str:
        """Return a text that changes whenever a recorder starts or takes any counts, or "" if there is no table."""
        return "+".join(sorted({name.rpartition("_")[2] for name in nft.read_set_names(self._table)}))

    def remove(self) -> None:
        nft.delete_if_present(self._table, self._netfilter.socket)

    def read(self, scope: Scope) -> dict[Stage, Tally]:
        """Return what was counted up to now, and count the `scope` from now on. Call `discard` once that is stored.

        If there is nothing new, the table stays as it is, because every change wakes the host's other firewalls.
        """
        if scope != self._scope or not self._is_empty():
            self._switch(scope)

        tallies = {stage: Tally({}, set()) for stage in Stage}
        for name in self._list_former_sets():  # a recorder that was killed may have left some too
            stage, kind, _ = name.split("_")
            tally = tallies[Stage(stage)]
            for key, count in nft.read_elements(self._table, name).items():
                if kind == "overflow":
                    tally.overflowed.add(ip_address(key))
                elif kind != "quota":
                    flow = _decode_flow(key, has_port=kind == "ports")
                    tally.counts[flow] = tally.counts.get(flow, 0) + count
        return tallies

    def discard(self) -> None:
        """Delete the counts that `read` has returned."""
        if names := self._list_former_sets():
            commit(self._netfilter, [nft.delete_set(self._table, name) for name in names])

    def _is_empty(self) -> bool:
        names = (_name_set(stage, kind, self._suffix) for kind in ("quota", "overflow") for stage in Stage)
        return not any(nft.read_elements(self._table, name) for name in names)

    def _list_former_sets(self) -> list[str]:
        return [name for name in nft.read_set_names(self._table) if not name.endswith(self._suffix)]

    def _switch(self, scope: Scope) -> None:
        if self._scope is None:
            nft.delete_if_present(nft.name_saved_copy(self._table))
        suffix = os.urandom(4).hex()
        commit(self._netfilter, _list_changes(self._table, scope, suffix))
        self._scope = scope
        self._suffix = suffix


def _name_set(stage: Stage, kind: str, suffix: str) -> str:
    return f"{stage}_{kind}_{suffix}"


def _decode_flow(key: bytes, *, has_port: bool) -> Flow:
    """Decode what `nft.load_flow` has loaded, in which the protocol and the port are each padded to four bytes."""
    port = 0
    if has_port:
        port = int.from_bytes(key[-4:-2])
        key = key[:-4]
    addresses = key[:-4]
    middle = len(addresses) // 2
    return Flow(ip_address(addresses[:middle]), ip_address(addresses[middle:]), protocol=key[-4], port=port)


def _list_changes(table: str, scope: Scope, suffix: str) -> Iterator[Change]:
    """Yield the transaction that creates the table if need be, adds the sets with this `suffix`, and uses them."""
    yield nft.add_table(table, TableFlag.OWNER)
    for stage in Stage:
        yield nft.add_flow_set(table, _name_set(stage, "ports", suffix), scope.net, has_port=True)
        yield nft.add_flow_set(table, _name_set(stage, "others", suffix), scope.net, has_port=False)
        yield nft.add_source_set(table, _name_set(stage, "quota", suffix), scope.net)
        yield nft.add_source_set(table, _name_set(stage, "overflow", suffix), scope.net)

    # After a rollback, an older recorder takes every set here for counts, unless it is named like a quota.
    public_set = _name_set(Stage.ADMITTED, "quota", f"00{suffix}")
    yield nft.add_source_set(table, public_set, scope.net)
    addresses = [address for address in scope.public_addresses if address.version == scope.net.version]
    for start in range(0, len(addresses), _MAX_ADDRESSES_PER_MESSAGE):
        yield nft.fill_set(table, public_set, addresses[start : start + _MAX_ADDRESSES_PER_MESSAGE])

    links = [scope.interface, GUESTS_INTERFACE] if scope.counts_guests else [scope.interface]
    is_first = nft.match_status(Status.CONFIRMED, is_set=False)  # the kernel confirms a flow once a packet has passed
    before = [is_first + nft.match_input(link) + nft.go_to(Stage.ATTEMPTED) for link in links]
    after = [nft.match_input(link) + nft.go_to("passed") for link in links]
    passed = [
        is_first + nft.go_to(Stage.ADMITTED),
        match_reply() + nft.accept(),
        nft.match_state(State.INVALID | State.RELATED) + nft.accept(),
        nft.match_protocol(socket.IPPROTO_TCP) + nft.match_state(State.NEW) + nft.accept(),  # a repeated SYN
        nft.go_to(Stage.ACTIVE),
    ]
    chains = [
        Chain("before", before, Hook.PREROUTING, _BEFORE_FILTERS),
        Chain("after", after, Hook.PREROUTING, _AFTER_FILTERS),
        Chain("passed", passed),
        Chain("exemptions", list(_list_exemptions(scope, public_set))),
        *(Chain(stage, list(_list_counting_rules(stage, scope.net, suffix))) for stage in Stage),
    ]

    for chain in chains:
        yield nft.add_chain(table, chain.name, chain.hook, chain.priority)
        yield nft.flush_chain(table, chain.name)
    for chain in chains:
        for rule in chain.rules:
            yield nft.add_rule(table, chain.name, rule)


def _list_counting_rules(stage: Stage, net: Network, suffix: str) -> Iterator[bytes]:
    """Yield the rules of one stage. `accept` only ends this table's interest in a packet."""
    quota, overflow, ports, others = (_name_set(stage, kind, suffix) for kind in _SET_KINDS)
    family = nft.match_family(net)
    is_tcp = nft.match_protocol(socket.IPPROTO_TCP)
    is_udp = nft.match_protocol(socket.IPPROTO_UDP)
    is_other = nft.match_other_protocol(socket.IPPROTO_TCP) + nft.match_other_protocol(socket.IPPROTO_UDP)
    cases = [
        (is_tcp + family, nft.load_flow(net, has_port=True), ports),
        (is_udp + family, nft.load_flow(net, has_port=True), ports),
        (is_other + family, nft.load_flow(net, has_port=False), others),
    ]

    # Nearly every packet ends here, because finding an element also advances its counter.
    for condition, flow, name in cases:
        yield condition + flow + nft.look_up(name) + nft.accept()

    yield nft.jump("exemptions")
    is_within_quota = nft.load_source(net) + nft.add_to_set(quota, nft.limit_packets(MAX_FLOWS_PER_SOURCE))
    for condition, flow, name in cases:
        yield condition + is_within_quota + flow + nft.add_to_set(name, nft.count_packets()) + nft.accept()
    yield family + nft.load_source(net) + nft.add_to_set(overflow)


def _list_exemptions(scope: Scope, public_set: str) -> Iterator[bytes]:
    """Yield the rules that accept what is not recorded, and return for all else."""
    is_local = nft.match_local_route(RouteKey.DESTINATION)
    from_tunnel = nft.match_input(scope.interface)

    # Pings and wesher's own traffic need no rule.
    yield match_ping(scope.net) + is_local + nft.accept()
    for to_own_port in list_own_ports(scope.cluster_port, scope.wireguard_port):
        yield from_tunnel + nft.match_source(scope.net) + to_own_port + is_local + nft.accept()
    yield from_tunnel + nft.leave_chain()

    # What is left comes from a guest.
    if scope.name_server is not None and scope.name_server.version == scope.net.version:
        to_server = (
            nft.match_family(scope.net) + nft.load_destination(scope.net) + nft.compare(scope.name_server.packed)
        )
        for protocol in (socket.IPPROTO_TCP, socket.IPPROTO_UDP):
            yield to_server + nft.match_ports(protocol, DNS_PORT, DNS_PORT) + nft.accept()
    yield is_local + nft.leave_chain()
    yield nft.match_route_through(RouteKey.DESTINATION, scope.interface) + nft.accept()
    for subnet in scope.subnets:
        yield nft.match_destination(subnet) + nft.leave_chain()
    yield nft.match_family(scope.net) + nft.load_destination(scope.net) + nft.look_up(public_set) + nft.leave_chain()
    yield nft.accept()
