"""The peers that get a tunnel and a route. Overlay addresses must be free, endpoints must be other hosts, keys strong.

If the helper refuses one peer, the others are not affected.
"""

from __future__ import annotations

import base64
import errno
from contextlib import closing
from dataclasses import replace
from ipaddress import ip_address, ip_network

import pytest

from tests.hostile.helper_machine import HelperMachine
from tests.hostile.hostile_agent import At
from tests.hostile.invented_members import ALPHA, BETA, GAMMA, NAME, member, member_at, name_for
from tests.hostile.operator_settings import (
    GATEWAY,
    HOST_ROUTE,
    NEXT_HOP,
    OTHERS_ADDRESS,
    OTHERS_ROUTE,
    OVERLAY,
    OVERLAY6,
    RESOLVER,
)
from tests.hostile.peer_verdicts import Row, check_verdict, rows
from tests.lab.mesh import public_key
from wesher.agent.helper.client import encode_request
from wesher.warden.addressing import derive
from wesher.warden.protocol import LEARNED, Op, Peer
from wesher.warden.rules import PeerVerdict

pytestmark = pytest.mark.root

P = PeerVerdict
IPV6 = ("--overlay-net", OVERLAY6)
STATIC = ("--static-addresses",)
PINNED = (*STATIC, "--address", "10.77.3.9")


def outside_overlay(address: str) -> Row:
    """Return a test of GAMMA with an address outside the overlay net."""
    return Row(
        f"{address} as overlay address",
        replace(GAMMA, overlay_addr=member("x", address=address).overlay_addr),
        P.OUTSIDE_NET,
    )


@pytest.mark.covers("T-06")
@rows(
    *map(
        outside_overlay,
        (
            "0.0.0.0",
            "127.0.0.1",
            "8.8.8.8",
            "192.168.77.1",
            "192.168.77.254",
            "10.76.255.255",
            "10.77.16.0",
            "10.77.17.3",
            "224.0.0.1",
            "255.255.255.255",
            "::1",
            "fd77::1",
            "fe80::1",
            "::ffff:10.77.0.9",
            "::10.77.0.9",
        ),
    )
)
def test_an_address_outside_the_overlay_net_is_refused(machine: HelperMachine, row: Row) -> None:
    """It never gets a route."""
    check_verdict(machine, row)


@pytest.mark.covers("T-06")
@rows(
    Row("this node's own address", member_at("10.77.1.48"), P.OWN_ADDRESS),
    Row("the address of another name", replace(GAMMA, overlay_addr=member("nobody-here").overlay_addr), P.NOT_DERIVED),
    Row("the address after the right one", replace(GAMMA, overlay_addr=GAMMA.overlay_addr + 1), P.NOT_DERIVED),
    Row("the address of the name without capitals", replace(GAMMA, name=GAMMA.name.upper()), P.NOT_DERIVED),
    Row("in the operator's network", member_at("10.77.8.200"), P.LOCAL_NETWORK),
    Row("the operator's own", member_at("10.77.8.1"), P.LOCAL_NETWORK),
    Row("the operator's gateway", member_at(GATEWAY), P.LOCAL_NETWORK),
    Row("the broadcast address of the operator's network", member_at("10.77.8.255"), P.LOCAL_NETWORK),
    Row("behind the operator's gateway", member_at("10.77.9.60"), P.LOCAL_NETWORK),
    Row("next to the network behind the operator's gateway", member_at("10.77.9.200"), P.ACCEPTED),
    Row("a host that the operator has a route to", member_at(HOST_ROUTE), P.LOCAL_NETWORK),
    Row("in a blackhole route of the operator", member_at("10.77.11.3"), P.LOCAL_NETWORK),
    Row("this host's name server", member_at(RESOLVER), P.LOCAL_NETWORK),
    Row("a next hop that is in no network", member_at(NEXT_HOP), P.LOCAL_NETWORK),
    Row("behind two gateways at once", member_at("10.77.13.150"), P.LOCAL_NETWORK),
    Row("another instance's own address", member_at(OTHERS_ADDRESS), P.LOCAL_NETWORK),
    Row("another instance's peer", member_at(OTHERS_ROUTE), P.LOCAL_NETWORK),
    Row("a free address in another instance's net", member_at("10.77.15.9"), P.ACCEPTED),
    Row("the last address of the overlay net", member_at("10.77.15.255"), P.ACCEPTED),
    Row("the first address of the overlay net", member_at("10.77.0.0"), P.ACCEPTED),
)
def test_only_the_free_address_of_the_name_is_accepted(machine: HelperMachine, row: Row) -> None:
    """The address must be derived from the name, and must not belong to this host or its networks."""
    check_verdict(machine, row)


@pytest.mark.covers("T-10")
@rows(
    Row(
        "the address of another name",
        replace(GAMMA, overlay_addr=member("nobody-here").overlay_addr),
        P.ACCEPTED,
    ),
    Row("the last address of the overlay net", member("m", address="10.77.15.255"), P.ACCEPTED),
    Row("the next address after the overlay net", member("m", address="10.77.16.0"), P.OUTSIDE_NET),
    Row("this node's own address", member("m", address="10.77.1.48"), P.OWN_ADDRESS),
    Row("in the operator's network", member("m", address="10.77.8.200"), P.LOCAL_NETWORK),
    Row("the operator's gateway", member("m", address=GATEWAY), P.LOCAL_NETWORK),
    Row("a host that the operator has a route to", member("m", address=HOST_ROUTE), P.LOCAL_NETWORK),
    Row("in a blackhole route of the operator", member("m", address="10.77.11.3"), P.LOCAL_NETWORK),
    Row("this host's name server", member("m", address=RESOLVER), P.LOCAL_NETWORK),
    Row("a next hop that is in no network", member("m", address=NEXT_HOP), P.LOCAL_NETWORK),
    Row("another instance's own address", member("m", address=OTHERS_ADDRESS), P.LOCAL_NETWORK),
    Row("another instance's peer", member("m", address=OTHERS_ROUTE), P.LOCAL_NETWORK),
    Row("the address of its own endpoint", member("m", address="10.77.3.3", endpoint="10.77.3.3"), P.ENDPOINT_OVERLAY),
)
def test_a_static_address_need_not_be_derived_from_the_name(machine: HelperMachine, row: Row) -> None:
    """All other rules still apply."""
    check_verdict(machine, replace(row, options=STATIC))


@pytest.mark.covers("T-09")
def test_every_attempt_gives_the_fixed_address_of_the_option(machine: HelperMachine) -> None:
    machine.ensure_helper(*PINNED)
    with closing(machine.connect()) as agent:
        assert {ip_address("10.77.3.9")} == set(map(agent.set_address, range(16)))
        assert machine.mesh_state().addresses == {"10.77.3.9/32"}
        assert P.OWN_ADDRESS == agent.set_peer(member("m", address="10.77.3.9"))
    machine.assert_at_rest()


def with_endpoint(endpoint: str, verdict: PeerVerdict) -> Row:
    """Return a test of GAMMA with this endpoint."""
    return Row(f"endpoint {endpoint}", member(GAMMA.name, endpoint=endpoint), verdict)


@pytest.mark.covers("T-12")
@rows(
    *(
        with_endpoint(endpoint, P.ENDPOINT_CLASS)
        for endpoint in (
            "0.0.0.0",
            "0.1.2.3",
            "127.0.0.1",
            "127.255.255.254",
            "224.0.0.1",
            "239.255.255.250",
            "240.0.0.1",
            "255.255.255.255",
            "::1",
            "fe80::1",
            "febf::1",
            "ff02::1",
            "ff0e::1",
            "::ffff:127.0.0.1",
            "::ffff:192.0.2.1",
            "::127.0.0.1",
            "::192.0.2.1",
        )
    ),
    *(
        with_endpoint(endpoint, P.ENDPOINT_LOCAL)
        for endpoint in ("192.168.77.1", "fd77::1", "10.77.8.1", "fd00:77::801", "172.16.5.1", OTHERS_ADDRESS)
    ),
    with_endpoint("192.168.77.255", P.ENDPOINT_LOCAL),
    with_endpoint("10.77.8.255", P.ENDPOINT_LOCAL),
    with_endpoint("203.0.113.200", P.ENDPOINT_LOCAL),
    with_endpoint("10.77.1.48", P.ENDPOINT_OVERLAY),
    with_endpoint(str(ALPHA.overlay_addr), P.ENDPOINT_OVERLAY),
    with_endpoint(str(GAMMA.overlay_addr), P.ENDPOINT_OVERLAY),
    Row(
        "an endpoint that is another peer's overlay address",
        member(GAMMA.name, endpoint=str(member_at("10.77.3.3").overlay_addr)),
        P.ENDPOINT_OVERLAY,
        others=(member_at("10.77.3.3"),),
    ),
    Row(
        "two that are each other's endpoint",
        member_at("10.77.3.4", endpoint="10.77.3.5"),
        P.ENDPOINT_OVERLAY,
        others=(member_at("10.77.3.5", endpoint="10.77.3.4"),),
    ),
)
def test_an_endpoint_must_be_another_host_outside_the_overlay(machine: HelperMachine, row: Row) -> None:
    """Otherwise this host would send its packets to itself, or into their own tunnel."""
    check_verdict(machine, row)


def behind_nat(address: str, port: int = 40000) -> Peer:
    return replace(GAMMA, endpoint=ip_address(address), nat_port=port)


@rows(
    Row("a public address", behind_nat("84.57.1.10", 1024), P.ACCEPTED),
    Row("a privileged port", behind_nat("84.57.1.10", 1023), P.ENDPOINT_CLASS),
    Row("a private address", behind_nat("192.168.1.1"), P.ENDPOINT_CLASS),
    Row("a cloud's metadata", behind_nat("169.254.169.254"), P.ENDPOINT_CLASS),
    Row("a peer's overlay address", behind_nat(str(ALPHA.overlay_addr)), P.ENDPOINT_CLASS),
)
def test_the_port_of_a_nat_is_accepted_only_on_the_internet(machine: HelperMachine, row: Row) -> None:
    check_verdict(machine, row)


@pytest.mark.covers("T-92")
@rows(
    Row("a carrier", behind_nat("127.0.0.1", 1024), P.ACCEPTED),
    Row("a privileged port", behind_nat("127.0.0.1", 1023), P.ENDPOINT_CLASS),
    Row("a relay's port", replace(behind_nat("127.0.0.1", 0), relay_port=40000), P.ENDPOINT_CLASS),
    *(
        Row(address, behind_nat(address), P.ENDPOINT_CLASS)
        for address in ("127.0.0.2", "127.0.0.53", "::1", "::ffff:127.0.0.1", "0.0.0.0", "::", "192.168.77.1")
    ),
)
def test_the_only_endpoint_on_this_host_is_an_unprivileged_port_of_127_0_0_1(machine: HelperMachine, row: Row) -> None:
    check_verdict(machine, row)


RELAY = member_at("10.77.3.3")
RELAYED = replace(GAMMA, endpoint=RELAY.overlay_addr, relay_port=7946)


@pytest.mark.covers("T-71")
@rows(
    Row("a relay", RELAYED, P.ACCEPTED, others=(RELAY,)),
    Row("an endpoint that WireGuard learns", replace(GAMMA, endpoint=LEARNED), P.ACCEPTED),
    Row("a port without a relay", replace(GAMMA, relay_port=53), P.ENDPOINT_OVERLAY),
    Row("a port of an address without a peer", RELAYED, P.ENDPOINT_OVERLAY),
    Row("its own address", replace(RELAYED, endpoint=GAMMA.overlay_addr), P.ENDPOINT_OVERLAY),
    Row("this node's own address", replace(RELAYED, endpoint=ip_address("10.77.1.48")), P.ENDPOINT_OVERLAY),
    Row(
        "a relay behind a relay",
        RELAYED,
        P.ENDPOINT_OVERLAY,
        others=(replace(RELAY, endpoint=ALPHA.overlay_addr, relay_port=7946),),
    ),
    Row(
        "a loop of two",
        RELAYED,
        P.ENDPOINT_OVERLAY,
        others=(replace(RELAY, endpoint=GAMMA.overlay_addr, relay_port=7946),),
    ),
    Row("a hidden relay", RELAYED, P.ENDPOINT_OVERLAY, others=(replace(RELAY, endpoint=LEARNED),)),
    Row("a relay that is refused", RELAYED, P.ENDPOINT_OVERLAY, others=(replace(RELAY, relay_port=53),)),
)
def test_only_a_public_peer_with_a_tunnel_is_a_relay(machine: HelperMachine, row: Row) -> None:
    """An agent could otherwise choose the port to which WireGuard sends, or send packets round in a loop."""
    check_verdict(machine, row)


LOW_ORDER = (
    "0000000000000000000000000000000000000000000000000000000000000000",
    "0100000000000000000000000000000000000000000000000000000000000000",
    "e0eb7a7c3b41b8ae1656e3faf19fc46ada098deb9c32b1fd866205165f49b800",
    "5f9c95bca3508c24b1d0b1559c83ef5b04445cc4581c8e86d8224eddd09f1157",
    "ecffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff7f",
    "edffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff7f",
    "eeffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff7f",
)


@pytest.mark.covers("T-13")
@rows(
    *(
        Row(f"of low order, {text[:4]}", replace(GAMMA, public_key=bytes.fromhex(text)), P.WEAK_KEY)
        for text in LOW_ORDER
    ),
    *(
        Row(
            f"of low order and the top bit, {text[:4]}",
            replace(GAMMA, public_key=bytes.fromhex(text[:62]) + bytes((int(text[62:], 16) | 0x80,))),
            P.WEAK_KEY,
        )
        for text in LOW_ORDER[:3]
    ),
    Row(
        "a member's key with the top bit set",
        replace(GAMMA, public_key=bytes((*ALPHA.public_key[:31], ALPHA.public_key[31] | 0x80))),
        P.WEAK_KEY,
    ),
)
def test_a_weak_key_is_refused(machine: HelperMachine, row: Row) -> None:
    """With such a key, the shared secret is known to everyone."""
    check_verdict(machine, row)


def test_a_peer_with_this_nodes_key_is_refused(machine: HelperMachine) -> None:
    """Otherwise the node would have a tunnel to itself."""
    machine.ensure_helper()
    machine.connect(At.CONFIGURED).close()
    own = base64.b64decode(public_key(machine.node))
    check_verdict(machine, Row("own key", replace(GAMMA, public_key=own), P.OWN_KEY))
    mirrored = bytes((*own[:31], own[31] | 0x80))
    check_verdict(machine, Row("own key with the top bit set", replace(GAMMA, public_key=mirrored), P.WEAK_KEY))


def test_a_refused_peer_loses_its_active_tunnel(machine: HelperMachine) -> None:
    """A peer has a tunnel, and then a wrong endpoint. Its name is held."""
    machine.ensure_helper()
    with closing(machine.connect(At.CONFIGURED)) as agent:
        assert P.ENDPOINT_CLASS == agent.set_peer(replace(ALPHA, endpoint=ip_address("127.0.0.1")))
        assert {str(BETA.overlay_addr)} == machine.mesh_state().routes
        agent.write()
        assert {ALPHA.name, BETA.name} == set(machine.mesh_state().lines)
    machine.assert_at_rest()


SIX_A, SIX_B = (member(name_for(f"fd00:77::{n}", OVERLAY6), net=OVERLAY6) for n in ("7", "5"))


@rows(
    Row("an IPv4 overlay address", GAMMA, P.OUTSIDE_NET, options=IPV6),
    Row("a mapped overlay address", member("m", address="::ffff:10.77.0.9"), P.OUTSIDE_NET, options=IPV6),
    Row("one bit outside", member("m", address="fd00:77::1007"), P.OUTSIDE_NET, options=IPV6),
    Row("in the operator's network", member_at("fd00:77::8aa", net=OVERLAY6), P.LOCAL_NETWORK, options=IPV6),
    Row("the operator's gateway", member_at("fd00:77::807", net=OVERLAY6), P.LOCAL_NETWORK, options=IPV6),
    Row("not derived from the name", member("m", address="fd00:77::3"), P.NOT_DERIVED, options=IPV6),
    Row(
        "endpoint inside the overlay net",
        member_at("fd00:77::6", net=OVERLAY6, endpoint="fd00:77::7"),
        P.ENDPOINT_OVERLAY,
        options=IPV6,
    ),
    Row(
        "endpoint on this host",
        member_at("fd00:77::6", net=OVERLAY6, endpoint="fd77::1"),
        P.ENDPOINT_LOCAL,
        options=IPV6,
    ),
    Row(
        "a valid peer",
        member_at("fd00:77::6", net=OVERLAY6, endpoint="2001:db8::6"),
        P.ACCEPTED,
        options=IPV6,
    ),
)
def test_the_same_rules_apply_to_an_ipv6_overlay(machine: HelperMachine, row: Row) -> None:
    """The net is fd00:77::/116."""
    check_verdict(machine, row, active=(SIX_A, SIX_B))


@pytest.mark.covers("T-09")
def test_each_attempt_gives_another_address_outside_the_operators_networks(machine: HelperMachine) -> None:
    """SET_ADDR has the number of an attempt, not an address. If that is in a local network, nothing changes."""
    machine.ensure_helper()
    refusals = 0
    with closing(machine.connect(At.CONFIGURED)) as agent:
        after = machine.mesh_state()
        for attempt in range(16):
            expected = derive(ip_network(OVERLAY), NAME.encode(), attempt)
            reply = agent.ask(encode_request(Op.SET_ADDR, attempt))
            before, after = after, machine.mesh_state()
            if reply.errno == errno.EADDRNOTAVAIL:
                refusals += 1
                assert before == after
                assert expected >= ip_address("10.77.8.0")
            else:
                assert (0, expected.packed) == reply
                assert after.addresses == {f"{expected}/32"}
    assert 0 < refusals < 16
    machine.assert_at_rest()
