"""Start the members of stranger.py, which advertise whatever a test tells them to."""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping
from ipaddress import IPv4Address, ip_network
from pathlib import Path

from tests.lab import Daemon, Node
from tests.lab.mesh import CLUSTER_KEY
from wesher.common.metadata.node import AddressClaim, MetaFormat, NodeMeta, encode
from wesher.warden.addressing import derive

SOURCE = (Path(__file__).parent / "stranger.py").read_text()

NET = ip_network("10.20.30.0/24")  # small, so that a name for a given address is found quickly


def meta(name: str, key: bytes, address: IPv4Address | None = None, claim: AddressClaim | None = None) -> bytes:
    """Return the metadata that an honest node of this name would announce. Without a `claim`, it is a Go node."""
    found = address or derive(NET, name.encode(), 0)
    return encode(NodeMeta(found, key, MetaFormat.V03, claim))


def let_in(node: Node, members: Mapping[str, bytes], join: str, clock_ahead_s: int = 0) -> Daemon:
    """Run members on `node`, which join the address `join`. `members` has the metadata of each name."""
    plan = {
        "key": CLUSTER_KEY.hex(),
        "address": node.address,
        "join": join,
        "members": [{"name": name, "meta": data.hex()} for name, data in members.items()],
        "clock_ahead_s": clock_ahead_s,
    }
    return node.start_program(sys.executable, "-c", SOURCE, json.dumps(plan))
