"""A node learns from its contacts' metadata which overlay net it should have."""

from __future__ import annotations

from ipaddress import IPv4Address, ip_network
from typing import Any
from unittest.mock import Mock

import pytest

from wesher.agent.mesh.address.other_net import describe_other_net
from wesher.common.metadata.node import AddressClaim, MetaFormat, NodeMeta, decode, encode
from wesher.common.wire.endpoint import Endpoint

OWN_NET = ip_network("10.0.0.0/8")


def make_member(number: int, net_text: str, *, says_so: bool = True) -> Any:
    net = ip_network(net_text)
    claim = AddressClaim(0, 0)
    meta = NodeMeta(net[number], bytes(32), MetaFormat.V03, claim, overlay_net=net if says_so else None)
    member = Mock(meta=encode(meta), endpoint=Endpoint(IPv4Address("192.0.2.0") + number, 7946))
    member.name = f"node{number}"
    return member


@pytest.mark.parametrize("net", ["10.70.16.0/20", "100.64.0.0/10", "fd00:7::/64"])
def test_the_contacts_net_is_named_whatever_the_other_members_have(net: str) -> None:
    contact = make_member(1, net)
    members = [contact, make_member(2, str(OWN_NET)), make_member(3, str(OWN_NET))]
    assert describe_other_net(OWN_NET, members, [contact.endpoint]) == f"OTHER_NET node1 {net}"
    assert describe_other_net(OWN_NET, members, [members[1].endpoint]) == ""


def test_without_a_contact_among_the_members_they_must_all_agree() -> None:
    member = make_member(1, "10.70.0.0/16")
    assert describe_other_net(OWN_NET, [member], []) == "OTHER_NET node1 10.70.0.0/16"
    assert describe_other_net(OWN_NET, [member, make_member(2, "10.71.0.0/16")], []) == ""


def test_nothing_is_suggested_for_a_public_net_or_an_older_node() -> None:
    for member in (make_member(1, "8.8.0.0/16"), make_member(1, "10.70.0.0/16", says_so=False)):
        assert describe_other_net(OWN_NET, [member], [member.endpoint]) == ""


def test_an_impossible_prefix_length_counts_as_missing() -> None:
    meta = make_member(1, "10.70.0.0/16").meta
    assert meta.count(b"\x08\x01\x10") == 1
    assert decode(meta.replace(b"\x08\x01\x10", b"\x08\x01\x21")).overlay_net is None
