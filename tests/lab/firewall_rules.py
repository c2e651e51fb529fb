"""Give a node a firewall that drops chosen packets."""

from __future__ import annotations

from tests.lab import Node

FILTER = """
table inet filter {{
    chain input {{
        type filter hook input priority 0; policy {policy};
        {rules}
    }}
}}
"""
ONLY_ANSWERS = FILTER.format(policy="drop", rules="ct state established,related accept\niifname lo accept")
UNREADABLE = "meta mark 0"
"""Always true, but wesher can't tell, so a rule with it is as invisible as a cloud's security group."""


def rules(node: Node, text: str) -> None:
    """Give the node these firewall rules and no others."""
    node.write("/run/rules", f"flush ruleset\n{text}".encode())
    node.run("nft", "-f", "/run/rules")


def dropping(node: Node, what: str) -> None:
    """Let the node drop the packets that `what` describes, and no others."""
    rules(node, FILTER.format(policy="accept", rules=f"{what} drop"))
