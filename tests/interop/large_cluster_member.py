"""A member of a large cluster, which announces many other members that do not exist.

A test runs the source text of this file in the lab. The argument is the path of a JSON file, because the members are
too long for a command line. The file has the cluster key, the members, and the name, address and metadata of this node.

    silent   The others do not answer. This node never notices that, because it sends no probes for an hour
    lively   This node answers for all of them. A node that joins gets as much work from this one as from real members

A lively member takes orders from tests/tools/bench/crowd.py. Any exception ends the process, even one in a task or a
callback, because members that have quietly stopped working would flatter the node that is being measured.
"""

import asyncio
import json
import os
import secrets
import socket
import sys
from collections import Counter
from collections.abc import Coroutine
from dataclasses import replace
from ipaddress import IPv4Address, IPv6Address, ip_address
from itertools import count
from pathlib import Path
from random import Random
from typing import Any

from wesher.agent.swim.config import SwimConfig, push_pull_interval, retransmit_limit
from wesher.agent.swim.event import Event, MemberJoined, MemberSuspected
from wesher.agent.swim.io import Correspondent
from wesher.agent.swim.member import Identity, Member
from wesher.agent.swim.node import Node
from wesher.agent.transport import GossipTransport
from wesher.common.host.clock import monotonic, seconds_since_2020
from wesher.common.wire.codec import encode
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.limits import VSN
from wesher.common.wire.messages import Ack, Alive, Dead, Message, Ping
from wesher.common.wire.packet import encrypt_packet
from wesher.launcher.sockets import bind

PORT = 7946
MESH = SwimConfig.mesh()

counts = Counter[str]()
"""The exchanges that the newcomer has answered."""

tasks = list[asyncio.Task[None]]()  # the event loop only has weak references


class ManyMembers(Node):
    """A node that answers pings to all members."""

    def _on_message(
        self, message: Message, sender: Correspondent, now: float, local_ip: IPv4Address | IPv6Address | None
    ) -> None:
        counts["pings"] += isinstance(message, Ack)
        super()._on_message(replace(message, node="") if isinstance(message, Ping) else message, sender, now, local_ip)


class LivelyCluster:
    """The members that answer, as the first node to join notices them. Each real member probes and informs random
    members. So each of them gets, on average, as many messages as it sends."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._gossip = GossipTransport(node, *bind(IPv4Address(0), PORT), self._on_event)
        self._newcomer: Member | None = None

    async def serve(self, path: str) -> None:
        """Take one order per connection to the socket at `path`, and answer with a report once it is carried out."""
        await self._gossip.start()
        with socket.create_server(path, family=socket.AF_UNIX) as listener:
            listener.setblocking(False)
            while True:
                connection, _ = await asyncio.get_running_loop().sock_accept(listener)
                reader, writer = await asyncio.open_unix_connection(sock=connection)
                await self._carry_out(json.loads(await reader.readline()))
                live = [member.name for member in self._node.members() if member.is_live]
                writer.write(json.dumps({"pings": counts["pings"], "pulls": counts["pulls"], "live": live}).encode())
                writer.close()

    async def _carry_out(self, order: list[Any]) -> None:
        match order:
            case ["report"]:
                pass
            case ["meet", address]:
                await self._push_pull(Endpoint(ip_address(address), PORT))
            case ["join", plan]:
                await self._spread(make_alive(plan))
            case ["leave", name]:
                await self._spread(Dead(self._node._members.get(name).incarnation, name, name))
            case _:
                raise ValueError(f"unknown order {order}")

    def _on_event(self, event: Event) -> None:
        match event:
            case MemberJoined(member) if self._newcomer is None:
                self._newcomer = member
                start_task(self._keep_pinging(member))
                start_task(self._keep_pulling(member))
            case MemberSuspected(member):  # a real member would refute this
                start_task(self._spread(replace(member.as_alive(), incarnation=member.incarnation + 1)))

    def _send(self, message: Message) -> None:
        self._node._outbox.send_only(self._newcomer, message)
        self._gossip.process_output()

    async def _keep_pinging(self, member: Member) -> None:
        for number in count(1 << 31):
            self._send(Ping(number, member.name, *self._node.identity.get_source_fields()))
            await asyncio.sleep(MESH.probe_interval)

    async def _keep_pulling(self, member: Member) -> None:
        while True:
            await asyncio.sleep(push_pull_interval(MESH.push_pull_interval, len(self._node.members())))
            await self._push_pull(member.endpoint)

    async def _push_pull(self, to: Endpoint) -> None:
        finished = await self._gossip.push_pull(to)
        assert not finished.failure, finished
        counts["pulls"] += 1

    async def _spread(self, message: Alive | Dead) -> None:
        """Send news as often as a node gets it from others, in the time that gossip needs for it."""
        self._node._membership.on_message(message, monotonic())
        for _ in range(retransmit_limit(MESH.retransmit_mult, len(self._node.members()))):
            self._send(message)
            await asyncio.sleep(MESH.gossip_interval)


def make_alive(member: dict[str, str]) -> Alive:
    address = ip_address(member["address"]).packed
    meta = bytes.fromhex(member["meta"])
    return Alive(seconds_since_2020(), member["name"], address, PORT, meta, VSN)


def start_task(work: Coroutine[None, None, None]) -> None:
    tasks.append(asyncio.create_task(work))
    tasks[-1].add_done_callback(asyncio.Task.result)  # which passes its exception to `die`


def die(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    loop.default_exception_handler(context)
    os._exit(1)


async def main() -> None:
    """Run the member until the process is killed."""
    asyncio.get_running_loop().set_exception_handler(die)
    plan = json.loads(Path(sys.argv[1]).read_text())
    is_lively = plan["orders"] is not None
    address = ip_address(plan["address"])
    keyring = Keyring([bytes.fromhex(plan["key"])])
    node = (ManyMembers if is_lively else Node)(
        replace(SwimConfig.wan(), probe_interval=3600.0, push_pull_interval=3600.0, max_members=10_000),
        keyring,
        Identity(plan["name"], address.packed, PORT),
        meta=bytes.fromhex(plan["meta"]),
        incarnation=seconds_since_2020(),
        now=monotonic(),
        seconds_since_2020=seconds_since_2020(),
        rng=Random(secrets.randbits(64)),
        nonce=lambda: secrets.token_bytes(12),
    )

    for member in plan["members"]:
        packet = encrypt_packet([encode(make_alive(member))], keyring, secrets.token_bytes(12))
        node.receive_datagram(packet, Endpoint(address, PORT), monotonic())
    node.drain_events()

    if is_lively:
        for member in plan["members"]:  # in a real mesh, these joins are old news
            node._outbox.broadcasts.drop(member["name"])
        start_task(LivelyCluster(node).serve(plan["orders"]))
    else:
        await GossipTransport(node, *bind(address, PORT), lambda _: None).start()
    await asyncio.Event().wait()


asyncio.run(main())
