"""Members that announce what no honest agent would announce. They are real nodes that have the cluster key.

A test runs the source text of this file in the lab. Its argument is JSON with the cluster key, the contact to join, the
members, and the seconds by which their clock is ahead.
"""

import asyncio
import json
import secrets
import sys
from ipaddress import ip_address
from random import Random

from wesher.agent import transport
from wesher.agent.swim.config import SwimConfig
from wesher.agent.swim.member import Identity
from wesher.agent.swim.node import Node
from wesher.agent.transport import GossipTransport
from wesher.common.host import clock
from wesher.common.host.clock import monotonic
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.keyring import Keyring
from wesher.launcher.sockets import bind


async def main() -> None:
    """Run all members of the argument until the process is killed."""
    plan = json.loads(sys.argv[1])

    def seconds_since_2020() -> int:
        return clock.seconds_since_2020() + plan.get("clock_ahead_s", 0)

    transport.seconds_since_2020 = seconds_since_2020
    address = ip_address(plan["address"])
    target = Endpoint(ip_address(plan["join"]), 7946)
    for number, member in enumerate(plan["members"]):
        port = 17000 + number
        node = Node(
            SwimConfig.lan(),
            Keyring([bytes.fromhex(plan["key"])]),
            Identity(member["name"], address.packed, port),
            meta=bytes.fromhex(member["meta"]),
            incarnation=seconds_since_2020(),
            now=monotonic(),
            seconds_since_2020=seconds_since_2020(),
            rng=Random(secrets.randbits(64)),
            nonce=lambda: secrets.token_bytes(12),
        )
        gossip = GossipTransport(node, *bind(address, port), on_event=lambda _: None)
        node.join([target], monotonic())
        await gossip.start()
    await asyncio.Event().wait()


asyncio.run(main())
