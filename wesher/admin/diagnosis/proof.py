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
        """Whether the tunnel works in both directions. Go nodes do not report what they receive."""
        return self.answer_ms is not None or (self.comes_back is True and self.arrives is not False)

    @property
    def is_mute(self) -> bool:
        """Whether the tunnel works, but nothing behind it has answered, as when a firewall there drops everything."""
        return self.works and self.answer_ms is None


def prove_tunnels(peers: Iterable[ListedPeer], daemon: Daemon) -> dict[Name, Proof]:
    """Test the tunnels to `peers`. If very many are silent, some are left out of the result.

    This takes about ANSWER_TIMEOUT_S if all answer, about six seconds otherwise, and up to twice MAX_SILENCE_S if a
    peer doesn't report what it receives. Raises CommandError if the interface is in another network namespace.
    """
    interface, by_name = daemon.interface, {peer.name: peer for peer in peers}
    tunnels = {
        name: Endpoint(peer.overlay_addr, peer.gossip_addr.port)
        for name, peer in by_name.items()
        if (peer.endpoint or peer.is_hidden) and peer.overlay_addr and peer.gossip_addr
    }
    if tunnels and interface not in (name for _, name in socket.if_nameindex()):
        raise CommandError(f"no interface {interface} here; if the tunnels are in a container, run the command there")
    answers = measure_connect_times(tunnels, interface, _compute_timeout(by_name.values()))
    # This host's own firewall can refuse a connection too, and a proxy can accept it.
    received = {peer.name: peer.rx_bytes for peer in daemon.get(NodeStatus).peers}
    answers = {name: answer for name, answer in answers.items() if received.get(name) != by_name[name].rx_bytes}
    proofs = {name: Proof(answers.get(name)) for name in by_name}
    silent = [name for name in tunnels if name not in answers and by_name[name].state != "failed"]
    deadline = time.monotonic() + MAX_SILENCE_S

    def probe(name: Name) -> Proof | None:
        return _probe_silent_peer(by_name[name], tunnels[name], daemon, deadline)

    with ThreadPoolExecutor(_MAX_THREADS) as pool:
        watched = dict(zip(silent, pool.map(probe, silent), strict=True))
    return {name: proof for name, proof in (proofs | watched).items() if proof is not None}


def _compute_timeout(peers: Iterable[ListedPeer]) -> float:
    """Return ANSWER_TIMEOUT_S, extended if one of `peers` is behind a slow link."""
    return ANSWER_TIMEOUT_S + 2 * compute_lag(max((peer.rtt_ms or 0 for peer in peers), default=0) / 1000)


def measure_connect_times(
    endpoints: Mapping[Name, Endpoint], interface: str, timeout_s: float = ANSWER_TIMEOUT_S
) -> dict[Name, float]:
    """Connect to all `endpoints` at once through `interface`, and return how many milliseconds each took to accept or
    refuse. Silent ones are left out. This raises the process's file descriptor limit to its maximum."""
    answers: dict[Name, float] = {}
    most = getrlimit(RLIMIT_NOFILE)[1]
    setrlimit(RLIMIT_NOFILE, (most, most))  # each peer needs a socket, and the usual limit is 1024
    with ExitStack() as sockets, selectors.DefaultSelector() as selector:
        for name, (ip, port) in endpoints.items():
            family = socket.AF_INET6 if ip.version == 6 else socket.AF_INET
            with suppress(OSError):  # the interface may be gone, or a hostile agent may name too many peers
                sender = sockets.enter_context(socket.socket(family, socket.SOCK_STREAM))
                sender.setblocking(False)
                # The agent may lie about the address, so no packet may leave through another interface.
                sender.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface.encode())
                begin = time.monotonic()
                if sender.connect_ex((str(ip), port)) in (0, EINPROGRESS):
                    selector.register(sender, selectors.EVENT_WRITE, (sender, name, begin))
        deadline = time.monotonic() + timeout_s
        while selector.get_map() and (remaining := deadline - time.monotonic()) > 0:
            for key, _ in selector.select(remaining):
                sender, name, begin = key.data
                selector.unregister(sender)
                if sender.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) in (0, ECONNREFUSED):
                    answers[name] = (time.monotonic() - begin) * 1000
    return answers


def _probe_silent_peer(peer: ListedPeer, gossip: Endpoint, daemon: Daemon, deadline: float) -> Proof | None:
    """Send packets to a silent peer until it answers, or until the counters at both ends show whether they arrive.
    Return None if the deadline has already passed."""
    near: list[ListedPeer | Tunnel | None] = [peer]
    far: list[Tunnel | None] = []
    answer, is_repeated = None, False
    while far or time.monotonic() < deadline:
        ends = daemon.post(TunnelEnds, {"name": peer.name.raw}).ends
        near.append(ends[0].tunnel)
        far.append(ends[1].tunnel)
        refusal = ends[1].tunnel and ends[1].tunnel.refusal
        proof = Proof(None, infer_packet_arrival(near[1:], far), infer_packet_arrival(far, near), refusal or None)
        if answer is not None and proof.comes_back:
            return Proof(answer)
        is_broken = proof.arrives is False or proof.comes_back is False
        is_certain = is_broken or (proof.works and (proof.arrives or is_repeated))
        if is_certain or ends[0].state == "failed" or (refusal and len(far) > 2):  # a new node needs a moment
            return proof
        if time.monotonic() >= deadline:
            if is_repeated or far[-1] is not None or not proof.comes_back:
                return proof._replace(comes_back=False) if proof.arrives else proof
            # A Go node reports nothing, and its packets may answer those from before the test.
            near, deadline, is_repeated = near[-1:], deadline + MAX_SILENCE_S, True
        answer = measure_round_trip(gossip.ip, timeout_s=1)
        answer = answer or measure_connect_times({peer.name: gossip}, daemon.interface, _compute_timeout([peer])).get(
            peer.name
        )
    return None


def infer_packet_arrival(
    sender: Sequence[ListedPeer | Tunnel | None], receiver: Sequence[ListedPeer | Tunnel | None]
) -> bool | None:
    """Tell from successive byte counters of both ends whether packets arrive. Return None if they are inconclusive."""
    if receiver[0] is None or receiver[-1] is None:
        return None
    counts = [report.rx_bytes for report in receiver if report is not None]
    received = sum(new - old if new >= old else new for old, new in pairwise(counts))  # a reset starts again from 0
    if received > 0 and (sender[-1] is not None or received % _INITIATION_BYTES):
        return True
    sent = [report.tx_bytes for report in sender[:-1] if report is not None]  # later packets may still be in flight
    return False if sent and sent[-1] - sent[0] >= _MIN_LOST_BYTES else None
