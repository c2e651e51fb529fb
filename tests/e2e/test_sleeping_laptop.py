"""A laptop sleeps through a revocation, and the thief is the first to talk to it when it wakes. To the laptop he is
still a member, so it believes whatever he says. It must hear of the revocation all the same.

The laptop has no --join to fall back on. If it is behind NAT, it wakes at another address, where nobody can find it.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterator
from ipaddress import ip_address

import pytest

from tests.e2e.thief import GOSSIP_PORT, Thief
from tests.lab import Lab, Node, Router, make_public, until
from tests.lab.mesh import await_mesh, start, states
from tests.lab.owned_daemons import OWNED, OWNER, key_of, knows, list_members, publish, start_signed
from wesher.common.host.clock import seconds_since_2020
from wesher.common.wire.extensions import ForgetMessage, encode_extensions
from wesher.common.wire.messages import Alive, Dead, PacketMessage, UserMessage

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks")]

AHEAD_S = 60  # the thief's incarnations outrank those of the members
DECOYS = "45.33.9.1", "45.33.9.2"


class Scene:
    """Two servers, a stolen one that has been revoked, and a sleeping laptop that will reach only the stolen one."""

    def __init__(self, lab: Lab, *, is_hidden: bool) -> None:
        self.lab = lab
        *self.servers, self.stolen, self.laptop = lab.nodes
        public_nodes = lab.nodes[:3] if is_hidden else lab.nodes
        for node in public_nodes:
            make_public(node)
        home = Router(lab, [self.laptop]) if is_hidden else None

        *_, stolen_daemon, self.daemon = start_signed(lab.nodes)
        self.restart_laptop()
        await_mesh(lab.nodes)
        self.thief = Thief(self.stolen, lab.nodes)
        self.key = key_of(self.stolen)
        self.entries = self.thief.read_members(self.servers[0])

        self.laptop.link_down()
        for daemon in (self.daemon, stolen_daemon):  # the thief keeps his tunnels, and gossips by hand
            os.kill(daemon.agent_pid, signal.SIGSTOP)
        publish(self.servers[0], OWNER.revoke(self.key))
        for node in self.servers:
            until(lambda n=node: not knows(n, self.key, self.stolen.name), 10, f"{node.name} has evicted the thief")
            until(lambda n=node: states(n)[self.laptop.name] == "failed", 30, f"{node.name} misses the laptop")
        lab.partition([self.laptop, self.stolen])
        if home is not None:
            home.move()

    def restart_laptop(self) -> None:
        self.daemon.signal(signal.SIGTERM)
        assert self.daemon.wait(20) == 0
        self.daemon = start(self.laptop, *OWNED)

    def wake_laptop(self) -> None:
        self.laptop.link_up()
        os.kill(self.daemon.agent_pid, signal.SIGCONT)

    def is_dialling(self, server: Node) -> bool:
        return bool(self.laptop.run("ss", "--no-header", "--tcp", "state", "syn-sent", "dst", server.address).stdout)

    def announce(self, name: str, address: str) -> Alive:
        """Return the news that a member is alive at `address`, with its real certificate."""
        incarnation = seconds_since_2020() + AHEAD_S
        return Alive(incarnation, name, ip_address(address).packed, GOSSIP_PORT, self.entries[name].meta)

    def await_belief(self, *addresses: str) -> None:
        """Wait until the laptop has taken the thief's word that the servers are there, and has a tunnel to him."""

        def believes() -> bool:
            at, incarnations = (list_members(self.laptop, field) for field in ("gossip_addr", "incarnation"))
            return all(
                at[node.name] == f"{address}:{GOSSIP_PORT}" and (incarnations[node.name] or 0) > seconds_since_2020()
                for node, address in zip(self.servers, addresses, strict=True)
            )

        until(believes, 30, "the laptop believes the thief")
        until(lambda: self.laptop.ping(self.stolen.name), 30, "he has a tunnel to it")

    def await_revocation(self) -> None:
        """Let the laptop reach everybody again. The revocation is promised within two minutes."""
        self.lab.heal()
        until(lambda: not knows(self.laptop, self.key, self.stolen.name), 120, "the laptop has evicted the thief")

    def await_healing(self) -> None:
        for node in self.servers:
            until(lambda n=node: self.laptop.ping(n.name), 120, f"the laptop reaches {node.name}")
        await_mesh([*self.servers, self.laptop])


@pytest.mark.nightly  # the next test has the stronger lie
@pytest.mark.parametrize("place", ["public", "hidden"])
def test_the_lie_that_all_is_well_does_not_keep_a_revocation_away(make_lab: Callable[[int], Lab], place: str) -> None:
    scene = Scene(make_lab(4), is_hidden=place == "hidden")
    nodes = *scene.servers, scene.stolen

    with scene.thief.lying_to(scene.laptop, lambda: [scene.announce(node.name, node.address) for node in nodes]):
        scene.wake_laptop()
        scene.await_belief(*(node.address for node in scene.servers))
        scene.await_revocation()
        scene.await_healing()


@pytest.mark.parametrize("then", [pytest.param("runs on", marks=pytest.mark.nightly), "restarts"])
def test_the_lie_about_addresses_does_not_keep_a_revocation_away(make_lab: Callable[[int], Lab], then: str) -> None:
    """The thief has the laptop forget the servers, and then announces them at addresses of his. From then on, only its
    revocation sources lead to an honest node."""
    scene = Scene(make_lab(4), is_hidden=True)
    laptop, names = scene.laptop, [node.name for node in scene.servers]
    scene.stolen.inside.ip(*(f"address add {address}/32 dev eth0" for address in DECOYS))
    forgotten_at, has_forgotten = seconds_since_2020() + AHEAD_S - 1, False

    def make_lies() -> Iterator[PacketMessage]:
        yield scene.announce(scene.stolen.name, scene.stolen.address)
        for name, decoy in zip(names, DECOYS, strict=True):
            if has_forgotten:
                yield scene.announce(name, decoy)
            else:
                yield Dead(forgotten_at, name, name)
                yield UserMessage(encode_extensions([ForgetMessage(name, forgotten_at)]))

    with scene.thief.lying_to(laptop, make_lies):
        scene.wake_laptop()
        until(lambda: all(list_members(laptop)[name] == "absent" for name in names), 30, "the servers are forgotten")
        has_forgotten = True
        scene.await_belief(*DECOYS)
        if then == "restarts":
            scene.restart_laptop()
            scene.await_belief(*DECOYS)
        else:  # a connection that it began on waking would bring the revocation by luck
            until(lambda: not any(map(scene.is_dialling, scene.servers)), 60, "it has given up on the servers")
        scene.await_revocation()
        scene.await_healing()
