"""Whether another program's input chain drops the guests' DNS queries."""

from __future__ import annotations

from ipaddress import ip_network

import pytest

from wesher.common.firewalls.foreign_rules import Packet, is_dropped, may_be_dropped, parse_nft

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


@pytest.mark.parametrize(
    ("rules", "policy", "is_in_doubt"),
    [
        (["udp dport 653 accept"], "drop", False),
        (["udp dport @open accept"], "drop", True),
        (["ip saddr @banned drop", "udp dport 653 accept"], "accept", True),
        (["udp dport 653 accept", "ip saddr @banned drop"], "accept", False),
        (["ct state invalid drop", "tcp dport 653 reject"], "accept", False),
    ],
)
def test_a_packet_is_only_safe_if_no_rule_may_drop_it(rules: list[str], policy: str, is_in_doubt: bool) -> None:
    lines = "".join(f"\t\t{rule}\n" for rule in rules)
    chains = parse_nft(f"\tchain INPUT {{\n{lines}\t}}")
    assert may_be_dropped(chains, "INPUT", policy, QUERY) == is_in_doubt
