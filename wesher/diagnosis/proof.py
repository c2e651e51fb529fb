"""ICMP echo requests through the system's program ping(8). It may send them also for users without privileges.

The proof that a tunnel works: a packet that came back.

The age of the last handshake proves nothing, because WireGuard uses its keys for three minutes. So `prove_tunnels`
sends packets through the tunnels, in two steps:

all members       It connects to the gossip port, which is open on each member. An answer is a proof, also a refusal, if
                  the tunnel has received something. The kernel repeats lost packets, and the user needs no privilege.
silent members    Their firewall may drop all packets that come through tunnels. But WireGuard itself answers data after
                  ten seconds at the latest. So both ends are asked how many bytes they have sent and received. This
                  also shows in which direction packets are lost.
"""

from __future__ import annotations

import re
import selectors
import socket
import time
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from errno import ECONNREFUSED, EINPROGRESS
from resource import RLIMIT_NOFILE, getrlimit, setrlimit
from typing import Final, NamedTuple

from privhelper.addressing import Address
from wesher.control.answers import ListedPeer, NodeStatus, Tunnel, TunnelEnds
from wesher.control.daemon import Daemon
from wesher.faults import Diagnosis
from wesher.host.programs import run_program
from wesher.messages import CommandError
from wesher.swim.io import Endpoint
from wesher.text import Name

MAX_SECONDS: Final = 3
"""Seconds until an address counts as silent. An idle tunnel needs a handshake first, which one lost packet delays."""

_INTERVAL_S: Final = 0.4  # seconds between two requests
_GRACE_S: Final = 5.0  # how long ping may overrun its own deadline before it is killed
_HEADER_BYTES: Final = {4: 28, 6: 48}  # of IP and ICMP
_TIME: Final = re.compile(r"\btime[=<]([0-9.]+) ms")


def measure_round_trip(
    address: Address, packet_bytes: int | None = None, max_seconds: int = MAX_SECONDS
) -> float | None:
    """Return the milliseconds until `address` answers. Return None if it does not, or if the system lets this process
    send no echo requests. With `packet_bytes`, each packet has this size, and is never fragmented. Raises CommandError
    if there is no program ping."""
    headers = _HEADER_BYTES[address.version]
    size = () if packet_bytes is None else ("-M", "do", "-s", str(packet_bytes - headers))
    command = ["ping", "-n", "-c", "2", "-i", str(_INTERVAL_S), "-w", str(max_seconds), *size, str(address)]
    try:
        done = run_program(*command, timeout_s=max_seconds + _GRACE_S)
    except FileNotFoundError:
        raise CommandError("the program ping is missing; install the package iputils-ping") from None
    except PermissionError:  # Debian's ping has a capability that some containers may not have
        return None
    except TimeoutError:
        return None
    times = _TIME.findall(done.stdout)
    return float(times[-1]) if times else None  # the first packet may have waited for the handshake


ANSWER_TIMEOUT_S: Final = 1.0
"""Seconds for the answers of all members. An idle tunnel needs two round trips, because it begins with a handshake."""

MAX_SILENCE_S: Final = 12.0
"""Seconds after which a silent tunnel is broken. WireGuard needs up to ten for its own answer."""

_MAX_THREADS: Final = 8  # members that are asked at the same time; the agent serves 32 connections

_INITIATION_BYTES: Final = 148
"""Bytes of the packet that begins a handshake. A member also sends it if it receives nothing."""

_MIN_LOST_BYTES: Final = 2 * _INITIATION_BYTES
"""Bytes that must be lost before packets count as not arriving, because every network loses a packet now and then."""


class Proof(NamedTuple):
    """The result for one tunnel. None means that a fact is unknown.

    answer_ms     the milliseconds until the member answered through the tunnel
    arrives       whether packets of this node arrive at the member
    comes_back    whether packets of the member arrive at this node
    refusal       the reason why the member has no tunnel to this node
    """

    answer_ms: float | None = None
    arrives: bool | None = None
    comes_back: bool | None = None
    refusal: Diagnosis | None = None

    @property
    def works(self) -> bool:
        """Whether the tunnel works in both directions. Go members do not report what they receive."""
        return self.answer_ms is not None or (self.comes_back is True and self.arrives is not False)


def prove_tunnels(peers: Iterable[ListedPeer], daemon: Daemon) -> dict[Name, Proof]:
    """Test the tunnels to `peers`, and return the results by name. If all answer, this takes ANSWER_TIMEOUT_S at most,
    and otherwise about six seconds. It takes up to twice MAX_SILENCE_S if a member does not report what it receives.

    If very many are silent, some of them are left out. Raise CommandError if the interface cannot be seen from here."""
    interface, by_name = daemon.interface, {peer.name: peer for peer in peers}
    tunnels = {
        name: Endpoint(peer.overlay_addr, peer.gossip_addr.port)
        for name, peer in by_name.items()
        if (peer.endpoint or peer.is_hidden) and peer.overlay_addr and peer.gossip_addr
    }
    if tunnels and interface not in (name for _, name in socket.if_nameindex()):
        raise CommandError(f"no interface {interface} here; if a container has the tunnels, run the command there")
    answers = find_answers(tunnels, interface)
    # A firewall of this host can refuse a connection too, and a proxy can accept it.
    received = {peer.name: peer.rx_bytes for peer in daemon.get(NodeStatus).peers}
    answers = {name: answer for name, answer in answers.items() if received.get(name) != by_name[name].rx_bytes}
    proofs = {name: Proof(answers.get(name)) for name in by_name}
    silent = [name for name in tunnels if name not in answers and by_name[name].state != "failed"]
    deadline = time.monotonic() + MAX_SILENCE_S

    def watch(name: Name) -> Proof | None:
        return _watch_ends(by_name[name], tunnels[name], daemon, deadline)

    with ThreadPoolExecutor(_MAX_THREADS) as pool:
        watched = dict(zip(silent, pool.map(watch, silent), strict=True))
    return {name: proof for name, proof in (proofs | watched).items() if proof is not None}


def find_answers(members: Mapping[Name, Endpoint], interface: str) -> dict[Name, float]:
    """Return the milliseconds until each member answered at its endpoint. Members that did not answer are left out."""
    answers: dict[Name, float] = {}
    most = getrlimit(RLIMIT_NOFILE)[1]
    setrlimit(RLIMIT_NOFILE, (most, most))  # each member needs a socket, and 1024 descriptors are usual
    with ExitStack() as sockets, selectors.DefaultSelector() as selector:
        for name, (ip, port) in members.items():
            family = socket.AF_INET6 if ip.version == 6 else socket.AF_INET
            with suppress(OSError):  # the interface may be gone, or a hostile agent may name too many members
                sender = sockets.enter_context(socket.socket(family, socket.SOCK_STREAM))
                sender.setblocking(False)
                # The agent may lie about the address. So no packet may leave through another interface.
                sender.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface.encode())
                begin = time.monotonic()
                if sender.connect_ex((str(ip), port)) in (0, EINPROGRESS):
                    selector.register(sender, selectors.EVENT_WRITE, (sender, name, begin))
        deadline = time.monotonic() + ANSWER_TIMEOUT_S
        while selector.get_map() and (remaining := deadline - time.monotonic()) > 0:
            for key, _ in selector.select(remaining):
                sender, name, begin = key.data
                selector.unregister(sender)
                if sender.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) in (0, ECONNREFUSED):
                    answers[name] = (time.monotonic() - begin) * 1000
    return answers


def _watch_ends(peer: ListedPeer, member: Endpoint, daemon: Daemon, deadline: float) -> Proof | None:
    """Send packets to a silent peer until it answers, or until both ends show whether packets arrive. Return None if
    there is no time for this."""
    near: list[ListedPeer | Tunnel | None] = [peer]
    far: list[Tunnel | None] = []
    answer, is_repeated = None, False
    while far or time.monotonic() < deadline:
        ends = daemon.post(TunnelEnds, {"name": peer.name.raw}).ends
        near.append(ends[0].tunnel)
        far.append(ends[1].tunnel)
        refusal = ends[1].tunnel and ends[1].tunnel.refusal
        proof = Proof(None, has_arrived(near[1:], far), has_arrived(far, near), refusal or None)
        if answer is not None and proof.comes_back:
            return Proof(answer)
        is_certain = False in proof or (proof.works and (proof.arrives or is_repeated))
        if is_certain or ends[0].state == "failed" or (refusal and len(far) > 2):  # a new member needs a moment
            return proof
        if time.monotonic() >= deadline:
            if is_repeated or far[-1] is not None or not proof.comes_back:
                return proof._replace(comes_back=False) if proof.arrives else proof
            # A Go member reports nothing, and its packets may answer those from before the test.
            near, deadline, is_repeated = near[-1:], deadline + MAX_SILENCE_S, True
        with suppress(CommandError):  # the program ping may be missing
            answer = measure_round_trip(member.ip, max_seconds=1)
        answer = answer or find_answers({peer.name: member}, daemon.interface).get(peer.name)
    return None


def has_arrived(
    sender: Sequence[ListedPeer | Tunnel | None], receiver: Sequence[ListedPeer | Tunnel | None]
) -> bool | None:
    """Return whether packets arrive, from the reports of both ends. None means that the reports do not show it."""
    first, last = receiver[0], receiver[-1]
    if first is None or last is None:
        return None
    before = first.rx_bytes if first.rx_bytes <= last.rx_bytes else 0  # a new peer begins with 0
    received = last.rx_bytes - before
    if received > 0 and (sender[-1] is not None or received % _INITIATION_BYTES):
        return True
    sent = [report.tx_bytes for report in sender[:-1] if report is not None]  # later packets may be on their way
    return False if sent and sent[-1] - sent[0] >= _MIN_LOST_BYTES else None
