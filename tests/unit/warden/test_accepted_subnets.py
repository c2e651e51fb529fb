"""Accepted subnets. Root decides which of them lead into the tunnels and, with an owner, through which gateways."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_network

import pytest

from tests.unit.warden.helper_with_fakes import OWNED, OWNER, PINNED, A, B, C, Helper, signed
from wesher.agent.helper.client import PinnedPolicy
from wesher.common.wire.limits import MAX_ACCEPTED_ROUTES, MAX_GATEWAYS, MAX_OWNERS, MAX_UNSIGNED
from wesher.warden.options import AcceptedSubnet
from wesher.warden.protocol import Op, Peer, Topic, Violation
from wesher.warden.rules import PeerVerdict, matches_name

OFFICE, CLUSTER, HOME = map(ip_network, ("192.168.7.0/24", "10.42.0.0/16", "192.168.1.20/32"))
ACCEPTING = replace(PINNED, accept_routes=tuple(map(AcceptedSubnet, (OFFICE, CLUSTER, HOME))))
CHOOSY = replace(OWNED, accept_routes=(AcceptedSubnet(OFFICE, (A.name, B.name)), AcceptedSubnet(CLUSTER)))


def leads(of: Peer, bits: int) -> Peer:
    """Return the peer with bits for the networks to which it leads."""
    return replace(of, subnets=bits)


@pytest.mark.parametrize("count", [0, 3])
def test_a_subnet_beyond_the_list_is_a_violation_that_changes_nothing(count: int) -> None:
    helper = Helper(replace(PINNED, accept_routes=ACCEPTING.accept_routes[:count])).configured(A)
    for bit in range(count, 16):
        with pytest.raises(Violation):
            helper.set(leads(A, 1 << bit))
    assert helper.pop_steps() == []


def test_each_subnet_of_the_longest_list_has_a_bit() -> None:
    accepted = tuple(AcceptedSubnet(ip_network(f"192.168.{i}.0/24")) for i in range(MAX_ACCEPTED_ROUTES))
    helper = Helper(replace(PINNED, accept_routes=accepted)).configured(leads(A, 0xFFFF))
    assert helper.device.allowed.keys() == {one.network for one in accepted} | {A.overlay_addr}


def test_a_subnet_goes_to_the_last_gateway_that_is_accepted() -> None:
    helper = Helper(ACCEPTING).configured(leads(A, 0b111), leads(B, 0b101))
    assert helper.set(replace(leads(C, 0b111), public_key=bytes(32))) is PeerVerdict.WEAK_KEY
    gateways = [helper.device.allowed[subnet] for subnet in (OFFICE, CLUSTER, HOME)]
    assert gateways == [B.public_key, A.public_key, B.public_key]
    assert helper.configured(A, B).has(A, B)


# --- names ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("patterns", "fitting", "others"),
    [
        ((), ("db1", "x"), ()),
        (("db1",), ("db1", "DB1"), ("db", "db11", "xdb1", "db1\n")),
        (("DB1", "web*"), ("db1", "web", "web-2", "WEB-2"), ("we", "db2", "a-web")),
        (("*",), ("db1",), ()),
        (("db[12]", "a.c"), ("db[12]", "A.C"), ("db1", "abc")),
    ],
)
def test_a_pattern_fits_whole_names(
    patterns: tuple[str, ...], fitting: tuple[str, ...], others: tuple[str, ...]
) -> None:
    """Upper and lower case do not matter, because no two members differ only in that."""
    assert all(matches_name(patterns, name) for name in fitting)
    assert not any(matches_name(patterns, name) for name in others)


def test_only_named_gateways_route_to_their_subnet() -> None:
    """The names are signed. Other subnets can still have any gateway."""
    helper = Helper(CHOOSY).configured(leads(signed(A), 1), leads(signed(B), 0b11), leads(signed(C), 2))
    for bits in (1, 0b11):
        with pytest.raises(Violation):
            helper.set(leads(signed(C), bits))


def test_the_agent_learns_even_the_longest_lists_of_names() -> None:
    longest = tuple(f"{i:064}" for i in range(MAX_UNSIGNED))
    accepted = [
        AcceptedSubnet(ip_network(f"fd00:{i:x}::/64"), longest[:MAX_GATEWAYS]) for i in range(MAX_ACCEPTED_ROUTES)
    ]
    owners = (OWNER.public_key,) * MAX_OWNERS
    pinned = replace(PINNED, owners=owners, unsigned=longest, accept_routes=tuple(accepted))
    reply = PinnedPolicy.from_json(Helper(pinned).send(Op.READ, Topic.GREETING, 0))
    assert (owners, longest, tuple(accepted)) == (reply.owners, reply.unsigned, reply.accept_routes)
