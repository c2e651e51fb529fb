"""What the helper does differently for the nodes of a token."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_network
from tempfile import TemporaryFile

import pytest
from privhelper.monitor import check_subnets

from privhelper.options import AcceptedSubnet
from privhelper.protocol import Peer, Violation
from privhelper.record import BlockedRecord
from privhelper.rules import PeerVerdict, admission_verdict, matches_name
from tests.lab.helper_protocol import SetPeers
from tests.lab.owner import Owner
from tests.unit.privhelper.helper_with_fakes import OWNED, OWNER, A, B, Helper, peer, signed

TOKEN = Owner(b"t" * 32)


def instance(name: str, number: int = 9) -> Peer:
    return OWNER.certify(peer(name, number), TOKEN, "web-")


@pytest.mark.parametrize(
    ("pattern", "matches"),
    [
        *((pattern, True) for pattern in ("*", "w*", "WEB-*", "WEB-admin", "web-admin", "web-*min")),
        *((pattern, False) for pattern in ("*-admin", "*admin*", "w*n", "web-", "web-x*")),
    ],
)
def test_the_part_of_a_name_that_a_node_chooses_satisfies_only_rules_for_its_token(pattern: str, matches: bool) -> None:
    for name in ("web-admin", "WEB-admin"):
        assert matches_name([pattern], name, len("web-")) is matches


def test_a_token_makes_no_gateway_by_the_end_of_a_name() -> None:
    accepted = [AcceptedSubnet(ip_network("192.168.7.0/24"), ("*-gw",))]
    check_subnets(accepted, [replace(signed(peer("web-gw")), subnets=1)])
    with pytest.raises(Violation):
        check_subnets(accepted, [replace(instance("web-gw"), subnets=1)])


def test_a_revoked_key_of_zeros_evicts_nobody() -> None:
    """The record of an approved peer has zeros in place of a token's key."""
    assert {admission_verdict(OWNED, {bytes(32)}, one) for one in (signed(A), instance("web-a"))} == {
        PeerVerdict.ACCEPTED
    }


@pytest.mark.parametrize("restarts", [False, True])
def test_nodes_that_come_and_go_neither_fill_the_routing_table_nor_unblock_an_approved_node(restarts: bool) -> None:
    """Not even one whose address they have borrowed, and not across a restart of the helper."""
    borrower = instance("web-x")
    approved = signed(replace(borrower, public_key=A.public_key))
    helper = Helper(replace(OWNED, max_peers=2)).addressed()
    with TemporaryFile() as file:
        record = BlockedRecord(file.fileno())
        for one in (borrower, approved, borrower, signed(B), *(instance(f"web-{n}", 10 + n) for n in range(9))):
            helper.send(SetPeers((one,)))
            helper.device.received[one.public_key] = 1
            record.update(helper.link.blocked, helper.tunnels.transient)
            if restarts:
                helper.tunnels.transient = BlockedRecord(file.fileno()).transient
    newest = {instance(f"web-{n}").overlay_addr for n in (6, 7, 8)}
    assert set(helper.link.blocked) == {approved.overlay_addr, B.overlay_addr, *newest}
    assert helper.tunnels.transient == newest
