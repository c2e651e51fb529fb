"""The agent's client of the helper, against a helper that the test controls."""

from __future__ import annotations

import asyncio
import errno
import socket
from collections.abc import Awaitable, Callable
from ipaddress import IPv4Address, ip_network
from types import SimpleNamespace

import pytest

from privhelper.protocol import MAX_MESSAGE, MAX_PART, MAX_SIGNED_PART, VERSION, Event, HostsResult, Op, encode_event
from tests.lab import bound
from tests.lab.helper_protocol import (
    Bye,
    ByeReply,
    OperationFailure,
    Overlap,
    OwnAddress,
    Reply,
    Request,
    SetAddr,
    SetPeers,
    StagedPart,
    Status,
    StatusPart,
    Verdicts,
)
from tests.lab.helper_side import decode_request, encode_reply
from tests.unit.privhelper import helper_with_fakes as real
from wesher.agent.tunnels.helper_client import HelperClient, HelperGone, HelperRefused
from wesher.agent.tunnels.session import SessionError, open_session
from wesher.mesh.peer_status import PeerStatus

ADDRESS = OwnAddress(IPv4Address("10.1.2.3"))
IDLE_TURNS = 20
"""Turns of the event loop in which nothing may happen. Everything that is ready happens in two or three turns."""


class Helper:
    """The other end of the connection. The test decides what it replies."""

    def __init__(self, connection: socket.socket) -> None:
        connection.setblocking(False)
        self.connection = connection

    async def receive(self) -> tuple[int, Request]:
        """Return the next request and its sequence number."""
        data = await asyncio.get_running_loop().sock_recv(self.connection, MAX_MESSAGE + 1)
        assert data, "the client has closed"
        return decode_request(data)

    def send_reply(self, sequence: int, reply: Reply) -> None:
        self.connection.send(encode_reply(sequence, reply))

    async def expect_no_request(self) -> None:
        """Check that the client sends nothing for a while."""
        for _ in range(IDLE_TURNS):
            await asyncio.sleep(0)
        with pytest.raises(BlockingIOError):
            self.connection.recv(1)


def run_scenario(scenario: Callable[[HelperClient, Helper, list[Event]], Awaitable[None]]) -> None:
    """Run `scenario` with a client, its helper, and the list of events that the client gets."""

    async def run() -> None:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        events: list[Event] = []
        client = HelperClient(ours, events.append)
        with theirs:
            async with asyncio.timeout(bound(10)):
                await scenario(client, Helper(theirs), events)
        client.close()

    asyncio.run(run())


def test_each_request_gets_its_reply():
    """The sequence numbers begin with 1."""

    async def scenario(client: HelperClient, helper: Helper, _: list[Event]) -> None:
        for number in (1, 2, 3):
            asked = asyncio.create_task(client.set_address(number))
            assert await helper.receive() == (number, SetAddr(number))
            helper.send_reply(number, ADDRESS)
            assert await asked == ADDRESS.address

    run_scenario(scenario)


def test_a_refusal_is_raised_and_the_connection_stays():
    async def scenario(client: HelperClient, helper: Helper, _: list[Event]) -> None:
        asked = asyncio.create_task(client.set_address(1))
        await helper.receive()
        helper.send_reply(1, OperationFailure(Op.SET_ADDR, errno.EADDRNOTAVAIL))
        with pytest.raises(HelperRefused) as raised:
            await asked
        assert (raised.value.op, raised.value.errno) == (Op.SET_ADDR, errno.EADDRNOTAVAIL)
        assert not client.gone.done()

    run_scenario(scenario)


@pytest.mark.parametrize(
    ("has_owner", "count", "parts"),
    [(False, 0, 1), (False, MAX_PART, 1), (False, MAX_PART + 1, 2), (True, MAX_SIGNED_PART + 1, 2)],
)
def test_the_client_and_the_real_helper_understand_each_other(has_owner: bool, count: int, parts: int):
    """A whole session, with sets that just fit into one message or just don't."""
    machine = real.Helper(real.OWNED if has_owner else real.PINNED)
    peers = [real.peer(f"node-{number}", number, number % 250 + 1) for number in range(count)]
    if has_owner:
        peers = [real.signed(peer) for peer in peers]

    async def scenario(client: HelperClient, helper: Helper, _: list[Event]) -> None:
        def answer() -> None:
            helper.connection.send(machine.monitor.receive(helper.connection.recv(MAX_MESSAGE + 1)))

        asyncio.get_running_loop().add_reader(helper.connection, answer)
        assert (await client.hello()).public_key == real.OWN_KEY
        assert await client.set_address(0) == machine.link.address
        assert await client.set_peers(peers) == [real.OK] * count
        assert client.request_count == 2 + parts
        assert await client.write_hosts() is HostsResult.WRITTEN
        assert await client.read_active_peers() == peers
        assert {one.public_key for one in await client.read_status()} == {peer.public_key for peer in peers}
        await client.ping()
        await client.bye()
        assert machine.is_down()
        asyncio.get_running_loop().remove_reader(helper.connection)

    run_scenario(scenario)


def test_at_most_one_request_is_outstanding():
    """The second request waits for the reply to the first."""

    async def scenario(client: HelperClient, helper: Helper, _: list[Event]) -> None:
        first = asyncio.create_task(client.set_address(1))
        second = asyncio.create_task(client.read_status())
        assert await helper.receive() == (1, SetAddr(1))
        await helper.expect_no_request()
        helper.send_reply(1, ADDRESS)
        assert await helper.receive() == (2, Status(0))
        helper.send_reply(2, StatusPart((), more=False))
        assert (await first, await second) == (ADDRESS.address, [])

    run_scenario(scenario)


def test_no_other_request_is_sent_between_the_parts_of_a_set():
    """The helper would count it as a violation of the protocol, and end. So a request for the status waits."""

    async def scenario(client: HelperClient, helper: Helper, _: list[Event]) -> None:
        applied = asyncio.create_task(client.set_peers([real.A] * (MAX_PART + 1)))
        assert await helper.receive() == (1, SetPeers((real.A,) * MAX_PART, more=True))
        status = asyncio.create_task(client.read_status())
        await helper.expect_no_request()
        helper.send_reply(1, StagedPart())
        assert await helper.receive() == (2, SetPeers((real.A,)))
        helper.send_reply(2, Verdicts(((0, 1),)))
        assert await helper.receive() == (3, Status(0))
        helper.send_reply(3, StatusPart((), more=False))
        assert (await applied, await status) == ([(0, 1)], [])

    run_scenario(scenario)


@pytest.mark.guards("F-01")
def test_a_cancelled_caller_does_not_interrupt_its_requests():
    """The set is completed before BYE is sent. So the helper can end gracefully."""

    async def scenario(client: HelperClient, helper: Helper, _: list[Event]) -> None:
        applied = asyncio.create_task(client.set_peers([real.A] * (MAX_PART + 1)))
        await helper.receive()
        applied.cancel()
        with pytest.raises(asyncio.CancelledError):
            await applied
        bye = asyncio.create_task(client.bye())
        await helper.expect_no_request()
        helper.send_reply(1, StagedPart())
        assert await helper.receive() == (2, SetPeers((real.A,)))
        helper.send_reply(2, Verdicts(()))
        assert await helper.receive() == (3, Bye())
        helper.send_reply(3, ByeReply())
        await bye
        assert not client.gone.done()

    run_scenario(scenario)


def test_events_may_arrive_at_any_time():
    """They arrive before, between and after a request and its reply. The listener gets each of them once, in order."""

    async def scenario(client: HelperClient, helper: Helper, events: list[Event]) -> None:
        helper.connection.send(encode_event(Event.REPAIRED))
        asked = asyncio.create_task(client.set_address(1))
        await helper.receive()
        helper.connection.send(encode_event(Event.RELOAD))
        helper.send_reply(1, ADDRESS)
        helper.connection.send(encode_event(Event.TERMINATE))
        assert await asked == ADDRESS.address
        while len(events) < 3:
            await asyncio.sleep(0)
        assert events == [Event.REPAIRED, Event.RELOAD, Event.TERMINATE]

    run_scenario(scenario)


@pytest.mark.parametrize(
    ("sent", "reason"),
    [
        (b"garbage", "length"),
        (encode_reply(2, ADDRESS), "sequence"),  # of another request
        (encode_reply(0, ADDRESS), "sequence"),
        (bytes(MAX_MESSAGE + 1), "length"),
    ],
)
def test_an_invalid_reply_ends_the_connection(sent, reason):
    """The other end is not wesher's helper. The waiting caller gets the reason, and so does a later one."""

    async def scenario(client: HelperClient, helper: Helper, _: list[Event]) -> None:
        asked = asyncio.create_task(client.set_address(1))
        await helper.receive()
        helper.connection.send(sent)
        for waiting in (asked, client.read_status()):
            with pytest.raises(HelperGone, match=f"^protocol violation by the helper: {reason}$"):
                await waiting
        assert await client.gone == f"protocol violation by the helper: {reason}"

    run_scenario(scenario)


def test_a_helper_of_another_version_is_reported_as_such():
    """It refuses HELLO in its own version. Later in a session, another version is just a broken protocol."""
    refusal = bytes([VERSION + 1]) + encode_reply(0, OperationFailure(Op.HELLO, errno.EPROTONOSUPPORT))[1:]

    async def at_the_start(client: HelperClient, helper: Helper, _: list[Event]) -> None:
        opening = asyncio.create_task(open_session(SimpleNamespace(has_separate_helper=True), None, client))
        await helper.receive()
        helper.connection.send(refusal)
        with pytest.raises(SessionError, match=r"^the helper is running a different version; restart"):
            await opening

    async def later(client: HelperClient, helper: Helper, _: list[Event]) -> None:
        first, second = (asyncio.create_task(client.set_address(1)) for _ in range(2))
        await helper.receive()
        helper.send_reply(1, ADDRESS)
        await first
        await helper.receive()
        helper.connection.send(refusal)
        with pytest.raises(HelperGone, match=r"^protocol violation by the helper: version$"):
            await second

    run_scenario(at_the_start)
    run_scenario(later)


def test_an_unexpected_reply_ends_the_connection():
    """Here the helper replies twice to one request."""

    async def scenario(client: HelperClient, helper: Helper, _: list[Event]) -> None:
        asked = asyncio.create_task(client.set_address(1))
        await helper.receive()
        helper.send_reply(1, ADDRESS)
        assert await asked == ADDRESS.address
        helper.send_reply(1, ADDRESS)
        assert await client.gone == "protocol violation by the helper: sequence"

    run_scenario(scenario)


@pytest.mark.parametrize("when", ["without a request", "during a request", "before a request"])
def test_the_client_notices_the_end_of_the_helper(when):
    """It needs no request for this."""

    async def scenario(client: HelperClient, helper: Helper, _: list[Event]) -> None:
        if when == "before a request":
            helper.connection.close()
        asked = asyncio.create_task(client.hello()) if when != "without a request" else None
        if when == "during a request":
            await helper.receive()
        helper.connection.close()
        gone = await client.gone
        assert gone in ("the helper has exited", "Broken pipe", "Connection reset by peer")
        if asked is not None:
            with pytest.raises(HelperGone, match=gone):
                await asked

    run_scenario(scenario)


def test_all_parts_of_the_status_are_read():
    """The helper decides how many there are."""
    tunnels = [PeerStatus(bytes([n]) * 32, None, n, 0, 0) for n in range(1, 4)]

    async def scenario(client: HelperClient, helper: Helper, _: list[Event]) -> None:
        asked = asyncio.create_task(client.read_status())
        for part, tunnel in enumerate(tunnels):
            sequence, request = await helper.receive()
            assert request == Status(part)
            helper.send_reply(sequence, StatusPart((tunnel,), tunnel is not tunnels[-1]))
        assert await asked == tunnels

    run_scenario(scenario)


def test_overlapping_networks_are_separated_from_the_tunnels():
    """Both are records of one status. Each reading replaces the networks of the last one."""
    tunnel, overlap = PeerStatus(b"\1" * 32, None, 1, 0, 0), Overlap(ip_network("10.0.0.0/9"))

    async def scenario(client: HelperClient, helper: Helper, _: list[Event]) -> None:
        for records in ((tunnel, overlap), (tunnel,)):
            asked = asyncio.create_task(client.read_status())
            sequence, _request = await helper.receive()
            helper.send_reply(sequence, StatusPart(records, more=False))
            assert await asked == [tunnel]
            assert client.problems == [f"NETWORK_OVERLAPS {record.network}" for record in records[1:]]

    run_scenario(scenario)


def test_two_readings_of_the_status_do_not_mix():
    """A request for part 0 makes the helper read the kernel again. So the second reading waits until the first has all
    parts."""
    tunnels = [PeerStatus(bytes([n]) * 32, None, n, 0, 0) for n in range(1, 3)]

    async def scenario(client: HelperClient, helper: Helper, _: list[Event]) -> None:
        both = [asyncio.create_task(client.read_status()) for _ in range(2)]
        for part in (0, 1, 0, 1):
            sequence, request = await helper.receive()
            assert request == Status(part)
            helper.send_reply(sequence, StatusPart((tunnels[part],), part == 0))
        assert await asyncio.gather(*both) == [tunnels, tunnels]

    run_scenario(scenario)


def test_a_status_request_during_a_stop_never_reaches_the_helper():
    """The helper would report a protocol violation and exit with status 1, so the service would count as failed."""

    async def scenario(client: HelperClient, helper: Helper, _: list[Event]) -> None:
        leaving = asyncio.create_task(client.bye())
        assert await helper.receive() == (1, Bye())
        status = asyncio.create_task(client.read_status())
        helper.send_reply(1, ByeReply())
        await leaving
        await helper.expect_no_request()
        assert await status == []

    run_scenario(scenario)


def test_the_helper_notices_that_the_client_has_closed():
    """This is the end of a graceful stop."""

    async def scenario(client: HelperClient, helper: Helper, _: list[Event]) -> None:
        client.close()
        assert await asyncio.get_running_loop().sock_recv(helper.connection, 1) == b""

    async def run() -> None:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            async with asyncio.timeout(bound(10)):
                await scenario(HelperClient(ours, lambda _: None), Helper(theirs), [])

    asyncio.run(run())
