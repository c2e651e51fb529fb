"""The check that TCP isn't fragmented on its way through a relay, for either WireGuard."""

from __future__ import annotations

import socket
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from tests.lab import Node, bound, until
from tests.lab.homes import FALLBACK_S, Homes
from tests.lab.mesh import INTERFACE, count_arrived

TRANSFER_BYTES: Final = 1_000_000
GOSSIP_FRAGMENTS: Final = 20  # a transfer would make over a thousand


def count_fragments(node: Node) -> int:
    """Return how many IP fragments the node has made."""
    names, values = (line.split() for line in node.run("cat", "/proc/net/snmp").stdout.splitlines()[:2])
    ipv6 = dict(map(str.split, node.run("cat", "/proc/net/snmp6").stdout.splitlines()))
    return int(values[names.index("FragCreates")]) + int(ipv6["Ip6FragCreates"])


def has_relayed_route(node: Node) -> bool:
    return " mtu " in node.run("ip", "route", "show", "dev", INTERFACE).stdout


def transfer_both_ways(one: socket.socket, other: socket.socket) -> None:
    payload = bytes(TRANSFER_BYTES)
    for sender, receiver in ((one, other), (other, one)):
        receiver.settimeout(bound(30))
        with ThreadPoolExecutor() as pool, receiver.makefile("rb") as stream:
            pool.submit(sender.sendall, payload)
            assert stream.read(TRANSFER_BYTES) == payload


def assert_relayed_whole(homes: Homes, ends: tuple[socket.socket, socket.socket]) -> None:
    """Use the connection, and check that the relay carries it, and that nobody fragments it."""
    nodes = homes.relay, homes.laptop, homes.desk
    relayed_before = count_arrived(homes.relay, 1420)
    fragments_before = sum(map(count_fragments, nodes))

    transfer_both_ways(*ends)

    relayed = count_arrived(homes.relay, 1420) - relayed_before
    fragments = sum(map(count_fragments, nodes)) - fragments_before
    assert relayed > 2 * TRANSFER_BYTES / 1420, f"only {relayed} packets were relayed"
    assert fragments < GOSSIP_FRAGMENTS, f"{fragments} fragments were made"


def check_connection_follows_its_path(homes: Homes) -> None:
    """Open a connection on a direct path, at full size, and cut that path in the middle of a transfer."""
    homes.start()
    homes.punch()
    with homes.connect() as ends:
        transfer_both_ways(*ends)
        direct_sizes = [end.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) for end in ends]
        homes.cut()
        transfer_both_ways(*ends)
        until(lambda: [path for path, _ in homes.list_paths()] == ["relayed"] * 2, FALLBACK_S, "both ends know")
        # The metrics show WireGuard's endpoint as it is, while the route only follows when the agent next reads it.
        until(lambda: all(map(has_relayed_route, (homes.laptop, homes.desk))), FALLBACK_S, "both routes have followed")
        assert_relayed_whole(homes, ends)
        assert [end.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) + 60 for end in ends] == direct_sizes
