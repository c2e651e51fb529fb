"""The proof of tunnels: real sockets on the loopback interface, and the reports of both ends."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from dataclasses import replace
from ipaddress import ip_address

import pytest

from tests.unit.admin.diagnosis.samples import REPORT
from tests.unit.cli.fake_daemon import serving
from tests.unit.cli.shown import read
from tests.unit.cli.status_answers import peer, status
from wesher.admin.control.answers import NodeStatus
from wesher.admin.control.command_answers import Tunnel
from wesher.admin.control.daemon import Daemon
from wesher.admin.diagnosis.proof import infer_packet_arrival, measure_connect_times, prove_tunnels
from wesher.common.output.messages import CommandError
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wording.text import Name

HOST = ip_address("127.0.0.1")


@pytest.fixture
def silent_port() -> Iterator[int]:
    """Return a TCP port that does not answer, because its queue is full."""
    with socket.create_server((str(HOST), 0), backlog=0) as full, socket.create_connection(full.getsockname()):
        yield full.getsockname()[1]


def test_a_refusal_is_an_answer_and_silence_is_none(silent_port):
    """A member may listen at another address only. Its kernel then refuses the connection, through the tunnel."""
    with socket.create_server((str(HOST), 0)) as listener:
        ports = {"listens": listener.getsockname()[1], "refuses": 1, "silent": silent_port}
        found = measure_connect_times({Name(name): Endpoint(HOST, port) for name, port in ports.items()}, "lo")
    assert {str(name) for name in found} == {"listens", "refuses"}


def test_more_members_can_answer_than_a_process_has_descriptors():
    """The largest mesh has 4000 members."""
    members = {Name(f"node{number}"): Endpoint(HOST + number, 1) for number in range(1100)}
    assert measure_connect_times(members, "lo").keys() == members.keys()


def test_no_packet_leaves_through_another_interface():
    """A compromised agent could name any address, and the user may be root."""
    with socket.create_server((str(HOST), 0)) as listener:
        there = Endpoint(HOST, listener.getsockname()[1])
        assert measure_connect_times({Name("a"): there}, "none") == {}


def test_without_the_interface_nothing_is_proven():
    """The user gave the command next to a container that has the tunnels."""
    with pytest.raises(CommandError, match="if the tunnels are in a container, run the command there"):
        prove_tunnels(read(NodeStatus, status(peer())).peers, Daemon("/none", "none"))


@pytest.mark.parametrize("received", [0, 60])
def test_an_answer_counts_only_if_the_tunnel_has_received_something(tmp_path, received):
    """A firewall of this host can refuse the connection too. The second daemon reports 60 bytes after the test."""
    with socket.create_server((str(HOST), 0)) as listener:
        there = {"gossip_addr": f"192.0.2.2:{listener.getsockname()[1]}", "overlay_addr": str(HOST)}
        (before,) = read(NodeStatus, status(peer(**there))).peers
        end = {"name": "node-b", "addr": None, "failure": "", "state": "failed", "tunnel": None}  # it ends the test
        answers = {"/status": status(peer(**there, rx_bytes=received))}
        with serving(tmp_path, answers, {"/tunnel": lambda _: ""}, {"/tunnel": {"ends": [end, end]}}):
            os.link(tmp_path / "wgoverlay.sock", tmp_path / "lo.sock")
            (proof,) = prove_tunnels([before], Daemon(str(tmp_path), "lo")).values()
    assert proof.works == (received > 0)


def report(sent: int, received: int) -> Tunnel:
    """Return the report of one end."""
    return replace(REPORT, tx_bytes=sent, rx_bytes=received)


@pytest.mark.parametrize(
    ("sender", "receiver", "arrived"),
    [
        ([report(0, 0)], [report(0, 0)], None),
        ([report(0, 0), report(148, 0)], [report(0, 0), report(0, 148)], True),
        ([report(0, 0), report(296, 0)], [report(0, 0), report(0, 0)], None),  # they may be on their way
        ([report(0, 0), report(148, 0), report(148, 0)], [report(0, 0)] * 3, None),  # a single packet may be lost
        ([report(0, 0), report(296, 0), report(296, 0)], [report(0, 0)] * 3, False),
        ([report(0, 0)] * 3, [report(0, 0)] * 3, None),  # nothing was sent
        ([None, None], [report(0, 0), report(0, 148)], None),  # a Go member that gets no answer sends this too
        ([None, None], [report(0, 0), report(0, 148 + 32)], True),
        ([None, None], [report(0, 5000), report(0, 0)], None),  # the helper has made the peer again
        ([report(0, 0), report(99, 0)], [report(0, 5000), report(0, 180)], True),
        ([report(0, 0), report(296, 0), report(296, 0)], [report(0, 148), report(0, 0), report(0, 148)], True),
        ([report(0, 0), report(148, 0), report(148, 0)], [None] * 3, None),
    ],
)
def test_packets_have_arrived_if_the_other_end_has_received_something(sender, receiver, arrived):
    assert infer_packet_arrival(sender, receiver) is arrived
