"""A network of nodes without agents. Real Nodes exchange real bytes over the simulated network.

    up         The node gets data at once, and its timer runs in time
    paused     The process does not run. Datagrams wait in the socket's buffer if it has room, and timers wait too
    slow       Each input takes some time, and later inputs wait
    crashed    The node has ended without a message

A host that is slow, or that continues after a pause, follows the rules of `wesher/agent/transport.py`. One iteration of
the loop reads a limited number of datagrams, then data of streams. A timer runs only when the socket is empty. After a
stop with SIGSTOP, the kernel may report a timeout without a check of the sockets. Then the timer runs first.

After each step, the network checks three rules. No datagram is larger than memberlist's limit. No compound message has
more parts than old peers can read. No node asks for a timer in the past.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from ipaddress import IPv4Address
from itertools import count
from math import inf
from random import Random
from typing import Final

from tests.sim.underlay import START, TODAY, Pipe, Underlay, Weather
from wesher.agent.swim.config import SwimConfig
from wesher.agent.swim.event import Event
from wesher.agent.swim.io import CloseStream, Connect, SendDatagram, SendStream, StreamInput
from wesher.agent.swim.member import Identity, Member
from wesher.agent.swim.node import Node
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.limits import MAX_COMPOUND_PARTS, UDP_BUFFER_SIZE
from wesher.common.wire.messages import MessageType, NodeState
from wesher.common.wire.packet import decrypt_packet

__all__ = ["KEY", "PORT", "START", "TODAY", "Host", "VirtualNetwork", "Weather", "endpoint", "make_node"]

KEY: Final = bytes(range(32))
PORT: Final = 7946

HIDDEN: Final = b"hidden"  # the metadata of a hidden member

DRAIN: Final = 256
"""Number of datagrams that one iteration reads, as in transport.py."""

BACKLOG: Final = 16
"""Number of such reads before a timer runs, as in transport.py."""

SOCKET_BUFFER: Final = 2 * 212_992
"""Bytes. It is the usual net.core.rmem_max, doubled, which is the limit for a larger SO_RCVBUF."""

SKB: Final = 768
"""Bytes that the kernel counts for a small datagram. For a large datagram, it adds the length."""


def endpoint(number: int, port: int = PORT) -> Endpoint:
    """Return the address of the node with this number."""
    return Endpoint(IPv4Address((10 << 24) + number), port)


def make_node(
    name: str,
    at: Endpoint,
    *,
    now: float = START,
    config: SwimConfig | None = None,
    key: bytes = KEY,
    meta: bytes = b"",
    incarnation: int = 1,
    rng: Random | None = None,
    nonces: Iterable[int] | None = None,
    clock_ahead: int = 0,
    seniority: Callable[[], Mapping[str, int]] = dict,
    is_admitted: Callable[[str, bytes], bool] = lambda *_: True,
    is_same_node: Callable[[bytes, bytes], bool] = lambda *_: False,
    has_go_members: bool = True,
) -> Node:
    """Return a node without a network."""
    numbers = iter(count() if nonces is None else nonces)

    def take_nonce() -> bytes:
        return next(numbers).to_bytes(12, "big")

    return Node(
        config or SwimConfig.lan(),
        Keyring([key]),
        Identity(name, at.ip.packed, at.port),
        meta=meta,
        incarnation=incarnation,
        now=now,
        seconds_since_2020=calendar(now) + clock_ahead,
        rng=rng or Random(0),
        nonce=take_nonce,
        seniority=seniority,
        is_admitted=is_admitted,
        is_hidden=lambda _, meta: meta == HIDDEN,
        is_go_node=lambda _: has_go_members,
        is_same_node=is_same_node,
    )


def calendar(now: float) -> int:
    """Return the correct time, in seconds since 2020."""
    return TODAY + int(now - START)


class SocketBuffer:
    """The datagrams that wait in a UDP socket. If there is no room, a datagram is lost."""

    def __init__(self) -> None:
        self._waiting: deque[tuple[bytes, Endpoint]] = deque()
        self._held = 0
        self.lost = 0

    def __len__(self) -> int:
        return len(self._waiting)

    def put(self, data: bytes, source: Endpoint) -> None:
        """Store a datagram."""
        if self._held + charge(data) > SOCKET_BUFFER:
            self.lost += 1
            return
        self._held += charge(data)
        self._waiting.append((data, source))

    def take(self) -> tuple[bytes, Endpoint]:
        """Return the first datagram. Raise IndexError if there is none."""
        data, source = self._waiting.popleft()
        self._held -= charge(data)
        return data, source

    def clear(self) -> None:
        """Drop all datagrams, because the socket is closed."""
        self._waiting.clear()
        self._held = 0


def charge(data: bytes) -> int:
    """Return the bytes that the kernel counts for a datagram."""
    return SKB if len(data) <= 256 else SKB + len(data)


@dataclass(slots=True, eq=False)
class Host:
    """A node at its address. `seen` has its events with their times."""

    network: VirtualNetwork = field(repr=False)
    node: Node
    at: Endpoint
    up: bool = True
    seen: list[tuple[float, Event]] = field(default_factory=list)
    streams: dict[int, Pipe | None] = field(default_factory=dict)
    last_accepted: int = -1
    wake_at: float = inf
    """The time for which the node wants its timer."""
    alarm_at: float = inf
    """The time at which the network checks the timer."""
    clock_ahead: int = 0
    """Seconds by which the clock is wrong."""
    effort: float = 0.0
    """Seconds that each input takes."""
    stopped_until: float = 0.0
    busy_until: float = 0.0
    buffer: SocketBuffer = field(default_factory=SocketBuffer)
    pending: deque[StreamInput] = field(default_factory=deque)
    turns: Iterator[float] | None = None
    """The unfinished work of a host that is slow or was paused."""

    def events(self, *kinds: type[Event], about: str | None = None) -> list[Event]:
        """Return the past events, by type and by the name of the member."""
        return [
            event
            for _, event in self.seen
            if isinstance(event, kinds or object)
            and (about is None or (hasattr(event, "member") and event.member.name == about))
        ]

    def member(self, name: str) -> Member | None:
        """Return this node's record of the member `name`."""
        return next((member for member in self.node.members() if member.name == name), None)

    def live(self) -> set[str]:
        """Return the names of members that this node considers alive or suspect, and its own name."""
        return {member.name for member in self.node.members() if member.is_live}

    def state_of(self, name: str) -> NodeState | None:
        """Return the state of the member `name`, as this node knows it."""
        member = self.member(name)
        return None if member is None else member.state

    # --- interface to the simulated network

    def take_datagram(self, data: bytes, source: Endpoint) -> None:
        """Pass a datagram to the node, or store it until the host continues."""
        network = self.network
        if self.turns is None and not self.effort and network.now >= self.stopped_until:
            self.node.receive_datagram(data, source, network.now)
            network.settle(self)
        else:
            self.buffer.put(data, source)
            network.go_on(self)

    def take_stream(self, event: StreamInput) -> None:
        """Pass an event to the node, or store it until the host continues."""
        network = self.network
        if not self.up:
            return
        if self.turns is None and not self.effort and network.now >= self.stopped_until:
            self.node.receive_stream(event, network.now)
            network.settle(self)
        else:
            self.pending.append(event)
            network.go_on(self)


class VirtualNetwork(Underlay):
    """A network of hosts, which have names.

    If `checked`, the network decrypts and checks each datagram. If `keep_trace`, it keeps all of them. Large runs do
    without both.
    """

    def __init__(
        self, seed: int | str, *, config: SwimConfig | None = None, checked: bool = True, keep_trace: bool = True
    ) -> None:
        print(f"seed {seed}")
        super().__init__(seed, keep_trace=keep_trace)
        self.hosts: dict[str, Host] = {}
        self._config = config or SwimConfig.lan()
        self._checked = checked
        self._nonces = count()
        self._started = 0
        self._stops = Random(f"stops of {seed}")

    # --- start and end of nodes

    def start(
        self,
        name: str,
        number: int | None = None,
        *,
        at: Endpoint | None = None,
        meta: bytes = b"",
        incarnation: int = 1,
        key: bytes = KEY,
        config: SwimConfig | None = None,
        label: str | None = None,
        clock_ahead: int = 0,
    ) -> Host:
        """Start a node, and store it in `hosts` under its name or `label`. A node with the same label or address
        crashes."""
        self._started += 1
        label = label or name
        place = at or endpoint(self._started if number is None else number)
        for known, former in list(self.hosts.items()):
            if known == label or former.at == place:
                self.crash(known)
                del self.hosts[known]
        node = make_node(
            name,
            place,
            now=self.now,
            config=config or self._config,
            key=key,
            meta=meta,
            incarnation=incarnation,
            rng=Random(f"{self.seed} {name} {self._started}"),
            nonces=self._nonces,
            clock_ahead=clock_ahead,
        )
        host = self.hosts[label] = Host(self, node, place, clock_ahead=clock_ahead)
        self.settle_at(host)
        self.settle(host)
        return host

    def start_mesh(self, size: int, **settings: bytes) -> list[Host]:
        """Start a mesh of the nodes n1, n2 …, and return them when they know each other."""
        hosts = [self.start(f"n{number + 1}", **settings) for number in range(size)]
        for host in hosts[1:]:
            self.join(host, hosts[0])

        def is_complete() -> bool:
            return all(len(host.live()) == size for host in hosts)

        self.until(is_complete, within=2 * self._config.push_pull_interval, every=0.1 if size > 20 else 0.0)
        return hosts

    def crash(self, name: str) -> None:
        """End a node without a message to the others."""
        host = self.hosts[name]
        host.up = False
        host.turns = None
        self.vacate(host)

    # --- disturbances

    def pause(self, host: Host, seconds: float) -> None:
        """Pause the process, as SIGSTOP or a hypervisor does."""
        host.stopped_until = max(host.stopped_until, self.now + seconds)
        self.at(host.stopped_until, lambda: self._wake_up(host))

    def move(self, host: Host, to: Endpoint, *, confidants: Collection[str] = ()) -> None:
        """Give the host another address, and inform its node."""
        self.vacate(host)
        host.at = to
        self.settle_at(host)
        host.node.change_address(to.ip.packed, self.now, direct_recipients=confidants)
        self.settle(host)

    def slow(self, host: Host, seconds: float) -> None:
        """Let the process need so many seconds for each input from now on. With 0, it is fast again."""
        host.effort = seconds
        if not seconds:
            self.go_on(host)

    def step_clock(self, host: Host, seconds: int) -> None:
        """Set the host's clock forward or back. No deadline depends on it."""
        host.clock_ahead += seconds

    # --- commands to a node

    def join(self, host: Host, *contacts: Host | Endpoint) -> None:
        """Join the mesh through `contacts`."""
        host.node.join([c.at if isinstance(c, Host) else c for c in contacts], self.now)
        self.settle(host)

    def update_meta(self, host: Host, meta: bytes) -> None:
        """Announce new metadata."""
        host.node.update_meta(meta)
        self.settle(host)

    def leave(self, host: Host) -> None:
        """Begin to leave."""
        host.node.leave(self.now)
        self.settle(host)

    def forget(self, host: Host, name: str) -> None:
        """Make every node forget `name`."""
        host.node.forget(name, self.now)
        self.settle(host)

    def deliver(self, host: Host, data: bytes, source: Endpoint) -> None:
        """Deliver a datagram that no party has sent."""
        host.take_datagram(data, source)

    # --- events and timers of a node, as in wesher/agent/transport.py

    def settle(self, host: Host) -> None:
        """Handle the node's actions and events after an input, and set its next timer."""
        node = host.node
        actions = node.drain_actions()
        events = node.drain_events()
        while actions or events:
            if events:
                now = self.now
                host.seen += [(now, event) for event in events]
            for action in actions:
                self._act(host, action)
            actions = node.drain_actions()
            events = node.drain_events()
        host.wake_at = node.get_timer()
        if host.wake_at < host.alarm_at:
            self._set_alarm(host)

    def _set_alarm(self, host: Host) -> None:
        """Set one alarm per host. Later deadlines are checked when it is due."""
        at = host.alarm_at = host.wake_at
        self.at(at, lambda: self._on_alarm(host, at))

    def _on_alarm(self, host: Host, at: float) -> None:
        if not host.up or host.alarm_at != at:
            return
        host.alarm_at = inf
        if self.now < host.wake_at:
            self._set_alarm(host)
        elif host.turns is not None or self.now < host.stopped_until:
            pass  # the host checks its timer itself when it continues
        elif host.effort:
            self.go_on(host)
        else:
            self._fire(host)

    def _fire(self, host: Host) -> None:
        host.node.set_wall_clock(calendar(self.now) + host.clock_ahead, self.now)
        host.node.handle_timer(self.now)
        assert host.node.get_timer() > self.now, f"asks to be woken in the past (seed {self.seed})"
        self.settle(host)

    def _act(self, host: Host, action: SendDatagram | Connect | SendStream | CloseStream) -> None:
        match action:
            case SendDatagram(to, data):
                assert len(data) <= UDP_BUFFER_SIZE, f"a datagram of {len(data)} bytes (seed {self.seed})"
                if self._checked:
                    self._look_at(host, data)
                self.send_datagram(host.at, to, data)
            case Connect(stream, to):
                self.dial(host, stream, to)
            case SendStream(stream, data):
                self.send_stream(host, stream, data)
            case CloseStream(stream):
                self.close_stream(host, stream)

    def _look_at(self, host: Host, data: bytes) -> None:
        plain = host.node.keyring.decrypt(data, b"")
        assert plain[0] != MessageType.COMPOUND or plain[1] <= MAX_COMPOUND_PARTS
        assert not decrypt_packet(data, host.node.keyring).damage

    # --- hosts that are slow or were paused

    def _wake_up(self, host: Host) -> None:
        if host.up and self.now >= host.stopped_until:
            if host.turns is None:
                host.turns = self._turns(host, blind=self._stops.random() < 0.5)
            self._go(host)

    def go_on(self, host: Host) -> None:
        """Continue the work of a host, unless it runs already or is paused."""
        if host.up and host.turns is None and self.now >= host.stopped_until:
            host.turns = self._turns(host, blind=False)
            self._go(host)

    def _go(self, host: Host) -> None:
        while host.up and host.turns is not None and self.now >= max(host.stopped_until, host.busy_until):
            seconds = next(host.turns, None)
            if seconds is None:
                host.turns = None
                if host.alarm_at == inf:
                    self._set_alarm(host)
            elif seconds > 0:
                host.busy_until = self.now + seconds
                self.at(host.busy_until, lambda: self._go(host))

    def _turns(self, host: Host, *, blind: bool) -> Iterator[float]:
        """Iterate as the event loop does until there is nothing left to do. Yield the seconds that each input takes."""
        while True:
            due = host.wake_at <= self.now
            if (host.buffer or host.pending) and not (blind and due):
                if host.buffer:
                    yield from self._drain(host, DRAIN)
                    self.settle(host)

                for _ in range(len(host.pending)):
                    host.node.receive_stream(host.pending.popleft(), self.now)
                    yield host.effort
                    self.settle(host)
            elif due:
                yield from self._drain(host, DRAIN * BACKLOG)
                yield host.effort
                self._fire(host)
            else:
                return
            blind = False

    def _drain(self, host: Host, most: int) -> Iterator[float]:
        for _ in range(most):
            if not host.buffer:
                return
            data, source = host.buffer.take()
            host.node.receive_datagram(data, source, self.now)
            yield host.effort
