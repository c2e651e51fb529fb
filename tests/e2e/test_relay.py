"""Hidden members reach each other through a relay, which cannot read their traffic. A flood does not disturb gossip."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence

import pytest

from tests.e2e.mesh import count_relayed, managed_names, pings_by_name, start, status
from tests.lab import Daemon, Kind, Lab, Node, Router, make_public, until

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
end = time.monotonic() + 5
while time.monotonic() < end:
    for _ in range(20):
        sender.sendto(b"a secret" * 150, (sys.argv[1], 9))
    time.sleep(0.001)
"""
"""Sends up to 20,000 packets per second, which are four times as many as a relay forwards."""


def start_hidden(lab: Lab, nodes: Sequence[Node], contact: Node) -> list[Daemon]:
    """Start nodes behind a router each, and return when they ping each other by name."""
    for node in nodes:
        Router(lab, [node], Kind.RANDOM)
    running = [start(node, "--join", contact.address, "--log-level", "debug") for node in nodes]
    for node in nodes:
        for other in nodes:
            if other is not node:
                until(lambda n=node, o=other: o.name in managed_names(n), 10, f"{node.name} has {other.name}")
                until(lambda n=node, o=other: pings_by_name(n, o), 10, f"{node.name} pings {other.name}")
    return running


def test_a_flood_through_a_relay_makes_no_member_suspect_and_shows_no_traffic(make_lab: Callable[[int], Lab]) -> None:
    """The relay's machine sees only what WireGuard has encrypted."""
    lab = make_lab(4)
    relay, sender, receiver, other = lab.nodes
    make_public(relay)
    running = [start(relay, "--log-level", "debug")]
    until(lambda: status(relay), 10, "the relay is up")
    running += start_hidden(lab, [sender, receiver, other], relay)
    capture = relay.start_program(sys.executable, "-c", CAPTURE, "wgoverlay")
    until(capture.stdout_text, 5, "the capture has begun")
    before = count_relayed(relay)

    sender.run(sys.executable, "-c", FLOOD, managed_names(sender)[receiver.name])

    until(lambda: other.ping(receiver.name), 5, "the last packets of the flood are through")
    assert count_relayed(relay) > before + 1000
    assert capture.stdout_text() == "ready\n100 relayed\n"
    for daemon in running:
        assert "does not answer" not in daemon.stderr_text()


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
