"""Proof that a tunnel works, in the form of a packet that came back.

A recent handshake proves nothing, because WireGuard keeps using its keys for three minutes. `prove_tunnels` therefore
sends packets through the tunnels, in two rounds:

all peers       Connect to the gossip port, which is open on every node. Any answer is proof, even a refusal, provided
                that the tunnel has received something. The kernel retransmits, and no privilege is needed.
silent peers    Their firewall may drop everything that comes out of a tunnel, but WireGuard itself acknowledges data
                within ten seconds. So ask both ends for their byte counters, which also shows in which direction
                packets are lost.
"""

from __future__ import annotations

import selectors
import socket
import time
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from errno import ECONNREFUSED, EINPROGRESS
from itertools import pairwise
from resource import RLIMIT_NOFILE, getrlimit, setrlimit
from typing import Final, NamedTuple

from wesher.admin.control.answers import ListedPeer, NodeStatus
from wesher.admin.control.command_answers import Tunnel, TunnelEnds
from wesher.admin.control.daemon import Daemon
from wesher.admin.diagnosis.echo import measure_round_trip
from wesher.common.config.timing import compute_lag
from wesher.common.output.messages import CommandError
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wording.faults import Diagnosis
from wesher.common.wording.text import Name

ANSWER_TIMEOUT_S: Final = 1.0
"""For the first round as a whole. An idle tunnel needs two round trips, because it starts with a handshake."""

MAX_SILENCE_S: Final = 12.0
"""A tunnel that stays silent for this long is broken: WireGuard sends its own keepalive within ten seconds."""

_MAX_THREADS: Final = 8  # peers that are watched at once; the agent serves 32 connections

_INITIATION_BYTES: Final = 148
"""The size of a handshake initiation, which a peer keeps sending even if it receives nothing."""

_MIN_LOST_BYTES: Final = 2 * _INITIATION_BYTES
"""How much must be lost before packets count as not arriving. Every network drops a packet now and then."""

_FIRST_ROUND_FOR_REFUSALS: Final = 3
"""A peer takes a moment to accept a new node, so its refusal of the tunnel is disregarded in earlier rounds."""


class Proof(NamedTuple):
    """The result of testing one tunnel. None means unknown.

    answer_ms     the round-trip time through the tunnel
    arrives       whether this node's packets arrive at the peer
    comes_back    whether the peer's packets arrive here
    refusal       why the peer has no tunnel to this node
    """

    answer_ms: float | None = None
    arrives: bool | None = None
    comes_back: bool | None = None
    refusal: Diagnosis | None = None

    @property
    def works(self) -> bool:
        """Whether the tunnel works in both directions. `arrives` may be unknown, because Go nodes don't report it."""
        if self.answer_ms is not None:
            return True
        return self.comes_back is True and self.arrives is not False

    @property
    def is_mute(self) -> bool:
        """Whether the tunnel works, but nothing behind it has answered, as when a firewall there drops everything."""
        return self.works and self.answer_ms is None


class _Attempt(NamedTuple):
    """A connection to the peer `name` that is in progress. `began` is a reading of the monotonic clock."""

    sender: socket.socket
    name: Name
    began: float


def prove_tunnels(peers: Iterable[ListedPeer], daemon: Daemon) -> dict[Name, Proof]:
    """Test the tunnels to `peers`. If very many are silent, some are left out of the result.

    This takes about ANSWER_TIMEOUT_S if all answer, about six seconds otherwise, and up to twice MAX_SILENCE_S if a
    peer doesn't report what it receives. Raises CommandError if the interface is in another network namespace.
    """
    peers_by_name = {peer.name: peer for peer in peers}
    endpoints = {}  # each peer's gossip port at its overlay address
    for name, peer in peers_by_name.items():
        can_have_tunnel = peer.endpoint is not None or peer.is_hidden
        if can_have_tunnel and peer.overlay_addr and peer.gossip_addr:
            endpoints[name] = Endpoint(peer.overlay_addr, peer.gossip_addr.port)
    interface = daemon.interface
    if endpoints and not any(name == interface for _, name in socket.if_nameindex()):
        raise CommandError(f"no interface {interface} here; if the tunnels are in a container, run the command there")

    # An answer only counts if the tunnel has received something, because this host's own firewall can refuse a
    # connection too, and a proxy can accept it.
    times_ms = measure_connect_times(endpoints, interface, _compute_timeout(peers_by_name.values()))
    rx_bytes_now = {peer.name: peer.rx_bytes for peer in daemon.get(NodeStatus).peers}
    answers_ms = {name: ms for name, ms in times_ms.items() if rx_bytes_now.get(name) != peers_by_name[name].rx_bytes}
    proofs = {name: Proof(answers_ms.get(name)) for name in peers_by_name}

    silent_names = [name for name in endpoints if name not in answers_ms and peers_by_name[name].state != "failed"]
    deadline = time.monotonic() + MAX_SILENCE_S

    def probe(name: Name) -> Proof | None:
        return _probe_silent_peer(peers_by_name[name], endpoints[name], daemon, deadline)

    with ThreadPoolExecutor(_MAX_THREADS) as pool:
        for name, proof in zip(silent_names, pool.map(probe, silent_names), strict=True):
            if proof is None:  # its turn came too late
                del proofs[name]
            else:
                proofs[name] = proof
    return proofs


def _compute_timeout(peers: Iterable[ListedPeer]) -> float:
    """Return ANSWER_TIMEOUT_S, extended if one of `peers` is behind a slow link."""
    longest_rtt_ms = max((peer.rtt_ms or 0 for peer in peers), default=0)
    return ANSWER_TIMEOUT_S + 2 * compute_lag(longest_rtt_ms / 1000)


def measure_connect_times(
    endpoints: Mapping[Name, Endpoint], interface: str, timeout_s: float = ANSWER_TIMEOUT_S
) -> dict[Name, float]:
    """Connect to all `endpoints` at once through `interface`, and return how many milliseconds each took to accept or
    refuse. Silent ones are left out. This raises the process's file descriptor limit to its maximum."""
    _, hard_limit = getrlimit(RLIMIT_NOFILE)
    setrlimit(RLIMIT_NOFILE, (hard_limit, hard_limit))  # each peer needs a socket, and the usual limit is 1024

    with ExitStack() as sockets, selectors.DefaultSelector() as selector:
        for name, (ip, port) in endpoints.items():
            family = socket.AF_INET6 if ip.version == 6 else socket.AF_INET
            with suppress(OSError):  # the interface may be gone, or a hostile agent may name too many peers
                sender = sockets.enter_context(socket.socket(family, socket.SOCK_STREAM))
                sender.setblocking(False)  # noqa: FBT003 - it takes no keywords
                # The agent may lie about the address, so no packet may leave through another interface.
                sender.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface.encode())
                began = time.monotonic()
                if sender.connect_ex((str(ip), port)) in (0, EINPROGRESS):
                    selector.register(sender, selectors.EVENT_WRITE, _Attempt(sender, name, began))

        answers_ms = {}
        deadline = time.monotonic() + timeout_s
        while selector.get_map() and time.monotonic() < deadline:
            for key, _ in selector.select(deadline - time.monotonic()):
                attempt: _Attempt = key.data
                selector.unregister(attempt.sender)
                if attempt.sender.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) in (0, ECONNREFUSED):
                    answers_ms[attempt.name] = (time.monotonic() - attempt.began) * 1000
        return answers_ms


def _probe_silent_peer(peer: ListedPeer, gossip: Endpoint, daemon: Daemon, deadline: float) -> Proof | None:
    """Send packets to a silent peer until it answers, or until the counters at both ends show whether they arrive.
    Return what that has shown, or None if the deadline had passed before the test could begin."""
    if time.monotonic() >= deadline:
        return None

    # Each round collects a report from both ends, stops if the reports allow a verdict, and else sends test packets.
    near_reports: list[ListedPeer | Tunnel | None] = [peer]  # the first is the baseline for the byte counters
    far_reports: list[Tunnel | None] = []
    answer_ms = None  # the round-trip time, if the previous round's test packets were answered
    is_repeated = False  # whether the test has started over, which it does at most once
    while True:
        near, far = daemon.post(TunnelEnds, {"name": peer.name.raw}).ends
        near_reports.append(near.tunnel)
        far_reports.append(far.tunnel)
        proof = Proof(
            arrives=infer_packet_arrival(near_reports[1:], far_reports),
            comes_back=infer_packet_arrival(far_reports, near_reports),
            refusal=far.tunnel.refusal if far.tunnel is not None and far.tunnel.refusal else None,
        )

        is_answered = answer_ms is not None
        if is_answered and proof.comes_back:  # our counters confirm that the answer came through the tunnel
            return Proof(answer_ms)

        has_peer_failed = near.state == "failed"  # an end's `state` is how it sees the other end
        has_lasting_refusal = proof.refusal is not None and len(far_reports) >= _FIRST_ROUND_FOR_REFUSALS
        if has_peer_failed or has_lasting_refusal or _is_conclusive(proof, is_repeated=is_repeated):
            return proof

        if time.monotonic() >= deadline:
            # A Go node reports no counters, so what has come from it may be late answers to earlier traffic.
            may_be_late_answers = far.tunnel is None and proof.comes_back
            if is_repeated or not may_be_late_answers:
                # If our packets arrive, the peer's WireGuard has acknowledged them by now, so its own must get lost.
                return proof._replace(comes_back=False) if proof.arrives else proof
            # Start over, and see whether more packets arrive.
            near_reports = [near.tunnel]  # the new baseline
            deadline += MAX_SILENCE_S
            is_repeated = True

        answer_ms = measure_round_trip(gossip.ip, timeout_s=1)
        if not answer_ms:
            times_ms = measure_connect_times({peer.name: gossip}, daemon.interface, _compute_timeout([peer]))
            answer_ms = times_ms.get(peer.name)


def _is_conclusive(proof: Proof, *, is_repeated: bool) -> bool:
    """Return whether the counters show for certain that the tunnel works or is broken. If the test `is_repeated`
    because the peer reports no counters, it is enough that the peer's packets arrive here."""
    if proof.arrives is False or proof.comes_back is False:
        return True
    return proof.works and (proof.arrives is True or is_repeated)


def infer_packet_arrival(
    sender: Sequence[ListedPeer | Tunnel | None], receiver: Sequence[ListedPeer | Tunnel | None]
) -> bool | None:
    """Return whether the sender's packets arrive at the receiver, or None if their byte counters don't tell. Each
    argument is that end's reports, oldest first, with None where it gave none."""
    if receiver[0] is None or receiver[-1] is None:  # the counter must be known at the start and at the end
        return None

    received_bytes = _sum_increases([report.rx_bytes for report in receiver if report is not None])
    if received_bytes > 0:
        # A peer keeps sending handshake initiations even if it receives nothing. So the received bytes only count
        # if the sender has reported too, or if they can't all be initiations.
        has_sender_reported = sender[-1] is not None
        has_more_than_initiations = received_bytes % _INITIATION_BYTES != 0
        if has_sender_reported or has_more_than_initiations:
            return True

    # Nothing is known to have arrived. That only shows a loss if enough has been sent. The last report is left out,
    # because the packets that it adds may still be in flight.
    sent_counts = [report.tx_bytes for report in sender[:-1] if report is not None]
    if sent_counts and sent_counts[-1] - sent_counts[0] >= _MIN_LOST_BYTES:
        return False
    return None


def _sum_increases(counts: Sequence[int]) -> int:
    """Return by how much a counter has grown over successive readings."""
    total = 0
    for old, new in pairwise(counts):
        if new >= old:
            total += new - old
        else:  # a reset starts again from 0
            total += new
    return total
