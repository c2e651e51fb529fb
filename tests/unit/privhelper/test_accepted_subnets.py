"""Networks behind members, and access by name. Root decides which networks lead into the tunnels. With an owner, root
also decides which members have tunnels, and which lead to networks."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_network

import pytest

from privhelper.options import AcceptedSubnet
from privhelper.protocol import MAX_MESSAGE, Peer
from privhelper.rules import matches_name
from tests.lab.helper_protocol import GetActivePeers, Hello, SetPeers, Verdicts, encode_request
from tests.unit.privhelper.helper_with_fakes import OK, OWNED, OWNER, PINNED, A, B, C, Helper, signed
from wesher.agent.tunnels.helper_client import PinnedPolicy
from wesher.options import MAX_ACCEPTED_ROUTES, MAX_GATEWAYS, MAX_OWNERS, MAX_UNSIGNED

OFFICE, CLUSTER, HOME = map(ip_network, ("192.168.7.0/24", "10.42.0.0/16", "192.168.1.20/32"))
ACCEPTING = replace(PINNED, accept_routes=tuple(map(AcceptedSubnet, (OFFICE, CLUSTER, HOME))))
CHOOSY = replace(OWNED, accept_routes=(AcceptedSubnet(OFFICE, (A.name, B.name)), AcceptedSubnet(CLUSTER)))


def leads(peer: Peer, bits: int) -> Peer:
    """Return the peer with bits for the networks to which it leads."""
    return replace(peer, subnets=bits)


@pytest.mark.parametrize(
    "wanted",
    [
        [leads(A, 0b1000)],
        [leads(A, 0b1001)],
        [leads(A, 1 << 15)],
        [leads(A, 1), leads(B, 1)],
        [leads(A, 1), leads(B, 2), leads(C, 3)],
        [leads(A, 0b111), B, leads(C, 0b100)],
    ],
)
def test_a_network_beyond_the_list_and_two_gateways_are_violations(wanted: list[Peer]) -> None:
    """An honest agent knows the list, and chooses one gateway. Nothing of the set is applied."""
    helper = Helper(ACCEPTING).configured(A)
    assert "subnets" == helper.violation(SetPeers(tuple(wanted)))
    assert [] == helper.pop_steps()


def test_without_accepted_networks_each_bit_is_a_violation() -> None:
    """So an agent cannot lead any network into the tunnels."""
    for bit in range(16):
        assert "subnets" == Helper().addressed().violation(SetPeers((leads(A, 1 << bit),)))


def test_each_network_of_the_longest_list_has_a_bit() -> None:
    """One peer can lead to all of them."""
    accepted = tuple(AcceptedSubnet(ip_network(f"192.168.{i}.0/24")) for i in range(MAX_ACCEPTED_ROUTES))
    helper = Helper(replace(PINNED, accept_routes=accepted)).addressed()
    assert Verdicts((OK, OK)) == helper.send(SetPeers((leads(A, 0xFFFF), B)))
    assert {one.network for one in accepted} | {A.overlay_addr} == {
        ip for ip, key in helper.device.allowed.items() if key == A.public_key
    }


def test_a_switch_changes_only_the_allowed_ips_of_two_peers() -> None:
    """Neither a route nor an endpoint changes, and the third peer is not touched."""
    helper = Helper(ACCEPTING).configured(leads(A, 0b101), B, C)
    helper.send(SetPeers((A, leads(B, 0b101), C)))
    assert [("set", A), ("set", leads(B, 0b101))] == helper.pop_steps()
    assert {OFFICE: B.public_key, HOME: B.public_key} == {
        ip: key for ip, key in helper.device.allowed.items() if ip in ACCEPTING.accepted_subnets
    }
    assert (leads(B, 0b101),) == helper.send(GetActivePeers(0)).peers[1:2]  # type: ignore[union-attr]
    helper.send(SetPeers((A, leads(B, 0b101), C)))
    assert [] == helper.pop_steps()


@pytest.mark.parametrize("steps", range(3))
def test_the_next_set_completes_a_switch_that_the_kernel_refused_half_way(steps: int) -> None:
    """Each network then has exactly one gateway again."""
    helper = Helper(ACCEPTING).configured(leads(A, 1), leads(B, 2))
    switched = SetPeers((leads(A, 2), leads(B, 1)))
    helper.kernel.fail_in(steps)
    helper.send(switched)
    helper.kernel.recover()
    assert Verdicts((OK, OK)) == helper.send(switched)
    assert (A.public_key, B.public_key) == (helper.device.allowed[CLUSTER], helper.device.allowed[OFFICE])
    assert [] == helper.tunnels.check()


def test_a_network_that_another_program_takes_away_is_given_back() -> None:
    """wg(8) can give it to another peer."""
    helper = Helper(ACCEPTING).configured(leads(A, 1), B)
    helper.device.allowed[OFFICE] = B.public_key
    assert ["peers"] == helper.tunnels.check()
    assert A.public_key == helper.device.allowed[OFFICE]


def test_a_refused_peer_leads_to_no_network() -> None:
    """The agent then chooses another gateway."""
    helper = Helper(ACCEPTING).addressed()
    refused = replace(leads(A, 1), public_key=bytes(32))
    helper.send(SetPeers((refused, B)))
    assert {B.overlay_addr} == helper.device.allowed.keys()


# --- names ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("patterns", "fitting", "others"),
    [
        ((), ("db1", "x"), ()),
        (("db1",), ("db1", "DB1"), ("db", "db11", "xdb1", "db1\n")),
        (("DB1", "web*"), ("db1", "web", "web-2", "WEB-2"), ("we", "db2", "a-web")),
        (("*.lab", "a*z"), ("x.lab", ".lab", "az", "a-z", "A.Z"), ("xlab", "lab", "a-z-b")),
        (("*",), ("db1",), ()),
        (("db[12]", "a.c"), ("db[12]", "A.C"), ("db1", "abc")),
        (("*-*-*-x",), ("a-b-c-x",), ("-" * 64,)),
    ],
)
def test_a_pattern_fits_whole_names(
    patterns: tuple[str, ...], fitting: tuple[str, ...], others: tuple[str, ...]
) -> None:
    """Upper and lower case do not matter, because no two members differ only in that."""
    assert all(matches_name(patterns, name) for name in fitting)
    assert not any(matches_name(patterns, name) for name in others)


def test_only_named_gateways_lead_to_their_network() -> None:
    """The names are signed. Other networks can still have any gateway."""
    first, second, other = map(signed, (A, B, C))
    for wanted in ((leads(first, 1), second, leads(other, 2)), (first, leads(second, 0b11), other)):
        assert Verdicts((OK, OK, OK)) == Helper(CHOOSY).addressed().send(SetPeers(wanted))
    for bits in (1, 0b11):
        assert "subnets" == Helper(CHOOSY).addressed().violation(SetPeers((first, leads(other, bits))))


def test_the_agent_learns_the_networks_with_their_gateways() -> None:
    reply = Helper(CHOOSY).send(Hello("test"))
    assert isinstance(reply, PinnedPolicy)
    assert CHOOSY.accept_routes == reply.accept_routes
    plain = Helper(OWNED).send(Hello("test"))
    assert isinstance(plain, PinnedPolicy)
    assert plain.accept_routes == ()


def test_the_reply_to_hello_has_room_for_all_names() -> None:
    """It is one message."""
    longest = tuple(f"{i:064}" for i in range(MAX_UNSIGNED))
    accepted = [
        AcceptedSubnet(ip_network(f"fd00:{i:x}::/64"), longest[:MAX_GATEWAYS]) for i in range(MAX_ACCEPTED_ROUTES)
    ]
    owners = (OWNER.public_key,) * MAX_OWNERS
    pinned = replace(PINNED, owners=owners, unsigned=longest, accept_routes=tuple(accepted))
    data = Helper(pinned).monitor.receive(encode_request(1, Hello("test")))
    assert len(data) < MAX_MESSAGE / 2
    reply = Helper(pinned).send(Hello("test"))
    assert isinstance(reply, PinnedPolicy)
    assert (owners, longest, tuple(accepted)) == (reply.owners, reply.unsigned, reply.accept_routes)
