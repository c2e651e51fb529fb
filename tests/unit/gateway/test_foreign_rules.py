"""Whether another program's input chain drops the guests' DNS queries."""

from __future__ import annotations

from ipaddress import ip_network

import pytest

from wesher.gateway.foreign_rules import Packet, is_dropped, parse_nft

QUERY = Packet(
    frozenset(["wesher-guests"]),
    frozenset(),
    ip_network("172.31.87.2"),
    ip_network("172.31.87.1"),
    "new",
    "udp",
    ((653, 653),),
    is_redirected=True,
)


@pytest.mark.parametrize(
    ("nft", "is_let_in"),
    [
        ("tcp dport 653", False),
        ("udp dport { 53, 51821 }", False),
        ("udp dport != 653", False),
        ("udp dport 600-700", True),
        ('iifname "eth0" udp dport 653', False),
        ("ct status dnat", True),
        ("udp dport @open", True),
    ],
)
def test_a_query_is_dropped_unless_a_rule_may_accept_it(nft: str, is_let_in: bool) -> None:
    chains = parse_nft(f"\tchain INPUT {{\n\t\t{nft} accept\n\t}}")
    assert is_dropped(chains, "INPUT", "drop", QUERY) != is_let_in
