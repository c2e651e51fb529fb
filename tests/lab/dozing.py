"""Tell from its packets that a node behind NAT dozes."""

from __future__ import annotations

import json
from typing import Final

from tests.lab import Node, until
from tests.lab.mesh import INTERFACE

DOZES_WITHIN_S: Final = 200


def await_dozing(laptop: Node) -> None:
    """Wait for two heartbeats of the laptop's watcher. No other empty datagram comes from a public node's agent."""
    rules = (
        "add table inet heartbeats; delete table inet heartbeats; add table inet heartbeats;"
        "add counter inet heartbeats seen;"
        "add chain inet heartbeats input { type filter hook input priority 0; };"
        f"add rule inet heartbeats input iifname {INTERFACE} udp sport 7946 udp length 8 counter name seen"
    )
    laptop.run("nft", rules)

    def count_heartbeats() -> int:
        listing = json.loads(laptop.run("nft", "--json", "list counter inet heartbeats seen").stdout)
        return int(listing["nftables"][-1]["counter"]["packets"])

    until(lambda: count_heartbeats() >= 2, DOZES_WITHIN_S, f"{laptop.name} dozes", 2)
