"""A laptop in a hotel that lets out only one TCP port, a public server, and a desk at home."""

from __future__ import annotations

import os
import socket
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

from tests.lab import Lab, Node, Router, bound, make_public, until
from tests.lab.mesh import managed_names, status
from tests.lab.namespaces import inside

SERVER6 = "2a01:4f8:ffff::10"


class Hotel(NamedTuple):
    server: Node
    desk: Node
    laptop: Node
    router: Router

    def await_pings(self, what: str, within: float = 30) -> None:
        """Wait until the laptop reaches both others."""
        until(lambda: all(self.laptop.ping(other.name) for other in (self.server, self.desk)), within, what)

    def list_carriers(self) -> list[int]:
        """Return the local ports of the laptop's connections to the server."""
        shown = self.laptop.run("ss", "-Htn", "state", "established", "dst", self.server.address).stdout
        return [int(line.split()[2].rpartition(":")[2]) for line in shown.splitlines()]

    def find_carrier(self) -> int:
        """Return the local port of the carrier. Gossip's own connections come and go, so wait for a moment without."""
        ports: list[int] = []

        def is_alone() -> bool:
            ports[:] = self.list_carriers()
            return len(ports) == 1

        until(is_alone, 10, "the carrier is the only connection")
        return ports[0]


def build_hotel(lab: Lab) -> Hotel:
    """Make these networks of the first three nodes. The hotel still lets everything out."""
    server, desk, laptop, *_ = lab.nodes
    make_public(server)
    Router(lab, [desk])
    return Hotel(server, desk, laptop, Router(lab, [laptop]))


def connect_only_by_ipv6(hotel: Hotel) -> None:
    """Give the server the address SERVER6, and take IPv4 from the laptop. Call `connect_ipv6` for the hotel first."""
    number = hotel.router.number
    hotel.server.inside.ip(
        f"address add {SERVER6}/128 dev eth0 nodad",
        "address add fe80::ffff/64 dev eth0 nodad",
        f"route add ::/0 via fe80::{number} dev eth0",
    )
    hotel.router.router.ip(f"route add {SERVER6} via fe80::ffff dev wan")
    hotel.laptop.run("ip", "-4", "address", "flush", "dev", "eth0")


def read_peer(node: Node, other: Node) -> dict[str, Any]:
    peers: list[dict[str, Any]] = status(node)["peers"]
    return next(peer for peer in peers if peer["name"] == other.name)


def read_path(node: Node, other: Node) -> tuple[str, str]:
    peer = read_peer(node, other)
    return peer["path"], peer["path_reason"]


def assert_transfer_arrives(sender: Node, receiver: Node, size: int) -> None:
    """Send `size` random bytes over TCP through the tunnel."""
    address = managed_names(sender)[receiver.name]
    data = os.urandom(size)
    with inside(receiver.inside):
        listener = socket.create_server((address, 0))
    with inside(sender.inside):
        out = socket.socket()
    with listener, out, ThreadPoolExecutor(1) as pool:
        out.settimeout(bound(60))
        out.connect(listener.getsockname())
        with listener.accept()[0] as arrived, arrived.makefile("rb") as stream:
            arrived.settimeout(bound(20))
            sent = pool.submit(out.sendall, data)
            assert stream.read(size) == data
            sent.result()
