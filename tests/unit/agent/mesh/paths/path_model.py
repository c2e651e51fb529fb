"""One end of a tunnel, with a clock and a WireGuard device that the test controls."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import replace
from ipaddress import ip_address
from math import inf
from typing import Any

from privhelper.bounds import Address
from wesher.agent.mesh.paths.order import Path, Reach, RelayPeer
from wesher.agent.mesh.paths.selection import Paths
from wesher.common.host.peer_status import PeerStatus
from wesher.warden.protocol import LEARNED, Peer

WIREGUARD_PORT = 51820

LOWER, HIGHER = b"\x01" * 32, b"\xff" * 32
PUBLIC, LOCAL, OTHER = map(ip_address, ("44.0.0.2", "192.168.1.20", "44.0.9.9"))
PEER = Peer(b"\x80" * 32, PUBLIC, ip_address("10.59.0.2"), "peer")
NAT, NAT_PORT = ip_address("44.0.7.1"), 40000
PUNCHED = Path(NAT, nat_port=NAT_PORT)
R1, R2 = (Peer(bytes([n]) * 32, ip_address(f"44.0.{n}.1"), ip_address(f"10.59.{n}.1"), f"r{n}") for n in (3, 4))
VIA_R1, VIA_R2 = (Path(relay.overlay_addr, 7946) for relay in (R1, R2))

UNUSED = PeerStatus(PEER.public_key, None, 0, 0, 0)

ANSWERING = Reach([PUBLIC], PUBLIC, PUBLIC, {4}, is_live=True)
HIDDEN = Reach([LOCAL], None, None, {4}, is_live=True)


def may_punch(address: Address, port: int) -> bool:
    return address.is_global and port >= 1024


class TwinPaths:
    """Two `Paths` that must always agree. One is told only what has changed, and the other is told everything, so that
    it looks at every tunnel. Every test of the rules thereby shows that settled and idle tunnels can be left alone."""

    def __init__(self, key: bytes, rank_relay: Callable[[str], int]) -> None:
        self._lazy = Paths(key, may_punch, rank_relay)
        self._thorough = Paths(key, may_punch, rank_relay)
        self._told: dict[bytes, object] = {}
        self._chosen: dict[bytes, Peer] = {}

    def __getattr__(self, name: str) -> Any:
        def call(*args: object, **kwargs: object) -> object:
            lazy, thorough = (getattr(paths, name)(*args, **kwargs) for paths in (self._lazy, self._thorough))
            assert lazy == thorough
            return lazy

        return call

    @property
    def check_at(self) -> float:
        tunnels = self._thorough._tunnels.values()
        assert self._lazy.check_at == min((tunnel.check_at for tunnel in tunnels), default=inf)
        return self._lazy.check_at

    def observe(self, statuses: Collection[PeerStatus], now: float) -> tuple[bool, list[bytes]]:
        found = self._lazy.observe(statuses, now)
        assert found == self._thorough.observe(map(replace, statuses), now)
        assert self._describe(self._lazy) == self._describe(self._thorough)
        return found

    def choose(
        self, peers: list[Peer], reach: dict[str, Reach], relays: list[RelayPeer], now: float, *, is_hidden: bool
    ) -> list[Peer]:
        changed, gone = self._take_changes(peers, reach, relays, is_hidden=is_hidden)
        self._chosen = {key: peer for key, peer in self._chosen.items() if key not in gone}
        for peer in self._lazy.choose(changed, reach, relays, now, is_hidden=is_hidden, gone=gone):
            self._chosen[peer.public_key] = peer

        chosen = self._thorough.choose(peers, reach, relays, now, is_hidden=is_hidden, gone=gone)
        assert {(peer, peer.is_reset) for peer in self._chosen.values()} == {(peer, peer.is_reset) for peer in chosen}
        assert self._describe(self._lazy) == self._describe(self._thorough)
        return chosen

    def _take_changes(
        self, peers: list[Peer], reach: dict[str, Reach], relays: list[RelayPeer], *, is_hidden: bool
    ) -> tuple[list[Peer], set[bytes]]:
        """Return the peers whose inputs have changed since the last call, and the keys of those that are gone."""
        by_key = {relay.public_key: relay for relay in relays}
        told = {peer.public_key: (peer, reach[peer.name], by_key.get(peer.public_key), is_hidden) for peer in peers}
        changed = [peer for peer in peers if told[peer.public_key] != self._told.get(peer.public_key)]
        gone = self._told.keys() - told.keys()
        self._told = told
        return changed, gone

    def _describe(self, paths: Paths) -> object:
        """Leave out the time of the last reading, which only matters through `check_at`."""
        return {
            key: (
                replace(tunnel, silence=None, idle_status=None),
                vars(tunnel.silence) | {"_observed_at": tunnel.check_at, "_get_lag": None, "_get_round_trip": None},
            )
            for key, tunnel in paths._tunnels.items()
        }


class Node:
    """A node with the tunnel to PEER and to two relays. Packets pass on the paths in `working`."""

    def __init__(self, reach: Reach, *, key: bytes = LOWER, is_hidden: bool = False) -> None:
        self.key = key
        self.paths = TwinPaths(key, self._rank_relay)
        self.is_hidden = is_hidden
        self.now = 0.0

        self.peers = [PEER, R1, R2]
        self.reach = {"peer": reach} | {
            r.name: Reach([r.endpoint], r.endpoint, r.endpoint, {4}, True) for r in (R1, R2)
        }
        self.relays = [RelayPeer(R1.public_key, VIA_R1, {4}), RelayPeer(R2.public_key, VIA_R2, {4, 6})]
        self.working = {PUBLIC, LOCAL, NAT, R1.endpoint, R2.endpoint, R1.overlay_addr, R2.overlay_addr}

        self.device: dict[str, PeerStatus] = {}
        self.chosen: dict[str, Path] = {}
        self.resets: list[Path] = []
        self.repeats: list[Path] = []  # the resets that only repeat an unanswered first handshake
        self.is_urgent = False  # whether the last choice has asked for a packet to PEER at once
        self.choose()

    @property
    def path(self) -> Path | None:
        return self.chosen.get("peer")

    def choose(self, *, is_timer: bool = False) -> None:
        chosen = self.paths.choose(self.peers, self.reach, self.relays, self.now, is_hidden=self.is_hidden)
        self.is_urgent = self.paths.is_urgent(PEER.public_key)
        assert self.is_urgent == (PEER.public_key in self.paths.on_applied(self.now))
        is_hurried = self.is_urgent and not self.device.get("peer", UNUSED).rx_bytes
        resets = self.repeats if is_hurried and is_timer else self.resets
        for peer in chosen:
            path = Path.of(peer)
            if peer.is_reset or peer.name not in self.device:
                self.device[peer.name] = PeerStatus(peer.public_key, None, 0, 0, 0)
            if path.endpoint != LEARNED and (peer.is_reset or path != self.chosen.get(peer.name)):
                self.roam(path.endpoint, peer.name, path.relay_port or path.nat_port or WIREGUARD_PORT)
            if peer.is_reset and peer.name == "peer":
                resets.append(path)
            self.chosen[peer.name] = path

    def _rank_relay(self, name: str) -> int:
        key = next(peer.public_key for peer in self.peers if peer.name == name)
        return [relay.public_key for relay in self.relays].index(key)

    def roam(self, endpoint: Address, name: str = "peer", port: int = WIREGUARD_PORT) -> None:
        self.device[name] = replace(self.device[name], endpoint=endpoint, port=port)

    def punch(self) -> None:
        self.paths.punch(PEER.public_key, NAT, NAT_PORT)
        self.choose()

    def end_punch(self, *, keeps_session: bool) -> None:
        self.paths.end_punch(PEER.public_key, keeps_session=keeps_session)
        self.choose()

    def restart_agent(self) -> None:
        """Forget everything, while the helper and WireGuard carry on."""
        self.paths = TwinPaths(self.key, self._rank_relay)
        self.paths.adopt(self.device.values())
        self.paths.observe(self.device.values(), self.now)
        self.choose()

    def hear(self, **changes: object) -> None:
        self.reach["peer"] = self.reach["peer"]._replace(**changes)
        self.choose()

    def run(self, seconds: float, sent_bytes: int = 100) -> None:
        """Send through all tunnels twice a second."""
        end = self.now + seconds
        unroutable = {None, *(relay.overlay_addr for relay in (R1, R2) if relay not in self.peers)}
        while self.now < end:
            self.now += 0.5
            for name, old in self.device.items():
                sent = 0 if old.endpoint in unroutable else sent_bytes
                received = sent_bytes if old.endpoint in self.working else 0
                if sent or received:
                    self.device[name] = replace(old, rx_bytes=old.rx_bytes + received, tx_bytes=old.tx_bytes + sent)
            if self.paths.observe(self.device.values(), self.now)[0]:
                self.choose(is_timer=True)


def make_relayed_node(reach: Reach = HIDDEN, *, key: bytes = LOWER, is_hidden: bool = True) -> Node:
    """Return a node whose tunnel works through R2, which isn't its first choice, and has never been reset."""
    node = Node(reach, key=key, is_hidden=is_hidden)
    node.now = 1.0
    node.choose()
    node.roam(R2.overlay_addr)
    node.run(1)
    assert (node.path, node.resets) == (VIA_R2, [])
    return node


def time_next_reset(node: Node) -> float:
    began_at = node.now
    resets_before = len(node.resets)
    while len(node.resets) == resets_before and node.now < began_at + 1000:
        node.run(0.5)
    return node.now - began_at
