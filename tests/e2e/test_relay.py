"""Hidden members reach each other through a relay, which cannot read their traffic. A flood does not disturb gossip."""

from __future__ import annotations

import os
import re
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from tests.lab import Daemon, Kind, Lab, Node, Pinging, Router, make_public, until
from tests.lab.homes import build_homes
from tests.lab.mesh import INTERFACE, count_arrived, count_relayed, managed_names, pings_by_name, start, status
from tests.lab.relayed_tcp import assert_relayed_whole, check_connection_follows_its_path
from tests.tools.bench.node import read_cpu_seconds

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks")]

CAPTURE = """
import collections, socket, sys
tap = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(3))
print("ready", flush=True)
relayed = 0
while True:
    packet, (interface, *_) = tap.recvfrom(65536)
    if b"a secret" in packet:
        print("in clear:", interface, packet.hex(), flush=True)
    is_relayed = interface == sys.argv[1] and len(packet) >= 1000
    relayed += is_relayed
    if is_relayed and relayed == 100:
        print("100 relayed", flush=True)
"""
"""Reads all packets of the relay's machine, inside and outside of its tunnels."""

FLOOD = """
import socket, sys, time
sender = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
while True:
    for _ in range(20):
        sender.sendto(bytes(1200), (sys.argv[1], 9))
    time.sleep(0.005)
"""
"""Sends up to 4,000 packets per second. Many more would overflow the sender's own interface."""

FLOOD_PACKET_BYTES = 1292  # as the relay gets them

SURGE = """
import socket
sender = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
sender.setsockopt(socket.SOL_UDP, 103, 32)  # UDP_SEGMENT
while True:
    sender.sendto(b"\\4".ljust(32, b"\\0") * 64, ("127.0.0.1", 7946))
"""
"""Sends data packets to the relay on this machine, 64 with each call, which is far cheaper than reading them."""

SURGE_S = 12  # longer than it takes to declare a silent node failed

PING_AT_FULL_SIZE = """
import ipaddress, sys
from wesher.admin.diagnosis.echo import measure_round_trip
sys.exit(measure_round_trip(ipaddress.ip_address(sys.argv[1]), int(sys.argv[2])) is None)
"""
"""What `wesher set` does to confirm a new MTU."""


def start_hidden(lab: Lab, nodes: Sequence[Node], contact: Node, *options: str) -> list[Daemon]:
    """Start nodes behind a router each, and return when they ping each other by name."""
    for node in nodes:
        Router(lab, [node], Kind.RANDOM)
    running = [start(node, "--join", contact.address, "--log-level", "debug", *options) for node in nodes]
    for node in nodes:
        for other in nodes:
            if other is not node:
                until(lambda n=node, o=other: o.name in managed_names(n), 10, f"{node.name} has {other.name}")
                until(lambda n=node, o=other: pings_by_name(n, o), 10, f"{node.name} pings {other.name}")
    return running


@contextmanager
def limit_cpu(pid: int, share: float) -> Iterator[None]:
    """Stop the process whenever it has had more than this `share` of a core."""
    is_over, began, used_before_s = threading.Event(), time.monotonic(), read_cpu_seconds(pid)

    def supervise() -> None:
        while not is_over.wait(0.002):
            is_ahead = read_cpu_seconds(pid) - used_before_s > share * (time.monotonic() - began)
            os.kill(pid, signal.SIGSTOP if is_ahead else signal.SIGCONT)
        os.kill(pid, signal.SIGCONT)

    with ThreadPoolExecutor() as pool:
        supervisor = pool.submit(supervise)
        try:
            yield
        finally:
            is_over.set()
        supervisor.result()


def count_overflows(node: Node) -> list[int]:
    """Return how many datagrams the kernel has dropped at each socket on the gossip port, the fewest first."""
    rows = map(str.split, node.run("cat", "/proc/net/udp", "/proc/net/udp6").stdout.splitlines())
    return sorted(int(row[-1]) for row in rows if row[1].endswith(f":{7946:X}"))


def test_a_flood_that_saturates_a_relay_gets_nobody_declared_failed(make_lab: Callable[[int], Lab]) -> None:
    """WireGuard can't deliver enough packets to saturate an agent on the same machine, so the agent first gets only
    a part of the CPU time that the flood costs it. Then it gets all it can, and more packets than it can even read."""
    lab = make_lab(4)
    relay, sender, receiver, other = lab.nodes
    make_public(relay)
    running = [start(relay, "--log-level", "debug")]
    until(lambda: status(relay), 10, "the relay is up")
    running += start_hidden(lab, [sender, receiver, other], relay, "--no-direct")
    agent, pinging = running[0].agent_pid, Pinging(other.start_program, receiver.name, 0.05)
    sender.start_program(sys.executable, "-c", FLOOD, managed_names(sender)[receiver.name])
    until(lambda: count_arrived(relay, FLOOD_PACKET_BYTES) > 1000, 10, "the flood has begun")
    used_s = read_cpu_seconds(agent)
    time.sleep(2)
    needed_share = (read_cpu_seconds(agent) - used_s) / 2

    for divisor in (2, 3, 5, 8, 12):  # how little is too little depends on how well the agent has batched so far
        relayed, arrived = count_relayed(relay), count_arrived(relay, FLOOD_PACKET_BYTES)
        with limit_cpu(agent, needed_share / divisor):
            time.sleep(3)
        relayed, arrived = count_relayed(relay) - relayed, count_arrived(relay, FLOOD_PACKET_BYTES) - arrived
        if relayed < arrived * 0.75:
            break
    else:
        pytest.fail("the agent was never saturated")
    answered = len(pinging.answered) / max(pinging.answered)
    print(f"{relayed} of {arrived} packets were relayed, and {answered:.0%} of the other pair's pings answered")
    assert answered > relayed / arrived, "a ping passes the relay twice, and still fares better than the flood"

    surge = relay.start_program(sys.executable, "-c", SURGE)
    time.sleep(SURGE_S)
    surge.kill()
    overflows = count_overflows(relay)
    print(f"dropped by the kernel: {overflows}")
    assert overflows[-1] > 0, "the agent couldn't read the flood"
    assert [line for one in running for line in re.findall(r".* stopped answering.*", one.stderr_text())] == []
    assert overflows[0] == 0, "gossip has lost nothing"


def test_a_relay_sees_only_what_wireguard_has_encrypted(lab: Lab) -> None:
    relay, sender, receiver = lab.nodes
    make_public(relay)
    start(relay)
    until(lambda: status(relay), 10, "the relay is up")
    start_hidden(lab, [sender, receiver], relay)
    capture = relay.start_program(sys.executable, "-c", CAPTURE, INTERFACE)
    until(capture.stdout_text, 5, "the capture has begun")

    sender.run("ping", "-c100", "-i0.005", "-s1200", "-p", b"a secret".hex(), receiver.name)

    until(lambda: "relayed" in capture.stdout_text(), 5, "the capture has seen the pings")
    assert capture.stdout_text() == "ready\n100 relayed\n"


@pytest.mark.parametrize(
    ("overlay_net", "mtu"),
    [
        ("10.0.0.0/8", 1420),
        ("fd00::/64", 1280),
        pytest.param("fd00::/64", 1420, marks=pytest.mark.nightly),
        pytest.param("10.0.0.0/8", 577, marks=pytest.mark.nightly),
    ],
)
def test_relayed_tcp_is_not_fragmented(lab: Lab, overlay_net: str, mtu: int) -> None:
    """Larger packets of other protocols still arrive."""
    with build_homes(lab) as homes:
        homes.start(
            lambda node, *more: start(node, "--no-direct", f"--overlay-net={overlay_net}", f"--mtu={mtu}", *more)
        )
        until(lambda: [path for path, _ in homes.list_paths()] == ["relayed"] * 2, 10, "both ends use the relay")
        with homes.connect() as ends:
            assert_relayed_whole(homes, ends)
        homes.laptop.run(sys.executable, "-c", PING_AT_FULL_SIZE, homes.laptop.resolve(homes.desk.name), str(mtu))


def test_a_connection_that_falls_back_to_the_relay_is_not_fragmented(lab: Lab) -> None:
    with build_homes(lab) as homes:
        check_connection_follows_its_path(homes)


def test_a_node_with_no_relay_forwards_nothing(make_lab: Callable[[int], Lab]) -> None:
    """Hidden members use another public member."""
    lab = make_lab(4)
    frugal, relay, *hidden = lab.nodes
    for node in (frugal, relay):
        make_public(node)
    start(frugal, "--no-relay")
    start(relay, "--join", frugal.address)
    until(lambda: frugal.name in managed_names(relay), 10, "both are up")
    start_hidden(lab, hidden, frugal)
    assert count_relayed(frugal) == 0
    assert count_relayed(relay) > 0
