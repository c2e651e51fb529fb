"""Nodes that a token has admitted leave no trace, take no room from the others, and fit in their metadata."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import IPv4Network, IPv6Network
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.lab.owner import Owner
from tests.unit.agent.mesh.members import NET, POLICY, key, member
from tests.unit.agent.swim.single_node import LAN, alive, sealed
from tests.unit.agent.swim.virtual_network import KEY, PORT, START, endpoint
from wesher.agent.discovery.discovery import list_last_known_contacts
from wesher.agent.mesh.discovery.known_nodes import FORGET_TRANSIENT_AFTER_S, KnownNodes
from wesher.agent.mesh.keys.ownership import Ownership
from wesher.agent.swim.member import Identity, Member
from wesher.agent.swim.node import Node
from wesher.common.admission.own_certificate import has_token_certificate
from wesher.common.metadata.advertised_subnets import MAX_ADVERTISED_SUBNETS, AdvertisedSubnet
from wesher.common.metadata.node import AddressClaim, MetaFormat, NodeMeta, check_room_for_token, encode, is_transient
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.limits import MAX_SENT_META_BYTES
from wesher.warden.addressing import derive
from wesher.warden.owner import PROOF

TODAY, THREE_DAYS_S = 217_000_000, 3 * 86400
OWNER, CLAIM = Owner(), AddressClaim(0, 0)
PROOF_OF_TOKEN = PROOF.pack(b"", b"", b"", b"", len("web-"), 18, 1 << 31)
ME, DB = member("me"), member("db1")


def instance(name: str) -> Member:
    return member(name, claim=CLAIM, certificate=PROOF_OF_TOKEN)


def make_known_nodes(max_nodes: int = 100) -> KnownNodes:
    return KnownNodes((), own_name="me", forget_after=THREE_DAYS_S, max_nodes=max_nodes, now=TODAY)


def list_names(known: KnownNodes) -> set[str]:
    return {node.name for node in known.nodes}


def make_node(max_members: int) -> Node:
    config, identity = replace(LAN, max_members=max_members), Identity("me", endpoint(1).ip.packed, PORT)
    clock = {"now": START, "seconds_since_2020": TODAY}
    chance = {"rng": Random(1), "nonce": lambda: bytes(12)}
    return Node(config, Keyring([KEY]), identity, meta=b"", incarnation=1, is_transient=is_transient, **clock, **chance)


def announce(node: Node, one: Member, number: int) -> None:
    node.receive_datagram(sealed(alive(one.name, number, meta=one.meta)), endpoint(number), START)


def test_under_endless_churn_only_the_last_ten_minutes_are_remembered() -> None:
    known = make_known_nodes()
    known.observe([ME, DB], TODAY)
    for minute in range(300):
        known.observe([ME, instance(f"web-{minute}")], TODAY + 60 * minute)
    assert list_names(known) == {"db1", *(f"web-{minute}" for minute in range(289, 300))}


def test_a_node_that_is_left_alone_looks_for_instances_longer_but_does_not_rely_on_them() -> None:
    """It may be the one that was cut off. As contacts, they would be a lasting problem in its status."""
    known = make_known_nodes()
    known.observe([ME, instance("web-a")], TODAY)
    known.observe([ME], TODAY + 10 * FORGET_TRANSIENT_AFTER_S)
    assert (list_names(known), list_last_known_contacts(known)) == ({"web-a"}, [])
    known.observe([ME], TODAY + THREE_DAYS_S + 1)
    assert list_names(known) == set()


def test_an_approved_node_is_remembered_even_if_instances_have_filled_the_list() -> None:
    known, crowd = make_known_nodes(2), [instance(f"web-{number}") for number in range(3)]
    answered = {one.name: b"" for one in crowd}
    for members in (crowd, [*crowd, DB], crowd):
        known.observe([ME, *members], TODAY, answered)
    assert list_names(known) == {"web-0", "db1"}


def test_an_approved_node_gets_the_first_place_in_a_table_that_instances_have_filled() -> None:
    """The first places get the tunnels of --max-peers."""
    node = make_node(max_members=4)
    for number in range(2, 200):  # enough to keep all probes of newcomers busy
        announce(node, instance(f"web-{number}"), number)
    announce(node, DB, 200)
    assert [one.name for one in node.rank_members() if one.name != "me"][:1] == ["db1"]


def test_gossip_keeps_no_incarnation_of_an_instance() -> None:
    node, now = make_node(max_members=9), START
    announce(node, instance("web-a"), 2)
    announce(node, DB, 3)
    while len(node.members()) > 1:
        node.handle_timer(now := max(now, node.get_timer()))
        assert "web-a" not in dict(node.get_ended_incarnations())
    assert dict(node.get_ended_incarnations()).keys() == {"db1"}


def test_a_node_keeps_the_certificates_of_its_newest_token_only() -> None:
    pinned = replace(POLICY.pinned, node_name="web-a", owners=(OWNER.public_key,))
    keys, address = (key("web-a"), key("gossip")), derive(NET, b"web-a", 0)
    ownership = Ownership(pinned, *keys, address, [OWNER.approve("db1", key("db1"), key("other"))])
    assert not has_token_certificate(ownership.saved_statements, NET)
    certificates = []
    for token in (Owner(bytes([number]) * 32) for number in range(3)):
        certificates.append(token.approve("web-a", *keys))
        ownership.merge_local([OWNER.grant(token, "web-", OWNER.net), certificates[-1]])
        ownership = Ownership(pinned, *keys, address, ownership.saved_statements)
        assert ownership.chain[0] == certificates[-1]
    assert set(certificates) & set(ownership.saved_statements) == {certificates[-1]}
    assert has_token_certificate(ownership.saved_statements, NET)


def measure_largest(subnets: list[IPv6Network], proof: bytes) -> int:
    ip, advertised = subnets[0].network_address, tuple(map(AdvertisedSubnet, subnets))
    fields = CLAIM, (bytes(4),) * 4, "1" * 16, proof, ip, advertised, ip
    return max(len(encode(NodeMeta(ip, key("a"), form, *fields))) for form in MetaFormat)


@given(st.lists(st.integers(8, 128), min_size=1, max_size=MAX_ADVERTISED_SUBNETS))
def test_subnets_are_refused_exactly_if_they_might_not_fit_next_to_a_token(lengths: list[int]) -> None:
    subnets = [IPv6Network(("fd00::", length)) for length in lengths]
    if measure_largest(subnets, PROOF_OF_TOKEN) <= MAX_SENT_META_BYTES:
        check_room_for_token(subnets)
    else:
        with pytest.raises(ValueError, match=r"keep only the first \d subnets"):
            check_room_for_token(subnets)


def test_all_settings_fit_for_an_approved_node_and_in_an_ipv4_overlay() -> None:
    """So nothing checks an approved node's settings. A new field of metadata may change that."""
    assert measure_largest([IPv6Network("fd00::/128")] * MAX_ADVERTISED_SUBNETS, bytes(96)) <= MAX_SENT_META_BYTES
    check_room_for_token([IPv4Network("192.0.2.1/32")] * MAX_ADVERTISED_SUBNETS)
