"""The bounds accept whatever the warden's rules accept. tests/hostile shows what they refuse."""

from __future__ import annotations

import socket
from dataclasses import replace
from ipaddress import ip_address, ip_network

from hypothesis import given
from hypothesis import strategies as st

from privhelper.bounds import LOOPBACK, OVERLAY_PRIORITIES, Bounds
from privhelper.protocol import MAX_SUBNETS, HostsLine, PeerChange, RulesAction, receive_command
from tests.contract.fakes import FakeHosts, FakeRecord
from tests.unit.warden.helper_with_fakes import OWN_ADDRESS, OWN_KEY, PINNED, A, peer
from tests.unit.warden.strategies import addresses, labels, suffixes, u16
from wesher.common.wire.limits import MAX_ACCEPTED_ROUTES
from wesher.warden import rules, subnet_rules
from wesher.warden.dumps import HostAddress
from wesher.warden.helper_client import Device, Helper, RemoteRouting
from wesher.warden.host_networks import LocalNetworks
from wesher.warden.names import Names
from wesher.warden.options import AcceptedSubnet, Alias, Pinned

SUBNETS = [ip_network(f"192.168.{number}.0/24") for number in range(MAX_ACCEPTED_ROUTES)]
WITH_SUBNETS = replace(PINNED, accept_routes=tuple(map(AcceptedSubnet, SUBNETS)))


def make_bounds(pinned: Pinned) -> Bounds:
    return Bounds(
        pinned.overlay_net,
        frozenset([OWN_ADDRESS]),
        tuple(pinned.accepted_subnets),
        pinned.advertised,
        pinned.wireguard_port,
        pinned.node_name,
        pinned.hosts_suffix,
        pinned.extra_suffix,
    )


def decode_what_is_sent(send) -> list:
    """Return the records that the helper decodes when `send` uses the warden's connection."""
    wardens_end, helpers_end = socket.socketpair()
    with wardens_end, helpers_end:
        helpers_end.sendall(b"\0\0\0\0\0\1\0")  # a reply, with one byte
        send(Helper(wardens_end))
        _, _, records = receive_command(lambda size: helpers_end.recv(size, socket.MSG_WAITALL))
    return records


def test_a_record_has_room_for_all_accepted_subnets() -> None:
    assert MAX_SUBNETS == MAX_ACCEPTED_ROUTES


endpoints = addresses | st.sampled_from(
    [LOOPBACK, ip_address("10.1.2.3"), ip_address("8.8.8.8"), ip_address("2600::1")]
)


@given(endpoints, st.sampled_from(["port", "relay_port", "nat_port"]), u16, u16)
def test_an_accepted_peer_arrives_whole_and_within_bounds(endpoint, kind, port, subnets) -> None:
    ports = {} if kind == "port" else {kind: port}
    wanted = replace(A, endpoint=endpoint, subnets=subnets, **ports)
    verdict = rules.judge_peer(WITH_SUBNETS, wanted, own_key=OWN_KEY, own_address=OWN_ADDRESS, revoked=())
    has_no_relay = wanted.relay_port and endpoint not in PINNED.overlay_net  # `may_use_endpoint` wants a peer there
    if verdict is not rules.PeerVerdict.ACCEPTED or has_no_relay:
        return

    allowed_ips = rules.list_allowed_ips(WITH_SUBNETS, wanted)
    sets_endpoint = endpoint != rules.LEARNED
    (change,) = decode_what_is_sent(
        lambda helper: Device(helper, PINNED.wireguard_port).set_peer(
            wanted, allowed_ips, sets_endpoint=sets_endpoint, replaces_ips=True
        )
    )

    make_bounds(WITH_SUBNETS).check_peer(change)
    assert change.allowed_ips == allowed_ips
    expected_endpoint = endpoint if sets_endpoint else None
    assert change[:5] == PeerChange(A.public_key, A.overlay_addr, expected_endpoint, wanted.port or 51820, True)[:5]


node_names = st.lists(labels | st.sampled_from(["mesh", "10", "localhost", "lan"]), min_size=1, max_size=3).map(
    ".".join
)


@given(st.lists(node_names, max_size=5), node_names, suffixes, st.sampled_from(["", "mesh"]))
def test_each_line_that_the_warden_writes_is_within_bounds(peer_names, own_name, suffix, extra_suffix) -> None:
    if suffix and rules.judge_host_name(f"node.{suffix}") is not rules.HostsVerdict.ACCEPTED:
        return  # `wesher set` refuses it
    aliases = [Alias("alias-own", own_name.lower()), Alias("alias-nas", address=SUBNETS[0][20])]
    aliases += [Alias("alias-peer", name.lower()) for name in peer_names[:1]]
    pinned = replace(
        WITH_SUBNETS, node_name=own_name, hosts_suffix=suffix, extra_suffix=extra_suffix, aliases=tuple(aliases)
    )
    hosts = FakeHosts()
    names = Names(pinned, hosts, FakeRecord(set()))
    for number, name in enumerate(peer_names):
        names.claim(peer(name, number))

    for own_address in (None, OWN_ADDRESS):
        names.write(held=(), own_address=own_address)
        lines = [*hosts.lines, *((address, name) for name, address in hosts.further.items())]
        assert lines
        assert [line for line in lines if not make_bounds(pinned).allows_line(HostsLine(*line))] == []


@given(st.integers(8, 30), st.integers(25, 32), st.sampled_from(OVERLAY_PRIORITIES), st.booleans())
def test_the_rules_for_subnets_arrive_whole_and_within_bounds(lan_prefix, part_prefix, priority, is_followed) -> None:
    own = SUBNETS[1][7]
    part = ip_network((SUBNETS[2][0], part_prefix))
    pinned = replace(WITH_SUBNETS, inside=(part, SUBNETS[3].supernet()), advertised=(ip_network("172.16.0.0/24"),))
    local = LocalNetworks(
        (HostAddress(2, own, own, lan_prefix, True),), (part,), [SUBNETS[1][1], ip_address("8.8.8.8")]
    )
    listed = subnet_rules.list_rules(pinned, local, OWN_ADDRESS, 0, is_followed=is_followed)
    wanted = [rule._replace(overlay_priority=priority) for rule in listed]

    arrived = decode_what_is_sent(lambda helper: RemoteRouting(helper).replace_rules(RulesAction.FOR_SUBNETS, wanted))

    assert arrived == wanted
    for rule in arrived:
        make_bounds(pinned).check_subnet_rule(rule)
