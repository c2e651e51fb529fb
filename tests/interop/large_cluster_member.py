"""A member of a large cluster, which announces many other members that do not exist.

A test runs the source text of this file in the lab. The argument is the path of a JSON file, because the members are
too long for a command line. The file has the cluster key, the members, and the name, address and metadata of this node.

    silent   The others do not answer. This node never notices that, because it sends no probes for an hour
    lively   This node answers for all of them. A node that joins gets as much work from this one as from real members
"""

import asyncio
import json
import secrets
import sys
from dataclasses import replace
from ipaddress import IPv4Address, IPv6Address, ip_address
from itertools import count
from pathlib import Path
from random import Random

from wesher.agent.transport import GossipTransport
from wesher.host.clock import monotonic, seconds_since_2020
from wesher.launcher.sockets import bind
from wesher.swim.config import SwimConfig, push_pull_interval, retransmit_limit
from wesher.swim.event import Event, MemberJoined
from wesher.swim.io import Endpoint
from wesher.swim.member import Identity, Member
from wesher.swim.node import Node
from wesher.wire.codec import encode
from wesher.wire.keyring import Keyring
from wesher.wire.limits import VSN
from wesher.wire.messages import Alive, Dead, Message, Ping
from wesher.wire.packet import encrypt_packet

PORT = 7946
MESH = SwimConfig.mesh()
RESTART_INTERVAL_S = 60.0  # if each of 1,000 members restarts once a day, a member restarts every 86 s


class ManyMembers(Node):
    """A node that answers pings to all members."""

    def _on_message(
        self, message: Message, source: Endpoint, now: float, local_ip: IPv4Address | IPv6Address | None
    ) -> None:
        super()._on_message(replace(message, node="") if isinstance(message, Ping) else message, source, now, local_ip)


class LivelyCluster:
    """The members that answer, as `newcomer` notices them. Each real member probes and informs random members. So each
    of them gets, on average, as many messages as it sends."""

    def __init__(self, node: Node, gossip: GossipTransport, newcomer: Member) -> None:
        self._node = node
        self._gossip = gossip
        self._newcomer = newcomer

    async def run(self) -> None:
        """Send messages until the process is killed."""
        await asyncio.gather(self._ping(), self._push_pull(), self._restart_members())

    def _send(self, message: Message) -> None:
        self._node._outbox.send_only(self._newcomer.endpoint, message)
        self._gossip.process_output()

    async def _ping(self) -> None:
        for number in count(1 << 31):
            self._send(Ping(number, self._newcomer.name, *self._node.identity.get_source_fields()))
            await asyncio.sleep(MESH.probe_interval)

    async def _push_pull(self) -> None:
        while True:
            await asyncio.sleep(push_pull_interval(MESH.push_pull_interval, len(self._node.members())))
            await self._gossip.push_pull(self._newcomer.endpoint)

    async def _restart_members(self) -> None:
        others = [m for m in self._node.members() if m.name not in (self._newcomer.name, self._node.me.name)]
        for member in others:
            await asyncio.sleep(RESTART_INTERVAL_S / 2)
            await self._spread(Dead(member.incarnation, member.name, member.name))
            await asyncio.sleep(RESTART_INTERVAL_S / 2)
            await self._spread(replace(member.as_alive(), incarnation=member.incarnation + 1))

    async def _spread(self, message: Alive | Dead) -> None:
        """Send news as often as a node gets it from others, in the time that gossip needs for it."""
        self._node._membership.on_message(message, monotonic())
        for _ in range(retransmit_limit(MESH.retransmit_mult, len(self._node.members()))):
            self._send(message)
            await asyncio.sleep(MESH.gossip_interval)


async def main() -> None:
    """Run the member until the process is killed."""
    plan = json.loads(Path(sys.argv[1]).read_text())
    is_lively = plan["is_lively"]
    own = ip_address(plan["address"])
    keyring = Keyring([bytes.fromhex(plan["key"])])
    node = (ManyMembers if is_lively else Node)(
        replace(SwimConfig.wan(), probe_interval=3600.0, push_pull_interval=3600.0, max_members=10_000),
        keyring,
        Identity(plan["name"], own.packed, PORT),
        meta=bytes.fromhex(plan["meta"]),
        incarnation=seconds_since_2020(),
        now=monotonic(),
        seconds_since_2020=seconds_since_2020(),
        rng=Random(secrets.randbits(64)),
        nonce=lambda: secrets.token_bytes(12),
    )
    for member in plan["members"]:
        address, meta = ip_address(member["address"]).packed, bytes.fromhex(member["meta"])
        alive = Alive(seconds_since_2020(), member["name"], address, PORT, meta, VSN)
        packet = encrypt_packet([encode(alive)], keyring, secrets.token_bytes(12))
        node.receive_datagram(packet, Endpoint(own, PORT), monotonic())
    node.drain_events()
    tasks = []

    def on_event(event: Event) -> None:
        if is_lively and not tasks and isinstance(event, MemberJoined):  # later, it is a member that returns
            tasks.append(asyncio.create_task(LivelyCluster(node, gossip, event.member).run()))

    gossip = GossipTransport(node, *bind(IPv4Address(0) if is_lively else own, PORT), on_event)
    await gossip.start()
    await asyncio.Event().wait()


asyncio.run(main())
