"""The agent's client of the helper, on a real socket. The test decides when the real helper answers."""

from __future__ import annotations

import asyncio
import errno
import socket
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from dataclasses import replace
from types import SimpleNamespace

import pytest

from privhelper.protocol import Reading
from tests.lab.owner import NET
from tests.unit.agent.owned_node import in_event_loop, running
from tests.unit.real_helper import OWN_KEY, OWNED, OWNER, PINNED, Helper, make_peer
from wesher.agent.helper.client import HelperClient, HelperGone, HelperRefused, NameReport, encode_request
from wesher.agent.helper.session import SessionError, open_session
from wesher.warden.addressing import derive
from wesher.warden.protocol import CHUNK_BYTES, MAX_REQUEST_BYTES, REPLY, VERSION, Event, Op, Topic, encode_reply
from wesher.warden.rules import HostsVerdict, PeerVerdict

IDLE_TURNS = 20
"""Turns of the event loop in which nothing may happen. Everything that is ready happens in two or three turns."""

VERSION_6_HEADER = struct.Struct("!B B H H I")  # version, operation, flags, count, sequence number


class Connection:
    """A client, the `events` that it has received, and the helper's end of its socket."""

    def __init__(self, helper: Helper) -> None:
        ours, self.socket = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.socket.setblocking(False)
        self.helper = helper
        self.events: list[Event] = []
        self.client = HelperClient(ours, self.events.append)

    async def receive(self) -> bytes:
        return await asyncio.get_running_loop().sock_recv(self.socket, MAX_REQUEST_BYTES + 1)

    def answer(self, request: bytes) -> None:
        op = Op(request[1])
        try:
            self.socket.send(encode_reply(op, self.helper.handle(request)))
        except OSError as error:
            self.socket.send(encode_reply(op, errno=error.errno))

    async def serve(self) -> None:
        while True:
            self.answer(await self.receive())

    async def expect_no_request(self) -> None:
        for _ in range(IDLE_TURNS):
            await asyncio.sleep(0)
        with pytest.raises(BlockingIOError):
            self.socket.recv(1)

    def close(self) -> None:
        self.client.close()
        self.socket.close()


@asynccontextmanager
async def served(helper: Helper) -> AsyncIterator[HelperClient]:
    """Enter the block with a client that has read the greeting, and whose requests are answered at once."""
    with closing(Connection(helper)) as connection:
        async with running(connection.serve()):
            await connection.client.read_greeting()
            yield connection.client


@pytest.mark.parametrize("has_owner", [False, True])
@in_event_loop
async def test_the_client_and_the_helper_understand_each_other(has_owner: bool) -> None:
    helper = Helper(OWNED if has_owner else PINNED)
    peers = [make_peer(name, 1) for name in ("node-a", "localhost", "node-c")]
    peers = [OWNER.certify(peer) for peer in peers] if has_owner else peers
    async with served(helper) as client:
        greeting = await client.read_greeting()
        assert (greeting.public_key, greeting.owners, greeting.hosts_file) == (OWN_KEY, helper.pinned.owners, "")
        assert await client.set_address(1) == helper.link.address == derive(NET, b"self", 1)
        assert await client.set_peers(*peers) == [PeerVerdict.ACCEPTED] * 3
        await client.drop_peer(peers[2].public_key)
        await client.write_hosts()
        assert await client.read_active_peers() == peers[:2]
        assert await client.read_status() == helper.device.list_statuses()
        assert await client.read_names() == {
            "localhost": NameReport(peers[1].public_key, HostsVerdict.RESERVED),
            "node-c": NameReport(peers[2].public_key, HostsVerdict.HELD),
        }
        await client.ping()
        await client.bye()
    assert helper.has([])


@in_event_loop
async def test_long_readings_are_complete_and_do_not_mix() -> None:
    """Offset 0 replaces the helper's snapshot, so one reading has to wait for the other. A ping needn't."""
    helper, peers = Helper(), [make_peer(f"node-{number}", 1) for number in range(400)]
    helper.mesh.set_address(0)
    helper.give_tunnels(*peers)
    async with served(helper) as client:
        helper.requests.clear()
        found = await asyncio.gather(client.read_active_peers(), client.ping(), client.read_status())
    assert found == [peers, None, helper.device.list_statuses()]
    assert {(Op.READ, (topic, CHUNK_BYTES)) for topic in (Topic.PEERS, Topic.COUNTERS)} <= set(helper.requests)


@in_event_loop
async def test_a_reading_may_end_with_a_full_chunk() -> None:
    helper = Helper()
    helper.mesh.greeting = helper.mesh.greeting.rjust(CHUNK_BYTES)
    async with served(helper) as client:
        assert (await client.read_greeting()).public_key == OWN_KEY


@in_event_loop
async def test_a_refusal_is_raised_and_the_connection_stays() -> None:
    helper = Helper()
    async with served(helper) as client:
        helper.kernel.fail_in(0)
        with pytest.raises(HelperRefused) as raised:
            await client.set_address(0)
        assert (raised.value.op, raised.value.errno) == (Op.SET_ADDR, errno.EIO)
        assert await client.read_status() == []


@in_event_loop
async def test_nonsense_from_wireguard_go_counts_as_a_failed_reading(monkeypatch: pytest.MonkeyPatch) -> None:
    helper = Helper()
    monkeypatch.setattr(helper.device, "read", lambda: Reading(True, 51820, b"\npublic_key=nonsense"))
    async with served(helper) as client:
        with pytest.raises(HelperRefused) as raised:
            await client.read_counters()
        assert raised.value.errno == errno.EPROTO


@in_event_loop
async def test_a_reset_is_not_taken_over_from_the_previous_agent() -> None:
    async with served(Helper()) as client:
        await client.set_address(0)
        await client.set_peers(replace(make_peer("node-a", 1), is_reset=True, keeps_endpoint=True))
        (peer,) = await client.read_active_peers()
    assert (peer.is_reset, peer.keeps_endpoint) == (False, False)


@pytest.mark.parametrize("cancelled", [0, 1, 2])
@in_event_loop
async def test_each_request_waits_for_the_last_reply_even_if_its_caller_was_cancelled(cancelled: int) -> None:
    """Replies have no numbers, so an unclaimed one would be taken for the answer to the next request."""
    with closing(Connection(Helper())) as connection:
        *earlier, last = (asyncio.create_task(connection.client.set_address(attempt)) for attempt in range(3))
        first_request = await connection.receive()
        for task in earlier[:cancelled]:
            await connection.expect_no_request()
            task.cancel()
        await connection.expect_no_request()
        connection.answer(first_request)
        async with running(connection.serve()):
            assert await last == derive(NET, b"self", 2)
        for attempt, task in enumerate(earlier):
            assert task.cancelled() if attempt < cancelled else task.result() == derive(NET, b"self", attempt)


@in_event_loop
async def test_events_may_arrive_before_during_and_after_a_request() -> None:
    with closing(Connection(Helper())) as connection:
        connection.socket.send(encode_reply(Event.REPAIRED))
        asked = asyncio.create_task(connection.client.set_address(0))
        request = await connection.receive()
        connection.socket.send(encode_reply(Event.RELOAD))
        connection.answer(request)
        connection.socket.send(encode_reply(Event.TERMINATE))
        assert await asked == connection.helper.link.address
        await connection.expect_no_request()
        assert connection.events == [Event.REPAIRED, Event.RELOAD, Event.TERMINATE]


@pytest.mark.parametrize(
    "refusal",
    [
        VERSION_6_HEADER.pack(6, 1, 6, 1, 0) + errno.EPROTONOSUPPORT.to_bytes(2),
        REPLY.pack(VERSION + 1, Op.READ, errno.EPROTONOSUPPORT),
    ],
    ids=["older", "newer"],
)
@in_event_loop
async def test_a_helper_of_another_version_keeps_its_tunnels_and_is_reported_as_such(refusal: bytes) -> None:
    """Version 6 checks the length first, and removes all tunnels if a request is shorter than its header."""
    with closing(Connection(Helper())) as connection:
        opening = asyncio.create_task(open_session(SimpleNamespace(has_separate_helper=True), None, connection.client))
        request = await connection.receive()
        assert VERSION_6_HEADER.unpack_from(request)[0] == VERSION != 6
        connection.socket.send(refusal)
        connection.socket.close()
        with pytest.raises(SessionError, match="different version; restart"):
            await opening


@pytest.mark.parametrize("when", ["without a request", "during a request", "before a request"])
@in_event_loop
async def test_the_client_notices_the_end_of_the_helper(when: str) -> None:
    with closing(Connection(Helper())) as connection:
        client = connection.client
        if when == "before a request":
            connection.socket.close()
        asked = [asyncio.create_task(client.ping()) for _ in range(2) if when != "without a request"]
        if when == "during a request":
            await connection.receive()
        connection.socket.close()
        reason = await client.gone
        for waiting in (*asked, client.read_lans()):
            with pytest.raises(HelperGone, match=reason):
                await waiting


@in_event_loop
async def test_a_status_request_during_a_stop_never_reaches_the_helper() -> None:
    """The helper would report a protocol violation and exit with status 1, so the service would count as failed."""
    with closing(Connection(Helper())) as connection:
        leaving = asyncio.create_task(connection.client.bye())
        assert await connection.receive() == encode_request(Op.BYE)
        status = asyncio.create_task(connection.client.read_status())
        connection.answer(encode_request(Op.BYE))
        await leaving
        await connection.expect_no_request()
        assert await status == []


@in_event_loop
async def test_the_helper_notices_that_the_client_has_closed() -> None:
    """This is the end of a graceful stop."""
    connection = Connection(Helper())
    with connection.socket:
        connection.client.close()
        assert await connection.receive() == b""
