"""What it costs a relay to forward one packet."""

import asyncio
import fcntl
import os
import socket
import struct
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from io import FileIO
from ipaddress import IPv4Address
from math import inf
from statistics import median
from typing import Final
from unittest.mock import Mock

from tests.lab import Lab
from tests.lab.namespaces import inside
from tests.tools.bench.node import Program
from tests.tools.bench.table import Result
from wesher.agent.relay.forwarding import Index, PacketRelay
from wesher.agent.transport import GossipTransport
from wesher.launcher.sockets import bind, open_relay_socket

BATCH: Final = 40  # packets that arrive at once, as in a burst of TCP
PACKET_BYTES: Final = 1392  # the largest that a relay gets with the default MTU

_LINK: Final = "tunnel"
_RELAY, _SENDER, _RECEIVER = (IPv4Address(f"10.99.0.{last}") for last in (1, 2, 3))
_GOSSIP_PORT, _WIREGUARD_PORT = 7946, 51820
_TUNSETIFF: Final = 0x400454CA
_PLAIN_TUN: Final = 0x1001  # IFF_TUN | IFF_NO_PI


def measure_packet_cost(_: Program, rounds: int) -> Iterator[Result]:
    """Compare this checkout's transport, with its event loop, to the least that Python needs to forward a packet. The
    packets come and go through a TUN device, as they do with wireguard-go."""
    with Lab(1) as lab, inside(lab.nodes[0].inside), FileIO("/dev/net/tun", "r+") as tun:
        fcntl.ioctl(tun, _TUNSETIFF, struct.pack("16sH22x", _LINK.encode(), _PLAIN_TUN))
        os.set_blocking(tun.fileno(), False)
        lab.nodes[0].inside.ip(f"address add {_RELAY}/24 dev {_LINK}", f"link set {_LINK} mtu 1420 up")
        agent_s, bare_s = map(median, zip(*asyncio.run(_take_turns(tun, rounds)), strict=True))
    yield Result("CPU time of a relayed packet, µs", agent_s / BATCH * 1e6)
    yield Result("  in a bare loop of recvmsg and sendmsg, µs", bare_s / BATCH * 1e6)
    yield Result("  as a multiple of that", agent_s / bare_s, limit=1.5)


async def _take_turns(tun: FileIO, rounds: int) -> list[tuple[float, float]]:
    """Return the CPU seconds for each batch, in the agent and in the bare loop."""
    sockets = bind(IPv4Address(0), _GOSSIP_PORT)
    idle_node = Mock(drain_actions=list, drain_events=list, get_timer=lambda: time.monotonic() + 3600)
    gossip = GossipTransport(idle_node, *sockets, print)
    gossip.relay_udp = udp = open_relay_socket(sockets[0])
    gossip.relay = relay = PacketRelay(_WIREGUARD_PORT, [Index(bytes(4), b"receiver", inf)])
    relay.set_clients({_SENDER: b"sender", _RECEIVER: b"receiver"})
    gossip.tunnel_index = socket.if_nametoindex(_LINK)
    gossip.set_tunnels({_SENDER, _RECEIVER}, _RELAY)
    await gossip.start()
    to = f"::ffff:{_RECEIVER}" if udp.family == socket.AF_INET6 else str(_RECEIVER), _WIREGUARD_PORT

    times = []
    for _ in range(rounds):
        finish = _begin_batch(tun)
        await asyncio.sleep(0)  # the loop polls the socket, but resumes this task before it calls the reader
        await asyncio.sleep(0)
        while not relay.queues.is_empty:
            await asyncio.sleep(0)
        agent_s = finish()

        finish = _begin_batch(tun)
        with suppress(BlockingIOError):
            while True:
                data, ancillary, _, _ = udp.recvmsg(65535, 64)
                udp.sendmsg([data], ancillary, 0, to)
        times.append((agent_s, finish()))
    gossip.stop()
    return times


def _begin_batch(tun: FileIO) -> Callable[[], float]:
    """Let a batch arrive. The result returns the CPU seconds since then, and checks that the batch was forwarded."""
    packet = _make_packet()
    for _ in range(BATCH):
        tun.write(packet)
    began = time.thread_time()

    def finish() -> float:
        used_s = time.thread_time() - began
        sizes = [len(sent) for sent in iter(lambda: tun.read(2000), None)]
        assert sizes.count(len(packet)) == BATCH, "packets were lost"
        return used_s

    return finish


def _make_packet() -> bytes:
    """Return an IP packet from the sender's WireGuard, with data for the index 0."""
    udp = struct.pack("!HHH2x", _WIREGUARD_PORT, _GOSSIP_PORT, 8 + PACKET_BYTES) + b"\x04".ljust(PACKET_BYTES, b"\0")
    start = struct.pack("!BxH4xBB", 0x45, 20 + len(udp), 64, socket.IPPROTO_UDP)
    addresses = _SENDER.packed + _RELAY.packed
    checksum = -int.from_bytes(start + addresses) % 0xFFFF
    return start + checksum.to_bytes(2) + addresses + udp
