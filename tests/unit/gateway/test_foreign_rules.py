"""Whether another program's input chain drops the guests' DNS queries."""

from __future__ import annotations

from ipaddress import ip_network

import pytest

from wesher.gateway.foreign_rules import Packet, is_dropped, parse_iptables, parse_nft

QUERY = Packet(
    frozenset(["wesher-guests"]), frozenset(), ip_network("172.31.87.2"), ip_network("172.31.87.1"), "new", 653
)


@pytest.mark.parametrize(
    ("nft", "iptables", "is_let_in"),
    [
        ("tcp dport 653", "-p tcp -m tcp --dport 653", False),
        ("udp dport { 53, 51821 }", "-p udp -m multiport --dports 53,51821", False),
        ("udp dport != 653", "-p udp -m udp ! --dport 653", False),
        ("udp dport 600-700", "-p udp -m udp --dport 600:700", True),
        ('iifname "eth0" udp dport 653', "-i eth0 -p udp -m udp --dport 653", False),
        ("ct status dnat", "-m conntrack --ctstate DNAT", True),
        ("udp dport @open", "-p udp -m set --match-set open dst", True),
    ],
)
def test_a_query_is_dropped_unless_a_rule_may_accept_it(nft: str, iptables: str, is_let_in: bool) -> None:
    for chains in (
        parse_nft(f"\tchain INPUT {{\n\t\t{nft} accept\n\t}}"),
        parse_iptables(f":INPUT DROP [0:0]\n-A INPUT {iptables} -j ACCEPT\n"),
    ):
        assert is_dropped(chains, "INPUT", "drop", QUERY) != is_let_in
