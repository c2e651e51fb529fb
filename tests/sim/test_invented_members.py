"""An attacker invents more members than there are places. Honest members can still join, and return after a reboot."""

from __future__ import annotations

from itertools import count

import pytest

from tests.sim.cluster import Cluster
from tests.sim.machine import OVERLAY_NET, SimulatedMachine
from tests.sim.network import KEY, PORT
from tests.sim.underlay import Pipe
from tests.sim.virtual_system import virtual_system
from wesher.agent.swim.io import StreamInput
from wesher.common.metadata.node import AddressClaim, MetaFormat, NodeMeta
from wesher.common.metadata.node import encode as encode_meta
from wesher.common.wire.codec import encode
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.messages import Ack, Alive, Ping
from wesher.common.wire.packet import decrypt_packet, encrypt_packet
from wesher.warden.addressing import derive

MAX_PEERS = 4
GHOSTS = 12
WITHIN_S = 600
"""Most gossip goes to invented members, so an announcement may miss a machine. Then only a full exchange brings it. A
machine begins one every 30 s, with a random member of its full table."""
RING = Keyring([KEY])

_nonces = count(1 << 90)


def encrypt_message(message: Alive | Ack) -> bytes:
    """Encrypt a message with the cluster key."""
    return encrypt_packet([encode(message)], RING, next(_nonces).to_bytes(12))


class Ghost:
    """An address of the attacker that answers each ping, for any member."""

    def __init__(self, cluster: Cluster) -> None:
        self.at = cluster.place()
        self.streams: dict[int, Pipe | None] = {}
        self.last_accepted = -1
        self._underlay = cluster.underlay
        cluster.underlay.settle_at(self)

    def take_datagram(self, data: bytes, source: Endpoint) -> None:
        """Answer pings."""
        for message in decrypt_packet(data, RING).messages:
            if isinstance(message, Ping):
                self._underlay.send_datagram(self.at, source, encrypt_message(Ack(message.seq_no)))

    def take_stream(self, event: StreamInput) -> None:
        """Do not answer."""


class Insider:
    """An attacker that announces its invented members to all machines each second. The incarnation rises each time, so
    that none of them stays failed."""

    def __init__(self, cluster: Cluster, kind: str) -> None:
        self._cluster = cluster
        home = cluster.place() if kind == "nowhere" else Ghost(cluster).at
        at = {
            "one address": lambda: home,
            "nowhere": cluster.place,
            "many addresses": lambda: Ghost(cluster).at,
        }[kind]
        self._ghosts = {f"ghost{number:02}": at() for number in range(GHOSTS)}
        self._home = home

    def announce(self) -> None:
        """Announce all invented members now, and again each second."""
        machines = [machine for machine in self._cluster.machines.values() if machine.node is not None]
        for name, at in self._ghosts.items():
            overlay_addr = derive(OVERLAY_NET, name.encode(), 0)
            meta = encode_meta(
                NodeMeta(overlay_addr, name.encode().ljust(32, b"\1"), MetaFormat.V03, AddressClaim(0, 1))
            )
            for machine in machines:
                announcement = encrypt_message(Alive(int(machine.calendar()), name, at.ip.packed, PORT, meta))
                self._cluster.underlay.send_datagram(self._home, machine.at, announcement)
        self._cluster.underlay.after(1.0, self.announce)


def are_connected(*machines: SimulatedMachine) -> bool:
    """Return whether each machine has a tunnel to all others."""
    names = {machine.name for machine in machines}
    return all(
        machine.helper is not None and names <= {machine.name, *(peer.name for peer in machine.helper.peers)}
        for machine in machines
    )


def add_small_machine(cluster: Cluster, name: str) -> SimulatedMachine:
    """Add a machine with MAX_PEERS places."""
    machine = cluster.add(name)
    machine.max_peers = MAX_PEERS
    return machine


@pytest.mark.covers("T-47")
@pytest.mark.parametrize("kind", ["one address", "nowhere", "many addresses"])
def test_invented_members_keep_no_honest_member_out(kind: str) -> None:
    """The invented members live at the attacker's address, at addresses without a machine, or each at its own address.
    In the last case, only members that joined before the attack are protected."""
    with virtual_system():
        cluster = Cluster(f"a crowd: {kind}")
        cluster.forged = True
        first, second = (add_small_machine(cluster, name) for name in ("z1", "z2"))
        first.start()
        second.start(first)
        cluster.converge([first, second], within=60)
        cluster.run(10)
        Insider(cluster, kind).announce()
        cluster.run(20)
        assert are_connected(first, second)
        honest = [first, second]
        if kind != "many addresses":
            honest.append(add_small_machine(cluster, "z3"))
            honest[-1].start(first)
            cluster.until(lambda: are_connected(*honest), within=WITHIN_S, what="a new machine joins")
        for machine, seconds in ((second, 5), (second, 300), (first, 5), (first, 300)):
            machine.crash()
            cluster.run(seconds)
            machine.start(*(other for other in honest if other is not machine))
            cluster.until(lambda: are_connected(*honest), within=WITHIN_S, what=f"{machine.name} is back")
        cluster.run(30)
        assert are_connected(*honest)
        cluster.end()
