"""Which reports of members say how others reach this node."""

from __future__ import annotations

from ipaddress import ip_address

import pytest

from privhelper.addressing import Address
from wesher.agent.address.nat_detection import AddressAnswer, choose_answer, is_conclusive
from wesher.swim.member import Identity
from wesher.wire.extensions import AddressReport

OWN, FORMER, MEMBER, NEIGHBOUR = map(ip_address, ("192.168.77.2", "2a01:4f8:1:2::2", "2a01:4f8:1:2::1", "192.168.77.1"))


@pytest.mark.parametrize(
    ("asked", "source", "is_reached", "counts"),
    [
        (MEMBER, FORMER, False, False),
        (MEMBER, FORMER, True, True),
        (NEIGHBOUR, OWN, False, True),
        (NEIGHBOUR, OWN, True, True),
        (MEMBER, OWN, False, False),
    ],
)
def test_a_node_is_not_hidden_because_it_refuses_an_answer_at_its_former_address(
    asked: Address, source: Address, is_reached: bool, counts: bool
) -> None:
    """The node had only an IPv6 address, and then gets an IPv4 address, too. Its contact still has an IPv6 address."""
    identity = Identity("node2", FORMER.packed, 7946)
    identity.change_address(OWN.packed)
    assert is_conclusive(asked, AddressReport(source, is_reached=is_reached), identity) is counts


def test_a_member_that_sees_a_translated_address_counts_before_the_host_that_translates_it() -> None:
    """The host of a virtual machine reaches it, and the others do not."""
    own, host, other = map(ip_address, ("127.0.0.1", "192.168.77.1", "192.168.77.3"))
    from_host = AddressAnswer(host, AddressReport(own, is_reached=True))
    from_other = AddressAnswer(other, AddressReport(host, is_reached=False))
    assert choose_answer([from_host, from_other], own) == choose_answer([from_other, from_host], own) == from_other
