"""Fill a mesh with many members that exist only in gossip."""

from __future__ import annotations

import base64
import hashlib
import json
import sys
from dataclasses import dataclass
from ipaddress import IPv4Address
from pathlib import Path

from nacl.public import PrivateKey

from tests.interop.mixed_cluster import Peer, overlay
from tests.lab import Daemon, Node, until
from tests.lab.mesh import CLUSTER_KEY
from wesher.common.metadata.node import AddressClaim, MetaFormat, NodeMeta, encode

SOURCE = (Path(__file__).parent / "large_cluster_member.py").read_text()
SILENT = IPv4Address("192.168.80.0")
"""Silent members have addresses above this one. They belong to the lab's Ethernet, but to no machine."""


@dataclass(frozen=True)
class SilentMember:
    """A member that is announced, but does not answer. Without a `claim`, it passes for a Go node."""

    name: str
    address: str
    claim: AddressClaim | None = None

    @property
    def private_key(self) -> bytes:
        return hashlib.sha256(self.name.encode()).digest()

    @property
    def key(self) -> bytes:
        """Its WireGuard key, which is the same in every run."""
        return bytes(PrivateKey(self.private_key).public_key)

    @property
    def plan(self) -> dict[str, str]:
        """The member in the format of large_cluster_member.py."""
        meta = encode(NodeMeta(IPv4Address(overlay(self.name)), self.key, MetaFormat.V03, self.claim))
        return {"name": self.name, "address": self.address, "meta": meta.hex()}

    @property
    def peer(self) -> Peer:
        """The member as wg(8) shows it."""
        return Peer(base64.b64encode(self.key).decode(), f"{self.address}:51820", f"{overlay(self.name)}/32")


def make_silent_members(count: int) -> list[SilentMember]:
    """Return so many silent members."""
    return [SilentMember(f"silent{number}", str(SILENT + number)) for number in range(1, count + 1)]


def announce(node: Node, members: list[SilentMember]) -> SilentMember:
    """Have the node announce the members. Return the node's own entry."""
    own_entry = SilentMember(node.name, node.address)
    start_announcer(node, own_entry, members)
    listening = ("sh", "-c", "ss -Htln 'sport = 7946' | grep -q .")
    until(lambda: node.run(*listening, check=False).returncode == 0, 20, f"{len(members)} members are announced")
    return own_entry


def start_announcer(node: Node, own: SilentMember, members: list[SilentMember], orders: str | None = None) -> Daemon:
    """Run large_cluster_member.py on the node. With `orders`, the path for a socket, it is lively."""
    plan = own.plan | {"key": CLUSTER_KEY.hex(), "members": [m.plan for m in members], "orders": orders}
    node.write("/run/members.json", json.dumps(plan).encode())
    node.write("/run/member.py", SOURCE.encode())
    return node.start_program(sys.executable, "/run/member.py", "/run/members.json")


def add_routes(*nodes: Node) -> None:
    """Add a route to the network of the silent members. Packets go to the lab's Ethernet, where no machine answers."""
    for node in nodes:
        node.inside.ip("route add 192.168.80.0/20 dev eth0")


def add_gateway(*nodes: Node) -> None:
    """Like `add_routes`, but without ARP. Hundreds of packets that wait for it would fill wireguard-go's send buffer,
    and it would then block for many seconds at a time."""
    for node in nodes:
        node.inside.ip(
            f"neighbour add {SILENT} lladdr 02:00:00:00:50:00 dev eth0 nud permanent",
            f"route add {SILENT}/20 via {SILENT} dev eth0 onlink",
        )
