"""A host's traffic as a hotspot would bill it: IP bytes in both directions, by kind of packet.

    python -m tests.sim.world.meter    the traffic of an idle hidden node in meshes of 14

The simulated WireGuard doesn't carry its payload in its messages, and the simulated TCP sends no acks, so the meter
works out what both would weigh. It assumes an ack for every segment.
"""

from __future__ import annotations

from collections import Counter
from math import ceil
from typing import Final

from tests.lab.owner import Owner
from tests.sim.cluster import Cluster
from tests.sim.virtual_system import virtual_system
from tests.sim.world.computer import Computer
from tests.sim.world.host import Host
from tests.sim.world.internet import Internet, Kind, Packet
from tests.sim.world.second_day import UNTIL_IDLE_S, World
from wesher.agent.swim.io import StreamData

_IP_HEADER_BYTES: Final = {4: 20, 6: 40}
_UDP_HEADER_BYTES: Final = 8
_TCP_HEADER_BYTES: Final = 32  # with timestamps
_MAX_SEGMENT_BYTES: Final = 1368  # inside a tunnel
_ICMP_ERROR_BYTES: Final = 36  # about an empty datagram
_WIREGUARD_OVERHEAD_BYTES: Final = 32

_HANDSHAKE_TYPES: Final = (b"\1\0\0\0", b"\2\0\0\0")
_DATA_TYPE: Final = b"\4\0\0\0"

SETTLE_S: Final = UNTIL_IDLE_S


def weigh(internet: Internet, packet: Packet) -> tuple[str, list[int]]:
    """Return the kind of a packet, and the sizes of the IP packets that it stands for."""
    header = _IP_HEADER_BYTES[packet.to.ip.version]
    payload = packet.payload
    if packet.protocol == "icmp":
        return "ICMP", [header + _ICMP_ERROR_BYTES]
    if not isinstance(payload, bytes):
        return "streams", _weigh_stream(payload, header + _TCP_HEADER_BYTES)

    header += _UDP_HEADER_BYTES
    if payload[:4] in _HANDSHAKE_TYPES:
        return "handshakes", [header + len(payload)]
    if payload[:4] != _DATA_TYPE:
        return "gossip" if payload else "keepalives", [header + len(payload)]

    inner = internet.sealed.get(int.from_bytes(payload[8:16], "little"))
    kind, sizes = _weigh_sealed(internet, inner)
    return kind, [header + _WIREGUARD_OVERHEAD_BYTES + 16 * ceil(size / 16) for size in sizes]


def _weigh_stream(payload: object, header: int) -> list[int]:
    """Return the sizes of the segments for a TCP payload and of their acks. `header` is that of IP and TCP together."""
    event = getattr(payload, "event", None)
    size = len(event.data) if isinstance(event, StreamData) else 0
    segments = [min(_MAX_SEGMENT_BYTES, size - at) for at in range(0, size or 1, _MAX_SEGMENT_BYTES)]
    sizes = [header + segment for segment in segments]
    if event is not None:  # a SYN has no event, and no ack of its own
        sizes += [header] * len(segments)
    return sizes


def _weigh_sealed(internet: Internet, inner: Packet | None) -> tuple[str, list[int]]:
    """Return the kind and the sizes of what a data message of WireGuard carries, which is None for a keepalive."""
    if inner is None:
        return "WireGuard's keepalives", [0]
    kind, sizes = weigh(internet, inner)
    if kind not in ("keepalives", "ICMP"):
        is_relayed = isinstance(inner.payload, bytes) and inner.payload[:4] in (*_HANDSHAKE_TYPES, _DATA_TYPE)
        way = "relayed" if is_relayed else "tunnelled"
        kind = f"{kind.removesuffix(', tunnelled')}, {way}"
    return kind, sizes


def measure(world: World, computers: list[Computer], seconds: float) -> dict[str, float]:
    """Run the world, and return the mean traffic of `computers` in MB per hour, by kind of packet."""
    hosts = {computer.host for computer in computers}
    total = Counter[str]()

    def count(host: Host, packet: Packet) -> None:
        if host in hosts:
            kind, sizes = weigh(world.internet, packet)
            total[kind] += sum(sizes)

    world.internet.on_wire = count
    world.cluster.run(seconds)
    return {kind: size / len(hosts) * 3600 / seconds / 1e6 for kind, size in total.most_common()}


def start_idle_mesh(cluster: Cluster, public: int, hidden: int, *, has_owner: bool) -> World:
    """Return a settled mesh of servers, followed by laptops that are each behind a router of their own."""
    cluster.owner = Owner(net=cluster.overlay_net) if has_owner else None
    world = World(cluster, Kind.PUBLIC, (4,))
    for kind in [Kind.PUBLIC] * (public - 1) + [Kind.HOME] * hidden:
        world.add_computer(world.add_site(kind, (4,)))
    world.set_up()
    cluster.run(SETTLE_S)
    return world


def main() -> None:
    for public in (1, 2, 7, 13):
        for has_owner in (False, True):
            with virtual_system():
                cluster = Cluster("idle")
                world = start_idle_mesh(cluster, public, 14 - public, has_owner=has_owner)
                traffic = measure(world, world.computers[public:], 600)
                cluster.end()
            print(f"{public} of 14 public, {'with' if has_owner else 'no'} owner: {sum(traffic.values()):.2f} MB/h")
            print("".join(f"  {size:6.2f}  {kind}\n" for kind, size in traffic.items()), flush=True)


if __name__ == "__main__":
    main()
