"""An exit node filters the other nodes' public addresses. tests/unit/owner has wesher-owner's side."""

from __future__ import annotations

import select
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, replace
from ipaddress import IPv4Address
from itertools import product
from typing import Final

import pytest

from tests.e2e.test_served_guests import ANNA, BOB, NET, SERVE, ask, make_key, tell
from tests.lab import Lab, Node, bound, make_public, until
from tests.lab.datagrams import open_socket
from tests.lab.guests import connect
from tests.lab.mesh import start
from wesher.common.admission.encoding import encode_key
from wesher.common.policy.exit_filter import ExitFilter, PublicAddress
from wesher.common.rpc.protocol import FilterExit, GetFacts
from wesher.gateway.exit_filter import EXIT_FILTER_FILE

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks")]

DATABASE, WEBSITE = "45.33.80.80", "45.33.80.81"
PORTS: Final = (22, 443, 5432)
RULES: Final = "an*:22/udp+5432/tcp"  # the scans only send UDP
ENTRY: Final = PublicAddress(node="db1", address=IPv4Address(DATABASE), allow=RULES, public_ports=((443, 443),))
WHOLE_WEBSITE: Final = set(product([WEBSITE], PORTS))


@dataclass
class Scene:
    """`world` has the addresses of a node and of a stranger's website."""

    hub: Node
    world: Node
    anna: Node
    bob: Node

    def scan(self, guest: Node) -> set[tuple[str, int]]:
        """Return where the guest's datagrams arrive. They have the same source port each time, like one connection."""
        with ExitStack() as stack:
            sender = stack.enter_context(open_socket(guest.inside.pid))
            sender.bind(("", 40000))
            receivers = []
            for target in product((DATABASE, WEBSITE), PORTS):
                receivers.append(stack.enter_context(open_socket(self.world.inside.pid)))
                receivers[-1].bind(target)
                sender.sendto(b"x", target)

            arrived = set()
            while readable := select.select(receivers, [], [], 1)[0]:
                for receiver in readable:
                    receiver.recv(1)
                    arrived.add(receiver.getsockname())
            return arrived


@pytest.fixture
def scene(make_lab: Callable[[int], Lab]) -> Scene:
    scene = Scene(*make_lab(4).nodes)
    for node in (scene.hub, scene.world, scene.anna, scene.bob):
        make_public(node)
    scene.world.inside.ip(*(f"address add {address}/32 dev eth0" for address in (DATABASE, WEBSITE)))
    start(scene.hub)

    guests = (replace(ANNA, has_exit=True), replace(BOB, has_exit=True))
    tell(scene.hub, replace(SERVE, guests=guests))
    key = encode_key(ask(scene.hub, GetFacts()).guest_interface.public_key)
    for device, number in ((scene.anna, 2), (scene.bob, 3)):
        connect(
            device,
            f"[Interface]\nPrivateKey = {encode_key(bytes(make_key(number)))}\nAddress = {NET[number]}\n"
            f"[Peer]\nPublicKey = {key}\nEndpoint = {scene.hub.address}:51821\nAllowedIPs = {DATABASE}, {WEBSITE}\n",
        )
        until(lambda device=device: device.ping(WEBSITE), 20, "the guest reaches the Internet")
    return scene


def test_each_guest_reaches_only_the_public_ports_and_those_that_a_rule_opens_to_it(scene: Scene) -> None:
    assert scene.scan(scene.bob) == WHOLE_WEBSITE | set(product([DATABASE], PORTS))

    tell(scene.hub, FilterExit(exit_filter=ExitFilter((ENTRY,))))
    scene.hub.wesher("gateway")  # as after a reboot
    assert scene.scan(scene.bob) == WHOLE_WEBSITE | {(DATABASE, 443)}
    assert scene.scan(scene.anna) == WHOLE_WEBSITE | {(DATABASE, 22), (DATABASE, 443)}
    assert scene.bob.ping(DATABASE)

    facts = ask(scene.hub, GetFacts())
    assert (facts.exit_filter, facts.guest_interface.is_up) == (ExitFilter((ENTRY,)), True)
    assert facts.public_addresses == (IPv4Address(scene.hub.address),)

    entries = (replace(ENTRY, allow="anna", public_ports=()),)
    tell(scene.hub, FilterExit(exit_filter=ExitFilter(entries)))
    assert scene.scan(scene.bob) == WHOLE_WEBSITE
    assert scene.scan(scene.anna) == WHOLE_WEBSITE | set(product([DATABASE], PORTS))


def test_a_stream_to_a_guest_ends_when_its_port_is_closed(scene: Scene) -> None:
    with ExitStack() as stack:
        guest = stack.enter_context(open_socket(scene.bob.inside.pid))
        streams = []
        for port in (443, 5432):
            server = stack.enter_context(open_socket(scene.world.inside.pid))
            server.bind((DATABASE, port))
            server.settimeout(bound(5))
            guest.sendto(b"x", (DATABASE, port))
            streams.append((server, server.recvfrom(1)[1]))

        tell(scene.hub, FilterExit(exit_filter=ExitFilter((ENTRY,))))
        for server, client in streams:
            server.sendto(b"x", client)

        senders = []
        while select.select([guest], [], [], 1)[0]:
            senders.append(guest.recvfrom(1)[1])
        assert senders == [(DATABASE, 443)]


def test_a_stream_that_has_ended_stays_so_while_a_saved_ruleset_loads(scene: Scene) -> None:
    """That is a single transaction, in which recent kernels activate the rules before they fill the sets."""
    with open_socket(scene.bob.inside.pid) as guest, open_socket(scene.world.inside.pid) as server:
        server.bind((DATABASE, 5432))
        server.settimeout(bound(5))
        guest.sendto(b"x", server.getsockname())
        _, client = server.recvfrom(1)
        server.sendto(b"x", client)
        guest.settimeout(bound(5))
        guest.recv(1)

        tell(scene.hub, FilterExit(exit_filter=ExitFilter((ENTRY,))))
        scene.hub.run("sh", "-ec", "(echo delete table ip wesher; nft list table ip wesher) >/run/saved")
        with ThreadPoolExecutor() as pool:
            reloads = pool.submit(scene.hub.run, "sh", "-ec", "for _ in $(seq 100); do nft -f /run/saved; done")
            while not reloads.done():
                server.sendto(b"x", client)
                time.sleep(0.0001)
            reloads.result()
        assert select.select([guest], [], [], 1)[0] == []


def test_a_damaged_filter_closes_the_exit_until_it_is_replaced(scene: Scene) -> None:
    scene.hub.write(EXIT_FILTER_FILE, b"")
    scene.hub.wesher("gateway")
    assert scene.scan(scene.bob) == set()
    assert "wesher-owner apply" in scene.hub.wesher("status", "--check", check=False).stdout

    tell(scene.hub, FilterExit(exit_filter=ExitFilter((ENTRY,))))
    assert scene.scan(scene.bob) == WHOLE_WEBSITE | {(DATABASE, 443)}
