"""Real nodes on real sockets of this host. Other tests use a virtual network in place of the transport."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from ipaddress import IPv4Address, IPv6Address, ip_address
from itertools import count
from math import inf
from random import Random

import pytest

from tests.lab import bound
from tests.lab.ci import needs
from wesher.agent.relay.forwarding import Index, PacketRelay
from wesher.agent.swim.config import SwimConfig
from wesher.agent.swim.event import Event, LeaveFinished, MemberGone, MemberJoined, PushPullFinished
from wesher.agent.swim.io import Connect
from wesher.agent.swim.member import Identity
from wesher.agent.swim.node import Node
from wesher.agent.transport import GossipTransport
from wesher.common.host.clock import monotonic
from wesher.common.wire.codec import encode
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.messages import Ack, Ping
from wesher.common.wire.packet import decrypt_packet, encrypt_packet
from wesher.launcher.sockets import bind

LOOPBACK = IPv4Address("127.0.0.1")
RING = Keyring([bytes(32)])
QUICK = replace(
    SwimConfig.lan(),
    probe_interval=0.1,
    probe_timeout=0.05,
    gossip_interval=0.02,
    push_pull_interval=0.5,
    stream_timeout=0.3,
    suspicion_mult=2,
)
"""The LAN profile, ten times as fast."""

_nonces = count(1)


def nonce() -> bytes:
    """Return a nonce that no other node of these tests uses."""
    return next(_nonces).to_bytes(12, "big")


def bind_free_port(address: IPv4Address | IPv6Address = LOOPBACK) -> tuple[socket.socket, socket.socket, int]:
    """Return a UDP and a TCP socket on the same free port, and the port."""
    for _ in range(50):
        with socket.socket(socket.AF_INET6 if address.version == 6 else socket.AF_INET) as probe:
            probe.bind((str(address), 0))
            port = probe.getsockname()[1]
        try:
            return *bind(address, port), port
        except OSError:
            continue  # another program uses it for UDP
    raise AssertionError("no port is free for both UDP and TCP")


class RealNode:
    """A node with its transport, and the events that it has reported."""

    def __init__(self, name: str, address: IPv4Address | IPv6Address = LOOPBACK, announced: bytes = b"") -> None:
        udp, tcp, port = bind_free_port(address)
        self.events: list[Event] = []
        self.endpoint = Endpoint(LOOPBACK if address.is_unspecified else address, port)
        self.node = Node(
            QUICK,
            RING,
            Identity(name, announced or self.endpoint.ip.packed, port),
            meta=name.encode(),
            incarnation=1,
            now=monotonic(),
            seconds_since_2020=200_000_000,
            rng=Random(name),
            nonce=nonce,
        )
        self.gossip = GossipTransport(self.node, udp, tcp, self.events.append)

    def join(self, other: Endpoint) -> None:
        """Join the node at `other`."""
        self.node.join([other], monotonic())
        self.gossip.process_output()

    def list_events(self, kind: type[Event]) -> list[Event]:
        return [event for event in self.events if isinstance(event, kind)]

    def live(self) -> set[str]:
        """Return the names of the live members that this node knows."""
        return {member.name for member in self.node.members() if member.is_live}


async def wait_until(reached: Callable[[], bool]) -> None:
    """Wait until `reached` returns true. The time limit of the test ends an endless wait."""
    while not reached():
        await asyncio.sleep(0.005)


def run_scenario(scenario: Callable[..., Awaitable[None]], *names: str, **settings: object) -> None:
    """Run a scenario with nodes of these names. Fail if a task is still running afterwards, or if an exception was not
    handled."""

    async def run() -> None:
        errors: list[dict] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
        real_nodes = [RealNode(name, **settings) for name in names]
        async with asyncio.timeout(bound(20)):
            for real_node in real_nodes:
                await real_node.gossip.start()
            await scenario(*real_nodes)
            for real_node in real_nodes:
                real_node.gossip.stop()
            await wait_until(lambda: len(asyncio.all_tasks()) == 1)
        assert errors == []

    asyncio.run(run())


def test_two_nodes_join_each_other_over_loopback():
    """They join by a real TCP stream, and then exchange pings and acks by UDP. At the end, one of them leaves."""

    async def scenario(a: RealNode, b: RealNode) -> None:
        b.join(a.endpoint)
        await wait_until(lambda: a.live() == b.live() == {"a", "b"})
        assert b.list_events(PushPullFinished) == [PushPullFinished(a.endpoint, join=True)]
        assert [event.member.meta for event in a.list_events(MemberJoined)] == [b"b"]
        await wait_until(lambda: bool(a.node.round_trips) and bool(b.node.round_trips))

        b.node.leave(monotonic())
        b.gossip.process_output()
        await wait_until(lambda: LeaveFinished() in b.events and bool(a.list_events(MemberGone)))
        assert a.live() == {"a"}

    run_scenario(scenario, "a", "b")


@pytest.mark.covers("T-78")
def test_the_packets_of_hidden_members_go_to_the_relay_and_their_gossip_to_the_node():
    """The node listens on all addresses, so IPv4 addresses arrive in the form of IPv6."""

    async def scenario(node: RealNode) -> None:
        with (
            socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as a,
            socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as b,
        ):
            a.bind(("127.0.0.2", 0))
            port = a.getsockname()[1]
            b.bind(("127.0.0.3", port))
            b.setblocking(False)
            relay = PacketRelay(port, [Index(bytes(4), bytes([3] * 32), inf)])
            relay.set_clients({ip_address(f"127.0.0.{last}"): bytes([last] * 32) for last in (2, 3)})
            node.gossip.relay, node.gossip.tunnel_index = relay, 0
            packet = b"\x04" + bytes(1451)
            a.sendto(packet, (str(node.endpoint.ip), node.endpoint.port))
            await wait_until(lambda: bool(node.node.counters))  # it came from another interface than WireGuard's
            node.node.counters.clear()
            node.gossip.tunnel_index = socket.if_nametoindex("lo")
            a.sendto(packet, (str(node.endpoint.ip), node.endpoint.port))
            assert await asyncio.get_running_loop().sock_recv(b, 2000) == packet
            assert not node.node.counters
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as gossip:
                gossip.bind(("127.0.0.2", 0))
                gossip.sendto(packet, (str(node.endpoint.ip), node.endpoint.port))
                await wait_until(lambda: bool(node.node.counters))
            assert node.gossip.relay.queues.packets == 1

    run_scenario(scenario, "a", address=IPv4Address(0))


def test_two_nodes_join_over_dual_stack_sockets():
    """They are bound to all addresses, and announce IPv4 in sixteen bytes. The acks arrive, so Go nodes would also get
    them."""
    needs(socket.has_dualstack_ipv6(), "IPv4 and IPv6 on one socket")
    mapped = bytes(10) + b"\xff\xff" + LOOPBACK.packed

    async def scenario(a: RealNode, b: RealNode) -> None:
        b.join(a.endpoint)
        await wait_until(lambda: bool(a.node.round_trips) and bool(b.node.round_trips))
        assert a.live() == b.live() == {"a", "b"}
        assert {member.addr for member in a.node.members()} == {mapped}

    run_scenario(scenario, "a", "b", address=IPv4Address(0), announced=mapped)


def test_a_ping_is_answered_from_the_bound_port():
    """Old members accept an ack from no other port. Invalid datagrams before the ping do no harm. An empty one is no
    error, because hidden members send them."""

    async def scenario(a: RealNode) -> None:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as stranger:
            stranger.setblocking(False)
            stranger.bind((str(LOOPBACK), 0))
            for data in (b"", b"garbage", encrypt_packet([encode(Ping(7, "a"))], RING, nonce())):
                stranger.sendto(data, (str(a.endpoint.ip), a.endpoint.port))
            data, source = await asyncio.get_running_loop().sock_recvfrom(stranger, 65536)
        assert source == (str(a.endpoint.ip), a.endpoint.port)
        assert Ack(7) in decrypt_packet(data, RING).messages
        assert (a.node.counters.total(), a.node.counters["empty"]) == (1, 0)

    run_scenario(scenario, "a")


@pytest.mark.parametrize("asked", ["127.0.0.5", "::1"])
def test_a_ping_is_answered_from_the_address_at_which_it_has_arrived(asked: str) -> None:
    """The node is bound to all addresses, and the kernel would choose another one."""
    needs(socket.has_dualstack_ipv6(), "IPv6")

    async def scenario(a: RealNode) -> None:
        with socket.socket(socket.AF_INET6 if ":" in asked else socket.AF_INET, socket.SOCK_DGRAM) as stranger:
            stranger.setblocking(False)
            stranger.connect((asked, a.endpoint.port))  # it gets packets only from there
            stranger.send(encrypt_packet([encode(Ping(7, "a"))], RING, nonce()))
            data = await asyncio.get_running_loop().sock_recv(stranger, 65536)
        assert Ack(7) in decrypt_packet(data, RING).messages

    run_scenario(scenario, "a", address=IPv4Address(0))


def test_joining_a_closed_port_fails_with_the_error_of_the_system():
    async def scenario(a: RealNode) -> None:
        udp, tcp, port = bind_free_port()
        udp.close()
        tcp.close()
        a.join(Endpoint(LOOPBACK, port))
        await wait_until(lambda: bool(a.events))
        (event,) = a.events
        assert isinstance(event, PushPullFinished)
        assert "refused" in event.failure.lower() or "connect call failed" in event.failure.lower()

    run_scenario(scenario, "a")


def test_a_connection_without_an_answer_is_cancelled_after_the_deadline():
    """The kernel would try for two minutes, and keep a descriptor open. With many dead members, none would be left."""

    async def scenario(a: RealNode) -> None:
        with socket.socket() as full, socket.socket() as first, socket.socket() as second:
            full.bind((str(LOOPBACK), 0))
            full.listen(0)  # room for one; then connections hang, as to a host that is off
            for filler in (first, second):
                filler.setblocking(False)
                filler.connect_ex(full.getsockname())
            a.join(Endpoint(LOOPBACK, full.getsockname()[1]))
            await wait_until(lambda: bool(a.events))
            assert a.events == [PushPullFinished(Endpoint(LOOPBACK, full.getsockname()[1]), True, "no answer in time")]
            await wait_until(lambda: not [task for task in asyncio.all_tasks() if task is not asyncio.current_task()])

    run_scenario(scenario, "a")


def test_a_query_is_not_ended_by_the_timeout_of_one_that_was_given_up():
    """A server whose public address had changed lost the answers that way, and went on advertising the old one."""

    async def scenario(a: RealNode) -> None:
        with socket.create_server((str(LOOPBACK), 0)) as silent:
            to = Endpoint(LOOPBACK, silent.getsockname()[1])
            with suppress(TimeoutError):
                await asyncio.wait_for(a.gossip.query_view(to), QUICK.stream_timeout / 2)
            result = await a.gossip.query_view(to)
            assert len(a.events) == 2
            assert result is a.events[1]

    run_scenario(scenario, "a")


def test_a_silent_connection_is_closed_after_the_deadline():
    """The node decides this, and the transport closes the real stream."""

    async def scenario(a: RealNode) -> None:
        reader, writer = await asyncio.open_connection(str(a.endpoint.ip), a.endpoint.port)
        writer.write(b"\x0a\0")
        assert await reader.read() == b""
        writer.close()

    run_scenario(scenario, "a")


def test_before_the_start_nothing_is_sent():
    """The state file is written first. A command that comes earlier must wait."""

    async def run() -> None:
        a = RealNode("a")
        a.join(Endpoint(LOOPBACK, 1))
        assert [type(action) for action in a.node.drain_actions()] == [Connect]  # the transport has not performed it
        a.gossip.stop()

    asyncio.run(run())


def test_after_the_stop_the_node_gets_no_input():
    """An open stream sends it no data, and no timer wakes it up."""

    async def run() -> None:
        a = RealNode("a")
        await a.gossip.start()
        _, writer = await asyncio.open_connection(str(a.endpoint.ip), a.endpoint.port)
        writer.write(b"\x0a\0")
        await wait_until(lambda: bool(a.node._stream_table))
        inputs = []
        a.node.handle_timer = a.node.receive_stream = lambda *arguments: inputs.append(arguments)
        a.gossip.stop()
        a.gossip.process_output()  # a caller may not know about the stop yet
        due = asyncio.Event()  # a timer that is left would be due before this one
        asyncio.get_running_loop().call_later(max(0.0, a.node.get_timer() - monotonic()) + 0.02, due.set)
        await due.wait()
        assert inputs == []
        writer.close()

    async def bounded() -> None:
        async with asyncio.timeout(bound(20)):
            await run()

    asyncio.run(bounded())


def test_an_exception_in_a_listener_does_not_stop_the_timer():
    """Without the timer, the node would do nothing any more."""

    async def run() -> None:
        errors: list[dict] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
        a, b = RealNode("a"), RealNode("b")

        def broken(event: Event) -> None:
            a.events.append(event)
            raise RuntimeError("a bug")

        a.gossip._on_event = broken
        async with asyncio.timeout(bound(20)):
            for real_node in (a, b):
                await real_node.gossip.start()
            b.join(a.endpoint)
            await wait_until(lambda: bool(a.events))
            await wait_until(lambda: bool(a.node.round_trips))
            assert a.live() == {"a", "b"}
        assert errors
        for real_node in (a, b):
            real_node.gossip.stop()

    asyncio.run(run())


@pytest.mark.parametrize("address", ["127.0.0.1", "::1", "0.0.0.0", "::"])
def test_udp_and_tcp_share_one_port(address):
    """The IPv4 wildcard also takes IPv6, if the host has it."""
    wanted = ip_address(address)
    needs(wanted.version == 4 or socket.has_ipv6, "IPv6")
    udp, tcp, port = bind_free_port(wanted)
    try:
        assert udp.getsockname()[1] == tcp.getsockname()[1] == port
        family = socket.AF_INET6 if wanted.version == 6 or address == "0.0.0.0" else socket.AF_INET
        if socket.has_dualstack_ipv6():
            assert udp.family == tcp.family == family
    finally:
        udp.close()
        tcp.close()


@pytest.mark.parametrize(("bind_to", "other"), [("0.0.0.0", "127.0.0.5"), ("::", "127.0.0.5"), ("0.0.0.0", "::1")])
def test_a_node_knows_at_which_address_members_reach_it(bind_to, other):
    """It is bound to all addresses. It learns the address from a datagram or a stream."""
    needs(socket.has_dualstack_ipv6(), "IPv6")
    elsewhere = ip_address(other)

    async def scenario(a: RealNode, b: RealNode) -> None:
        b.node.join([Endpoint(elsewhere, a.endpoint.port)], monotonic())
        b.gossip.process_output()
        await wait_until(lambda: a.node.identity.other_reached_ip == elsewhere)
        await wait_until(
            lambda: a.node.identity.is_reached
        )  # b now knows the announced address of a, and sends datagrams to it

    run_scenario(scenario, "a", "b", address=ip_address(bind_to), announced=LOOPBACK.packed)


def test_a_port_in_use_is_an_error_and_leaves_no_socket_open():
    """The port may be in use for only one of UDP and TCP. Then the socket for the other is closed again."""
    udp, tcp, port = bind_free_port()
    try:
        for kept, given_up in ((udp, tcp), (None, None)):
            with pytest.raises(OSError, match="in use"):
                bind(LOOPBACK, port)
            if given_up is not None:
                given_up.close()
                assert kept is not None
    finally:
        udp.close()
        tcp.close()
    for again in bind(LOOPBACK, port):
        again.close()
