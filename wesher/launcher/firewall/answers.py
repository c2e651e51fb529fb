"""The chains that tell an answer from everything else that is addressed to an accepted subnet.

A host that calls from outside the tunnels may have an address in such a subnet, as the neighbours in the office do. Its
answers must go back the way it came, and nothing else may. These chains mark each packet accordingly, and the routing
rules (wesher/warden/subnet_rules.py) follow the marks.

The kernel's connection tracking would apply to all of the host's traffic, and drop visitors once its table is full. So
the flows of accepted subnets are tracked in sets of our own, which drop nothing. A flow is noted as its packet arrives,
after any NAT and the host's own firewall, and on one of two *sides*: outside, or the tunnel. A packet is an answer if
its flow is known from outside and not from the tunnel, so a stranger can't take over a flow that is under way.

This host's TCP servers need no state, so that logins which are older than these chains go on. A connection that the
host opens takes the tunnel, and so a later segment that doesn't come from the overlay address is an answer. The same
goes for ICMP. But NAT can send a client with another address into the tunnel, as for a Kubernetes service. So a segment
is no such answer if its ports are those of a client, or if its flow is known from the tunnel.

A UDP server on the wildcard address gets its source address from the route, and thus the overlay address. So its
answers are given the address that was called.

A socket that is bound to an interface ignores routes, and another VPN's routing rule can get ahead of ours. The last
chain drops such packets.

Each step has a priority of its own, because there are two copies of these chains (tables.py) and more for other meshes,
and each may know different flows.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from ipaddress import ip_network
from socket import IPPROTO_ICMPV6, IPPROTO_TCP, IPPROTO_UDP
from typing import Final, NamedTuple

from privhelper.access import commit
from privhelper.bounds import Network
from privhelper.netlink import Change
from wesher.common.config.options import DNS_PORT, OPTIONS_BY_NAME
from wesher.common.host import nftables as nft
from wesher.common.host.nftables import Chain, Comparison, Hook, KeyPart, RouteKey
from wesher.common.host.socket_table import FIRST_EPHEMERAL_PORT
from wesher.launcher.firewall.names import name_lasting_table
from wesher.warden.options import Pinned
from wesher.warden.subnet_rules import ANSWER_MARK, DHCP_PORTS, JUDGED_MARK

_SOURCE_PRIORITY: Final = -400  # before connection tracking, which must see the right address
_MARK_PRIORITY: Final = -99  # and the next two: after the destination has been translated
_NOTE_PRIORITY: Final = 90  # after the host's own filters, and before the source is translated
PERMIT_PRIORITY: Final = 200
"""Where a chain at the hook `postrouting` can set ANSWER_MARK, to let a packet pass the last chain."""

_DEFAULT_INTERFACE: Final = OPTIONS_BY_NAME["interface"].default
_GUESTS_INTERFACE: Final = "wesher-guests"

_FAMILIES: Final = {4: ip_network("0.0.0.0/0"), 6: ip_network("::/0")}
_ECHO_REQUEST: Final = {4: 8, 6: 128}
_NEIGHBOUR_DISCOVERY: Final = (133, 137)  # the first and the last type
_TCP_SYN, _TCP_ACK = 2, 16
_MINUTE_MS: Final = 60_000

_OUTSIDE, _TUNNEL = "outside", "tunnel"

_FROM_TUNNEL_MARK: Final = 1 << 27
"""On a forwarded packet, this tells the other meshes of this host that it didn't come from outside."""


class _Flows(NamedTuple):
    """A kind of flow, with the key of an arriving packet and the time for which a silent flow is remembered."""

    name: str
    condition: bytes
    key: tuple[KeyPart, ...]
    timeout_ms: int

    def name_set(self, side: str, family: Network) -> str:
        return f"{self.name}_{side}_ipv{family.version}"

    def note(self, side: str, family: Network) -> bytes:
        key = nft.load_key(family, self.key)
        return self.condition + nft.match_family(family) + key + nft.update_set(self.name_set(side, family))

    def match(self, side: str, family: Network) -> bytes:
        is_known = nft.load_key(family, self.key) + nft.look_up(self.name_set(side, family))
        return self.condition + nft.match_family(family) + is_known

    def load_reply(self, family: Network) -> bytes:
        return nft.load_key(family, [part.opposite for part in self.key])

    def match_reply(self, side: str, family: Network) -> bytes:
        is_known = self.load_reply(family) + nft.look_up(self.name_set(side, family))
        return self.condition + nft.match_family(family) + is_known


_ADDRESSES: Final = (KeyPart.SOURCE, KeyPart.DESTINATION)
_PORTS: Final = (KeyPart.SOURCE_PORT, KeyPart.DESTINATION_PORT)
_IS_TCP: Final = nft.match_protocol(IPPROTO_TCP)
_IS_UDP: Final = nft.match_protocol(IPPROTO_UDP)
_IS_OTHER: Final = nft.match_other_protocol(IPPROTO_TCP) + nft.match_other_protocol(IPPROTO_UDP)
_IS_SYN: Final = _IS_TCP + nft.match_tcp_flags(_TCP_SYN | _TCP_ACK, _TCP_SYN)

# The timeouts are those of the kernel's tracking. TCP ignores the client's port, so closed connections don't pile up,
# and only counts a caller as established with its second segment, so that a port scan is soon forgotten.
_TCP: Final = _Flows("tcp", _IS_TCP, (*_ADDRESSES, KeyPart.DESTINATION_PORT), 5 * 24 * 60 * _MINUTE_MS)
_OPENING: Final = _Flows("opening", _IS_TCP, _TCP.key, 2 * _MINUTE_MS)
_SERVERS: Final = _Flows("servers", _IS_TCP, (*_ADDRESSES, KeyPart.SOURCE_PORT), _TCP.timeout_ms)
_UDP: Final = _Flows("udp", _IS_UDP, (*_ADDRESSES, *_PORTS), 2 * _MINUTE_MS)
_OTHER: Final = _Flows("other", _IS_OTHER, (*_ADDRESSES, KeyPart.PROTOCOL), 10 * _MINUTE_MS)
_KINDS: Final = {_OUTSIDE: (_TCP, _OPENING, _UDP, _OTHER), _TUNNEL: (_TCP, _SERVERS, _UDP, _OTHER)}

# Calls by broadcast or multicast, which are answered from another address than the one that was called.
_GROUP_CALLS: Final = _Flows("group_calls", _IS_UDP, (KeyPart.SOURCE, *_PORTS), _UDP.timeout_ms)

# The calls to wildcard UDP servers, and a map to the address that was called. One map would do, but nft 1.0 crashes on
# a saved rule that updates a map with so long a key.
_CALLS: Final = _Flows("calls", _IS_UDP, (KeyPart.SOURCE, *_PORTS), _UDP.timeout_ms)
_CALLED: Final = _Flows("called", _IS_UDP, _PORTS, _UDP.timeout_ms)


@dataclass(frozen=True, slots=True)
class Answers:
    """What the chains depend on. `routes` and `agent_uid` are those of `Guard`."""

    pinned: Pinned
    routes: Sequence[Network] = ()
    own_addresses: Sequence[Network] = ()  # the overlay addresses that the node can have
    agent_uid: int | None = None

    @property
    def families(self) -> list[Network]:
        return [_FAMILIES[version] for version in sorted({net.version for net in self.pinned.accepted_subnets})]


def load_at_boot(pinned: Pinned) -> None:
    """Load these chains in place of the lasting copy of the firewall, unless that exists. Raises OSError."""
    table = name_lasting_table(pinned.interface)
    if nft.read_chain_names(table):
        return
    chains = nft.add_twins(list_chains(Answers(pinned)))
    with nft.open_netfilter() as netfilter:
        commit(netfilter, nft.replace_table(table, nft.TableFlag(0), chains, add_sets(pinned, table)))


def add_sets(pinned: Pinned, table: str) -> Iterator[Change]:
    """Yield the changes that add the sets which the chains need."""
    for family in Answers(pinned).families:
        for side, kinds in _KINDS.items():
            for flows in kinds:
                yield nft.add_tracking_set(table, flows.name_set(side, family), family, flows.key, flows.timeout_ms)
        for flows in (_GROUP_CALLS, _CALLS, _CALLED):
            name = flows.name_set(_OUTSIDE, family)
            yield nft.add_tracking_set(table, name, family, flows.key, flows.timeout_ms, is_map=flows is _CALLED)


def list_chains(answers: Answers) -> list[Chain]:
    """Return the chains for the family `inet`, without their twins (`nft.add_twins`). Raises OSError."""
    interface = answers.pinned.interface
    chains = []
    if interface != _DEFAULT_INTERFACE:  # another mesh may accept a subnet around ours, and only knows the usual name
        permit = nft.match_output(interface) + nft.change_mark(ANSWER_MARK, is_set=True)
        chains.append(Chain("permit_tunnel", [permit], Hook.POSTROUTING, PERMIT_PRIORITY))

    needs_linux_5_2 = Chain("probe", [nft.match_output_kind("bridge")], Hook.OUTPUT, type="route")
    if not answers.pinned.accept_routes or not nft.can_load(needs_linux_5_2):
        return chains

    to_subnets = [nft.match_destination(subnet) for subnet in answers.pinned.accepted_subnets]
    from_subnets = [nft.match_source(subnet) for subnet in answers.pinned.accepted_subnets]

    def add_step(
        name: str, selection: list[bytes], rules: list[bytes], hook: Hook, priority: int, kind: str = "filter"
    ) -> None:
        chains.append(Chain(f"{name} ", rules))
        entries = [condition + nft.go_to(f"{name} ") for condition in selection]
        chains.append(Chain(f"select_{name}", entries, hook, priority, kind))

    mark_as_answer = nft.change_mark(ANSWER_MARK, is_set=True)
    recognise = _match_replies(answers, _OUTSIDE, then=mark_as_answer)
    overrule = _match_replies(answers, _TUNNEL, then=nft.change_mark(ANSWER_MARK, is_set=False))

    # Arriving packets.
    chains.append(Chain(f"note_{_OUTSIDE} ", list(_list_outside_notes(answers))))
    chains.append(Chain(f"note_{_TUNNEL} ", list(_list_tunnel_notes(answers))))
    chains.append(Chain("note_side ", list(_list_side_rules(answers.pinned))))
    add_step("note_input", from_subnets, list(_list_input_rules(answers)), Hook.INPUT, _NOTE_PRIORITY)
    claim = nft.match_input(interface) + nft.change_mark(_FROM_TUNNEL_MARK, is_set=True)
    add_step("claim", from_subnets, [claim], Hook.FORWARD, _NOTE_PRIORITY - 1)
    add_step("note_forward", from_subnets, [nft.go_to("note_side ")], Hook.FORWARD, _NOTE_PRIORITY)

    # Packets that this host forwards. Other programs, such as Cilium, use the same bits of the mark.
    judge = [nft.match_destination(part) + nft.accept() for part in answers.pinned.inside_parts]
    judge.append(nft.match_local_route(RouteKey.DESTINATION) + nft.accept())
    judge.append(nft.change_mark(ANSWER_MARK, is_set=False) + nft.change_mark(JUDGED_MARK, is_set=True))
    add_step("judge_forwarded", to_subnets, judge, Hook.PREROUTING, _MARK_PRIORITY)
    add_step("recognise", to_subnets, recognise, Hook.PREROUTING, _MARK_PRIORITY + 1)
    add_step("overrule", to_subnets, overrule, Hook.PREROUTING, _MARK_PRIORITY + 2)

    # firewalld checks the reverse path of IPv6 itself, with the packet's mark.
    from_ipv6 = [nft.match_source(subnet) for subnet in answers.pinned.accepted_subnets if subnet.version == 6]
    if from_ipv6:
        is_call = nft.match_input(interface, Comparison.NOT_EQUAL) + nft.match_local_route(RouteKey.DESTINATION)
        add_step("admit", from_ipv6, [is_call + mark_as_answer], Hook.PREROUTING, _MARK_PRIORITY)

    # This host's own packets. The kernel routes one again if a chain of the type "route" changes its mark.
    chains.append(Chain("restore_source ", list(_list_source_rules(answers))))
    add_step("find_call", to_subnets, list(_list_call_rules(answers)), Hook.OUTPUT, _SOURCE_PRIORITY)
    unmark = nft.change_mark(ANSWER_MARK | JUDGED_MARK, is_set=False)
    add_step("unmark_own", to_subnets, [unmark], Hook.OUTPUT, _MARK_PRIORITY)
    recognise_own = [_GROUP_CALLS.match_reply(_OUTSIDE, family) + mark_as_answer for family in answers.families]
    recognise_own += [*recognise, *_list_stateless_rules(answers)]
    add_step("recognise_own", to_subnets, recognise_own, Hook.OUTPUT, _MARK_PRIORITY + 1)
    judge_own = [*overrule, *_list_rerouting_rules(answers)]
    add_step("judge_own", to_subnets, judge_own, Hook.OUTPUT, _MARK_PRIORITY + 2, "route")

    add_step("stop_leak", to_subnets, list(_list_leak_rules(answers)), Hook.POSTROUTING, PERMIT_PRIORITY + 1)
    return chains


def list_passing_rules(answers: Answers) -> list[bytes]:
    """Return the guard's rules that let another host answer a caller from an accepted subnet, for whom this host
    routes. The guard comes before the marks, and would take such a packet for one that is bound for the tunnel."""
    overrule = _match_replies(answers, _TUNNEL, then=nft.count_and_drop())
    return overrule + _match_replies(answers, _OUTSIDE, then=nft.accept())


def _match_replies(answers: Answers, side: str, *, then: bytes) -> list[bytes]:
    """Return the rules that apply `then` to the replies in the flows of a `side`."""
    rules = []
    for family in answers.families:
        for flows in _KINDS[side]:
            rules.append(flows.match_reply(side, family) + then)
    return rules


def _list_input_rules(answers: Answers) -> Iterator[bytes]:
    """Yield the rules that note the flows of this host's own sockets."""
    yield nft.match_input("lo") + nft.accept()

    if answers.own_addresses:
        is_call = nft.match_input(answers.pinned.interface, Comparison.NOT_EQUAL) + _IS_UDP
        is_call += nft.match_local_route(RouteKey.DESTINATION) + _match_wildcard_server()
        for family in answers.families:
            note_address = nft.load_key(family, _CALLED.key)
            note_address += nft.update_address_map(_CALLED.name_set(_OUTSIDE, family), family, KeyPart.DESTINATION)
            yield is_call + _CALLS.note(_OUTSIDE, family) + note_address

    for family in answers.families:
        yield nft.match_for_many_hosts() + _GROUP_CALLS.note(_OUTSIDE, family)
    yield nft.match_other_protocol(IPPROTO_TCP) + nft.go_to("note_side ")

    # TCP only needs state where `_list_stateless_rules` would be wrong.
    yield nft.match_input(answers.pinned.interface) + nft.match_destination(answers.pinned.overlay_net) + nft.accept()
    yield nft.match_input(answers.pinned.interface) + nft.go_to("note_side ")
    yield _match_client(nft.DESTINATION_PORT, nft.SOURCE_PORT) + nft.go_to("note_side ")
    for subnet in answers.routes:
        yield nft.match_destination(subnet) + nft.go_to("note_side ")


def _match_wildcard_server() -> bytes:
    """Match a packet that a socket on the wildcard address is waiting for, so that a stranger can't lay claim to the
    flows that programs will start later. Where the kernel can't tell, at least leave out the ports of clients."""
    is_awaited = nft.match_wildcard_socket()
    if nft.can_load(Chain("probe", [is_awaited], Hook.INPUT), nft_version=(0, 9, 7)):
        return is_awaited
    return nft.match_field(nft.DESTINATION_PORT, FIRST_EPHEMERAL_PORT - 1, Comparison.AT_MOST)


def _list_side_rules(pinned: Pinned) -> Iterator[bytes]:
    yield nft.match_input(pinned.interface) + nft.go_to(f"note_{_TUNNEL} ")
    yield nft.match_mark(_FROM_TUNNEL_MARK) + nft.accept()
    for part in pinned.inside_parts:  # all packets for these go directly
        yield nft.match_source(part) + nft.accept()
    yield nft.go_to(f"note_{_OUTSIDE} ")


def _list_outside_notes(answers: Answers) -> Iterator[bytes]:
    for family in answers.families:
        yield _UDP.note(_OUTSIDE, family)
        yield _OTHER.note(_OUTSIDE, family)
        yield _IS_SYN + _OPENING.note(_OUTSIDE, family)
    yield _IS_SYN + nft.accept()

    # A high port must have been called, or this would note the replies to every client in a virtual machine.
    is_for_server = nft.match_field(nft.DESTINATION_PORT, FIRST_EPHEMERAL_PORT - 1, Comparison.AT_MOST)
    for family in answers.families:
        for condition in (_IS_TCP + is_for_server, _TCP.match(_OUTSIDE, family), _OPENING.match(_OUTSIDE, family)):
            yield condition + _TCP.note(_OUTSIDE, family) + nft.accept()


def _list_tunnel_notes(answers: Answers) -> Iterator[bytes]:
    is_for_client = _match_client(nft.DESTINATION_PORT, nft.SOURCE_PORT)
    for family in answers.families:
        yield is_for_client + _SERVERS.note(_TUNNEL, family) + nft.accept()
        for flows in (_TCP, _UDP, _OTHER):
            yield flows.note(_TUNNEL, family)


def _match_client(port: tuple[int, int], other_port: tuple[int, int]) -> bytes:
    """Match a TCP segment in which the field `port` looks like a client's, and the other like a server's."""
    # With AT_LEAST, nft would list the two comparisons as one range, and then refuse to load that.
    is_high = nft.match_field(port, FIRST_EPHEMERAL_PORT - 1, Comparison.GREATER)
    return _IS_TCP + is_high + nft.match_field(other_port, FIRST_EPHEMERAL_PORT - 1, Comparison.AT_MOST)


def _list_call_rules(answers: Answers) -> Iterator[bytes]:
    """Yield the rules that pick out the answers of wildcard UDP servers."""
    for family in answers.families:
        yield _UDP.match_reply(_TUNNEL, family) + nft.accept()
        yield _CALLS.match_reply(_OUTSIDE, family) + nft.go_to("restore_source ")


def _list_source_rules(answers: Answers) -> Iterator[bytes]:
    """Yield the rules that replace the overlay address of such an answer with the address that was called."""
    for family in answers.families:
        restore = _CALLED.load_reply(family) + nft.set_source_from_map(_CALLED.name_set(_OUTSIDE, family), family)
        for address in answers.own_addresses:
            if address.version == family.version:
                yield nft.match_source(address) + _IS_UDP + restore


def _list_stateless_rules(answers: Answers) -> Iterator[bytes]:
    """Yield the rules that mark this host's own TCP and ICMP as answers, unless they start a flow or are the mesh's."""
    yield _IS_UDP + nft.accept()
    # A shortcut for the bulk of the traffic, past the many addresses that the node can have.
    yield (
        nft.match_output(answers.pinned.interface)
        + nft.match_source(answers.pinned.overlay_net)
        + _IS_TCP
        + nft.accept()
    )
    for source in (*answers.own_addresses, *answers.routes):
        yield nft.match_source(source) + nft.accept()
    yield _match_neighbour_discovery() + nft.accept()
    yield _match_client(nft.SOURCE_PORT, nft.DESTINATION_PORT) + nft.accept()

    mark_as_answer = nft.change_mark(ANSWER_MARK, is_set=True)
    yield _IS_TCP + nft.match_other_tcp_flags(_TCP_SYN | _TCP_ACK, _TCP_SYN) + mark_as_answer
    for family in answers.families:
        is_no_request = nft.match_field(nft.ICMP_TYPE, _ECHO_REQUEST[family.version], Comparison.NOT_EQUAL)
        yield nft.match_icmp(family) + is_no_request + mark_as_answer


def _list_rerouting_rules(answers: Answers) -> Iterator[bytes]:
    """Yield the rules that have a packet routed again, unless its first route is sure to be the right one."""
    mark_as_judged = nft.change_mark(JUDGED_MARK, is_set=True)
    yield nft.match_mark(ANSWER_MARK) + mark_as_judged + nft.accept()
    yield nft.match_output(answers.pinned.interface) + nft.accept()
    # A second lookup would know neither the user, nor the interface to which systemd-resolved has tied a query.
    for exemption in _list_exemptions(answers):
        yield exemption + nft.accept()
    yield mark_as_judged


def _list_leak_rules(answers: Answers) -> Iterator[bytes]:
    """Yield the rules that drop what is about to leave outside the tunnels, unless a routing rule may have sent it."""
    for interface in dict.fromkeys([answers.pinned.interface, _DEFAULT_INTERFACE, _GUESTS_INTERFACE, "lo"]):
        yield nft.match_output(interface) + nft.accept()
    yield nft.match_mark(ANSWER_MARK) + nft.accept()
    for part in answers.pinned.inside_parts:
        yield nft.match_destination(part) + nft.accept()
    for exemption in _list_exemptions(answers):
        yield exemption + nft.accept()

    yield nft.match_output_kind("bridge") + nft.accept()  # only the helper knows which are those of containers
    yield nft.match_family(_FAMILIES[4]) + nft.match_unless_unicast() + nft.accept()  # the LAN's broadcast address
    yield nft.count_and_drop()


def _list_exemptions(answers: Answers) -> Iterator[bytes]:
    """Yield the conditions for the packets that are left to the routing rules: those of wesher, DHCP and neighbour
    discovery, and DNS queries, because only the helper knows the present resolvers."""
    for protocol in (IPPROTO_UDP, IPPROTO_TCP):
        yield nft.match_ports(protocol, DNS_PORT, DNS_PORT)
    if answers.agent_uid is not None:
        for is_protocol in (_IS_TCP, _IS_UDP):
            yield is_protocol + nft.match_user(answers.agent_uid)
    yield _IS_UDP + nft.match_field(nft.SOURCE_PORT, answers.pinned.wireguard_port)
    for source, destination in DHCP_PORTS:
        yield _IS_UDP + nft.match_field(nft.SOURCE_PORT, source) + nft.match_field(nft.DESTINATION_PORT, destination)
    yield _match_neighbour_discovery()


def _match_neighbour_discovery() -> bytes:
    first, last = _NEIGHBOUR_DISCOVERY
    at_least_first = nft.match_field(nft.ICMP_TYPE, first, Comparison.AT_LEAST)
    return nft.match_protocol(IPPROTO_ICMPV6) + at_least_first + nft.compare(bytes([last]), Comparison.AT_MOST)
